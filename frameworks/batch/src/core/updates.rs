//! Interprets task status updates for jobs.

use allotment_framework_sdk::api::{Reason, TaskState};
use allotment_framework_sdk::{LaunchStep, Update};

use super::job::RunExit;

/// HTCondor's HoldReasonCode and HoldReasonSubCode.
pub(super) mod codes {
    pub(in crate::internal::core) const CANNOT_START: u32 = 6;
    pub(in crate::internal::core) const OUTPUT: u32 = 7;
    pub(in crate::internal::core) const TRANSFER_OUTPUT: u32 = 12;
    pub(in crate::internal::core) const TRANSFER_INPUT: u32 = 13;
    pub(in crate::internal::core) const INITIAL_DIR: u32 = 14;
    pub(in crate::internal::core) const LIMIT: u32 = 34;
    pub(in crate::internal::core) const LIMIT_MEMORY: u32 = 102;
    pub(in crate::internal::core) const LIMIT_DISK: u32 = 104;
    pub(in crate::internal::core) const IMAGE: u32 = 35;
}

/// The interpretation of an update for the current run.
pub(super) enum RunUpdate {
    /// The run continues.
    Alive,
    /// The agent is preparing the run. The text says what it is waiting for.
    Waiting(String),
    /// The run has started.
    Started,
    /// The program exited on its own, with an optional remark from the agent.
    Exited(RunExit, Option<String>),
    /// A retry would not help, so the job is held with this code, subcode and reason.
    Hold {
        code: u32,
        subcode: u32,
        reason: String,
    },
    /// The run was lost through no fault of its own.
    Lost(String),
}

/// Interprets an update for the current run of a job. `image` is the job's image, if any.
pub(super) fn interpret_update(
    update: &Update,
    failed_step: Option<LaunchStep>,
    image: Option<&str>,
) -> RunUpdate {
    let message = || {
        let text = update.message.clone().filter(|text| !text.is_empty());
        text.unwrap_or_else(|| update.state.as_str_name().to_owned())
    };
    let exit = update.exit.as_ref().map(|exit| RunExit {
        code: exit.code,
        signal: exit.signal,
        user_cpu_ns: exit.user_cpu_ns,
        system_cpu_ns: exit.system_cpu_ns,
        max_rss_bytes: exit.max_rss_bytes,
    });
    match update.state {
        TaskState::TaskStarting if update.message.as_ref().is_some_and(|m| !m.is_empty()) => {
            RunUpdate::Waiting(message())
        }
        TaskState::TaskStaging
        | TaskState::TaskStarting
        | TaskState::TaskKilling
        | TaskState::TaskUnknown => RunUpdate::Alive,
        TaskState::TaskRunning => RunUpdate::Started,
        TaskState::TaskFinished => {
            let exit = exit.unwrap_or_else(|| RunExit {
                code: Some(0),
                ..RunExit::default()
            });
            RunUpdate::Exited(exit, None)
        }
        TaskState::TaskFailed => match (update.reason, exit) {
            (Some(Reason::ContainerLimitationMemory), _) => RunUpdate::Hold {
                code: codes::LIMIT,
                subcode: codes::LIMIT_MEMORY,
                reason: message(),
            },
            (Some(Reason::ContainerLimitationDisk), _) => RunUpdate::Hold {
                code: codes::LIMIT,
                subcode: codes::LIMIT_DISK,
                reason: message(),
            },
            (Some(Reason::MaxCompletionTimeReached), exit) => {
                let remark = "it reached its time limit; raise --time".to_owned();
                RunUpdate::Exited(exit.unwrap_or_default(), Some(remark))
            }
            // The job did not exceed its own limit: the machine ran out of memory and the job was
            // the victim.
            (Some(Reason::ContainerLimitation), _) => RunUpdate::Lost(message()),
            (Some(Reason::ContainerLaunchFailed), _) => {
                let text = message();
                RunUpdate::Hold {
                    code: launch_failure_code(failed_step, &text, image),
                    subcode: 0,
                    reason: text,
                }
            }
            (_, Some(exit)) => {
                // "Command exited with status 1; the disk of its sandbox is full, ..."
                let message = update.message.as_deref().and_then(|m| m.split_once("; "));
                RunUpdate::Exited(exit, message.map(|(_, remark)| remark.to_owned()))
            }
            (_, None) => RunUpdate::Lost(message()),
        },
        TaskState::TaskError => {
            let text = message();
            let code = match launch_failure_code(failed_step, &text, image) {
                codes::IMAGE => codes::IMAGE,
                _ => codes::CANNOT_START,
            };
            RunUpdate::Hold {
                code,
                subcode: 0,
                reason: text,
            }
        }
        // The queue did not kill it, because a run that the queue kills is no longer current. The
        // agent was drained or an operator killed the task. To keep the job from rerunning, hold or
        // remove it.
        TaskState::TaskKilled => {
            RunUpdate::Lost(format!("its task was killed externally ({})", message()))
        }
        TaskState::TaskLost
        | TaskState::TaskDropped
        | TaskState::TaskUnreachable
        | TaskState::TaskGone
        | TaskState::TaskGoneByOperator => RunUpdate::Lost(message()),
    }
}

/// What a run had used when a limit killed it. The kernel does not count the processes that nobody
/// could wait for, so one that reached its `memory_mib` has used at least that.
pub(super) fn usage_at_limit(
    update: &Update,
    measured: Option<RunExit>,
    memory_mib: Option<u64>,
) -> RunExit {
    let mut usage = measured.unwrap_or_default();
    if let Some(exit) = &update.exit {
        if exit.user_cpu_ns + exit.system_cpu_ns > usage.user_cpu_ns {
            (usage.user_cpu_ns, usage.system_cpu_ns) = (exit.user_cpu_ns, exit.system_cpu_ns);
        }
        usage.max_rss_bytes = usage.max_rss_bytes.max(exit.max_rss_bytes);
    }
    usage.max_rss_bytes = usage
        .max_rss_bytes
        .max(memory_mib.unwrap_or(0).saturating_mul(1 << 20));
    usage
}

/// The hold code of a failed launch. Mesos has one reason for all of them, so agents add the step.
fn launch_failure_code(failed_step: Option<LaunchStep>, text: &str, image: Option<&str>) -> u32 {
    match failed_step {
        Some(LaunchStep::Fetch) => codes::TRANSFER_INPUT,
        Some(LaunchStep::Image) => codes::IMAGE,
        Some(LaunchStep::Other) => codes::CANNOT_START,
        None => guess_from_text(text, image),
    }
}

/// The fallback for updates without a step: those of older agents, and TASK_ERROR.
fn guess_from_text(text: &str, image: Option<&str>) -> u32 {
    let text = text.to_ascii_lowercase();
    if text.contains("fetch") {
        return codes::TRANSFER_INPUT;
    }
    // The agent may use the image's full name, so match the last component, which every short form
    // contains.
    let name = image.and_then(|image| image.rsplit('/').next()?.split([':', '@']).next());
    match name {
        Some(name) if text.contains("image") || text.contains(name) => codes::IMAGE,
        Some(_) | None => codes::CANNOT_START,
    }
}
