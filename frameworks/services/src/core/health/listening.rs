//! The default readiness of an instance without checks: one of its TCP ports accepts connections.

use std::time::Duration;

use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::HealthProbeOutcome;
use crate::core::app::AppDefinition;
use crate::core::instance::InstanceTask;
use crate::core::{InstanceProbe, ports};

/// The longest wait, unless the app explicitly asks to wait, because many apps declare ports on
/// which they never listen.
const WAIT_MAX: Duration = Duration::from_secs(15);
/// The pause between two probes grows by this much with each failure.
const PAUSE_STEP: Duration = Duration::from_millis(50);
/// The longest pause between two probes.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);

/// The state of waiting for an instance to listen.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PortWait {
    #[serde(skip)]
    attempts: u32,
    /// When the next probe is due. `None` while one is in progress or the task is not running.
    #[serde(skip)]
    pub(in crate::core) due: Option<Timestamp>,
    /// Why the latest probe failed.
    #[serde(skip)]
    pub(in crate::core) cause: Option<String>,
    /// The instance that it replaces listens on the same port, so the wait has no limit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::core) is_unlimited: bool,
}

impl PortWait {
    /// The wait of a new instance with these host ports, if it has one. `has_peers`: external load
    /// balancers already have other instances to use.
    pub(in crate::core) fn for_instance(
        app: &AppDefinition,
        host_ports: &[u16],
        has_peers: bool,
    ) -> Option<Self> {
        let is_wanted = || {
            app.waits_for_port().unwrap_or_else(|| {
                has_peers || app.published_ports().next().is_some() || app.routed_port().is_some()
            })
        };
        (!app.has_checks() && is_wanted() && !ports::readiness_ports(app, host_ports).is_empty())
            .then(Self::default)
    }
}

/// The probe of a running task, if it is due. The ports are probed in rotation.
pub(super) fn due_probe(
    app: &AppDefinition,
    task: &mut InstanceTask,
    now: Timestamp,
) -> Option<InstanceProbe> {
    let wait = task
        .traffic
        .port_wait
        .as_mut()
        .filter(|_| task.traffic.inner_port.is_none())?;
    wait.due.take_if(|at| *at <= now)?;
    let ports = ports::readiness_ports(app, &task.ports);
    let turn = (wait.attempts as usize).checked_rem(ports.len())?;
    Some(InstanceProbe {
        task: task.id.clone(),
        check: 0,
        address: task.address.clone(),
        port: *ports.get(turn)?,
        path: None,
        tls: false,
        may_be_proxied: app.has_own_network(),
        timeout: TIMEOUT,
    })
}

/// Ends the wait for a port that the agent checks, once its time is up. Returns whether it has.
pub(in crate::core) fn expire(
    app: &AppDefinition,
    task: &mut InstanceTask,
    now: Timestamp,
) -> bool {
    let limit = task.started_at.unwrap_or(task.staged_at) + WAIT_MAX;
    let (Some(wait), Some(port)) = (&mut task.traffic.port_wait, task.traffic.inner_port) else {
        return false;
    };
    wait.cause
        .get_or_insert_with(|| format!("it does not listen on port {port} yet"));
    wait.due = Some(limit).filter(|_| !wait.is_unlimited && app.waits_for_port() != Some(true));
    task.traffic
        .port_wait
        .take_if(|wait| wait.due.is_some_and(|at| at <= now))
        .is_some()
}

/// Applies the outcome of a probe, and returns whether the wait has ended.
pub(super) fn on_outcome(
    app: &AppDefinition,
    task: &mut InstanceTask,
    now: Timestamp,
    outcome: &HealthProbeOutcome,
) -> bool {
    let started = task.started_at.unwrap_or(task.staged_at);
    let has_time = app.waits_for_port() == Some(true) || now < started + WAIT_MAX;
    let (Some(wait), HealthProbeOutcome::Failed(cause), true) =
        (&mut task.traffic.port_wait, outcome, has_time)
    else {
        return task.traffic.port_wait.take().is_some();
    };
    wait.attempts = wait.attempts.wrapping_add(1);
    wait.due = Some(now + PAUSE_STEP.saturating_mul(wait.attempts).min(PAUSE_MAX));
    wait.cause = Some(cause.clone());
    false
}

impl AppDefinition {
    /// The port that shows that an instance has started, if only its agent can reach it.
    pub(in crate::core) fn inner_port(&self) -> Option<u16> {
        let can_check = self.has_own_network() && self.pod.is_none() && self.executor.is_empty();
        if !can_check || self.check.is_some() || self.has_checks() {
            return None;
        }
        let mappings = self.port_mappings().iter();
        let unpublished =
            mappings.filter(|it| it.host_port.is_none() && it.protocol.contains("tcp"));
        let declared = self
            .exposed_ports()
            .chain(unpublished.map(|it| it.container_port));
        self.routed_port()
            .into_iter()
            .chain(declared)
            .find(|port| *port != 0)
    }

    /// Whether it has a health check or a readiness check.
    pub(in crate::core) fn has_checks(&self) -> bool {
        !self.health_checks.is_empty() || !self.readiness_checks.is_empty()
    }
}
