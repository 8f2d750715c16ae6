//! The invariants of every module, regardless of its policy.

use allotment_types::{
    AgentId, FrameworkId, Lot, ResourceName, ResourceValue, Resources, Role, Timestamp,
};

use super::model::{ConformanceAgent, ConformanceModel, ModelClient, bundles_of};
use crate::constraint::AgentProperties;
use crate::{Allocation, Allocator, CommonSettings, MinAllocatable, RoleSpec, Round};

impl ConformanceModel {
    /// Checks a round against the inputs that preceded it.
    pub(super) fn check_round(&mut self, now: Timestamp, round: &Round) -> Result<(), String> {
        if self.paused && !round.is_empty() {
            return Err(format!("the module made decisions while paused: {round:?}"));
        }
        if self.quiet_since == Some(now) && !round.is_empty() {
            return Err(format!(
                "a second round made decisions although nothing had changed: {round:?}"
            ));
        }
        self.filters.retain(|filter| now < filter.until);
        let limited: Vec<Role> = self.quotas.keys().cloned().collect();
        let before: Vec<_> = limited.iter().map(|role| self.consumed(role)).collect();
        let held: Vec<_> = self
            .agents
            .values()
            .map(|agent| agent.held.clone())
            .collect();
        let mut demands = self.demands.clone();
        for allocation in &round.allocations {
            let client = (allocation.framework.clone(), allocation.role.clone());
            self.check_allocation(&client, allocation)
                .map_err(|reason| violation_message(allocation, &reason))?;
            if let Some(demand) = demands.get_mut(&client) {
                let bundles = bundles_of(&allocation.resources, &demand.bundle).unwrap_or(0);
                if bundles == 0 || bundles > demand.count {
                    let reason = format!("but its demand is {demand:?}");
                    return Err(violation_message(allocation, &reason));
                }
                demand.count -= bundles;
            }
            if let Some(agent) = self.agents.get_mut(&allocation.agent) {
                agent.hold(client, &allocation.resources);
            }
        }
        for (role, before) in limited.iter().zip(&before) {
            self.check_limits(role, before)?;
        }
        // Undo the trial grants; `note` applies them permanently.
        for (agent, held) in self.agents.values_mut().zip(held) {
            agent.held = held;
        }
        self.check_inverse_offers(now, round)
    }

    fn check_allocation(
        &self,
        client: &ModelClient,
        allocation: &Allocation,
    ) -> Result<(), String> {
        let refuse = |reason: String| Err(reason);
        let Some(agent) = self.agents.get(&allocation.agent).filter(|a| a.active) else {
            return refuse("but there is no such agent, or it is inactive".to_owned());
        };
        let Some(framework) = self
            .frameworks
            .get(&client.0)
            .filter(|_| self.accepts_offers(client))
        else {
            return refuse("which is not accepting offers".to_owned());
        };
        let Some(spec) = framework.spec.roles.get(&client.1) else {
            return refuse("which is not subscribed to that role".to_owned());
        };
        let (free, granted) = (agent.free(), &allocation.resources);
        if granted.is_empty() || !free.contains(granted) {
            return refuse(format!("but only {free} is free"));
        }
        let capabilities = framework.spec.capabilities;
        for (name, lot, value) in granted.iter() {
            let is_entire = free.get(name, lot) == Some(value);
            let allowed = lot.is_open_to(&client.1)
                && (!lot.is_revocable() || capabilities.revocable)
                && (!lot.is_shared() || (capabilities.shared && is_entire))
                && (!lot.is_unchoppable() || is_entire)
                && (lot.reservations().len() < 2 || capabilities.reservation_refinement);
            if !allowed {
                return refuse(format!(
                    "which may not be offered {name}{lot}:{value}; its capabilities are {capabilities:?}"
                ));
            }
        }
        if !capabilities.gpu && !agent.spec.total.scalar(&ResourceName::GPUS).is_zero() {
            return refuse("which lacks the GPU capability".to_owned());
        }
        if let Some(failing) = failing_constraint(spec, agent) {
            return refuse(format!("but its constraint fails: {failing}"));
        }
        if spec.min_allocatable.is_some() && !meets_minimum(granted, spec) {
            return refuse(format!(
                "but that is below its minimum offer size: {:?}",
                spec.min_allocatable
            ));
        }
        match self.filtered_until(client, &allocation.agent, granted) {
            Some(until) => refuse(format!("but it declined that until {until}")),
            None => Ok(()),
        }
    }

    /// The expiry of a client's filter that covers this bundle on this agent.
    fn filtered_until(
        &self,
        client: &ModelClient,
        agent: &AgentId,
        bundle: &Resources,
    ) -> Option<Timestamp> {
        let filters = self.filters.iter();
        let mut filters = filters.filter(|f| f.client == *client && f.agent == *agent);
        filters
            .find(|f| f.refused.contains(bundle))
            .map(|f| f.until)
    }

    fn check_limits(&self, role: &Role, before: &crate::Amounts) -> Result<(), String> {
        let after = self.consumed(role);
        for (name, limit) in &self.quotas[role].limits {
            let of = |amounts: &crate::Amounts| amounts.get(name).copied().unwrap_or_default();
            let (before, after) = (of(before), of(&after));
            if after > before && after > *limit {
                return Err(format!(
                    "role {role} consumes {after} of {name} after the round, {before} before it, \
                     but its limit is {limit}"
                ));
            }
        }
        Ok(())
    }

    fn check_inverse_offers(&self, now: Timestamp, round: &Round) -> Result<(), String> {
        let mut seen: Vec<(&AgentId, &FrameworkId)> = Vec::new();
        for inverse in &round.inverse {
            let agent = self.agents.get(&inverse.agent);
            let framework = self.frameworks.get(&inverse.framework);
            let granted = round.allocations.iter();
            let mut granted = granted.map(|x| (&x.agent, &x.framework));
            let previous_offer =
                agent.and_then(|agent| agent.inverse_offers.get(&inverse.framework));
            let justified = agent.is_some_and(|agent| {
                let holds = agent.held.keys().any(|(f, _)| *f == inverse.framework);
                agent.unavailability == Some(inverse.unavailability)
                    && (holds || granted.any(|x| x == (&inverse.agent, &inverse.framework)))
            });
            let due = match previous_offer {
                None => true,
                Some(None) => false,
                Some(Some(retry_at)) => now >= *retry_at,
            };
            let pair = (&inverse.agent, &inverse.framework);
            if !justified || !due || !framework.is_some_and(|f| f.active) || seen.contains(&pair) {
                return Err(format!(
                    "an unjustified inverse offer: {inverse:?}, previously sent: {previous_offer:?}"
                ));
            }
            seen.push(pair);
        }
        Ok(())
    }

    /// Compares the state that the module reports with the model.
    pub(super) fn check_reported_state(&self, module: &dyn Allocator) -> Result<(), String> {
        for (id, agent) in &self.agents {
            let (free, held) = (module.free(id), module.held(id));
            if free != agent.free() {
                let expected = agent.free();
                return Err(format!(
                    "agent {id} has {expected} free, but the module reported {free}"
                ));
            }
            let expected = self.held_on(id);
            let same = held.len() == expected.len()
                && held
                    .iter()
                    .zip(&expected)
                    .all(|(grant, ((framework, role), held))| {
                        (&grant.framework, &grant.role, &grant.resources) == (framework, role, held)
                    });
            if !same {
                return Err(format!(
                    "on agent {id}, {expected:?} is held, but the module reported {held:?}"
                ));
            }
        }
        for role in self.quotas.keys() {
            let mut reported = module.consumed(role);
            reported.retain(|_, amount| !amount.is_zero());
            let expected = self.consumed(role);
            if reported != expected {
                return Err(format!(
                    "role {role} consumes {expected:?}, but the module reported {reported:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks after a round that no resources a client would accept are idle, and that the next
    /// deadline is in the future.
    ///
    /// Idle resources are checked only if no quota or accumulation could withhold them, and only
    /// for clients without a demand.
    pub(super) fn check_nothing_idle(
        &self,
        now: Timestamp,
        module: &dyn Allocator,
    ) -> Result<(), String> {
        if self.paused || self.unfinished {
            return Ok(());
        }
        if let Some(deadline) = module.next_deadline().filter(|deadline| *deadline <= now) {
            return Err(format!(
                "after a round at {now}, the deadline {deadline} is still pending"
            ));
        }
        if !self.quotas.is_empty() || !module.holes().is_empty() {
            return Ok(());
        }
        for (id, agent) in self.agents.iter().filter(|(_, agent)| agent.active) {
            let free = agent.free();
            for (framework_id, framework) in self.frameworks.iter().filter(|(_, f)| f.active) {
                for (role, spec) in &framework.spec.roles {
                    let client = (framework_id.clone(), role.clone());
                    if !self.accepts_offers(&client) || self.demands.contains_key(&client) {
                        continue;
                    }
                    let capabilities = framework.spec.capabilities;
                    let open = free.filter(|_, lot: &Lot| {
                        lot.is_open_to(role)
                            && !lot.is_shared()
                            && (!lot.is_revocable() || capabilities.revocable)
                            && (lot.reservations().len() < 2 || capabilities.reservation_refinement)
                    });
                    let gpus = !agent.spec.total.scalar(&ResourceName::GPUS).is_zero();
                    let wanted = meets_minimum(&open, spec)
                        && (capabilities.gpu || !gpus)
                        && failing_constraint(spec, agent).is_none()
                        && self.filtered_until(&client, id, &open).is_none();
                    if wanted {
                        return Err(format!(
                            "after a round at {now}, {open} is idle on agent {id}, although it \
                             could be offered to framework {framework_id} in role {role}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}

fn violation_message(allocation: &Allocation, reason: &str) -> String {
    let Allocation {
        framework,
        role,
        agent,
        resources,
    } = allocation;
    format!(
        "{resources} of agent {agent} was granted to framework {framework} in role {role}, {reason}"
    )
}

fn failing_constraint(spec: &RoleSpec, agent: &ConformanceAgent) -> Option<String> {
    spec.constraints.as_ref()?.failing(AgentProperties {
        hostname: &agent.spec.hostname,
        attributes: &agent.spec.attributes,
        domain: agent.spec.domain.as_ref(),
    })
}

/// Whether a bundle meets the client's minimum offer size, or the default minimum.
fn meets_minimum(bundle: &Resources, spec: &RoleSpec) -> bool {
    let default_minimum: MinAllocatable = CommonSettings::default().min_allocatable;
    let min = spec.min_allocatable.as_ref().unwrap_or(&default_minimum);
    let positive = bundle.iter().any(|(_, _, value)| match value {
        ResourceValue::Scalar(amount) => !amount.is_zero(),
        ResourceValue::Ranges(_) | ResourceValue::Set(_) => true,
    });
    let reaches = |min: &crate::Amounts| {
        let mut min = min.iter();
        min.all(|(name, amount)| bundle.scalar(name) >= *amount)
    };
    positive && (min.is_empty() || min.iter().any(reaches))
}
