//! All decisions of the framework, without I/O.
//!
//! - `function`: one function's state. `definitions`: creating, changing and deleting it.
//! - `dispatch`: calls and maps, and their batches. `events`: the durable queue.
//! - `workers`: a worker's lifecycle. `launch`: its task. `scaling`: the number of workers.
//!   `placement`: their agents.
//! - `yielding`: when workers make way for other work. `executors`: the maps of Python.
//! - `names`: the function that a name means. `origins`, `ingress`: the addresses of HTTP APIs.
//! - `triggers`: schedules, directories and buckets. `explain`: views and `allot why`.

mod definitions;
mod dispatch;
mod events;
mod executors;
mod explain;
mod function;
mod ingress;
mod launch;
mod names;
mod origins;
mod placement;
mod scaling;
#[cfg(test)]
mod tests;
mod triggers;
mod workers;
mod yielding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::runtime::{
    Entries as Records, Explanation, Failure, Framework, Input, InputOf, KeyValue, Query,
    RequestId, Start, StepOf,
};
use allotment_framework_sdk::scheduling::{OfferScheduler, SchedulingOptions, Workload as _};
use allotment_framework_sdk::{Call, Extras, FrameworkId, Role, TaskId, Timestamp};
use allotment_routes::internal::publisher::RoutePublisher;
use anyhow::Context as _;

pub use self::definitions::FunctionChange;
pub(crate) use self::definitions::not_found;
use self::function::FunctionState;
pub use self::function::StoredFunction;
pub use self::launch::WorkerPathSigner;
pub(crate) use self::names::choose;
pub use self::origins::ApiOrigin;
use self::origins::FunctionRecord;
pub(crate) use self::triggers::{
    ENTRIES_MAX, ListingRequest, TriggerScanError, WatchedListing, WatchedObjectVersion, watch_key,
};
pub use self::workers::function_of;
use crate::link::{CallItem, CallOutcome, LinkFrame};
use crate::runtimes::Runtimes;

const FRAMEWORK_KEY: &str = "framework";

/// The core's startup settings.
#[derive(Debug, Clone)]
pub struct FunctionsSettings {
    /// Where workers connect, as `http://host:port`.
    pub url: String,
    /// The cluster's CA certificates, on a secured cluster.
    pub authorities: Option<String>,
    pub signer: WorkerPathSigner,
    pub runtimes: Runtimes,
    pub idle_timeout: Duration,
}

/// The other end of a link.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkPeer {
    Worker(TaskId),
    /// With its function's name.
    Map {
        function: String,
        id: u64,
    },
}

#[derive(Debug)]
pub enum FunctionsRequest {
    Define(Box<FunctionChange>),
    /// The edge has opened these APIs' ports, or failed to.
    SetOrigins(BTreeMap<String, ApiOrigin>),
    /// For the function that the caller was authorized for, not a later one of that name.
    On(Arc<StoredFunction>, FunctionAction),
}

#[derive(Debug)]
pub enum FunctionAction {
    Remove,
    Call(CallItem),
    Enqueue(CallItem),
    /// Queues the failed events again.
    RetryFailed,
    DeleteFailed,
    Connect(LinkPeer),
}

/// Only [`FunctionAction::Call`] has a real outcome.
pub type FunctionsResponse = Result<CallOutcome, Failure>;

#[derive(Debug)]
pub enum FunctionsNotice {
    Received(LinkPeer, LinkFrame),
    /// This many bytes of results were sent to the client of a map.
    Delivered(LinkPeer, usize),
    Closed(LinkPeer),
    Scanned {
        scan: ListingRequest,
        result: Result<WatchedListing, TriggerScanError>,
    },
    /// An S3 server reports that this key of this bucket has changed.
    Hint {
        bucket: String,
        key: String,
    },
    /// The new value of [`FunctionsSettings::authorities`], during a CA rotation.
    Trusted(Option<String>),
}

#[derive(Debug)]
pub enum FunctionsEffect {
    Call(Call, Extras),
    Respond(RequestId, FunctionsResponse),
    Send(LinkPeer, LinkFrame),
    Close(LinkPeer),
    Scan(ListingRequest),
    /// Delete the log of the function with this [`StoredFunction::id`].
    Forget(u64),
}

/// Counts since this process became the leader.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FunctionsCounters {
    pub(crate) calls: u64,
    pub(crate) errors: u64,
    pub(crate) throttles: u64,
    pub(crate) launches: u64,
    pub(crate) yields: u64,
}

/// The state shared by all functions, and the output of the current turn.
#[derive(Debug)]
struct FunctionsSharedState {
    now: Timestamp,
    settings: FunctionsSettings,
    random: fastrand::Rng,
    scheduler: OfferScheduler,
    /// The functions that want workers.
    wanting: BTreeMap<Role, BTreeSet<String>>,
    /// The size of each role's queued and failed events.
    events_len: BTreeMap<Role, usize>,
    origins: BTreeMap<String, ApiOrigin>,
    counters: FunctionsCounters,
    persist: Vec<KeyValue>,
    effects: Vec<FunctionsEffect>,
}

impl FunctionsSharedState {
    fn put(&mut self, key: String, value: &impl serde::Serialize) {
        self.persist
            .extend(serde_json::to_vec(value).ok().map(|json| (key, Some(json))));
    }

    fn delete(&mut self, key: String) {
        self.persist.push((key, None));
    }

    fn request_id(&mut self) -> String {
        let bytes = self.random.u128(..).to_be_bytes();
        uuid::Builder::from_random_bytes(bytes)
            .into_uuid()
            .to_string()
    }
}

#[derive(Debug)]
pub struct FunctionsCore {
    framework: Option<FrameworkId>,
    functions: BTreeMap<String, FunctionState>,
    /// The functions that have routes in each API.
    apis: BTreeMap<String, BTreeSet<String>>,
    /// The APIs' routes in the ingress, and the APIs for which those may have changed.
    publisher: RoutePublisher,
    apis_to_publish: BTreeSet<String>,
    /// The functions that have triggers for each bucket.
    buckets: BTreeMap<String, BTreeSet<String>>,
    /// The number of functions in each role.
    roles: BTreeMap<Role, usize>,
    /// The functions that must be re-evaluated before the turn ends.
    dirty: BTreeSet<String>,
    deadlines: BTreeSet<(Timestamp, String)>,
    shared: FunctionsSharedState,
}

impl Framework for FunctionsCore {
    type Settings = FunctionsSettings;
    type Stored = Records;
    type Request = FunctionsRequest;
    type Response = FunctionsResponse;
    type Notice = FunctionsNotice;
    type Record = KeyValue;
    type Effect = FunctionsEffect;

    fn load(
        settings: FunctionsSettings,
        start: Start,
        mut records: Records,
    ) -> anyhow::Result<Self> {
        let mut core = Self {
            framework: None,
            functions: BTreeMap::new(),
            apis: BTreeMap::new(),
            publisher: RoutePublisher::default(),
            apis_to_publish: BTreeSet::new(),
            buckets: BTreeMap::new(),
            roles: BTreeMap::new(),
            dirty: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            shared: FunctionsSharedState {
                now: start.now,
                settings,
                random: fastrand::Rng::with_seed(start.seed),
                scheduler: OfferScheduler::new(SchedulingOptions::new(start.role)),
                wanting: BTreeMap::new(),
                events_len: BTreeMap::new(),
                origins: BTreeMap::new(),
                counters: FunctionsCounters::default(),
                persist: Vec::new(),
                effects: Vec::new(),
            },
        };
        // A function's key is a prefix of the keys of its events and triggers, so it comes first.
        records.sort();
        for (key, value) in records {
            let restored = core.restore(&key, value);
            restored.with_context(|| format!("cannot read the stored record {key:?}"))?;
        }
        core.shared.persist.clear();
        Ok(core)
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        self.turn(now, vec![input])
    }

    fn step_all(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> Vec<StepOf<Self>> {
        vec![self.turn(now, inputs)]
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        let first = self.deadlines.first().map(|(at, _)| *at);
        let loaded = (!self.dirty.is_empty()).then_some(self.shared.now);
        [first, loaded, self.shared.scheduler.next_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    fn explain(&mut self, _: Timestamp, query: &Query) -> Vec<Explanation> {
        self.explanations(query)
    }
}

impl FunctionsCore {
    fn restore(&mut self, key: &str, value: Vec<u8>) -> anyhow::Result<()> {
        if key == FRAMEWORK_KEY {
            self.framework = Some(serde_json::from_slice::<String>(&value)?.parse()?);
            return Ok(());
        }
        let rest = key
            .strip_prefix("function/")
            .context("its kind is unknown")?;
        let Some((name, part)) = rest.split_once('/') else {
            let FunctionRecord { function, ports } = serde_json::from_slice(&value)?;
            for (api, port) in ports {
                self.shared.origins.entry(api).or_default().port = Some(port);
            }
            return self.install(function, BTreeMap::new());
        };
        let function = self
            .functions
            .get_mut(name)
            .context("its function is missing")?;
        match part.split_once('/').context("its key is malformed")? {
            ("event", number) => function.restore_event(number.parse()?, value, &mut self.shared),
            (kind, rest) => function.restore_trigger(kind, rest, &value),
        }
    }

    fn turn(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> StepOf<Self> {
        self.shared.now = now;
        for input in inputs {
            match input {
                Input::Event(event) => self.receive(now, event),
                Input::Plan(plan) => self.receive_plan(plan),
                Input::Request(id, request) => self.on_request(id, request),
                Input::Notice(notice) => self.on_notice(notice),
                Input::Removed(_) => {
                    self.framework = None;
                    self.shared.delete(FRAMEWORK_KEY.to_owned());
                }
                _ => {}
            }
        }
        self.place_offers(now);
        let due = self.deadlines.iter().take_while(|(at, _)| *at <= now);
        self.dirty.extend(due.map(|(_, name)| name.clone()));
        while let Some(name) = self.dirty.pop_first() {
            self.settle(&name);
        }
        self.publish_routes();
        for call in self.finish_turn(now) {
            let (call, extras) = call.into_parts();
            self.shared
                .effects
                .push(FunctionsEffect::Call(call, extras));
        }
        StepOf::<Self> {
            persist: std::mem::take(&mut self.shared.persist),
            then: std::mem::take(&mut self.shared.effects),
        }
    }

    /// Marks a function as changed, and returns it with the shared state.
    fn touch(&mut self, name: &str) -> Option<(&mut FunctionState, &mut FunctionsSharedState)> {
        let function = self.functions.get_mut(name)?;
        if !self.dirty.contains(name) {
            self.dirty.insert(name.to_owned());
        }
        Some((function, &mut self.shared))
    }

    /// Does everything that is due for one function.
    fn settle(&mut self, name: &str) {
        let Some(function) = self.functions.get_mut(name) else {
            return;
        };
        if function.is_abandoned(self.shared.now) {
            return self.remove(name);
        }
        let (wanted, deadline) = (function.scaling.wanted, function.deadline);
        function.settle(&mut self.shared);
        if function.deadline != deadline {
            if let Some(at) = deadline {
                self.deadlines.remove(&(at, name.to_owned()));
            }
            self.deadlines
                .extend(function.deadline.map(|at| (at, name.to_owned())));
        }
        if wanted + function.scaling.wanted > 0 {
            self.shared.on_wanted(function, wanted);
            self.make_room(name);
        }
    }

    fn on_request(&mut self, id: RequestId, request: FunctionsRequest) {
        let result = match request {
            FunctionsRequest::Define(change) => self.define(*change),
            FunctionsRequest::SetOrigins(origins) => {
                self.set_origins(origins);
                Ok(())
            }
            FunctionsRequest::On(target, action) => {
                let found = self
                    .touch(&target.name)
                    .filter(|(it, _)| it.stored.id == target.id);
                match (found, action) {
                    (None, _) => Err(not_found(&target.name)),
                    (Some((function, shared)), FunctionAction::Call(item)) => {
                        return function.on_call(id, item, shared);
                    }
                    (Some((function, shared)), FunctionAction::Enqueue(item)) => {
                        function.enqueue(item, shared)
                    }
                    (Some((function, shared)), FunctionAction::Connect(peer)) => match peer {
                        LinkPeer::Worker(task) => function.on_connected(&task),
                        LinkPeer::Map { id: map, .. } => function.open_map(map, shared),
                    },
                    (Some((function, shared)), FunctionAction::RetryFailed) => {
                        function.retry_failed(shared);
                        Ok(())
                    }
                    (Some((function, shared)), FunctionAction::DeleteFailed) => {
                        function.delete_failed(shared);
                        Ok(())
                    }
                    (Some(_), FunctionAction::Remove) => {
                        self.remove(&target.name);
                        Ok(())
                    }
                }
            }
        };
        let response = result.map(|()| CallOutcome::default());
        self.shared
            .effects
            .push(FunctionsEffect::Respond(id, response));
    }

    fn on_notice(&mut self, notice: FunctionsNotice) {
        let name = match &notice {
            FunctionsNotice::Received(peer, _)
            | FunctionsNotice::Delivered(peer, _)
            | FunctionsNotice::Closed(peer) => match peer {
                LinkPeer::Worker(task) => function_of(task),
                LinkPeer::Map { function, .. } => function,
            },
            FunctionsNotice::Scanned { scan, .. } => &scan.function.name,
            FunctionsNotice::Hint { bucket, key } => return self.on_hint(bucket, key),
            FunctionsNotice::Trusted(pem) => {
                return self.shared.settings.authorities.clone_from(pem);
            }
        };
        let Some((function, shared)) = self.touch(name) else {
            return;
        };
        match notice {
            FunctionsNotice::Received(LinkPeer::Worker(task), frame) => {
                function.on_report(&task, frame, shared)
            }
            FunctionsNotice::Received(LinkPeer::Map { id: map, .. }, frame) => {
                function.on_items(map, frame, shared)
            }
            FunctionsNotice::Delivered(LinkPeer::Map { id: map, .. }, len) => {
                function.on_delivered(map, len)
            }
            FunctionsNotice::Closed(LinkPeer::Worker(task)) => {
                function.on_disconnected(&task, shared)
            }
            FunctionsNotice::Closed(LinkPeer::Map { id: map, .. }) => {
                function.close_map(map, None, shared)
            }
            FunctionsNotice::Scanned { scan, result } => function.on_scanned(&scan, result, shared),
            FunctionsNotice::Delivered(LinkPeer::Worker(_), _)
            | FunctionsNotice::Hint { .. }
            | FunctionsNotice::Trusted(_) => {}
        }
    }
}
