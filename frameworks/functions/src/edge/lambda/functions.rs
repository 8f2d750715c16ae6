//! Creates, reads, changes and deletes functions.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_framework_sdk::runtime::Failure;
use allotment_framework_sdk::security::Right;
use axum::Json;
use axum::extract::{Path, Query};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;
use serde_json::{Value, json};

use super::fields::{self, LambdaRequestFields};
use super::{LambdaApiError, LambdaFunctionName, plain_name};
use crate::archive::ARCHIVE_LEN_MAX;
use crate::edge::access::{FunctionsApiCall, exists};
use crate::internal::core::{FunctionAction, StoredFunction};
use crate::internal::definition::{Code, Definition};

/// The tag that chooses the role of a new function.
pub(super) const ROLE_TAG: &str = "allot:role";

pub(super) type LambdaReply = Result<Json<Value>, LambdaApiError>;

pub(super) async fn list(
    visit: FunctionsApiCall,
    Query(query): Query<BTreeMap<String, String>>,
) -> LambdaReply {
    let limit = query
        .get("MaxItems")
        .and_then(|it| it.parse().ok())
        .unwrap_or(50_usize)
        .max(1);
    let mut views = visit.views(None).await?;
    views.retain(|view| {
        query
            .get("Marker")
            .is_none_or(|marker| view.unique_name > *marker)
    });
    let marker = (views.len() > limit).then(|| &views[limit - 1].unique_name);
    let page: Vec<_> = views
        .iter()
        .take(limit)
        .map(fields::configuration)
        .collect();
    Ok(Json(json!({ "Functions": page, "NextMarker": marker })))
}

pub(super) async fn configuration(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    Ok(Json(fields::configuration(&visit.view(&name).await?)))
}

pub(super) async fn show(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    let view = visit.view(&name).await?;
    let code = match (
        &view.definition.code,
        visit.find(&view.reference(), Right::Run).await,
    ) {
        (Code::Image { name, .. }, _) => json!({ "RepositoryType": "ECR", "ImageUri": name }),
        (Code::Zip(hash), Ok(function)) => {
            json!({ "RepositoryType": "S3", "Location": visit.leader.state.settings.code_url(&function, hash) })
        }
        (Code::Zip(_), Err(_)) => json!({ "RepositoryType": "S3" }),
    };
    let limit = view
        .definition
        .workers_max
        .map(|it| json!({ "ReservedConcurrentExecutions": it }));
    Ok(Json(json!({
        "Configuration": fields::configuration(&view), "Code": code,
        "Tags": view.definition.tags, "Concurrency": limit,
    })))
}

/// Sets the code from `ZipFile` or `ImageUri`, and returns the archive to upload.
fn read_code(
    fields: &mut LambdaRequestFields,
    code: &mut Code,
) -> Result<Option<Vec<u8>>, Failure> {
    match (
        fields.take::<String>("ZipFile")?,
        fields.take::<String>("ImageUri")?,
        code,
    ) {
        (Some(encoded), None, Code::Zip(hash)) => {
            let archive = BASE64_STANDARD.decode(encoded);
            let archive = archive
                .map_err(|error| Failure::invalid(format!("ZipFile is not Base64: {error}")))?;
            if archive.len() > ARCHIVE_LEN_MAX {
                let reason =
                    format!("the archive is larger than {ARCHIVE_LEN_MAX} bytes; use an image");
                return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
            }
            *hash = crate::archive::hash(&archive);
            Ok(Some(archive))
        }
        (None, Some(image), Code::Image { name, .. }) => {
            *name = image;
            Ok(None)
        }
        _ if fields.take::<String>("S3Bucket")?.is_some() => {
            Err(super::unsupported("code in S3 (S3Bucket)"))
        }
        _ => Err(Failure::invalid(
            "give ZipFile for the package type Zip, or ImageUri for the package type Image",
        )),
    }
}

pub(super) async fn create(
    visit: FunctionsApiCall,
    mut fields: LambdaRequestFields,
) -> Result<(StatusCode, Json<Value>), LambdaApiError> {
    let name = plain_name(&fields.take::<String>("FunctionName")?.unwrap_or_default())?;
    let mut definition = Definition::default();
    match fields.take::<String>("PackageType")?.as_deref() {
        None | Some("Zip") => {}
        Some("Image") => {
            definition.code = Code::Image {
                name: String::new(),
                entrypoint: Vec::new(),
                command: Vec::new(),
                workdir: None,
            };
        }
        Some(other) => {
            return Err(Failure::invalid(format!(
                "invalid PackageType {other:?}: use Zip or Image"
            ))
            .into());
        }
    }
    fields.set("Tags", &mut definition.tags)?;
    let role = visit.role(definition.tags.get(ROLE_TAG).map(String::as_str))?;
    let mut code = fields
        .object("Code")?
        .ok_or_else(|| Failure::invalid("Code is missing"))?;
    let archive = read_code(&mut code, &mut definition.code)?;
    code.finish()?;
    fields.configure(&mut definition)?;
    fields.finish()?;
    if (visit.candidates(&name).await?.iter()).any(|it| it.role() == role) {
        return Err(exists(&name).into());
    }
    definition.validate().map_err(Failure::invalid)?;
    if let Some(archive) = archive {
        visit.upload(&role, archive.into()).await?;
    }
    definition.role = Some(role);
    let view = visit.define(&name, definition, None).await?;
    Ok((StatusCode::CREATED, Json(fields::configuration(&view))))
}

/// The function to change, unless the request is for another revision.
async fn current(
    visit: &FunctionsApiCall,
    name: &str,
    fields: &mut LambdaRequestFields,
) -> Result<Arc<StoredFunction>, Failure> {
    let function = visit.find(name, Right::Run).await?;
    match fields.take::<String>("RevisionId")? {
        Some(expected_revision) if expected_revision != function.revision.to_string() => {
            Err(Failure::new(
                StatusCode::PRECONDITION_FAILED,
                format!(
                    "The Revision Id provided does not match the latest Revision Id, {}",
                    function.revision
                ),
            ))
        }
        _ => Ok(function),
    }
}

pub(super) async fn update_code(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    mut fields: LambdaRequestFields,
) -> LambdaReply {
    let function = current(&visit, &name, &mut fields).await?;
    let mut definition = function.definition.clone();
    let archive = read_code(&mut fields, &mut definition.code)?;
    fields.finish()?;
    if let Some(archive) = archive {
        visit.upload(function.role(), archive.into()).await?;
    }
    Ok(Json(fields::configuration(
        &visit.define(&name, definition, Some(function)).await?,
    )))
}

pub(super) async fn update_configuration(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    mut fields: LambdaRequestFields,
) -> LambdaReply {
    let function = current(&visit, &name, &mut fields).await?;
    let mut definition = function.definition.clone();
    fields.configure(&mut definition)?;
    fields.finish()?;
    Ok(Json(fields::configuration(
        &visit.define(&name, definition, Some(function)).await?,
    )))
}

pub(super) async fn delete(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    Path(raw_name): Path<String>,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<StatusCode, LambdaApiError> {
    // `LambdaFunctionName` has rejected all other qualifiers. The message is AWS's.
    if raw_name.ends_with(":$LATEST") || query.contains_key("Qualifier") {
        return Err(Failure::invalid(
            "$LATEST version cannot be deleted without deleting the function.",
        )
        .into());
    }
    visit.act(&name, FunctionAction::Remove).await?;
    Ok(StatusCode::NO_CONTENT)
}
