//! The replacement for a framework's `Service` in a test.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::runtime::{Action, Failure, Framework, InputOf, RequestId};
use allotment_framework_sdk::{Call, ExecutorData, Extras, Timestamp};
use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_proto::allot::{AgentView, DemandView, RoleView};

use crate::LaunchedTask;
use crate::process::ProcessEnvironment;

/// Performs a framework's effects. It outlives crashes, so it can also play the systems that the
/// framework talks to.
pub trait TestEdge: 'static {
    /// The core under test.
    type Framework: Framework;

    /// The framework's labels; see `Service::LABELS`.
    const LABELS: &'static [(&'static str, &'static str)] = &[];

    /// Runs at every start, and returns the settings for [`Framework::load`]; see `Service::lead`.
    fn start(
        &mut self,
        context: &mut TestEdgeContext<'_, Self::Framework>,
    ) -> <Self::Framework as Framework>::Settings;

    /// Performs one effect, after the records of its step are durable.
    fn perform(
        &mut self,
        effect: <Self::Framework as Framework>::Effect,
        context: &mut TestEdgeContext<'_, Self::Framework>,
    );

    /// Notices that the core gets directly before `input`; see `Service::annotate`.
    fn annotate(
        _input: &InputOf<Self::Framework>,
        _data: &ExecutorData,
    ) -> Vec<<Self::Framework as Framework>::Notice> {
        Vec::new()
    }
}

/// The [`TestEdge`] of a framework whose effects are [`Action`]s.
pub struct Actions<F: Framework>(F::Settings);

impl<F: Framework> Actions<F> {
    /// Every start gets a clone of these settings.
    pub const fn new(settings: F::Settings) -> Self {
        Self(settings)
    }
}

impl<F> TestEdge for Actions<F>
where
    F: Framework<Settings: Clone, Effect = Action<<F as Framework>::Response>>,
{
    type Framework = F;

    fn start(&mut self, _: &mut TestEdgeContext<'_, F>) -> F::Settings {
        self.0.clone()
    }

    fn perform(&mut self, action: F::Effect, context: &mut TestEdgeContext<'_, F>) {
        match action {
            Action::Call(call, extras) => context.call_with(call, extras),
            Action::Respond(id, response) => context.respond(id, response),
        }
    }
}

impl<F: Framework> std::fmt::Debug for Actions<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Actions").finish_non_exhaustive()
    }
}

/// The outcome of each request until the test takes it; `None` while it waits.
pub(crate) type Responses<F> =
    BTreeMap<RequestId, Option<Result<<F as Framework>::Response, Failure>>>;

/// The operations available to a [`TestEdge`]. Calls and notices are dropped while the framework is
/// down.
pub struct TestEdgeContext<'a, F: Framework> {
    pub(crate) world: ProcessEnvironment<'a>,
    pub(crate) responses: &'a mut Responses<F>,
    pub(crate) calls: Vec<(Call, Extras)>,
    pub(crate) notices: Vec<(Duration, F::Notice)>,
}

impl<F: Framework> TestEdgeContext<'_, F> {
    /// The virtual time.
    pub const fn now(&self) -> Timestamp {
        self.world.network.now
    }

    /// A number below `bound`, drawn from the cluster's seed.
    pub fn random_below(&mut self, bound: u64) -> u64 {
        self.world.network.random.below(bound)
    }

    /// See [`TestCluster::tasks`](crate::TestCluster::tasks).
    pub const fn tasks(&self) -> &[LaunchedTask] {
        self.world.tasks
    }

    /// Sends a call to the master.
    pub fn call(&mut self, call: Call) {
        self.call_with(call, Extras::default());
    }

    /// Sends a call with extras to the master.
    pub fn call_with(&mut self, call: Call, extras: Extras) {
        self.calls.push((call, extras));
    }

    /// Answers a request.
    pub fn respond(&mut self, id: RequestId, response: F::Response) {
        if let Some(waiting @ None) = self.responses.get_mut(&id) {
            *waiting = Some(Ok(response));
        }
    }

    /// Gives the core a notice in its next turn.
    pub fn notify(&mut self, notice: F::Notice) {
        self.notify_after(Duration::ZERO, notice);
    }

    /// Gives the core a notice later, unless the framework crashes first.
    pub fn notify_after(&mut self, delay: Duration, notice: F::Notice) {
        self.notices.push((delay, notice));
    }

    /// The master's agents, or `None` during a failover.
    pub fn agents(&mut self) -> Option<Vec<AgentView>> {
        match self.ask(MasterRequest::ListAgents)? {
            MasterReply::Agents(agents) => Some(agents),
            _ => None,
        }
    }

    /// The master's roles, or `None` during a failover.
    pub fn roles(&mut self) -> Option<Vec<RoleView>> {
        match self.ask(MasterRequest::ListRoles)? {
            MasterReply::Roles(roles) => Some(roles),
            _ => None,
        }
    }

    /// The cluster's waiting work, or `None` during a failover.
    pub fn demand(&mut self) -> Option<DemandView> {
        match self.ask(MasterRequest::GetDemand)? {
            MasterReply::Demand(demand) => Some(demand),
            _ => None,
        }
    }

    fn ask(&mut self, request: MasterRequest) -> Option<MasterReply> {
        self.world.master.ask(request, self.world.network)?.ok()
    }
}

impl<F: Framework> std::fmt::Debug for TestEdgeContext<'_, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}
