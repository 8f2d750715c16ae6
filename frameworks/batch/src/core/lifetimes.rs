//! Holds a job that is killed repeatedly because it runs longer than its agents' lifetime.
//!
//! One such run proves nothing, because it may have started late. The lost runs are therefore
//! summed, each as a fraction of its agent's lifetime. The sums are soft state.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::Plan;
use allotment_proto::pools;
use allotment_types::{AgentId, Timestamp};

use super::QueueCore;
use super::job::{JobKey, JobRun};

/// The sum of lost lifetimes at which a job is held. It corresponds to two runs that each used
/// almost a whole agent lifetime.
const LIFETIMES_LOST_MAX: f64 = 1.6;
/// Allows for the difference between the clocks of the queue and the master.
const CLOCK_SKEW: Duration = Duration::from_secs(5);
/// How long an agent is remembered after its lifetime ends, because it may leave the plan before
/// its last updates arrive.
const AGENT_RETENTION: Duration = Duration::from_secs(600);
/// HTCondor's hold code `SystemPolicy`.
pub(super) const HOLD_CODE: u32 = 26;

#[derive(Debug, Default)]
pub(super) struct AgentLifetimes {
    /// When each agent with a lifetime was first seen, and when it leaves.
    agents: BTreeMap<AgentId, (Timestamp, Timestamp)>,
    losses: BTreeMap<JobKey, LifetimeLosses>,
}

#[derive(Debug, Default)]
struct LifetimeLosses {
    n_runs: u32,
    /// The sum of the lost runs, each as a fraction of its agent's lifetime.
    lifetimes_lost: f64,
    longest: Duration,
    /// The job's number of checkpoints. A new one is progress.
    checkpoints: u32,
}

impl AgentLifetimes {
    pub(super) fn on_agents(&mut self, now: Timestamp, plan: &Plan) {
        self.agents
            .retain(|_, (_, end)| now < *end + AGENT_RETENTION);
        for (id, agent) in plan.agents.iter() {
            if let Some(unavailability) = agent.unavailability
                && agent.text_attribute(pools::ENDS_AT).is_some()
            {
                self.agents
                    .entry(id.clone())
                    .or_insert((now, unavailability.start))
                    .1 = unavailability.start;
            }
        }
    }

    pub(super) fn forget(&mut self, job: JobKey) {
        self.losses.remove(&job);
    }
}

impl QueueCore {
    /// Counts a lost run, and returns the reason if the job must be held.
    pub(super) fn check_lost_run(
        &mut self,
        now: Timestamp,
        key: JobKey,
        run: &JobRun,
    ) -> Option<String> {
        let agent_lifetime = self.lifetimes.agents.get(&run.agent).copied();
        let (first_seen, end) = agent_lifetime.filter(|(_, end)| *end <= now + CLOCK_SKEW)?;
        // The job of a DAG recovers its progress.
        if crate::dag::runner::is_runner(&self.clusters.get(&key.cluster)?.template) {
            return None;
        }
        let checkpoints = self.jobs.get(&key)?.checkpoints;
        let losses = self.lifetimes.losses.entry(key).or_default();
        if losses.checkpoints != checkpoints {
            *losses = LifetimeLosses {
                checkpoints,
                ..LifetimeLosses::default()
            };
        }
        let (run_time, lifetime) = (
            end.since(run.launched),
            end.since(first_seen.min(run.launched)),
        );
        losses.n_runs += 1;
        losses.lifetimes_lost += run_time.div_duration_f64(lifetime.max(CLOCK_SKEW));
        losses.longest = losses.longest.max(run_time);
        if losses.lifetimes_lost < LIFETIMES_LOST_MAX {
            return None;
        }
        let LifetimeLosses {
            n_runs, longest, ..
        } = self.lifetimes.losses.remove(&key)?;
        Some(format!(
            "it was killed {n_runs} times because its agent's lifetime ended, after at most {} s; raise \
             the pool's --lifetime, declare +MaxRuntime or use checkpoints, and release the job",
            longest.as_secs()
        ))
    }
}
