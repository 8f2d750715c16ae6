//! Single samples of the masters' headline measures, for `allot-bench compare`.

use std::path::Path;
use std::time::Duration;

use allotment_framework_sdk::security::Credentials;
use anyhow::ensure;
use tokio::runtime::Runtime;

use super::fleet::Fleet;
use super::load_clients::LoadClients;
use super::processes::MasterTrio;
use super::{MastersBenchContext, raise_file_limit, rate, state_recovery};
use crate::idle::{IdleCost, SETTLE_TIME};

pub(crate) const RATE_AGENTS: usize = rate::AGENTS;

/// Runs `measure` with plaintext masters, and returns the runtime of its agents and frameworks too.
fn in_runtime<T>(
    allot: &Path,
    directory: &Path,
    shrink: usize,
    measure: impl FnOnce(&MastersBenchContext<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<(T, Runtime)> {
    raise_file_limit()?;
    Credentials::none().use_for_process();
    let runtime = Runtime::new()?;
    let entered = runtime.enter();
    let measured = measure(&MastersBenchContext {
        allot,
        directory,
        runtime: &runtime,
        shrink,
        is_secured: false,
        has_standby: true,
    });
    drop(entered);
    Ok((measured?, runtime))
}

/// Tasks per second, and the leader's CPU seconds per task.
pub(crate) fn task_rate(
    allot: &Path,
    directory: &Path,
    shrink: usize,
    seconds: u64,
) -> anyhow::Result<(f64, f64)> {
    Ok(in_runtime(allot, directory, shrink, |context| {
        rate::rate(context, seconds)
    })?
    .0)
}

/// The time from the leader's death until the next one knows every agent, and that one's CPU time.
pub(crate) fn failover(
    allot: &Path,
    directory: &Path,
    n_agents: usize,
) -> anyhow::Result<(Duration, Duration)> {
    let (cost, _) = in_runtime(allot, directory, 1, |context| {
        state_recovery::measure_recovery(context, n_agents)
    })?;
    Ok((cost.took, cost.leader))
}

/// Three masters whose agents run ten lasting tasks each.
#[derive(Debug)]
pub(crate) struct IdleLeader {
    trio: MasterTrio,
    fleet: Fleet,
    _frameworks: LoadClients,
    _runtime: Runtime,
}

impl IdleLeader {
    pub(crate) fn start(allot: &Path, directory: &Path, n_agents: usize) -> anyhow::Result<Self> {
        let ((trio, (fleet, _frameworks, _)), _runtime) =
            in_runtime(allot, directory, 1, |context| {
                let trio = MasterTrio::start(context)?;
                let load = state_recovery::fill_cluster(&trio, n_agents)?;
                Ok((trio, load))
            })?;
        std::thread::sleep(SETTLE_TIME);
        Ok(Self {
            trio,
            fleet,
            _frameworks,
            _runtime,
        })
    }

    /// The leader's cost. Fails if an agent had to register again meanwhile.
    pub(crate) fn watch(&self, window: Duration) -> anyhow::Result<IdleCost> {
        let n_registrations = || -> usize {
            let leaderships = self.fleet.counts.leaderships();
            leaderships
                .values()
                .map(|leadership| leadership.n_agents)
                .sum()
        };
        let before = n_registrations();
        let cost = IdleCost::of_process_tree(self.trio.leader_pid()?, window)?;
        let n_again = n_registrations() - before;
        ensure!(
            n_again == 0,
            "{n_again} agents lost their sessions with an idle leader"
        );
        Ok(cost)
    }
}
