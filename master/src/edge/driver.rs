//! The event loop that owns the core while this master is the leader.
//!
//! Each iteration takes the queued inputs, steps the core, proposes the resulting records together,
//! and performs the effects in order once the records are committed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_allocator::Allocator;
use allotment_proto::{MESSAGE_LEN_MAX, allot, scheduler};
use allotment_routes::internal::wire::ServiceDefinition;
use allotment_types::{Effects, Timestamp};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tracing::{debug, info, warn};

use super::MasterRunError;
use super::agent_stream::OutgoingAgentMessage;
use super::clock::MasterClock;
use super::masters::not_leading;
use super::outbox::{OutboxOverflow, PeerOutbox};
use super::proposal_batcher::ProposalBatcher;
use super::replica::{LeaderLease, ReplicaEvent, ToReplica};
use super::store::{StoreKeyWatcher, StoreKeyWatchers, StoreWatchUpdate};
use super::timings::{Statistics, Timings};
use crate::config::FailureDetection;
use crate::internal::core::registry::RegistryRecord;
use crate::internal::core::state::{MasterStateChange, StateQuery};
use crate::internal::core::{
    ConnId, CoreConfig, CoreRequestId, MasterCore, MasterEffect, MasterInput, MasterReply,
    MasterRequest, MasterRequestError,
};
use crate::internal::replica::leadership::{Leadership, RegistryProposal};

/// The maximum number of inputs in one iteration, which share one write and one allocation round.
const BATCH_MAX: usize = 512;
/// The capacity of the input queue. When it is full, the tasks that read from peers block, which
/// applies backpressure to the peers. Two batches keep the loop busy, and more would leave the CPU's
/// cache before their turn.
pub(super) const QUEUE_MAX: usize = 2 * BATCH_MAX;
/// An iteration that takes longer than this is logged as a warning.
const SLOW_ITERATION: Duration = Duration::from_millis(500);
/// The maximum number of operator event streams. The oldest is dropped to admit a new one.
const WATCHERS_MAX: usize = 1000;

pub(super) type CoreReplyResult = Result<MasterReply, MasterRequestError>;
type ChangeObserver = PeerOutbox<Arc<MasterStateChange>>;
type CoreStepEffects = Effects<RegistryRecord, MasterEffect>;
type StopAckSender = oneshot::Sender<()>;

/// An input to the event loop.
#[derive(Debug)]
pub(super) enum CoreLoopEvent {
    /// A framework's stream opened.
    Framework(ConnId, PeerOutbox<scheduler::Event>),
    /// An agent's stream opened.
    Agent(ConnId, PeerOutbox<OutgoingAgentMessage>),
    /// An input for the core.
    Input(Box<MasterInput>),
    /// A request and the channel for its reply.
    Request(MasterRequest, oneshot::Sender<CoreReplyResult>),
    /// An operator subscribes to cluster events.
    Watch(allot::EventsRequest, PeerOutbox<Arc<allot::ClusterEvent>>),
    /// A framework watches keys of the store.
    StoreWatch(allot::StoreWatchRequest, PeerOutbox<StoreWatchUpdate>),
    /// A subscriber of Mesos' operator API requests the first page of the state, and all later
    /// changes.
    Observe {
        query: StateQuery,
        outbox: ChangeObserver,
        answer: oneshot::Sender<CoreReplyResult>,
    },
    /// A request for the metrics that the loop keeps.
    Statistics(oneshot::Sender<Statistics>),
    /// A request for the routes of a definition that would not be published, each with the cause.
    PreviewRoutes(
        Box<ServiceDefinition>,
        oneshot::Sender<Vec<(String, String)>>,
    ),
    /// A shutdown request, acknowledged after every stream is closed.
    Stop(oneshot::Sender<()>),
}

impl From<MasterInput> for CoreLoopEvent {
    fn from(input: MasterInput) -> Self {
        Self::Input(Box::new(input))
    }
}

#[derive(Debug)]
enum PendingReply {
    Answer(oneshot::Sender<CoreReplyResult>),
    /// A subscriber to past and future events.
    Watcher(PeerOutbox<Arc<allot::ClusterEvent>>),
    /// A reader of past events only.
    Reader(PeerOutbox<Arc<allot::ClusterEvent>>),
    /// A watcher of the store's current entries and future changes.
    Store(StoreKeyWatcher),
    /// An operator API subscriber, which receives the reply and all later changes.
    Observer(ChangeObserver, oneshot::Sender<CoreReplyResult>),
}

/// Creates the allocation module each time this master becomes the leader.
type AllocatorFactory = Box<dyn Fn() -> Box<dyn Allocator> + Send + Sync>;

pub(super) struct CoreLoop {
    clock: MasterClock,
    /// The configuration from which a new core is built for each leadership.
    config: CoreConfig,
    detection: FailureDetection,
    make_allocator: AllocatorFactory,
    leadership: Option<Leadership>,
    lease: LeaderLease,
    replica: mpsc::Sender<ToReplica>,
    proposals: ProposalBatcher,
    timings: Timings,
    frameworks: BTreeMap<ConnId, PeerOutbox<scheduler::Event>>,
    agents: BTreeMap<ConnId, PeerOutbox<OutgoingAgentMessage>>,
    watchers: Vec<PeerOutbox<Arc<allot::ClusterEvent>>>,
    store_watchers: StoreKeyWatchers,
    observers: Vec<ChangeObserver>,
    pending_replies: BTreeMap<CoreRequestId, PendingReply>,
    next_request: u64,
    /// Inputs that the loop generated itself, for the next iteration.
    internal_inputs: Vec<MasterInput>,
}

/// The reason that the loop woke up.
enum LoopWakeup {
    Replica(Option<ReplicaEvent>),
    Events(usize),
    Due,
}

impl CoreLoop {
    pub(super) fn new(
        clock: MasterClock,
        (config, detection): (CoreConfig, FailureDetection),
        make_allocator: AllocatorFactory,
        lease: LeaderLease,
        replica: mpsc::Sender<ToReplica>,
    ) -> Self {
        Self {
            clock,
            config,
            detection,
            make_allocator,
            leadership: None,
            lease,
            replica,
            proposals: ProposalBatcher::default(),
            timings: Timings::default(),
            frameworks: BTreeMap::new(),
            agents: BTreeMap::new(),
            watchers: Vec::new(),
            store_watchers: StoreKeyWatchers::default(),
            observers: Vec::new(),
            pending_replies: BTreeMap::new(),
            next_request: 0,
            internal_inputs: Vec::new(),
        }
    }

    /// Runs until a shutdown is requested or the replica exits.
    pub(super) async fn run(
        mut self,
        mut events: mpsc::Receiver<CoreLoopEvent>,
        mut replica_events: mpsc::UnboundedReceiver<ReplicaEvent>,
    ) -> Result<(), MasterRunError> {
        let mut batch = Vec::with_capacity(BATCH_MAX);
        loop {
            let can_act = self.leadership.is_none() || self.has_valid_lease();
            // Without a valid lease, no input is processed until the lease is renewed or leadership
            // is lost.
            let accepts_input =
                can_act && self.leadership.as_ref().is_none_or(Leadership::has_room);
            let timeout = if accepts_input {
                self.time_to_deadline()
            } else {
                None
            };
            let wakeup = if accepts_input && !self.internal_inputs.is_empty() {
                LoopWakeup::Due
            } else {
                tokio::select! {
                    biased;
                    replica_event = replica_events.recv() => LoopWakeup::Replica(replica_event),
                    n = events.recv_many(&mut batch, BATCH_MAX), if accepts_input => LoopWakeup::Events(n),
                    () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() => LoopWakeup::Due,
                }
            };
            match wakeup {
                // The component that exited reports the reason itself.
                LoopWakeup::Replica(None) | LoopWakeup::Events(0) => return Ok(()),
                LoopWakeup::Replica(Some(replica_event)) => {
                    self.on_replica_event(replica_event);
                    while let Ok(replica_event) = replica_events.try_recv() {
                        self.on_replica_event(replica_event);
                    }
                    self.persist(Effects::none()).await;
                    self.perform_ready();
                }
                LoopWakeup::Events(_) | LoopWakeup::Due => {
                    if let Some(done) = self.process_batch(&mut batch).await {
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
    async fn process_batch(&mut self, batch: &mut Vec<CoreLoopEvent>) -> Option<StopAckSender> {
        let now = self.clock.now();
        let n_events = batch.len();
        let (effects, stop) = self.step(now, batch);
        self.persist(effects).await;
        self.perform_ready();
        let took = self.clock.now().since(now);
        if took > SLOW_ITERATION && stop.is_none() {
            warn!(?took, n_events, "slow iteration of the master's event loop");
        }
        stop
    }

    /// Proposes this iteration's records, and those that were held back, for replication. The
    /// effects are held until the records are committed.
    async fn persist(&mut self, effects: CoreStepEffects) {
        if let Some(leadership) = &mut self.leadership {
            self.proposals.hold(leadership.hold(effects));
        }
        while let Some(next) = self.proposals.next() {
            let RegistryProposal {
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
    fn time_to_deadline(&self) -> Option<Duration> {
        let leadership = self.leadership.as_ref()?;
        let at = leadership.core.next_deadline()?;
        Some(leadership.machine_time(at).since(self.clock.now()))
    }

    /// Steps the core with all queued inputs, then with a tick if a deadline is due.
    fn step(
        &mut self,
        now: Timestamp,
        batch: &mut Vec<CoreLoopEvent>,
    ) -> (CoreStepEffects, Option<StopAckSender>) {
        let internal_inputs = std::mem::take(&mut self.internal_inputs);
        let time = self
            .leadership
            .as_ref()
            .map(|leadership| leadership.time_at(now));
        let has_followers = self.has_event_followers(batch);
        if let (Some(leadership), Some(time)) = (&mut self.leadership, time) {
            leadership.core.set_publishes_task_events(has_followers);
            for input in internal_inputs {
                leadership.core.step_buffered(time, input);
            }
        }
        let mut stop = None;
        for event in batch.drain(..) {
            if let CoreLoopEvent::Stop(done) = event {
                stop = Some(done);
                break;
            }
            self.on_event(now, event);
        }
        if let (Some(leadership), Some(time)) = (&mut self.leadership, time)
            && leadership.core.next_deadline().is_some_and(|at| at <= time)
        {
            let (rounds, start) = (leadership.core.activity().rounds, self.clock.now());
            leadership.core.step_buffered(time, MasterInput::Tick);
            let activity = leadership.core.activity();
            if activity.rounds > rounds {
                // The core's time does not advance during an iteration.
                let waited = activity.round_wait + start.since(now);
                self.timings.round_wait.record(waited);
                self.timings.round.record(self.clock.now().since(start));
            }
        }
        let core = self
            .leadership
            .as_mut()
            .map(|leadership| &mut leadership.core);
        (core.map(MasterCore::take_effects).unwrap_or_default(), stop)
    }

    /// Whether the log or an operator follows the events of tasks, or starts to in this batch.
    fn has_event_followers(&self, batch: &[CoreLoopEvent]) -> bool {
        let mut pending = self.pending_replies.values();
        tracing::enabled!(tracing::Level::DEBUG)
            || !self.watchers.is_empty()
            || pending.any(|reply| matches!(reply, PendingReply::Watcher(_)))
            || batch
                .iter()
                .any(|event| matches!(event, CoreLoopEvent::Watch(..)))
    }

    fn on_replica_event(&mut self, event: ReplicaEvent) {
        match event {
            ReplicaEvent::Lead {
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
                let mut core = MasterCore::new(config, time.0, *registry, (self.make_allocator)());
                core.share_agent_messages();
                self.timings = Timings::default();
                self.timings.recovery = self.clock.now().since(start);
                self.proposals = ProposalBatcher::default();
                self.leadership = Some(Leadership::new(core, term, epoch, time));
            }
            ReplicaEvent::Follow => self.step_down(),
            ReplicaEvent::Committed { epoch, sequence } => {
                if let Some(leadership) = &mut self.leadership {
                    leadership.on_committed(epoch, sequence);
                    if epoch == leadership.epoch {
                        self.proposals.on_committed(sequence);
                        self.timings.on_committed(self.clock.now(), sequence);
                    }
                }
            }
            ReplicaEvent::Masters(addresses) => self
                .internal_inputs
                .push(MasterInput::Masters { addresses }),
            ReplicaEvent::LeaseRenewed => {}
        }
    }

    /// Drops the core with all its pending effects and messages.
    fn step_down(&mut self) {
        self.leadership = None;
        self.proposals = ProposalBatcher::default();
        self.internal_inputs.clear();
        let not_leader = || {
            Status::unavailable("this master is no longer the leader; connect to the new leader")
        };
        for outbox in std::mem::take(&mut self.frameworks).into_values() {
            outbox.abort(not_leader());
        }
        for outbox in std::mem::take(&mut self.agents).into_values() {
            outbox.abort(not_leader());
        }
        for outbox in std::mem::take(&mut self.watchers) {
            outbox.abort(not_leader());
        }
        self.store_watchers.abort_all(not_leader);
        for outbox in std::mem::take(&mut self.observers) {
            outbox.abort(not_leader());
        }
        // Dropping the reply channels signals to callers that the outcome is unknown.
        self.pending_replies.clear();
    }

    /// Whether this master holds a valid lease, so that no other master can be the leader.
    fn has_valid_lease(&self) -> bool {
        let now = self.clock.now();
        let leadership = self.leadership.as_ref();
        leadership.is_some_and(|leadership| self.lease.is_valid(leadership.epoch, now))
    }

    /// Performs the effects of committed records while the lease is valid.
    fn perform_ready(&mut self) {
        while self.has_valid_lease() {
            let ready = self.leadership.as_mut().and_then(Leadership::next_ready);
            let Some(effects) = ready else {
                return;
            };
            for effect in effects {
                self.perform(effect);
            }
        }
    }

    /// Passes one event to the core, or rejects it if this master is not the leader.
    fn on_event(&mut self, now: Timestamp, event: CoreLoopEvent) {
        let Some(leadership) = &mut self.leadership else {
            return reject_not_leader(event);
        };
        let time = leadership.time_at(now);
        match event {
            CoreLoopEvent::Framework(conn, outbox) => {
                self.frameworks.insert(conn, outbox);
                leadership
                    .core
                    .step_buffered(time, MasterInput::FrameworkOpened { conn });
            }
            CoreLoopEvent::Agent(conn, outbox) => {
                self.agents.insert(conn, outbox);
                leadership
                    .core
                    .step_buffered(time, MasterInput::AgentOpened { conn });
            }
            CoreLoopEvent::Input(input) => {
                // A peer that closed its sending half has sent everything, so the stream ends
                // cleanly.
                match &*input {
                    MasterInput::FrameworkClosed { conn } => {
                        if let Some(outbox) = self.frameworks.remove(conn) {
                            outbox.end(Ok(()));
                        }
                    }
                    MasterInput::AgentClosed { conn } => {
                        if let Some(outbox) = self.agents.remove(conn) {
                            outbox.end(Ok(()));
                        }
                    }
                    _ => {}
                }
                leadership.core.step_buffered(time, *input);
            }
            CoreLoopEvent::Request(request, answer) => {
                self.submit_request(time, request, PendingReply::Answer(answer))
            }
            CoreLoopEvent::Watch(request, outbox) => {
                let waiting = if request.follow.unwrap_or(true) {
                    PendingReply::Watcher(outbox)
                } else {
                    PendingReply::Reader(outbox)
                };
                self.submit_request(time, MasterRequest::Events(request), waiting)
            }
            CoreLoopEvent::StoreWatch(request, outbox) => {
                let waiting = PendingReply::Store(StoreKeyWatcher::new(&request, outbox));
                self.submit_request(time, MasterRequest::StoreWatch(request), waiting)
            }
            CoreLoopEvent::Observe {
                query,
                outbox,
                answer,
            } => self.submit_request(
                time,
                MasterRequest::Observe(query),
                PendingReply::Observer(outbox, answer),
            ),
            CoreLoopEvent::Statistics(answer) => {
                // The client may have gone away.
                let _ = answer.send(Statistics {
                    timings: self.timings.clone(),
                    activity: leadership.core.activity().clone(),
                    offered: leadership.core.offered_scalars(),
                    partial_tables: leadership.core.n_partial_tables() as u64,
                    proposals_queued: self.proposals.n_uncommitted() as u64,
                });
            }
            CoreLoopEvent::PreviewRoutes(definition, answer) => {
                let _client_gone = answer.send(leadership.core.preview_routes(&definition));
            }
            CoreLoopEvent::Stop(_) => {}
        }
    }

    fn submit_request(&mut self, time: Timestamp, request: MasterRequest, waiting: PendingReply) {
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        let id = CoreRequestId(self.next_request);
        self.next_request += 1;
        self.pending_replies.insert(id, waiting);
        leadership
            .core
            .step_buffered(time, MasterInput::Request { id, request });
    }

    /// Carries out one effect of the core, and disconnects a peer whose queue overflows.
    fn perform(&mut self, effect: MasterEffect) {
        match effect {
            MasterEffect::ToFramework { conn, event } => {
                let Some(outbox) = self.frameworks.get(&conn) else {
                    return;
                };
                let bytes = event.encoded_len();
                if !is_within_size_limit(bytes) {
                    return;
                }
                if outbox.push(*event, bytes) == Err(OutboxOverflow) {
                    warn!(
                        conn = conn.0,
                        "disconnecting a framework that reads too slowly"
                    );
                    self.frameworks.remove(&conn);
                    self.internal_inputs
                        .push(MasterInput::FrameworkClosed { conn });
                }
            }
            MasterEffect::CloseFramework { conn, reason } => {
                if let Some(outbox) = self.frameworks.remove(&conn) {
                    outbox.end(Err(Status::failed_precondition(reason)));
                }
            }
            MasterEffect::ToAgent { conn, mut message } => {
                let Some(leadership) = &mut self.leadership else {
                    return;
                };
                let shared = leadership.core.take_shared_part(&message);
                let Some(outbox) = self.agents.get(&conn) else {
                    return;
                };
                // Fencing: an agent that has seen a later term rejects messages from an earlier
                // leader.
                message.term = Some(leadership.term);
                let message = OutgoingAgentMessage {
                    shared,
                    own: message,
                };
                let bytes = message.encoded_len();
                if !is_within_size_limit(bytes) {
                    return;
                }
                if outbox.push(message, bytes) == Err(OutboxOverflow) {
                    warn!(
                        conn = conn.0,
                        "disconnecting an agent that reads too slowly"
                    );
                    self.agents.remove(&conn);
                    self.internal_inputs.push(MasterInput::AgentClosed { conn });
                }
            }
            MasterEffect::CloseAgent { conn, reason } => {
                if let Some(outbox) = self.agents.remove(&conn) {
                    outbox.end(Err(Status::failed_precondition(reason)));
                }
            }
            MasterEffect::Reply { to, reply } => self.send_reply(to, reply),
            MasterEffect::Publish(event) => self.publish(&event),
            MasterEffect::StoreChanged(change) => self.store_watchers.notify(&change),
            MasterEffect::Changed(change) => {
                let size = super::mesos::size_of_change(&change);
                self.retain_observers(|o| {
                    !o.is_gone() && o.push(Arc::clone(&change), size).is_ok()
                });
            }
        }
    }

    fn send_reply(&mut self, to: CoreRequestId, reply: CoreReplyResult) {
        match self.pending_replies.remove(&to) {
            Some(PendingReply::Answer(waiting)) => {
                // The caller may have disconnected.
                let _ = waiting.send(reply);
            }
            Some(PendingReply::Watcher(outbox)) => {
                send_past_events(&outbox, reply);
                self.watchers.retain(|watcher| !watcher.is_gone());
                if self.watchers.len() >= WATCHERS_MAX {
                    self.watchers.remove(0);
                }
                self.watchers.push(outbox);
            }
            Some(PendingReply::Reader(outbox)) => {
                send_past_events(&outbox, reply);
                outbox.end(Ok(()));
            }
            Some(PendingReply::Store(watcher)) => self.store_watchers.add(watcher, reply),
            Some(PendingReply::Observer(outbox, waiting)) => {
                // If the subscriber has disconnected, this is detected at the next change.
                let _ = waiting.send(reply);
                self.retain_observers(|observer| !observer.is_gone());
                let mut is_full = self.observers.len() >= WATCHERS_MAX;
                self.retain_observers(|_| !std::mem::take(&mut is_full));
                self.observers.push(outbox);
            }
            None => {}
        }
    }

    /// Drops the observers that do not match `keep`, and notifies the core.
    fn retain_observers(&mut self, keep: impl FnMut(&ChangeObserver) -> bool) {
        let before = self.observers.len();
        self.observers.retain(keep);
        for _ in self.observers.len()..before {
            let (id, request) = (CoreRequestId(self.next_request), MasterRequest::Unobserve);
            self.next_request += 1;
            self.internal_inputs
                .push(MasterInput::Request { id, request });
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
fn is_within_size_limit(bytes: usize) -> bool {
    if bytes > MESSAGE_LEN_MAX {
        warn!(
            bytes,
            "dropped a message that exceeds the receiver's size limit"
        );
    }
    bytes <= MESSAGE_LEN_MAX
}

/// Queues the requested past events.
fn send_past_events(outbox: &PeerOutbox<Arc<allot::ClusterEvent>>, reply: CoreReplyResult) {
    let Ok(MasterReply::Events(past)) = reply else {
        return;
    };
    for event in past {
        let bytes = event.encoded_len();
        // The event history is smaller than a watcher's queue limit.
        let _ = outbox.push(event, bytes);
    }
}

/// Sends a query to a loop. Returns `None` if the loop drops it.
pub(super) async fn query_loop<E, T>(
    queue: &mpsc::Sender<E>,
    query: impl FnOnce(oneshot::Sender<T>) -> E,
) -> Option<T> {
    let (answer, answered) = oneshot::channel();
    queue.send(query(answer)).await.ok()?;
    answered.await.ok()
}

/// Rejects an event that was queued just before this master lost leadership.
fn reject_not_leader(event: CoreLoopEvent) {
    match event {
        CoreLoopEvent::Framework(_, outbox) => outbox.end(Err(not_leading(None))),
        CoreLoopEvent::Agent(_, outbox) => outbox.end(Err(not_leading(None))),
        CoreLoopEvent::Watch(_, outbox) => outbox.end(Err(not_leading(None))),
        CoreLoopEvent::StoreWatch(_, outbox) => outbox.end(Err(not_leading(None))),
        // Dropping the reply channel signals that the outcome is unknown.
        CoreLoopEvent::Request(_, _)
        | CoreLoopEvent::Observe { .. }
        | CoreLoopEvent::Input(_)
        | CoreLoopEvent::Statistics(_)
        | CoreLoopEvent::PreviewRoutes(..)
        | CoreLoopEvent::Stop(_) => {}
    }
}
