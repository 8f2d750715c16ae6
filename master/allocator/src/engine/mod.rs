//! The engine of the built-in modules: state, eligibility rules and rounds. An [`AllocationPolicy`]
//! decides the order of clients.
//!
//! `docs/design/allocation.md` specifies its behaviour. Inputs update the [`AllocatorState`]
//! immediately ([`framework_inputs`], [`agent_inputs`]). Any change that may enable a new grant is
//! recorded in [`PendingChanges`](changes::PendingChanges). A [`round`] examines only those changes
//! and applies the eligibility rules ([`eligibility`]) to find what a client may be granted. Start
//! reading at `round`.
//!
//! # Terms
//!
//! - *Client*: a framework in one of its roles. It is *active* while it accepts offers.
//! - *Grant*: the decision to offer resources of one agent to one client. The client then *holds*
//!   them, whether they are still on offer or in use.
//! - *Lot*: the part of a resource that has the same reservations, disk information, and shared and
//!   revocable flags. It is *plain* if it has none of these.
//! - *Bundle*: a set of resources on one agent. The bundle of a demand is the size of one task.
//! - *Demand*: a client's request for a number of bundles of one size. The client is then offered
//!   only whole bundles.
//! - *Headroom*: the free unreserved resources needed for unsatisfied quota guarantees. The amount
//!   beyond it is *spare*.
//! - *Accumulation*: resources freed on one agent are withheld from other clients until a large
//!   task of one client, the *beneficiary*, fits. The released API calls it a *hole*.
//! - *Review*: deciding an accumulation again, because more was freed but the task still does not
//!   fit.
//! - *Deprioritised*: served last for bundles no larger than those that the client keeps declining.
//! - *Evaluation*: considering one client on one agent; the unit in which work is limited. The
//!   released API calls it a *look*.
//! - *Restrictions*: resources and quota that the master's demand planner withholds from rounds.
//! - *Slot*: the index of an agent, framework, client or role in its table.

mod accumulation;
mod agent_inputs;
mod agents;
mod beneficiary;
mod bundle;
mod changes;
mod clients;
mod comparison;
mod deprioritisation;
mod eligibility;
mod explanation;
mod filters;
mod framework_inputs;
mod maintenance;
mod order;
mod placement;
mod policy;
mod progress;
mod quota;
mod ranking;
mod ranks;
mod restrictions;
mod roles;
mod round;
mod sizes;
mod slab;
mod smallest;
mod state;
mod sums;
mod views;

use std::collections::BTreeSet;

use allotment_types::{AgentId, FrameworkId, Resources, Role, Timestamp};

use crate::{
    Accumulation, AccumulationProgress, AgentReport, AgentSpec, Allocator, AllocatorSettings,
    Amounts, ConvertError, Demand, FrameworkSpec, Grant, PendingTasks, PlanSettings, Quota,
    Recovery, Restrictions, RoleReport, Round, RoundProgress, Share, SharePolicy, Unavailability,
    Unoffered,
};

pub(crate) use eligibility::AllocationPhase;
pub(crate) use order::ChildFilter;
pub(crate) use policy::AllocationPolicy;
pub(crate) use state::AllocatorState;

pub(crate) use roles::{ROOT, RoleBranch, WalkControl};
pub(crate) use sizes::TaskSizeInfo;
pub(crate) use slab::SlabSlot;

/// An allocation module built from the shared engine and a policy.
#[derive(Debug)]
pub struct AllocatorEngine<P> {
    state: AllocatorState,
    policy: P,
}

impl<P> AllocatorEngine<P> {
    pub(crate) fn with_policy(settings: AllocatorSettings, policy: P) -> Self {
        Self {
            state: AllocatorState::new(settings),
            policy,
        }
    }

    pub(crate) fn set_share_policy(&mut self, policy: Box<dyn SharePolicy>) {
        self.state.custom_policy = Some(ranking::CustomPolicy::new(policy));
    }
}

impl<P: AllocationPolicy> Allocator for AllocatorEngine<P> {
    fn add_framework(&mut self, framework: &FrameworkId, spec: FrameworkSpec) {
        self.state.add_framework(framework, spec);
    }

    fn deactivate_framework(&mut self, framework: &FrameworkId) {
        self.state.deactivate_framework(framework);
    }

    fn remove_framework(&mut self, framework: &FrameworkId) {
        self.state.remove_framework(framework);
    }

    fn add_agent(&mut self, agent: &AgentId, spec: AgentSpec) {
        self.state.add_agent(agent, spec);
    }

    fn set_agent_active(&mut self, agent: &AgentId, active: bool) {
        self.state.set_agent_active(agent, active);
    }

    fn set_unavailability(&mut self, agent: &AgentId, unavailability: Option<Unavailability>) {
        self.state.set_unavailability(agent, unavailability);
    }

    fn answer_inverse(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        until: Option<Timestamp>,
    ) {
        self.state.answer_inverse(agent, framework, until);
    }

    fn remove_agent(&mut self, agent: &AgentId) {
        self.state.remove_agent(agent);
    }

    fn recover(&mut self, now: Timestamp, agent: &AgentId, grant: &Grant, recovery: Recovery) {
        self.state.recover(now, agent, grant, recovery);
    }

    fn convert(
        &mut self,
        agent: &AgentId,
        holder: Option<(&FrameworkId, &Role)>,
        from: &Resources,
        to: &Resources,
    ) -> Result<(), ConvertError> {
        self.state.convert(agent, holder, from, to)
    }

    fn suppress(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        self.state.suppress(framework, roles);
    }

    fn revive(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        self.state.revive(framework, roles);
    }

    fn set_demand(&mut self, framework: &FrameworkId, role: &Role, demand: Option<Demand>) {
        self.state.set_demand(framework, role, demand);
    }

    fn set_pending(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        tasks: Option<Vec<PendingTasks>>,
    ) {
        self.state.set_pending(framework, role, tasks.as_deref());
    }

    fn set_smallest_task(
        &mut self,
        framework: &FrameworkId,
        role: &Role,
        amounts: Option<Amounts>,
    ) {
        self.state
            .set_smallest_task(framework, role, amounts.as_ref());
    }

    fn set_weight(&mut self, role: &Role, weight_thousandths: u64) {
        self.state.set_weight(role, weight_thousandths);
    }

    fn set_quota(&mut self, role: &Role, quota: Quota) {
        self.state.set_quota(role, quota);
    }

    fn plan_settings(&self) -> Option<PlanSettings> {
        let settings = &self.state.settings;
        Some(PlanSettings {
            reserved_percent: settings.kept_percent,
            holds_per_role: settings.holes_per_role,
            hold_timeout: settings.hole_timeout,
            share_excluded: settings.common.share_excluded.clone(),
        })
    }

    fn share_policy(&self) -> Option<&dyn SharePolicy> {
        P::FOLLOWS_SHARES.then(|| self.state.share_policy())
    }

    fn advance_share_policy(&mut self, now: Timestamp) {
        self.state.record_allocations(now);
    }

    fn restrict(&mut self, restrictions: &Restrictions) {
        self.state.restrict(restrictions);
    }

    fn may_offer(&self, framework: &FrameworkId, role: &Role, agent: &AgentId) -> bool {
        self.state.offerable(framework, role, agent).is_some()
    }

    fn grant(&mut self, agent: &AgentId, grant: &Grant) -> bool {
        self.state.grant_directly(agent, grant)
    }

    fn pause(&mut self) {
        self.state.paused = true;
    }

    fn resume(&mut self) {
        self.state.paused = false;
    }

    fn allocate(&mut self, now: Timestamp) -> Round {
        self.state.record_allocations(now);
        let round = self.state.allocate(now, &mut self.policy);
        self.state.note_allocations();
        round
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.state.next_deadline()
    }

    fn explain(&self, now: Timestamp, framework: &FrameworkId) -> Vec<Unoffered> {
        self.state.explain(now, framework, &self.policy)
    }

    fn explain_role(&self, role: &Role) -> Option<RoleReport> {
        self.state.report_role(role)
    }

    fn explain_agent(&self, now: Timestamp, agent: &AgentId) -> Option<AgentReport> {
        self.state.report_agent(now, agent, &self.policy)
    }

    fn under_way(&self) -> Option<RoundProgress> {
        self.state.report_round_progress()
    }

    fn role_share(&self, role: &Role) -> Share {
        self.state.role_share(role)
    }

    fn framework_share(&self, framework: &FrameworkId) -> Share {
        self.state.framework_share(framework)
    }

    fn weight(&self, role: &Role) -> u64 {
        self.state.weight(role)
    }

    fn quota(&self, role: &Role) -> Quota {
        self.state.quota(role)
    }

    fn consumed(&self, role: &Role) -> Amounts {
        self.state.consumed(role)
    }

    fn pending(&self, role: &Role) -> Vec<PendingTasks> {
        self.state.reported_pending(role)
    }

    fn holes(&self) -> Vec<Accumulation> {
        let accumulations = self.state.all_accumulations().into_iter();
        accumulations
            .map(|accumulations| accumulations.accumulation)
            .collect()
    }

    fn kept(&self) -> Vec<AccumulationProgress> {
        self.state.all_accumulations()
    }

    fn free(&self, agent: &AgentId) -> Resources {
        self.state.free(agent)
    }

    fn held(&self, agent: &AgentId) -> Vec<Grant> {
        self.state.held(agent)
    }
}
