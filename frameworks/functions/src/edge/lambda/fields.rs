//! Reads the fields of a request, and writes a function's configuration.

use std::collections::BTreeMap;

use allotment_framework_sdk::runtime::{Failure, Service as _, read_body};
use axum::extract::{FromRequest, Request};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::{LambdaApiError, unsupported};
use crate::archive::hash;
use crate::edge::Functions;
use crate::internal::definition::{Code, Definition, FunctionView, arn};

/// A JSON object whose fields are taken one by one. [`Self::finish`] rejects the rest by name.
#[derive(Debug, Clone)]
pub(super) struct LambdaRequestFields(Map<String, Value>);

impl<S: Sync> FromRequest<S> for LambdaRequestFields {
    type Rejection = LambdaApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, LambdaApiError> {
        let (head, body) = request.into_parts();
        let body = read_body(&head.headers, body, Functions::BODY_LEN_MAX).await?;
        let parsed = serde_json::from_slice(if body.is_empty() { b"{}" } else { &body });
        parsed.map(Self).map_err(|error| {
            LambdaApiError::content(format!("the body is not a JSON object: {error}"))
        })
    }
}

/// Whether a value asks for nothing, as `[]` or `{"SubnetIds": []}` do.
fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_blank),
        Value::Bool(true) | Value::Number(_) => false,
    }
}

/// The settings that always have Lambda's default here.
fn defaults() -> Value {
    let architecture = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "x86_64"
    };
    json!({
        "Architectures": [architecture],
        "EphemeralStorage": { "Size": 512 },
        "LoggingConfig": { "LogFormat": "Text" },
        "SnapStart": { "ApplyOn": "None" },
        "TracingConfig": { "Mode": "PassThrough" },
    })
}

fn is_default(name: &str, value: &Value) -> bool {
    defaults()[name] == *value || name == "InvokeMode" && value == "BUFFERED"
}

impl LambdaRequestFields {
    pub(super) fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, Failure> {
        let value = self.0.remove(name).unwrap_or_default();
        serde_json::from_value(value)
            .map_err(|error| Failure::invalid(format!("invalid {name}: {error}")))
    }

    pub(super) fn object(&mut self, name: &str) -> Result<Option<Self>, Failure> {
        Ok(self.take(name)?.map(Self))
    }

    /// Sets `target` if the field is present.
    pub(super) fn set<T: DeserializeOwned>(
        &mut self,
        name: &str,
        target: &mut T,
    ) -> Result<(), Failure> {
        if let Some(value) = self.take(name)? {
            *target = value;
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<(), Failure> {
        let left = self
            .0
            .iter()
            .filter(|(name, value)| !is_blank(value) && !is_default(name, value));
        let names: Vec<&str> = left.map(|(name, _)| name.as_str()).take(20).collect();
        if names.is_empty() {
            Ok(())
        } else {
            Err(unsupported(&names.join(", ")))
        }
    }

    /// The fields that `CreateFunction` and `UpdateFunctionConfiguration` share.
    pub(super) fn configure(&mut self, definition: &mut Definition) -> Result<(), Failure> {
        self.set("Runtime", &mut definition.runtime)?;
        self.set("Handler", &mut definition.handler)?;
        self.set("Role", &mut definition.iam_role)?;
        self.set("Description", &mut definition.description)?;
        self.set("Timeout", &mut definition.timeout_secs)?;
        self.set("MemorySize", &mut definition.memory_mib)?;
        if let Some(mut environment) = self.object("Environment")? {
            definition.environment = environment
                .take::<BTreeMap<_, _>>("Variables")?
                .unwrap_or_default();
            environment.finish()?;
        }
        // Clients send back the log group that they have read.
        if let Some(Value::Object(config)) = self.0.get_mut("LoggingConfig") {
            let is_own = |group: &Value| {
                group
                    .as_str()
                    .is_some_and(|it| it.starts_with("/aws/lambda/"))
            };
            config.retain(|name, value| name != "LogGroup" || !is_own(value));
        }
        if let Some(mut config) = self.object("ImageConfig")? {
            if let Code::Image {
                entrypoint,
                command,
                workdir,
                ..
            } = &mut definition.code
            {
                *entrypoint = config.take("EntryPoint")?.unwrap_or_default();
                *command = config.take("Command")?.unwrap_or_default();
                *workdir = config.take("WorkingDirectory")?;
            }
            config.finish()?;
        }
        Ok(())
    }
}

pub(super) fn time(seconds: f64) -> String {
    let time =
        jiff::SignedDuration::try_from_secs_f64(seconds).and_then(jiff::Timestamp::from_duration);
    time.unwrap_or_default()
        .strftime("%Y-%m-%dT%H:%M:%S%.3f+0000")
        .to_string()
}

/// Lambda's `FunctionConfiguration`.
pub(super) fn configuration(view: &FunctionView) -> Value {
    let definition = &view.definition;
    let mut fields = json!({
        "FunctionName": view.name, "FunctionArn": arn(&view.name), "Role": definition.iam_role,
        "Description": definition.description, "Timeout": definition.timeout_secs,
        "MemorySize": definition.memory_mib, "CodeSize": view.code_len,
        "LastModified": time(view.modified), "Version": "$LATEST",
        "RevisionId": view.revision.to_string(), "State": "Active", "LastUpdateStatus": "Successful",
    });
    for (name, value) in defaults().as_object().into_iter().flatten() {
        fields[name] = value.clone();
    }
    fields["LoggingConfig"]["LogGroup"] = json!(format!("/aws/lambda/{}", view.name));
    fields["SnapStart"]["OptimizationStatus"] = json!("Off");
    if let Some(problem) = &view.problem {
        fields["StateReason"] = json!(problem);
    }
    if !definition.environment.is_empty() {
        fields["Environment"] = json!({ "Variables": definition.environment });
    }
    match &definition.code {
        Code::Zip(hash) => {
            fields["PackageType"] = json!("Zip");
            fields["Runtime"] = json!(definition.runtime);
            fields["Handler"] = json!(definition.handler);
            fields["CodeSha256"] =
                json!(BASE64_STANDARD.encode(hex::decode(hash).unwrap_or_default()));
        }
        Code::Image {
            name,
            entrypoint,
            command,
            workdir,
        } => {
            let config = json!({ "EntryPoint": entrypoint, "Command": command, "WorkingDirectory": workdir });
            fields["PackageType"] = json!("Image");
            fields["CodeSha256"] = json!(hash(name.as_bytes()));
            fields["ImageConfigResponse"] = json!({ "ImageConfig": config });
        }
    }
    fields
}
