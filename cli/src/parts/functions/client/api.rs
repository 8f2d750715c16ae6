//! Requests to the functions framework.

use std::time::Duration;

use allotment_functions::internal::definition::{Definition, DefinitionFormat, FunctionView};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;

use crate::context::CliContext;
use crate::http::{self, RestResponse};
use crate::rpc::PeerComponent;
use crate::{discover, output};

/// The framework also deletes a temporary function by itself, so the command need not wait long.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct FunctionsApi {
    pub(crate) url: String,
}

impl FunctionsApi {
    pub(crate) async fn find(ctx: &CliContext) -> anyhow::Result<Self> {
        let url = discover::framework(
            ctx,
            PeerComponent::Functions,
            "functions",
            allotment_functions::PORT,
        )
        .await?;
        Ok(Self { url })
    }

    /// `path` is below `/v1/functions/`.
    pub(crate) async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> anyhow::Result<RestResponse> {
        let url = format!("{}/v1/functions/{path}", self.url);
        http::request(PeerComponent::Functions, method, &url, body).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.request(Method::GET, path, None).await?.ok()?.json()
    }

    async fn put(&self, path: &str, definition: &Definition) -> anyhow::Result<RestResponse> {
        let body = serde_json::to_vec(definition)?.into();
        self.request(Method::PUT, path, Some(body)).await
    }

    /// Uploads the archive, if the code is new, and creates the function if it `is_new`, or else
    /// replaces it.
    pub(crate) async fn define(
        &self,
        name: &str,
        definition: &Definition,
        archive: Option<Vec<u8>>,
        is_new: bool,
    ) -> anyhow::Result<FunctionView> {
        definition.validate().map_err(crate::exit::usage)?;
        if let Some(archive) = archive {
            let role = definition.role.iter().map(|role| ("role", role));
            let query = form_urlencoded::Serializer::new(String::new())
                .extend_pairs(role)
                .finish();
            let url = format!("{}/v1/function-code?{query}", self.url);
            http::request(
                PeerComponent::Functions,
                Method::POST,
                &url,
                Some(archive.into()),
            )
            .await?
            .ok()?;
        }
        let path = format!("{name}?create={is_new}");
        if !definition.needs_worker_options() {
            return self.put(&path, definition).await?.ok()?.json();
        }
        for (format, parameter) in DefinitionFormat::OFFERED {
            let mut definition = definition.clone();
            format.write(&mut definition);
            let response = self
                .put(&format!("{path}&{parameter}"), &definition)
                .await?;
            // Only the rejection of an unknown parameter is not JSON.
            if response.status != StatusCode::BAD_REQUEST
                || response.json::<serde_json::Value>().is_ok()
            {
                return response.ok()?.json();
            }
        }
        anyhow::bail!(
            "the functions framework at {} is too old for executors, and for maps with images, \
             GPUs, constraints or Python environments; upgrade it",
            self.url
        )
    }

    /// Deletes the function of a map or an executor that has ended.
    pub(crate) async fn delete_temporary(ctx: &CliContext, name: &str) {
        let delete = async {
            Self::find(ctx)
                .await?
                .request(Method::DELETE, name, None)
                .await
        };
        if !matches!(
            tokio::time::timeout(CLEANUP_TIMEOUT, delete).await,
            Ok(Ok(_))
        ) {
            output::note(&format!(
                "the temporary function {name} will be deleted later"
            ));
        }
    }
}
