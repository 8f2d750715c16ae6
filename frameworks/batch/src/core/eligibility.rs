//! The agents that idle jobs may use, by their requirements and their users.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::demand::AgentGroup;
use allotment_types::{AgentId, Timestamp};

use super::QueueCore;
use super::autoclusters::MatchCache;
use super::job::JobSize;

/// Requirements can depend on the time, so they are evaluated again after this long.
const ELIGIBILITY_TTL: Duration = Duration::from_secs(60);

/// An autocluster, and an account if some agents serve one user only.
type EligibilityKey = (u32, Option<u32>);

#[derive(Debug, Default)]
pub(super) struct Eligibility {
    /// The index in `lists` of each key's agents. Keys with the same agents have the same index.
    by_key: BTreeMap<EligibilityKey, usize>,
    by_agents: BTreeMap<Vec<AgentId>, usize>,
    lists: Vec<Arc<Vec<AgentGroup>>>,
    has_single_user_agents: bool,
    until: Timestamp,
}

impl Eligibility {
    fn key(&self, size: JobSize) -> EligibilityKey {
        (
            size.autocluster,
            self.has_single_user_agents.then_some(size.account),
        )
    }

    /// Identifies the agents of a size that has been matched. `None` if it may use any.
    pub(super) fn list_of(&self, size: JobSize) -> Option<usize> {
        self.by_key.get(&self.key(size)).copied()
    }

    pub(super) fn agents_of(&self, size: JobSize) -> Option<&Arc<Vec<AgentGroup>>> {
        self.lists.get(self.list_of(size)?)
    }
}

impl QueueCore {
    /// Whether the queue's limits admit such a job, and an empty agent would fit it.
    pub(crate) fn could_start(&self, now: Timestamp, size: JobSize) -> bool {
        let agents = &self.scheduler.plan().agents;
        let requested = self.autoclusters.resources(size);
        let fits_some_agent = || {
            agents.values().any(|agent| {
                let total = &agent.resources;
                let mut amounts = requested.scalars();
                amounts.all(|(name, amount)| total.scalar(name) >= amount)
                    && MatchCache::new(self.ad_environment(now), agent, total.clone(), true, false)
                        .meets(&self.autoclusters, size.autocluster)
            })
        };
        self.fair_share_rank(now, size).is_some() && (agents.is_empty() || fits_some_agent())
    }

    /// Finds the agents of those sizes that have none yet. Each agent's ad is built once for all.
    pub(super) fn match_agents(&mut self, sizes: impl IntoIterator<Item = JobSize>) {
        let agents = Arc::clone(&self.scheduler.plan().agents);
        if self.eligibility.until <= self.now {
            self.eligibility = Eligibility {
                until: self.now + ELIGIBILITY_TTL,
                has_single_user_agents: agents.values().any(|agent| agent.is_single_user()),
                ..Eligibility::default()
            };
        }
        let mut caches = Vec::new();
        for size in sizes {
            let key = self.eligibility.key(size);
            if key == (0, None) || self.eligibility.by_key.contains_key(&key) {
                continue;
            }
            if caches.is_empty() {
                caches.extend(
                    agents
                        .values()
                        .map(|agent| self.match_cache(self.now, agent)),
                );
            }
            let matching = caches.iter().filter(|cache| {
                self.accepts_user(size, cache.offer())
                    && cache.evaluate(&self.autoclusters, size.autocluster)
            });
            let matching = matching.map(|cache| cache.offer().agent.clone()).collect();
            let Eligibility {
                by_key,
                by_agents,
                lists,
                ..
            } = &mut self.eligibility;
            let index = by_agents.entry(matching).or_insert_with_key(|matching| {
                lists.push(AgentGroup::only(matching.iter().cloned()));
                lists.len() - 1
            });
            by_key.insert(key, *index);
        }
    }
}
