//! The loop that owns the core: facts in, one durable write for many steps, effects in order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::store::fence::Fence;
use allotment_framework_sdk::types::Effects;
use allotment_framework_sdk::{
    Bytes, Call, Cluster, Config, Ending, Event, Extras, Role, Scheduler,
};
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use super::leadership::{Phase, Process};
use super::token::Signer;
use crate::clock;
use crate::core::{Answer, Core, Effect, Input, Record, Request, RequestId, Stats, Survey};

/// Messages that wait for the loop, and are taken in one turn; further ones wait in their connections.
const MESSAGES_MAX: usize = 1024;
/// The masters' store answers within milliseconds, and Spark's client gives up after 10 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug)]
enum Message {
    /// With where its answer goes, and the events if it is a watch.
    Request(
        Request,
        oneshot::Sender<Answer>,
        Option<mpsc::Sender<Bytes>>,
    ),
    Survey(Survey),
    Stats(oneshot::Sender<Stats>),
}

/// The way to the loop.
#[derive(Debug, Clone)]
pub(super) struct Leader {
    messages: mpsc::Sender<Message>,
    /// `None` in the clear.
    pub(super) signer: Option<Arc<Signer>>,
    /// The role of applications that name none.
    pub(super) role: Role,
}

impl Leader {
    pub(super) async fn ask(
        &self,
        request: Request,
        events: Option<mpsc::Sender<Bytes>>,
    ) -> Answer {
        let answer = self
            .send(|reply| Message::Request(request, reply, events))
            .await;
        answer.unwrap_or_else(|| {
            Answer::refuse(
                503,
                "no master takes what must be kept, or another process leads now; ask again",
            )
        })
    }

    pub(super) async fn stats(&self) -> Option<Stats> {
        self.send(Message::Stats).await
    }

    async fn send<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> Message) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        let asking = async {
            self.messages.send(message(reply)).await.ok()?;
            answer.await.ok()
        };
        tokio::time::timeout(ANSWER_TIMEOUT, asking).await.ok()?
    }

    /// Tells the core what the cluster has, if a master says it.
    pub(super) async fn survey(self, cluster: Cluster) {
        if let (Ok(agents), Ok(shares)) = tokio::join!(cluster.details(), cluster.shares()) {
            // A loop that is busy gets the next one.
            let _ = self
                .messages
                .try_send(Message::Survey(Survey::of(&agents, shares)));
        }
    }
}

pub(super) struct Driver<'a> {
    process: &'a Process,
    core: Core,
    scheduler: Scheduler,
    subscribed: bool,
    leader: Leader,
    messages: mpsc::Receiver<Message>,
    /// Heard and not yet stepped.
    events: Vec<Event>,
    /// Stepped and not yet written.
    queued: Effects<Record, Effect>,
    last_request: RequestId,
    replies: BTreeMap<RequestId, oneshot::Sender<Answer>>,
    watches: BTreeMap<RequestId, mpsc::Sender<Bytes>>,
}

fn subscribe(process: &Process, core: &Core) -> anyhow::Result<Scheduler> {
    let subscription = Config {
        framework_id: core.framework().cloned(),
        roles: vec![process.role.get().clone()],
        ..process.config.subscription()
    };
    // Where its state is, and nowhere else.
    Ok(Scheduler::within(process.store.cluster(), subscription)?)
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        process: &'a Process,
        core: Core,
        signer: Option<Signer>,
    ) -> anyhow::Result<Self> {
        let (sender, messages) = mpsc::channel(MESSAGES_MAX);
        Ok(Self {
            process,
            scheduler: subscribe(process, &core)?,
            core,
            subscribed: false,
            leader: Leader {
                messages: sender,
                role: process.role.get().clone(),
                signer: signer.map(Arc::new),
            },
            messages,
            events: Vec::new(),
            queued: Effects::none(),
            last_request: 0,
            replies: BTreeMap::new(),
            watches: BTreeMap::new(),
        })
    }

    /// Runs until another process has subscribed, and says so.
    pub(super) async fn run(mut self, mut fence: Fence) -> anyhow::Result<String> {
        loop {
            let mut messages = Vec::new();
            if self.events.is_empty() && self.queued.is_empty() {
                let pause = self.core.next_deadline().map(|at| at.since(clock::now()));
                tokio::select! {
                    n = self.scheduler.next_batch(&mut self.events) => {
                        anyhow::ensure!(n > 0, "the master ended the subscription of this framework");
                    }
                    message = self.messages.recv() => messages.extend(message),
                    () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                }
            }
            messages
                .extend(std::iter::from_fn(|| self.messages.try_recv().ok()).take(MESSAGES_MAX));
            if let Some(reason) = self.turn(messages)? {
                return Ok(reason);
            }
            let Effects { persist, then } = std::mem::take(&mut self.queued);
            fence = fence.write(persist).await?;
            self.perform(then).await;
        }
    }

    /// Steps all that was heard; why this process leads no more, when the master said so.
    fn turn(&mut self, messages: Vec<Message>) -> anyhow::Result<Option<String>> {
        for message in messages {
            self.on_message(message);
        }
        for event in std::mem::take(&mut self.events) {
            match (&event, event.ending()) {
                (Event::Error(reason), Some(Ending::FailedOver)) => {
                    return Ok(Some(reason.clone()));
                }
                // A removal while it is subscribed is an operator's decision, and ends the process.
                (Event::Error(reason), Some(Ending::Removed)) if !self.subscribed => {
                    warn!(reason, "the framework is subscribed anew");
                    self.step(Input::Removed);
                    self.scheduler = subscribe(self.process, &self.core)?;
                }
                (Event::Error(reason), _) => {
                    anyhow::bail!("the master ended the subscription of this framework: {reason}")
                }
                (Event::Subscribed { framework }, _) => {
                    info!(%framework, "subscribed with the master");
                    self.subscribed = true;
                    self.process
                        .phase
                        .send_replace(Phase::Leading(self.leader.clone()));
                }
                (Event::Disconnected { reason }, _) => {
                    warn!(reason, "the master is away");
                    self.subscribed = false;
                }
                (Event::Rejected { call, message }, _) => {
                    warn!(call, reason = message, "a call was refused")
                }
                _ => {}
            }
            if matches!(event, Event::Subscribed { .. } | Event::Offers(_)) {
                self.step(Input::Plan(self.scheduler.plan()));
            }
            self.step(Input::Event(event));
        }
        if self
            .core
            .next_deadline()
            .is_some_and(|at| at <= clock::now())
        {
            self.drop_closed_watches();
            self.step(Input::Tick);
        }
        Ok(None)
    }

    fn on_message(&mut self, message: Message) {
        match message {
            Message::Request(request, reply, events) => {
                self.last_request += 1;
                self.replies.insert(self.last_request, reply);
                if let Some(events) = events {
                    self.drop_closed_watches();
                    self.watches.insert(self.last_request, events);
                }
                self.step(Input::Request(self.last_request, request));
            }
            Message::Survey(survey) => self.step(Input::Survey(survey)),
            Message::Stats(reply) => drop(reply.send(self.core.stats())),
        }
    }

    fn drop_closed_watches(&mut self) {
        let closed = self.watches.iter().filter(|(_, events)| events.is_closed());
        for id in closed.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.unwatch(id);
        }
    }

    fn unwatch(&mut self, id: RequestId) {
        self.watches.remove(&id);
        self.step(Input::Unwatched(id));
    }

    fn step(&mut self, input: Input) {
        self.queued.append(self.core.step(clock::now(), input));
    }

    async fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Call(call) => self.say(call, Extras::default()).await,
                Effect::CallWith(call, extras) => self.say(call, extras).await,
                Effect::Answer(id, answer) => {
                    if let Some(reply) = self.replies.remove(&id) {
                        let _ = reply.send(answer);
                    }
                }
                // Whoever reads too slowly loses his watch, and Spark begins another.
                Effect::Tell(id, lines) => {
                    if self
                        .watches
                        .get(&id)
                        .is_some_and(|events| events.try_send(lines).is_err())
                    {
                        self.unwatch(id);
                    }
                }
                Effect::Survey => drop(tokio::spawn(
                    self.leader.clone().survey(self.process.cluster.clone()),
                )),
            }
        }
    }

    /// Events are read on meanwhile: the connection may wait for that before it takes calls.
    async fn say(&mut self, call: Call, extras: Extras) {
        let handle = self.scheduler.handle();
        let hearing = async { while self.scheduler.next_batch(&mut self.events).await > 0 {} };
        tokio::select! {
            biased;
            _ = handle.call_with(call, extras) => {}
            () = hearing => {}
        }
    }
}
