//! Requests to the functions framework.

use allotment_functions::definition::{Definition, FunctionView};
use bytes::Bytes;
use hyper::Method;
use serde::de::DeserializeOwned;

use crate::context::Context;
use crate::discover;
use crate::http::{self, Reply};
use crate::rpc::Peer;

#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) url: String,
}

impl Api {
    pub(crate) async fn find(ctx: &Context) -> anyhow::Result<Self> {
        let url = discover::framework(ctx, Peer::Functions, "functions", allotment_functions::PORT)
            .await?;
        Ok(Self { url })
    }

    /// `path` is below `/v1/functions/`.
    pub(crate) async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> anyhow::Result<Reply> {
        let url = format!("{}/v1/functions/{path}", self.url);
        http::request(Peer::Functions, method, &url, body).await
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.ask(Method::GET, path, None).await?.ok()?.json()
    }

    /// Uploads the archive, if the code is new, and creates or replaces the function.
    pub(crate) async fn define(
        &self,
        name: &str,
        definition: &Definition,
        archive: Option<Vec<u8>>,
    ) -> anyhow::Result<FunctionView> {
        definition.validate().map_err(crate::exit::usage)?;
        if let Some(archive) = archive {
            let role = definition.role.iter().map(|role| ("role", role));
            let query = form_urlencoded::Serializer::new(String::new())
                .extend_pairs(role)
                .finish();
            let url = format!("{}/v1/function-code?{query}", self.url);
            http::request(Peer::Functions, Method::POST, &url, Some(archive.into()))
                .await?
                .ok()?;
        }
        let body = serde_json::to_vec(definition)?.into();
        self.ask(Method::PUT, name, Some(body)).await?.ok()?.json()
    }
}
