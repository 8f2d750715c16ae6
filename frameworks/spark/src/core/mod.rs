//! The framework's decisions, with no sockets, no clock and only seeded randomness.
//!
//! - [`request`]: parses Kubernetes' routes; [`selector`] and [`manifest`]: their parameters and
//!   bodies.
//! - `api`: the responses to them; `render`: a pod as Spark reads it.
//! - `app`, `pod`: the state; `mutations`: the only way to change it; `record`: the persisted form.
//! - `demand`: the demand stated to the master; `placement`: which pod goes where; `launch`: a pod
//!   as a task, which `start.sh` starts.
//! - `framework`: the core as the SDK's runtime drives it.
//! - `admission`: the room that a driver needs.
//! - `lifecycle`: what happens to pods when tasks end, agents are lost and drivers stop responding.
//! - [`view`], `why`: views and explanations for users; `cluster_snapshot`: a snapshot of the
//!   cluster's resources.

mod admission;
mod api;
mod app;
mod cluster_snapshot;
mod demand;
mod framework;
mod launch;
mod lifecycle;
pub mod manifest;
mod mutations;
mod placement;
mod pod;
mod reachability;
mod record;
mod render;
pub mod request;
pub mod selector;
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

use self::app::{ConfigMap, SparkApp};
pub use self::cluster_snapshot::{SparkClusterSurvey, SurveyedAgent};
use self::pod::SparkPod;
pub use self::record::{SparkLoadError, SparkRecord};
pub use self::request::{SparkRequest, SparkResponse};
use self::selector::SparkSelector;

/// Identifies a request until it is answered, and a watch for as long as it lasts.
pub type SparkRequestId = u64;

/// The interval between checks for unresponsive drivers.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// An input of the core.
#[derive(Debug)]
pub enum SparkInput {
    /// An event from the SDK.
    Event(Event),
    /// The master's plan; comes before each subscription and each batch of offers.
    Plan(Plan),
    /// An authorized request.
    Request(SparkRequestId, SparkRequest),
    /// A watch's client has disconnected.
    Unwatched(SparkRequestId),
    /// A snapshot of the cluster's resources.
    Survey(SparkClusterSurvey),
    /// The masters removed the framework and its tasks while it was disconnected.
    Removed,
    /// [`SparkCore::next_deadline`] is due.
    Tick,
}

/// An effect that the core requests.
#[derive(Debug, Clone, PartialEq)]
pub enum SparkEffect {
    /// Send this call to the master.
    Call(Call),
    /// Send this call with extras.
    CallWith(Call, Extras),
    /// Respond to a request.
    Answer(SparkRequestId, SparkResponse),
    /// Send lines of JSON to a watch's client.
    SendWatchEvents(SparkRequestId, Bytes),
    /// Fetch a snapshot of the cluster's resources.
    Survey,
}

/// Numbers for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SparkStats {
    /// Applications that have not ended.
    pub applications: usize,
    /// Pods that wait for resources.
    pub waiting: usize,
    /// Pods that have a task.
    pub running: usize,
    /// Tasks launched since this process became the leader.
    pub launched: u64,
    /// Pods that failed since then.
    pub failed: u64,
    /// Pods that the cluster took away since then.
    pub lost: u64,
}

/// The framework's core. Pods and config maps are keyed by `namespace/name`, and applications by
/// Spark's ID.
#[derive(Debug)]
pub struct SparkCore {
    random: Random,
    now: Timestamp,
    framework: Option<FrameworkId>,
    scheduler: OfferScheduler,
    apps: BTreeMap<String, SparkApp>,
    pods: BTreeMap<String, SparkPod>,
    maps: BTreeMap<String, ConfigMap>,
    /// The pod of each live task.
    tasks: BTreeMap<TaskId, String>,
    /// By role, the applications that have waiting pods.
    waiting_apps: BTreeMap<Role, BTreeSet<String>>,
    /// The namespace and selector of each watch, keyed by the application that it names, or by `""`
    /// if it names none.
    watches: BTreeMap<String, BTreeMap<SparkRequestId, (String, SparkSelector)>>,
    survey: Option<SparkClusterSurvey>,
    records: record::SparkRecordBuffer,
    /// Kubernetes' resource version. Never below the time in microseconds, so it grows across restarts.
    version: u64,
    swept: Timestamp,
    stats: SparkStats,
    effects: Vec<SparkEffect>,
}

impl SparkCore {
    /// Creates a framework without state that subscribes in `role`, with offers suppressed.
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
            waiting_apps: BTreeMap::new(),
            watches: BTreeMap::new(),
            survey: None,
            records: record::SparkRecordBuffer::default(),
            version: 0,
            swept: now,
            stats: SparkStats::default(),
            effects: Vec::new(),
        }
    }

    /// Handles one input.
    pub fn step(&mut self, now: Timestamp, input: SparkInput) -> Effects<SparkRecord, SparkEffect> {
        self.now = now;
        self.version = self.version.max(now.as_nanos() / 1000);
        match input {
            SparkInput::Event(event) => self.receive(now, event),
            SparkInput::Request(id, request) => {
                let (Ok(answer) | Err(answer)) = self.on_request(id, request);
                self.effects.push(SparkEffect::Answer(id, answer));
            }
            SparkInput::Unwatched(id) => self.watches.retain(|_, watches| {
                watches.remove(&id);
                !watches.is_empty()
            }),
            SparkInput::Survey(survey) => self.survey = Some(survey),
            SparkInput::Plan(plan) => self.receive_plan(plan),
            SparkInput::Removed => self.on_removed(),
            SparkInput::Tick if self.sweep_at().is_none_or(|at| at <= now) => self.sweep(),
            SparkInput::Tick => {}
        }
        for call in self.finish_turn(now) {
            self.effects.push(match call.into_parts() {
                (call, extras) if extras.is_empty() => SparkEffect::Call(call),
                (call, extras) => SparkEffect::CallWith(call, extras),
            });
        }
        Effects {
            persist: self.records.take(),
            then: std::mem::take(&mut self.effects),
        }
    }

    /// When the next [`SparkInput::Tick`] is due.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let scheduler = self.scheduler.next_deadline();
        self.sweep_at().into_iter().chain(scheduler).min()
    }

    fn sweep_at(&self) -> Option<Timestamp> {
        (!self.apps.is_empty()).then(|| self.swept + SWEEP_INTERVAL)
    }

    /// The id to subscribe with.
    pub fn framework(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    /// Numbers for `/metrics`.
    pub fn stats(&self) -> SparkStats {
        SparkStats {
            applications: self.apps.values().filter(|app| app.end.is_none()).count(),
            running: self.tasks.len(),
            ..self.stats
        }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    SparkClusterSurvey as Survey, SparkCore as Core, SparkEffect as Effect, SparkInput as Input,
    SparkLoadError as LoadError, SparkRecord as Record, SparkRequest as Request,
    SparkRequestId as RequestId, SparkResponse as Answer, SparkStats as Stats,
    SurveyedAgent as Room,
};
