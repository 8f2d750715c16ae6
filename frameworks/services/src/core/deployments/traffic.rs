//! When an instance gets traffic, and its withdrawal before a kill.
//!
//! The master receives readiness calls. Traefik and marathon-lb reread the list of apps at each
//! `status_update_event`, and skip tasks that are starting or being killed. The list therefore
//! shows a new instance as running no later than it shows the one that it replaces as withdrawn.
//!
//! A task is *withdrawn* when load balancers are told to stop using it. It then *lingers* for the
//! shutdown delay, and is killed after that.

use std::time::Duration;

use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::scheduling::SchedulingCall;
use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use crate::core::app::AppDefinition;
use crate::core::health::listening::PortWait;
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::InstanceTask;
use crate::core::{ServicesCore, ports};

/// A task's state for load balancers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskTrafficState {
    /// The master relies on this framework for its readiness.
    pub(in crate::core) is_reported: bool,
    /// The task is listed as starting until it is ready for the first time.
    pub(in crate::core) is_hidden: bool,
    /// The task is listed as being killed.
    pub(in crate::core) is_withdrawn: bool,
    /// Present until the task listens.
    pub(in crate::core) port_wait: Option<PortWait>,
    /// The container port that its agent checks, because it has no host port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::core) inner_port: Option<u16>,
    /// That check has succeeded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::core) has_listened: bool,
    /// The master was asked to kill it.
    #[serde(skip)]
    pub(in crate::core) is_signalled: bool,
    /// The readiness that this process last reported to the master.
    #[serde(skip)]
    told: Option<bool>,
    /// Since when this process has seen it ready without a break.
    #[serde(skip)]
    pub(in crate::core) ready_since: Option<Timestamp>,
}

impl TaskTrafficState {
    pub(in crate::core) fn is_default(&self) -> bool {
        *self
            == Self {
                is_signalled: self.is_signalled,
                told: self.told,
                ready_since: self.ready_since,
                ..Self::default()
            }
    }

    /// The stored state, for a process that takes over.
    pub(in crate::core) fn resumed(mut self) -> Self {
        if let Some(wait) = &mut self.port_wait {
            wait.due = Some(Timestamp::ZERO);
        }
        self
    }
}

impl InstanceTask {
    /// Its state in the REST API.
    pub(in crate::core) fn api_state(&self) -> TaskState {
        match self.state {
            TaskState::TaskRunning if self.traffic.is_withdrawn => TaskState::TaskKilling,
            TaskState::TaskRunning if self.traffic.is_hidden => TaskState::TaskStarting,
            state => state,
        }
    }

    /// Whether it is withdrawn and waits for the end of the shutdown delay.
    pub(in crate::core) fn is_lingering(&self) -> bool {
        self.traffic.is_withdrawn && !self.traffic.is_signalled
    }
}

impl AppDefinition {
    /// Whether the master cannot tell from a task's own updates that the instance is ready.
    fn needs_readiness_calls(&self) -> bool {
        self.containers().len() > 1
            || !self.readiness_checks.is_empty()
            || (0..self.health_checks.len()).any(|check| !self.is_agent_check(check))
    }
}

impl ServicesCore {
    /// The shutdown delay. It is zero without ports, where the app has no requests to finish.
    pub(in crate::core) fn shutdown_delay(&self, app: &AppDefinition) -> Duration {
        let mut ports = app
            .published_ports()
            .map(|port| port.target)
            .chain(app.exposed_ports());
        if app.n_ports() == 0 && ports.next().is_none() && app.routed_port().is_none() {
            return app.shutdown_delay(Duration::ZERO);
        }
        app.shutdown_delay(self.settings.shutdown_delay)
    }

    /// The state of a task that is launched with these host ports.
    pub(in crate::core) fn new_traffic(
        &self,
        app: &AppDefinition,
        ports: &[u16],
    ) -> TaskTrafficState {
        let has_peers = self.apps.get(&app.id).is_some_and(|state| state.has_ready)
            && !self.shutdown_delay(app).is_zero();
        let mut port_wait = PortWait::for_instance(app, ports, has_peers);
        let state = self.apps.get(&app.id);
        let is_checked = port_wait.is_none() && app.waits_for_port() != Some(false);
        let inner_port = app
            .inner_port()
            .filter(|_| is_checked && ports::readiness_ports(app, ports).is_empty());
        // A first instance is only watched: no client can get a better one.
        let has_ready = state.is_some_and(|state| state.has_ready);
        if inner_port.is_some()
            && (has_ready || app.waits_for_port().is_some() || app.routed_port().is_some())
        {
            let wait = port_wait.insert(PortWait::default());
            wait.is_unlimited = state.is_some_and(|state| state.listens_on == inner_port);
        }
        let is_reported = port_wait.is_some() || app.needs_readiness_calls();
        TaskTrafficState {
            is_reported,
            is_hidden: has_peers && app.pod.is_none() && (port_wait.is_some() || app.has_checks()),
            port_wait,
            inner_port,
            // The task's label already marks it as not ready.
            told: is_reported.then_some(false),
            ..TaskTrafficState::default()
        }
    }

    /// Reports readiness changes to the master and the event stream.
    pub(in crate::core) fn report_readiness(&mut self, now: Timestamp, app: &AppId) {
        let (mut changes, mut revealed, mut has_ready) = (Vec::new(), Vec::new(), false);
        let mut listens_on = None;
        for instance in self
            .instances
            .get_mut(app)
            .into_iter()
            .flat_map(|instances| instances.values_mut())
        {
            let is_ready = instance.is_ready();
            let Some(task) = &mut instance.task else {
                continue;
            };
            has_ready |= is_ready;
            let traffic = &mut task.traffic;
            listens_on = listens_on.or_else(|| {
                traffic
                    .inner_port
                    .filter(|_| is_ready && traffic.has_listened)
            });
            traffic.ready_since = is_ready.then(|| traffic.ready_since.unwrap_or(now));
            if is_ready && std::mem::take(&mut traffic.is_hidden) {
                revealed.push(instance.id.clone());
            }
            // Tasks of earlier versions have checks, but not the label.
            let is_reported = traffic.is_reported || instance.app.needs_readiness_calls();
            if is_reported && traffic.told.replace(is_ready) != Some(is_ready) {
                changes.extend(task.live().map(|(task, _)| (task, is_ready)));
            }
        }
        if let Some(state) = self.apps.get_mut(app) {
            (state.has_ready, state.listens_on) = (has_ready, listens_on);
        }
        if !changes.is_empty() {
            self.scheduler.send(SchedulingCall::Readiness(changes));
        }
        for id in revealed {
            self.save_instance(app, &id);
            self.publish_shown_state(app, &id, "");
        }
    }

    /// Withdraws an instance and kills it after the shutdown delay, or at once if it gets no traffic.
    /// The caller saves the instance.
    pub(in crate::core) fn withdraw_and_kill(
        &mut self,
        now: Timestamp,
        app: &AppId,
        id: &InstanceId,
    ) {
        let instance = self
            .instances
            .get(app)
            .and_then(|instances| instances.get(id));
        let Some((instance, task)) = instance.and_then(|i| Some((i, i.task.as_ref()?))) else {
            return;
        };
        if task.is_lingering() {
            return;
        }
        let delay = self.shutdown_delay(&instance.app);
        let serves = task.api_state() == TaskState::TaskRunning
            && !task.is_dying()
            && !self.is_suspect(task);
        if !serves || delay.is_zero() {
            return self.kill_task(now, app, id);
        }
        if let Some(task) = self.instance_mut(app, id).and_then(|i| i.task.as_mut()) {
            (task.traffic.is_withdrawn, task.traffic.is_reported) = (true, true);
            task.kill_again_at = Some(now + delay);
        }
        self.dirty.insert(app.clone());
        let message = format!(
            "withdrawn from load balancers; it is killed in {} s",
            delay.as_secs_f64()
        );
        self.publish_shown_state(app, id, &message);
    }

    /// Continues a kill after a subscription. The shutdown delay starts again, because the
    /// withdrawal may not have been delivered.
    pub(in crate::core) fn resume_kill(&mut self, now: Timestamp, app: &AppId, id: &InstanceId) {
        let default = self.settings.shutdown_delay;
        let Some(instance) = self.instance_mut(app, id) else {
            return;
        };
        match instance.task.as_mut().filter(|task| task.is_lingering()) {
            Some(task) => {
                task.kill_again_at = Some(now + instance.app.shutdown_delay(default));
                self.publish_shown_state(app, id, "withdrawn from load balancers");
            }
            None => self.kill_task(now, app, id),
        }
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::TaskTrafficState as Traffic;
