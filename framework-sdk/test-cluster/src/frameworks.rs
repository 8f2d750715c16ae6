//! Adds frameworks to a cluster, talks to them and inspects them.

use std::any::Any;
use std::marker::PhantomData;
use std::time::Duration;

use allotment_framework_sdk::runtime::{
    Action, Entries, Explanation, Failure, Framework, KeyValue, Query, RequestId,
};
use allotment_framework_sdk::security::Caller;
use allotment_framework_sdk::{Call, Config, Event, Extras, FrameworkId};

use crate::cluster::CONNECT_TIMEOUT;
use crate::process::{ProcessEnvironment, VirtualProcess};
use crate::{
    Actions, KeyValueStore, LaunchedTask, TestCluster, TestEdge, TestEdgeContext, TestStorage,
};

/// How long a request waits for a leader, and then for its response: the runtime's defaults.
const LEADER_WAIT: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

type RequestOf<E> = <<E as TestEdge>::Framework as Framework>::Request;
type OutcomeOf<E> = Result<<<E as TestEdge>::Framework as Framework>::Response, Failure>;

/// Names a framework of a [`TestCluster`], across its crashes.
pub struct FrameworkHandle<E> {
    pub(crate) index: usize,
    edge: PhantomData<fn(E)>,
}

impl<E> Clone for FrameworkHandle<E> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<E> Copy for FrameworkHandle<E> {}

impl<E> std::fmt::Debug for FrameworkHandle<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("FrameworkHandle").field(&self.index).finish()
    }
}

impl TestCluster {
    /// Starts a framework whose effects are [`Action`]s, with its state in the masters' store, and
    /// runs until it has subscribed. The addresses in `config` are not used.
    #[track_caller]
    pub fn add_framework<F>(
        &mut self,
        config: Config,
        settings: F::Settings,
    ) -> FrameworkHandle<Actions<F>>
    where
        F: Framework<
                Settings: Clone,
                Stored = Entries,
                Record: Into<KeyValue>,
                Effect = Action<<F as Framework>::Response>,
            >,
    {
        self.add_framework_with(config, Actions::new(settings), KeyValueStore::replicated())
    }

    /// As [`Self::add_framework`], for any effects and any storage.
    #[track_caller]
    pub fn add_framework_with<E: TestEdge>(
        &mut self,
        config: Config,
        edge: E,
        storage: impl TestStorage<E::Framework>,
    ) -> FrameworkHandle<E> {
        let (index, name) = (self.processes.len(), config.name.clone());
        let process = VirtualProcess::new(index, config, edge, Box::new(storage));
        self.processes.push(Box::new(process));
        let edge = PhantomData;
        let framework = FrameworkHandle { index, edge };
        assert!(
            self.try_run_until(CONNECT_TIMEOUT, |it| it.is_subscribed(framework)),
            "{name} did not subscribe: {:?}",
            self.events(framework)
        );
        framework
    }

    /// Sends a request, and runs until it is answered.
    ///
    /// # Errors
    /// As in the runtime: 503 if the framework is down, crashes or does not answer within 15 s,
    /// and 413 or 507 if the request's records exceed a limit.
    pub fn request<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
        request: RequestOf<E>,
    ) -> OutcomeOf<E> {
        self.try_run_until(LEADER_WAIT, |it| it.is_serving(framework));
        let id = self.send(framework, request);
        self.try_run_until(RESPONSE_TIMEOUT, |it| it.is_answered(framework, id));
        let outcome = self.typed_mut(framework).0.responses.remove(&id).flatten();
        outcome.unwrap_or_else(|| {
            Err(Failure::unavailable(format!(
                "no response within {RESPONSE_TIMEOUT:?}: the request may still be applied"
            )))
        })
    }

    /// Sends a request without waiting. Get its outcome with [`Self::take_response`].
    pub fn send<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
        request: RequestOf<E>,
    ) -> RequestId {
        let (process, mut world) = self.typed_mut(framework);
        process.send(request, &mut world)
    }

    /// Whether [`Self::take_response`] has an outcome for this request.
    pub fn is_answered<E: TestEdge>(&self, framework: FrameworkHandle<E>, id: RequestId) -> bool {
        matches!(self.typed(framework).responses.get(&id), Some(Some(_)))
    }

    /// The outcome of a request, once; see [`Self::request`]. `None` while it waits.
    pub fn take_response<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
        id: RequestId,
    ) -> Option<OutcomeOf<E>> {
        if !self.is_answered(framework, id) {
            return None;
        }
        self.typed_mut(framework).0.responses.remove(&id).flatten()
    }

    /// Gives the core a notice in its next turn. It is dropped if the framework is down.
    pub fn notify<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
        notice: <E::Framework as Framework>::Notice,
    ) {
        self.with_edge(framework, |_, context| context.notify(notice));
    }

    /// What `allot why` shows an administrator for a subject, or for everything that waits.
    #[track_caller]
    pub fn explain<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
        subject: Option<&str>,
    ) -> Vec<Explanation> {
        let (now, caller) = (self.now(), Caller::anybody());
        let subject = subject.map(str::to_owned);
        match &mut self.typed_mut(framework).0.running {
            Some(running) => running.core.explain(now, &Query { subject, caller }),
            None => panic!("the framework is down; wait for `is_serving`"),
        }
    }

    /// The core, which may be ahead of its storage. `None` while the framework is down.
    pub fn core<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> Option<&E::Framework> {
        self.typed(framework).running.as_ref().map(|it| &it.core)
    }

    /// The state that the framework has committed.
    pub fn stored<E: TestEdge>(
        &self,
        framework: FrameworkHandle<E>,
    ) -> <E::Framework as Framework>::Stored {
        self.typed(framework).storage.load()
    }

    /// The framework's edge.
    pub fn edge<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> &E {
        &self.typed(framework).edge
    }

    /// Changes the framework's edge, which may send calls and notices.
    pub fn with_edge<E: TestEdge, T>(
        &mut self,
        framework: FrameworkHandle<E>,
        run: impl FnOnce(&mut E, &mut TestEdgeContext<'_, E::Framework>) -> T,
    ) -> T {
        let (process, mut world) = self.typed_mut(framework);
        process.with_edge(&mut world, run)
    }

    /// The id of the framework's latest subscription.
    pub fn framework_id<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> Option<&FrameworkId> {
        self.typed(framework).id.as_ref()
    }

    /// The [running tasks](Self::running_tasks) of the framework's latest subscription.
    pub fn running_tasks_of<E: TestEdge>(
        &self,
        framework: FrameworkHandle<E>,
    ) -> Vec<&LaunchedTask> {
        let id = self.framework_id(framework);
        let framework_tasks = self.running_tasks().filter(|it| Some(&it.framework) == id);
        framework_tasks.collect()
    }

    /// Whether the framework's session is connected, as far as it knows.
    pub fn is_subscribed<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> bool {
        let running = self.typed(framework).running.as_ref();
        running.is_some_and(|it| it.session.is_subscribed())
    }

    /// Whether requests reach the core.
    pub fn is_serving<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> bool {
        let running = self.typed(framework).running.as_ref();
        running.is_some_and(|it| it.is_serving)
    }

    /// How often the core was loaded.
    pub fn n_starts<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> usize {
        self.typed(framework).n_starts
    }

    /// The reason why the process exited by itself, for example after its removal.
    /// [`Self::restart`] starts it again.
    pub fn exit_reason<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> Option<&str> {
        self.typed(framework).exit_reason.as_deref()
    }

    /// Every call that the framework has made, in order.
    pub fn calls<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> &[(Call, Extras)] {
        &self.typed(framework).calls
    }

    /// Every event that its sessions have delivered, in order.
    pub fn events<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> &[Event] {
        &self.typed(framework).events
    }

    fn typed<E: TestEdge>(&self, framework: FrameworkHandle<E>) -> &VirtualProcess<E> {
        let process: &dyn Any = self.processes[framework.index].as_ref();
        process.downcast_ref().expect(FOREIGN_HANDLE)
    }

    pub(crate) fn typed_mut<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
    ) -> (&mut VirtualProcess<E>, ProcessEnvironment<'_>) {
        let (process, world) = self.process(framework.index);
        let process: &mut dyn Any = process;
        (process.downcast_mut().expect(FOREIGN_HANDLE), world)
    }
}

const FOREIGN_HANDLE: &str = "the handle belongs to another cluster";
