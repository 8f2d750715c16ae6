//! Sizes the nodes of a Slurm job when it starts, from the offers that it has then.
//!
//! The master reserves room only for fixed sizes, so a waiting job states one layout as its demand:
//! one that has room beside the queue's own runs, or else one on the smallest agents. While other
//! frameworks occupy those, it tries larger ones in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Offer;
use allotment_framework_sdk::demand::Shape;
use allotment_proto::internal::allot::JobSpec;
use allotment_proto::pools;
use allotment_types::{AgentId, ResourceName, Timestamp};

use super::charges::JobCharge;
use super::job::{JobKey, JobSize};
use super::offer_remainder::OfferRemainder;
use super::racks::group_of_one;
use super::{NODES_MAX, QueueCore};
use crate::internal::job_options;
use crate::internal::job_options::nodes::{
    NodeAmounts, NodeMachine, NodeRequest, PlacedNode, set_nodes,
};
use crate::internal::job_options::slurm::NODE_CPUS_LABEL;
use crate::internal::submit::spec;

/// How long a layout is stated before another is considered. The master answers within a round.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most layouts on empty agents that a job tries.
const LAYOUTS_TRIED_MAX: usize = 4;

#[derive(Debug)]
struct StatedLayout {
    /// Empty once the agents have changed.
    shapes: Vec<Shape>,
    rack: Option<String>,
    /// The number of layouts that the job has given up.
    attempt: usize,
    has_alternatives: bool,
    /// Without a reservation now, the master has given up waiting for these agents.
    was_reserved: bool,
    /// When it may be replaced. `None` once that time has passed.
    until: Option<Timestamp>,
}

/// The demand of each such job that is at the head of its line.
#[derive(Debug, Default)]
pub(super) struct StatedLayouts(BTreeMap<JobKey, StatedLayout>);

impl StatedLayouts {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.0.values().filter_map(|it| it.until).min()
    }

    pub(super) fn on_agents_changed(&mut self) {
        self.0.values_mut().for_each(|it| it.shapes.clear());
    }

    pub(super) fn forget(&mut self, key: JobKey) {
        self.0.remove(&key);
    }
}

/// `base` with the amounts of a node.
const fn resized(base: JobSize, size: NodeAmounts) -> JobSize {
    JobSize {
        cpus_milli: size.cpus.saturating_mul(1000),
        memory_mib: size.memory,
        gpus_milli: size.gpus as u64 * 1000,
        ..base
    }
}

/// Slurm numbers nodes by their names.
pub(super) fn name_order(agent: &Offer) -> (usize, &str) {
    (agent.hostname.len(), &agent.hostname)
}

impl QueueCore {
    /// What a job asks for, if its nodes are sized when it starts.
    pub(crate) fn node_request(&self, key: JobKey) -> Option<NodeRequest> {
        let cluster = self
            .clusters
            .get(&key.cluster)
            .filter(|it| it.partition.is_some())?;
        job_options::node_request(&cluster.template).filter(|_| cluster.template.parallel.is_some())
    }

    /// The nodes on these machines, unless they would exceed the account's quota or the user's limit.
    fn allowed_layout(
        &self,
        size: JobSize,
        request: &NodeRequest,
        machines: &[NodeMachine],
    ) -> Option<Vec<PlacedNode>> {
        let nodes = request.lay_out(machines)?;
        let sum = |amount: fn(JobSize) -> u64| {
            nodes
                .iter()
                .map(|it| amount(resized(size, it.size)))
                .sum::<u64>()
        };
        let charge = JobCharge {
            cpus_milli: sum(|it| it.cpus_milli),
            memory_mib: sum(|it| it.memory_mib),
            gpus_milli: sum(|it| it.gpus_milli),
            ..self.autoclusters.charge(size)
        };
        let accounts = &self.autoclusters.accounts;
        accounts.rank(size.account, charge.cpus_milli, self.now)?;
        let is_allowed = accounts
            .owners
            .limited_requests(charge)
            .all(|it| it.n_admitted() > 0);
        is_allowed.then_some(nodes)
    }

    /// A job's nodes on one offer of each agent. Their machines are indices of `offers`.
    fn layout_on(
        &self,
        now: Timestamp,
        key: JobKey,
        request: &NodeRequest,
        offers: &[Offer],
    ) -> Option<Vec<PlacedNode>> {
        let size = self.jobs.get(&key)?.size;
        let rest = resized(size, NodeAmounts::default());
        let usable = offers.iter().enumerate().filter_map(|(index, offer)| {
            let cache = self.match_cache(now, offer);
            let machine = NodeMachine::new((&offer.resources).into(), cache.total().into());
            let is_usable = request.can_use(machine)
                && self.fits_and_matches(rest, &OfferRemainder::from_offer(now, offer), &cache);
            is_usable.then_some((index, machine))
        });
        let mut usable = Vec::from_iter(usable);
        usable.sort_by_key(|(index, _)| name_order(&offers[*index]));
        let (indices, machines): (Vec<_>, Vec<_>) = usable.into_iter().unzip();
        let mut nodes = self.allowed_layout(size, request, &machines)?;
        nodes
            .iter_mut()
            .for_each(|node| node.machine = indices[node.machine]);
        Some(nodes)
    }

    /// As [`Self::place_nodes`].
    pub(super) fn place_request(
        &self,
        now: Timestamp,
        key: JobKey,
        request: &NodeRequest,
        offers: &[Offer],
    ) -> Option<Vec<(JobSize, usize)>> {
        let (size, nodes) = (
            self.jobs.get(&key)?.size,
            self.layout_on(now, key, request, offers)?,
        );
        Some(
            nodes
                .iter()
                .map(|it| (resized(size, it.size), it.machine))
                .collect(),
        )
    }

    /// A job's edits with the nodes that [`Self::place_request`] has chosen among these offers.
    pub(super) fn edits_for_layout(
        &self,
        now: Timestamp,
        key: JobKey,
        offers: &[Offer],
    ) -> Option<JobSpec> {
        let nodes = self.layout_on(now, key, &self.node_request(key)?, offers)?;
        let cluster = self.clusters.get(&key.cluster)?;
        let mut edited = self.jobs.get(&key)?.spec(key, cluster);
        let settings = edited.options.as_mut()?.slurm.as_mut()?;
        settings.tasks_per_node = nodes.iter().map(|node| node.tasks).collect();
        let cpus = Vec::from_iter(nodes.iter().map(|node| node.size.cpus.to_string()));
        settings
            .labels
            .insert(NODE_CPUS_LABEL.to_owned(), cpus.join(","));
        set_nodes(&mut edited, &nodes);
        Some(spec::difference(&cluster.spec(key.proc), edited).unwrap_or_default())
    }

    /// The demand of a job in one rack or anywhere. `None` if its nodes are fixed, or fit nowhere.
    pub(super) fn layout_shapes(&mut self, key: JobKey, rack: Option<&str>) -> Option<Vec<Shape>> {
        let size = self.jobs.get(&key)?.size;
        let mut attempt = 0;
        if let Some(stated) = self
            .stated_layouts
            .0
            .get(&key)
            .filter(|it| it.rack.as_deref() == rack)
        {
            // Another layout would lose the reservation.
            let stays = stated.until.is_some() || self.reserved_lines.contains(&size);
            if stays && !stated.shapes.is_empty() {
                return Some(stated.shapes.clone());
            }
            attempt = stated.attempt
                + usize::from(!stays && (stated.was_reserved || self.is_stuck(size)));
        }
        let request = self.node_request(key)?;
        let any = self.shape(size, 1);
        let (agents, machines) = self.machines_for(size, &request, &self.agents_in(&any, rack));
        let (mut layouts, is_first_free) = self.layouts_to_try(size, &request, &agents, &machines);
        let has_alternatives = layouts.len() > 1;
        let turn = attempt.checked_rem(layouts.len())?;
        let (nodes, is_free) = (layouts.swap_remove(turn), is_first_free && turn == 0);
        let groups = group_nodes(&request, is_free, &nodes, &machines).into_iter();
        let shapes = Vec::from_iter(groups.map(|(amounts, copies, members)| {
            let mut shape = self.shape(resized(size, amounts), copies);
            let members = BTreeSet::from_iter(members.into_iter().map(|it| agents[it].clone()));
            shape.eligible = Some(Arc::new(members.into_iter().map(group_of_one).collect()));
            shape
        }));
        let stated = StatedLayout {
            shapes: shapes.clone(),
            rack: rack.map(str::to_owned),
            attempt,
            has_alternatives,
            was_reserved: false,
            until: Some(self.now + LAYOUT_TIMEOUT),
        };
        self.stated_layouts.0.insert(key, stated);
        Some(shapes)
    }

    /// The empty machines of those agents that can take a node. A pool has as many as the job may need.
    fn machines_for(
        &self,
        size: JobSize,
        request: &NodeRequest,
        eligible: &[AgentId],
    ) -> (Vec<AgentId>, Vec<NodeMachine>) {
        let (known, rest) = (
            &self.scheduler.plan().agents,
            resized(size, NodeAmounts::default()),
        );
        let mut agents = Vec::from_iter(eligible.iter().filter_map(|id| known.get(id)));
        agents.retain(|it| OfferRemainder::from_offer(self.now, it).fits(rest, &self.autoclusters));
        agents.sort_by_key(|it| (pools::is_model(it.agent.as_str()), name_order(it)));
        let machines = agents.into_iter().flat_map(|agent| {
            let total = NodeAmounts::from(&agent.resources);
            let copies = match pools::is_model(agent.agent.as_str()) {
                true => request.nodes.1.min(NODES_MAX),
                false => 1,
            };
            std::iter::repeat_n(
                (agent.agent.clone(), NodeMachine::new(total, total)),
                copies as usize,
            )
        });
        machines
            .filter(|(_, machine)| request.can_use(*machine))
            .unzip()
    }

    /// The layouts in the order in which a job tries them, and whether the first has room beside the
    /// queue's own runs. The others are on empty machines, and each leaves out one more of their sizes.
    fn layouts_to_try(
        &self,
        size: JobSize,
        request: &NodeRequest,
        agents: &[AgentId],
        machines: &[NodeMachine],
    ) -> (Vec<Vec<PlacedNode>>, bool) {
        let used = self.resources_in_use();
        let now = agents.iter().zip(machines).map(|(id, machine)| {
            let left = |all: u64, name| {
                let used = used.get(id).map_or(0, |it| it.scalar(&name).thousandths());
                all.saturating_sub(used.div_ceil(1000))
            };
            let (mut free, total) = (NodeAmounts::default(), machine.total);
            if !pools::is_model(id.as_str()) {
                free.cpus = left(total.cpus, ResourceName::CPUS);
                free.memory = left(total.memory, ResourceName::MEM);
                free.gpus = u32::try_from(left(total.gpus.into(), ResourceName::GPUS)).unwrap_or(0);
            }
            NodeMachine::new(free, total)
        });
        let mut layouts = Vec::from_iter(self.allowed_layout(size, request, &Vec::from_iter(now)));
        let is_first_free = !layouts.is_empty();
        let (mut empty, mut request) = (machines.to_vec(), request.clone());
        // A job that must wait should wait for as few nodes as possible.
        request.prefers_most = false;
        for _ in 0..LAYOUTS_TRIED_MAX {
            let Some(nodes) = self.allowed_layout(size, &request, &empty) else {
                break;
            };
            let smallest = nodes.iter().map(|it| machines[it.machine].total).min();
            let excluded = empty.iter_mut().filter(|it| Some(it.total) == smallest);
            excluded.for_each(|it| it.free = NodeAmounts::default());
            if !layouts.contains(&nodes) {
                layouts.push(nodes);
            }
        }
        (layouts, is_first_free)
    }

    /// Lets the layouts whose time has passed be replaced, and states the next one of a job that cannot
    /// have its own.
    pub(super) fn advance_layouts(&mut self, now: Timestamp) {
        let mut is_any_blocked = false;
        for (key, stated) in &mut self.stated_layouts.0 {
            stated.until.take_if(|until| *until <= now);
            let Some(size) = self
                .jobs
                .get(key)
                .map(|job| job.size)
                .filter(|_| stated.until.is_none())
            else {
                continue;
            };
            let is_reserved = self.reserved_lines.contains(&size);
            stated.was_reserved |= is_reserved;
            is_any_blocked |= stated.has_alternatives
                && !is_reserved
                && self.idle.head(size).is_some_and(|(.., head)| head == *key)
                && (stated.was_reserved || self.stuck_lines.contains(&size));
        }
        if is_any_blocked {
            self.scheduler.all_demand_changed();
        }
    }
}

/// The sizes to state for a layout, each with its number of nodes and the machines that it may use.
///
/// The master limits each machine to one node only within a size, so the sets are disjoint. A node
/// joins the next larger size if its machine holds that, which leaves the master more choice.
/// So do larger machines, unless the layout `is_free` now.
fn group_nodes(
    request: &NodeRequest,
    is_free: bool,
    nodes: &[PlacedNode],
    machines: &[NodeMachine],
) -> Vec<(NodeAmounts, u32, Vec<usize>)> {
    let takes = |size: NodeAmounts, machine: &NodeMachine| {
        machine.total.holds(size) && request.can_use(NodeMachine::new(size, machine.total))
    };
    let mut descending = nodes.to_vec();
    descending.sort_by_key(|node| std::cmp::Reverse(node.size));
    let mut groups: Vec<(NodeAmounts, u32, Vec<usize>)> = Vec::new();
    for node in descending {
        let joined = groups
            .last_mut()
            .filter(|it| it.0.holds(node.size) && takes(it.0, &machines[node.machine]));
        match joined {
            Some((_, copies, members)) => {
                *copies += 1;
                members.push(node.machine);
            }
            None => groups.push((node.size, 1, vec![node.machine])),
        }
    }
    let chosen = BTreeSet::from_iter(nodes.iter().map(|node| node.machine));
    let others = machines
        .iter()
        .enumerate()
        .filter(|(index, _)| !chosen.contains(index));
    for (index, machine) in others {
        // The master would prefer a larger machine, which other jobs may need.
        let is_like = |members: &[usize]| machines[members[0]].total.holds(machine.total);
        let group = groups
            .iter_mut()
            .find(|it| takes(it.0, machine) && (!is_free || is_like(&it.2)));
        if let Some((.., members)) = group {
            members.push(index);
        }
    }
    groups
}
