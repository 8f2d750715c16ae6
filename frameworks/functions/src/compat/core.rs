//! The released core, whose requests contain the released [`Definition`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_framework_sdk::runtime::{
    Entries, Explanation, Framework, Input, InputOf, KeyValue, Query, Start, StepOf,
};
use allotment_framework_sdk::scheduling::{
    OfferScheduler, OfferSet, SchedulingEvent, VacateReply, VacateRequest, Waiting, Workload,
};
use allotment_framework_sdk::{AgentId, FrameworkId, Role, TaskId, Timestamp};
use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::twin::convert;
use crate::internal::core::{
    self as product, ApiOrigin, FunctionAction, FunctionsEffect, FunctionsNotice,
    FunctionsResponse, FunctionsSettings, WatchedListing,
};

twin! {
    /// A function as it is stored.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub struct StoredFunction = product::StoredFunction {
        /// `NAME`, or `NAME@ROLE` if another role had that name first.
        pub name: String,
        /// Distinguishes it from earlier functions of that name.
        pub id: u64,
        pub revision: u64,
        /// Its role is always set.
        pub definition: Definition,
        /// The user who changed it last.
        pub owner: Option<String>,
        /// The account of its workers; `None`: the framework's user.
        pub host_user: Option<String>,
        pub modified_millis: u64,
        pub code_len: u64,
    }
}

twin! {
    /// A validated definition.
    #[derive(Debug)]
    pub struct FunctionChange = product::FunctionChange {
        /// The core sets its id, revision and time.
        pub function: StoredFunction,
        /// The version that the caller read. The change fails if that is no longer current.
        pub previous: Option<Arc<StoredFunction>>,
        /// The contents of each newly watched directory and bucket.
        pub baselines: BTreeMap<String, WatchedListing>,
    }
}

twin! {
    #[derive(Debug)]
    pub enum FunctionsRequest = product::FunctionsRequest {
        Define(change: Box<FunctionChange>),
        SetOrigins(origins: BTreeMap<String, ApiOrigin>),
        On(function: Arc<StoredFunction>, action: FunctionAction),
    }
}

#[derive(Debug)]
pub struct FunctionsCore(product::FunctionsCore);

impl FunctionsCore {
    pub fn get(&self, name: &str) -> Option<Arc<StoredFunction>> {
        convert(self.0.get(name))
    }
}

fn translate(input: InputOf<FunctionsCore>) -> InputOf<product::FunctionsCore> {
    match input {
        Input::Event(event) => Input::Event(event),
        Input::Plan(plan) => Input::Plan(plan),
        Input::Suspects(agents) => Input::Suspects(agents),
        Input::Request(id, request) => Input::Request(id, convert(request)),
        Input::Closed(id) => Input::Closed(id),
        Input::Notice(notice) => Input::Notice(notice),
        Input::Removed(reason) => Input::Removed(reason),
        // The released core takes any newer input for a tick.
        _ => Input::Tick,
    }
}

impl Framework for FunctionsCore {
    type Settings = FunctionsSettings;
    type Stored = Entries;
    type Request = FunctionsRequest;
    type Response = FunctionsResponse;
    type Notice = FunctionsNotice;
    type Record = KeyValue;
    type Effect = FunctionsEffect;

    fn load(settings: FunctionsSettings, start: Start, records: Entries) -> anyhow::Result<Self> {
        product::FunctionsCore::load(settings, start, records).map(Self)
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.0.id()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        self.0.step(now, translate(input))
    }

    fn step_all(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> Vec<StepOf<Self>> {
        (self.0).step_all(now, inputs.into_iter().map(translate).collect())
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.0.next_deadline()
    }

    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        self.0.explain(now, query)
    }
}

impl Workload for FunctionsCore {
    fn scheduler(&mut self) -> &mut OfferScheduler {
        self.0.scheduler()
    }

    fn waiting(&mut self, stale: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>> {
        self.0.waiting(stale)
    }

    fn place(&mut self, offers: &mut OfferSet) {
        self.0.place(offers);
    }

    fn tasks(&self) -> Vec<(TaskId, AgentId)> {
        self.0.tasks()
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        self.0.on_event(event);
    }

    fn roles(&self) -> BTreeSet<Role> {
        self.0.roles()
    }

    fn vacate(&mut self, request: &VacateRequest) -> VacateReply {
        self.0.vacate(request)
    }
}
