//! Agents as Slurm's nodes, in their partitions.

use std::collections::BTreeMap;
use std::rc::Rc;

use allotment_batch::condor::CondorPool;
use allotment_proto::internal::allot::AgentView;

use crate::hostlist;
use crate::submit::site::{FEATURES, GPU_TYPE, NodeKind, Site, amounts};

/// In the order in which `sinfo` lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeState {
    Down,
    Draining,
    Drained,
    Mixed,
    Allocated,
    Idle,
    /// A pool, which starts agents when jobs need them.
    PoweredDown,
}

impl NodeState {
    /// The name and its abbreviation.
    pub(crate) const fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Down => ("down*", "down*"),
            Self::Draining => ("draining", "drng"),
            Self::Drained => ("drained", "drain"),
            Self::Mixed => ("mixed", "mix"),
            Self::Allocated => ("allocated", "alloc"),
            Self::Idle => ("idle", "idle"),
            Self::PoweredDown => ("idle~", "idle~"),
        }
    }

    pub(crate) const fn is_available(self) -> bool {
        !matches!(self, Self::Down | Self::Draining | Self::Drained)
    }
}

#[derive(Debug)]
pub(crate) struct ClusterNode {
    pub(crate) name: String,
    pub(crate) state: NodeState,
    pub(crate) kind: NodeKind,
    allocated: BTreeMap<String, u64>,
    /// Why it is unavailable, and since when.
    pub(crate) reason: Option<(String, u64)>,
    pub(crate) partitions: Vec<String>,
}

impl ClusterNode {
    #[expect(clippy::cast_possible_truncation, reason = "seconds")]
    fn of_agent(agent: &AgentView) -> Self {
        let (kind, allocated) = (NodeKind::from(agent), amounts(&agent.allocated, f64::ceil));
        let cpus = allocated.get("cpus").copied().unwrap_or(0);
        let (state, reason) = match (agent.state.as_str(), agent.activity()) {
            ("registered", "" | "active") if cpus == 0 => (NodeState::Idle, None),
            ("registered", "" | "active") if cpus < kind.amount("cpus") => (NodeState::Mixed, None),
            ("registered", "" | "active") => (NodeState::Allocated, None),
            ("registered", activity) if agent.tasks_live > 0 => {
                (NodeState::Draining, Some(activity))
            }
            ("registered", activity) => (NodeState::Drained, Some(activity)),
            (state, _) => (NodeState::Down, Some(state)),
        };
        Self {
            name: agent.hostname.clone(),
            state,
            kind,
            allocated,
            reason: reason.map(|it| {
                (
                    it.to_owned(),
                    agent.draining_since.unwrap_or(agent.since) as u64,
                )
            }),
            partitions: Vec::new(),
        }
    }

    fn of_pool(kind: &NodeKind) -> Self {
        Self {
            name: kind.items(allotment_proto::pools::POOL).collect(),
            state: NodeState::PoweredDown,
            kind: kind.clone(),
            allocated: BTreeMap::new(),
            reason: None,
            partitions: Vec::new(),
        }
    }

    pub(crate) fn allocated(&self, name: &str) -> u64 {
        self.allocated
            .get(name)
            .copied()
            .unwrap_or(0)
            .min(self.kind.amount(name))
    }

    pub(crate) fn features(&self) -> String {
        let features = Vec::from_iter(self.kind.items(FEATURES));
        if features.is_empty() {
            "(null)".to_owned()
        } else {
            features.join(",")
        }
    }

    /// The generic resources, with the amounts that `amount` gives.
    pub(crate) fn gres(&self, amount: impl Fn(&str) -> u64) -> String {
        let names = self.kind.resources.iter().filter(|(name, total)| {
            **total > 0 && !["cpus", "mem", "disk"].contains(&name.as_str())
        });
        let items = Vec::from_iter(names.map(|(name, _)| {
            match (name.as_str(), self.kind.items(GPU_TYPE).next()) {
                ("gpus", Some(kind)) => format!("gpu:{kind}:{}", amount(name)),
                ("gpus", None) => format!("gpu:{}", amount(name)),
                _ => format!("{name}:{}", amount(name)),
            }
        }));
        if items.is_empty() {
            "(null)".to_owned()
        } else {
            items.join(",")
        }
    }
}

/// The names of the partitions, starting with the default, and all nodes by name. A pool without
/// agents counts as one node.
pub(crate) async fn list(
    pool: &dyn CondorPool,
) -> anyhow::Result<(Vec<String>, Vec<Rc<ClusterNode>>)> {
    let mut site = Site::from(pool.connect().await?.site().await?);
    let mut agents = pool.agents().await?;
    // A machine that was installed again has left an agent with its name behind.
    let up = agents
        .iter()
        .filter(|it| it.state == "registered")
        .map(|it| it.hostname.clone());
    let up = std::collections::BTreeSet::from_iter(up);
    agents.retain(|it| it.state == "registered" || !up.contains(&it.hostname));
    site.add_agents(&agents);
    let mut nodes = Vec::from_iter(agents.iter().map(ClusterNode::of_agent));
    let pools = site
        .kinds
        .iter()
        .filter(|kind| kind.hosts.is_empty())
        .map(ClusterNode::of_pool);
    let pools = Vec::from_iter(
        pools.filter(|it| !nodes.iter().any(|node| Site::names(&node.kind, &it.name))),
    );
    nodes.extend(pools);
    nodes.sort_by_cached_key(|node| hostlist::sort_key(&node.name));
    let partitions = Vec::from_iter(
        site.partitions()
            .into_iter()
            .map(|it| (it, site.has_all(it))),
    );
    for node in &mut nodes {
        let own = partitions
            .iter()
            .filter(|(name, has_all)| *has_all || Site::names(&node.kind, name));
        node.partitions = own.map(|(name, _)| (*name).to_owned()).collect();
    }
    let names = partitions.into_iter().map(|(name, _)| name.to_owned());
    Ok((names.collect(), nodes.into_iter().map(Rc::new).collect()))
}
