//! An app: Marathon's definition, complete and normalized.
//!
//! The fields serialize under Marathon's names, and the store uses the same form. `parse` describes
//! how a user's definition is read and validated.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::{Fixed, ResourceName, Resources};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::core::amounts::{AppResourceLimits, RequestedAmounts};
use crate::core::check::MarathonCheck;
use crate::core::constraint::AppConstraint;
use crate::core::container::{AppContainer, AppNetwork, AppPortMapping, NetworkMode, Residency};
use crate::core::id::{AppId, AppVersion};
use crate::core::options::is_policy;
use crate::core::pod::PodDefinition;
use crate::core::secret::{AppEnvValue, Secret};

/// An app at one version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppDefinition {
    /// The app's absolute path.
    pub id: AppId,
    /// The roles whose resources the app accepts. All if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_resource_roles: Option<Vec<String>>,
    /// A program and its arguments, as an alternative to `cmd`. With an image, the arguments of its
    /// entrypoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub args: Option<Vec<String>>,
    /// The factor by which the launch delay grows with each failure.
    pub backoff_factor: f64,
    /// The launch delay after the first failure.
    pub backoff_seconds: u64,
    /// A check that the agent runs and reports, without acting on the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<MarathonCheck>,
    /// The app's group is closed to other teams' containers. Not part of the API.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
    /// A line for `/bin/sh -c`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cmd: Option<String>,
    /// Placement constraints.
    pub constraints: Vec<AppConstraint>,
    /// The container. Absent for a command that runs on the host's file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<AppContainer>,
    /// Cores of one instance.
    #[serde(with = "amount")]
    pub cpus: Fixed,
    /// Paths of apps and groups that are deployed before this app.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dependencies: Vec<String>,
    /// MiB of disk of one instance.
    #[serde(with = "amount")]
    pub disk: Fixed,
    /// Environment variables, which override generated ones.
    pub env: BTreeMap<String, AppEnvValue>,
    /// The path of a custom executor. If empty, the agent runs the tasks itself.
    pub executor: String,
    /// Additional resources for an instance's executor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub executor_resources: Option<RequestedAmounts>,
    /// Files to fetch into the sandbox before the start.
    pub fetch: Vec<AppFetchFile>,
    /// GPUs of one instance: whole devices, or a fraction of one. The agent chooses the devices.
    #[serde(with = "amount")]
    pub gpus: Fixed,
    /// The health checks.
    pub health_checks: Vec<HealthCheck>,
    /// Its team's Unix account, if the app's author may not use the one that it would otherwise
    /// have on the host. Not part of the API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_user: Option<String>,
    /// The digest to which the image's tag was resolved, so that all instances run the same image.
    /// Never shown, because Marathon has no such field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<String>,
    /// The desired number of instances.
    pub instances: u32,
    /// Which instances a scale-down kills first.
    pub kill_selection: KillSelection,
    /// Free-form.
    pub labels: BTreeMap<String, String>,
    /// The largest launch delay.
    pub max_launch_delay_seconds: u64,
    /// MiB of memory of one instance.
    #[serde(with = "amount")]
    pub mem: Fixed,
    /// The network of an instance. There is exactly one.
    pub networks: Vec<AppNetwork>,
    /// Present if this is a pod. Resources, ports and health checks are then those of all its
    /// containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodDefinition>,
    /// The host ports of one instance on the host's network. Empty on other networks.
    pub port_definitions: Vec<PortDefinition>,
    /// When a new instance counts as ready.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub readiness_checks: Vec<ReadinessCheck>,
    /// Present with persistent volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub residency: Option<Residency>,
    /// Whether host ports must be those of the definitions.
    pub require_ports: bool,
    /// The limits up to which an instance may exceed its request.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resource_limits: AppResourceLimits,
    /// The role that the app runs in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// The secrets that the app uses, by its local names for them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, Secret>,
    /// The time from SIGTERM to SIGKILL. The agent's default if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task_kill_grace_period_seconds: Option<u64>,
    /// Whether its process has a terminal, for `allot task attach`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// The policy for instances on unreachable agents.
    pub unreachable_strategy: UnreachableStrategy,
    /// How a new configuration replaces the old one.
    pub upgrade_strategy: UpgradeStrategy,
    /// The Unix user. The framework's if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// When this definition was created.
    pub version: AppVersion,
    /// When the app was last scaled and last reconfigured.
    pub version_info: VersionInfo,
}

/// When an app was last changed, and in which way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VersionInfo {
    /// The last change of the number of instances.
    pub last_scaling_at: AppVersion,
    /// The last change of anything else. Instances launched earlier are outdated.
    pub last_config_change_at: AppVersion,
}

/// A file to fetch into the sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppFetchFile {
    /// `file:///path`, `/path` or `http://…`.
    pub uri: String,
    /// Whether an archive is extracted.
    pub extract: bool,
    /// Whether the file is made executable.
    pub executable: bool,
    /// Whether the agent's fetcher cache is used.
    pub cache: bool,
    /// Name in the sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dest_path: Option<String>,
}

/// One host port of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortDefinition {
    /// Free-form.
    pub labels: BTreeMap<String, String>,
    /// The port's name, which sets the variable `PORT_<NAME>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The service port, unique in the cluster if it was assigned automatically. With
    /// `requirePorts`, the host port.
    pub port: u16,
    /// `tcp`, `udp` or `udp,tcp`.
    pub protocol: String,
}

/// A health check of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HealthCheck {
    /// Failures are ignored for this long after the start, until the first success.
    pub grace_period_seconds: u64,
    /// For COMMAND: the command to run in the instance's container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<CheckCommand>,
    /// For HTTP: responses with status 100 to 199 are ignored.
    #[serde(default)]
    pub ignore_http1xx: bool,
    /// `IPv6` if the agent checks over IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_protocol: Option<String>,
    /// The interval between two checks.
    pub interval_seconds: u64,
    /// The number of consecutive failures that kills the instance. 0 means never.
    pub max_consecutive_failures: u32,
    /// For HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// A fixed port instead of one of the instance's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The index of the instance's port to check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_index: Option<usize>,
    /// The protocol of the check.
    pub protocol: CheckProtocol,
    /// A response that takes longer is a failure.
    pub timeout_seconds: u64,
    /// The time from the instance's start to the first check, for checks that agents perform.
    pub delay_seconds: u64,
}

/// An HTTP check that is repeated on a new instance until it reports that it is ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReadinessCheck {
    /// The name under which results are reported.
    pub name: String,
    /// `HTTP` or `HTTPS`.
    pub protocol: String,
    /// The request path.
    pub path: String,
    /// The name of the app's port to check.
    pub port_name: String,
    /// The interval between two checks.
    pub interval_seconds: u64,
    /// A response that takes longer is a failure.
    pub timeout_seconds: u64,
    /// The status codes that mean ready.
    pub http_status_codes_for_ready: Vec<u16>,
    /// Stored as given, but without effect: the latest response is always reported.
    pub preserve_last_response: bool,
}

/// A command that exits with 0 if the instance is healthy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckCommand {
    /// A line for the shell. With `argv`, the same words in quotes.
    pub value: String,
    /// The program and its arguments, run without a shell. Marathon does not have this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub argv: Vec<String>,
}

/// The protocol of a health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum CheckProtocol {
    /// `GET path`; 200 to 399 is healthy.
    Http,
    /// As `Http`, but over TLS, without verifying the certificate.
    Https,
    /// An accepted connection is healthy.
    Tcp,
    /// Exit code 0 is healthy. The agent runs it in the instance's container.
    Command,
    /// As HTTP, but performed by the agent over loopback.
    MesosHttp,
    /// As `MesosHttp`, but over TLS, without verifying the certificate.
    MesosHttps,
    /// As TCP, but performed by the agent over loopback.
    MesosTcp,
}

impl CheckProtocol {
    /// Whether the agent performs the check, instead of this framework.
    pub const fn is_run_by_agent(self) -> bool {
        !matches!(self, Self::Http | Self::Https | Self::Tcp)
    }

    /// Whether the check requests a path.
    pub const fn has_path(self) -> bool {
        matches!(
            self,
            Self::Http | Self::Https | Self::MesosHttp | Self::MesosHttps
        )
    }
}

/// Which instances a scale-down kills first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum KillSelection {
    /// The latest started.
    #[default]
    YoungestFirst,
    /// The earliest started.
    OldestFirst,
}

/// The policy for instances on unreachable agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnreachableStrategy {
    /// Wait indefinitely.
    Disabled,
    /// Replace the instance, and later forget it.
    After {
        /// Seconds until a replacement is launched.
        inactive: u64,
        /// Seconds until the instance is forgotten, and killed should it return.
        expunge: u64,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct UnreachableTimes {
    inactive_after_seconds: u64,
    expunge_after_seconds: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum UnreachableForm {
    Word(String),
    Times(UnreachableTimes),
}

impl Serialize for UnreachableStrategy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self {
            Self::Disabled => serializer.serialize_str("disabled"),
            Self::After { inactive, expunge } => UnreachableTimes {
                inactive_after_seconds: inactive,
                expunge_after_seconds: expunge,
            }
            .serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for UnreachableStrategy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match UnreachableForm::deserialize(deserializer)? {
            UnreachableForm::Word(_) => Self::Disabled,
            UnreachableForm::Times(times) => Self::After {
                inactive: times.inactive_after_seconds,
                expunge: times.expunge_after_seconds,
            },
        })
    }
}

/// How a new configuration replaces the old one.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeStrategy {
    /// The share of instances that stay healthy.
    pub minimum_health_capacity: f64,
    /// The share of instances that may run in addition.
    pub maximum_over_capacity: f64,
}

impl UpgradeStrategy {
    /// The minimum number of healthy instances out of `instances`.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the share is between 0 and 1"
    )]
    pub fn healthy_min(&self, instances: u32) -> u32 {
        // Subtract an epsilon, so that binary rounding does not turn 0.7 × 10 into 8.
        (f64::from(instances) * self.minimum_health_capacity - 1e-9).ceil() as u32
    }

    /// The maximum number of concurrent instances.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the share is between 0 and 1"
    )]
    pub fn capacity_max(&self, instances: u32) -> u32 {
        (f64::from(instances) * (1.0 + self.maximum_over_capacity) + 1e-9).floor() as u32
    }
}

impl AppDefinition {
    /// Its image, if it names one.
    pub fn image(&self) -> Option<&str> {
        let docker = self.container.as_ref()?.docker.as_ref()?;
        Some(&docker.image)
    }

    fn network(&self) -> NetworkMode {
        let first = self.networks.first();
        first.map_or(NetworkMode::Host, |network| network.mode)
    }

    /// Whether the app has its own network namespace, and therefore port mappings.
    pub fn has_own_network(&self) -> bool {
        self.network() != NetworkMode::Host
    }

    /// Whether clients reach an instance at its own address instead of its agent's.
    pub fn has_own_address(&self) -> bool {
        self.network() == NetworkMode::Container
    }

    /// The port mappings of an app with its own network.
    pub fn port_mappings(&self) -> &[AppPortMapping] {
        let container = self.container.as_ref();
        let mappings = container.and_then(|c| c.port_mappings.as_deref());
        mappings.unwrap_or_default()
    }

    /// How many ports an instance has.
    pub fn n_ports(&self) -> usize {
        self.port_definitions.len() + self.port_mappings().len()
    }

    /// The service ports, with 0 for one that is not assigned yet.
    pub fn service_ports(&self) -> Vec<u16> {
        let definitions = self.port_definitions.iter().map(|d| d.port);
        let mappings = self.port_mappings().iter().map(|m| m.service_port);
        definitions.chain(mappings).collect()
    }

    /// Mutable access to the service ports, for assigning them.
    pub fn service_ports_mut(&mut self) -> impl Iterator<Item = &mut u16> {
        let definitions = self.port_definitions.iter_mut().map(|d| &mut d.port);
        let container = self.container.iter_mut();
        let mappings = container.flat_map(|c| c.port_mappings.iter_mut().flatten());
        definitions.chain(mappings.map(|m| &mut m.service_port))
    }

    /// The index of the one health check that the agent performs for each task.
    ///
    /// This is the first check with an agent protocol. Otherwise it is the first whose port is not
    /// published, because that may be unreachable from outside.
    pub fn agent_check_index(&self) -> Option<usize> {
        let checks = &self.health_checks;
        let agent_check = checks.iter().position(|c| c.protocol.is_run_by_agent());
        agent_check.or_else(|| checks.iter().position(|c| !self.publishes_port_of(c)))
    }

    /// Whether the agent performs the health check with this index. For a pod it performs all of
    /// them.
    pub fn is_agent_check(&self, number: usize) -> bool {
        self.pod.is_some() || self.agent_check_index() == Some(number)
    }

    fn publishes_port_of(&self, check: &HealthCheck) -> bool {
        match check.port_index {
            Some(index) => {
                let mapping = self.port_mappings().get(index);
                mapping.is_none_or(|m| m.host_port.is_some())
            }
            None => !self.has_own_address(),
        }
    }

    /// The resources that one instance requests, excluding ports.
    pub fn scalars(&self) -> Resources {
        let amounts = RequestedAmounts {
            gpus: None,
            ..self.amounts()
        };
        let scalars = amounts.resources();
        if self.gpus.is_zero() {
            return scalars;
        }
        scalars.with_scalar(ResourceName::GPUS, self.gpus)
    }

    /// Whether an instance uses a fraction of one GPU.
    pub fn shares_gpu(&self) -> bool {
        !self.gpus.thousandths().is_multiple_of(1000)
    }

    /// The request of one instance, including its executor's, without a fraction of a GPU.
    pub fn amounts(&self) -> RequestedAmounts {
        let app_amounts = RequestedAmounts {
            cpus: self.cpus,
            mem: self.mem,
            disk: self.disk,
            gpus: u32::try_from(self.gpus.whole()).ok(),
        };
        self.executor_resources
            .map_or(app_amounts, |more| app_amounts.plus(more))
    }

    /// `app` or `pod`, as responses name it.
    pub fn kind(&self) -> &'static str {
        if self.pod.is_some() { "pod" } else { "app" }
    }

    /// The source path of the secret with this name.
    pub fn source_of<'a>(&'a self, secret: &'a str) -> &'a str {
        let declared = self.secrets.get(secret);
        declared.map_or(secret, |declared| &declared.source)
    }

    /// Whether the two definitions are equal except for the version.
    pub fn same_as(&self, other: &Self) -> bool {
        self.instances == other.instances && self.labels == other.labels && self.same_config(other)
    }

    /// Whether the two differ in nothing but the number of instances, the version, and the labels that
    /// only guide the framework.
    pub fn same_config(&self, other: &Self) -> bool {
        let mut twin = other.clone();
        twin.instances = self.instances;
        twin.version = self.version;
        twin.version_info = self.version_info;
        twin.image_digest.clone_from(&self.image_digest);
        twin.labels.retain(|label, _| !is_policy(label));
        let policies = self.labels.iter().filter(|(label, _)| is_policy(label));
        (twin.labels).extend(policies.map(|(label, value)| (label.clone(), value.clone())));
        *self == twin
    }

    /// The launch delay after the first failure.
    pub fn backoff(&self) -> Duration {
        Duration::from_secs(self.backoff_seconds)
    }

    /// The largest launch delay.
    pub fn backoff_max(&self) -> Duration {
        Duration::from_secs(self.max_launch_delay_seconds)
    }
}

/// Amounts as JSON numbers, whole ones without a decimal point.
pub(in crate::core) mod amount {
    use super::{Deserialize, Deserializer, Fixed, Serializer};

    pub(in crate::core) fn serialize<S: Serializer>(
        amount: &Fixed,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if amount.thousandths().is_multiple_of(1000) {
            serializer.serialize_u64(amount.whole())
        } else {
            serializer.serialize_f64(amount.as_f64())
        }
    }

    pub(in crate::core) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Fixed, D::Error> {
        Fixed::from_f64(f64::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{AppDefinition as App, AppFetchFile as Fetch, UnreachableStrategy as Unreachable};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolling_bounds_are_not_moved_by_binary_rounding() {
        let strategy = |min, over| UpgradeStrategy {
            minimum_health_capacity: min,
            maximum_over_capacity: over,
        };
        assert_eq!(strategy(0.7, 0.0).healthy_min(10), 7);
        assert_eq!(strategy(0.5, 0.0).healthy_min(3), 2);
        assert_eq!(strategy(1.0, 1.0).healthy_min(3), 3);
        assert_eq!(strategy(0.0, 0.1).capacity_max(10), 11);
        assert_eq!(strategy(0.0, 0.2).capacity_max(3), 3);
        assert_eq!(strategy(0.0, 0.0).healthy_min(0), 0);
    }
}
