//! The connections of custom executors: calls and events, through bounded queues.
//!
//! The core identifies executors and decides the outcome of their calls. An executor that does not
//! read its events loses its stream, so it cannot exhaust the agent's memory.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_proto::MESSAGE_LEN_MAX;
use allotment_proto::executor::{Call, Event, call, event};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Interval, MissedTickBehavior, interval_at};

use crate::internal::core::{AgentInput, ContainerId, ExecutorCallError};

/// The largest call, in bytes.
pub(super) const CALL_LEN_MAX: usize = MESSAGE_LEN_MAX;
/// How many events may be queued for a slow executor. Its stream is closed beyond that.
const EVENT_QUEUE_LEN: usize = 4096;
/// Beyond this many queued bytes, framework messages, which are best effort, are dropped.
const QUEUED_MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The interval between heartbeats on an executor's stream (Mesos: 30 min).
const HEARTBEAT: Duration = Duration::from_secs(30 * 60);

/// The endpoint that executors connect to.
#[derive(Debug, Clone)]
pub(super) struct ExecutorService {
    connections: Arc<Mutex<ExecutorConnections>>,
    inputs: mpsc::Sender<AgentInput>,
    /// A call needs a token, or must come from its executor's container.
    pub(super) authenticate: bool,
}

#[derive(Debug, Default)]
struct ExecutorConnections {
    n_calls: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<(), ExecutorCallError>>>,
    streams: BTreeMap<u64, ExecutorEventSender>,
}

#[derive(Debug)]
struct ExecutorEventSender {
    events: mpsc::Sender<Event>,
    bytes: Arc<AtomicUsize>,
}

/// Why a call had no effect.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(transparent)]
    Refused(#[from] ExecutorCallError),
    #[error("the agent is stopping; subscribe again after it restarts")]
    Stopping,
}

/// The events of one subscription. Dropping this ends the subscription.
#[derive(Debug)]
pub(super) struct ExecutorEventStream {
    number: u64,
    events: mpsc::Receiver<Event>,
    bytes: Arc<AtomicUsize>,
    heartbeat: Interval,
    service: ExecutorService,
}

impl ExecutorService {
    pub(super) fn new(inputs: mpsc::Sender<AgentInput>, authenticate: bool) -> Self {
        Self {
            connections: Arc::default(),
            inputs,
            authenticate,
        }
    }

    /// Sends a call to the core. For SUBSCRIBE, returns the stream of events.
    pub(super) async fn call(
        &self,
        token: Option<String>,
        caller_container: Option<ContainerId>,
        call: Call,
    ) -> Result<Option<ExecutorEventStream>, CallError> {
        let subscribes = call.r#type() == call::Type::Subscribe;
        let (reply, answer) = oneshot::channel();
        let (number, events) = self.register_call(reply, subscribes);
        let input = AgentInput::ExecutorCall {
            number,
            token,
            caller_container,
            call: Box::new(call),
        };
        let sent = self.inputs.send(input).await;
        if sent.is_err() {
            self.lock().waiting.remove(&number);
            return Err(CallError::Stopping);
        }
        match answer.await {
            Ok(Ok(())) => Ok(events),
            Ok(Err(refusal)) => Err(refusal.into()),
            Err(_) => Err(CallError::Stopping),
        }
    }

    fn register_call(
        &self,
        reply: oneshot::Sender<Result<(), ExecutorCallError>>,
        subscribes: bool,
    ) -> (u64, Option<ExecutorEventStream>) {
        let mut connections = self.lock();
        connections.n_calls += 1;
        let number = connections.n_calls;
        connections.waiting.insert(number, reply);
        if !subscribes {
            return (number, None);
        }
        let (events, queue) = mpsc::channel(EVENT_QUEUE_LEN);
        let bytes = Arc::new(AtomicUsize::new(0));
        let outgoing = ExecutorEventSender {
            events,
            bytes: Arc::clone(&bytes),
        };
        connections.streams.insert(number, outgoing);
        let mut heartbeat = interval_at(tokio::time::Instant::now() + HEARTBEAT, HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let events = ExecutorEventStream {
            number,
            events: queue,
            bytes,
            heartbeat,
            service: self.clone(),
        };
        (number, Some(events))
    }

    /// Delivers the result of a call.
    pub(super) fn answer(&self, number: u64, answer: Result<(), ExecutorCallError>) {
        if let Some(reply) = self.lock().waiting.remove(&number) {
            let _ = reply.send(answer);
        }
    }

    /// Queues an event.
    pub(super) fn send(&self, number: u64, event: Event) {
        let mut connections = self.lock();
        let Some(stream) = connections.streams.get(&number) else {
            return;
        };
        let len = event.encoded_len();
        let waiting = stream.bytes.load(Ordering::Relaxed);
        if event.r#type() == event::Type::Message && waiting + len > QUEUED_MESSAGE_BYTES_MAX {
            tracing::debug!("an executor reads too slowly; dropping a message from its framework");
            return;
        }
        stream.bytes.fetch_add(len, Ordering::Relaxed);
        if stream.events.try_send(event).is_err() {
            tracing::warn!("an executor is not reading its events; closing its stream");
            connections.streams.remove(&number);
        }
    }

    /// Closes a stream after its queued events.
    pub(super) fn close(&self, number: u64) {
        self.lock().streams.remove(&number);
    }

    fn lock(&self) -> MutexGuard<'_, ExecutorConnections> {
        // No code panics while holding the lock.
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl ExecutorEventStream {
    /// The next event; `None` when the stream is to end.
    pub(super) async fn next(&mut self) -> Option<Event> {
        tokio::select! {
            event = self.events.recv() => {
                let event = event?;
                self.bytes.fetch_sub(event.encoded_len(), Ordering::Relaxed);
                Some(event)
            }
            _ = self.heartbeat.tick() => Some(Event {
                r#type: Some(event::Type::Heartbeat.into()),
                ..Default::default()
            }),
        }
    }
}

impl Drop for ExecutorEventStream {
    fn drop(&mut self) {
        self.service.close(self.number);
        let (inputs, number) = (self.service.inputs.clone(), self.number);
        // It is dropped on a thread without a runtime only when the process exits.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                let _ = inputs.send(AgentInput::ExecutorClosed { number }).await;
            });
        }
    }
}
