//! What a task tells its framework: updates go out one at a time and are repeated until they are
//! acknowledged.

use std::time::Duration;

use allotment_proto::mesos::task_status::Source;
use allotment_proto::mesos::{self, TaskState, TaskStatus};
use allotment_proto::{allot, convert};
use allotment_types::Timestamp;

use super::super::check::Checker;
use super::super::random::Random;
use super::super::{Effect, Settings};
use super::{Host, Phase, Task};

const RETRY_MIN: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_secs(600);

/// When the front of the queue was sent.
#[derive(Debug)]
pub(super) struct InFlight {
    pub(super) retry_at: Timestamp,
    interval: Duration,
}

impl Task {
    /// Whether something waits behind an update that is on its way, or for a master.
    pub(in super::super) fn has_unsent(&self) -> bool {
        self.pending.len() > usize::from(self.in_flight.is_some())
    }

    pub(in super::super) fn n_pending(&self) -> usize {
        self.pending.len()
    }

    /// Tells that its program runs.
    pub(in super::super) fn announce(
        &mut self,
        now: Timestamp,
        settings: &Settings,
        random: &mut Random,
    ) {
        let mut status = self.status(now, TaskState::TaskRunning, random);
        if let Some(container) = &mut status.container_status {
            container.network_infos = match self.address {
                Some(address) => network(&address.to_string()),
                None => network(&settings.address.0),
            };
        }
        let startup = self
            .info
            .container
            .as_ref()
            .and_then(|c| c.startup.as_ref());
        match startup.map_or(0, |startup| startup.running_delay_ms()) {
            0 => self.push(status),
            delay => {
                let until = now + Duration::from_millis(delay.into());
                self.delayed = Some(Box::new((until, status)));
                self.changed = true;
            }
        }
    }

    pub(super) fn delayed_until(&self) -> Option<Timestamp> {
        self.delayed.as_ref().map(|delayed| delayed.0)
    }

    /// Stops holding TASK_RUNNING back.
    pub(super) fn push_delayed(&mut self) {
        if let Some(delayed) = self.delayed.take() {
            self.push(delayed.1);
        }
    }

    /// The framework has the oldest update; false when that is another one.
    pub(in super::super) fn on_acknowledged(&mut self, uuid: &[u8]) -> bool {
        let is_it = self
            .pending
            .front()
            .is_some_and(|status| status.uuid.as_deref() == Some(uuid));
        if is_it {
            self.pending.pop_front();
            self.in_flight = None;
        }
        is_it
    }

    pub(in super::super) fn on_new_session(&mut self) {
        self.in_flight = None;
    }

    pub(in super::super) const fn pid(&self) -> Option<i32> {
        match self.phase {
            Phase::Running { pid, .. } | Phase::Killing { pid, .. } => Some(pid),
            Phase::Starting { .. } | Phase::Hosted | Phase::Ended => None,
        }
    }

    pub(super) fn status(
        &self,
        now: Timestamp,
        state: TaskState,
        random: &mut Random,
    ) -> TaskStatus {
        let pid = self.pid().and_then(|pid| u32::try_from(pid).ok());
        let executor = self
            .executor()
            .map_or(self.info.task_id.value.as_str(), |id| id.as_str());
        let parent = match &self.host {
            Host::Group { parent, .. } => Some(Box::new(mesos::ContainerId {
                value: parent.as_str().to_owned(),
                parent: None,
            })),
            Host::Alone | Host::Executor(_) => None,
        };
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
            check_status: self.checks.iter().find_map(Checker::last).cloned(),
            uuid: Some(bytes::Bytes::copy_from_slice(random.uuid().as_bytes())),
            container_status: Some(mesos::ContainerStatus {
                container_id: Some(mesos::ContainerId {
                    value: self.container.as_str().to_owned(),
                    parent,
                }),
                executor_pid: pid,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    pub(super) fn push(&mut self, status: TaskStatus) {
        self.push_delayed();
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
    }

    /// Sends the oldest update, if it was not sent or not answered for long.
    pub(super) fn send_due(&mut self, now: Timestamp, session: u64, effects: &mut Vec<Effect>) {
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
            let interval = self.in_flight.as_ref().map_or(RETRY_MIN, |flight| {
                flight.interval.saturating_mul(2).min(RETRY_MAX)
            });
            self.in_flight = Some(InFlight {
                retry_at: now + interval,
                interval,
            });
            let message = Box::new(allot::AgentMessage {
                message: Some(allot::agent_message::Message::Update(update)),
            });
            effects.push(Effect::Send { session, message });
        }
    }
}

/// The network in which a task has this address.
pub(super) fn network(address: &str) -> Vec<mesos::NetworkInfo> {
    vec![mesos::NetworkInfo {
        ip_addresses: vec![mesos::network_info::IpAddress {
            ip_address: Some(address.to_owned()),
            ..Default::default()
        }],
        ..Default::default()
    }]
}
