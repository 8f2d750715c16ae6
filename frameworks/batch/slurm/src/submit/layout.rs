//! Chooses the number and size of a job's nodes.
//!
//! The queue needs both at submission. A job gets the fewest nodes that some agents could hold, and
//! its tasks are spread evenly over them.

use std::collections::BTreeMap;

use allotment_batch::core::NODES_MAX;

use super::options::MEMORY;
use super::site::NodeKind;
use crate::args::Options;
use crate::{SlurmError, hostlist, values};

/// MiB for each core, if the cluster has no agent yet.
const FALLBACK_MEMORY: u64 = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MemoryRequest {
    /// An agent's memory divided by its cores.
    Proportional,
    All,
    PerNode(u64),
    PerCpu(u64),
    PerGpu(u64),
}

/// The options that decide the layout.
#[derive(Debug, Clone)]
pub(super) struct ResourceRequest {
    nodes: Option<(u32, u32)>,
    tasks: Option<u32>,
    pub(super) tasks_per_node: Option<u32>,
    tasks_per_gpu: Option<u32>,
    pub(super) cpus_per_task: Option<u32>,
    cpus_per_gpu: Option<u32>,
    cpus_min: u32,
    gpus: Option<u32>,
    gpus_per_node: Option<u32>,
    pub(super) gpus_per_task: Option<u32>,
    pub(super) gpu_type: Option<String>,
    /// For each node.
    pub(super) custom: BTreeMap<String, u64>,
    memory: MemoryRequest,
    overcommits: bool,
    is_exclusive: bool,
}

/// One node of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeSize {
    pub(super) tasks: u32,
    pub(super) cpus: u64,
    pub(super) memory: u64,
    pub(super) gpus: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobLayout {
    /// The largest first.
    pub(super) nodes: Vec<NodeSize>,
    pub(super) mem_per_cpu: Option<u64>,
    /// The cores of the agents that an exclusive job was sized for.
    pub(super) whole_node: Option<u64>,
    pub(super) warning: Option<String>,
}

/// The type and number of `[TYPE:]N`.
pub(crate) fn gpu_count(text: &str) -> Option<(Option<&str>, u32)> {
    let (kind, count) = text
        .rsplit_once(':')
        .map_or((None, text), |it| (Some(it.0), it.1));
    Some((
        kind,
        if count == "0" {
            0
        } else {
            values::count(count)?
        },
    ))
}

/// The hosts that an option lists, itself or in a file.
pub(crate) fn requested_hosts(options: &Options, name: &str) -> Result<Vec<String>, SlurmError> {
    let name = if name == "nodelist" && options.has("nodefile") {
        "nodefile"
    } else {
        name
    };
    let hosts = options.value(
        name,
        "a list such as n[1-3],m, or a file with one",
        |text| match name == "nodefile" || text.contains('/') {
            true => {
                hostlist::expand(&allotment_types::text::decode(&std::fs::read(text).ok()?).ok()?)
            }
            false => hostlist::expand(text),
        },
    );
    let (mut hosts, mut seen) = (
        hosts?.unwrap_or_default(),
        std::collections::BTreeSet::new(),
    );
    hosts.retain(|host| seen.insert(host.clone()));
    Ok(hosts)
}

/// The share of node `index` among `n` nodes.
const fn share(total: u32, n: u32, index: u32) -> u32 {
    total / n + if index < total % n { 1 } else { 0 }
}

impl ResourceRequest {
    pub(super) fn read(options: &Options, n_named_hosts: usize) -> Result<Self, SlurmError> {
        let mut gpu_type = None;
        let mut gpus = |name| {
            let parse = |text: &str| gpu_count(text).map(|(kind, n)| (kind.map(str::to_owned), n));
            let (kind, count) = options.value(name, "[TYPE:]NUMBER", parse)?.unzip();
            gpu_type = gpu_type.take().or_else(|| kind.flatten());
            Ok::<_, SlurmError>(count.filter(|count| *count > 0))
        };
        let size =
            |name| options.value(name, "a whole number with K, M, G or T", values::mebibytes);
        let memory = match options.last_of(&MEMORY) {
            None => MemoryRequest::Proportional,
            Some(name) => match (name, size(name)?.unwrap_or(0)) {
                (_, 0) => MemoryRequest::All,
                ("mem", size) => MemoryRequest::PerNode(size),
                ("mem-per-cpu", size) => MemoryRequest::PerCpu(size),
                (_, size) => MemoryRequest::PerGpu(size),
            },
        };
        let named = u32::try_from(n_named_hosts).ok().filter(|n| *n > 0);
        let nodes = options.value("nodes", "a number, or MIN-MAX", values::node_range)?;
        let mut request = Self {
            nodes: nodes.or_else(|| named.map(|n| (n, n))),
            tasks: match options.get("ntasks") {
                Some("0") => {
                    return Err(SlurmError::Rejected("--ntasks is 0; use 1 or more".into()));
                }
                _ => options.count("ntasks")?,
            },
            tasks_per_node: options.count("ntasks-per-node")?,
            tasks_per_gpu: options.count("ntasks-per-gpu")?,
            cpus_per_task: options.count("cpus-per-task")?,
            cpus_per_gpu: options.count("cpus-per-gpu")?,
            cpus_min: options.count("mincpus")?.unwrap_or(1),
            gpus: gpus("gpus")?,
            gpus_per_node: gpus("gpus-per-node")?,
            gpus_per_task: gpus("gpus-per-task")?,
            gpu_type,
            custom: BTreeMap::new(),
            memory,
            overcommits: options.has("overcommit"),
            is_exclusive: options.has("exclusive"),
        };
        for item in options
            .get("gres")
            .into_iter()
            .flat_map(|list| list.split(','))
        {
            request.add_gres(item.trim_start_matches("gres:").trim_start_matches("gres/"))?;
        }
        request.check(named)?;
        Ok(request)
    }

    /// Adds `NAME[:TYPE][:COUNT]`.
    fn add_gres(&mut self, item: &str) -> Result<(), SlurmError> {
        let (name, rest) = item.split_once(':').unwrap_or((item, "1"));
        match (name, gpu_count(rest).unwrap_or((Some(rest), 1))) {
            ("none" | "NONE", _) | (_, (_, 0)) => {}
            ("gpu", (kind, count)) => {
                self.gpus_per_node = Some(count);
                self.gpu_type = kind.map(str::to_owned).or_else(|| self.gpu_type.take());
            }
            (_, (None, count)) if !name.is_empty() => {
                self.custom.insert(name.into(), count.into());
            }
            _ => {
                return Err(SlurmError::Rejected(format!(
                    "Invalid generic resource (gres) specification {item:?}; use gpu[:TYPE]:N or NAME:N"
                )));
            }
        }
        Ok(())
    }

    fn check(&self, n_named: Option<u32>) -> Result<(), SlurmError> {
        let has_gpus = self
            .gpus
            .or(self.gpus_per_node)
            .or(self.gpus_per_task)
            .is_some();
        let needs_gpus = self.cpus_per_gpu.or(self.tasks_per_gpu).is_some()
            || matches!(self.memory, MemoryRequest::PerGpu(_));
        let (min, max) = self.nodes.unwrap_or((1, NODES_MAX));
        let problem = if needs_gpus && !has_gpus {
            "an amount for each GPU needs GPUs; add --gpus or --gres".to_owned()
        } else if min > NODES_MAX {
            format!("a job has at most {NODES_MAX} nodes, not {min}")
        } else if n_named.is_some_and(|n| n < min) {
            "--nodelist must name all nodes of the job; extend it, or lower --nodes".to_owned()
        } else if (self.tasks.zip(self.tasks_per_node))
            .is_some_and(|(n, each)| n.div_ceil(each) > max)
        {
            "--ntasks exceeds --nodes times --ntasks-per-node; change one of them".to_owned()
        } else {
            return Ok(());
        };
        Err(SlurmError::Rejected(problem))
    }

    pub(super) fn has_task_count(&self) -> bool {
        let by_gpus = self
            .tasks_per_gpu
            .or_else(|| self.gpus.and(self.gpus_per_task));
        self.tasks.or(self.tasks_per_node).or(by_gpus).is_some()
    }

    fn n_tasks(&self, n_nodes: u32) -> u32 {
        let gpus = self
            .gpus
            .or_else(|| Some(self.gpus_per_node?.saturating_mul(n_nodes)));
        let tasks = self
            .tasks
            .or_else(|| Some(self.tasks_per_node?.saturating_mul(n_nodes)));
        let tasks = tasks.or_else(|| Some(gpus?.saturating_mul(self.tasks_per_gpu?)));
        tasks
            .or_else(|| Some(self.gpus? / self.gpus_per_task?))
            .unwrap_or(0)
            .max(n_nodes)
    }

    /// Node `index` of `n`. `per_cpu` is the proportional memory, and `whole` the kind that it fills.
    fn node(&self, (n, index): (u32, u32), per_cpu: u64, whole: Option<&NodeKind>) -> NodeSize {
        let tasks = share(self.n_tasks(n), n, index);
        let gpus = (self.gpus_per_task.map(|each| each.saturating_mul(tasks)))
            .or(self.gpus_per_node)
            .unwrap_or_else(|| share(self.gpus.unwrap_or(0), n, index));
        let busy = if self.overcommits {
            1
        } else {
            u64::from(tasks)
        };
        let cpus = (busy * u64::from(self.cpus_per_task.unwrap_or(1)))
            .max(u64::from(gpus) * u64::from(self.cpus_per_gpu.unwrap_or(0)))
            .max(self.cpus_min.into());
        let all = |name| {
            whole
                .filter(|_| self.is_exclusive)
                .map_or(0, |it| it.amount(name))
        };
        let cpus = cpus.max(all("cpus"));
        let gpus = gpus.max(u32::try_from(all("gpus")).unwrap_or(0));
        let memory = match self.memory {
            MemoryRequest::Proportional => per_cpu.saturating_mul(cpus),
            MemoryRequest::All => whole.map_or(1, |kind| kind.amount("mem")),
            MemoryRequest::PerNode(size) => size,
            MemoryRequest::PerCpu(size) => size.saturating_mul(cpus),
            MemoryRequest::PerGpu(size) => size.saturating_mul(gpus.max(1).into()),
        };
        NodeSize {
            tasks,
            cpus,
            memory,
            gpus,
        }
    }

    /// The first resource of which a kind has less than a node needs, and that need.
    fn shortfall(&self, node: NodeSize, kind: &NodeKind) -> Option<(&str, u64)> {
        let built_in = [
            ("cpus", node.cpus),
            ("mem", node.memory),
            ("gpus", node.gpus.into()),
        ];
        let custom = self
            .custom
            .iter()
            .map(|(name, amount)| (name.as_str(), *amount));
        (built_in.into_iter().chain(custom)).find(|(name, amount)| kind.amount(name) < *amount)
    }

    /// The least and the most nodes, and a warning if fewer than were requested.
    fn node_range(&self) -> (u32, u32, Option<String>) {
        let least = self
            .tasks
            .zip(self.tasks_per_node)
            .map(|(n, each)| n.div_ceil(each));
        let divisible = self
            .tasks
            .or(self.gpus)
            .filter(|_| self.tasks_per_node.is_none());
        let (min, max) = self
            .nodes
            .unwrap_or_else(|| (1, least.or(divisible).unwrap_or(1)));
        let (min, max) = (
            min.max(least.unwrap_or(1)).min(NODES_MAX),
            max.min(NODES_MAX),
        );
        match self.tasks {
            Some(n) if n < min => {
                let text = format!("can't run {n} processes on {min} nodes, setting nnodes to {n}");
                (n, n, Some(text))
            }
            tasks => (min, max.min(tasks.unwrap_or(max)).max(min), None),
        }
    }

    /// The layout on these kinds of agents. There may be none yet.
    pub(super) fn lay_out(&self, kinds: &[NodeKind]) -> Result<JobLayout, SlurmError> {
        let (min, max, mut warning) = self.node_range();
        let fills = self.is_exclusive || self.memory == MemoryRequest::All;
        let fitting = |n: u32| {
            let fits = |kind: &&NodeKind| {
                let node = self.node((n, 0), 0, Some(kind).filter(|_| fills).copied());
                self.shortfall(node, kind).is_none()
            };
            Vec::from_iter(kinds.iter().filter(fits))
        };
        let count = |kinds: &[&NodeKind]| {
            let each = kinds
                .iter()
                .map(|it| Some(it.hosts.len()).filter(|n| *n > 0));
            each.sum::<Option<usize>>().unwrap_or(usize::MAX)
        };
        let enough = (min..=max).find(|n| count(&fitting(*n)) >= *n as usize);
        let n = enough.or_else(|| (min..=max).find(|n| !fitting(*n).is_empty()));
        if n.is_none() && (fills || !kinds.is_empty()) {
            return Err(self.too_large(max, kinds));
        }
        let (n, mut fitting) = n.map_or((min, Vec::new()), |n| (n, fitting(n)));
        if enough.is_none() {
            let found = count(&fitting);
            warning = Some(format!(
                "the job needs {n} agent(s), and waits because {found} can run it"
            ));
        }
        fitting.sort_by_key(|kind| (kind.amount("cpus"), kind.amount("mem")));
        let mut sizes = fitting.chunk_by(|a, b| a.amount("cpus") == b.amount("cpus"));
        let common = sizes
            .find(|same| count(same) >= n as usize)
            .unwrap_or(&fitting);
        let whole = common.first().copied().filter(|_| fills);
        let ratios = fitting
            .iter()
            .filter_map(|it| it.amount("mem").checked_div(it.amount("cpus")));
        let per_cpu = ratios.min().unwrap_or(FALLBACK_MEMORY).max(1);
        Ok(JobLayout {
            nodes: (0..n)
                .map(|index| self.node((n, index), per_cpu, whole))
                .collect(),
            mem_per_cpu: match self.memory {
                MemoryRequest::Proportional => Some(per_cpu),
                MemoryRequest::PerCpu(size) => Some(size),
                _ => None,
            },
            whole_node: whole
                .filter(|_| self.is_exclusive)
                .map(|kind| kind.amount("cpus")),
            warning,
        })
    }

    fn too_large(&self, n_nodes: u32, kinds: &[NodeKind]) -> SlurmError {
        let node = self.node((n_nodes, 0), 0, None);
        let largest = |name: &str| {
            kinds
                .iter()
                .map(|kind| kind.amount(name))
                .max()
                .unwrap_or(0)
        };
        let mut shortfalls = kinds.iter().filter_map(|kind| self.shortfall(node, kind));
        let detail = match shortfalls.find(|(name, amount)| largest(name) < *amount) {
            Some((name, amount)) => {
                format!(
                    "a node needs {name}:{amount}, and the largest agent has {}",
                    largest(name)
                )
            }
            None => "no agent has all of the requested resources".to_owned(),
        };
        SlurmError::Rejected(format!(
            "Requested node configuration is not available: {detail}; see `sinfo -Nl`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(n_hosts: usize, cpus: u64, mem: u64, gpus: u64) -> NodeKind {
        let amounts = [("cpus", cpus), ("mem", mem), ("gpus", gpus)];
        NodeKind {
            hosts: vec!["n".to_owned(); n_hosts],
            resources: amounts
                .map(|(name, amount)| (name.to_owned(), amount))
                .into(),
            ..NodeKind::default()
        }
    }

    /// Tasks, cores, memory and GPUs of each node.
    fn lay_out(line: &str, kinds: &[NodeKind]) -> Result<String, SlurmError> {
        let options = crate::submit::options::parse("sbatch", line.split(' ').map(Into::into))?;
        let layout = ResourceRequest::read(&options, 0)?.lay_out(kinds)?;
        let nodes = layout.nodes.iter();
        let nodes = nodes.map(|it| format!("{}/{}/{}/{}", it.tasks, it.cpus, it.memory, it.gpus));
        Ok(Vec::from_iter(nodes.chain(layout.warning.map(|_| "!".to_owned()))).join(" "))
    }

    #[test]
    fn a_job_gets_the_fewest_nodes_that_fit() {
        let kinds = [kind(3, 4, 4000, 0), kind(2, 8, 16000, 2)];
        for (line, expected) in [
            ("-n1", "1/1/1000/0"),
            ("-n6", "6/6/12000/0"),
            ("-n9 --mem-per-cpu=10", "5/5/50/0 4/4/40/0"),
            ("-n18 --mem=1", "4/4/1/0 4/4/1/0 4/4/1/0 3/3/1/0 3/3/1/0"),
            (
                "-N2 --ntasks-per-node=2 -c2 --mem=1G",
                "2/4/1024/0 2/4/1024/0",
            ),
            ("-N3 -n2 --mem=1", "1/1/1/0 1/1/1/0 !"),
            (
                "--gpus=3 --mem-per-gpu=5 --cpus-per-gpu=2",
                "1/4/10/2 1/2/5/1",
            ),
            ("-n2 --gpus-per-task=1", "2/2/4000/2"),
            ("--exclusive --mem=0", "1/4/4000/0"),
            ("--exclusive --gres=gpu", "1/8/16000/2"),
            ("-n3 -c8 --mem=1", "1/8/1/0 1/8/1/0 1/8/1/0 !"),
            ("-n50 -O --mem=1", "50/1/1/0"),
        ] {
            assert_eq!(lay_out(line, &kinds).unwrap(), expected, "{line}");
        }
        for line in [
            "-c9",
            "--mem=1T",
            "--gres=gpu:3",
            "--gres=fpga",
            "--cpus-per-gpu=1",
            "-N513",
        ] {
            assert!(lay_out(line, &kinds).is_err(), "{line}");
        }
    }

    #[test]
    fn a_pool_has_any_number_of_nodes_and_an_empty_cluster_takes_any_job() {
        assert_eq!(
            lay_out("-n4", &[kind(0, 2, 200, 0)]).unwrap(),
            "2/2/200/0 2/2/200/0"
        );
        assert_eq!(lay_out("-c64", &[]).unwrap(), "1/64/32768/0 !");
    }
}
