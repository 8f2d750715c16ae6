//! The parts of a definition that have calls of their own: concurrency, retries, the URL and tags.

use std::collections::BTreeMap;

use allotment_framework_sdk::runtime::Failure;
use allotment_framework_sdk::security::Right;
use axum::Json;
use axum::extract::Query;
use http::StatusCode;
use serde_json::{Value, json};

use super::fields::{LambdaRequestFields, time};
use super::functions::{LambdaReply, ROLE_TAG};
use super::{LambdaApiError, LambdaFunctionName};
use crate::edge::access::FunctionsApiCall;
use crate::internal::definition::{Definition, DefinitionFormat, FunctionView, arn};
use crate::trigger::{Cors, Http, Trigger};

type LambdaStatusResult = Result<StatusCode, LambdaApiError>;

const ATTEMPTS_MAX: usize = 8;

/// Clients change a function's parts at the same time, so a change that loses the race is repeated.
async fn change(
    visit: &FunctionsApiCall,
    name: &str,
    edit: impl FnOnce(&mut Definition) -> Result<(), Failure> + Clone,
) -> Result<FunctionView, Failure> {
    let mut n_attempts = 0;
    loop {
        let function = visit.find(name, Right::Run).await?;
        let mut definition = function.definition.clone();
        edit.clone()(&mut definition)?;
        n_attempts += 1;
        match visit.define(name, definition, Some(function)).await {
            Err(failure) if failure.status == StatusCode::CONFLICT && n_attempts < ATTEMPTS_MAX => {
            }
            result => return result,
        }
    }
}

/// Applies a change that cannot fail and has no response body.
async fn clear(
    visit: &FunctionsApiCall,
    name: &str,
    edit: impl FnOnce(&mut Definition) + Clone,
) -> LambdaStatusResult {
    let edit = |definition: &mut Definition| {
        edit(definition);
        Ok(())
    };
    change(visit, name, edit).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn concurrency(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    Ok(Json(
        json!({ "ReservedConcurrentExecutions": visit.view(&name).await?.definition.workers_max }),
    ))
}

pub(super) async fn put_concurrency(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    mut fields: LambdaRequestFields,
) -> LambdaReply {
    let edit = |definition: &mut Definition| {
        definition.workers_max = fields.take("ReservedConcurrentExecutions")?;
        fields.finish()
    };
    let view = change(&visit, &name, edit).await?;
    Ok(Json(
        json!({ "ReservedConcurrentExecutions": view.definition.workers_max }),
    ))
}

pub(super) async fn delete_concurrency(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaStatusResult {
    clear(&visit, &name, |definition| definition.workers_max = None).await
}

fn retries_of(view: &FunctionView) -> Json<Value> {
    // AWS omits an age that was not set, and OpenTofu would see a difference.
    let age = Some(view.definition.event_age_max_secs)
        .filter(|it| *it != Definition::default().event_age_max_secs);
    Json(json!({
        "FunctionArn": format!("{}:$LATEST", arn(&view.name)), "LastModified": view.modified,
        "MaximumRetryAttempts": view.definition.retries,
        "MaximumEventAgeInSeconds": age,
        "DestinationConfig": { "OnSuccess": {}, "OnFailure": {} },
    }))
}

fn reset_retries(definition: &mut Definition) {
    let default = Definition::default();
    (definition.retries, definition.event_age_max_secs) =
        (default.retries, default.event_age_max_secs);
}

fn set_retries(
    definition: &mut Definition,
    mut fields: LambdaRequestFields,
) -> Result<(), Failure> {
    fields.set("MaximumRetryAttempts", &mut definition.retries)?;
    fields.set(
        "MaximumEventAgeInSeconds",
        &mut definition.event_age_max_secs,
    )?;
    fields.finish()
}

pub(super) async fn retries(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    Ok(retries_of(&visit.view(&name).await?))
}

pub(super) async fn retry_list(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    let view = visit.view(&name).await?;
    let mut reset = view.definition.clone();
    reset_retries(&mut reset);
    let all = Vec::from_iter((reset != view.definition).then(|| retries_of(&view).0));
    Ok(Json(json!({ "FunctionEventInvokeConfigs": all })))
}

pub(super) async fn put_retries(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    fields: LambdaRequestFields,
) -> LambdaReply {
    let edit = |definition: &mut Definition| {
        reset_retries(definition);
        set_retries(definition, fields)
    };
    Ok(retries_of(&change(&visit, &name, edit).await?))
}

pub(super) async fn update_retries(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    fields: LambdaRequestFields,
) -> LambdaReply {
    Ok(retries_of(
        &change(&visit, &name, |definition| set_retries(definition, fields)).await?,
    ))
}

pub(super) async fn delete_retries(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaStatusResult {
    clear(&visit, &name, reset_retries).await
}

/// The position of the trigger that is the function's URL, and its route.
fn find_url(definition: &Definition) -> Result<(usize, &Http), Failure> {
    let found = definition
        .triggers
        .iter()
        .enumerate()
        .find_map(|(at, trigger)| match trigger {
            Trigger::Http(
                route @ Http {
                    api: None,
                    method: None,
                    path: None,
                    ..
                },
            ) => Some((at, route)),
            _ => None,
        });
    found.ok_or_else(|| {
        Failure::new(
            StatusCode::NOT_FOUND,
            "the function has no URL; create one first",
        )
    })
}

fn url_of(view: &FunctionView) -> LambdaReply {
    let (_, route) = find_url(&view.definition)?;
    let cors = route.cors.as_ref().map(|cors| {
        json!({
            "AllowCredentials": cors.credentials,
            "AllowHeaders": cors.headers,
            "AllowMethods": cors.methods,
            "AllowOrigins": cors.origins,
            "ExposeHeaders": cors.expose_headers,
            "MaxAge": cors.max_age_secs,
        })
    });
    Ok(Json(json!({
        "FunctionUrl": view.urls.get(&view.unique_name),
        "Cors": cors, "FunctionArn": arn(&view.name),
        "AuthType": if route.public { "NONE" } else { "AWS_IAM" }, "InvokeMode": "BUFFERED",
        "CreationTime": time(view.modified), "LastModifiedTime": time(view.modified),
    })))
}

fn url_trigger(mut fields: LambdaRequestFields, mut route: Http) -> Result<Trigger, Failure> {
    route.public = match fields.take::<String>("AuthType")?.as_deref() {
        None => route.public,
        Some("NONE") => true,
        Some("AWS_IAM") => false,
        Some(other) => {
            return Err(Failure::invalid(format!(
                "invalid AuthType {other:?}: use AWS_IAM or NONE"
            )));
        }
    };
    if let Some(mut given) = fields.object("Cors")? {
        let mut cors = Cors::default();
        given.set("AllowCredentials", &mut cors.credentials)?;
        given.set("AllowHeaders", &mut cors.headers)?;
        given.set("AllowMethods", &mut cors.methods)?;
        given.set("AllowOrigins", &mut cors.origins)?;
        given.set("ExposeHeaders", &mut cors.expose_headers)?;
        cors.max_age_secs = given.take("MaxAge")?;
        given.finish()?;
        route.cors = (cors != Cors::default()).then(|| Box::new(cors));
    }
    fields.finish()?;
    Ok(Trigger::Http(route))
}

pub(super) async fn urls(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    let all = Vec::from_iter(url_of(&visit.view(&name).await?).ok().map(|url| url.0));
    Ok(Json(json!({ "FunctionUrlConfigs": all })))
}

pub(super) async fn url(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    url_of(&visit.view(&name).await?)
}

pub(super) async fn create_url(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    fields: LambdaRequestFields,
) -> Result<(StatusCode, Json<Value>), LambdaApiError> {
    let edit = |definition: &mut Definition| {
        if find_url(definition).is_ok() {
            return Err(Failure::new(
                StatusCode::CONFLICT,
                "the function has a URL; update it instead",
            ));
        }
        definition
            .triggers
            .push(url_trigger(fields, Http::default())?);
        Ok(())
    };
    Ok((
        StatusCode::CREATED,
        url_of(&change(&visit, &name, edit).await?)?,
    ))
}

pub(super) async fn update_url(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    fields: LambdaRequestFields,
) -> LambdaReply {
    let edit = |definition: &mut Definition| {
        let (at, route) = find_url(definition)?;
        definition.triggers[at] = url_trigger(fields, route.clone())?;
        Ok(())
    };
    url_of(&change(&visit, &name, edit).await?)
}

pub(super) async fn delete_url(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaStatusResult {
    let edit = |definition: &mut Definition| {
        definition.triggers.remove(find_url(definition)?.0);
        Ok(())
    };
    change(&visit, &name, edit).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// On AWS, a public URL needs two permissions. They are accepted where they already hold.
pub(super) async fn add_permission(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    mut fields: LambdaRequestFields,
) -> Result<(StatusCode, Json<Value>), LambdaApiError> {
    let function = visit.find(&name, Right::Run).await?;
    let is_through_url = fields.take("InvokedViaFunctionUrl")? == Some(true);
    let mut text = |key| fields.take::<String>(key).map(Option::unwrap_or_default);
    let (id, action) = (text("StatementId")?, text("Action")?);
    let (principal, _) = (text("Principal")?, text("FunctionUrlAuthType")?);
    let is_public = find_url(&function.definition).is_ok_and(|(_, route)| route.public);
    if !(is_public && principal == "*" && (is_through_url || action == "lambda:InvokeFunctionUrl"))
    {
        let feature = "resource-based permissions, except those of a URL with the AuthType NONE";
        return Err(super::unsupported(feature).into());
    }
    fields.finish()?;
    let statement = json!({
        "Sid": id, "Effect": "Allow", "Principal": "*", "Action": action,
        "Resource": arn(&function.name),
    });
    let body = json!({ "Statement": statement.to_string() });
    Ok((StatusCode::CREATED, Json(body)))
}

pub(super) async fn tags(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    Ok(Json(
        json!({ "Tags": visit.view(&name).await?.definition.tags }),
    ))
}

/// The tags for a change. Clients can set and remove the worker options as a tag, although no list
/// shows it.
fn editable_tags(definition: &mut Definition) -> &mut BTreeMap<String, String> {
    DefinitionFormat::Tag.write(definition);
    &mut definition.tags
}

pub(super) async fn tag(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    mut fields: LambdaRequestFields,
) -> LambdaStatusResult {
    let tags: BTreeMap<String, String> = fields.take("Tags")?.unwrap_or_default();
    fields.finish()?;
    clear(&visit, &name, |definition| {
        definition.role = tags.get(ROLE_TAG).cloned();
        editable_tags(definition).extend(tags);
    })
    .await
}

pub(super) async fn untag(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
    Query(query): Query<Vec<(String, String)>>,
) -> LambdaStatusResult {
    let is_named = |tag: &String| {
        query
            .iter()
            .any(|(parameter, value)| parameter == "tagKeys" && value == tag)
    };
    clear(&visit, &name, |definition| {
        editable_tags(definition).retain(|tag, _| !is_named(tag))
    })
    .await
}
