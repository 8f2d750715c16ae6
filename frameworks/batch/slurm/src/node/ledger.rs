//! Divides a job's cores and GPUs among its steps. It is pure.
//!
//! A step takes only what it asks for, as with Slurm's `--exact`.

use std::collections::BTreeMap;

use allotment_batch::internal::job_options::nodes::{TASKS_PER_NODE_MAX, spread};
use allotment_batch::internal::job_options::slurm::NodeLaunch;
use serde::{Deserialize, Serialize};

use crate::hostlist::is_same_host;

/// The options of `srun` that decide where its tasks run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StepRequest {
    pub(crate) tasks: Option<u32>,
    pub(crate) nodes: Option<(u32, u32)>,
    pub(crate) tasks_per_node: Option<u32>,
    pub(crate) cpus_per_task: Option<u32>,
    pub(crate) gpus: Option<u32>,
    pub(crate) gpus_per_node: Option<u32>,
    pub(crate) gpus_per_task: Option<u32>,
    /// `--gres=none`.
    pub(crate) has_no_gpus: bool,
    pub(crate) hosts: Vec<String>,
    pub(crate) excluded: Vec<String>,
    /// The first node to use.
    pub(crate) relative: usize,
    pub(crate) overcommits: bool,
    /// It neither waits for resources nor takes them.
    pub(crate) overlaps: bool,
    pub(crate) is_cyclic: bool,
    /// The job ends with this step.
    pub(crate) owns_job: bool,
    pub(crate) name: String,
}

/// A step's part of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepNode {
    /// The node's number within the job.
    pub(crate) node: usize,
    pub(crate) ranks: Vec<u32>,
    pub(super) cpus: u32,
    /// By position among the node's GPUs. Empty if the step asks for none, and so sees all.
    pub(crate) gpus: Vec<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepPlan {
    pub(crate) id: u32,
    pub(crate) nodes: Vec<StepNode>,
    pub(crate) gpus_per_task: Option<u32>,
    #[serde(default)]
    pub(crate) has_no_gpus: bool,
}

impl StepPlan {
    pub(crate) fn n_tasks(&self) -> u32 {
        u32::try_from(self.nodes.iter().map(|it| it.ranks.len()).sum::<usize>()).unwrap_or(u32::MAX)
    }
}

/// Why a job can never hold a step. The texts are Slurm's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StepRefusal {
    #[error("Only allocated {allocated} nodes asked for {asked}")]
    Nodes { allocated: usize, asked: u32 },
    #[error("Requested node configuration is not available")]
    Hosts,
    #[error("More processors requested than permitted")]
    Cpus,
    #[error("Invalid generic resource (gres) specification")]
    Gpus,
}

#[derive(Debug, Clone)]
struct FreeResources {
    cpus: u32,
    gpus: Vec<u32>,
}

#[derive(Debug)]
pub(crate) struct StepLedger {
    launch: NodeLaunch,
    total: Vec<FreeResources>,
    free: Vec<FreeResources>,
    taken: BTreeMap<u32, Vec<StepNode>>,
    next_id: u32,
}

impl StepLedger {
    pub(crate) fn new(launch: NodeLaunch) -> Self {
        let total = Vec::from_iter(launch.nodes.iter().map(|node| FreeResources {
            cpus: node.cpus,
            gpus: (0..node.gpus).collect(),
        }));
        Self {
            launch,
            free: total.clone(),
            total,
            taken: BTreeMap::new(),
            next_id: 0,
        }
    }

    /// Starts a step. `None` if it must wait for others to end.
    pub(crate) fn start(&mut self, request: &StepRequest) -> Result<Option<StepPlan>, StepRefusal> {
        let mut request = self.with_job_defaults(request);
        if request.cpus_per_task.is_none() {
            // The job's value applies only while it leaves room for the tasks.
            request.cpus_per_task = self.launch.job.cpus_per_task;
            if self.place(&request, &self.total).is_err() {
                request.cpus_per_task = None;
            }
        }
        let mut nodes = self.place(&request, &self.total)?;
        if !request.overlaps {
            let Ok(now) = self.place(&request, &self.free) else {
                return Ok(None);
            };
            nodes = now;
            for part in &nodes {
                let free = &mut self.free[part.node];
                free.cpus -= part.cpus;
                free.gpus.retain(|gpu| !part.gpus.contains(gpu));
            }
            self.taken.insert(self.next_id, nodes.clone());
        }
        self.next_id += 1;
        Ok(Some(StepPlan {
            id: self.next_id - 1,
            nodes,
            gpus_per_task: request.gpus_per_task,
            has_no_gpus: request.has_no_gpus,
        }))
    }

    pub(crate) fn end(&mut self, step: u32) {
        for part in self.taken.remove(&step).unwrap_or_default() {
            let free = &mut self.free[part.node];
            free.cpus += part.cpus;
            free.gpus.extend(part.gpus);
            free.gpus.sort_unstable();
        }
    }

    fn with_job_defaults(&self, request: &StepRequest) -> StepRequest {
        let job = &self.launch.job;
        let names_gpus = request.gpus.or(request.gpus_per_node).is_some() || request.has_no_gpus;
        StepRequest {
            overcommits: request.overcommits || job.labels.contains_key("overcommit"),
            gpus_per_task: request
                .gpus_per_task
                .or_else(|| job.gpus_per_task.filter(|_| !names_gpus)),
            ..request.clone()
        }
    }

    /// The nodes that a step may use.
    fn candidates(&self, request: &StepRequest) -> Result<Vec<usize>, StepRefusal> {
        let nodes = &self.launch.nodes;
        let is_in = |hosts: &[String], node: &usize| {
            hosts
                .iter()
                .any(|host| is_same_host(host, &nodes[*node].name))
        };
        let is_known = |host: &String| nodes.iter().any(|node| is_same_host(host, &node.name));
        let allowed = (request.relative..nodes.len()).filter(|it| !is_in(&request.excluded, it));
        let (mut named, others): (Vec<_>, Vec<_>) =
            allowed.partition(|it| is_in(&request.hosts, it));
        let (asked, _) = request.nodes.unwrap_or((1, 1));
        if named.is_empty() || named.len() < asked as usize {
            named.extend(others);
        }
        match nodes.len() {
            allocated if allocated < asked as usize => Err(StepRefusal::Nodes { allocated, asked }),
            _ if named.len() < asked as usize || !request.hosts.iter().all(is_known) => {
                Err(StepRefusal::Hosts)
            }
            _ => Ok(named),
        }
    }

    fn place(
        &self,
        request: &StepRequest,
        free: &[FreeResources],
    ) -> Result<Vec<StepNode>, StepRefusal> {
        let candidates = self.candidates(request)?;
        let n_all = u32::try_from(candidates.len()).unwrap_or(u32::MAX);
        let filled = request
            .tasks
            .zip(request.tasks_per_node)
            .map(|(n, each)| n.div_ceil(each));
        let (min, max) = request.nodes.unwrap_or_else(|| match request.tasks {
            // Slurm spreads the tasks over all nodes.
            Some(_) if request.hosts.is_empty() => (1, filled.unwrap_or(n_all)),
            _ => (n_all, n_all),
        });
        let limit = request.tasks.unwrap_or(u32::MAX).min(n_all);
        let (min, max) = (min.min(limit) as usize, max.min(limit) as usize);
        let cpus_each = request.cpus_per_task.unwrap_or(1);
        let gpus_of_node = request
            .gpus_per_node
            .unwrap_or_else(|| request.gpus.is_some().into());
        let by_gpus =
            |node: usize| match (u32::try_from(free[node].gpus.len()), request.gpus_per_task) {
                (Ok(n), _) if n < gpus_of_node => 0,
                (Ok(n), Some(each)) => n / each,
                _ => u32::MAX,
            };
        let room = |node: usize| {
            let by_cpus = match free[node].cpus {
                1.. if request.overcommits => u32::MAX,
                cpus => cpus / cpus_each,
            };
            let limit = request
                .tasks_per_node
                .unwrap_or(u32::MAX)
                .min(TASKS_PER_NODE_MAX);
            by_cpus.min(by_gpus(node)).min(limit)
        };
        let refusal = match candidates.iter().filter(|node| by_gpus(**node) > 0).count() {
            n if n < min => StepRefusal::Gpus,
            _ => StepRefusal::Cpus,
        };
        let mut usable = Vec::from_iter(candidates.into_iter().filter(|node| room(*node) > 0));
        let sum = |nodes: &[usize]| nodes.iter().take(max).map(|node| room(*node)).sum::<u32>();
        let n_gpus = |node: &usize| u32::try_from(free[*node].gpus.len()).unwrap_or(u32::MAX);
        let divided = request
            .gpus
            .filter(|_| request.gpus_per_node.or(request.gpus_per_task).is_none());
        let lacks_gpus = |nodes: &[usize]| divided > Some(nodes.iter().take(max).map(n_gpus).sum());
        if lacks_gpus(&usable) {
            usable.sort_by_key(|node| std::cmp::Reverse(n_gpus(node)));
        } else if sum(&usable) < self.n_tasks(request, &usable[..max.min(usable.len())]) {
            usable.sort_by_key(|node| std::cmp::Reverse(room(*node)));
        }
        usable.truncate(max);
        usable.sort_unstable();
        let n_tasks = self.n_tasks(request, &usable);
        if usable.len() < min || sum(&usable) < n_tasks {
            return Err(refusal);
        }
        if lacks_gpus(&usable) {
            return Err(StepRefusal::Gpus);
        }
        let shares = spread(
            divided.unwrap_or(0),
            &Vec::from_iter(usable.iter().map(n_gpus)),
        );
        let rooms = Vec::from_iter(usable.iter().map(|node| room(*node)));
        let ranks = distribute(n_tasks, &rooms, request.is_cyclic);
        let parts = usable
            .into_iter()
            .zip(ranks)
            .zip(shares)
            .map(|((node, ranks), share)| {
                let n = u32::try_from(ranks.len()).unwrap_or(u32::MAX);
                let n_gpus = request
                    .gpus_per_task
                    .map_or_else(|| gpus_of_node.max(share), |each| each * n);
                StepNode {
                    node,
                    ranks,
                    cpus: n.saturating_mul(cpus_each).min(free[node].cpus),
                    gpus: free[node]
                        .gpus
                        .iter()
                        .copied()
                        .take(n_gpus as usize)
                        .collect(),
                }
            });
        Ok(parts.collect())
    }

    /// The number of tasks of a step on these nodes.
    fn n_tasks(&self, request: &StepRequest, nodes: &[usize]) -> u32 {
        let of_job = |node: &usize| {
            self.launch
                .job
                .tasks_per_node
                .get(*node)
                .copied()
                .unwrap_or(1)
        };
        let each = |node: &usize| request.tasks_per_node.unwrap_or_else(|| of_job(node));
        request
            .tasks
            .unwrap_or_else(|| nodes.iter().map(each).fold(0, u32::saturating_add))
    }
}

/// The ranks of each node. The nodes get equal numbers, as far as they have room.
fn distribute(n_tasks: u32, rooms: &[u32], is_cyclic: bool) -> Vec<Vec<u32>> {
    let rounds = 0..rooms.iter().copied().max().unwrap_or(0);
    let turns = rounds.flat_map(|round| (0..rooms.len()).filter(move |node| rooms[*node] > round));
    let mut nodes = Vec::from_iter(turns.take(n_tasks as usize));
    if !is_cyclic {
        nodes.sort_unstable();
    }
    let mut ranks = vec![Vec::new(); rooms.len()];
    nodes
        .into_iter()
        .zip(0..)
        .for_each(|(node, rank)| ranks[node].push(rank));
    ranks
}

#[cfg(test)]
mod tests {
    use allotment_batch::internal::job_options::slurm::AllocatedNode;

    use super::*;

    /// Nodes `n0` with four cores and two GPUs, and `n1` with two cores.
    fn ledger() -> StepLedger {
        let node = |name: &str, cpus, gpus| AllocatedNode {
            name: name.to_owned(),
            cpus,
            gpus,
            ..AllocatedNode::default()
        };
        let mut launch = NodeLaunch {
            nodes: vec![node("n0", 4, 2), node("n1.example", 2, 0)],
            ..NodeLaunch::default()
        };
        launch.job.tasks_per_node = vec![4, 2];
        StepLedger::new(launch)
    }

    fn start(ledger: &mut StepLedger, line: &str) -> Result<String, StepRefusal> {
        let words = line.split_whitespace().map(Into::into);
        let options = crate::submit::options::parse("srun", words).unwrap();
        let plan = ledger.start(&crate::step::request(&options).unwrap())?;
        let parts = plan.iter().flat_map(|plan| &plan.nodes);
        let parts = parts.map(|it| format!("n{}{:?}{:?}", it.node, it.ranks, it.gpus));
        Ok(Vec::from_iter(parts)
            .join(" ")
            .replace("[]", "")
            .replace(", ", ","))
    }

    #[test]
    fn tasks_are_distributed_as_by_slurm() {
        for (line, expected) in [
            ("", "n0[0,1,2,3] n1[4,5]"),
            ("-n4", "n0[0,1] n1[2,3]"),
            ("-m cyclic", "n0[0,2,4,5] n1[1,3]"),
            ("-n1 -r1", "n1[0]"),
            ("--ntasks-per-node=1 -w n1", "n1[0]"),
            ("-n2 -c2 -N1 -x n1", "n0[0,1]"),
            ("-O -n7", "n0[0,1,2,3] n1[4,5,6]"),
            ("-n2 --gpus-per-task=1", "n0[0,1][0,1]"),
        ] {
            assert_eq!(start(&mut ledger(), line).unwrap(), expected, "{line}");
        }
        assert_eq!(start(&mut ledger(), "-n7"), Err(StepRefusal::Cpus));
        assert_eq!(start(&mut ledger(), "-w n9"), Err(StepRefusal::Hosts));
        assert_eq!(
            start(&mut ledger(), "-n1 --gres=gpu:3"),
            Err(StepRefusal::Gpus)
        );
        assert!(matches!(
            start(&mut ledger(), "-N3"),
            Err(StepRefusal::Nodes { .. })
        ));
    }

    #[test]
    fn a_step_waits_for_the_cores_and_gpus_of_others() {
        let mut ledger = ledger();
        let mut start = |line| start(&mut ledger, line).unwrap();
        assert_eq!(start("-n1 --gres=gpu:1"), "n0[0][0]");
        assert_eq!(start("-n1 --gres=gpu:1"), "n0[0][1]");
        assert_eq!(start("-n1 --gres=gpu:1"), "");
        assert_eq!(start("-n5"), "");
        assert_eq!(start("-n5 --overlap"), "n0[0,1,2] n1[3,4]");
        ledger.end(0);
        assert_eq!(self::start(&mut ledger, "-n1 -G1").unwrap(), "n0[0][0]");
    }
}
