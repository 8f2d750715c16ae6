//! Everything that is decided: no socket, no clock, no randomness but a seed's.
//!
//! - [`request`]: Kubernetes' routes, read; [`selector`] and [`manifest`]: what they bring.
//! - `api`: the answers to them; `render`: a pod as Spark reads it.
//! - `app`, `pod`: what is known; `books`: the one way to change it; `record`: what is durable.
//! - `demand`: what is demanded of the master; `placement`: which pod goes where; `launch`: a pod as a
//!   task, which `start.sh` begins.
//! - `framework`: the core as the SDK's runtime drives it.
//! - `admission`: the room that a driver needs.
//! - `life`: what becomes of pods when tasks end, agents go and drivers fall silent.
//! - [`view`], `why`: what people see; `survey`: what the cluster has.

mod admission;
mod api;
mod app;
mod books;
mod demand;
mod framework;
mod launch;
mod life;
pub mod manifest;
mod placement;
mod pod;
mod reach;
mod record;
mod render;
pub mod request;
pub mod selector;
mod survey;
#[cfg(test)]
mod tests;
pub mod view;
mod why;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::scheduling::{OfferScheduler, SchedulingOptions, Workload as _};
use allotment_framework_sdk::types::Effects;
use allotment_framework_sdk::types::random::Random;
use allotment_framework_sdk::{
    Bytes, Call, Event, Extras, FrameworkId, Plan, Role, TaskId, Timestamp,
};

use self::app::{App, ConfigMap};
use self::pod::Pod;
pub use self::record::{LoadError, Record};
pub use self::request::{Answer, Request};
use self::selector::Selector;
pub use self::survey::{Room, Survey};

/// Names a request until it is answered, and a watch for as long as it lasts.
pub type RequestId = u64;

/// How often silent drivers are looked for.
const SWEEP_EVERY: Duration = Duration::from_secs(5);

/// What happens.
#[derive(Debug)]
pub enum Input {
    /// The SDK says something.
    Event(Event),
    /// The master's plan; comes before each subscription and each batch of offers.
    Plan(Plan),
    /// Somebody asks what he has the right to ask.
    Request(RequestId, Request),
    /// Whoever watched has gone.
    Unwatched(RequestId),
    /// What the cluster has.
    Survey(Survey),
    /// The masters removed the framework while it was away, with its tasks.
    Removed,
    /// [`Core::next_deadline`] has come.
    Tick,
}

/// What to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Say this to the master.
    Call(Call),
    /// The same with extras.
    CallWith(Call, Extras),
    /// Answer a request.
    Answer(RequestId, Answer),
    /// Send lines of JSON to whoever watches.
    Tell(RequestId, Bytes),
    /// Find out what the cluster has.
    Survey,
}

/// Numbers for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Applications that have not ended.
    pub applications: usize,
    /// Pods that wait for resources.
    pub waiting: usize,
    /// Pods that have a task.
    pub running: usize,
    /// Tasks launched since this process leads.
    pub launched: u64,
    /// Pods that failed since then.
    pub failed: u64,
    /// Pods that the cluster took away since then.
    pub lost: u64,
}

/// The framework. Pods and config maps go by `namespace/name`, applications by Spark's id.
#[derive(Debug)]
pub struct Core {
    random: Random,
    now: Timestamp,
    framework: Option<FrameworkId>,
    scheduler: OfferScheduler,
    apps: BTreeMap<String, App>,
    pods: BTreeMap<String, Pod>,
    maps: BTreeMap<String, ConfigMap>,
    /// The pod of each live task.
    tasks: BTreeMap<TaskId, String>,
    /// By role, the applications of which pods wait.
    line: BTreeMap<Role, BTreeSet<String>>,
    /// Namespace and selector of each watch, by the application that it names; `""`: none.
    watches: BTreeMap<String, BTreeMap<RequestId, (String, Selector)>>,
    survey: Option<Survey>,
    kept: record::Kept,
    /// Kubernetes' resource version. Never below the time in microseconds, so it grows across restarts.
    version: u64,
    swept: Timestamp,
    stats: Stats,
    out: Vec<Effect>,
}

impl Core {
    /// A framework that knows nothing yet and subscribes in `role`, suppressed.
    pub fn new(role: Role, seed: u64, now: Timestamp) -> Self {
        Self {
            random: Random::new(seed),
            now,
            framework: None,
            scheduler: OfferScheduler::new(SchedulingOptions::new(role)),
            apps: BTreeMap::new(),
            pods: BTreeMap::new(),
            maps: BTreeMap::new(),
            tasks: BTreeMap::new(),
            line: BTreeMap::new(),
            watches: BTreeMap::new(),
            survey: None,
            kept: record::Kept::default(),
            version: 0,
            swept: now,
            stats: Stats::default(),
            out: Vec::new(),
        }
    }

    /// Takes one fact in.
    pub fn step(&mut self, now: Timestamp, input: Input) -> Effects<Record, Effect> {
        self.now = now;
        self.version = self.version.max(now.as_nanos() / 1000);
        match input {
            Input::Event(event) => self.receive(now, event),
            Input::Request(id, request) => {
                let (Ok(answer) | Err(answer)) = self.on_request(id, request);
                self.out.push(Effect::Answer(id, answer));
            }
            Input::Unwatched(id) => self.watches.retain(|_, watches| {
                watches.remove(&id);
                !watches.is_empty()
            }),
            Input::Survey(survey) => self.survey = Some(survey),
            Input::Plan(plan) => self.receive_plan(plan),
            Input::Removed => self.on_removed(),
            Input::Tick if self.sweep_at().is_none_or(|at| at <= now) => self.sweep(),
            Input::Tick => {}
        }
        for call in self.finish_turn(now) {
            self.out.push(match call.into_parts() {
                (call, extras) if extras.is_empty() => Effect::Call(call),
                (call, extras) => Effect::CallWith(call, extras),
            });
        }
        Effects {
            persist: self.kept.take(),
            then: std::mem::take(&mut self.out),
        }
    }

    /// When [`Input::Tick`] next matters.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let scheduler = self.scheduler.next_deadline();
        self.sweep_at().into_iter().chain(scheduler).min()
    }

    fn sweep_at(&self) -> Option<Timestamp> {
        (!self.apps.is_empty()).then(|| self.swept + SWEEP_EVERY)
    }

    /// The id to subscribe with.
    pub fn framework(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    /// Numbers for `/metrics`.
    pub fn stats(&self) -> Stats {
        Stats {
            applications: self.apps.values().filter(|app| app.end.is_none()).count(),
            running: self.tasks.len(),
            ..self.stats
        }
    }
}
