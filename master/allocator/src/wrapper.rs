//! Wrapper modules: implement a custom policy in a few lines by delegating to another module.

use std::collections::BTreeSet;
use std::fmt;

use allotment_types::{AgentId, FrameworkId, Resources, Role, Timestamp};

use crate::{
    AccumulationProgress, AgentReport, AgentSpec, Allocator, Amounts, ConvertError, Demand,
    FrameworkSpec, Grant, Hole, PendingTasks, PlanSettings, Quota, Recovery, Restrictions,
    RoleReport, Round, RoundProgress, Share, SharePolicy, Unavailability, Unoffered,
};

/// Declares [`Around`], whose methods mirror [`Allocator`] and delegate to the inner module, and
/// makes every implementor an allocator. `tell` marks `&mut self` methods and `ask` marks `&self`
/// methods.
macro_rules! around {
    ($($kind:ident $name:ident($($arg:ident: $type:ty),*) $(-> $out:ty)?;)*) => {
        /// A module that wraps another one and delegates to it by default.
        ///
        /// This trait has every method of [`Allocator`], each forwarding to the inner module. An
        /// implementor provides the inner module and overrides only the methods it wants to change.
        /// Code that uses such a module should import only [`Allocator`], because both traits have
        /// the same methods.
        ///
        /// ```
        /// # use allotment_allocator::{Allocator, Around, Drf, FrameworkSpec};
        /// # use allotment_types::FrameworkId;
        /// /// Ignores the GPU capability of every framework.
        /// #[derive(Debug, Default)]
        /// struct NoGpus(Drf);
        ///
        /// impl Around for NoGpus {
        ///     fn inner(&self) -> &dyn Allocator {
        ///         &self.0
        ///     }
        ///
        ///     fn inner_mut(&mut self) -> &mut dyn Allocator {
        ///         &mut self.0
        ///     }
        ///
        ///     fn add_framework(&mut self, framework: &FrameworkId, mut spec: FrameworkSpec) {
        ///         spec.capabilities.gpu = false;
        ///         self.0.add_framework(framework, spec);
        ///     }
        /// }
        ///
        /// let module: Box<dyn Allocator> = Box::new(NoGpus::default());
        /// ```
        pub trait Around: fmt::Debug + Send {
            /// The wrapped module.
            fn inner(&self) -> &dyn Allocator;

            /// The wrapped module, mutably.
            fn inner_mut(&mut self) -> &mut dyn Allocator;

            $(around!(@passed_on $kind $name($($arg: $type),*) $(-> $out)?);)*
        }

        impl<M: Around> Allocator for M {
            $(around!(@made $kind $name($($arg: $type),*) $(-> $out)?);)*
        }
    };
    (@passed_on tell $name:ident($($arg:ident: $type:ty),*) $(-> $out:ty)?) => {
        #[doc = concat!("See [`Allocator::", stringify!($name), "`].")]
        fn $name(&mut self, $($arg: $type),*) $(-> $out)? {
            self.inner_mut().$name($($arg),*)
        }
    };
    (@passed_on ask $name:ident($($arg:ident: $type:ty),*) $(-> $out:ty)?) => {
        #[doc = concat!("See [`Allocator::", stringify!($name), "`].")]
        fn $name(&self, $($arg: $type),*) $(-> $out)? {
            self.inner().$name($($arg),*)
        }
    };
    (@made tell $name:ident($($arg:ident: $type:ty),*) $(-> $out:ty)?) => {
        fn $name(&mut self, $($arg: $type),*) $(-> $out)? {
            Around::$name(self, $($arg),*)
        }
    };
    (@made ask $name:ident($($arg:ident: $type:ty),*) $(-> $out:ty)?) => {
        fn $name(&self, $($arg: $type),*) $(-> $out)? {
            Around::$name(self, $($arg),*)
        }
    };
}

around! {
    tell add_framework(framework: &FrameworkId, spec: FrameworkSpec);
    tell deactivate_framework(framework: &FrameworkId);
    tell remove_framework(framework: &FrameworkId);
    tell add_agent(agent: &AgentId, spec: AgentSpec);
    tell set_agent_active(agent: &AgentId, active: bool);
    tell set_unavailability(agent: &AgentId, unavailability: Option<Unavailability>);
    tell answer_inverse(agent: &AgentId, framework: &FrameworkId, until: Option<Timestamp>);
    tell remove_agent(agent: &AgentId);
    tell recover(now: Timestamp, agent: &AgentId, grant: &Grant, recovery: Recovery);
    tell convert(
        agent: &AgentId,
        holder: Option<(&FrameworkId, &Role)>,
        from: &Resources,
        to: &Resources
    ) -> Result<(), ConvertError>;
    tell suppress(framework: &FrameworkId, roles: &BTreeSet<Role>);
    tell revive(framework: &FrameworkId, roles: &BTreeSet<Role>);
    tell set_demand(framework: &FrameworkId, role: &Role, demand: Option<Demand>);
    tell set_pending(framework: &FrameworkId, role: &Role, pending: Option<Vec<PendingTasks>>);
    tell set_smallest_task(framework: &FrameworkId, role: &Role, amounts: Option<Amounts>);
    tell set_weight(role: &Role, weight_thousandths: u64);
    tell set_quota(role: &Role, quota: Quota);
    tell restrict(restrictions: &Restrictions);
    tell grant(agent: &AgentId, grant: &Grant) -> bool;
    ask plan_settings() -> Option<PlanSettings>;
    ask may_offer(framework: &FrameworkId, role: &Role, agent: &AgentId) -> bool;
    ask share_policy() -> Option<&dyn SharePolicy>;
    tell advance_share_policy(now: Timestamp);
    tell pause();
    tell resume();
    tell allocate(now: Timestamp) -> Round;
    ask next_deadline() -> Option<Timestamp>;
    ask explain(now: Timestamp, framework: &FrameworkId) -> Vec<Unoffered>;
    ask explain_role(role: &Role) -> Option<RoleReport>;
    ask explain_agent(now: Timestamp, agent: &AgentId) -> Option<AgentReport>;
    ask under_way() -> Option<RoundProgress>;
    ask role_share(role: &Role) -> Share;
    ask framework_share(framework: &FrameworkId) -> Share;
    ask weight(role: &Role) -> u64;
    ask quota(role: &Role) -> Quota;
    ask consumed(role: &Role) -> Amounts;
    ask pending(role: &Role) -> Vec<PendingTasks>;
    ask holes() -> Vec<Hole>;
    ask kept() -> Vec<AccumulationProgress>;
    ask free(agent: &AgentId) -> Resources;
    ask held(agent: &AgentId) -> Vec<Grant>;
}
