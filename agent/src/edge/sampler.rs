//! Samples the CPU time and memory of all containers for usage accounting.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::query::AgentQuery;
use crate::clock;
use crate::containerizer::process_tree_usage;
use crate::core::{AgentInput, ContainerId, UsageReading};

const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Reading memory walks page tables, which is slow for large processes. Pausing 50 times as long as
/// a round took keeps sampling near 2 % of a core.
const PAUSE_FACTOR: u32 = 50;

/// Runs until the agent's loop exits.
pub(super) async fn run(queries: mpsc::Sender<AgentQuery>, inputs: mpsc::Sender<AgentInput>) {
    loop {
        let (reply, answer) = oneshot::channel();
        let _ = queries.send(AgentQuery::Metered(reply)).await;
        let Ok(containers) = answer.await else {
            return;
        };
        let started = clock::now();
        let readings = if containers.is_empty() {
            Vec::new()
        } else {
            let read_all = || containers.into_iter().filter_map(read).collect();
            tokio::task::spawn_blocking(read_all)
                .await
                .unwrap_or_default()
        };
        let pause = clock::now().since(started) * PAUSE_FACTOR;
        let _ = inputs.send(AgentInput::UsageSampled { readings }).await;
        let _ = tokio::time::timeout(pause.clamp(PAUSE_MIN, PAUSE_MAX), inputs.closed()).await;
    }
}

fn read((container, init): (ContainerId, i32)) -> Option<(ContainerId, UsageReading)> {
    let usage = process_tree_usage(init);
    let reading = UsageReading {
        cpu_seconds: usage.cpu_seconds,
        memory_bytes: usage.memory_kib * 1024,
    };
    (usage.processes > 0).then_some((container, reading))
}
