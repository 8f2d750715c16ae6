//! One function: its stored definition, its waiting work and its workers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::security::{Caller, Object, Right};
use allotment_framework_sdk::tasks::AgentFilter;
use allotment_framework_sdk::{AgentId, Role, TaskId, Timestamp};
use serde::{Deserialize, Serialize};

use super::FunctionsSharedState;
use super::dispatch::{OpenMap, WaitingCalls};
use super::events::FunctionEventQueue;
use super::scaling::Scaling;
use super::triggers::FunctionTriggers;
use super::workers::{StartFailures, Worker};
use super::yielding::Handover;
use crate::internal::definition::{Code, Definition, WorkerOptions, qualified_name};

/// How long a temporary function outlives its last map, whose client may be reconnecting.
const TEMPORARY_FOR: Duration = Duration::from_secs(60);

/// A function as it is stored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredFunction {
    /// `NAME`, or `NAME@ROLE` if another role had that name first.
    pub name: String,
    /// Distinguishes it from earlier functions of that name.
    pub id: u64,
    pub revision: u64,
    /// Its role is always set.
    #[serde(with = "crate::internal::definition::stored")]
    pub definition: Definition,
    /// The user who changed it last.
    pub owner: Option<String>,
    /// The account of its workers; `None`: the framework's user.
    pub host_user: Option<String>,
    pub modified_millis: u64,
    pub code_len: u64,
}

impl StoredFunction {
    pub(super) const fn is_image(&self) -> bool {
        matches!(self.definition.code, Code::Image { .. })
    }

    /// Whether it is another user's map or executor. A call would run code as that user, and a change
    /// could make that user receive anything.
    pub(crate) fn is_closed_to(&self, caller: &Caller) -> bool {
        let may_operate = caller.can(Right::Operate, Object::Role(self.role()));
        self.owner.as_deref() != caller.name()
            && (self.definition.is_executor() || self.definition.is_private() && !may_operate)
    }

    /// Whether the caller may see its variables and its errors.
    pub(super) fn shows_details_to(&self, caller: &Caller) -> bool {
        caller.can(Right::Run, Object::Role(self.role())) && !self.is_closed_to(caller)
    }

    /// The name that means this function for every caller.
    pub(crate) fn reference(&self) -> String {
        qualified_name(&self.name, self.role())
    }

    pub(crate) fn role(&self) -> &str {
        self.definition.role.as_deref().unwrap_or("*")
    }
}

#[derive(Debug)]
pub(super) struct FunctionState {
    pub(super) stored: Arc<StoredFunction>,
    pub(super) role: Role,
    pub(super) filter: AgentFilter,
    pub(super) calls: WaitingCalls,
    pub(super) events: FunctionEventQueue,
    pub(super) maps: BTreeMap<u64, OpenMap>,
    /// The map that got the latest batch.
    pub(super) last_map: u64,
    /// When a map last ended, or the function was loaded.
    pub(super) mapped: Timestamp,
    pub(super) workers: BTreeMap<TaskId, Worker>,
    pub(super) handover: Option<Handover>,
    pub(super) start_failures: StartFailures,
    /// The agents that have resolved its image's tag since the last update.
    pub(super) pulled: BTreeSet<AgentId>,
    pub(super) scaling: Scaling,
    pub(super) triggers: FunctionTriggers,
    /// The latest failed call, unless one has succeeded since.
    pub(super) last_error: Option<(Timestamp, String)>,
    /// When [`Self::settle`] has something to do.
    pub(super) deadline: Option<Timestamp>,
}

impl FunctionState {
    pub(super) fn new(stored: Arc<StoredFunction>, role: Role, now: Timestamp) -> Self {
        Self {
            stored,
            role,
            filter: AgentFilter::default(),
            calls: WaitingCalls::default(),
            events: FunctionEventQueue::default(),
            maps: BTreeMap::new(),
            last_map: 0,
            mapped: now,
            workers: BTreeMap::new(),
            handover: None,
            start_failures: StartFailures::default(),
            pulled: BTreeSet::new(),
            scaling: Scaling::default(),
            triggers: FunctionTriggers::default(),
            last_error: None,
            deadline: None,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.stored.name
    }

    pub(super) fn definition(&self) -> &Definition {
        &self.stored.definition
    }

    pub(super) fn options(&self) -> &WorkerOptions {
        &self.definition().worker_options
    }

    /// The key of one of its records.
    pub(super) fn key(&self, kind: &str, rest: impl std::fmt::Display) -> String {
        format!("function/{}/{kind}/{rest}", self.name())
    }

    /// The work that waits here or at the client of an executor.
    pub(super) fn n_waiting(&self) -> usize {
        self.n_startable() + self.maps.values().map(|it| it.backlog).sum::<usize>()
    }

    /// The calls, events and map items that a free worker could start.
    pub(super) fn n_startable(&self) -> usize {
        let items: usize = self.maps.values().map(OpenMap::n_startable).sum();
        self.calls.queue.len() + self.events.ready.len() + items
    }

    fn abandoned_at(&self) -> Option<Timestamp> {
        (self.definition().temporary && self.maps.is_empty()).then(|| self.mapped + TEMPORARY_FOR)
    }

    pub(super) fn is_abandoned(&self, now: Timestamp) -> bool {
        self.abandoned_at().is_some_and(|at| at <= now)
    }

    pub(super) fn settle(&mut self, shared: &mut FunctionsSharedState) {
        let triggers = self.run_triggers(shared);
        self.make_way(shared);
        self.expire_workers(shared);
        self.notify_retiring(shared);
        let events = self.advance_events(shared);
        self.dispatch(shared);
        self.resume_streams(shared);
        self.throttle(shared);
        let scaling = self.scale(shared.now);
        let maps = self.send_statuses(shared);
        let workers = self.workers.values().filter_map(|it| it.deadline()).min();
        let deadlines = [
            triggers,
            events,
            scaling,
            maps,
            workers,
            self.abandoned_at(),
        ];
        self.deadline = deadlines.into_iter().flatten().min();
    }
}
