//! The fields of `sinfo`.

use std::rc::Rc;

use super::format::Field;
use super::nodes::{ClusterNode, NodeState};
use crate::submit::site::DEFAULT_PARTITION;
use crate::{hostlist, times};

/// The letters of the fields that sum over nodes. The others separate nodes that differ.
pub(crate) const SUMS: &str = "ACDFN";

/// The nodes of one line. A partition may have none.
#[derive(Debug, Clone)]
pub(crate) struct NodeGroup {
    pub(crate) partition: String,
    pub(crate) nodes: Vec<Rc<ClusterNode>>,
}

impl NodeGroup {
    fn each<T: ToString>(&self, value: impl Fn(&ClusterNode) -> T) -> String {
        self.nodes
            .first()
            .map_or_else(|| "n/a".to_owned(), |node| value(node).to_string())
    }

    fn amount(&self, name: &str) -> String {
        self.nodes
            .first()
            .map_or(0, |node| node.kind.amount(name))
            .to_string()
    }

    /// The allocated, idle, other and total nodes.
    fn node_counts(&self) -> [usize; 4] {
        let count = |states: &[NodeState]| {
            self.nodes
                .iter()
                .filter(|it| states.contains(&it.state))
                .count()
        };
        let busy = count(&[NodeState::Mixed, NodeState::Allocated, NodeState::Draining]);
        let idle = count(&[NodeState::Idle, NodeState::PoweredDown]);
        [busy, idle, self.nodes.len() - busy - idle, self.nodes.len()]
    }

    fn cpu_counts(&self) -> String {
        let (mut busy, mut idle, mut total) = (0, 0, 0);
        for node in &self.nodes {
            let (all, used) = (node.kind.amount("cpus"), node.allocated("cpus"));
            idle += if node.state.is_available() {
                all - used
            } else {
                0
            };
            (busy, total) = (busy + used, total + all);
        }
        format!("{busy}/{idle}/{}/{total}", total - busy - idle)
    }
}

fn joined(counts: &[usize]) -> String {
    Vec::from_iter(counts.iter().map(ToString::to_string)).join("/")
}

pub(crate) const FIELDS: &[Field<NodeGroup>] = &[
    ('a', "Available", "AVAIL", |_| "up".into()),
    ('A', "NodeAI", "NODES(A/I)", |it| {
        joined(&it.node_counts()[..2])
    }),
    ('b', "features_act", "ACTIVE_FEATURES", |it| {
        it.each(ClusterNode::features)
    }),
    ('B', "MaxCPUsPerNode", "MAX_CPUS_PER_NODE", |_| {
        "UNLIMITED".into()
    }),
    ('c', "CPUs", "CPUS", |it| it.amount("cpus")),
    ('C', "CPUsState", "CPUS(A/I/O/T)", NodeGroup::cpu_counts),
    ('d', "Disk", "TMP_DISK", |it| it.amount("disk")),
    ('D', "Nodes", "NODES", |it| it.nodes.len().to_string()),
    ('e', "FreeMem", "FREE_MEM", |it| {
        it.each(|node| node.kind.amount("mem") - node.allocated("mem"))
    }),
    ('E', "Reason", "REASON", |it| {
        it.each(|node| node.reason.as_ref().map_or("none", |it| &it.0).to_owned())
    }),
    ('f', "Features", "AVAIL_FEATURES", |it| {
        it.each(ClusterNode::features)
    }),
    ('F', "NodeAIOT", "NODES(A/I/O/T)", |it| {
        joined(&it.node_counts())
    }),
    ('g', "Groups", "GROUPS", |_| "all".into()),
    ('G', "Gres", "GRES", |it| {
        it.each(|node| node.gres(|name| node.kind.amount(name)))
    }),
    ('h', "OverSubscribe", "OVERSUBSCRIBE", |_| "NO".into()),
    ('H', "TimeStamp", "TIMESTAMP", |it| {
        it.each(|node| {
            node.reason
                .as_ref()
                .map_or_else(|| "Unknown".into(), |it| times::format_time(it.1))
        })
    }),
    ('I', "PriorityJobFactor", "PRIO_JOB_FACTOR", |_| "1".into()),
    ('l', "Time", "TIMELIMIT", |_| "infinite".into()),
    ('L', "DefaultTime", "DEFAULTTIME", |_| "n/a".into()),
    ('m', "Memory", "MEMORY", |it| it.amount("mem")),
    ('M', "PreemptMode", "PREEMPT_MODE", |_| "OFF".into()),
    ('n', "NodeHost", "HOSTNAMES", |it| {
        it.each(|node| node.name.clone())
    }),
    ('N', "NodeList", "NODELIST", |it| {
        hostlist::compress(&Vec::from_iter(it.nodes.iter().map(|it| &it.name)))
    }),
    ('o', "NodeAddr", "NODE_ADDR", |it| {
        it.each(|node| node.name.clone())
    }),
    ('O', "CPUsLoad", "CPU_LOAD", |_| "N/A".into()),
    ('p', "PriorityTier", "PRIO_TIER", |_| "1".into()),
    ('P', "Partition", "PARTITION", |it| {
        format!(
            "{}{}",
            it.partition,
            if it.partition == DEFAULT_PARTITION {
                "*"
            } else {
                ""
            }
        )
    }),
    ('r', "Root", "ROOT", |_| "no".into()),
    ('R', "PartitionName", "PARTITION", |it| it.partition.clone()),
    ('s', "Size", "JOB_SIZE", |_| "1-infinite".into()),
    ('S', "AllocNodes", "ALLOCNODES", |_| "all".into()),
    ('t', "StateCompact", "STATE", |it| {
        it.each(|node| node.state.names().1)
    }),
    ('T', "StateLong", "STATE", |it| {
        it.each(|node| node.state.names().0)
    }),
    ('u', "User", "USER", |_| "Unknown".into()),
    ('U', "UserLong", "USER", |_| "Unknown".into()),
    ('v', "Version", "VERSION", |_| crate::VERSION.into()),
    ('V', "Cluster", "CLUSTER", |_| "N/A".into()),
    ('w', "Weight", "WEIGHT", |_| "1".into()),
    ('X', "Sockets", "SOCKETS", |it| it.amount("cpus")),
    ('Y', "Cores", "CORES", |_| "1".into()),
    ('z', "SocketCoreThread", "S:C:T", |it| {
        it.amount("cpus") + ":1:1"
    }),
    ('Z', "Threads", "THREADS", |_| "1".into()),
    (' ', "AllocMem", "ALLOCMEM", |it| {
        it.each(|node| node.allocated("mem"))
    }),
    (' ', "GresUsed", "GRES_USED", |it| {
        it.each(|node| node.gres(|name| node.allocated(name)))
    }),
];
