//! The control plane's apps, through the API of *services*.

use std::time::Duration;

use ::http::{Method, StatusCode};
use allotment_operator::ClusterClient;
use allotment_operator::apps::{self, AppListField, AppsRequest};
use allotment_operator::http::{self, RestResponse};
use allotment_operator::rpc::PeerComponent;
use serde_json::{Value, json};

use crate::NAME;
use crate::plane::{Installation, PROGRAMS};

const POLL: Duration = Duration::from_millis(200);
/// How long a wait lasts before its reason is printed.
const NOTE_AFTER: Duration = Duration::from_secs(15);
/// How long stopping or restarting the programs may take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// All apps, etcd first.
pub(super) fn names() -> Vec<&'static str> {
    PROGRAMS.into_iter().chain(["framework"]).collect()
}

pub(super) struct ControlPlaneApps {
    url: String,
    ctx: ClusterClient,
}

impl ControlPlaneApps {
    pub(super) async fn find(ctx: &ClusterClient) -> anyhow::Result<Self> {
        Ok(Self {
            url: ctx.services_url().await?,
            ctx: ctx.clone(),
        })
    }

    async fn request(
        &self,
        method: Method,
        target: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<RestResponse> {
        let body = body.map(|body| body.to_string().into());
        http::request(
            PeerComponent::Services,
            method,
            &format!("{}{target}", self.url),
            body,
        )
        .await
    }

    pub(super) async fn put(&self, group: &Value) -> anyhow::Result<()> {
        let target = format!("/v2/groups/{NAME}?force=true");
        let reply = self.request(Method::PUT, &target, Some(group));
        reply.await?.ok().map(drop)
    }

    pub(super) async fn delete(&self) -> anyhow::Result<()> {
        let reply = self
            .request(
                Method::DELETE,
                &format!("/v2/groups/{NAME}?force=true"),
                None,
            )
            .await?;
        if reply.status == StatusCode::NOT_FOUND {
            return Ok(());
        }
        reply.ok().map(drop)
    }

    /// The apps that exist.
    async fn list(&self) -> anyhow::Result<Vec<Value>> {
        let request = AppsRequest::list()
            .id_contains(&format!("/{NAME}/"))
            .embed(AppListField::LastTaskFailure)
            .embed(AppListField::Deployments)
            .embed(AppListField::Counts);
        let all: Value = apps::send(&self.url, &request, None).await?.json()?;
        let is_control_plane = |app: &&Value| {
            app["id"]
                .as_str()
                .is_some_and(|id| id.starts_with(&format!("/{NAME}/")))
        };
        Ok(all["apps"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(is_control_plane)
            .cloned()
            .collect())
    }

    /// Sets the instances of some apps, and waits for that.
    pub(super) async fn scale(&self, names: &[&str], instances: u32) -> anyhow::Result<()> {
        for app in self.list().await? {
            let id = app["id"].as_str().unwrap_or_default();
            if names.iter().any(|name| id.rsplit('/').next() == Some(name)) {
                let body = json!({ "instances": instances });
                apps::send(&self.url, &AppsRequest::put(id).force(true), Some(&body)).await?;
            }
        }
        wait(&self.ctx, TIMEOUT, async || self.unsettled().await).await
    }

    /// The problem with the first app that is not running as configured.
    async fn unsettled(&self) -> anyhow::Result<Option<String>> {
        let is_settled = |app: &Value| {
            app["tasksRunning"] == app["instances"]
                && app["deployments"].as_array().is_none_or(Vec::is_empty)
        };
        Ok(self
            .list()
            .await?
            .into_iter()
            .filter(|app| !is_settled(app))
            // A failing app holds up the deployment of the others.
            .min_by_key(|app| app["tasksRunning"] == app["instances"])
            .map(|app| {
                let id = app["id"].as_str().unwrap_or_default();
                match app["lastTaskFailure"]["message"]
                    .as_str()
                    .filter(|_| app["lastTaskFailure"]["version"] == app["version"])
                {
                    Some(failure) => {
                        format!("the app {id} has failed: {failure}; see `allot app logs {id}`")
                    }
                    None => format!("the app {id} is not ready; see `allot why {id}`"),
                }
            }))
    }

    /// Waits until pods can run.
    pub(super) async fn await_ready(
        &self,
        installation: &Installation,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let check = async || match self.unsettled().await? {
            Some(problem) => Ok(Some(problem)),
            None => installation.unready().await,
        };
        wait(&self.ctx, limit, check).await
    }
}

/// Polls until `check` finds no problem.
pub(super) async fn wait(
    ctx: &ClusterClient,
    limit: Duration,
    mut check: impl AsyncFnMut() -> anyhow::Result<Option<String>>,
) -> anyhow::Result<()> {
    let (start, mut printed) = (tokio::time::Instant::now(), Vec::new());
    while let Some(problem) = check().await? {
        if start.elapsed() >= limit {
            anyhow::bail!("gave up after {} s: {problem}", limit.as_secs());
        }
        if start.elapsed() >= NOTE_AFTER && !printed.contains(&problem) {
            ctx.note(&format!("waiting: {problem}"));
            printed.push(problem);
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
