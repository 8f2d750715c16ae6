//! An instrumented allocation module, shared between the master and the checks.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_allocator::{
    AccumulationProgress, AgentReport, AgentSpec, Allocator, Amounts, Contender, ConvertError,
    Demand, DominantShare, FrameworkSpec, Grant, Hole, PendingTasks, PlanSettings, Quota, Recovery,
    Restrictions, RoleReport, Round, RoundProgress, ServiceRank, Share, SharePolicy,
    Unavailability, Unoffered,
};
use allotment_master::MasterConfig;
use allotment_types::{AgentId, FrameworkId, Resources, Role, Timestamp};

use crate::faults::injected_bug::InjectedBug;

/// A shared handle to an allocator.
#[derive(Debug, Clone)]
pub(crate) struct InstrumentedAllocator {
    inner: Arc<Mutex<InstrumentedAllocatorState>>,
    bug: InjectedBug,
    /// Whether changed agents are tracked for the checks.
    checked: bool,
}

#[derive(Debug)]
struct InstrumentedAllocatorState {
    module: Box<dyn Allocator>,
    /// The agents that were updated or allocated from since the last check.
    touched: BTreeSet<AgentId>,
}

/// Exclusive access to the module.
struct AllocatorGuard<'a>(MutexGuard<'a, InstrumentedAllocatorState>);

impl Deref for AllocatorGuard<'_> {
    type Target = dyn Allocator;

    fn deref(&self) -> &Self::Target {
        &*self.0.module
    }
}

impl DerefMut for AllocatorGuard<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut *self.0.module
    }
}

impl InstrumentedAllocator {
    /// With `checked`, changed agents are tracked.
    pub(crate) fn new(module: Box<dyn Allocator>, bug: InjectedBug, checked: bool) -> Self {
        Self {
            inner: Arc::new(Mutex::new(InstrumentedAllocatorState {
                module,
                touched: BTreeSet::new(),
            })),
            bug,
            checked,
        }
    }

    /// Takes the agents that were updated or allocated from since the last call.
    pub(crate) fn take_touched(&self) -> BTreeSet<AgentId> {
        std::mem::take(&mut self.module().0.touched)
    }

    fn module(&self) -> AllocatorGuard<'_> {
        AllocatorGuard(self.inner.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Locks the module for an update to an agent, and marks the agent as changed.
    fn module_for_agent(&self, agent: &AgentId) -> AllocatorGuard<'_> {
        let mut module = self.module();
        if self.checked && !module.0.touched.contains(agent) {
            module.0.touched.insert(agent.clone());
        }
        module
    }
}

impl SharePolicy for InstrumentedAllocator {
    fn rank(&self, contender: &Contender<'_>) -> ServiceRank {
        self.module()
            .share_policy()
            .unwrap_or(&DominantShare)
            .rank(contender)
    }
}

impl Allocator for InstrumentedAllocator {
    fn share_policy(&self) -> Option<&dyn SharePolicy> {
        self.module().share_policy().is_some().then_some(self)
    }

    fn advance_share_policy(&mut self, now: Timestamp) {
        self.module().advance_share_policy(now);
    }

    fn add_framework(&mut self, framework: &FrameworkId, spec: FrameworkSpec) {
        self.module().add_framework(framework, spec);
    }

    fn deactivate_framework(&mut self, framework: &FrameworkId) {
        self.module().deactivate_framework(framework);
    }

    fn remove_framework(&mut self, framework: &FrameworkId) {
        self.module().remove_framework(framework);
    }

    fn add_agent(&mut self, agent: &AgentId, spec: AgentSpec) {
        self.module_for_agent(agent).add_agent(agent, spec);
    }

    fn set_agent_active(&mut self, agent: &AgentId, active: bool) {
        let active = active || self.bug == InjectedBug::InactiveAgentOffered;
        self.module_for_agent(agent).set_agent_active(agent, active);
    }

    fn remove_agent(&mut self, agent: &AgentId) {
        self.module_for_agent(agent).remove_agent(agent);
    }

    fn recover(&mut self, now: Timestamp, agent: &AgentId, grant: &Grant, recovery: Recovery) {
        let mut module = self.module_for_agent(agent);
        match (self.bug, recovery) {
            (InjectedBug::FreedTwice, _) => {
                module.recover(now, agent, grant, Recovery::Ended);
                module.recover(now, agent, grant, Recovery::Ended);
            }
            (InjectedBug::FreedNever, _) => {}
            (InjectedBug::SilenceForgiven, Recovery::Declined { refuse_for, .. })
                if refuse_for >= MasterConfig::default().offer_timeout =>
            {
                module.recover(now, agent, grant, Recovery::Rescinded);
            }
            _ => module.recover(now, agent, grant, recovery),
        }
    }

    fn suppress(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        self.module().suppress(framework, roles);
    }

    fn revive(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        if self.bug == InjectedBug::ReviveForgotten {
            return;
        }
        self.module().revive(framework, roles);
    }

    fn set_unavailability(&mut self, agent: &AgentId, unavailability: Option<Unavailability>) {
        self.module().set_unavailability(agent, unavailability);
    }

    fn answer_inverse(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        until: Option<Timestamp>,
    ) {
        self.module().answer_inverse(agent, framework, until);
    }

    fn convert(
        &mut self,
        agent: &AgentId,
        holder: Option<(&FrameworkId, &Role)>,
        from: &Resources,
        to: &Resources,
    ) -> Result<(), ConvertError> {
        self.module_for_agent(agent)
            .convert(agent, holder, from, to)
    }

    fn set_demand(&mut self, framework: &FrameworkId, role: &Role, demand: Option<Demand>) {
        self.module().set_demand(framework, role, demand);
    }

    fn set_pending(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        tasks: Option<Vec<PendingTasks>>,
    ) {
        self.module().set_pending(framework, role, tasks);
    }

    fn set_quota(&mut self, role: &Role, quota: Quota) {
        if self.bug != InjectedBug::LimitIgnored {
            self.module().set_quota(role, quota);
        }
    }

    fn plan_settings(&self) -> Option<PlanSettings> {
        self.module().plan_settings()
    }

    fn restrict(&mut self, restrictions: &Restrictions) {
        self.module().restrict(restrictions);
    }

    fn may_offer(&self, framework: &FrameworkId, role: &Role, agent: &AgentId) -> bool {
        self.module().may_offer(framework, role, agent)
    }

    fn grant(&mut self, agent: &AgentId, grant: &Grant) -> bool {
        self.module_for_agent(agent).grant(agent, grant)
    }

    fn pause(&mut self) {
        self.module().pause();
    }

    fn resume(&mut self) {
        self.module().resume();
    }

    fn quota(&self, role: &Role) -> Quota {
        self.module().quota(role)
    }

    fn consumed(&self, role: &Role) -> Amounts {
        self.module().consumed(role)
    }

    fn holes(&self) -> Vec<Hole> {
        self.module().holes()
    }

    fn pending(&self, role: &Role) -> Vec<PendingTasks> {
        self.module().pending(role)
    }

    fn kept(&self) -> Vec<AccumulationProgress> {
        self.module().kept()
    }

    fn set_weight(&mut self, role: &Role, weight_thousandths: u64) {
        self.module().set_weight(role, weight_thousandths);
    }

    fn allocate(&mut self, now: Timestamp) -> Round {
        let mut module = self.module();
        let mut round = module.allocate(now);
        if self.checked {
            let agents = round
                .allocations
                .iter()
                .map(|allocation| allocation.agent.clone());
            module.0.touched.extend(agents);
        }
        if self.bug == InjectedBug::OfferedTwice {
            let duplicate = round.allocations.first().cloned();
            round.allocations.extend(duplicate);
        }
        round
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.module().next_deadline()
    }

    fn explain(&self, now: Timestamp, framework: &FrameworkId) -> Vec<Unoffered> {
        self.module().explain(now, framework)
    }

    fn explain_role(&self, role: &Role) -> Option<RoleReport> {
        self.module().explain_role(role)
    }

    fn explain_agent(&self, now: Timestamp, agent: &AgentId) -> Option<AgentReport> {
        self.module().explain_agent(now, agent)
    }

    fn under_way(&self) -> Option<RoundProgress> {
        self.module().under_way()
    }

    fn role_share(&self, role: &Role) -> Share {
        self.module().role_share(role)
    }

    fn framework_share(&self, framework: &FrameworkId) -> Share {
        self.module().framework_share(framework)
    }

    fn weight(&self, role: &Role) -> u64 {
        self.module().weight(role)
    }

    fn free(&self, agent: &AgentId) -> Resources {
        self.module().free(agent)
    }

    fn held(&self, agent: &AgentId) -> Vec<Grant> {
        self.module().held(agent)
    }
}
