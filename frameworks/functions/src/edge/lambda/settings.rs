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
use crate::definition::{Definition, FunctionView, arn};
use crate::edge::access::FunctionsApiCall;
use crate::trigger::{Http, Trigger};

type LambdaStatusResult = Result<StatusCode, LambdaApiError>;

async fn change(
    visit: &FunctionsApiCall,
    name: &str,
    edit: impl FnOnce(&mut Definition) -> Result<(), Failure>,
) -> Result<FunctionView, Failure> {
    let function = visit.find(name, Right::Run).await?;
    let mut definition = function.definition.clone();
    edit(&mut definition)?;
    visit.define(name, definition, Some(function)).await
}

/// Applies a change that cannot fail and has no response body.
async fn clear(
    visit: &FunctionsApiCall,
    name: &str,
    edit: impl FnOnce(&mut Definition),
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
    Json(json!({
        "FunctionArn": format!("{}:$LATEST", arn(&view.name)), "LastModified": view.modified,
        "MaximumRetryAttempts": view.definition.retries,
        "MaximumEventAgeInSeconds": view.definition.event_age_max_secs,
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

/// The position of the trigger that is the function's URL, and whether it is public.
fn find_url(definition: &Definition) -> Result<(usize, bool), Failure> {
    let found = definition
        .triggers
        .iter()
        .enumerate()
        .find_map(|(at, trigger)| match trigger {
            Trigger::Http(Http {
                api: None,
                method: None,
                path: None,
                public,
                ..
            }) => Some((at, *public)),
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
    let (_, is_public) = find_url(&view.definition)?;
    Ok(Json(json!({
        "FunctionUrl": view.urls.get(&view.name), "FunctionArn": arn(&view.name),
        "AuthType": if is_public { "NONE" } else { "AWS_IAM" }, "InvokeMode": "BUFFERED",
        "CreationTime": time(view.modified), "LastModifiedTime": time(view.modified),
    })))
}

fn url_trigger(mut fields: LambdaRequestFields, was_public: bool) -> Result<Trigger, Failure> {
    let public = match fields.take::<String>("AuthType")?.as_deref() {
        None => was_public,
        Some("NONE") => true,
        Some("AWS_IAM") => false,
        Some(other) => {
            return Err(Failure::invalid(format!(
                "invalid AuthType {other:?}: use AWS_IAM or NONE"
            )));
        }
    };
    fields.finish()?;
    Ok(Trigger::Http(Http {
        public,
        ..Http::default()
    }))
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
        definition.triggers.push(url_trigger(fields, false)?);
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
        let (at, was_public) = find_url(definition)?;
        definition.triggers[at] = url_trigger(fields, was_public)?;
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

pub(super) async fn tags(
    visit: FunctionsApiCall,
    LambdaFunctionName(name): LambdaFunctionName,
) -> LambdaReply {
    Ok(Json(
        json!({ "Tags": visit.view(&name).await?.definition.tags }),
    ))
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
        definition.tags.extend(tags);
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
        definition.tags.retain(|tag, _| !is_named(tag))
    })
    .await
}
