//! Tasks that are not alone in a container of their own: in a group of the default executor, or
//! run by a custom executor, which alone knows how they do.

use std::collections::VecDeque;
use std::net::IpAddr;

use allotment_proto::convert::is_terminal;
use allotment_proto::mesos::task_status::Source;
use allotment_proto::mesos::{self, TaskState, TaskStatus};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, Timestamp};
use bytes::Bytes;
use prost::Message;

use super::super::launch::GroupRun;
use super::super::random::Random;
use super::super::sandbox::ContainerId;
use super::{Phase, Task, Verdict};

/// Updates of one task that may wait for their acknowledgement. An executor that makes more is
/// told to wait, and keeps them; the last one, terminal, is always taken.
const PENDING_MAX: usize = 64;
/// Bytes of them.
const PENDING_BYTES_MAX: usize = 4 << 20;
/// The largest update, in bytes.
pub(in super::super) const UPDATE_LEN_MAX: usize = 1 << 20;
/// Updates that are known again when an executor repeats them.
const RECEIVED_MAX: usize = 2 * PENDING_MAX;

/// What a task runs in.
#[derive(Debug)]
pub(in super::super) enum Host {
    /// A container of its own.
    Alone,
    /// A container of its own, in a group of the default executor.
    Group {
        executor: ExecutorId,
        group: u64,
        /// The executor's run.
        parent: ContainerId,
    },
    /// A custom executor.
    Executor(Hosted),
}

/// A task as its custom executor is told of it.
#[derive(Debug)]
pub(in super::super) struct Hosted {
    pub(in super::super) executor: ExecutorId,
    /// It was launched together with others.
    pub(in super::super) group: Option<u64>,
    /// The executor was told to launch it.
    pub(in super::super) sent: bool,
    /// It is to be killed, by this policy.
    pub(in super::super) kill: Option<Option<mesos::KillPolicy>>,
    /// Updates that arrived, the latest last.
    pub(super) received: VecDeque<Bytes>,
}

impl Hosted {
    pub(in super::super) const fn new(executor: ExecutorId, group: Option<u64>) -> Self {
        Self {
            executor,
            group,
            sent: false,
            kill: None,
            received: VecDeque::new(),
        }
    }
}

/// What became of an executor's update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Taken {
    /// It was news.
    News,
    /// It was known, or said nothing any more.
    Known,
    /// Too many wait already.
    TooMany,
}

impl Task {
    /// A task that a custom executor is to run.
    pub(in super::super) fn hosted(
        agent: &AgentId,
        framework: &FrameworkId,
        info: mesos::TaskInfo,
        container: ContainerId,
        resources: Resources,
        hosted: Hosted,
    ) -> Self {
        Self {
            phase: Phase::Hosted,
            checks: Vec::new(),
            host: Host::Executor(hosted),
            ..Self::starting(agent, framework, info, container, resources)
        }
    }

    /// The same task in a group of the default executor.
    pub(in super::super) fn in_group(
        mut self,
        executor: ExecutorId,
        group: u64,
        parent: ContainerId,
    ) -> Self {
        self.host = Host::Group {
            executor,
            group,
            parent,
        };
        self
    }

    pub(in super::super) const fn host(&self) -> &Host {
        &self.host
    }

    /// The default executor's run that it belongs to.
    pub(in super::super) fn run(&self) -> Option<GroupRun> {
        match &self.host {
            Host::Group {
                executor, parent, ..
            } => Some(GroupRun {
                executor: executor.clone(),
                container: parent.clone(),
            }),
            Host::Alone | Host::Executor(_) => None,
        }
    }

    /// The executor that it shares with others, or may.
    pub(in super::super) const fn executor(&self) -> Option<&ExecutorId> {
        match &self.host {
            Host::Alone => None,
            Host::Group { executor, .. } | Host::Executor(Hosted { executor, .. }) => {
                Some(executor)
            }
        }
    }

    /// Set for one that a custom executor runs and has not ended.
    pub(in super::super) const fn in_executor(&mut self) -> Option<&mut Hosted> {
        match (&mut self.host, &self.phase) {
            (Host::Executor(hosted), Phase::Hosted) => Some(hosted),
            _ => None,
        }
    }

    /// Changes what its executor is told of it, to be written down first.
    pub(in super::super) fn change_hosted(&mut self, change: impl FnOnce(&mut Hosted)) {
        if let Some(hosted) = self.in_executor() {
            change(hosted);
            self.changed = true;
        }
    }

    /// Its executor says how it does; the status is complete but for what the agent adds.
    pub(in super::super) fn take_update(&mut self, status: TaskStatus) -> Taken {
        let uuid = status.uuid.clone().unwrap_or_default();
        let terminal = is_terminal(status.state());
        let bytes = |status: &TaskStatus| status.encoded_len();
        let n_pending = self.pending.len();
        let n_bytes: usize = self.pending.iter().map(bytes).sum();
        let Some(hosted) = self.in_executor() else {
            return Taken::Known;
        };
        if hosted.received.contains(&uuid) {
            return Taken::Known;
        }
        let full = n_pending >= PENDING_MAX || n_bytes + bytes(&status) > PENDING_BYTES_MAX;
        if full && !terminal {
            return Taken::TooMany;
        }
        hosted.received.push_back(uuid);
        if hosted.received.len() > RECEIVED_MAX {
            hosted.received.pop_front();
        }
        if terminal {
            self.phase = Phase::Ended;
        }
        self.healthy = status.healthy.or(self.healthy);
        self.push(status);
        Taken::News
    }

    /// Its executor is gone, or never heard of it.
    pub(in super::super) fn end_hosted(
        &mut self,
        now: Timestamp,
        verdict: &Verdict,
        random: &mut Random,
    ) {
        let mut status = self.status(now, verdict.state, random);
        status.source = Some(Source::Agent.into());
        verdict.explain(&mut status);
        self.phase = Phase::Ended;
        self.push(status);
    }

    /// In a group, and its program runs, but not that of all the others yet.
    pub(in super::super) fn is_silent(&self) -> bool {
        matches!(self.host, Host::Group { .. })
            && !self.has_lifecycle()
            && matches!(self.phase, Phase::Running { .. })
            && matches!(self.state, TaskState::TaskStaging | TaskState::TaskStarting)
    }

    /// Fills in what an executor's status leaves out.
    pub(in super::super) fn complete(
        &mut self,
        now: Timestamp,
        mut status: TaskStatus,
        (pid, address): (Option<i32>, Option<IpAddr>),
        random: &mut Random,
    ) -> TaskStatus {
        self.address = address;
        let ours = self.status(now, status.state(), random);
        status.agent_id = ours.agent_id;
        status.executor_id = ours.executor_id;
        status.source = Some(Source::Executor.into());
        status.timestamp = status.timestamp.or(ours.timestamp);
        let theirs = status.container_status.take().unwrap_or_default();
        let mut container = ours.container_status.unwrap_or_default();
        container.executor_pid = pid.and_then(|pid| u32::try_from(pid).ok());
        // The cluster routes to this address, so an executor must not claim another container's.
        if !theirs.network_infos.is_empty() && !self.may_have_own_network() {
            container.network_infos = theirs.network_infos;
        }
        status.container_status = Some(container);
        status
    }
}
