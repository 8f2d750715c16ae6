//! The event loop that owns the core while this master is the leader.
//!
//! Each iteration takes the queued inputs, steps the core, proposes the resulting records together,
//! and performs the effects in order once the records are committed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_allocator::Allocator;
use allotment_proto::{MESSAGE_LEN_MAX, allot, scheduler};
use allotment_types::{Effects, Timestamp};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tracing::{debug, info, warn};

use super::RunError;
use super::clock::Clock;
use super::masters::not_leading;
use super::outbox::{Outbox, Overflow};
use super::pace::Pace;
use super::replica::{Lease, News, ToReplica};
use super::store::{StoreNews, Watcher, Watchers};
use super::timings::{Statistics, Timings};
use crate::config::FailureDetection;
use crate::core::registry::Record;
use crate::core::state::{Change, StateQuery};
use crate::core::{ConnId, Core, CoreConfig, Effect, Input, Refusal, Reply, Request, RequestId};
use crate::replica::leadership::{Leadership, Proposal};

/// The maximum number of inputs in one iteration, which share one write and one allocation round.
const TURN_MAX: usize = 512;
/// The capacity of the input queue. When it is full, the tasks that read from peers block, which
/// applies backpressure to the peers.
pub(super) const QUEUE_MAX: usize = 4096;
/// An iteration that takes longer than this is logged as a warning.
const TURN_SLOW: Duration = Duration::from_millis(500);
/// The maximum number of operator event streams. The oldest is dropped to admit a new one.
const WATCHERS_MAX: usize = 1000;

pub(super) type Answer = Result<Reply, Refusal>;
type Observer = Outbox<Arc<Change>>;
type Step = Effects<Record, Effect>;
type Done = oneshot::Sender<()>;

/// An input to the event loop.
#[derive(Debug)]
pub(super) enum Event {
    /// A framework's stream opened.
    Framework(ConnId, Outbox<scheduler::Event>),
    /// An agent's stream opened.
    Agent(ConnId, Outbox<allot::MasterMessage>),
    /// An input for the core.
    Input(Box<Input>),
    /// A request and the channel for its reply.
    Ask(Request, oneshot::Sender<Answer>),
    /// An operator subscribes to cluster events.
    Watch(allot::EventsRequest, Outbox<Arc<allot::ClusterEvent>>),
    /// A framework watches keys of the store.
    StoreWatch(allot::StoreWatchRequest, Outbox<StoreNews>),
    /// A subscriber of Mesos' operator API requests the first page of the state, and all later
    /// changes.
    Observe {
        query: StateQuery,
        outbox: Observer,
        answer: oneshot::Sender<Answer>,
    },
    /// A request for the metrics that the loop keeps.
    Statistics(oneshot::Sender<Statistics>),
    /// A shutdown request, acknowledged after every stream is closed.
    Stop(oneshot::Sender<()>),
}

#[derive(Debug)]
enum Waiting {
    Answer(oneshot::Sender<Answer>),
    /// A subscriber to past and future events.
    Watcher(Outbox<Arc<allot::ClusterEvent>>),
    /// A reader of past events only.
    Reader(Outbox<Arc<allot::ClusterEvent>>),
    /// A watcher of the store's current entries and future changes.
    Store(Watcher),
    /// An operator API subscriber, which receives the reply and all later changes.
    Observer(Observer, oneshot::Sender<Answer>),
}

/// Creates the allocation module each time this master becomes the leader.
type Make = Box<dyn Fn() -> Box<dyn Allocator> + Send + Sync>;

pub(super) struct Driver {
    clock: Clock,
    /// The configuration from which a new core is built for each leadership.
    config: CoreConfig,
    detection: FailureDetection,
    make: Make,
    leadership: Option<Leadership>,
    lease: Lease,
    replica: mpsc::Sender<ToReplica>,
    pace: Pace,
    timings: Timings,
    frameworks: BTreeMap<ConnId, Outbox<scheduler::Event>>,
    agents: BTreeMap<ConnId, Outbox<allot::MasterMessage>>,
    watchers: Vec<Outbox<Arc<allot::ClusterEvent>>>,
    store_watchers: Watchers,
    observers: Vec<Observer>,
    waiting: BTreeMap<RequestId, Waiting>,
    next_request: u64,
    /// Inputs that the loop generated itself, for the next iteration.
    own: Vec<Input>,
}

/// The reason that the loop woke up.
enum Woken {
    News(Option<News>),
    Events(usize),
    Due,
}

impl Driver {
    pub(super) fn new(
        clock: Clock,
        (config, detection): (CoreConfig, FailureDetection),
        make: Make,
        lease: Lease,
        replica: mpsc::Sender<ToReplica>,
    ) -> Self {
        Self {
            clock,
            config,
            detection,
            make,
            leadership: None,
            lease,
            replica,
            pace: Pace::default(),
            timings: Timings::default(),
            frameworks: BTreeMap::new(),
            agents: BTreeMap::new(),
            watchers: Vec::new(),
            store_watchers: Watchers::default(),
            observers: Vec::new(),
            waiting: BTreeMap::new(),
            next_request: 0,
            own: Vec::new(),
        }
    }

    /// Runs until a shutdown is requested or the replica exits.
    pub(super) async fn run(
        mut self,
        mut events: mpsc::Receiver<Event>,
        mut news: mpsc::UnboundedReceiver<News>,
    ) -> Result<(), RunError> {
        let mut batch = Vec::with_capacity(TURN_MAX);
        loop {
            let acts = self.leadership.is_none() || self.may_act();
            // Without a valid lease, no input is processed until the lease is renewed or leadership
            // is lost.
            let takes = acts && self.leadership.as_ref().is_none_or(Leadership::has_room);
            let nap = if takes { self.nap() } else { None };
            let woken = if takes && !self.own.is_empty() {
                Woken::Due
            } else {
                tokio::select! {
                    biased;
                    said = news.recv() => Woken::News(said),
                    n = events.recv_many(&mut batch, TURN_MAX), if takes => Woken::Events(n),
                    () = tokio::time::sleep(nap.unwrap_or_default()), if nap.is_some() => Woken::Due,
                }
            };
            match woken {
                // The component that exited reports the reason itself.
                Woken::News(None) | Woken::Events(0) => return Ok(()),
                Woken::News(Some(said)) => {
                    self.hear(said);
                    while let Ok(said) = news.try_recv() {
                        self.hear(said);
                    }
                    self.persist(Effects::none()).await;
                    self.perform_ready();
                }
                Woken::Events(_) | Woken::Due => {
                    if let Some(done) = self.turn(&mut batch).await {
                        // Dropping the outboxes closes every peer's stream.
                        drop(self);
                        // The caller may have stopped waiting.
                        let _ = done.send(());
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Processes one batch. Returns the acknowledgement channel if the batch contained a shutdown
    /// request.
    async fn turn(&mut self, batch: &mut Vec<Event>) -> Option<Done> {
        let now = self.clock.now();
        let n_events = batch.len();
        let (effects, stop) = self.step(now, batch);
        self.persist(effects).await;
        self.perform_ready();
        let took = self.clock.now().since(now);
        if took > TURN_SLOW && stop.is_none() {
            warn!(?took, n_events, "slow iteration of the master's event loop");
        }
        stop
    }

    /// Proposes this iteration's records, and those that were held back, for replication. The
    /// effects are held until the records are committed.
    async fn persist(&mut self, effects: Step) {
        if let Some(leadership) = &mut self.leadership {
            self.pace.hold(leadership.hold(effects));
        }
        while let Some(next) = self.pace.next() {
            let Proposal {
                epoch,
                sequence,
                records,
                bytes: _,
            } = next;
            self.timings.on_proposed(self.clock.now(), sequence);
            let proposal = ToReplica::Propose {
                epoch,
                sequence,
                records,
            };
            // If the replica has exited, its event channel is closed too, which the loop notices
            // next.
            let _ = self.replica.send(proposal).await;
        }
    }

    /// The time until the core's next deadline.
    fn nap(&self) -> Option<Duration> {
        let leadership = self.leadership.as_ref()?;
        let at = leadership.core.next_deadline()?;
        Some(leadership.machine_time(at).since(self.clock.now()))
    }

    /// Steps the core with all queued inputs, then with a tick if a deadline is due.
    fn step(&mut self, now: Timestamp, batch: &mut Vec<Event>) -> (Step, Option<Done>) {
        let mut effects = Effects::none();
        let own = std::mem::take(&mut self.own);
        let time = self
            .leadership
            .as_ref()
            .map(|leadership| leadership.time_at(now));
        if let (Some(leadership), Some(time)) = (&mut self.leadership, time) {
            for input in own {
                effects.append(leadership.core.step(time, input));
            }
        }
        let mut stop = None;
        for event in batch.drain(..) {
            if let Event::Stop(done) = event {
                stop = Some(done);
                break;
            }
            effects.append(self.take_in(now, event));
        }
        if let (Some(leadership), Some(time)) = (&mut self.leadership, time)
            && leadership.core.next_deadline().is_some_and(|at| at <= time)
        {
            let (rounds, start) = (leadership.core.activity().rounds, self.clock.now());
            effects.append(leadership.core.step(time, Input::Tick));
            let activity = leadership.core.activity();
            if activity.rounds > rounds {
                // The core's time does not advance during an iteration.
                let waited = activity.round_wait + start.since(now);
                self.timings.round_wait.record(waited);
                self.timings.round.record(self.clock.now().since(start));
            }
        }
        (effects, stop)
    }

    fn hear(&mut self, news: News) {
        match news {
            News::Lead {
                epoch,
                term,
                registry,
                time,
            } => {
                let mut config = self.config.clone();
                // This is the prefix of all ids issued during this leadership, so ids are never
                // reused.
                config.info.id = uuid::Uuid::new_v4().to_string();
                super::defaults::apply(&mut config, self.detection, &registry);
                let start = self.clock.now();
                let core = Core::new(config, time.0, *registry, (self.make)());
                self.timings = Timings::default();
                self.timings.recovery = self.clock.now().since(start);
                self.pace = Pace::default();
                self.leadership = Some(Leadership::new(core, term, epoch, time));
            }
            News::Follow => self.abdicate(),
            News::Committed { epoch, sequence } => {
                if let Some(leadership) = &mut self.leadership {
                    leadership.on_committed(epoch, sequence);
                    if epoch == leadership.epoch {
                        self.pace.on_committed(sequence);
                        self.timings.on_committed(self.clock.now(), sequence);
                    }
                }
            }
            News::Masters(addresses) => self.own.push(Input::Masters { addresses }),
            News::Lease => {}
        }
    }

    /// Drops the core with all its pending effects and messages.
    fn abdicate(&mut self) {
        self.leadership = None;
        self.pace = Pace::default();
        self.own.clear();
        let why = || {
            Status::unavailable("this master is no longer the leader; connect to the new leader")
        };
        for outbox in std::mem::take(&mut self.frameworks).into_values() {
            outbox.cut(why());
        }
        for outbox in std::mem::take(&mut self.agents).into_values() {
            outbox.cut(why());
        }
        for outbox in std::mem::take(&mut self.watchers) {
            outbox.cut(why());
        }
        self.store_watchers.cut(why);
        for outbox in std::mem::take(&mut self.observers) {
            outbox.cut(why());
        }
        // Dropping the reply channels signals to callers that the outcome is unknown.
        self.waiting.clear();
    }

    /// Whether this master holds a valid lease, so that no other master can be the leader.
    fn may_act(&self) -> bool {
        let now = self.clock.now();
        let leadership = self.leadership.as_ref();
        leadership.is_some_and(|leadership| self.lease.is_valid(leadership.epoch, now))
    }

    /// Performs the effects of committed records while the lease is valid.
    fn perform_ready(&mut self) {
        while self.may_act() {
            let ready = self.leadership.as_mut().and_then(Leadership::next_ready);
            let Some(effects) = ready else {
                return;
            };
            for effect in effects {
                self.perform(effect);
            }
        }
    }

    fn take_in(&mut self, now: Timestamp, event: Event) -> Step {
        let Some(leadership) = &mut self.leadership else {
            refuse(event);
            return Effects::none();
        };
        let time = leadership.time_at(now);
        match event {
            Event::Framework(conn, outbox) => {
                self.frameworks.insert(conn, outbox);
                leadership.core.step(time, Input::FrameworkOpened { conn })
            }
            Event::Agent(conn, outbox) => {
                self.agents.insert(conn, outbox);
                leadership.core.step(time, Input::AgentOpened { conn })
            }
            Event::Input(input) => {
                // A peer that closed its sending half has sent everything, so the stream ends
                // cleanly.
                match &*input {
                    Input::FrameworkClosed { conn } => {
                        if let Some(outbox) = self.frameworks.remove(conn) {
                            outbox.end(Ok(()));
                        }
                    }
                    Input::AgentClosed { conn } => {
                        if let Some(outbox) = self.agents.remove(conn) {
                            outbox.end(Ok(()));
                        }
                    }
                    _ => {}
                }
                leadership.core.step(time, *input)
            }
            Event::Ask(request, answer) => self.ask(time, request, Waiting::Answer(answer)),
            Event::Watch(request, outbox) => {
                let waiting = if request.follow.unwrap_or(true) {
                    Waiting::Watcher(outbox)
                } else {
                    Waiting::Reader(outbox)
                };
                self.ask(time, Request::Events(request), waiting)
            }
            Event::StoreWatch(request, outbox) => {
                let waiting = Waiting::Store(Watcher::new(&request, outbox));
                self.ask(time, Request::StoreWatch(request), waiting)
            }
            Event::Observe {
                query,
                outbox,
                answer,
            } => self.ask(
                time,
                Request::Observe(query),
                Waiting::Observer(outbox, answer),
            ),
            Event::Statistics(answer) => {
                // The client may have gone away.
                let _ = answer.send(Statistics {
                    timings: self.timings.clone(),
                    activity: leadership.core.activity().clone(),
                    offered: leadership.core.offered_scalars(),
                    proposals_queued: self.pace.n_uncommitted() as u64,
                });
                Effects::none()
            }
            Event::Stop(_) => Effects::none(),
        }
    }

    fn ask(&mut self, time: Timestamp, request: Request, waiting: Waiting) -> Step {
        let Some(leadership) = &mut self.leadership else {
            return Effects::none();
        };
        let id = RequestId(self.next_request);
        self.next_request += 1;
        self.waiting.insert(id, waiting);
        leadership.core.step(time, Input::Request { id, request })
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::ToFramework { conn, event } => {
                let Some(outbox) = self.frameworks.get(&conn) else {
                    return;
                };
                let bytes = event.encoded_len();
                if !is_readable(bytes) {
                    return;
                }
                if outbox.push(*event, bytes) == Err(Overflow) {
                    warn!(
                        conn = conn.0,
                        "disconnecting a framework that reads too slowly"
                    );
                    self.frameworks.remove(&conn);
                    self.own.push(Input::FrameworkClosed { conn });
                }
            }
            Effect::CloseFramework { conn, reason } => {
                if let Some(outbox) = self.frameworks.remove(&conn) {
                    outbox.end(Err(Status::failed_precondition(reason)));
                }
            }
            Effect::ToAgent { conn, mut message } => {
                let Some(outbox) = self.agents.get(&conn) else {
                    return;
                };
                // Fencing: an agent that has seen a later term rejects messages from an earlier
                // leader.
                message.term = self.leadership.as_ref().map(|leadership| leadership.term);
                let bytes = message.encoded_len();
                if !is_readable(bytes) {
                    return;
                }
                if outbox.push(message, bytes) == Err(Overflow) {
                    warn!(
                        conn = conn.0,
                        "disconnecting an agent that reads too slowly"
                    );
                    self.agents.remove(&conn);
                    self.own.push(Input::AgentClosed { conn });
                }
            }
            Effect::CloseAgent { conn, reason } => {
                if let Some(outbox) = self.agents.remove(&conn) {
                    outbox.end(Err(Status::failed_precondition(reason)));
                }
            }
            Effect::Reply { to, reply } => self.answer(to, reply),
            Effect::Publish(event) => self.publish(&event),
            Effect::StoreChanged(change) => self.store_watchers.show(&change),
            Effect::Changed(change) => {
                let size = super::mesos::size_of_change(&change);
                self.keep_observers(|o| !o.is_gone() && o.push(Arc::clone(&change), size).is_ok());
            }
        }
    }

    fn answer(&mut self, to: RequestId, reply: Answer) {
        match self.waiting.remove(&to) {
            Some(Waiting::Answer(waiting)) => {
                // The caller may have disconnected.
                let _ = waiting.send(reply);
            }
            Some(Waiting::Watcher(outbox)) => {
                show_past(&outbox, reply);
                self.watchers.retain(|watcher| !watcher.is_gone());
                if self.watchers.len() >= WATCHERS_MAX {
                    self.watchers.remove(0);
                }
                self.watchers.push(outbox);
            }
            Some(Waiting::Reader(outbox)) => {
                show_past(&outbox, reply);
                outbox.end(Ok(()));
            }
            Some(Waiting::Store(watcher)) => self.store_watchers.add(watcher, reply),
            Some(Waiting::Observer(outbox, waiting)) => {
                // If the subscriber has disconnected, this is detected at the next change.
                let _ = waiting.send(reply);
                self.keep_observers(|observer| !observer.is_gone());
                let mut is_full = self.observers.len() >= WATCHERS_MAX;
                self.keep_observers(|_| !std::mem::take(&mut is_full));
                self.observers.push(outbox);
            }
            None => {}
        }
    }

    /// Drops the observers that do not match `keep`, and notifies the core.
    fn keep_observers(&mut self, keep: impl FnMut(&Observer) -> bool) {
        let before = self.observers.len();
        self.observers.retain(keep);
        for _ in self.observers.len()..before {
            let (id, request) = (RequestId(self.next_request), Request::Unobserve);
            self.next_request += 1;
            self.own.push(Input::Request { id, request });
        }
    }

    fn publish(&mut self, event: &Arc<allot::ClusterEvent>) {
        if event.task_id.is_some() || event.kind.starts_with("offer-") {
            debug!(kind = event.kind, "{}", event.message);
        } else {
            info!(kind = event.kind, "{}", event.message);
        }
        if self.watchers.is_empty() {
            return;
        }
        let bytes = event.encoded_len();
        self.watchers.retain(|watcher| {
            !watcher.is_gone() && watcher.push(Arc::clone(event), bytes) == Ok(())
        });
    }
}

/// Whether a message of this length is within the receiver's size limit.
///
/// The core generates no longer message, but it forwards those of others. Sending one would break
/// the receiver's stream again on every retry.
fn is_readable(bytes: usize) -> bool {
    if bytes > MESSAGE_LEN_MAX {
        warn!(
            bytes,
            "dropped a message that exceeds the receiver's size limit"
        );
    }
    bytes <= MESSAGE_LEN_MAX
}

/// Queues the requested past events.
fn show_past(outbox: &Outbox<Arc<allot::ClusterEvent>>, reply: Answer) {
    let Ok(Reply::Events(past)) = reply else {
        return;
    };
    for event in past {
        let bytes = event.encoded_len();
        // The event history is smaller than a watcher's queue limit.
        let _ = outbox.push(event, bytes);
    }
}

/// Rejects an event that was queued just before this master lost leadership.
fn refuse(event: Event) {
    match event {
        Event::Framework(_, outbox) => outbox.end(Err(not_leading(None))),
        Event::Agent(_, outbox) => outbox.end(Err(not_leading(None))),
        Event::Watch(_, outbox) => outbox.end(Err(not_leading(None))),
        Event::StoreWatch(_, outbox) => outbox.end(Err(not_leading(None))),
        // Dropping the reply channel signals that the outcome is unknown.
        Event::Ask(_, _)
        | Event::Observe { .. }
        | Event::Input(_)
        | Event::Statistics(_)
        | Event::Stop(_) => {}
    }
}
