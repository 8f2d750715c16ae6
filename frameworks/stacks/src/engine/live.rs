//! The resources that exist in the cluster, in one form for all kinds.

use std::collections::{BTreeMap, BTreeSet};

use allotment_pools::core::PoolMachinePhase;
use allotment_pools::core::view::PoolView;
use allotment_services::core::STATUS_FIELD;
use serde::Serialize;
use serde_json::{Value, json};

use super::diff::normal;
use crate::{OWNER_LABEL, StackResourceKey, StackResourceKind};

/// Whether a resource does what its definition says.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "state", content = "reason")]
pub enum StackResourceHealth {
    /// It matches its definition. A job has succeeded.
    #[default]
    Ready,
    /// It may still become healthy, and waits for this reason.
    Waiting(String),
    /// It will not become healthy, for this reason.
    Failed(String),
}

/// One resource as the cluster has it.
#[derive(Debug, Clone, Default)]
pub struct Observed {
    /// Its definition, with all defaults. It may contain secrets. Null for a job.
    pub spec: Value,
    /// The stack that an app or a function names.
    pub owner: Option<String>,
    /// Its health.
    pub health: StackResourceHealth,
    /// An app's latest failed task with this definition.
    pub failure: Option<String>,
    /// It was deleted, and its tasks or machines are stopping.
    pub is_leaving: bool,
    /// A pool has machines.
    pub has_machines: bool,
}

/// The resources that were asked for and exist.
#[derive(Debug, Clone, Default)]
pub struct LiveResources {
    /// Each by its key.
    pub resources: BTreeMap<StackResourceKey, Observed>,
    /// The kinds that could not be listed, and why.
    pub unavailable: BTreeMap<StackResourceKind, String>,
    /// The runtimes that the operator has added to the built-in ones.
    pub runtimes: BTreeSet<String>,
}

impl Observed {
    /// A resource that is healthy by existing.
    pub fn ready(spec: Value) -> Self {
        Self {
            spec,
            ..Self::default()
        }
    }

    /// An entry of `GET /v2/apps`, with its counts, deployments and last failure.
    pub fn app(app: &Value) -> Self {
        let count = |key: &str| app[key].as_u64().unwrap_or(0);
        let has_entries = |key: &str| app[key].as_array().is_some_and(|all| !all.is_empty());
        let wanted = count("instances");
        let (n_ready, word) = match has_entries("healthChecks") {
            true => (count("tasksHealthy"), "healthy"),
            false => (count("tasksRunning"), "running"),
        };
        let failure = Some(&app["lastTaskFailure"]).filter(|it| it["version"] == app["version"]);
        let (status, is_deploying) = (&app[STATUS_FIELD], has_entries("deployments"));
        let state = status["state"].as_str();
        let n_ready = n_ready + status["completed"].as_u64().unwrap_or(0);
        // A run that fails long after its deployment is not the definition's fault.
        let is_resting = matches!(state, Some("completed" | "scheduled" | "no-agents"))
            || !status["nextRun"].is_null();
        let health = match failure.and_then(|it| it["message"].as_str()) {
            _ if is_resting && !is_deploying => StackResourceHealth::Ready,
            _ if matches!(state, Some("failed" | "paused")) && !is_resting => {
                StackResourceHealth::Failed(
                    status["message"].as_str().unwrap_or_default().to_owned(),
                )
            }
            _ if n_ready >= wanted && !is_deploying => StackResourceHealth::Ready,
            Some(reason) => StackResourceHealth::Waiting(format!(
                "{n_ready} of {wanted} instances are {word}; the last failure: {reason}"
            )),
            None if n_ready >= wanted => {
                StackResourceHealth::Waiting("its deployment has not finished".to_owned())
            }
            None => {
                StackResourceHealth::Waiting(format!("{n_ready} of {wanted} instances are {word}"))
            }
        };
        let mut spec = normal(StackResourceKind::App, app);
        if let Some(kept) = status.get("keptVolumes") {
            spec[STATUS_FIELD] = json!({ "keptVolumes": kept });
        }
        Self {
            spec,
            owner: app["labels"][OWNER_LABEL].as_str().map(str::to_owned),
            health,
            failure: failure
                .and_then(|it| it["taskId"].as_str())
                .map(str::to_owned),
            ..Self::default()
        }
    }

    /// A function starts workers only when it is called, so it is ready once it is defined.
    pub(crate) fn defined_function(spec: Value) -> Self {
        Self {
            owner: spec["tags"][OWNER_LABEL].as_str().map(str::to_owned),
            ..Self::ready(spec)
        }
    }

    /// A pool is ready when its minimum of agents has registered.
    pub fn pool(view: &PoolView) -> Self {
        let (n_agents, is_leaving) = (
            view.count(&[PoolMachinePhase::Running]),
            view.state == "removing",
        );
        let busy = view
            .machines
            .iter()
            .find(|it| it.state == PoolMachinePhase::Retiring);
        let health = match busy {
            Some(machine) if is_leaving => StackResourceHealth::Waiting(format!(
                "{}: {}; `allot pool rm {} --force` stops it now",
                machine.name, machine.reason, view.name
            )),
            _ if view.state == "failing" => StackResourceHealth::Failed(view.summary.clone()),
            _ if is_leaving || n_agents < view.spec.min as usize => {
                StackResourceHealth::Waiting(view.summary.clone())
            }
            _ => StackResourceHealth::Ready,
        };
        Self {
            health,
            is_leaving,
            has_machines: !view.machines.is_empty(),
            ..Self::ready(json!(view.spec))
        }
    }
}
