//! The invariants, derived from scratch. Tests and the simulator check them after every step.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{AgentId, FrameworkId, ResourceName, Resources, Role};

use super::CoreInvariantError;
use super::MasterCore;
use super::agents::agent::MasterAgent;
use super::agents::executors::MasterExecutor;
use super::tally::ScalarTotals;

impl MasterCore {
    /// Checks that the state is consistent. This scans the whole state.
    ///
    /// On every agent, offered + allocated + free must equal its total. Every index must match the
    /// data it indexes, and the allocation module must agree on all allocations.
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn check(&self) -> Result<(), CoreInvariantError> {
        self.check_agents(self.agents.iter())?;
        self.check_frameworks()?;
        self.check_offers()?;
        self.check_connections()?;
        self.check_allocator(self.agents.iter())?;
        self.check_limits()
    }

    /// Checks only these agents and the most recent offers.
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn check_some(&self, agents: &BTreeSet<AgentId>) -> Result<(), CoreInvariantError> {
        let some = || agents.iter().filter_map(|id| self.agents.get_key_value(id));
        self.check_agents(some())?;
        self.check_allocator(some())?;
        self.check_limits()
    }

    fn check_agents<'a>(
        &self,
        agents: impl Iterator<Item = (&'a AgentId, &'a MasterAgent)>,
    ) -> Result<(), CoreInvariantError> {
        for (id, agent) in agents {
            let mut rest = agent.capacity();
            let mut allocated = Resources::EMPTY;
            let mut offered = Resources::EMPTY;
            // Any number of holders may have a copy of a shared volume, so it is not subtracted.
            let mut take = |holder: String, held: &Resources| {
                if !rest.contains(held) {
                    return Err(CoreInvariantError::Overcommitted {
                        id: id.clone(),
                        total: Box::new(agent.total.clone()),
                        holder,
                        held: Box::new(held.clone()),
                        rest: Box::new(rest.clone()),
                    });
                }
                rest.subtract(&held.unshared());
                Ok(())
            };
            for (framework, task) in &agent.tasks {
                let found = self.frameworks.get(framework);
                let Some(found) = found.and_then(|f| f.tasks.get(task)) else {
                    return Err(CoreInvariantError::UnknownTask {
                        id: id.clone(),
                        task: task.clone(),
                    });
                };
                if found.agent != *id {
                    return Err(CoreInvariantError::TaskOnOtherAgent {
                        task: task.clone(),
                        actual: found.agent.clone(),
                        id: id.clone(),
                    });
                }
                if found.holds_resources && (found.is_terminal() || !agent.is_allocatable()) {
                    return Err(CoreInvariantError::TaskHoldsResources { task: task.clone() });
                }
                if found.holds_resources {
                    take(format!("task {task}"), &found.grant.resources)?;
                    allocated.add(&found.grant.resources);
                } else if !found.is_terminal() && agent.is_allocatable() {
                    return Err(CoreInvariantError::TaskWithoutResources {
                        task: task.clone(),
                        id: id.clone(),
                    });
                }
            }
            for ((framework, executor), held) in &agent.executors {
                if !agent.is_allocatable() || held.grant.framework != *framework {
                    return Err(CoreInvariantError::ExecutorHoldsResources {
                        executor: executor.clone(),
                        id: id.clone(),
                    });
                }
                take(format!("executor {executor}"), &held.grant.resources)?;
                allocated.add(&held.grant.resources);
            }
            for number in &agent.offers {
                let Some(offer) = self.offers.get(*number).filter(|o| o.agent == *id) else {
                    return Err(CoreInvariantError::ForeignOffer {
                        id: id.clone(),
                        number: *number,
                    });
                };
                take(format!("offer {number}"), &offer.grant.resources)?;
                offered.add(&offer.grant.resources);
            }
            if allocated != agent.allocated || offered != agent.offered {
                return Err(CoreInvariantError::AgentTotals {
                    id: id.clone(),
                    recorded_allocated: Box::new(agent.allocated.clone()),
                    recorded_offered: Box::new(agent.offered.clone()),
                    allocated: Box::new(allocated),
                    offered: Box::new(offered),
                });
            }
            if !agent.offers.is_empty() && !agent.is_offerable() {
                return Err(CoreInvariantError::OffersOnExcludedAgent { id: id.clone() });
            }
            let wire = allotment_proto::convert::resources_from_wire(&agent.info.resources);
            if wire.as_ref() != Ok(&agent.total) {
                return Err(CoreInvariantError::RegisteredResources {
                    id: id.clone(),
                    total: Box::new(agent.total.clone()),
                    registered: Box::new(wire),
                });
            }
        }
        Ok(())
    }

    fn check_frameworks(&self) -> Result<(), CoreInvariantError> {
        for (id, framework) in &self.frameworks {
            let mut held: BTreeMap<_, (ScalarTotals, ScalarTotals)> = BTreeMap::new();
            for (task_id, task) in framework.tasks.iter() {
                let key = (id.clone(), task_id.clone());
                if !self
                    .agents
                    .get(&task.agent)
                    .is_some_and(|a| a.tasks.contains(&key))
                {
                    return Err(CoreInvariantError::UnlistedTask {
                        task: task_id.clone(),
                        id: id.clone(),
                    });
                }
                if task.grant.framework != *id {
                    return Err(CoreInvariantError::TaskOfOtherFramework {
                        task: task_id.clone(),
                        framework: task.grant.framework.clone(),
                    });
                }
                if task.holds_resources {
                    let sums = held.entry(&task.grant.role).or_default();
                    sums.0.add(&task.grant.resources);
                }
            }
            let mut executors: BTreeMap<&AgentId, Vec<&MasterExecutor>> = BTreeMap::new();
            for (agent_id, agent) in self.agents.iter() {
                let own_executors = agent.executors.iter().filter(|(key, _)| key.0 == *id);
                for (_, executor) in own_executors {
                    let sums = held.entry(&executor.grant.role).or_default();
                    sums.0.add(&executor.grant.resources);
                    executors.entry(agent_id).or_default().push(executor);
                }
            }
            for number in &framework.offers {
                let Some(offer) = self.offers.get(*number) else {
                    return Err(CoreInvariantError::UnknownOffer {
                        id: id.clone(),
                        number: *number,
                    });
                };
                let sums = held.entry(&offer.grant.role).or_default();
                sums.1.add(&offer.grant.resources);
            }
            if !framework.offers.is_empty() && framework.conn().is_none() {
                return Err(CoreInvariantError::OffersWhileDisconnected { id: id.clone() });
            }
            let roles: BTreeSet<_> = held
                .keys()
                .copied()
                .chain(framework.role_allocations.keys())
                .collect();
            for role in roles {
                let recorded = framework.role_allocations.get(role);
                let recorded =
                    recorded.map(|h| (h.allocated.to_resources(), h.offered.to_resources()));
                let derived = held.get(role);
                let derived = derived.map(|(a, o)| (a.to_resources(), o.to_resources()));
                if recorded.clone().unwrap_or_default() != derived.clone().unwrap_or_default() {
                    return Err(CoreInvariantError::FrameworkTotals {
                        id: id.clone(),
                        role: role.clone(),
                        recorded: recorded.map(Box::new),
                        derived: derived.map(Box::new),
                    });
                }
            }
            let n_executors: usize = executors.values().map(Vec::len).sum();
            if n_executors != framework.n_executors {
                return Err(CoreInvariantError::ExecutorCount {
                    id: id.clone(),
                    recorded: framework.n_executors,
                    actual: n_executors,
                });
            }
            if framework.is_fully_removed() {
                return Err(CoreInvariantError::RemovedFrameworkRemains { id: id.clone() });
            }
        }
        Ok(())
    }

    fn check_offers(&self) -> Result<(), CoreInvariantError> {
        for (number, offer) in self.offers.iter() {
            let agent = self.agents.get(&offer.agent);
            let framework = self.frameworks.get(&offer.grant.framework);
            if !agent.is_some_and(|a| a.offers.contains(&number))
                || !framework.is_some_and(|f| f.offers.contains(&number))
            {
                return Err(CoreInvariantError::UnlistedOffer { number });
            }
            if offer.grant.resources.is_empty() {
                return Err(CoreInvariantError::EmptyOffer { number });
            }
        }
        Ok(())
    }

    fn check_connections(&self) -> Result<(), CoreInvariantError> {
        for (conn, id) in &self.framework_conns {
            let Some(id) = id else { continue };
            if self.frameworks.get(id).and_then(|f| f.conn()) != Some(*conn) {
                return Err(CoreInvariantError::FrameworkConnection {
                    conn: *conn,
                    id: id.clone(),
                });
            }
        }
        for (conn, session) in &self.agent_conns {
            let Some(session) = session else { continue };
            let id = &session.agent;
            if self.agents.get(id).and_then(|a| a.session()) != Some(*conn) {
                return Err(CoreInvariantError::AgentSession {
                    conn: *conn,
                    id: id.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that the allocation module and the master agree on each agent's allocations and free
    /// resources.
    fn check_allocator<'a>(
        &self,
        agents: impl Iterator<Item = (&'a AgentId, &'a MasterAgent)>,
    ) -> Result<(), CoreInvariantError> {
        for (id, agent) in agents.filter(|(_, agent)| agent.is_allocatable()) {
            let mut expected: BTreeMap<(FrameworkId, Role), Resources> = BTreeMap::new();
            let tasks = agent.tasks.iter().filter_map(|(framework, task)| {
                let task = self.frameworks.get(framework)?.tasks.get(task)?;
                task.holds_resources.then_some(&task.grant)
            });
            let offers = agent.offers.iter().filter_map(|n| self.offers.get(*n));
            let executors = agent.executors.values().map(|executor| &executor.grant);
            let grants = tasks.chain(executors);
            for grant in grants.chain(offers.map(|offer| &offer.grant)) {
                let key = (grant.framework.clone(), grant.role.clone());
                expected.entry(key).or_default().add(&grant.resources);
            }
            for (key, unbacked) in &agent.extra_shared_copies {
                let held = expected.entry(key.clone()).or_default();
                if !held.contains(unbacked) || *unbacked != unbacked.shared() {
                    return Err(CoreInvariantError::UnbackedResources {
                        id: id.clone(),
                        unbacked: Box::new(unbacked.clone()),
                        key: key.clone(),
                        held: Box::new(held.clone()),
                    });
                }
                held.subtract(unbacked);
            }
            expected.retain(|_, held| !held.is_empty());
            let reported: BTreeMap<(FrameworkId, Role), Resources> = self
                .allocator
                .held(id)
                .into_iter()
                .map(|grant| ((grant.framework, grant.role), grant.resources))
                .collect();
            if reported != expected {
                return Err(CoreInvariantError::AllocatorHeld {
                    id: id.clone(),
                    reported,
                    expected,
                });
            }
            let free = self.allocator.free(id);
            if free != agent.free() {
                return Err(CoreInvariantError::AllocatorFree {
                    id: id.clone(),
                    reported: Box::new(free),
                    expected: Box::new(agent.free()),
                });
            }
        }
        Ok(())
    }

    /// Checks that the last step's offers took no role over its limit. Usage may still exceed a
    /// limit if it predates the limit or returned with a re-registering agent.
    fn check_limits(&self) -> Result<(), CoreInvariantError> {
        for (role, quota) in &self.shares.quotas {
            let consumed = self.allocator.consumed(role);
            let exceeds_limit = |name: &ResourceName| {
                let used = consumed.get(name).copied().unwrap_or_default();
                quota.limits.get(name).is_some_and(|limit| used > *limit)
            };
            for (number, offer) in self.offers.made_in_step() {
                let granted = &offer.grant;
                if granted.role != *role && !role.is_ancestor_of(&granted.role) {
                    continue;
                }
                let counted = granted.resources.filter(|name, lot| {
                    lot.reservations().is_empty() && !lot.is_revocable() && exceeds_limit(name)
                });
                if let Some((name, _)) = counted.scalars().next() {
                    return Err(CoreInvariantError::LimitExceeded {
                        number,
                        role: role.clone(),
                        name: name.clone(),
                        consumed: consumed.get(name).copied(),
                        limit: quota.limits.get(name).copied(),
                    });
                }
            }
        }
        Ok(())
    }
}
