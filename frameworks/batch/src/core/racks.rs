//! Where the nodes of a parallel job go: into one rack if possible, and for Slurm onto distinct agents.
//!
//! The master's planner knows nothing of racks, and the queue does not know what other frameworks
//! use. The job therefore asks for each of a few promising racks briefly, and then for any agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Offer;
use allotment_framework_sdk::demand::{AgentGroup, Shape};
use allotment_proto::pools;
use allotment_types::{AgentId, Fixed, Timestamp};

use super::QueueCore;
use super::autoclusters::attributes;
use super::job::{JobKey, JobSize};

/// The agent attribute that names its rack.
const RACK: &str = "rack";
/// How long a job asks for one rack. The master answers within a round if there is room.
const RACK_TIMEOUT: Duration = Duration::from_secs(1);
const RACKS_TRIED_MAX: usize = 3;

/// The racks that each job at the head of a line has yet to try, last first, and until when it tries
/// the current one.
#[derive(Debug, Default)]
pub(super) struct RackSearches(BTreeMap<JobKey, (Vec<String>, Timestamp)>);

impl RackSearches {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let active = self.0.values().filter(|(racks, _)| !racks.is_empty());
        active.map(|(_, until)| *until).min()
    }

    pub(super) fn forget(&mut self, key: JobKey) {
        self.0.remove(&key);
    }
}

fn rack_of(agent: &Offer) -> Option<String> {
    agent.attributes.iter().find(|it| it.name == RACK)?;
    let (_, value) = attributes(agent).find(|(name, _)| name == RACK)?;
    Some(value.to_string())
}

/// The offers of each rack, starting with the rack that has the fewest cores.
fn by_rack<'a>(offers: impl Iterator<Item = &'a Offer>) -> Vec<(String, Vec<Offer>)> {
    let mut racks: BTreeMap<String, Vec<Offer>> = BTreeMap::new();
    for (rack, offer) in offers.filter_map(|offer| Some((rack_of(offer)?, offer))) {
        racks.entry(rack).or_default().push(offer.clone());
    }
    let mut racks = Vec::from_iter(racks);
    let cores = |offer: &Offer| Fixed::thousandths(offer.resources.cpus());
    racks.sort_by_cached_key(|(_, offers)| offers.iter().map(cores).sum::<u64>());
    racks
}

impl QueueCore {
    /// The rack that a job asks for now.
    fn current_rack(&mut self, key: JobKey, sizes: &[(JobSize, u32)]) -> Option<String> {
        if !self.rack_searches.0.contains_key(&key) {
            let search = (self.promising_racks(key, sizes), self.now + RACK_TIMEOUT);
            self.rack_searches.0.insert(key, search);
        }
        self.rack_searches.0.get(&key)?.0.last().cloned()
    }

    /// The racks that have room beside the queue's own runs, the fullest last.
    fn promising_racks(&self, key: JobKey, sizes: &[(JobSize, u32)]) -> Vec<String> {
        let agents = self.scheduler.plan().agents.values();
        let agents = agents.filter(|it| !pools::is_model(it.agent.as_str()));
        let mut racks = by_rack(agents.clone().map(|agent| &**agent));
        let is_all = |(_, offers): &(String, Vec<Offer>)| offers.len() == agents.clone().count();
        if racks.first().is_none_or(is_all) {
            return Vec::new();
        }
        let used = self.resources_in_use();
        for agent in racks.iter_mut().flat_map(|(_, agents)| agents) {
            if let Some(used) = used.get(&agent.agent) {
                agent.resources.subtract(used);
            }
        }
        let racks = by_rack(racks.iter().flat_map(|(_, agents)| agents)).into_iter();
        let fitting = racks.filter(|(_, it)| self.place_nodes(self.now, key, sizes, it).is_some());
        let mut names = Vec::from_iter(fitting.take(RACKS_TRIED_MAX).map(|(name, _)| name));
        names.reverse();
        names
    }

    /// Moves the jobs whose rack had no room on to the next one.
    pub(super) fn advance_rack_searches(&mut self, now: Timestamp) {
        let mut has_changed = false;
        for (racks, until) in self.rack_searches.0.values_mut() {
            if *until <= now && racks.pop().is_some() {
                (*until, has_changed) = (now + RACK_TIMEOUT, true);
            }
        }
        if has_changed {
            self.request_reschedule();
        }
    }

    /// The offers to place a job's nodes on: those of one rack, or after its search all of them.
    pub(super) fn prefer_one_rack(
        &mut self,
        key: JobKey,
        sizes: &[(JobSize, u32)],
        offers: Vec<Offer>,
    ) -> Vec<Offer> {
        let is_searching = self.current_rack(key, sizes).is_some();
        let mut racks = by_rack(offers.iter()).into_iter().map(|(_, offers)| offers);
        let fitting = racks.find(|it| self.place_nodes(self.now, key, sizes, it).is_some());
        fitting.unwrap_or_else(|| if is_searching { Vec::new() } else { offers })
    }

    /// The demand for the nodes of a parallel job.
    pub(super) fn node_shapes(&mut self, key: JobKey) -> Vec<Shape> {
        let mut sizes = self.node_sizes(key);
        let (rack, are_apart) = (self.current_rack(key, &sizes), self.is_slurm(key));
        if let Some(shapes) = self.layout_shapes(key, rack.as_deref()) {
            return shapes;
        }
        if let Some((largest, _)) = sizes.first().copied().filter(|_| are_apart) {
            // A limit for each agent applies to one shape only.
            sizes = vec![(largest, sizes.iter().map(|(_, count)| count).sum())];
        }
        let shapes = sizes.into_iter().map(|(size, copies)| {
            let mut shape = self.shape(size, copies);
            if rack.is_some() || are_apart {
                let agents = self.agents_in(&shape, rack.as_deref());
                shape.eligible = Some(match are_apart {
                    true => Arc::new(agents.into_iter().map(group_of_one).collect()),
                    false => AgentGroup::only(agents),
                });
            }
            shape
        });
        shapes.collect()
    }

    /// The eligible agents of a shape, in one rack or anywhere.
    pub(super) fn agents_in(&self, shape: &Shape, rack: Option<&str>) -> Vec<AgentId> {
        let known = &self.scheduler.plan().agents;
        let mut agents: Vec<AgentId> = match &shape.eligible {
            Some(groups) => groups.iter().flat_map(|it| it.agents.clone()).collect(),
            None => known.keys().cloned().collect(),
        };
        if rack.is_some() {
            agents.retain(|id| known.get(id).and_then(|it| rack_of(it)).as_deref() == rack);
        }
        agents
    }
}

/// An agent that takes one node. A pool takes any number, on as many machines as needed.
pub(super) fn group_of_one(agent: AgentId) -> AgentGroup {
    AgentGroup {
        capacity: (!pools::is_model(agent.as_str())).then_some(1),
        agents: vec![agent],
        running: 0,
    }
}
