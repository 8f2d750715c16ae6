//! The loop that owns the core: inputs in, one commit for many steps, effects in order.
//!
//! Further inputs are stepped while a commit is in flight. Their records and effects wait for the
//! next commit, so no effect precedes the records that it depends on, and none overtakes another.

mod context;
mod pending;
mod rejection;

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use allotment_types::{AgentId, FrameworkId, Timestamp};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::{debug, info, warn};

pub use self::context::Context;
use self::pending::{BatchMark, BatchOrigin, Deferred, PendingCommit};
use super::framework::{Framework, Input, InputOf, RequestId};
use super::handle::{MESSAGES_MAX, RuntimeMessage, RuntimeReplySender};
use super::process::{Leader, Process, Status};
use super::service::Service;
use super::storage::{Storage, StorageError};
use crate::clock::wall_clock;
use crate::store::limits::LimitError;
use crate::{Event, Scheduler, SubscriptionEnd};

/// How long a clean stop waits for the last commits.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of waiting effects and calls. Beyond it, the loop reads no more requests.
const BACKLOG_MAX: usize = 100_000;

/// The reason why a term ended or did not start.
#[derive(Debug)]
pub(super) enum LeaderTermEnd {
    Stopped,
    /// Another process is the leader, or may be.
    Lost(String),
    /// Another process holds the storage's lock.
    Locked(String),
    /// This replica must leave the election to another one.
    Yielded(String),
    /// The replicated directory cannot be used.
    Failed(anyhow::Error),
    /// An operator asked for another leader, and waits for the response.
    Abdicated(RuntimeReplySender<()>),
    /// A request's records did not fit, and its client got an error. The core must be loaded again.
    RequestRejected(LimitError),
    /// Other records did not fit, and may not fit the next time either.
    Unwritable(String),
}

type CommitCompletion<S> = (
    <S as Service>::Storage,
    Result<Option<(usize, LimitError)>, StorageError>,
);

/// A commit in flight, and the effects that wait for it.
struct CommitInFlight<S: Service> {
    write: BoxFuture<'static, CommitCompletion<S>>,
    marks: Vec<BatchMark>,
    after_commit: Vec<Deferred<S::Framework>>,
}

pub(super) struct RuntimeDriver<S: Service> {
    process: Arc<Process<S>>,
    context: Context<S>,
    edge: S::Edge,
    /// This term's handle for request handlers, until it is published once requests can be served.
    leader: Option<Leader<S>>,
    is_subscribed: bool,
    suspects: Arc<BTreeSet<AgentId>>,
    messages: mpsc::Receiver<RuntimeMessage<S::Framework>>,
    /// `None` while `commit` has it.
    storage: Option<S::Storage>,
    commit: Option<CommitInFlight<S>>,
    maintain_at: Option<Timestamp>,
    /// Stepped and not yet committed.
    pending: PendingCommit<S::Framework>,
    last_stepped: RequestId,
}

fn subscribe<S: Service>(
    process: &Process<S>,
    framework_id: Option<FrameworkId>,
) -> anyhow::Result<Scheduler> {
    let mut config = crate::Config {
        framework_id,
        webui_url: Some(process.url.clone()),
        ..process.config.subscription.clone()
    };
    if let Some(first_role) = config.roles.first_mut() {
        first_role.clone_from(process.role());
    }
    // Subscribe only in the cluster that stores the framework's state.
    Ok(Scheduler::with_labels(
        process.store.cluster(),
        config,
        S::LABELS,
    )?)
}

impl<S: Service> RuntimeDriver<S> {
    pub(super) fn new(
        process: Arc<Process<S>>,
        (core, storage, edge): (S::Framework, S::Storage, S::Edge),
        (leader, messages): (Leader<S>, mpsc::Receiver<RuntimeMessage<S::Framework>>),
        tasks: JoinSet<()>,
    ) -> anyhow::Result<Self> {
        let scheduler = subscribe(&process, core.id().cloned())?;
        Ok(Self {
            context: Context::new(core, scheduler, leader.handle.clone(), tasks),
            process,
            edge,
            leader: Some(leader),
            is_subscribed: false,
            suspects: Arc::default(),
            messages,
            maintain_at: storage
                .maintenance_delay()
                .map(|delay| wall_clock() + delay),
            storage: Some(storage),
            commit: None,
            pending: PendingCommit::default(),
            last_stepped: 0,
        })
    }

    /// Runs until it is interrupted or replaced.
    ///
    /// # Errors
    /// The reason why no process of this framework can continue.
    pub(super) async fn run(
        mut self,
        interrupted: Pin<&mut (impl Future<Output = LeaderTermEnd> + Send)>,
    ) -> anyhow::Result<LeaderTermEnd> {
        if S::Storage::IS_LOCKED {
            self.start_serving();
        }
        let end = match self.serve(interrupted).await {
            Ok(end) => Ok(end),
            Err(StorageError::Taken(reason)) => Ok(LeaderTermEnd::Lost(reason)),
            Err(StorageError::Fatal(error)) => Err(error),
        };
        let (reason, may_write) = match &end {
            Ok(LeaderTermEnd::Lost(reason)) => (reason.as_str(), S::Storage::IS_LOCKED),
            Ok(LeaderTermEnd::RequestRejected(_) | LeaderTermEnd::Unwritable(_)) => {
                ("this process is loading its state again", true)
            }
            Ok(LeaderTermEnd::Failed(_)) => ("the data directory cannot be used", false),
            Ok(_) => ("this process gave up leadership", true),
            Err(_) => (
                "the state cannot be written, or the subscription has ended",
                false,
            ),
        };
        self.process.set_status(Status::Waiting(reason.to_owned()));
        self.messages.close();
        if may_write {
            match tokio::time::timeout(FINISH_TIMEOUT, self.finish()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => warn!(%error, "the last commit failed"),
                Err(_) => warn!("the last commit timed out; its requests get no response"),
            }
        }
        self.context.scheduler.stop().await;
        end
    }

    /// The main loop of a term: collects inputs, steps the core, and commits its records.
    async fn serve(
        &mut self,
        mut interrupted: Pin<&mut (impl Future<Output = LeaderTermEnd> + Send)>,
    ) -> Result<LeaderTermEnd, StorageError> {
        let (mut events, mut messages) = (Vec::new(), Vec::new());
        loop {
            let deadline = self.context.core.next_deadline();
            let maintain_at = self.maintain_at.filter(|_| self.commit.is_none());
            let wake_at = deadline.into_iter().chain(maintain_at).min();
            let has_room = self.pending.deferred.len() + self.context.unsent.len() < BACKLOG_MAX;
            let scheduler_handle = self.context.scheduler.handle();
            let mut written = None;
            tokio::select! {
                biased;
                end = &mut interrupted => return Ok(end),
                done = completion(&mut self.commit) => written = Some(done),
                n = self.context.scheduler.next_batch(&mut events) => if n == 0 {
                    let error = anyhow::anyhow!("the master ended the subscription; see its log");
                    return Err(error.into());
                },
                _ = self.messages.recv_many(&mut messages, MESSAGES_MAX), if has_room => {}
                Ok(()) = scheduler_handle.wait_for_capacity(), if !self.context.unsent.is_empty() => {}
                () = std::future::ready(()), if !self.context.inputs.is_empty() => {}
                () = sleep_until(wake_at) => {}
            }
            drop(scheduler_handle);
            self.context.send_calls();
            if let Some(written) = written
                && let Some(end) = self.on_committed(written).await?
            {
                return Ok(end);
            }
            // All other inputs that have arrived share the commit.
            if events.is_empty() {
                let _any = self
                    .context
                    .scheduler
                    .next_batch(&mut events)
                    .now_or_never();
            }
            if messages.is_empty() && has_room {
                let _any = self
                    .messages
                    .recv_many(&mut messages, MESSAGES_MAX)
                    .now_or_never();
            }
            let now = wall_clock();
            for event in events.drain(..) {
                self.on_event(now, event)?;
            }
            let suspects = self.context.scheduler.suspect_agents();
            if !Arc::ptr_eq(&suspects, &self.suspects) {
                self.suspects = Arc::clone(&suspects);
                self.queue_input(Input::Suspects(suspects));
            }
            let mut abdication = None;
            for message in messages.drain(..) {
                abdication = self.on_message(now, message).or(abdication);
            }
            if deadline.is_some_and(|at| at <= now) {
                self.context.close_abandoned_streams();
                self.context.inputs.push(Input::Tick);
            }
            self.step(now);
            if let Some(reply) = abdication {
                return Ok(LeaderTermEnd::Abdicated(reply));
            }
            self.persist().await;
        }
    }

    fn start_serving(&mut self) {
        if let Some(leader) = self.leader.take() {
            self.process.start_serving(leader);
        }
    }

    fn on_event(&mut self, now: Timestamp, event: Event) -> Result<(), StorageError> {
        log_event(&event);
        match (&event, event.ending()) {
            (Event::Error(_), Some(SubscriptionEnd::FailedOver)) => {
                let reason = "another process subscribed as this framework";
                return Err(StorageError::Taken(reason.to_owned()));
            }
            // A removal while subscribed is an operator's decision, and stops the process.
            (Event::Error(reason), Some(SubscriptionEnd::Removed)) if !self.is_subscribed => {
                warn!(
                    reason,
                    "the framework was removed; subscribing as a new one"
                );
                self.queue_input(Input::Removed(reason.clone()));
                self.context.unsent.clear();
                self.context.scheduler = subscribe(&self.process, None)?;
                return Ok(());
            }
            (Event::Error(reason), _) => {
                let error = anyhow::anyhow!(
                    "the master ended the subscription of this framework: {reason}"
                );
                return Err(error.into());
            }
            (Event::Subscribed { .. }, _) => {
                self.is_subscribed = true;
                self.start_serving();
            }
            (Event::Disconnected { reason }, _) => {
                self.is_subscribed = false;
                if self.leader.is_some() {
                    self.process.set_blocked(reason);
                }
            }
            (Event::Update(update), _) => self.context.traces.on_update(now, update),
            _ => {}
        }
        if matches!(event, Event::Subscribed { .. } | Event::Offers(_)) {
            self.queue_input(Input::Plan(self.context.scheduler.plan()));
        }
        self.queue_input(Input::Event(event));
        Ok(())
    }

    /// Handles a message from a `Handle`. For a request to step down, returns the channel for its
    /// reply.
    fn on_message(
        &mut self,
        now: Timestamp,
        message: RuntimeMessage<S::Framework>,
    ) -> Option<RuntimeReplySender<()>> {
        match message {
            RuntimeMessage::Request {
                request,
                reply,
                stream,
            } => {
                let id = self.context.expect_response(now, reply, stream);
                self.queue_input(Input::Request(id, request));
            }
            RuntimeMessage::Notices(notices) => notices
                .into_iter()
                .for_each(|notice| self.context.notify(notice)),
            RuntimeMessage::Read(read) => {
                self.step(now);
                let release = read(&mut self.context.core);
                self.pending.deferred.extend(release.map(Deferred::Release));
            }
            RuntimeMessage::Update(change) => {
                self.step(now);
                let release = change(&mut self.context.core);
                self.queue_input(Input::Tick);
                let inputs = std::mem::take(&mut self.context.inputs);
                self.step_batch(now, inputs, BatchOrigin::Update);
                self.pending.deferred.extend(release.map(Deferred::Release));
            }
            RuntimeMessage::Abdicate(abdication) => return Some(abdication),
        }
        None
    }

    fn queue_input(&mut self, input: InputOf<S::Framework>) {
        let notices = S::annotate(&input, &self.context.scheduler);
        let inputs = &mut self.context.inputs;
        inputs.extend(notices.into_iter().map(Input::Notice));
        inputs.push(input);
    }

    /// Steps the core with the queued inputs. If the storage has limits, each request gets its own
    /// batch, so that a rejected batch identifies its request.
    fn step(&mut self, now: Timestamp) {
        let inputs = std::mem::take(&mut self.context.inputs);
        if !S::Storage::HAS_LIMITS {
            return self.step_batch(now, inputs, BatchOrigin::Background);
        }
        let mut others = Vec::new();
        for input in inputs {
            if let Input::Request(id, _) = input {
                self.step_batch(now, std::mem::take(&mut others), BatchOrigin::Background);
                self.step_batch(now, vec![input], BatchOrigin::Request(id));
                self.last_stepped = id;
            } else {
                others.push(input);
            }
        }
        self.step_batch(now, others, BatchOrigin::Background);
    }

    fn step_batch(
        &mut self,
        now: Timestamp,
        inputs: Vec<InputOf<S::Framework>>,
        origin: BatchOrigin,
    ) {
        if !inputs.is_empty() {
            let results = self.context.core.step_all(now, inputs);
            self.pending.add(results, origin, self.last_stepped);
        }
    }

    /// Starts the next commit, or performs the effects if there is nothing to write.
    async fn persist(&mut self) {
        let is_due = self.maintain_at.is_some_and(|at| at <= wall_clock());
        let Some(mut storage) = self.storage.take() else {
            return;
        };
        let n_records = self.pending.n_records();
        let PendingCommit {
            batches,
            marks,
            deferred: mut after_commit,
        } = std::mem::take(&mut self.pending);
        if batches.is_empty() {
            self.perform(std::mem::take(&mut after_commit)).await;
            if !is_due {
                self.storage = Some(storage);
                return;
            }
        } else {
            let counters = &self.process.counters;
            counters.commits.inc();
            counters.records.inc_by(n_records as u64);
        }
        if is_due {
            self.maintain_at = None;
        }
        let write = Box::pin(async move {
            let mut result = Ok(None);
            if is_due {
                result = storage.maintain().await.map(|()| None);
            }
            if result.is_ok() && !batches.is_empty() {
                result = storage.commit_batches(batches, S::Framework::group).await;
            }
            (storage, result)
        });
        self.commit = Some(CommitInFlight {
            write,
            marks,
            after_commit,
        });
    }

    /// Performs the effects that waited for a commit. Returns the reason to end the term if the
    /// storage rejected a batch.
    async fn on_committed(
        &mut self,
        (storage, result): CommitCompletion<S>,
    ) -> Result<Option<LeaderTermEnd>, StorageError> {
        let commit = self
            .commit
            .take()
            .map(|commit| (commit.marks, commit.after_commit));
        let (marks, after_commit) = commit.unwrap_or_default();
        if let Some((index, error)) = result? {
            let mark = marks.get(index).copied().ok_or_else(|| {
                anyhow::anyhow!("the storage rejected batch {index} of {}", marks.len())
            })?;
            // The storage is dropped, so nothing that was stepped since can be committed.
            return Ok(Some(self.on_rejected(error, mark, after_commit).await));
        }
        if self.maintain_at.is_none() {
            self.maintain_at = storage
                .maintenance_delay()
                .map(|delay| wall_clock() + delay);
        }
        self.storage = Some(storage);
        self.perform(after_commit).await;
        Ok(None)
    }

    async fn perform(&mut self, deferred: Vec<Deferred<S::Framework>>) {
        if deferred.is_empty() {
            return;
        }
        let service = &self.process.service;
        for next in deferred {
            match next {
                Deferred::Effect(effect) => {
                    service
                        .perform(&mut self.edge, effect, &mut self.context)
                        .await;
                }
                Deferred::Release(release) => release(Ok(())),
            }
        }
        service.flush(&mut self.edge);
    }

    /// Commits what was stepped, so that its requests are answered and its calls are sent.
    async fn finish(&mut self) -> Result<(), StorageError> {
        self.persist().await;
        while self.commit.is_some() {
            let written = completion(&mut self.commit).await;
            self.on_committed(written).await?;
            self.persist().await;
        }
        let scheduler_handle = self.context.scheduler.handle();
        while !self.context.unsent.is_empty() && scheduler_handle.wait_for_capacity().await.is_ok()
        {
            self.context.send_calls();
        }
        Ok(())
    }
}

/// The result of the commit in flight. Never returns if there is none.
async fn completion<S: Service>(commit: &mut Option<CommitInFlight<S>>) -> CommitCompletion<S> {
    match commit {
        Some(commit) => commit.write.as_mut().await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(deadline: Option<Timestamp>) {
    match deadline {
        // At least a millisecond, so that a deadline that stays due cannot spin the loop.
        Some(at) => tokio::time::sleep(at.since(wall_clock()).max(Duration::from_millis(1))).await,
        None => std::future::pending().await,
    }
}

fn log_event(event: &Event) {
    match event {
        Event::Subscribed { framework } => info!(%framework, "subscribed with the master"),
        Event::Disconnected { reason } => warn!(reason, "disconnected from the master"),
        Event::Rejected { call, message } => {
            warn!(call, reason = message, "the master rejected a call")
        }
        Event::AgentLost(agent) => tracing::info!(%agent, "agent left or was lost"),
        Event::InverseOffers(inverse_offers) => {
            info!(n_agents = inverse_offers.len(), "maintenance is scheduled")
        }
        Event::Offers(offers) => debug!(n_offers = offers.len(), "offers"),
        Event::Update(update) => debug!(
            task = %update.task,
            state = update.state.as_str_name(),
            reason = update.message.as_deref().unwrap_or_default(),
            "status update"
        ),
        Event::Rescinded(_)
        | Event::InverseRescinded(_)
        | Event::Executor { .. }
        | Event::Error(_) => {}
    }
}
