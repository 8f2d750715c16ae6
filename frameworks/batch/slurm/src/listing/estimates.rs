//! When and where pending jobs would start if every job ran until its time limit. It is pure.
//!
//! As in Slurm's backfill, each job in turn gets the earliest room that delays no earlier one. The
//! tasks of other frameworks are taken to stay.

use std::collections::BTreeMap;
use std::rc::Rc;

use allotment_batch::internal::job_options::slurm::NODE_CPUS_LABEL;
use allotment_batch::summary::{JobPhase, WaitCause};

use super::jobs::JobRecord;
use super::nodes::{ClusterNode, NodeState};
use crate::hostlist::{self, is_same_host};
use crate::submit::gpu_count;
use crate::submit::site::GPU_TYPE;

/// How many jobs get an estimate: Slurm's default `bf_max_job_test`.
const JOBS_MAX: usize = 500;
const RESOURCES: [&str; 3] = ["cpus", "mem", "gpus"];
const NEVER: u64 = u64::MAX;

/// Cores, MiB and GPUs.
type Amounts = [u64; 3];

/// The start and the hosts of jobs, by cluster and index.
pub(crate) type StartEstimates = BTreeMap<(u32, u32), (u64, Vec<String>)>;

/// The use of one node over time.
#[derive(Debug)]
struct NodeTimeline {
    size: Amounts,
    /// From when, until when, and how much.
    uses: Vec<(u64, u64, Amounts)>,
}

impl NodeTimeline {
    /// The first time from `from` on at which `need` stays free for `duration`.
    fn earliest(&self, from: u64, duration: u64, need: Amounts) -> u64 {
        let changes = self.uses.iter().flat_map(|(start, end, amounts)| {
            [(*start, 1, amounts), (*end, -1, amounts)].map(|it| (it.0.max(from), it.1, it.2))
        });
        let mut changes = Vec::from_iter(changes.filter(|(at, ..)| *at != NEVER));
        changes.sort_unstable_by_key(|(at, ..)| *at);
        let mut spare = [0, 1, 2].map(|kind| i128::from(self.size[kind]) - i128::from(need[kind]));
        let fits = |spare: &[i128; 3]| spare.iter().all(|amount| *amount >= 0);
        let mut start = if fits(&spare) { from } else { NEVER };
        for at_once in changes.chunk_by(|a, b| a.0 == b.0) {
            let at = at_once[0].0;
            if start.saturating_add(duration) <= at {
                break;
            }
            for (_, sign, amounts) in at_once {
                (0..3).for_each(|kind| spare[kind] -= sign * i128::from(amounts[kind]));
            }
            start = if fits(&spare) { start.min(at) } else { NEVER };
        }
        start
    }
}

fn amounts(job: &JobRecord) -> Amounts {
    [job.row.cpus.into(), job.row.memory, job.row.gpus.into()]
}

fn timelines(nodes: &[&ClusterNode], jobs: &[JobRecord], now: u64) -> Vec<NodeTimeline> {
    let mut ending: BTreeMap<&str, Vec<(u64, u64, Amounts)>> = BTreeMap::new();
    for (job, end) in jobs
        .iter()
        .filter_map(|it| Some((it, it.started().and_then(|_| it.end())?)))
    {
        let (total, listed) = (amounts(job), job.label(NODE_CPUS_LABEL, ""));
        let mut cpus = listed.split(',').map(str::parse::<u64>);
        for host in &job.row.hosts {
            let (part, whole) = match cpus.next() {
                Some(Ok(own)) => (own, total[0].max(1)),
                _ => (1, job.row.hosts.len() as u64),
            };
            let share = total.map(|amount| amount * part / whole);
            ending
                .entry(host)
                .or_default()
                .push((0, end.max(now), share));
        }
    }
    let timelines = nodes.iter().map(|node| {
        let mut uses = ending.remove(node.name.as_str()).unwrap_or_default();
        let staying = [0, 1, 2].map(|kind| {
            let ending: u64 = uses.iter().map(|it| it.2[kind]).sum();
            node.allocated(RESOURCES[kind]).saturating_sub(ending)
        });
        uses.push((0, NEVER, staying));
        NodeTimeline {
            size: RESOURCES.map(|name| node.kind.amount(name)),
            uses,
        }
    });
    timelines.collect()
}

/// The nodes that a job may use, by index.
fn eligible(job: &JobRecord, nodes: &[&ClusterNode]) -> Vec<usize> {
    let hosts = |option| hostlist::expand(&job.label(option, "")).unwrap_or_default();
    let (named, excluded) = (hosts("nodelist"), hosts("exclude"));
    let features = job.settings().labels.get("constraint");
    let features = features.and_then(|it| crate::submit::site::feature_condition(it)?.parse().ok());
    let gpus = ["gres", "gpus", "gpus-per-node"].map(|option| job.label(option, ""));
    let gpu_type = (gpus.iter()).find_map(|it| gpu_count(it.strip_prefix("gpu").unwrap_or(it))?.0);
    let may_use = |node: &ClusterNode| {
        let is_in = |hosts: &[String]| hosts.iter().any(|it| is_same_host(it, &node.name));
        let has_type = |name: &str| node.kind.items(GPU_TYPE).any(|it| it == name);
        (job.partition().split(',')).any(|name| node.partitions.iter().any(|it| it == name))
            && (named.is_empty() || is_in(&named))
            && !is_in(&excluded)
            && features.as_ref().is_none_or(|it| node.kind.meets(it))
            && (job.row.gpus == 0 || gpu_type.is_none_or(has_type))
    };
    (0..nodes.len()).filter(|it| may_use(nodes[*it])).collect()
}

/// The room that a job would take on each node that can hold a part of it.
fn needs(job: &JobRecord, mut own: Vec<usize>, all: &[NodeTimeline]) -> Vec<(usize, Amounts)> {
    let n_nodes = job.cluster().nodes.max(1);
    let even = amounts(job).map(|total| total.div_ceil(n_nodes.into()));
    let holds = |node: &usize| (0..3).all(|kind| all[*node].size[kind] >= even[kind]);
    let mut is_whole = job.settings().labels.contains_key("exclusive");
    if own.iter().filter(|it| holds(it)).count() >= n_nodes as usize {
        own.retain(holds);
    } else if n_nodes > 1 {
        // Only unequal parts fit, so it needs most of the largest nodes.
        own.sort_by_key(|node| std::cmp::Reverse((all[*node].size[2], all[*node].size[0])));
        own.truncate(n_nodes as usize);
        is_whole = true;
    }
    let need = |node: usize| if is_whole { all[node].size } else { even };
    own.into_iter().map(|node| (node, need(node))).collect()
}

/// The first time from `start` on at which `n` of these nodes have room, and those nodes.
fn find_room(
    (needs, n): (&[(usize, Amounts)], usize),
    (mut start, duration): (u64, u64),
    all: &[NodeTimeline],
) -> Option<(u64, Vec<(usize, Amounts)>)> {
    loop {
        let times = needs
            .iter()
            .map(|it| (all[it.0].earliest(start, duration, it.1), *it));
        let mut times = Vec::from_iter(times);
        times.sort_unstable();
        match times.get(n - 1)?.0 {
            NEVER => return None,
            at if at == times[0].0 => {
                return Some((at, times[..n].iter().map(|it| it.1).collect()));
            }
            at => start = at,
        }
    }
}

/// The estimates for the pending ones among all unfinished jobs.
pub(crate) fn estimate(jobs: &[JobRecord], nodes: &[Rc<ClusterNode>], now: u64) -> StartEstimates {
    let is_up = |it: &&ClusterNode| it.state.is_available() && it.state != NodeState::PoweredDown;
    let nodes = Vec::from_iter(nodes.iter().map(Rc::as_ref).filter(is_up));
    let mut all = timelines(&nodes, jobs, now);
    let causes = [
        WaitCause::Resources,
        WaitCause::Priority,
        WaitCause::StartTime,
    ];
    let waits =
        |it: &&JobRecord| it.row.phase() == JobPhase::Pending && causes.contains(&it.row.cause());
    let mut pending = Vec::from_iter(jobs.iter().filter(waits));
    pending.sort_by_key(|job| (-job.priority(), job.cluster().id));
    let mut estimates = StartEstimates::new();
    let turns = pending
        .into_iter()
        .flat_map(|job| job.row.indices.iter().map(move |it| (job, *it)));
    for (job, index) in turns.take(JOBS_MAX) {
        let duration = job.cluster().time_limit.map_or(NEVER, u64::from);
        let needs = needs(job, eligible(job, &nodes), &all);
        let request = (&needs[..], job.cluster().nodes.max(1) as usize);
        let from = job.row.start.unwrap_or(now).max(now);
        if let Some((start, chosen)) = find_room(request, (from, duration), &all) {
            for (node, need) in &chosen {
                all[*node]
                    .uses
                    .push((start, start.saturating_add(duration), *need));
            }
            let hosts = chosen.iter().map(|(node, _)| nodes[*node].name.clone());
            estimates.insert((job.cluster().id, index), (start, hosts.collect()));
        }
    }
    estimates
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_earliest_time_is_that_of_trying_every_second(
            uses in prop::collection::vec((0..20_u64, 1..10_u64, 0..4_u64), 0..6),
            (from, duration, cpus) in (0..20_u64, 1..10_u64, 1..6_u64),
        ) {
            let uses = Vec::from_iter(uses.into_iter().map(|(at, n, cpus)| (at, at + n, [cpus, 0, 0])));
            let used = |at: u64| uses.iter().filter(|it| (it.0..it.1).contains(&at)).map(|it| it.2[0]).sum::<u64>();
            let expected = (from..50).find(|start| (*start..start + duration).all(|at| used(at) + cpus <= 4));
            let timeline = NodeTimeline { size: [4, 0, 0], uses: uses.clone() };
            prop_assert_eq!(timeline.earliest(from, duration, [cpus, 0, 0]), expected.unwrap_or(NEVER));
        }
    }
}
