//! The pure core of a framework. The runtime and the simulator drive the same trait.

use std::collections::BTreeSet;
use std::sync::Arc;

use allotment_types::{AgentId, Effects, FrameworkId, Role, Timestamp};

use super::explanation::{Explanation, Query};
use crate::{Event, Plan};

/// Identifies a request until it is answered, and a stream until it is closed.
pub type RequestId = u64;

/// One input of a [`Framework`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Input<Request, Notice> {
    /// An event from the master. The runtime handles [`Event::Error`] itself.
    Event(Event),
    /// The master's plan. It precedes each subscription and each batch of offers.
    Plan(Plan),
    /// The agents that have stopped responding. It is sent in the first turn after a change.
    Suspects(Arc<BTreeSet<AgentId>>),
    /// An authorized request. Answer it with [`Context::respond`](super::Context::respond).
    Request(RequestId, Request),
    /// The client of this streaming request has disconnected or fallen too far behind.
    Closed(RequestId),
    /// An event from the framework's own edge, such as the result of an effect.
    Notice(Notice),
    /// The masters removed the framework and its tasks while it was disconnected, for this reason.
    /// The runtime subscribes again without an id.
    Removed(String),
    /// [`Framework::next_deadline`] has passed.
    Tick,
}

/// The input type of `F`.
pub type InputOf<F> = Input<<F as Framework>::Request, <F as Framework>::Notice>;

/// The result of one step of `F`.
pub type StepOf<F> = Effects<<F as Framework>::Record, <F as Framework>::Effect>;

/// The parameters that every core gets when it is loaded.
#[derive(Debug, Clone)]
pub struct Start {
    /// The role that the framework subscribes in.
    pub role: Role,
    /// The seed for all of its random choices.
    pub seed: u64,
    /// The current time.
    pub now: Timestamp,
}

/// A framework's state and decisions, without I/O, clocks or randomness.
///
/// The records of a step are durable before any of its effects is performed, and effects are
/// performed in order.
pub trait Framework: Sized + Send + 'static {
    /// Configuration that is not stored.
    type Settings: Send;
    /// The durable state, as its [`Storage`](super::Storage) reads it.
    type Stored: Send;
    /// A client's request.
    type Request: Send + 'static;
    /// The response to one.
    type Response: Send + 'static;
    /// See [`Input::Notice`].
    type Notice: Send + 'static;
    /// One change to the durable state.
    type Record: Send + 'static;
    /// An action for [`Service::perform`](super::Service::perform).
    type Effect: Send;

    /// Rebuilds the core from its durable state, which is empty at the first start.
    ///
    /// # Errors
    /// The state cannot be read. The process then exits.
    fn load(settings: Self::Settings, start: Start, stored: Self::Stored) -> anyhow::Result<Self>;

    /// The id to subscribe with. Persist it when [`Event::Subscribed`] arrives.
    fn id(&self) -> Option<&FrameworkId>;

    /// Handles one input.
    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self>;

    /// Handles the inputs of one turn, in order. Override it if a batch is cheaper.
    fn step_all(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> Vec<StepOf<Self>> {
        let steps = inputs.into_iter().map(|input| self.step(now, input));
        steps.collect()
    }

    /// When [`Input::Tick`] is due next.
    fn next_deadline(&self) -> Option<Timestamp> {
        None
    }

    /// Explains the query's subject, or everything that waits or fails if it has none.
    /// It may update caches, but nothing that affects a decision.
    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation>;

    /// Arranges the records of several steps into atomic groups. After a crash, the storage holds
    /// a prefix of the groups. By default each step is one group.
    fn group(steps: Vec<Vec<Self::Record>>) -> Vec<Vec<Self::Record>> {
        steps
    }
}
