//! The framework's state and decisions, without sockets or clocks.
//!
//! The API server holds all durable state except the framework's id. Inputs mark what has changed,
//! and each turn ends by bringing that up to date.
//!
//! - `io`: inputs and effects. `objects`: changes from the watches. `outbox`: writes.
//! - `pod`: what is known of a pod. `admit`: up to its launch. `life`: from there on.
//!   `report`: its status.
//! - `queue`: waiting pods as demand. `extender`: the scheduler's calls. `offers`: held offers.
//! - `nodes`, `services`, `claims`, `files`, `budgets`: one kind of object each. `why`: explanations.

mod admit;
mod budgets;
mod claims;
mod extender;
mod files;
mod io;
mod life;
mod nodes;
mod objects;
mod offers;
mod outbox;
mod pod;
mod queue;
mod report;
mod services;
#[cfg(test)]
mod tests;
mod volume_claims;
mod why;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_framework_sdk::runtime::{
    Entries, Explanation, Framework, Input, InputOf, KeyValue, Query, Start, StepOf,
};
use allotment_framework_sdk::{
    AgentId, Call, Event, ExecutorNews, FrameworkId, Plan, Role, Timestamp,
};

pub(crate) use self::io::{
    Change, Effect, Failed, Notice, Request, Response, Settings, Verb, Watched, Write,
};
use self::outbox::Outbox;
use self::pod::{PodState, Uid};
pub(crate) use self::why::Target;
use crate::spec::{Key, Objects};

/// The key of the framework's id in the masters' store.
const ID: &str = "id";

/// Something that is brought up to date at the end of a turn, or at a later time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Nodes,
    Pod(Uid),
    /// The files in a pod's volumes.
    Files(Uid),
    Claim(Key),
    Volume(String),
    /// The disruption budgets of a namespace.
    Budgets(String),
    Service(Key),
    Offers,
}

#[derive(Debug)]
pub(crate) struct Core {
    settings: Settings,
    now: Timestamp,
    framework: Option<FrameworkId>,
    is_connected: bool,
    plan: Plan,
    /// The watches that are up to date.
    watched: BTreeSet<Watched>,
    /// Every kind has been listed once. Nothing is decided before that.
    has_listed: bool,
    objects: Objects,
    /// The role of each namespace, or why it has none.
    roles: BTreeMap<String, Result<Role, String>>,
    pods: BTreeMap<Uid, PodState>,
    uids: BTreeMap<Key, Uid>,
    updates: life::Updates,
    nodes: nodes::Nodes,
    queue: queue::Queue,
    early_filters: BTreeMap<Uid, extender::EarlyFilter>,
    offers: offers::Offers,
    services: services::Services,
    claims: claims::Claims,
    budgets: budgets::Budgets,
    due: BTreeSet<Work>,
    /// Each work's earliest time, and the same ordered by time.
    scheduled: BTreeMap<Work, Timestamp>,
    timers: BTreeSet<(Timestamp, Work)>,
    outbox: Outbox,
    out: StepOf<Self>,
}

impl Framework for Core {
    type Settings = Settings;
    type Stored = Entries;
    type Request = Request;
    type Response = Response;
    type Notice = Notice;
    type Record = KeyValue;
    type Effect = Effect;

    fn load(settings: Settings, start: Start, stored: Entries) -> anyhow::Result<Self> {
        let id = stored.into_iter().find(|(key, _)| key == ID);
        let id = id.map(|(_, id)| FrameworkId::parse(&String::from_utf8_lossy(&id)));
        Ok(Self {
            settings,
            now: start.now,
            framework: id.transpose()?,
            is_connected: false,
            plan: Plan::default(),
            watched: BTreeSet::new(),
            has_listed: false,
            objects: Objects::default(),
            roles: BTreeMap::new(),
            pods: BTreeMap::new(),
            uids: BTreeMap::new(),
            updates: life::Updates::default(),
            nodes: nodes::Nodes::default(),
            queue: queue::Queue::new(start.role),
            early_filters: BTreeMap::new(),
            offers: offers::Offers::default(),
            services: services::Services::default(),
            claims: claims::Claims::default(),
            budgets: budgets::Budgets::default(),
            due: BTreeSet::new(),
            scheduled: BTreeMap::new(),
            timers: BTreeSet::new(),
            outbox: Outbox::default(),
            out: StepOf::<Self>::none(),
        })
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        self.step_all(now, vec![input]).pop().unwrap_or_default()
    }

    fn step_all(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> Vec<StepOf<Self>> {
        self.now = now;
        for input in inputs {
            match input {
                Input::Event(event) => self.on_event(event),
                Input::Plan(plan) => self.on_plan(plan),
                Input::Request(id, request) => self.on_request(id, request),
                Input::Notice(notice) => self.on_notice(notice),
                Input::Removed(_) => self.set_framework(None),
                _ => {}
            }
        }
        self.settle();
        vec![std::mem::take(&mut self.out)]
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        let timer = self.timers.first().map(|(at, _)| *at);
        timer.into_iter().chain(self.outbox.paused_until()).min()
    }

    fn explain(&mut self, _now: Timestamp, query: &Query) -> Vec<Explanation> {
        self.explanations(query)
    }
}

impl Core {
    fn on_event(&mut self, event: Event) {
        match event {
            Event::Subscribed { framework } => {
                self.set_framework(Some(framework));
                self.is_connected = true;
                self.queue.on_subscribed();
                self.resume();
            }
            Event::Disconnected { .. } | Event::Error(_) => {
                self.is_connected = false;
                self.drop_offers();
            }
            Event::Offers(offers) => self.on_offers(offers),
            Event::Rescinded(offer) => drop(self.drop_offer(&offer)),
            Event::InverseOffers(asked) => self.on_inverse_offers(asked),
            Event::Update(update) => self.on_update(update),
            Event::AgentLost(_) => self.mark(Work::Nodes),
            Event::Executor {
                executor,
                news: ExecutorNews::Message(data),
                ..
            } => self.on_files_replaced(executor.as_str(), &data),
            Event::Executor { .. } | Event::InverseRescinded(_) | Event::Rejected { .. } => {}
        }
    }

    fn on_notice(&mut self, notice: Notice) {
        match notice {
            Notice::Changed(key, change) => self.on_change(key, change),
            Notice::Watching(kind, is_current) => self.on_watching(kind, is_current),
            Notice::Progress(task, progress) => self.updates.progress = Some((task, progress)),
            Notice::Written(slot, result) => self.on_written(slot, result),
            Notice::Resolved(agent, address) => self.on_resolved(agent, address),
            Notice::Agents(agents) => self.on_agents(agents),
        }
    }

    fn on_plan(&mut self, plan: Plan) {
        let before = std::mem::replace(&mut self.plan, plan);
        if !Arc::ptr_eq(&before.agents, &self.plan.agents) {
            self.mark(Work::Nodes);
            self.on_totals_changed();
        }
        if !Arc::ptr_eq(&before.reasons, &self.plan.reasons) {
            self.tell_reasons();
        }
        if before.service_problems != self.plan.service_problems {
            self.on_service_problems(&before.service_problems);
        }
    }

    fn set_framework(&mut self, id: Option<FrameworkId>) {
        if self.framework != id {
            let value = id.as_ref().map(|id| id.to_string().into_bytes());
            self.out.persist.push((ID.to_owned(), value));
            self.framework = id;
        }
    }

    /// Whether both the master and the API server's objects are known.
    const fn is_active(&self) -> bool {
        self.is_connected && self.has_listed
    }

    /// Repeats what a new connection to the master lacks.
    fn resume(&mut self) {
        if self.is_active() {
            self.mark(Work::Nodes);
            self.reconcile();
            self.declare_all();
            self.wake_refused();
        }
    }

    fn settle(&mut self) {
        while self.timers.first().is_some_and(|(at, _)| *at <= self.now) {
            if let Some((_, work)) = self.timers.pop_first() {
                self.scheduled.remove(&work);
                self.due.insert(work);
            }
        }
        while let Some(work) = self.has_listed.then(|| self.due.pop_first()).flatten() {
            match work {
                Work::Nodes => self.sync_nodes(),
                Work::Pod(uid) => self.sync_pod(&uid),
                Work::Files(uid) => self.sync_files(&uid),
                Work::Claim(key) => self.sync_claim(&key),
                Work::Volume(name) => self.sync_volume(&name),
                Work::Budgets(namespace) => self.sync_budgets(&namespace),
                Work::Service(key) => self.sync_service(&key),
                Work::Offers => self.use_offers(),
            }
        }
        if self.is_active() {
            self.state_demand();
            self.return_offers();
            self.send_declarations();
        }
        let writes = self.outbox.take(self.now);
        let writes = writes
            .into_iter()
            .map(|(slot, write)| Effect::Write(slot, write));
        self.out.then.extend(writes);
    }

    fn mark(&mut self, work: Work) {
        self.due.insert(work);
    }

    /// Does the work at this future time, unless it is scheduled earlier. Work that runs early
    /// schedules itself again.
    fn schedule(&mut self, at: Timestamp, work: Work) {
        if at <= self.now || self.scheduled.get(&work).is_some_and(|known| *known <= at) {
            return;
        }
        if let Some(later) = self.scheduled.insert(work.clone(), at) {
            self.timers.remove(&(later, work.clone()));
        }
        self.timers.insert((at, work));
    }

    fn call(&mut self, call: Call) {
        if self.is_connected {
            self.out.then.push(Effect::Call(call, Default::default()));
        }
    }

    /// The agent of a pod's node.
    fn agent_of(&self, pod: &PodState) -> Option<AgentId> {
        self.nodes.agent(pod.node.as_deref()?).cloned()
    }
}
