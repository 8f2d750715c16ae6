//! Asks the agent for the [container](crate::container) of a step.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use allotment_security::http::{Body, Pool};
use allotment_security::{Credentials, PrincipalKind};
use anyhow::{Context as _, bail};
use http_body_util::BodyExt as _;
use tokio::sync::OnceCell;

use crate::container::ContainerSpec;

type SharedStart = Rc<OnceCell<Result<(), String>>>;

/// The requests in progress, by the container's name. The tasks of a step share one.
#[derive(Debug, Default)]
pub(super) struct ContainerStarts(RefCell<BTreeMap<String, SharedStart>>);

impl ContainerStarts {
    /// Returns once the container runs.
    pub(super) async fn start(&self, spec: &ContainerSpec) -> Result<(), String> {
        let start = Rc::clone(self.0.borrow_mut().entry(spec.name.clone()).or_default());
        let request = async || request(spec).await.map_err(|error| format!("{error:#}"));
        let result = start.get_or_init(request).await.clone();
        self.0.borrow_mut().remove(&spec.name);
        result
    }
}

async fn request(spec: &ContainerSpec) -> anyhow::Result<()> {
    let variable = |name| std::env::var(name).unwrap_or_default();
    let body = serde_json::json!({
        "framework_id": variable("MESOS_FRAMEWORK_ID"),
        "task_id": variable("MESOS_TASK_ID"),
        "token": variable("ALLOT_STEP_CONTAINER_TOKEN"),
        "name": spec.name,
        "image": spec.image,
        "mounts": spec.mounts,
        "is_root": spec.is_root,
        "is_read_only": spec.is_read_only,
        "has_entrypoint": spec.has_entrypoint,
        "argument": spec.socket(&super::own_socket()),
    });
    let url = format!(
        "http://{}/step-containers",
        variable("MESOS_AGENT_ENDPOINT")
    );
    let request = http::Request::post(url).body(Body::from(body.to_string()))?;
    let agent = Pool::new(Credentials::none().dial(PrincipalKind::Agent));
    let response = agent.request(request).await;
    let response = response.context("the node's agent does not respond; run the step again")?;
    if !response.status().is_success() {
        let reason = response.into_body().collect().await?.to_bytes();
        bail!("{}", String::from_utf8_lossy(&reason).trim());
    }
    Ok(())
}
