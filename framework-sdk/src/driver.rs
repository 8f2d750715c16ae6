//! The connection between a framework and its master, on tokio. It reconnects automatically.
//!
//! One task owns the [`Session`] and the stream. The session decides what to send and when to
//! reconnect, and this file moves bytes, in batches. `link` is the stream to a master, and `size`
//! handles calls that are too large.

mod link;
mod size;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use allotment_proto::allot::LaunchStep;
use allotment_proto::mesos::CheckStatusInfo;
use allotment_proto::scheduler;
use allotment_types::{FaultDomain, FrameworkId, TaskId};
use bytes::Bytes;
use futures_util::StreamExt;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::api::{Call, Event, Update};
use crate::channel;
use crate::clock::SdkClock;
use crate::cluster_binding::ClusterBinding;
use crate::config::{Config, ConfigError, master_url};
use crate::executor_data::ExecutorData;
use crate::extras::Extras;
use crate::plan::{Plan, SharedPlan};
use crate::session::SuspectAgents;
use crate::session::{Effect, Input, Session, Step};
use crate::warning;
use link::{LinkOpenError, SchedulerLink, SchedulerLinkEvent};

/// A call with its optional extras.
type QueuedCall = (Call, Option<Box<Extras>>);

/// The maximum number of messages handled in one iteration, in either direction.
const BATCH: usize = 256;
/// How long a clean stop waits for the last calls to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The subscription has ended, so no more calls reach a master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the subscription has ended; the call was not sent")]
pub struct SubscriptionEnded;

/// The former name of [`SubscriptionEnded`].
pub use self::SubscriptionEnded as Ended;

/// A framework's subscription. Receive events here, and send calls here or through a [`Handle`].
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use allotment_framework_sdk::{Call, Config, Event, Scheduler};
///
/// let config = Config::new("127.0.0.1:5050", "declines everything");
/// let mut scheduler = Scheduler::connect(config)?;
/// while let Some(event) = scheduler.next().await {
///     if let Event::Offers(offers) = event {
///         let offers = offers.into_iter().map(|offer| offer.id).collect();
///         scheduler.call(Call::Decline { offers, refuse_for: None }).await?;
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Scheduler {
    events: mpsc::Receiver<Event>,
    /// Events taken from `events` in one batch, and not returned yet.
    buffered: VecDeque<Event>,
    handle: Handle,
    framework: Arc<OnceLock<FrameworkId>>,
    binding: ClusterBinding,
    data: ExecutorData,
    plan: SharedPlan,
    suspects: watch::Receiver<SuspectAgents>,
    master_domain: watch::Receiver<Option<FaultDomain>>,
    is_denied: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

/// Sends calls for a framework. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Handle {
    calls: mpsc::Sender<QueuedCall>,
}

impl Handle {
    /// Waits until the queue has room for a call, or the subscription has ended.
    pub(crate) async fn wait_for_capacity(&self) -> Result<(), SubscriptionEnded> {
        self.calls
            .reserve()
            .await
            .map(drop)
            .map_err(|_| SubscriptionEnded)
    }

    /// Sends one call, in order. Waits while [`Config::calls_max`] calls are queued, so a framework
    /// that calls from the task that also reads events must keep reading them.
    ///
    /// # Errors
    /// [`SubscriptionEnded`] if the subscription has ended.
    pub async fn call(&self, call: Call) -> Result<(), SubscriptionEnded> {
        self.calls
            .send((call, None))
            .await
            .map_err(|_| SubscriptionEnded)
    }

    /// Like [`Self::call`], with extra details about what the call launches.
    ///
    /// # Errors
    /// [`SubscriptionEnded`] if the subscription has ended.
    pub async fn call_with(&self, call: Call, extras: Extras) -> Result<(), SubscriptionEnded> {
        let extras = (!extras.is_empty()).then(|| Box::new(extras));
        self.calls
            .send((call, extras))
            .await
            .map_err(|_| SubscriptionEnded)
    }

    /// Reports to the master whether a task may receive traffic. See [`Call::readiness`].
    ///
    /// # Errors
    /// [`SubscriptionEnded`] if the subscription has ended.
    pub async fn set_ready(&self, task: TaskId, is_ready: bool) -> Result<(), SubscriptionEnded> {
        let (call, extras) = Call::readiness([(task, is_ready)]);
        self.call_with(call, extras).await
    }

    /// Sends one call without waiting.
    ///
    /// # Errors
    /// The call itself, if the queue is full or the subscription has ended.
    pub fn try_call(&self, call: Call) -> Result<(), Call> {
        self.calls
            .try_send((call, None))
            .map_err(|error| error.into_inner().0)
    }

    /// Like [`Self::try_call`], with extras.
    ///
    /// # Errors
    /// The call and its extras, if they could not be queued.
    pub fn try_call_with(&self, call: Call, extras: Extras) -> Result<(), Box<(Call, Extras)>> {
        match self.calls.try_reserve() {
            Ok(permit) => {
                permit.send((call, (!extras.is_empty()).then(|| Box::new(extras))));
                Ok(())
            }
            Err(_) => Err(Box::new((call, extras))),
        }
    }
}

impl Scheduler {
    /// Starts connecting and returns immediately. The first event is [`Event::Subscribed`], or
    /// [`Event::Disconnected`] with a hint on what to check. Reconnects automatically from then on.
    ///
    /// # Errors
    /// [`ConfigError`] from [`Config::validate`].
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn connect(config: Config) -> Result<Self, ConfigError> {
        Self::within(None, config)
    }

    /// Connects only to the cluster with this id, from an earlier [`Self::cluster`], and rejects
    /// masters of other clusters. With `None`, it binds to the first cluster that it reaches.
    ///
    /// # Errors
    /// As [`Self::connect`].
    ///
    /// # Panics
    /// As [`Self::connect`].
    pub fn within(cluster: Option<String>, config: Config) -> Result<Self, ConfigError> {
        Self::with_labels(cluster, config, &[])
    }

    /// As [`Self::within`], for a framework with labels such as [`allotment_proto::network::DRAIN`].
    ///
    /// # Errors
    /// As [`Self::connect`].
    ///
    /// # Panics
    /// As [`Self::connect`].
    pub fn with_labels(
        cluster: Option<String>,
        config: Config,
        labels: &[(&str, &str)],
    ) -> Result<Self, ConfigError> {
        // Frameworks that start together must not retry in lockstep. Any seed will do.
        let (seed, _) = uuid::Uuid::new_v4().as_u64_pair();
        let session = Session::new(&config, seed)?.with_labels(labels);
        let (calls, calls_out) = mpsc::channel(config.calls_max);
        let (events_in, events) = mpsc::channel(config.events_max);
        let binding = ClusterBinding::new(cluster);
        let masters: Result<Vec<_>, _> = config.masters.iter().map(|m| master_url(m)).collect();
        let driver = SchedulerDriver {
            session,
            masters: masters?.into(),
            binding: binding.clone(),
            clock: SdkClock::start(),
            calls: calls_out,
            events: events_in,
            undelivered: VecDeque::new(),
            undelivered_max: config.events_max.saturating_add(BATCH),
            unsent: VecDeque::new(),
            link: SchedulerLink::Closed,
            framework: Arc::default(),
            ended: false,
            master_domain: watch::Sender::new(None),
            is_denied: Arc::default(),
        };
        Ok(Self {
            events,
            buffered: VecDeque::new(),
            handle: Handle { calls },
            framework: driver.framework.clone(),
            binding,
            data: driver.session.executor_data(),
            plan: driver.session.plan.clone(),
            suspects: driver.session.suspects.subscribe(),
            master_domain: driver.master_domain.subscribe(),
            is_denied: driver.is_denied.clone(),
            task: tokio::spawn(driver.run()),
        })
    }

    /// The next event. Returns `None` after [`Event::Error`], or once a [`Call::Teardown`] has
    /// completed.
    ///
    /// Cancel-safe: an event is never lost when the future is dropped.
    pub async fn next(&mut self) -> Option<Event> {
        if self.buffered.is_empty() {
            let mut batch = Vec::new();
            self.next_batch(&mut batch).await;
            self.buffered.extend(batch);
        }
        self.buffered.pop_front()
    }

    /// Waits for an event, and appends all available ones. Returns their number, or 0 if the
    /// subscription has ended. A framework with a pure core processes them all before it acts.
    ///
    /// Cancel-safe.
    pub async fn next_batch(&mut self, into: &mut Vec<Event>) -> usize {
        if !self.buffered.is_empty() {
            let n = self.buffered.len();
            into.extend(self.buffered.drain(..));
            return n;
        }
        self.events.recv_many(into, BATCH).await
    }

    /// The framework's id, from the first [`Event::Subscribed`] on.
    pub fn framework(&self) -> Option<&FrameworkId> {
        self.framework.get()
    }

    /// The id of the framework's cluster, from the first [`Event::Subscribed`] on. Persist it with
    /// the framework's id, for [`Self::within`].
    pub fn cluster(&self) -> Option<String> {
        self.binding.cluster()
    }

    /// The data that a custom executor attached to this update (Mesos' `data`). Available until the
    /// update is acknowledged.
    pub fn data(&self, update: &Update) -> Option<Bytes> {
        self.data.of(update)
    }

    /// The task's IP addresses, until this update is acknowledged. On the host's network, that is
    /// the agent's address. Updates that the master made have none.
    pub fn addresses(&self, update: &Update) -> Vec<IpAddr> {
        self.data.addresses(update)
    }

    /// The latest result of the task's check ([`crate::extras`]). Call this before you acknowledge
    /// the update.
    pub fn check(&self, update: &Update) -> Option<CheckStatusInfo> {
        self.data.check(update)
    }

    /// The step at which a launch failed with [`Reason::ContainerLaunchFailed`]. Call this before
    /// you acknowledge the update. Older agents do not report a step.
    ///
    /// [`Reason::ContainerLaunchFailed`]: crate::api::Reason::ContainerLaunchFailed
    pub fn failed_step(&self, update: &Update) -> Option<LaunchStep> {
        self.data.failed_step(update)
    }

    /// The latest progress of the update's task, if it has a [`crate::groups::Lifecycle`]. It can
    /// be newer than the update. Read it before you acknowledge a terminal update.
    pub fn progress(&self, update: &Update) -> Option<crate::groups::Progress> {
        self.data.progress(&update.task)
    }

    /// Whether a master has rejected the framework's credentials or permissions since the last
    /// subscription. Check it on [`Event::Disconnected`]. The SDK keeps retrying either way,
    /// because credentials can be renewed and permissions granted.
    pub fn is_denied(&self) -> bool {
        self.is_denied.load(Ordering::Relaxed)
    }

    /// The master's plan for this framework's [`crate::demand`].
    pub fn plan(&self) -> Plan {
        self.plan.lock().clone()
    }

    /// The agents with tasks of this framework that have stopped responding. Their tasks become
    /// TASK_UNREACHABLE unless they return. No event announces a change.
    pub fn suspect_agents(&self) -> SuspectAgents {
        self.suspects.borrow().clone()
    }

    /// The master's region and zone, if it has any. Known from [`Event::Subscribed`] on.
    pub fn master_domain(&self) -> Option<FaultDomain> {
        self.master_domain.borrow().clone()
    }

    /// Sends one call. See [`Handle::call`].
    ///
    /// # Errors
    /// [`SubscriptionEnded`] if the subscription has ended.
    pub async fn call(&self, call: Call) -> Result<(), SubscriptionEnded> {
        self.handle.call(call).await
    }

    /// Sends calls in order, as a framework's core returns them.
    ///
    /// # Errors
    /// [`SubscriptionEnded`] if the subscription has ended.
    pub async fn call_all(
        &self,
        calls: impl IntoIterator<Item = Call>,
    ) -> Result<(), SubscriptionEnded> {
        for call in calls {
            self.handle.call(call).await?;
        }
        Ok(())
    }

    /// Returns a handle for sending calls.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Removes the framework permanently: its tasks are killed, and its id becomes invalid. Returns
    /// once a master has confirmed it, so it waits for as long as no master is reachable.
    pub async fn teardown(mut self) {
        if self.call(Call::Teardown).await.is_ok() {
            let mut last = Vec::new();
            while self.next_batch(&mut last).await > 0 {
                last.clear();
            }
        }
    }

    /// Disconnects without a teardown: sends the queued calls, closes the stream and returns. The
    /// tasks keep running for the failover timeout.
    pub async fn stop(self) {
        let Self {
            events,
            handle,
            task,
            buffered: _,
            framework: _,
            binding: _,
            data: _,
            plan: _,
            suspects: _,
            master_domain: _,
            is_denied: _,
        } = self;
        // The driver notices the closed queue, and flushes.
        drop((events, handle));
        // A driver that panicked has nothing left to stop.
        let _ = task.await;
    }
}

/// The reason why the driver woke up.
enum DriverWakeup {
    Calls(usize),
    Link(SchedulerLinkEvent),
    /// The framework dropped its [`Scheduler`].
    Abandoned,
    /// A queue has room, or a deadline has passed.
    Retry,
}

struct SchedulerDriver {
    session: Session,
    masters: Arc<[String]>,
    binding: ClusterBinding,
    clock: SdkClock,
    calls: mpsc::Receiver<QueuedCall>,
    events: mpsc::Sender<Event>,
    /// Events that do not fit into the framework's queue yet. The stream is not read meanwhile, so
    /// this holds one batch plus the session's own events.
    ///
    /// HTTP/2 flow control holds back the rest, up to the master's own limit.
    undelivered: VecDeque<Event>,
    undelivered_max: usize,
    /// Messages that do not fit into the stream yet. No further calls are accepted meanwhile.
    unsent: VecDeque<scheduler::Call>,
    link: SchedulerLink,
    framework: Arc<OnceLock<FrameworkId>>,
    ended: bool,
    master_domain: watch::Sender<Option<FaultDomain>>,
    is_denied: Arc<AtomicBool>,
}

impl SchedulerDriver {
    /// Moves calls and events between the framework, the session and the stream, until the session
    /// ends or the framework stops.
    async fn run(mut self) {
        let mut calls = Vec::with_capacity(BATCH);
        while !self.ended {
            self.flush();
            let deadline = self.session.next_deadline();
            let now = self.clock.now();
            if deadline.is_some_and(|at| at <= now) && self.undelivered.is_empty() {
                // Messages that have already arrived are processed before a heartbeat counts as
                // missed.
                if !self.poll_link() {
                    let step = self.session.step(self.clock.now(), Input::Tick);
                    self.perform(step);
                }
                continue;
            }
            let wake = deadline.map(|at| self.clock.instant(at));
            // Cloned only when the stream is backed up: cloning the sender is cheap, but not free.
            let blocked_sender = (!self.unsent.is_empty())
                .then(|| self.link.out().cloned())
                .flatten();
            let is_all_delivered = self.undelivered.is_empty();
            let takes_calls =
                self.unsent.is_empty() && self.undelivered.len() < self.undelivered_max;
            let wakeup = tokio::select! {
                n = self.calls.recv_many(&mut calls, BATCH), if takes_calls => DriverWakeup::Calls(n),
                link_event = self.link.next(), if is_all_delivered => DriverWakeup::Link(link_event),
                () = self.events.closed() => DriverWakeup::Abandoned,
                // This task is the only sender, so the capacity is still available in `flush`.
                _ = self.events.reserve(), if !is_all_delivered => DriverWakeup::Retry,
                () = wait_for_capacity(blocked_sender.as_ref()), if blocked_sender.is_some() => DriverWakeup::Retry,
                () = sleep_until(wake), if is_all_delivered => DriverWakeup::Retry,
            };
            match wakeup {
                DriverWakeup::Calls(0) | DriverWakeup::Abandoned => break,
                DriverWakeup::Calls(_) => self.handle_calls(&mut calls),
                DriverWakeup::Link(link_event) => self.on_link_event(link_event),
                DriverWakeup::Retry => {}
            }
        }
        self.shut_down(calls).await;
    }

    fn handle_calls(&mut self, calls: &mut Vec<QueuedCall>) {
        let now = self.clock.now();
        for (call, extras) in calls.drain(..) {
            let step = match extras {
                Some(extras) => self.session.call_with(now, call, &extras),
                None => self.session.step(now, Input::Call(call)),
            };
            self.perform(step);
        }
    }

    /// Moves as many events and calls as fit into their queues, without waiting.
    fn flush(&mut self) {
        while let Some(event) = self.undelivered.pop_front() {
            if let Err(mpsc::error::TrySendError::Full(event)) = self.events.try_send(event) {
                self.undelivered.push_front(event);
                break;
            }
        }
        let Some(out) = self.link.out() else {
            self.unsent.clear();
            return;
        };
        while let Some(call) = self.unsent.pop_front() {
            if let Err(mpsc::error::TrySendError::Full(call)) = out.try_send(call) {
                self.unsent.push_front(call);
                break;
            }
        }
    }

    /// Processes any input that the link has ready, and returns whether there was any.
    fn poll_link(&mut self) -> bool {
        use futures_util::FutureExt;
        let link_event = self.link.next().now_or_never();
        let any = link_event.is_some();
        if let Some(link_event) = link_event {
            self.on_link_event(link_event);
        }
        any
    }

    fn on_link_event(&mut self, link_event: SchedulerLinkEvent) {
        match link_event {
            SchedulerLinkEvent::Opened(Ok(stream)) => {
                if let SchedulerLink::Opening {
                    connection, out, ..
                } = std::mem::replace(&mut self.link, SchedulerLink::Closed)
                {
                    self.link = SchedulerLink::Open {
                        connection,
                        address: self.session.master_name().to_owned(),
                        out,
                        stream,
                    };
                }
            }
            SchedulerLinkEvent::Opened(Err(LinkOpenError { reason, is_denied })) => {
                self.is_denied.fetch_or(is_denied, Ordering::Relaxed);
                self.on_closed(reason, false);
            }
            SchedulerLinkEvent::Batch(batch) => {
                let SchedulerLink::Open {
                    connection,
                    address,
                    ..
                } = &self.link
                else {
                    return;
                };
                let (connection, address) = (*connection, address.clone());
                let now = self.clock.now();
                for message in batch {
                    match message {
                        Ok(event) => {
                            let event = Box::new(event);
                            let input = Input::Received { connection, event };
                            let step = self.session.step(now, input);
                            self.perform(step);
                            if let Some(warning) = self.session.take_warning() {
                                warning::emit(&warning);
                            }
                        }
                        Err(status) => {
                            let text = channel::status_text(&status);
                            // With this code the master ends the stream deliberately, after
                            // handling all earlier calls on it.
                            let clean = status.code() == tonic::Code::FailedPrecondition;
                            self.on_closed(format!("master {address}: {text}"), clean);
                        }
                    }
                }
            }
            SchedulerLinkEvent::End => {
                let address = match &self.link {
                    SchedulerLink::Open { address, .. } => address.clone(),
                    SchedulerLink::Closed | SchedulerLink::Opening { .. } => String::new(),
                };
                let reason = format!("master {address} closed the stream; it may be stopping");
                self.on_closed(reason, true);
            }
        }
    }

    fn on_closed(&mut self, reason: String, clean: bool) {
        let connection = match &self.link {
            SchedulerLink::Closed => return,
            SchedulerLink::Opening { connection, .. } | SchedulerLink::Open { connection, .. } => {
                *connection
            }
        };
        self.link = SchedulerLink::Closed;
        let input = Input::Closed {
            connection,
            reason,
            clean,
        };
        let step = self.session.step(self.clock.now(), input);
        self.perform(step);
    }

    fn perform(&mut self, step: Step) {
        for effect in step.then {
            match effect {
                Effect::Connect {
                    connection,
                    master,
                    subscribe,
                } => self.open(connection, master, *subscribe),
                Effect::Disconnect => self.link = SchedulerLink::Closed,
                Effect::Send(call) => self.send_call(*call),
                Effect::Deliver(event) => {
                    if let Event::Disconnected { reason } = &event {
                        // The framework receives the event, and logs it in its own way.
                        tracing::debug!(%reason, "disconnected from the master");
                    }
                    if let Event::Subscribed { framework } = &event {
                        // A session keeps its id, so only the first one needs to be stored.
                        let _ = self.framework.set(framework.clone());
                        self.is_denied.store(false, Ordering::Relaxed);
                        self.master_domain
                            .send_replace(self.session.master_domain().cloned());
                    }
                    self.undelivered.push_back(event);
                }
                Effect::Refused(reason) => {
                    tracing::warn!(%reason, "rejected a message from the master");
                }
                Effect::End => self.ended = true,
            }
        }
    }

    /// Sends a call. Tasks that would make it too large are not launched, and the framework is
    /// notified.
    fn send_call(&mut self, mut call: scheduler::Call) {
        let rejections = size::shrink(&mut call);
        self.unsent.push_back(call);
        let connection = match &self.link {
            SchedulerLink::Closed => return,
            SchedulerLink::Opening { connection, .. } | SchedulerLink::Open { connection, .. } => {
                *connection
            }
        };
        let now = self.clock.now();
        for event in rejections {
            let event = Box::new(event);
            let step = self
                .session
                .step(now, Input::Received { connection, event });
            self.perform(step);
        }
    }

    fn open(&mut self, connection: u64, master: String, subscribe: scheduler::Call) {
        let (out, calls) = mpsc::channel(BATCH);
        // The queue is new, so it has room.
        let _ = out.try_send(subscribe);
        self.unsent.clear();
        let (masters, binding) = (Arc::clone(&self.masters), self.binding.clone());
        let opening = Box::pin(async move { link::open(&master, &masters, &binding, calls).await });
        self.link = SchedulerLink::Opening {
            connection,
            out,
            opening,
        };
    }

    /// Sends the calls that were made before the framework stopped, and closes the stream cleanly.
    async fn shut_down(mut self, mut calls: Vec<QueuedCall>) {
        if self.ended {
            self.deliver_last().await;
            return;
        }
        self.calls.close();
        while let Ok(call) = self.calls.try_recv() {
            calls.push(call);
        }
        self.handle_calls(&mut calls);
        let SchedulerLink::Open {
            out, mut stream, ..
        } = std::mem::replace(&mut self.link, SchedulerLink::Closed)
        else {
            return;
        };
        let unsent = std::mem::take(&mut self.unsent);
        let flushed = tokio::time::timeout(FLUSH_TIMEOUT, async move {
            for call in unsent {
                if out.send(call).await.is_err() {
                    break;
                }
            }
            drop(out);
            // The master closes its side once it has read this side to the end.
            while stream.next().await.is_some() {}
        });
        if flushed.await.is_err() {
            tracing::debug!("the master did not close the stream in time");
        }
    }

    async fn deliver_last(&mut self) {
        while let Some(event) = self.undelivered.pop_front() {
            if self.events.send(event).await.is_err() {
                return;
            }
        }
    }
}

async fn wait_for_capacity(out: Option<&mpsc::Sender<scheduler::Call>>) {
    match out {
        // A closed queue is noticed on the stream's other half.
        Some(out) if !out.is_closed() => drop(out.reserve().await),
        _ => std::future::pending().await,
    }
}

async fn sleep_until(wake: Option<tokio::time::Instant>) {
    match wake {
        Some(wake) => tokio::time::sleep_until(wake).await,
        None => std::future::pending().await,
    }
}
