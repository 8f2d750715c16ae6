//! The loop that owns the core: facts in, one durable write per turn, effects out.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use allotment_framework_sdk::{Call, Event, Extras, Handle, Scheduler};
use allotment_traces::Traces;
use allotment_types::{FrameworkId, TaskId, Timestamp};
use futures_util::FutureExt as _;
use tokio::sync::{mpsc, oneshot};

use super::Request;
use super::chirp::Tokens;
use super::spool::Spool;
use super::transfer::Transfers;
use super::waiters::Waiters;
use crate::clock;
use crate::core::{
    Answer, Core, Effect, Effects, Input, Record, Ticket, Transfer, TransferProblem,
};
use crate::metrics::Metrics;
use crate::running::Died;
use crate::store::{Store, StoreError};

/// How many inputs are taken in one turn.
const TURN: usize = 1024;

/// How often event logs are tried again that could not be written.
const LOGS_AGAIN: Duration = Duration::from_secs(2);

/// The loop's belongings.
pub(crate) struct Driver {
    pub(crate) core: Core,
    /// `None` while a thread of its own writes.
    pub(crate) store: Option<Store>,
    pub(crate) handle: Handle,
    pub(crate) scheduler: Scheduler,
    pub(crate) requests: mpsc::Receiver<Request>,
    pub(crate) transfers: Transfers,
    /// For those that read sandboxes.
    pub(crate) framework: Arc<Mutex<Option<FrameworkId>>>,
    pub(crate) spool: Arc<Spool>,
    pub(crate) tokens: Arc<Tokens>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) callers: Callers,
    /// Calls that found no room yet.
    pub(crate) unsent: VecDeque<(Call, Extras)>,
    pub(crate) traces: Traces,
}

/// Who waits for an answer.
#[derive(Default)]
pub(crate) struct Callers {
    replies: BTreeMap<Ticket, oneshot::Sender<Answer>>,
    waiters: Waiters,
    next_ticket: Ticket,
}

/// What woke the loop, until its turn has taken it in.
#[derive(Default)]
struct Heard {
    events: Vec<Event>,
    request: Option<Request>,
    transferred: Vec<(TaskId, Result<(), TransferProblem>)>,
}

impl Driver {
    /// Runs until stopped or until nothing more can come.
    pub(crate) async fn run(mut self, mut stop: oneshot::Receiver<()>) -> Result<(), Died> {
        let mut heard = Heard::default();
        let ended = loop {
            let deadline = self.core.next_deadline();
            let pause = deadline.map(|at| at.since(clock::now()).max(Duration::from_millis(1)));
            let owes = self.store.as_ref().is_some_and(Store::owes_logs);
            let first_call = self.unsent.front().cloned();
            tokio::select! {
                n = self.scheduler.next_batch(&mut heard.events) => {
                    if n == 0 {
                        break Err(Died {
                            reason: "the master ended the subscription; see its log".to_owned(),
                        });
                    }
                }
                some = self.requests.recv() => match some {
                    Some(some) => heard.request = Some(some),
                    None => break Ok(()),
                },
                n = self.transfers.finished(&mut heard.transferred) => {
                    if n == 0 {
                        break Ok(());
                    }
                }
                sent = say(&self.handle, first_call) => {
                    if sent {
                        self.unsent.pop_front();
                    }
                }
                () = sleep(pause) => {}
                () = sleep(owes.then_some(LOGS_AGAIN)) => {
                    if let Err(died) = self.with_store(Store::write_owed_logs).await {
                        break Err(died);
                    }
                }
                _ = &mut stop => break Ok(()),
            }
            if let Err(died) = self.turn(&mut heard).await {
                break Err(died);
            }
        };
        self.transfers.stop();
        self.scheduler.stop().await;
        ended
    }

    /// Steps all that is here already, so that one write serves it, and does what follows.
    async fn turn(&mut self, heard: &mut Heard) -> Result<(), Died> {
        let (now, deadline) = (clock::now(), self.core.next_deadline());
        let mut effects = Effects::none();
        let mut reads = Vec::new();
        while let Some(next) = heard
            .request
            .take()
            .or_else(|| self.requests.try_recv().ok())
        {
            match next {
                Request::Core(request, reply) => {
                    let ticket = self.callers.expect(reply);
                    effects.append(self.core.step(now, request.into_input(ticket)));
                }
                Request::Tell(input) => effects.append(self.core.step(now, *input)),
                // These come after the write: nobody may see what is not durable.
                read => reads.push(read),
            }
            if effects.persist.len() >= TURN {
                break;
            }
        }
        if heard.events.len() < TURN {
            let _more = self.scheduler.next_batch(&mut heard.events).now_or_never();
        }
        let mut died = None;
        for event in heard.events.drain(..) {
            if let Event::Update(update) = &event {
                self.traces.on_update(now, update);
            }
            if matches!(event, Event::Subscribed { .. } | Event::Offers(_)) {
                effects.append(self.core.step(now, Input::Plan(self.scheduler.plan())));
            }
            if let Some(input) = input(event, &mut died) {
                effects.append(self.core.step(now, input));
            }
        }
        self.transfers.finished_now(&mut heard.transferred);
        for (task, outcome) in heard.transferred.drain(..) {
            effects.append(self.core.step(now, Input::Transferred { task, outcome }));
        }
        if deadline.is_some_and(|at| at <= now) {
            effects.append(self.core.step(now, Input::Tick));
        }
        self.persist(effects.persist).await?;
        if let Ok(mut known) = self.framework.lock()
            && known.as_ref() != self.core.framework()
        {
            *known = self.core.framework().cloned();
        }
        self.trace(now, &effects.then);
        self.perform(effects.then);
        for read in reads {
            self.answer(read);
        }
        self.metrics.update(&self.core);
        died.map_or(Ok(()), Err)
    }

    /// Follows each cluster of a turn that began at `begun` to its first task.
    fn trace(&mut self, begun: Timestamp, effects: &[Effect]) {
        let now = clock::now();
        for effect in effects {
            match effect {
                Effect::Reply(_, Answer::Submitted(clusters)) => {
                    for submitted in clusters {
                        self.traces
                            .on_submitted(submitted.cluster.to_string(), begun, now);
                    }
                }
                // A task's id begins with its job's.
                Effect::Call(call) => self.traces.on_call(now, call, |task| {
                    Some(task.id.as_str().split_once('.')?.0.to_owned())
                }),
                _ => {}
            }
        }
    }

    /// Makes records durable.
    async fn persist(&mut self, records: Vec<Record>) -> Result<(), Died> {
        if records.is_empty() {
            return Ok(());
        }
        self.with_store(move |store| store.commit(records)).await
    }

    /// Uses the database without blocking the runtime.
    async fn with_store(
        &mut self,
        work: impl FnOnce(&mut Store) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<(), Died> {
        let Some(mut used) = self.store.take() else {
            return Err(Died {
                reason: "the database is gone".to_owned(),
            });
        };
        let written = tokio::task::spawn_blocking(move || {
            let written = work(&mut used);
            (used, written)
        });
        let problem = match written.await {
            Ok((used, Ok(()))) => {
                self.store = Some(used);
                return Ok(());
            }
            Ok((_, Err(error))) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Died {
            reason: format!("{problem}; free space or repair the disk, then start it again"),
        })
    }

    fn perform(&mut self, effects: Vec<Effect>) {
        let mut orders: Vec<Transfer> = Vec::new();
        for effect in effects {
            match effect {
                Effect::Call(mut call) => {
                    self.spool
                        .grant(&mut call, |task| self.core.access_of(task));
                    self.tokens.grant(&mut call);
                    self.say(call, Extras::default());
                }
                Effect::CallWith(call, extras) => self.say(call, extras),
                Effect::Reply(ticket, answer) => {
                    if let Some(reply) = self.callers.replies.remove(&ticket) {
                        let _gone = reply.send(answer);
                    }
                }
                Effect::Transfer(order) => orders.push(*order),
                Effect::Discard(folder) => {
                    tokio::task::spawn_blocking(move || super::kept::discard(folder.as_ref()));
                }
                Effect::Ended(ended) => self.callers.waiters.ended(ended),
                Effect::Dropped(cluster, procs) => self.callers.waiters.dropped(cluster, procs),
                Effect::RunOver(task) => {
                    self.spool.revoke(&task);
                    self.transfers.forget(&task);
                    orders.retain(|order| order.task != task);
                }
            }
        }
        self.callers.waiters.flush();
        self.transfers.start(orders);
    }

    /// In order, never waiting: the loop must go on reading events.
    fn say(&mut self, call: Call, extras: Extras) {
        if !self.unsent.is_empty() {
            self.unsent.push_back((call, extras));
        } else if let Err(unsent) = self.handle.try_call_with(call, extras) {
            self.unsent.push_back(*unsent);
        }
    }

    /// Answers what the queue is asked without a change to it.
    fn answer(&mut self, read: Request) {
        match read {
            Request::Inspect(inspect) => inspect(&self.core),
            Request::Wait {
                selection,
                events,
                found,
            } => {
                let waiters = &mut self.callers.waiters;
                waiters.add(&self.core, &selection, events, found);
            }
            Request::Core(..) | Request::Tell(_) => {}
        }
    }
}

impl Callers {
    /// The ticket under which the core's answer will come.
    fn expect(&mut self, reply: oneshot::Sender<Answer>) -> Ticket {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.replies.insert(ticket, reply);
        ticket
    }
}

/// What an event means for the core.
fn input(event: Event, died: &mut Option<Died>) -> Option<Input> {
    match event {
        Event::Subscribed { framework } => {
            tracing::info!(%framework, "subscribed");
            Some(Input::Subscribed(framework))
        }
        Event::Disconnected { reason } => {
            tracing::warn!(reason, "disconnected from the master");
            Some(Input::Disconnected)
        }
        Event::Offers(offers) => Some(Input::Offers(offers)),
        Event::Rescinded(offer) => Some(Input::Rescinded(offer)),
        Event::Update(update) => Some(Input::Update(update)),
        Event::AgentLost(agent) => {
            tracing::info!(%agent, "an agent is lost");
            Some(Input::AgentLost(agent))
        }
        Event::InverseOffers(asked) => {
            tracing::info!(n_agents = asked.len(), "agents will be away");
            Some(Input::InverseOffers(asked))
        }
        // No job runs in an executor of its own making.
        Event::InverseRescinded(_) | Event::Executor { .. } => None,
        // What it concerned is reconciled: tasks that were never launched come back as lost.
        Event::Rejected { call, message } => {
            tracing::warn!(call, message, "the master refused a call");
            (call == "UPDATE_FRAMEWORK").then_some(Input::RolesRefused)
        }
        Event::Error(message) => {
            *died = Some(Died {
                reason: format!(
                    "the master ended the framework: {message}; its running jobs go back to \
                     idle, start it again to go on"
                ),
            });
            Some(Input::FrameworkEnded(message))
        }
    }
}

/// Says the oldest waiting call; never comes back when there is none.
async fn say(handle: &Handle, call: Option<(Call, Extras)>) -> bool {
    match call {
        // An ended subscription shows in its events, too.
        Some((call, extras)) => {
            let _ended = handle.call_with(call, extras).await;
            true
        }
        None => std::future::pending().await,
    }
}

async fn sleep(pause: Option<Duration>) {
    match pause {
        Some(pause) => tokio::time::sleep(pause).await,
        None => std::future::pending().await,
    }
}
