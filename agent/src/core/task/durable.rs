//! Checkpointing and recovery of a task.

use allotment_proto::allot;
use allotment_proto::allot::task_progress::{Phase as WirePhase, Why as WireWhy};
use allotment_types::{Resources, Timestamp};

use super::super::check::{CheckKind, Checker, SavedCheckState};
use super::super::checkpoint::SavedTask;
use super::{AgentTask, AgentTaskPhase, CustomExecutorTask, TaskHost, TaskKillReason};

impl AgentTask {
    /// Recovers a task of an earlier agent process, in the state it had when that process exited.
    pub(in super::super) fn recovered(
        saved: SavedTask,
        resources: Resources,
        rebooted: bool,
    ) -> Self {
        let SavedTask {
            agent,
            framework,
            info,
            container,
            progress,
            host,
            position: _,
        } = saved;
        let reason = progress
            .why
            .map(|_| TaskKillReason::from_wire(progress.why()));
        let pid = progress.pid.unwrap_or(0);
        let to_timestamp = |nanos: Option<u64>| nanos.map(Timestamp::from_nanos);
        let phase = match (progress.phase(), &host) {
            (WirePhase::Ended, _) => AgentTaskPhase::Ended,
            (_, TaskHost::CustomExecutor(_)) => AgentTaskPhase::Hosted,
            (WirePhase::Starting, _) => AgentTaskPhase::Starting { killed: reason },
            (WirePhase::Running, _) => AgentTaskPhase::Running {
                pid,
                complete_by: to_timestamp(progress.complete_by_ns),
            },
            (WirePhase::Killing, _) => AgentTaskPhase::Killing {
                pid,
                destroy_at: to_timestamp(progress.destroy_at_ns),
                kill_reason: reason.unwrap_or(TaskKillReason::Requested),
            },
        };
        let check_state = SavedCheckState {
            started_at: to_timestamp(progress.running_since_ns),
            healthy: progress.healthy,
            failures: progress.health_failures(),
            last: progress.check,
        };
        let state = progress.state();
        let forgotten = progress.forgotten();
        let host = match host {
            TaskHost::CustomExecutor(hosted) => TaskHost::CustomExecutor(CustomExecutorTask {
                sent: progress.sent(),
                requested_kill: progress.kill_asked().then_some(progress.kill_policy),
                received: progress.received.into(),
                ..hosted
            }),
            other => other,
        };
        let in_container = !matches!(phase, AgentTaskPhase::Ended | AgentTaskPhase::Hosted);
        let mut task = Self {
            host,
            phase,
            state,
            forgotten,
            rejected: (progress.pending.last()).is_some_and(|s| s.container_status.is_none()),
            healthy: check_state.healthy,
            changed: false,
            recovering: in_container,
            is_from_earlier_boot: in_container && rebooted,
            ..Self::starting(&agent, &framework, info, container, resources)
        };
        for status in progress.pending {
            task.record_status(&status);
            task.pending.push_back(status);
        }
        for checker in &mut task.checks {
            checker.recover(&check_state);
        }
        task
    }

    /// The parts of the task that do not change while its container stays the same.
    pub(in super::super) fn checkpoint(&self) -> allot::TaskCheckpoint {
        let (group, parent) = match &self.host {
            TaskHost::CommandExecutor => (None, None),
            TaskHost::Group { group, parent, .. } => (Some(*group), Some(parent)),
            TaskHost::CustomExecutor(hosted) => (hosted.group, None),
        };
        allot::TaskCheckpoint {
            framework_id: (&self.framework).into(),
            task: self.info.clone(),
            container_id: self.sandbox_container().as_str().to_owned(),
            agent_id: (&self.agent).into(),
            group,
            parent_container_id: parent.map(|parent| parent.as_str().to_owned()),
            position: self.group_position().map(|(_, position)| position),
        }
    }

    /// The task's mutable state, for the checkpoint.
    pub(in super::super) fn progress(&self) -> allot::TaskProgress {
        let (phase, pid, complete_by, destroy_at, reason) = match self.phase {
            AgentTaskPhase::Starting { killed } => (WirePhase::Starting, None, None, None, killed),
            AgentTaskPhase::Running { pid, complete_by } => {
                (WirePhase::Running, Some(pid), complete_by, None, None)
            }
            AgentTaskPhase::Killing {
                pid,
                destroy_at,
                kill_reason: reason,
            } => (
                WirePhase::Killing,
                Some(pid),
                None,
                destroy_at,
                Some(reason),
            ),
            AgentTaskPhase::Hosted => (WirePhase::Running, None, None, None, None),
            AgentTaskPhase::Ended => (WirePhase::Ended, None, None, None, None),
        };
        let hosted = match &self.host {
            TaskHost::CustomExecutor(hosted) => Some(hosted),
            TaskHost::CommandExecutor | TaskHost::Group { .. } => None,
        };
        let find = |kind| self.checks.iter().find(|checker| checker.kind == kind);
        let failures = find(CheckKind::Health).map_or(0, Checker::failures);
        allot::TaskProgress {
            framework_id: (&self.framework).into(),
            task_id: self.info.task_id.clone(),
            phase: phase.into(),
            state: self.state.into(),
            pid,
            complete_by_ns: complete_by.map(Timestamp::as_nanos),
            destroy_at_ns: destroy_at.map(Timestamp::as_nanos),
            why: reason.map(|reason| reason.to_wire().into()),
            forgotten: self.forgotten.then_some(true),
            pending: self.pending.iter().cloned().collect(),
            sent: hosted.map(|hosted| hosted.sent),
            kill_asked: hosted
                .and_then(|hosted| hosted.requested_kill.as_ref())
                .map(|_| true),
            kill_policy: hosted.and_then(|hosted| hosted.requested_kill.flatten()),
            received: hosted.map_or_else(Vec::new, |h| h.received.iter().cloned().collect()),
            running_since_ns: (self.checks.iter())
                .find_map(Checker::started_at)
                .map(Timestamp::as_nanos),
            healthy: self.healthy,
            health_failures: (failures > 0).then_some(failures),
            check: find(CheckKind::Check)
                .and_then(Checker::last_status)
                .cloned(),
            ..self.lifecycle_progress()
        }
    }
}

impl TaskKillReason {
    const fn to_wire(self) -> WireWhy {
        match self {
            Self::Requested => WireWhy::Asked,
            Self::MaxCompletionTime => WireWhy::MaxCompletionTime,
            Self::AgentStops => WireWhy::AgentStops,
            Self::Unhealthy => WireWhy::Unhealthy,
            Self::Group => WireWhy::Group,
            Self::ExecutorShutdown => WireWhy::ExecutorShutdown,
            Self::Evicted => WireWhy::Evicted,
            Self::ProbeFailed => WireWhy::ProbeFailed,
            Self::MainTasksEnded => WireWhy::MainTasksEnded,
        }
    }

    const fn from_wire(reason: WireWhy) -> Self {
        match reason {
            WireWhy::Asked => Self::Requested,
            WireWhy::MaxCompletionTime => Self::MaxCompletionTime,
            WireWhy::AgentStops => Self::AgentStops,
            WireWhy::Unhealthy => Self::Unhealthy,
            WireWhy::Group => Self::Group,
            WireWhy::ExecutorShutdown => Self::ExecutorShutdown,
            WireWhy::Evicted => Self::Evicted,
            WireWhy::ProbeFailed => Self::ProbeFailed,
            WireWhy::MainTasksEnded => Self::MainTasksEnded,
        }
    }
}
