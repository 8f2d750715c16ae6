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
        let why = progress
            .why
            .map(|_| TaskKillReason::from_wire(progress.why()));
        let pid = progress.pid.unwrap_or(0);
        let at = |nanos: Option<u64>| nanos.map(Timestamp::from_nanos);
        let phase = match (progress.phase(), &host) {
            (WirePhase::Ended, _) => AgentTaskPhase::Ended,
            (_, TaskHost::Executor(_)) => AgentTaskPhase::Hosted,
            (WirePhase::Starting, _) => AgentTaskPhase::Starting { killed: why },
            (WirePhase::Running, _) => AgentTaskPhase::Running {
                pid,
                complete_by: at(progress.complete_by_ns),
            },
            (WirePhase::Killing, _) => AgentTaskPhase::Killing {
                pid,
                destroy_at: at(progress.destroy_at_ns),
                why: why.unwrap_or(TaskKillReason::Requested),
            },
        };
        let findings = SavedCheckState {
            started_at: at(progress.running_since_ns),
            healthy: progress.healthy,
            failures: progress.health_failures(),
            last: progress.check,
        };
        let state = progress.state();
        let forgotten = progress.forgotten();
        let host = match host {
            TaskHost::Executor(hosted) => TaskHost::Executor(CustomExecutorTask {
                sent: progress.sent(),
                kill: progress.kill_asked().then_some(progress.kill_policy),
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
            refused: (progress.pending.last()).is_some_and(|s| s.container_status.is_none()),
            healthy: findings.healthy,
            changed: false,
            recovering: in_container,
            of_earlier_boot: in_container && rebooted,
            ..Self::starting(&agent, &framework, info, container, resources)
        };
        for status in progress.pending {
            task.record_status(&status);
            task.pending.push_back(status);
        }
        for checker in &mut task.checks {
            checker.recover(&findings);
        }
        task
    }

    /// The parts of the task that do not change while its container stays the same.
    pub(in super::super) fn checkpoint(&self) -> allot::TaskCheckpoint {
        let (group, parent) = match &self.host {
            TaskHost::Alone => (None, None),
            TaskHost::Group { group, parent, .. } => (Some(*group), Some(parent)),
            TaskHost::Executor(hosted) => (hosted.group, None),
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
        let (phase, pid, complete_by, destroy_at, why) = match self.phase {
            AgentTaskPhase::Starting { killed } => (WirePhase::Starting, None, None, None, killed),
            AgentTaskPhase::Running { pid, complete_by } => {
                (WirePhase::Running, Some(pid), complete_by, None, None)
            }
            AgentTaskPhase::Killing {
                pid,
                destroy_at,
                why,
            } => (WirePhase::Killing, Some(pid), None, destroy_at, Some(why)),
            AgentTaskPhase::Hosted => (WirePhase::Running, None, None, None, None),
            AgentTaskPhase::Ended => (WirePhase::Ended, None, None, None, None),
        };
        let hosted = match &self.host {
            TaskHost::Executor(hosted) => Some(hosted),
            TaskHost::Alone | TaskHost::Group { .. } => None,
        };
        let find = |which| self.checks.iter().find(|checker| checker.kind == which);
        let failures = find(CheckKind::Health).map_or(0, Checker::failures);
        allot::TaskProgress {
            framework_id: (&self.framework).into(),
            task_id: self.info.task_id.clone(),
            phase: phase.into(),
            state: self.state.into(),
            pid,
            complete_by_ns: complete_by.map(Timestamp::as_nanos),
            destroy_at_ns: destroy_at.map(Timestamp::as_nanos),
            why: why.map(|why| why.to_wire().into()),
            forgotten: self.forgotten.then_some(true),
            pending: self.pending.iter().cloned().collect(),
            sent: hosted.map(|hosted| hosted.sent),
            kill_asked: hosted.and_then(|hosted| hosted.kill.as_ref()).map(|_| true),
            kill_policy: hosted.and_then(|hosted| hosted.kill.flatten()),
            received: hosted.map_or_else(Vec::new, |h| h.received.iter().cloned().collect()),
            running_since_ns: (self.checks.iter())
                .find_map(Checker::started_at)
                .map(Timestamp::as_nanos),
            healthy: self.healthy,
            health_failures: (failures > 0).then_some(failures),
            check: find(CheckKind::Check).and_then(Checker::last).cloned(),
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

    const fn from_wire(why: WireWhy) -> Self {
        match why {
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
