//! Requests to the functions framework.

use allotment_functions::definition::{Definition, FunctionView};
use bytes::Bytes;
use hyper::Method;
use serde::de::DeserializeOwned;

use crate::context::CliContext;
use crate::discover;
use crate::http::{self, RestResponse};
use crate::rpc::PeerComponent;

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
        let body = serde_json::to_vec(definition)?.into();
        self.request(Method::PUT, &format!("{name}?create={is_new}"), Some(body))
            .await?
            .ok()?
            .json()
    }
}
