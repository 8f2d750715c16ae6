//! The sizes and agents of the framework's waiting and recent tasks, which guide packing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use allotment_types::packing::{AGENT_LISTS_MAX, AgentScarcity, Packer, TaskSize};
use allotment_types::{AgentId, ResourceName, Resources, Role};

use super::offers::OpenOffer;
use crate::demand::{AgentGroup, Waiting};

/// The counts of recent launches are halved when they reach this total. The window is long, so that
/// rare large tasks stay in view.
const RECENT_MAX: u32 = 8192;
/// The most sizes of recent launches. The rarest makes way for a new one.
const SIZES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct TaskMix {
    waiting: BTreeMap<Role, Vec<(TaskSize, u32)>>,
    recent: BTreeMap<TaskSize, u32>,
    n_recent: u32,
    /// The agents to which recent GPU tasks were confined, sorted. The latest list comes first.
    agent_lists: VecDeque<Vec<AgentId>>,
}

impl TaskMix {
    pub(super) fn set_waiting(&mut self, role: &Role, entries: &[Waiting]) {
        let sizes = entries.iter().flat_map(|entry| {
            entry.tasks.iter().map(|shape| {
                let count = entry.count.saturating_mul(shape.copies).min(RECENT_MAX);
                (TaskSize::of(&shape.resources), count)
            })
        });
        if entries.is_empty() {
            self.waiting.remove(role);
        } else {
            self.waiting.insert(role.clone(), sizes.collect());
        }
        let shapes = entries.iter().flat_map(|entry| &entry.tasks);
        let confined = shapes.filter_map(|shape| {
            let groups = shape.eligible.as_ref()?;
            (!shape.resources.scalar(&ResourceName::GPUS).is_zero()).then_some(groups)
        });
        let mut seen = BTreeSet::new();
        let distinct = confined.filter(|groups| seen.insert(Arc::as_ptr(groups)));
        for groups in distinct.take(AGENT_LISTS_MAX) {
            self.add_agent_list(groups);
        }
    }

    fn add_agent_list(&mut self, groups: &[AgentGroup]) {
        let mut agents = Vec::from_iter(groups.iter().flat_map(|group| &group.agents));
        agents.sort_unstable();
        let known = self
            .agent_lists
            .iter()
            .position(|list| list.len() == agents.len() && list.iter().eq(agents.iter().copied()));
        let list = (known.and_then(|at| self.agent_lists.remove(at)))
            .unwrap_or_else(|| agents.into_iter().cloned().collect());
        self.agent_lists.push_front(list);
        self.agent_lists.truncate(AGENT_LISTS_MAX);
    }

    /// The scarcity of each offer's agent, or nothing if all are alike.
    pub(super) fn scarcities(&self, packer: &Packer, offers: &[OpenOffer]) -> Vec<AgentScarcity> {
        let rooms = offers.iter().map(|it| (it.free(), it.free_gpus()));
        packer.scarcities(rooms, self.agent_lists.len(), |list, at| {
            (self.agent_lists[list].binary_search(&offers[at].agent)).is_ok()
        })
    }

    pub(super) fn add_launch(&mut self, resources: &Resources) {
        let size = TaskSize::of(resources);
        if self.recent.len() >= SIZES_MAX
            && !self.recent.contains_key(&size)
            && let Some((&rarest, _)) = self.recent.iter().min_by_key(|(_, count)| **count)
        {
            self.n_recent -= self.recent.remove(&rarest).unwrap_or(0);
        }
        *self.recent.entry(size).or_default() += 1;
        self.n_recent += 1;
        if self.n_recent >= RECENT_MAX {
            self.recent.retain(|_, count| {
                *count /= 2;
                *count > 0
            });
            self.n_recent = self.recent.values().sum();
        }
    }

    pub(super) fn packer(&self) -> Packer {
        let recent = self.recent.iter().map(|(size, count)| (*size, *count));
        Packer::new(self.waiting.values().flatten().copied().chain(recent))
    }
}
