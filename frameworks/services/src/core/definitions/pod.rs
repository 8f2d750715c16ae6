//! Pods: several containers that start and end together on one agent, with one network.
//!
//! To deployments, offers, groups and the store a pod is an [`App`] whose amounts, ports and health
//! checks are those of all its containers. What is left to say is here.
//!
//! - `tasks`: what is launched; `parts`: how the updates of containers make that of an instance.
//! - `requests`: `/v2/pods`; `status`: what it prints.

mod parts;
mod requests;
mod status;
mod tasks;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::core::amounts::{Amounts, Limits};
use crate::core::app::{App, Fetch};
use crate::core::check::{Check, Exec};
use crate::core::container::{LinuxInfo, Persistent, PullConfig};
use crate::core::secret::Variable;
pub use parts::Part;
pub(in crate::core) use tasks::group;

/// What a pod has that no app has.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pod {
    /// At least one.
    pub containers: Vec<PodContainer>,
    /// What they may mount.
    pub volumes: Vec<PodVolume>,
}

/// One container of a pod.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodContainer {
    /// Unique in the pod, and a part of its tasks' ids.
    pub name: String,
    /// What it runs; without, what its image says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec: Option<Exec>,
    /// What it asks for.
    pub resources: Amounts,
    /// What it may use beyond that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resource_limits: Limits,
    /// Its ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<Endpoint>,
    /// Its files; the machine's when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Image>,
    /// Wins over the pod's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, Variable>,
    /// Wins over the pod's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Whether it does its work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<Check>,
    /// What is found out without judging it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Check>,
    /// Where it finds volumes of the pod.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_mounts: Vec<Mount>,
    /// Files to bring into its sandbox.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub artifacts: Vec<Fetch>,
    /// Beside the pod's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// How it is ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifecycle: Option<Lifecycle>,
    /// Whether it has a terminal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tty: Option<bool>,
    /// What it may do and share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linux_info: Option<LinuxInfo>,
}

/// A port of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    /// Unique in the pod.
    pub name: String,
    /// Where it listens on a network of the pod's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_port: Option<u16>,
    /// Where the agent has it; 0 for any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port: Option<u16>,
    /// `udp`, `tcp`, or what is spoken over TCP.
    pub protocol: Vec<String>,
    /// Free-form.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The networks on which it counts; all when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub network_names: Vec<String>,
}

/// The image of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    /// Always `DOCKER`.
    pub kind: String,
    /// Its name, as for `docker run`.
    pub id: String,
    /// Ask the registry again, even for an image that the agent has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force_pull: Option<bool>,
    /// Who we are at the registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_config: Option<PullConfig>,
}

/// A volume of a pod; with nothing but a name, a folder that lasts as long as the instance's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodVolume {
    /// Unique in the pod.
    pub name: String,
    /// A path of the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// One of the pod's secrets, as a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// A part of the agent's disk that outlives the tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent: Option<Persistent>,
}

/// Where a container finds a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    /// Which.
    pub name: String,
    /// Absolute, or in the sandbox.
    pub mount_path: String,
    /// It may not be written.
    pub read_only: bool,
}

/// How a container is ended.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lifecycle {
    /// From SIGTERM to SIGKILL.
    pub kill_grace_period_seconds: f64,
}

impl App {
    /// The containers of a pod; none of an app.
    pub fn containers(&self) -> &[PodContainer] {
        self.pod.as_ref().map_or(&[], |pod| &pod.containers)
    }
}

impl Pod {
    /// The secrets that are used, each with the field that does; `env` is the pod's environment.
    pub fn secrets<'a>(&'a self, env: &'a BTreeMap<String, Variable>) -> Vec<(String, &'a str)> {
        let of_env = |at: String, env: &'a BTreeMap<String, Variable>| {
            env.iter().filter_map(move |(name, value)| match value {
                Variable::Secret { secret } => {
                    Some((format!("{at}/environment/{name}/secret"), secret.as_str()))
                }
                Variable::Text(_) => None,
            })
        };
        let mut used: Vec<_> = of_env(String::new(), env).collect();
        for (i, container) in self.containers.iter().enumerate() {
            used.extend(of_env(format!("/containers({i})"), &container.environment));
            if let Some(pull) = container
                .image
                .as_ref()
                .and_then(|image| image.pull_config.as_ref())
            {
                used.push((
                    format!("/containers({i})/image/pullConfig/secret"),
                    &pull.secret,
                ));
            }
        }
        for (i, volume) in self.volumes.iter().enumerate() {
            used.extend(
                volume
                    .secret
                    .as_deref()
                    .map(|name| (format!("/volumes({i})/secret"), name)),
            );
        }
        used
    }

    /// The definition as Marathon prints it; `whole` is the app that this is the pod of.
    pub(in crate::core) fn definition(&self, whole: &App) -> Map<String, Value> {
        let constraints = whole.constraints.iter().map(|c| {
            Value::from_iter(
                ["fieldName", "operator", "value"]
                    .into_iter()
                    .zip(c.parts()),
            )
        });
        let mut placement = json!({ "constraints": constraints.collect::<Value>() });
        if let Some(roles) = &whole.accepted_resource_roles {
            placement["acceptedResourceRoles"] = json!(roles);
        }
        let shown = json!({
            "id": whole.id,
            "version": whole.version,
            "labels": whole.labels,
            "user": whole.user,
            "role": whole.role,
            "environment": whole.env,
            "secrets": whole.secrets,
            "containers": self.containers,
            "volumes": self.volumes,
            "networks": whole.networks,
            "executorResources": whole.executor_resources,
            "scaling": { "kind": "fixed", "instances": whole.instances },
            "scheduling": {
                "backoff": {
                    "backoff": whole.backoff_seconds,
                    "backoffFactor": whole.backoff_factor,
                    "maxLaunchDelay": whole.max_launch_delay_seconds,
                },
                "upgrade": whole.upgrade_strategy,
                "placement": placement,
                "killSelection": whole.kill_selection,
                "unreachableStrategy": whole.unreachable_strategy,
            },
        });
        present(shown)
    }
}

/// The fields of an object that are not `null`.
fn present(object: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = object else {
        return Map::new();
    };
    fields.retain(|_, value| !value.is_null());
    fields
}
