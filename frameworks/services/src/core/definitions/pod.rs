//! Pods: several containers that start and stop together on one agent, with one network.
//!
//! For deployments, offers, groups and the store, a pod is an [`AppDefinition`] whose resources,
//! ports and health checks are those of all its containers. This module has the rest.
//!
//! - `tasks`: the tasks to launch. `container_tasks`: derives an instance's state from its
//!   containers' updates.
//! - `requests`: `/v2/pods`. `status`: a pod's status JSON.

mod container_tasks;
mod requests;
mod status;
mod tasks;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::core::amounts::{AppResourceLimits, RequestedAmounts};
use crate::core::app::{AppDefinition, AppFetchFile};
use crate::core::check::{Exec, MarathonCheck};
use crate::core::container::{LinuxInfo, PersistentVolumeSpec, PullConfig};
use crate::core::secret::AppEnvValue;
pub use container_tasks::PodContainerTask;
pub(in crate::core) use tasks::task_group;

/// The fields that only pods have.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodDefinition {
    /// The containers, at least one.
    pub containers: Vec<PodContainer>,
    /// The volumes that the containers may mount.
    pub volumes: Vec<PodVolume>,
}

/// One container of a pod.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodContainer {
    /// Unique in the pod, and a part of its tasks' ids.
    pub name: String,
    /// The command. If absent, the image's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exec: Option<Exec>,
    /// The resource request.
    pub resources: RequestedAmounts,
    /// The limits up to which the container may exceed its request.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resource_limits: AppResourceLimits,
    /// Its ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<PodEndpoint>,
    /// The image. If absent, the container uses the host's file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<PodImage>,
    /// Environment variables, which override the pod's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, AppEnvValue>,
    /// The Unix user, which overrides the pod's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<MarathonCheck>,
    /// A check that is reported without acting on the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<MarathonCheck>,
    /// Where the pod's volumes are mounted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_mounts: Vec<PodVolumeMount>,
    /// Files to fetch into the sandbox.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub artifacts: Vec<AppFetchFile>,
    /// Labels in addition to the pod's.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// How the container is stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifecycle: Option<PodContainerLifecycle>,
    /// Whether it has a terminal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tty: Option<bool>,
    /// Linux isolation settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linux_info: Option<LinuxInfo>,
}

/// A port of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodEndpoint {
    /// Unique in the pod.
    pub name: String,
    /// The container port, if the pod has its own network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_port: Option<u16>,
    /// The host port, or 0 for any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port: Option<u16>,
    /// `udp`, `tcp`, or the name of a protocol over TCP.
    pub protocol: Vec<String>,
    /// Free-form.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The networks to which the endpoint applies. All if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub network_names: Vec<String>,
}

/// The image of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodImage {
    /// Always `DOCKER`.
    pub kind: String,
    /// Its name, as for `docker run`.
    pub id: String,
    /// Ask the registry again, even for an image that the agent has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force_pull: Option<bool>,
    /// The registry credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_config: Option<PullConfig>,
}

/// A volume of a pod. With only a name, it is a directory that lasts as long as the instance's
/// tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodVolume {
    /// Unique in the pod.
    pub name: String,
    /// A host path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// One of the pod's secrets, as a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// A part of the agent's disk that outlives the tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent: Option<PersistentVolumeSpec>,
}

/// A container's mount of a pod volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodVolumeMount {
    /// The volume's name.
    pub name: String,
    /// An absolute path, or one relative to the sandbox.
    pub mount_path: String,
    /// The mount is read-only.
    pub read_only: bool,
}

/// How a container is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodContainerLifecycle {
    /// The time from SIGTERM to SIGKILL.
    pub kill_grace_period_seconds: f64,
}

impl AppDefinition {
    /// The containers of a pod. Empty for an app.
    pub fn containers(&self) -> &[PodContainer] {
        self.pod.as_ref().map_or(&[], |pod| &pod.containers)
    }
}

impl PodDefinition {
    /// The secrets in use, each with the path of the field that uses it. `env` is the pod's
    /// environment.
    pub fn secrets<'a>(&'a self, env: &'a BTreeMap<String, AppEnvValue>) -> Vec<(String, &'a str)> {
        let env_secrets = |at: String, env: &'a BTreeMap<String, AppEnvValue>| {
            env.iter().filter_map(move |(name, value)| match value {
                AppEnvValue::Secret { secret } => {
                    Some((format!("{at}/environment/{name}/secret"), secret.as_str()))
                }
                AppEnvValue::Text(_) => None,
            })
        };
        let mut used: Vec<_> = env_secrets(String::new(), env).collect();
        for (i, container) in self.containers.iter().enumerate() {
            used.extend(env_secrets(
                format!("/containers({i})"),
                &container.environment,
            ));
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

    /// The definition as Marathon prints it. `pod_app` is the app that represents this pod.
    pub(in crate::core) fn definition(&self, pod_app: &AppDefinition) -> Map<String, Value> {
        let constraints = pod_app.constraints.iter().map(|c| {
            Value::from_iter(
                ["fieldName", "operator", "value"]
                    .into_iter()
                    .zip(c.parts()),
            )
        });
        let mut placement = json!({ "constraints": constraints.collect::<Value>() });
        if let Some(roles) = &pod_app.accepted_resource_roles {
            placement["acceptedResourceRoles"] = json!(roles);
        }
        let view = json!({
            "id": pod_app.id,
            "version": pod_app.version,
            "labels": pod_app.labels,
            "user": pod_app.user,
            "role": pod_app.role,
            "environment": pod_app.env,
            "secrets": pod_app.secrets,
            "containers": self.containers,
            "volumes": self.volumes,
            "networks": pod_app.networks,
            "executorResources": pod_app.executor_resources,
            "scaling": { "kind": "fixed", "instances": pod_app.instances },
            "scheduling": {
                "backoff": {
                    "backoff": pod_app.backoff_seconds,
                    "backoffFactor": pod_app.backoff_factor,
                    "maxLaunchDelay": pod_app.max_launch_delay_seconds,
                },
                "upgrade": pod_app.upgrade_strategy,
                "placement": placement,
                "killSelection": pod_app.kill_selection,
                "unreachableStrategy": pod_app.unreachable_strategy,
            },
        });
        without_nulls(view)
    }
}

/// The fields of an object that are not `null`.
fn without_nulls(object: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = object else {
        return Map::new();
    };
    fields.retain(|_, value| !value.is_null());
    fields
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    PodContainerLifecycle as Lifecycle, PodContainerTask as Part, PodDefinition as Pod,
    PodEndpoint as Endpoint, PodImage as Image, PodVolumeMount as Mount,
};
