//! The engine of the built-in modules: state, eligibility rules and rounds. A [`Policy`] decides
//! the order of clients.
//!
//! `docs/design/allocation.md` specifies its behaviour. A *client* is a framework in one of its
//! roles; it is *active* while it accepts offers. Inputs update the [`Books`] immediately
//! ([`facts`], [`registry`]). Any change that may enable a new grant is recorded in
//! [`News`](news::News). A [`round`] examines only those changes and applies the eligibility rules
//! ([`eligible`]) to find what a client may be granted.

mod accumulation;
mod agents;
mod between;
mod books;
mod bundle;
mod clients;
mod eligible;
mod facts;
mod filters;
mod maintenance;
mod news;
mod order;
mod owed;
mod patience;
mod placement;
mod policy;
mod progress;
mod quota;
mod ranks;
mod registry;
mod restrictions;
mod roles;
mod round;
mod sizes;
mod slab;
mod sums;
mod views;
mod why;

use std::collections::BTreeSet;

use allotment_types::{AgentId, FrameworkId, Resources, Role, Timestamp};

use crate::{
    Accumulation, AgentReport, AgentSpec, Allocator, Amounts, ConvertError, Demand, FrameworkSpec,
    Grant, Kept, Pending, PlanSettings, Quota, Recovery, Restrictions, RoleReport, Round, Settings,
    Share, Unavailability, UnderWay, Unoffered,
};

pub(crate) use books::Books;
pub(crate) use eligible::Phase;
pub(crate) use order::View;
pub(crate) use policy::Policy;

pub(crate) use roles::{Branch, Flow, ROOT};
pub(crate) use sizes::SizeInfo;
pub(crate) use slab::Slot;

/// An allocation module built from the shared engine and a policy.
#[derive(Debug)]
pub struct Engine<P> {
    books: Books,
    policy: P,
}

impl<P> Engine<P> {
    pub(crate) fn with_policy(settings: Settings, policy: P) -> Self {
        Self {
            books: Books::new(settings),
            policy,
        }
    }
}

impl<P: Policy> Allocator for Engine<P> {
    fn add_framework(&mut self, framework: &FrameworkId, spec: FrameworkSpec) {
        self.books.add_framework(framework, spec);
    }

    fn deactivate_framework(&mut self, framework: &FrameworkId) {
        self.books.deactivate_framework(framework);
    }

    fn remove_framework(&mut self, framework: &FrameworkId) {
        self.books.remove_framework(framework);
    }

    fn add_agent(&mut self, agent: &AgentId, spec: AgentSpec) {
        self.books.add_agent(agent, spec);
    }

    fn set_agent_active(&mut self, agent: &AgentId, active: bool) {
        self.books.set_agent_active(agent, active);
    }

    fn set_unavailability(&mut self, agent: &AgentId, unavailability: Option<Unavailability>) {
        self.books.set_unavailability(agent, unavailability);
    }

    fn answer_inverse(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        until: Option<Timestamp>,
    ) {
        self.books.answer_inverse(agent, framework, until);
    }

    fn remove_agent(&mut self, agent: &AgentId) {
        self.books.remove_agent(agent);
    }

    fn recover(&mut self, now: Timestamp, agent: &AgentId, grant: &Grant, recovery: Recovery) {
        self.books.recover(now, agent, grant, recovery);
    }

    fn convert(
        &mut self,
        agent: &AgentId,
        holder: Option<(&FrameworkId, &Role)>,
        from: &Resources,
        to: &Resources,
    ) -> Result<(), ConvertError> {
        self.books.convert(agent, holder, from, to)
    }

    fn suppress(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        self.books.suppress(framework, roles);
    }

    fn revive(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>) {
        self.books.revive(framework, roles);
    }

    fn set_demand(&mut self, framework: &FrameworkId, role: &Role, demand: Option<Demand>) {
        self.books.set_demand(framework, role, demand);
    }

    fn set_pending(&mut self, framework: &FrameworkId, role: &Role, tasks: Option<Vec<Pending>>) {
        self.books.set_pending(framework, role, tasks.as_deref());
    }

    fn set_weight(&mut self, role: &Role, weight_thousandths: u64) {
        self.books.set_weight(role, weight_thousandths);
    }

    fn set_quota(&mut self, role: &Role, quota: Quota) {
        self.books.set_quota(role, quota);
    }

    fn plan_settings(&self) -> Option<PlanSettings> {
        let settings = &self.books.settings;
        Some(PlanSettings {
            reserved_percent: settings.kept_percent,
            holds_per_role: settings.holes_per_role,
            hold_timeout: settings.hole_timeout,
            share_excluded: settings.common.share_excluded.clone(),
        })
    }

    fn restrict(&mut self, restrictions: &Restrictions) {
        self.books.restrict(restrictions);
    }

    fn may_offer(&self, framework: &FrameworkId, role: &Role, agent: &AgentId) -> bool {
        self.books.offerable(framework, role, agent).is_some()
    }

    fn grant(&mut self, agent: &AgentId, grant: &Grant) -> bool {
        self.books.grant_directly(agent, grant)
    }

    fn pause(&mut self) {
        self.books.paused = true;
    }

    fn resume(&mut self) {
        self.books.paused = false;
    }

    fn allocate(&mut self, now: Timestamp) -> Round {
        self.books.allocate(now, &mut self.policy)
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.books.next_deadline()
    }

    fn explain(&self, now: Timestamp, framework: &FrameworkId) -> Vec<Unoffered> {
        self.books.explain(now, framework, &self.policy)
    }

    fn explain_role(&self, role: &Role) -> Option<RoleReport> {
        self.books.report_role(role)
    }

    fn explain_agent(&self, now: Timestamp, agent: &AgentId) -> Option<AgentReport> {
        self.books.report_agent(now, agent, &self.policy)
    }

    fn under_way(&self) -> Option<UnderWay> {
        self.books.report_under_way()
    }

    fn role_share(&self, role: &Role) -> Share {
        self.books.role_share(role)
    }

    fn framework_share(&self, framework: &FrameworkId) -> Share {
        self.books.framework_share(framework)
    }

    fn weight(&self, role: &Role) -> u64 {
        self.books.weight(role)
    }

    fn quota(&self, role: &Role) -> Quota {
        self.books.quota(role)
    }

    fn consumed(&self, role: &Role) -> Amounts {
        self.books.consumed(role)
    }

    fn pending(&self, role: &Role) -> Vec<Pending> {
        self.books.said_to_wait(role)
    }

    fn holes(&self) -> Vec<Accumulation> {
        let kept = self.books.kept_accumulations().into_iter();
        kept.map(|kept| kept.accumulation).collect()
    }

    fn kept(&self) -> Vec<Kept> {
        self.books.kept_accumulations()
    }

    fn free(&self, agent: &AgentId) -> Resources {
        self.books.free(agent)
    }

    fn held(&self, agent: &AgentId) -> Vec<Grant> {
        self.books.held(agent)
    }
}
