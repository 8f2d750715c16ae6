//! Reads the options that decide a job's nodes, and checks them against the cluster's agents.
//!
//! A job that fits one agent has that size. The queue sizes the nodes of any other when it starts.

use std::collections::BTreeMap;

use allotment_batch::internal::core::NODES_MAX;
use allotment_batch::internal::job_options::nodes::{
    MemoryRequest, NodeAmounts, NodeMachine, NodeRequest, PlacedNode,
};
use allotment_types::Fixed;

use super::options::MEMORY;
use super::site::NodeKind;
use crate::args::Options;
use crate::{SlurmError, hostlist, values};

/// MiB for each core, if the cluster has no agent yet.
const FALLBACK_MEMORY: u64 = 512;
/// The attribute with the number of shards in each GPU of an agent.
const SHARDS_PER_GPU: &str = "shards_per_gpu";
const SHARDS_DEFAULT: u64 = 8;
/// `mps` counts per cent.
const MPS_PER_GPU: u64 = 100;

/// The options that decide the layout.
#[derive(Debug, Clone)]
pub(super) struct ResourceRequest {
    /// Its range of nodes is set by [`Self::lay_out`].
    pub(super) nodes: NodeRequest,
    /// `--nodes`, or the number of named hosts.
    range: Option<(u32, u32)>,
    /// Each core gets an agent's memory divided by its cores.
    has_default_memory: bool,
    pub(super) gpu_type: Option<String>,
    pub(super) gpu_fraction: Option<Fixed>,
    /// For each node.
    pub(super) custom: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobLayout {
    /// On empty agents, the largest first.
    pub(super) nodes: Vec<PlacedNode>,
    /// Set if the queue may choose others.
    pub(super) at_start: Option<NodeRequest>,
    pub(super) mem_per_cpu: Option<u64>,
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

fn machine(kind: &NodeKind) -> NodeMachine {
    let gpus = u32::try_from(kind.amount("gpus")).unwrap_or(u32::MAX);
    let total = NodeAmounts::new(kind.amount("cpus"), kind.amount("mem"), gpus);
    NodeMachine::new(total, total)
}

/// The empty machines of these kinds, at most `max` of each. A pool has that many.
fn machines(kinds: &[&NodeKind], max: u32, count: fn(&NodeKind) -> usize) -> Vec<NodeMachine> {
    let copies = |kind: &NodeKind| {
        Some(count(kind))
            .filter(|n| *n > 0)
            .unwrap_or(usize::MAX)
            .min(max as usize)
    };
    kinds
        .iter()
        .flat_map(|kind| std::iter::repeat_n(machine(kind), copies(kind)))
        .collect()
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
        let mut nodes = NodeRequest::default();
        nodes.is_exclusive = options.has("exclusive");
        nodes.memory = match options.last_of(&MEMORY) {
            None if nodes.is_exclusive => MemoryRequest::All,
            None => MemoryRequest::PerCpu(0),
            Some(name) => match (name, size(name)?.unwrap_or(0)) {
                (_, 0) => MemoryRequest::All,
                ("mem", size) => MemoryRequest::PerNode(size),
                ("mem-per-cpu", size) => MemoryRequest::PerCpu(size),
                (_, size) => MemoryRequest::PerGpu(size),
            },
        };
        if options.get("ntasks") == Some("0") {
            return Err(SlurmError::Rejected("--ntasks is 0; use 1 or more".into()));
        }
        nodes.tasks = options.count("ntasks")?;
        nodes.tasks_per_node = options.count("ntasks-per-node")?;
        nodes.tasks_per_gpu = options.count("ntasks-per-gpu")?;
        nodes.cpus_per_task = options.count("cpus-per-task")?;
        nodes.cpus_per_gpu = options.count("cpus-per-gpu")?;
        nodes.cpus_min = options.count("mincpus")?;
        nodes.gpus = gpus("gpus")?;
        nodes.gpus_per_node = gpus("gpus-per-node")?;
        nodes.gpus_per_task = gpus("gpus-per-task")?;
        nodes.overcommits = options.has("overcommit");
        let named = u32::try_from(n_named_hosts).ok().filter(|n| *n > 0);
        let range = options.value("nodes", "a number, or MIN-MAX", values::node_range)?;
        let mut request = Self {
            nodes,
            range: range.or_else(|| named.map(|n| (n, n))),
            has_default_memory: options.last_of(&MEMORY).is_none(),
            gpu_type,
            gpu_fraction: None,
            custom: BTreeMap::new(),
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
                self.nodes.gpus_per_node = Some(count);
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

    /// Turns `shard` or `mps` into a fraction of a GPU, unless an agent has a resource of that name.
    pub(super) fn read_gpu_fraction(&mut self, kinds: &[NodeKind]) -> Result<(), SlurmError> {
        let declared = kinds
            .iter()
            .filter_map(|it| it.attributes.get(SHARDS_PER_GPU)?.parse::<u64>().ok());
        let shards = declared.filter(|n| *n > 0).min().unwrap_or(SHARDS_DEFAULT);
        for (name, per_gpu) in [("shard", shards), ("mps", MPS_PER_GPU)] {
            let is_custom = kinds.iter().any(|kind| kind.amount(name) > 0);
            let Some(count) = self.custom.get(name).copied().filter(|_| !is_custom) else {
                continue;
            };
            if count > per_gpu || self.has_gpus() {
                return Err(SlurmError::Rejected(format!(
                    "Invalid generic resource (gres) specification {name}:{count}; request at most \
                     {per_gpu}, which is one GPU, and no other GPUs"
                )));
            }
            self.custom.remove(name);
            self.nodes.gpus_per_node = Some(1);
            self.gpu_fraction = Some(Fixed::from_thousandths((count * 1000 / per_gpu).max(1)));
        }
        Ok(())
    }

    fn has_gpus(&self) -> bool {
        let nodes = &self.nodes;
        nodes
            .gpus
            .or(nodes.gpus_per_node)
            .or(nodes.gpus_per_task)
            .is_some()
    }

    fn check(&self, n_named: Option<u32>) -> Result<(), SlurmError> {
        let (nodes, has_gpus) = (&self.nodes, self.has_gpus());
        let needs_gpus = nodes.cpus_per_gpu.or(nodes.tasks_per_gpu).is_some()
            || matches!(nodes.memory, MemoryRequest::PerGpu(_));
        let (min, max) = self.range.unwrap_or((1, NODES_MAX));
        let problem = if needs_gpus && !has_gpus {
            "an amount for each GPU needs GPUs; add --gpus or --gres".to_owned()
        } else if min > NODES_MAX {
            format!("a job has at most {NODES_MAX} nodes, not {min}")
        } else if n_named.is_some_and(|n| n < min) {
            "--nodelist must name all nodes of the job; extend it, or lower --nodes".to_owned()
        } else if (nodes.tasks.zip(nodes.tasks_per_node))
            .is_some_and(|(n, each)| n.div_ceil(each) > max)
        {
            "--ntasks exceeds --nodes times --ntasks-per-node; change one of them".to_owned()
        } else {
            return Ok(());
        };
        Err(SlurmError::Rejected(problem))
    }

    pub(super) fn has_task_count(&self) -> bool {
        let nodes = &self.nodes;
        nodes
            .fixed_tasks()
            .or(nodes.tasks_per_node)
            .or(nodes.tasks_per_gpu)
            .is_some()
    }

    /// The first resource of which a kind has less than a node needs, and that need.
    fn shortfall(&self, node: NodeAmounts, kind: &NodeKind) -> Option<(&str, u64)> {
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
        let (nodes, tasks) = (&self.nodes, self.nodes.fixed_tasks());
        let filled = |all: Option<u32>, each: Option<u32>| Some(all?.div_ceil(each?));
        let least =
            filled(tasks, nodes.tasks_per_node).max(filled(nodes.gpus, nodes.gpus_per_node));
        let divisible = tasks.into_iter().chain(nodes.gpus).min();
        let (min, max) = self
            .range
            .unwrap_or_else(|| (1, least.or(divisible).unwrap_or(1)));
        let (min, max) = (
            min.max(least.unwrap_or(1)).min(NODES_MAX),
            max.min(NODES_MAX),
        );
        match tasks {
            Some(n) if n < min => {
                let text = format!("can't run {n} processes on {min} nodes, setting nnodes to {n}");
                (n, n, Some(text))
            }
            _ => (min, max.min(divisible.unwrap_or(max)).max(min), None),
        }
    }

    /// The layout on these kinds of agents. There may be none yet.
    pub(super) fn lay_out(&self, kinds: &[NodeKind]) -> Result<JobLayout, SlurmError> {
        let (min, max, mut warning) = self.node_range();
        let mut request = self.nodes.clone();
        request.nodes = (min, max);
        let has_custom = |kind: &&NodeKind| self.shortfall(NodeAmounts::default(), kind).is_none();
        let mut usable = Vec::from_iter(kinds.iter().filter(has_custom));
        let is_range = self.range.is_some() && min < max;
        if min == 1 && !is_range && !request.fills_machines() {
            let mut single = request.clone();
            single.nodes = (1, 1);
            let holds = |kind: &&NodeKind| single.lay_out(&[machine(kind)]).is_some();
            if usable.iter().any(holds) {
                usable.retain(holds);
                request = single;
            }
        }
        usable.retain(|kind| request.can_use(machine(kind)));
        let ratios = usable
            .iter()
            .filter_map(|it| it.amount("mem").checked_div(it.amount("cpus")));
        let per_cpu = ratios.min().unwrap_or(FALLBACK_MEMORY).max(1);
        if request.memory == MemoryRequest::PerCpu(0) {
            request.memory = MemoryRequest::PerCpu(per_cpu);
        }
        let existing = machines(&usable, max, |kind| kind.hosts.len());
        let mut nodes = request.lay_out(&existing);
        if nodes.is_none() {
            let mut more = machines(&usable, max, |_| 0);
            if kinds.is_empty() && !request.fills_machines() {
                let any = NodeAmounts::new(u64::MAX, u64::MAX, u32::MAX);
                more = vec![NodeMachine::new(any, any); max as usize];
            }
            nodes = request.lay_out(&more);
            let first = nodes
                .iter()
                .flatten()
                .map(|node| node.size)
                .max()
                .unwrap_or_default();
            let found = existing.iter().filter(|it| it.total.holds(first)).count();
            let n = nodes.as_ref().map_or(0, Vec::len);
            warning = Some(format!(
                "the job needs {n} agent(s), and waits because {found} can run it"
            ));
        }
        let mut nodes = nodes.ok_or_else(|| self.too_large(request.even_size(max), kinds))?;
        nodes.sort_by_key(|node| std::cmp::Reverse((node.size, node.tasks)));
        let mem_per_cpu = match request.memory {
            MemoryRequest::PerCpu(size) => Some(size),
            _ => self.has_default_memory.then_some(per_cpu),
        };
        request.prefers_most = is_range;
        let is_open = nodes.len() > 1 || is_range || request.fills_machines();
        Ok(JobLayout {
            nodes,
            at_start: is_open.then_some(request),
            mem_per_cpu,
            warning,
        })
    }

    fn too_large(&self, node: NodeAmounts, kinds: &[NodeKind]) -> SlurmError {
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
        let nodes = nodes.map(|it| {
            format!(
                "{}/{}/{}/{}",
                it.tasks, it.size.cpus, it.size.memory, it.size.gpus
            )
        });
        Ok(Vec::from_iter(nodes.chain(layout.warning.map(|_| "!".to_owned()))).join(" "))
    }

    #[test]
    fn a_job_gets_the_fewest_nodes_that_fit() {
        let kinds = [kind(3, 4, 4000, 0), kind(2, 8, 16000, 2)];
        for (line, expected) in [
            ("-n1", "1/1/1000/0"),
            ("-n6", "6/6/12000/0"),
            ("-n9 --mem-per-cpu=10", "5/5/50/0 4/4/40/0"),
            ("-n18 --mem=1", "7/7/1/0 7/7/1/0 4/4/1/0"),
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
