//! The allocation module: decides which framework is offered which resources, and explains why
//! others are not.
//!
//! A module is a pure state machine behind [`Allocator`]: it receives cluster changes and returns
//! allocations and explanations. It uses no sockets, clocks or protobuf. It guarantees
//! conservation: at every instant each resource of an agent is either free or allocated to one
//! framework in one role (a shared volume may be allocated to any number of them). As in Mesos,
//! *allocated* covers both offered and used resources; the master distinguishes the two.
//!
//! - [`SharePolicy`]: the order of roles and frameworks, which is the easiest part to replace.
//! - [`Around`]: wraps another module and overrides some of its methods.
//! - [`spec`]: the inputs and outputs of a module.
//! - [`config`]: the settings of the built-in modules.
//! - [`constraint`]: offer constraints, which select agents for a framework.
//! - [`modules`]: the registry of modules by name.
//! - [`drf`]: the default module, hierarchical weighted dominant resource fairness.
//! - [`random`], [`best_fit`]: the other built-in modules.
//! - [`explain`]: structured reasons why a framework was not offered an agent.
//! - `conformance` (behind the feature of that name): a test suite for the invariants that every
//!   module must uphold.

pub mod best_fit;
pub mod config;
#[cfg(feature = "conformance")]
pub mod conformance;
pub mod constraint;
pub mod drf;
mod engine;
pub mod explain;
pub mod modules;
mod planning;
pub mod random;
mod share_policy;
pub mod spec;
mod wrapper;

use std::collections::BTreeSet;
use std::fmt;

use allotment_types::{AgentId, FrameworkId, Resources, Role, Timestamp};

/// The former name of [`AllocatorEngine`].
pub use self::AllocatorEngine as Engine;
/// The former name of [`AllocatorSettings`].
pub use self::AllocatorSettings as Settings;
/// The former name of [`LimitUsage`].
pub use self::LimitUsage as Room;
/// The former name of [`ModuleConstructor`].
pub use self::ModuleConstructor as Make;
pub use best_fit::BestFit;
pub use config::{AllocatorSettings, Placement};
pub use constraint::Constraints;
pub use drf::Drf;
pub use engine::AllocatorEngine;
pub use explain::{
    AgentReport, ClientReport, LimitUsage, OfferEligibility, RoleReport, Standing, Unoffered,
};
pub use modules::{ModuleConstructor, ModuleError, Modules};
pub use planning::{PlanSettings, Restrictions};
pub use random::RandomSorter;
pub use share_policy::{Contender, ContenderId, DominantShare, ServiceRank, SharePolicy};
pub use spec::*;
pub use wrapper::Around;

/// An allocation module.
///
/// Calls about unknown frameworks or agents are ignored, because the master removes them in any
/// order. Every method is deterministic; ties are finally broken by id.
pub trait Allocator: fmt::Debug + Send {
    /// Adds or updates a framework, and activates it. It keeps its allocations, and its filters in
    /// the roles that it retains and that were not suppressed before.
    fn add_framework(&mut self, framework: &FrameworkId, spec: FrameworkSpec);

    /// Deactivates a disconnected framework: it gets no offers until it is added again. Its filters
    /// and demands are dropped; its allocations remain.
    fn deactivate_framework(&mut self, framework: &FrameworkId);

    /// Removes a framework and frees its remaining allocations.
    fn remove_framework(&mut self, framework: &FrameworkId);

    /// Adds a registered agent. Replaces any previous state for it, including filters.
    fn add_agent(&mut self, agent: &AgentId, spec: AgentSpec);

    /// Enables offers from an agent (`true`), or disables them while it is disconnected,
    /// deactivated or drained (`false`).
    fn set_agent_active(&mut self, agent: &AgentId, active: bool);

    /// Sets the agent's maintenance window, or clears it with `None`. Frameworks with allocations
    /// on the agent receive inverse offers.
    fn set_unavailability(&mut self, agent: &AgentId, unavailability: Option<Unavailability>);

    /// Records that an inverse offer was answered or rescinded. Another one may be sent after
    /// `until` (`None`: immediately).
    fn answer_inverse(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        until: Option<Timestamp>,
    );

    /// Removes an agent and all allocations on it.
    fn remove_agent(&mut self, agent: &AgentId);

    /// Frees `grant.resources` on `agent`. Anything beyond the framework's allocation is ignored.
    fn recover(&mut self, now: Timestamp, agent: &AgentId, grant: &Grant, recovery: Recovery);

    /// Converts resources of `agent`: reserves or unreserves them, or creates or destroys a volume.
    ///
    /// With `holder` they stay allocated to that framework in that role; without it they must be
    /// free and stay free. `from` and `to` have equal amounts, except when an oversubscribed agent
    /// gains or loses free revocable `cpus`, in which case one of them is empty.
    ///
    /// # Errors
    /// [`ConvertError`] if the holder or the free resources do not contain `from`. Nothing is
    /// changed in that case.
    fn convert(
        &mut self,
        agent: &AgentId,
        holder: Option<(&FrameworkId, &Role)>,
        from: &Resources,
        to: &Resources,
    ) -> Result<(), ConvertError>;

    /// Suppresses offers to the framework in these roles, or in all its roles if the set is empty.
    fn suppress(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>);

    /// Revives offers to the framework in these roles (all if empty) and clears its filters for
    /// them.
    fn revive(&mut self, framework: &FrameworkId, roles: &BTreeSet<Role>);

    /// Sets the framework's demand in this role. With `None` the demand is cleared and the
    /// framework is offered resources by share alone.
    fn set_demand(&mut self, framework: &FrameworkId, role: &Role, demand: Option<Demand>);

    /// Sets the tasks that the framework is waiting to launch in this role, the most important size
    /// first.
    ///
    /// With `None`, task sizes are inferred from the resources that its tasks released and from the
    /// offers it declines. Cleared when the framework disconnects.
    fn set_pending(
        &mut self,
        _framework: &FrameworkId,
        _role: &Role,
        _pending: Option<Vec<PendingTasks>>,
    ) {
    }

    /// Sets the amounts that every waiting task of the framework in this role needs. A module may
    /// leave out offers that lack them. `None` and [`Self::add_framework`] remove the setting.
    fn set_smallest_task(
        &mut self,
        _framework: &FrameworkId,
        _role: &Role,
        _amounts: Option<Amounts>,
    ) {
    }

    /// The pending tasks reported by frameworks that accept offers in this role or its descendants.
    fn pending(&self, _role: &Role) -> Vec<PendingTasks> {
        Vec::new()
    }

    /// The settings for the master's planner. A module that returns some must implement
    /// [`Self::restrict`], [`Self::may_offer`] and [`Self::grant`]. With `None` the planner only
    /// preempts, and waiting tasks reach the module through [`Self::set_pending`].
    fn plan_settings(&self) -> Option<PlanSettings> {
        None
    }

    /// The order in which the planner divides contended room, together with [`Self::weight`]. With
    /// `None` the planner leaves free room to [`Self::allocate`], and reserves by dominant share.
    fn share_policy(&self) -> Option<&dyn SharePolicy> {
        None
    }

    /// Brings the history of the share policy up to `now`. The master calls it before it plans.
    fn advance_share_policy(&mut self, _now: Timestamp) {}

    /// Replaces the restrictions on what later rounds may offer.
    fn restrict(&mut self, _restrictions: &Restrictions) {}

    /// Whether the framework is eligible for offers from this agent in this role, regardless of
    /// what is free there.
    fn may_offer(&self, _framework: &FrameworkId, _role: &Role, _agent: &AgentId) -> bool {
        true
    }

    /// Allocates free resources outside of a round, regardless of restrictions, filters and quotas.
    /// Returns false, and changes nothing, when they are not free or must not be offered.
    fn grant(&mut self, _agent: &AgentId, _grant: &Grant) -> bool {
        false
    }

    /// Sets a role's weight in thousandths, which must be above 0. The role's share is divided by
    /// its weight.
    fn set_weight(&mut self, role: &Role, weight_thousandths: u64);

    /// Sets the guarantees and limits of a role and its descendants. The default quota removes
    /// both.
    fn set_quota(&mut self, role: &Role, quota: Quota);

    /// Pauses allocation until [`Self::resume`], while the master's view of the cluster is
    /// incomplete.
    fn pause(&mut self);

    /// Resumes allocation.
    fn resume(&mut self);

    /// Runs an allocation round. Everything returned counts as allocated from now on. A second
    /// round with no changes in between returns nothing.
    fn allocate(&mut self, now: Timestamp) -> Round;

    /// The next time at which something expires, so that a round is useful even if nothing else
    /// changes.
    fn next_deadline(&self) -> Option<Timestamp>;

    /// Explains why `framework` was offered nothing: one reason for each agent without an offer, or
    /// one for the whole framework. Explanations cost nothing until this is called.
    fn explain(&self, now: Timestamp, framework: &FrameworkId) -> Vec<Unoffered>;

    /// Reports a role's state and why it gets no more resources. `None` if the role is unknown.
    fn explain_role(&self, _role: &Role) -> Option<RoleReport> {
        None
    }

    /// Reports an agent's state and why its free resources were not offered. `None` if the agent is
    /// unknown.
    fn explain_agent(&self, _now: Timestamp, _agent: &AgentId) -> Option<AgentReport> {
        None
    }

    /// The progress of the round that the last call left unfinished. `None` if there is none, or if
    /// the module does not report progress.
    fn under_way(&self) -> Option<RoundProgress> {
        None
    }

    /// The dominant share of a role, including the allocations of its descendants.
    fn role_share(&self, role: &Role) -> Share;

    /// The dominant share of a framework over all its roles.
    fn framework_share(&self, framework: &FrameworkId) -> Share;

    /// The weight of a role in thousandths; 1000 unless set.
    fn weight(&self, role: &Role) -> u64;

    /// The quota of a role; the default when none was set.
    fn quota(&self, role: &Role) -> Quota;

    /// The amounts charged to the role's quota: all reservations for it or its descendants, plus
    /// their unreserved allocations. Revocable resources are excluded.
    fn consumed(&self, role: &Role) -> Amounts;

    /// The current accumulations. "Hole" is the released name for an accumulation.
    fn holes(&self) -> Vec<Hole>;

    /// The current accumulations with their progress. Empty if the module does not report progress.
    fn kept(&self) -> Vec<AccumulationProgress> {
        Vec::new()
    }

    /// The unallocated resources of an agent; empty if the agent is unknown.
    ///
    /// Together with [`Self::held`] this equals the agent's total exactly (apart from shared
    /// volumes, which always appear here), so a caller can check its own accounting.
    fn free(&self, agent: &AgentId) -> Resources;

    /// The allocations on an agent, offered or used: one grant per framework and role, sorted by
    /// both.
    fn held(&self, agent: &AgentId) -> Vec<Grant>;
}
