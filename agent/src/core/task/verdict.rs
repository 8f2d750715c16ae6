//! Maps the end of a container to its task's terminal state, reason and message. Messages follow
//! Mesos' executors where those have one.

use allotment_proto::allot;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{TaskState, TaskStatus};

use super::super::oversubscription::EVICTED;
use super::super::{Confinement, ContainerOutcome, OutOfMemory};
use super::TaskKillReason;

const NEVER_STARTED_MESSAGE: &str =
    "The launcher exited several times before it could start this task; see the agent's log";

/// A kill that was in progress when a container ended.
#[derive(Debug, Clone, Copy)]
pub(in super::super) struct TaskKillInProgress {
    pub(super) reason: TaskKillReason,
    /// The task's program had not started yet.
    is_before_start: bool,
}

impl TaskKillInProgress {
    pub(super) const fn before_start(reason: TaskKillReason) -> Self {
        Self {
            reason,
            is_before_start: true,
        }
    }

    pub(super) const fn after_start(reason: TaskKillReason) -> Self {
        Self {
            reason,
            is_before_start: false,
        }
    }
}

/// The terminal state, reason and message of a task whose container has ended.
#[derive(Debug)]
pub(in super::super) struct TaskVerdict {
    pub(in super::super) state: TaskState,
    pub(in super::super) reason: Option<Reason>,
    pub(in super::super) message: String,
    /// Set with [`Reason::ContainerLaunchFailed`].
    failed_step: Option<allot::LaunchStep>,
}

impl TaskVerdict {
    pub(in super::super) const fn new(
        state: TaskState,
        reason: Option<Reason>,
        message: String,
    ) -> Self {
        Self {
            state,
            reason,
            message,
            failed_step: None,
        }
    }

    const fn launch_failed(step: allot::LaunchStep, message: String) -> Self {
        Self {
            state: TaskState::TaskFailed,
            reason: Some(Reason::ContainerLaunchFailed),
            message,
            failed_step: Some(step),
        }
    }

    /// Writes the reason, the message and the failed step into a status.
    pub(super) fn apply_to(&self, status: &mut TaskStatus) {
        status.reason = self.reason.map(Into::into);
        status.message = Some(self.message.clone());
        status.failed_step = self.failed_step.map(Into::into);
    }

    /// The verdict for a container's outcome. `subject` is "Command" or "Executor". `lost_state` is
    /// the state to report if the container was lost or the agent stopped.
    pub(in super::super) fn from_outcome(
        subject: &str,
        kill: Option<TaskKillInProgress>,
        outcome: &ContainerOutcome,
        lost_state: TaskState,
    ) -> Self {
        let verdict = Self::new;
        let exit_message = |exit| exit_message(subject, exit);
        let is_before_start = kill.is_some_and(|kill| kill.is_before_start);
        match (kill.map(|kill| kill.reason), outcome) {
            // An exceeded memory limit is reported even if a kill was in progress.
            (
                _,
                ContainerOutcome::Exited {
                    out_of_memory: Some(memory),
                    ..
                },
            ) if !memory.is_machine_wide => verdict(
                TaskState::TaskFailed,
                Some(Reason::ContainerLimitationMemory),
                memory_message(memory),
            ),
            (
                _,
                ContainerOutcome::Exited {
                    disk_exceeded: Some((limit, used)),
                    ..
                },
            ) => verdict(
                TaskState::TaskFailed,
                Some(Reason::ContainerLimitationDisk),
                format!(
                    "Disk limit exceeded: the task requested {} and its sandbox uses {}; request \
                     more `disk`",
                    mib(*limit),
                    mib(*used)
                ),
            ),
            (Some(TaskKillReason::Requested), _) if is_before_start => verdict(
                TaskState::TaskKilled,
                Some(Reason::TaskKilledDuringLaunch),
                "Killed before it ran".to_owned(),
            ),
            (Some(TaskKillReason::AgentStops), _) => verdict(
                lost_state,
                Some(Reason::AgentRemoved),
                "The agent was stopped, which killed its tasks".to_owned(),
            ),
            (Some(TaskKillReason::MaxCompletionTime), _) => verdict(
                TaskState::TaskFailed,
                Some(Reason::MaxCompletionTimeReached),
                "Killed because it ran longer than its max_completion_time".to_owned(),
            ),
            (Some(TaskKillReason::Unhealthy), _) => verdict(
                TaskState::TaskKilled,
                Some(Reason::TaskHealthCheckStatusUpdated),
                "Killed because its health check failed too often".to_owned(),
            ),
            (Some(TaskKillReason::ProbeFailed), _) => verdict(
                TaskState::TaskFailed,
                Some(Reason::TaskHealthCheckStatusUpdated),
                "Stopped because a probe or hook failed".to_owned(),
            ),
            (Some(TaskKillReason::MainTasksEnded), _) => verdict(
                TaskState::TaskKilled,
                None,
                "Stopped because the main tasks of its group have ended".to_owned(),
            ),
            (Some(TaskKillReason::Evicted), _) => verdict(
                TaskState::TaskKilled,
                Some(Reason::ContainerPreempted),
                EVICTED.to_owned(),
            ),
            (Some(TaskKillReason::Group), _) => verdict(
                TaskState::TaskKilled,
                None,
                "Killed because another task of its group failed or was killed".to_owned(),
            ),
            (Some(TaskKillReason::ExecutorShutdown), _) => verdict(
                TaskState::TaskKilled,
                None,
                "Killed because its framework shut down the executor".to_owned(),
            ),
            (Some(TaskKillReason::Requested), ContainerOutcome::Exited { exit, .. }) => {
                verdict(TaskState::TaskKilled, None, exit_message(exit))
            }
            (
                Some(TaskKillReason::Requested),
                ContainerOutcome::NotStarted { message, .. }
                | ContainerOutcome::Lost { message }
                | ContainerOutcome::Restarted { message },
            ) => verdict(TaskState::TaskKilled, None, message.clone()),
            (Some(TaskKillReason::Requested), ContainerOutcome::NeverStarted) => verdict(
                TaskState::TaskKilled,
                None,
                NEVER_STARTED_MESSAGE.to_owned(),
            ),
            (None, ContainerOutcome::Exited { exit, .. }) if exit.code == Some(0) => {
                verdict(TaskState::TaskFinished, None, exit_message(exit))
            }
            // Reported only if the program failed: some programs survive the loss of a child.
            (
                None,
                ContainerOutcome::Exited {
                    exit,
                    out_of_memory: Some(memory),
                    ..
                },
            ) => verdict(
                TaskState::TaskFailed,
                Some(Reason::ContainerLimitation),
                shortage_message(&exit_message(exit), memory),
            ),
            (
                None,
                ContainerOutcome::Exited {
                    exit, disk_full, ..
                },
            ) => {
                let mut message = exit_message(exit);
                if *disk_full {
                    message.push_str(
                        "; the disk of its sandbox is full, which may be the cause: free space \
                         on the agent",
                    );
                }
                verdict(TaskState::TaskFailed, None, message)
            }
            (None, ContainerOutcome::NotStarted { step, message }) => {
                Self::launch_failed(*step, message.clone())
            }
            (None, ContainerOutcome::NeverStarted) => {
                Self::launch_failed(allot::LaunchStep::Other, NEVER_STARTED_MESSAGE.to_owned())
            }
            (None, ContainerOutcome::Lost { message }) => verdict(
                lost_state,
                Some(Reason::ExecutorTerminated),
                message.clone(),
            ),
            (None, ContainerOutcome::Restarted { message }) => {
                verdict(lost_state, Some(Reason::AgentRestarted), message.clone())
            }
        }
    }
}

/// The exit message, worded as in Mesos' command executor.
pub(super) fn exit_message(subject: &str, exit: &allot::TaskExit) -> String {
    match (exit.code, exit.signal) {
        (Some(code), _) => format!("{subject} exited with status {code}"),
        (None, Some(signal)) => format!("{subject} terminated with signal {}", signal_name(signal)),
        (None, None) => format!("{subject} terminated with an unknown status"),
    }
}

/// `SIGKILL` for 9; real-time signals by number.
fn signal_name(signal: i32) -> String {
    nix::sys::signal::Signal::try_from(signal)
        .map_or_else(|_| format!("{signal}"), |name| name.as_str().to_owned())
}

fn mib(bytes: u64) -> String {
    let tenths = bytes.saturating_mul(10) >> 20;
    format!("{}.{} MiB", tenths / 10, tenths % 10)
}

fn memory_message(memory: &OutOfMemory) -> String {
    let used = (memory.peak_bytes).map_or_else(String::new, |peak| {
        format!(" and used up to {}", mib(peak.get()))
    });
    format!(
        "Memory limit exceeded: the task requested {}{used}; request more `mem`",
        mib(memory.limit_bytes)
    )
}

fn shortage_message(exit: &str, memory: &OutOfMemory) -> String {
    let limit = match memory.limit_bytes {
        Confinement::UNLIMITED => "no limit".to_owned(),
        limit => format!("a limit of {}", mib(limit)),
    };
    let used = (memory.peak_bytes).map_or_else(String::new, |peak| {
        format!(" and used up to {}", mib(peak.get()))
    });
    format!(
        "{exit}: the machine ran out of memory, and the kernel killed this task, which had \
         {limit}{used}; run it again, or have the agent offer less `mem`"
    )
}
