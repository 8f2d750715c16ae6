//! The control plane's apps, through the API of *services*.

use std::time::Duration;

use ::http::{Method, StatusCode};
use allotment_operator::ClusterClient;
use allotment_operator::apps::{self, AppListField, AppsRequest};
use allotment_operator::http::{self, RestResponse};
use allotment_operator::rpc::PeerComponent;
use serde_json::{Value, json};

use super::nodes;
use crate::NAME;
use crate::plane::member::program_of;
use crate::plane::{AGENT_LABEL, Installation, PROGRAMS};

const POLL: Duration = Duration::from_millis(200);
/// How long a wait lasts before its reason is printed.
const NOTE_AFTER: Duration = Duration::from_secs(15);
/// How long stopping or restarting the programs may take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// All programs, etcd first.
pub(super) fn names() -> Vec<&'static str> {
    PROGRAMS.into_iter().chain(["framework"]).collect()
}

fn id_of(app: &Value) -> &str {
    app["id"].as_str().unwrap_or_default()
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

    /// Creates or replaces one app, in a deployment of its own, which no other node holds up.
    pub(super) async fn put_app(&self, app: &Value) -> anyhow::Result<()> {
        let request = AppsRequest::put(id_of(app)).force(true).replace();
        apps::send(&self.url, &request, Some(app)).await.map(drop)
    }

    /// Deletes one app and its volume.
    pub(super) async fn remove(&self, id: &str) -> anyhow::Result<()> {
        let request = AppsRequest::delete(id).force(true);
        apps::send(&self.url, &request, None).await.map(drop)
    }

    pub(super) async fn ids(&self) -> anyhow::Result<Vec<String>> {
        let apps = self.list().await?;
        Ok(apps.iter().map(|app| id_of(app).to_owned()).collect())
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

    /// Sets the instances of some programs on all nodes.
    pub(super) async fn set_instances(
        &self,
        programs: &[&str],
        instances: u32,
    ) -> anyhow::Result<()> {
        for id in self.ids().await? {
            if programs.contains(&program_of(&id)) {
                let body = json!({ "instances": instances });
                apps::send(&self.url, &AppsRequest::put(&id).force(true), Some(&body)).await?;
            }
        }
        Ok(())
    }

    /// Sets the instances of some programs, and waits for that.
    pub(super) async fn scale(&self, programs: &[&str], instances: u32) -> anyhow::Result<()> {
        self.set_instances(programs, instances).await?;
        wait(&self.ctx, TIMEOUT, async || self.unsettled(|_| true).await).await
    }

    /// The problem with the first selected app that is not running as configured. A replicated
    /// control plane does not wait for a node that is down.
    pub(super) async fn unsettled(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> anyhow::Result<Option<String>> {
        let is_settled = |app: &Value| {
            app["tasksRunning"] == app["instances"]
                && app["deployments"].as_array().is_none_or(Vec::is_empty)
        };
        let mut apps = self.list().await?;
        apps.retain(|app| is_selected(id_of(app)) && !is_settled(app));
        if apps
            .iter()
            .any(|app| app["labels"][AGENT_LABEL].is_string())
        {
            let agents = allotment_operator::node::agents(&self.ctx).await?;
            apps.retain(|app| {
                let agent = app["labels"][AGENT_LABEL].as_str();
                agent.is_none_or(|id| nodes::is_up(&agents, id))
            });
        }
        Ok(apps
            .into_iter()
            // A failing app holds up the deployment of the others.
            .min_by_key(|app| app["tasksRunning"] == app["instances"])
            .map(|app| {
                let id = id_of(&app);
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
        let check = async || match self.unsettled(|_| true).await? {
            Some(problem) => Ok(Some(problem)),
            None if installation.plane.is_replicated() => self.unready_node(installation).await,
            None => installation.unready().await,
        };
        wait(&self.ctx, limit, check).await
    }

    /// The problem of the first node that is up but not ready.
    async fn unready_node(&self, installation: &Installation) -> anyhow::Result<Option<String>> {
        let agents = allotment_operator::node::agents(&self.ctx).await?;
        let all = installation.plane.nodes().into_iter();
        let (up, down): (Vec<_>, Vec<_>) = all.partition(|it| nodes::is_up(&agents, &it.agent));
        if up.len() < down.len() {
            return Ok(Some(format!(
                "too many of the control plane's nodes are down ({}); see `allot node list`",
                nodes::names(&down)
            )));
        }
        for node in up {
            let server = installation.plane.server_on(&node);
            if let Some(problem) = installation.unready_at(server).await? {
                return Ok(Some(format!("{problem} (node {})", node.hostname)));
            }
        }
        Ok(None)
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
