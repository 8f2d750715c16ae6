//! Samples the CPU time and memory of all containers for usage accounting.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_containerizer::{UsageSampler, clock};
use tokio::sync::{mpsc, oneshot};

use super::query::AgentQuery;
use crate::internal::core::{AgentInput, ContainerId, UsageReading};

const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Reading memory walks page tables, which is slow for large processes. Pausing 50 times as long as
/// a round took keeps sampling near 2 % of a core.
const PAUSE_FACTOR: u32 = 50;

/// Runs until the agent's loop exits.
pub(super) async fn run(queries: mpsc::Sender<AgentQuery>, inputs: mpsc::Sender<AgentInput>) {
    let mut samplers = Samplers::new();
    loop {
        let (reply, answer) = oneshot::channel();
        let _ = queries.send(AgentQuery::Metered(reply)).await;
        let Ok(containers) = answer.await else {
            return;
        };
        let started = clock::now();
        let previous = std::mem::take(&mut samplers);
        if !containers.is_empty() {
            let sampling = tokio::task::spawn_blocking(|| sample(containers, previous));
            samplers = sampling.await.unwrap_or_default();
        }
        let readings = samplers.iter().filter_map(reading).collect();
        let pause = clock::now().since(started) * PAUSE_FACTOR;
        let _ = inputs.send(AgentInput::UsageSampled { readings }).await;
        let _ = tokio::time::timeout(pause.clamp(PAUSE_MIN, PAUSE_MAX), inputs.closed()).await;
    }
}

/// The samplers of the running containers, by container and init.
type Samplers = BTreeMap<(ContainerId, i32), UsageSampler>;

fn sample(containers: Vec<(ContainerId, i32)>, mut previous: Samplers) -> Samplers {
    let sample_one = |key: (ContainerId, i32)| {
        let mut sampler = previous.remove(&key);
        sampler.iter_mut().for_each(|sampler| sampler.update(key.1));
        let sampler = sampler.unwrap_or_else(|| UsageSampler::new(key.1));
        (key, sampler)
    };
    containers.into_iter().map(sample_one).collect()
}

fn reading(
    ((container, _), sampler): (&(ContainerId, i32), &UsageSampler),
) -> Option<(ContainerId, UsageReading)> {
    let usage = sampler.usage();
    let reading = UsageReading {
        cpu_seconds: usage.cpu_seconds,
        memory_bytes: usage.memory_kib * 1024,
    };
    (usage.processes > 0).then(|| (container.clone(), reading))
}
