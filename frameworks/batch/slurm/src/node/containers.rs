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

#[derive(Debug, Default)]
pub(super) struct NodeContainers {
    /// The requests in progress, by the container's name. The tasks of a step share one.
    starts: RefCell<BTreeMap<String, SharedStart>>,
    /// The containers that each `--container-name` has stood for.
    named: RefCell<BTreeMap<String, Vec<ContainerSpec>>>,
}

impl NodeContainers {
    /// Waits until a container for `wanted` runs. Returns its name, and whether it replaces another.
    pub(super) async fn start(&self, wanted: &ContainerSpec) -> Result<(String, bool), String> {
        let earlier = self.named.borrow().get(&wanted.name).cloned();
        let earlier = earlier.unwrap_or_default();
        let spec = wanted.after(&earlier).map_err(|it| it.to_string())?;
        let start = Rc::clone(
            self.starts
                .borrow_mut()
                .entry(spec.name.clone())
                .or_default(),
        );
        let request = async || {
            let failed = |error| format!("cannot start the image {}: {error:#}", spec.image);
            request(&spec).await.map_err(failed)
        };
        let result = start.get_or_init(request).await.clone();
        self.starts.borrow_mut().remove(&spec.name);
        result?;
        if wanted.is_named() {
            let mut named = self.named.borrow_mut();
            let all = named.entry(wanted.name.clone()).or_default();
            if !all.iter().any(|it| it.name == spec.name) {
                all.push(spec.clone());
                return Ok((spec.name, !earlier.is_empty()));
            }
        }
        Ok((spec.name, false))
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
