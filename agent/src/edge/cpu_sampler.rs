//! Samples the CPU use of containers on an agent that oversubscribes.

use std::time::Duration;

use allotment_containerizer::{clock, sample_cpu};
use tokio::sync::{mpsc, oneshot};

use super::AgentStartError;
use super::query::AgentQuery;
use crate::config::Isolator;
use crate::internal::core::AgentInput;

/// `/proc` counts in steps of 10 ms, so this resolves a hundredth of a core.
const INTERVAL: Duration = Duration::from_secs(1);

/// Fails unless the `cgroups/cpu` isolator is available.
///
/// Without it, revocable tasks would compete with other tasks as equals. `SCHED_IDLE` is no
/// substitute: every task is a session, and the kernel's autogroups weigh sessions equally.
pub(super) fn require_cpu_isolator(
    probes: &[(Isolator, Result<String, String>)],
) -> Result<(), AgentStartError> {
    let reason = match probes.iter().find(|(i, _)| *i == Isolator::CgroupsCpu) {
        Some((_, Ok(_))) => return Ok(()),
        Some((_, Err(reason))) => reason.clone(),
        None => "--isolation does not include it".to_owned(),
    };
    Err(AgentStartError::Oversubscription { reason })
}

/// Runs until the agent's loop has stopped.
pub(super) async fn run(queries: mpsc::Sender<AgentQuery>, inputs: mpsc::Sender<AgentInput>) {
    while let Some(input) = sample(&queries).await
        && inputs.send(input).await.is_ok()
    {
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn sample(queries: &mpsc::Sender<AgentQuery>) -> Option<AgentInput> {
    let (reply, targets) = oneshot::channel();
    queries.send(AgentQuery::CpuTargets(reply)).await.ok()?;
    let targets = targets.await.ok()?;
    let sampling = tokio::task::spawn_blocking(move || AgentInput::CpuSampled {
        at: clock::now(),
        samples: targets.into_iter().filter_map(sample_cpu).collect(),
    });
    sampling.await.ok()
}
