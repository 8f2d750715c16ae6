//! A task's status updates. They are sent one at a time and retried until they are acknowledged.

use std::net::IpAddr;
use std::time::Duration;

use allotment_proto::internal::allot;
use allotment_proto::mesos::network_info::Protocol;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::mesos::{self, TaskState, TaskStatus};
use allotment_proto::network::SERVICE;
use allotment_proto::{convert, details, policy};
use allotment_types::ExponentialBackoff;
use allotment_types::Timestamp;

use super::super::AgentEffect;
use super::super::check::Checker;
use super::super::random::AgentRandom;
use super::{AgentTask, AgentTaskPhase, TaskHost};

const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_secs(10), Duration::from_secs(600));

/// The retry state of the update at the front of the queue.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) retry_at: Timestamp,
    interval: Duration,
    /// The newest update queued behind this one has not been reported to the master.
    has_unreported_successor: bool,
}

impl AgentTask {
    /// Whether an update is queued behind the one in flight, or is waiting for a master.
    pub(in super::super) fn has_unsent(&self) -> bool {
        self.pending.len() > usize::from(self.in_flight.is_some())
    }

    pub(in super::super) fn n_pending(&self) -> usize {
        self.pending.len()
    }

    /// Queues `TASK_RUNNING`, after the task's configured delay if it has one.
    pub(in super::super) fn report_running(&mut self, now: Timestamp, random: &mut AgentRandom) {
        let status = self.status(now, TaskState::TaskRunning, random);
        match running_delay(&self.info) {
            Duration::ZERO => self.push(status),
            delay => {
                let until = now + delay;
                self.delayed_running_update = Some(Box::new((until, status)));
                self.changed = true;
            }
        }
    }

    pub(super) fn delayed_until(&self) -> Option<Timestamp> {
        self.delayed_running_update
            .as_ref()
            .map(|delayed| delayed.0)
    }

    /// Queues the delayed `TASK_RUNNING` update now.
    pub(super) fn push_delayed(&mut self) {
        if let Some(delayed) = self.delayed_running_update.take() {
            self.push(delayed.1);
        }
    }

    /// Handles the acknowledgement of the oldest update. Returns false if `uuid` names another
    /// update.
    pub(in super::super) fn on_acknowledged(&mut self, uuid: &[u8]) -> bool {
        let matches_oldest = self
            .pending
            .front()
            .is_some_and(|status| status.uuid.as_deref() == Some(uuid));
        if matches_oldest {
            self.pending.pop_front();
            self.in_flight = None;
        }
        matches_oldest
    }

    pub(in super::super) fn on_new_session(&mut self) {
        self.in_flight = None;
    }

    pub(in super::super) const fn pid(&self) -> Option<i32> {
        match self.phase {
            AgentTaskPhase::Running { pid, .. } | AgentTaskPhase::Killing { pid, .. } => Some(pid),
            AgentTaskPhase::Starting { .. } | AgentTaskPhase::Hosted | AgentTaskPhase::Ended => {
                None
            }
        }
    }

    pub(super) fn status(
        &self,
        now: Timestamp,
        state: TaskState,
        random: &mut AgentRandom,
    ) -> TaskStatus {
        TaskStatus {
            uuid: Some(bytes::Bytes::copy_from_slice(random.uuid().as_bytes())),
            ..self.describe(now, state)
        }
    }

    /// A status that needs no acknowledgement.
    pub(super) fn describe(&self, now: Timestamp, state: TaskState) -> TaskStatus {
        let executor = self
            .executor()
            .map_or(self.info.task_id.value.as_str(), |id| id.as_str());
        TaskStatus {
            task_id: self.info.task_id.clone(),
            state: state.into(),
            source: Some(Source::Executor.into()),
            agent_id: Some((&self.agent).into()),
            executor_id: Some(mesos::ExecutorId {
                value: executor.to_owned(),
            }),
            timestamp: Some(now.as_secs_f64()),
            healthy: self.healthy,
            check_status: self.checks.iter().find_map(Checker::last_status).cloned(),
            container_status: Some(self.container_status()),
            lifecycle: self.lifecycle_status(),
            ..Default::default()
        }
    }

    pub(super) fn container_status(&self) -> mesos::ContainerStatus {
        let requested_network = self.containers().find_map(|c| c.network_infos.first());
        mesos::ContainerStatus {
            container_id: Some(self.container_id()),
            executor_pid: self.pid().and_then(|pid| u32::try_from(pid).ok()),
            network_infos: network(self.address, requested_network),
        }
    }

    /// The task's container id as clients see it.
    fn container_id(&self) -> mesos::ContainerId {
        let parent = match &self.host {
            TaskHost::Group { parent, .. } => Some(Box::new(mesos::ContainerId {
                value: parent.as_str().to_owned(),
                parent: None,
            })),
            TaskHost::CommandExecutor | TaskHost::CustomExecutor(_) => None,
        };
        let value = if self.is_standalone() {
            self.info.task_id.value.clone()
        } else {
            self.container.as_str().to_owned()
        };
        mesos::ContainerId { value, parent }
    }

    /// The container settings of the task and its executor.
    fn containers(&self) -> impl Iterator<Item = &mesos::ContainerInfo> {
        let executor_containers = self.info.executor.iter().flat_map(|e| &e.container);
        self.info
            .container
            .as_deref()
            .into_iter()
            .chain(executor_containers)
    }

    /// Reports the agent's address from the start, unless the task may get a network of its own.
    pub(in super::super) fn assume_address(&mut self, agent_address: Option<IpAddr>) {
        if !self.may_have_own_network() {
            self.address = agent_address;
        }
    }

    pub(super) fn may_have_own_network(&self) -> bool {
        self.containers()
            .any(|c| !c.network_infos.is_empty() || c.docker.is_some())
    }

    pub(in super::super) const fn set_address(&mut self, address: Option<IpAddr>) {
        self.address = address;
    }

    /// The number of updates since the last call, and the reason of the last one.
    pub(in super::super) fn take_uncounted(&mut self) -> (u32, Option<Reason>) {
        std::mem::take(&mut self.uncounted)
    }

    /// Queues a status update, after a delayed `TASK_RUNNING` if there is one, and makes its state
    /// the task's latest.
    pub(super) fn push(&mut self, status: TaskStatus) {
        self.push_delayed();
        self.record_status(&status);
        self.uncounted = (self.uncounted.0 + 1, status.reason.map(|_| status.reason()));
        self.state = status.state();
        debug_assert!(
            !self
                .pending
                .back()
                .is_some_and(|last| convert::is_terminal(last.state())),
            "nothing follows a terminal update"
        );
        self.changed = true;
        if !self.forgotten {
            self.pending.push_back(status);
        }
        if let Some(flight) = &mut self.in_flight {
            flight.has_unreported_successor = true;
        }
    }

    /// Sends the oldest update if it has not been sent yet or its retry is due.
    pub(super) fn send_due(
        &mut self,
        now: Timestamp,
        session: u64,
        effects: &mut Vec<AgentEffect>,
    ) {
        let due = self
            .in_flight
            .as_ref()
            .is_none_or(|flight| flight.retry_at <= now);
        if let (Some(status), true) = (self.pending.front(), due) {
            let update = allot::StatusUpdate {
                framework_id: (&self.framework).into(),
                status: status.clone(),
                latest_state: self.state.into(),
            };
            let interval = self
                .in_flight
                .as_ref()
                .map_or(RETRY.first, |flight| RETRY.after(flight.interval));
            self.in_flight = Some(InFlight {
                retry_at: now + interval,
                interval,
                has_unreported_successor: self.pending.len() > 1,
            });
            let message = Box::new(allot::AgentMessage {
                message: Some(allot::agent_message::Message::Update(update)),
            });
            effects.push(AgentEffect::Send { session, message });
        }
        let is_overtaken = self
            .in_flight
            .as_mut()
            .is_some_and(|flight| std::mem::take(&mut flight.has_unreported_successor));
        if is_overtaken
            && (self.is_discoverable() || self.has_lifecycle())
            && let Some(status) = self.pending.back()
        {
            let latest = allot::LatestStatus {
                framework_id: (&self.framework).into(),
                status: TaskStatus {
                    healthy: self.healthy,
                    lifecycle: status.lifecycle.clone(),
                    ..details::status(status)
                },
            };
            let message = Box::new(allot::AgentMessage {
                message: Some(allot::agent_message::Message::LatestStatus(latest)),
            });
            effects.push(AgentEffect::Send { session, message });
        }
    }

    /// Whether load balancers may send connections to the task.
    fn is_discoverable(&self) -> bool {
        let mut labels = self.info.labels.iter().flat_map(|all| &all.labels);
        self.info.discovery.is_some() || labels.any(|label| label.key == SERVICE)
    }
}

/// How long the task's `TASK_RUNNING` waits for its end.
pub(in super::super) fn running_delay(task: &mesos::TaskInfo) -> Duration {
    let startup = task.container.as_ref().and_then(|c| c.startup.as_ref());
    match startup.and_then(|startup| startup.running_delay_ms) {
        Some(delay) => Duration::from_millis(delay.into()),
        None if policy::has_flag(task, policy::SHORT) => policy::SHORT_TASK_DELAY,
        None => Duration::ZERO,
    }
}

/// The network info for a container with this address, under the network name that it requested.
pub(in super::super) fn network(
    address: Option<IpAddr>,
    requested: Option<&mesos::NetworkInfo>,
) -> Vec<mesos::NetworkInfo> {
    let info = |address: IpAddr| mesos::NetworkInfo {
        ip_addresses: vec![mesos::network_info::IpAddress {
            protocol: address.is_ipv6().then_some(Protocol::IPv6.into()),
            ip_address: Some(address.to_string()),
        }],
        name: requested.and_then(|requested| requested.name.clone()),
        ..Default::default()
    };
    address.map(info).into_iter().collect()
}
