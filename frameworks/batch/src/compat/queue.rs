//! The released state machine of the queue, and its inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use allotment_framework_sdk::plan::WaitReason;
use allotment_framework_sdk::runtime::{
    Explanation, Framework, Input, InputOf, Query, Start, StepOf,
};
use allotment_framework_sdk::scheduling::{
    OfferScheduler, OfferSet, SchedulingEvent, VacateReply, VacateRequest, Waiting, Workload,
};
use allotment_framework_sdk::{InverseOffer, Offer, Plan, Update};
use allotment_proto::allot::{
    AccountView, JobClusterView, JobSelection, JobSpec, JobView, LaunchStep, ListJobsRequest,
    SetAccountRequest, SubmitJobsRequest,
};
use allotment_types::{AgentId, Effects, FrameworkId, OfferId, Role, TaskId, Timestamp};

use super::jobs::{BatchJob, JobCluster};
use super::records::{QueueRecord, StoredQueue, StoredSchedule};
use super::twin::{convert, copy, update};
use crate::internal::core::chirp::Chirp;
use crate::internal::core::handover::{HandoverCandidate, LeaderWork};
use crate::internal::core::job::JobKey;
use crate::internal::core::remote_files::FileLocation;
use crate::internal::core::spool::JobFileAccess;
use crate::internal::core::submit_machine::SubmitMachine;
use crate::internal::core::summary::SummaryFilter;
use crate::internal::core::usage::{RunUsageSample, UsageRound};
use crate::internal::core::{
    self as product, JobAction, OutputTransferError, QueueCounters, QueueEffect, QueueRejection,
    QueueReply, QueueSettings, QueueTicket,
};
use crate::schedule_api::ScheduleView;
use crate::summary::ClusterSummary;

pub type QueueEffects = Effects<QueueRecord, QueueEffect>;

twin! {
    #[derive(Debug, Clone, PartialEq)]
    pub enum QueueInput = product::QueueInput {
        Tick,
        Reserve { ticket: QueueTicket, count: u32 },
        ReserveArray { ticket: QueueTicket, n_jobs: u32 },
        Submit { ticket: QueueTicket, request: SubmitJobsRequest },
        SubmitFrom {
            ticket: QueueTicket, request: SubmitJobsRequest, locations: Vec<FileLocation>,
            failures: Vec<JobKey>,
        },
        Relocate { ticket: QueueTicket, moves: Vec<(u32, FileLocation)> },
        FilesFound(clusters: Vec<(u32, Arc<SubmitMachine>)>),
        Drain(is_draining: bool),
        OutputKept(task: TaskId),
        Act { ticket: QueueTicket, action: JobAction, selection: JobSelection, reason: Option<String> },
        Schedule { ticket: QueueTicket, request: ScheduleRequest },
        SetAccount { ticket: QueueTicket, request: SetAccountRequest },
        Edit { ticket: QueueTicket, selection: JobSelection, changes: Box<JobSpec> },
        Chirp { ticket: QueueTicket, task: TaskId, chirp: Chirp },
        Measured(samples: Vec<RunUsageSample>),
        Dismiss { ticket: QueueTicket, jobs: Vec<(JobKey, u64)> },
        Subscribed(id: FrameworkId),
        Disconnected,
        FrameworkEnded(reason: String),
        Plan(plan: Plan),
        RolesRefused,
        Offers(offers: Vec<Offer>),
        Rescinded(offer: OfferId),
        InverseOffers(offers: Vec<InverseOffer>),
        AgentLost(agent: AgentId),
        FailedStep(task: TaskId, step: LaunchStep),
        Update(it: Update),
        Transferred { task: TaskId, outcome: Result<(), OutputTransferError> },
    }
}

twin! {
    #[derive(Debug, Clone, PartialEq)]
    pub enum QueueRequest = product::framework::QueueRequest {
        Reserve(count: u32),
        ReserveArray(n_jobs: u32),
        Dismiss(jobs: Vec<(JobKey, u64)>),
        Submit(request: SubmitJobsRequest),
        SubmitFrom(request: SubmitJobsRequest, locations: Vec<FileLocation>, failures: Vec<JobKey>),
        Relocate(moves: Vec<(u32, FileLocation)>),
        Act { action: JobAction, selection: JobSelection, reason: Option<String> },
        Edit(selection: JobSelection, changes: Box<JobSpec>),
        SetAccount(request: SetAccountRequest),
        Schedule(request: ScheduleRequest),
        Chirp(task: TaskId, chirp: Chirp),
    }
}

twin! {
    #[derive(Debug, Clone, PartialEq)]
    pub struct ScheduleRequest = product::schedules::ScheduleRequest {
        pub name: String,
        pub owner: Option<String>,
        pub change: ScheduleChange,
    }
}

twin! {
    #[derive(Debug, Clone, PartialEq)]
    #[non_exhaustive]
    pub enum ScheduleChange = product::schedules::ScheduleChange {
        Put { schedule: Box<StoredSchedule>, is_remote: bool },
        SetPaused(is_paused: bool),
        RunNow,
        Remove,
    }
}

/// Keeps converted values, so that a method with `&self` can return references to them.
#[derive(Debug)]
struct Lent<T> {
    /// Block `n` has 2^n slots.
    blocks: [OnceLock<Box<[OnceLock<T>]>>; 32],
    len: AtomicUsize,
}

impl<T> Default for Lent<T> {
    fn default() -> Self {
        Self {
            blocks: [const { OnceLock::new() }; 32],
            len: AtomicUsize::new(0),
        }
    }
}

impl<T> Lent<T> {
    fn lend(&self, value: T) -> &T {
        let number = self.len.fetch_add(1, Ordering::Relaxed) + 1;
        let (block, size) = (number.ilog2() as usize, 1 << number.ilog2());
        let slots = self.blocks[block].get_or_init(|| (0..size).map(|_| OnceLock::new()).collect());
        slots[number - size].get_or_init(|| value)
    }
}

#[derive(Debug)]
pub struct QueueCore {
    inner: product::QueueCore,
    /// What has been borrowed since the last step.
    clusters: Lent<JobCluster>,
    jobs: Lent<BatchJob>,
}

fn released(effects: product::QueueEffects) -> QueueEffects {
    let (persist, then) = (convert(effects.persist), effects.then);
    Effects { persist, then }
}

impl QueueCore {
    fn wrap(inner: product::QueueCore) -> Self {
        let (clusters, jobs) = Default::default();
        Self {
            inner,
            clusters,
            jobs,
        }
    }

    fn stepping(&mut self) -> &mut product::QueueCore {
        (self.clusters, self.jobs) = Default::default();
        &mut self.inner
    }

    pub fn recover(settings: QueueSettings, durable: StoredQueue, now: Timestamp) -> Self {
        Self::wrap(product::QueueCore::recover(settings, convert(durable), now))
    }

    pub fn step(&mut self, now: Timestamp, input: QueueInput) -> QueueEffects {
        released(self.stepping().step(now, convert(input)))
    }

    pub fn unmaterialized(&self, id: u32) -> Range<u32> {
        self.inner.unmaterialized(id).bounds()
    }

    pub fn set_connected_machines(&mut self, machines: Vec<SubmitMachine>) {
        self.inner.set_connected_machines(machines);
    }

    pub fn on_input_interrupted(&mut self, task: &TaskId) {
        self.inner.on_input_interrupted(task);
    }

    pub const fn set_reconcile_interval(&mut self, interval: Duration) {
        self.inner.set_reconcile_interval(interval);
    }

    pub fn job(&self, key: JobKey) -> Option<&BatchJob> {
        Some(self.jobs.lend(copy(self.inner.job(key)?)))
    }

    pub fn cluster(&self, id: u32) -> Option<&JobCluster> {
        Some(self.clusters.lend(copy(self.inner.cluster(id)?)))
    }

    pub fn unfinished_clusters(&self) -> impl Iterator<Item = (u32, &JobCluster)> {
        (self.inner.unfinished_clusters()).map(|(id, it)| (id, self.clusters.lend(copy(it))))
    }

    pub fn preview(&self, key: JobKey) -> Option<JobView> {
        convert(self.inner.preview(key))
    }

    pub fn show(&self, key: JobKey) -> Option<JobView> {
        convert(self.inner.show(key))
    }

    pub fn list(&self, request: &ListJobsRequest, limit: usize) -> (Vec<JobView>, bool) {
        let (jobs, has_more) = self.inner.list(request, limit);
        (convert(jobs), has_more)
    }

    pub fn describe(&self, views: &mut [JobView]) {
        for view in views {
            update(view, |it| self.inner.describe(std::slice::from_mut(it)));
        }
    }

    delegate! {
        pub fn access(&self, key: JobKey) -> Option<JobFileAccess>;
        pub fn access_of(&self, task: &TaskId) -> Option<JobFileAccess>;
        pub fn accounts(&self) -> Vec<AccountView>;
        pub fn ahead_of(&self, key: JobKey) -> Option<usize>;
        pub fn awaited_machine(&self, key: JobKey) -> Option<&Arc<SubmitMachine>>;
        pub fn clusters(&self) -> Vec<JobClusterView>;
        pub fn clusters_of(&self, owner: &str) -> (Vec<u32>, Vec<u32>);
        pub fn connected(&self) -> bool;
        pub fn counts(&self) -> QueueCounters;
        pub fn explain_deferral(&self, key: JobKey) -> Option<String>;
        pub fn explain_usage_limits(&self, key: JobKey) -> Vec<String>;
        pub fn framework(&self) -> Option<&FrameworkId>;
        pub fn idle(&self) -> usize;
        pub fn is_empty(&self) -> bool;
        pub fn job_of(&self, task: &TaskId) -> Option<JobKey>;
        pub fn jobs_of(&self, cluster: u32) -> impl Iterator<Item = JobKey> + '_;
        pub fn known_agents(&self) -> Arc<BTreeMap<AgentId, Arc<Offer>>>;
        pub fn leader_work(&self, now: Timestamp) -> LeaderWork;
        pub fn len(&self) -> usize;
        pub fn mark_awaited(&self, now: Timestamp, candidates: &mut [HandoverCandidate]) -> ();
        pub fn n_over_usage_limit(&self) -> usize;
        pub fn n_parked(&self) -> usize;
        pub fn n_schedules(&self) -> usize;
        pub fn n_waiting_for_dependencies(&self) -> usize;
        pub fn next_deadline(&self) -> Option<Timestamp>;
        pub fn progress(&self, cluster: u32) -> Option<(u32, u32, u32)>;
        pub fn remote_clusters(&self) -> impl Iterator<Item = (u32, &Arc<SubmitMachine>)>;
        pub fn remote_machine(&self, id: u32) -> Option<&Arc<SubmitMachine>>;
        pub fn roles_and_limits(&self) -> (Vec<String>, Vec<String>);
        pub fn running(&self) -> usize;
        pub fn schedule_view(&self, name: &str) -> Option<ScheduleView>;
        pub fn schedule_views(&self) -> Vec<ScheduleView>;
        pub fn select(&self, selection: &JobSelection) -> Result<BTreeSet<JobKey>, QueueRejection>;
        pub fn spool_dir_names(&self) -> BTreeSet<String>;
        pub fn summarize(&self, filter: &SummaryFilter, first: u32) -> (Vec<ClusterSummary>, Option<u32>);
        pub fn team_of(&self, account: &str) -> Option<Role>;
        pub fn to_measure(&self, now: Timestamp, after: Option<&TaskId>) -> UsageRound;
        pub fn undelivered(&self) -> impl ExactSizeIterator<Item = JobKey>;
        pub fn wait_reason(&self, key: JobKey) -> Option<WaitReason>;
    }
}

impl Framework for QueueCore {
    type Settings = QueueSettings;
    type Stored = StoredQueue;
    type Request = QueueRequest;
    type Response = QueueReply;
    type Notice = QueueInput;
    type Record = QueueRecord;
    type Effect = QueueEffect;

    fn load(settings: QueueSettings, start: Start, durable: StoredQueue) -> anyhow::Result<Self> {
        product::QueueCore::load(settings, start, convert(durable)).map(Self::wrap)
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.inner.id()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        let input = match input {
            Input::Event(event) => Input::Event(event),
            Input::Plan(plan) => Input::Plan(plan),
            Input::Request(ticket, request) => Input::Request(ticket, convert(request)),
            Input::Notice(notice) => Input::Notice(convert(notice)),
            Input::Removed(reason) => Input::Removed(reason),
            Input::Tick => Input::Tick,
            _ => return Effects::default(),
        };
        released(Framework::step(self.stepping(), now, input))
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        self.inner.next_deadline()
    }

    fn explain(&mut self, now: Timestamp, query: &Query) -> Vec<Explanation> {
        Framework::explain(&mut self.inner, now, query)
    }
}

impl Workload for QueueCore {
    fn scheduler(&mut self) -> &mut OfferScheduler {
        Workload::scheduler(&mut self.inner)
    }

    fn waiting(&mut self, stale: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>> {
        Workload::waiting(&mut self.inner, stale)
    }

    fn place(&mut self, offers: &mut OfferSet) {
        Workload::place(&mut self.inner, offers);
    }

    fn tasks(&self) -> Vec<(TaskId, AgentId)> {
        Workload::tasks(&self.inner)
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        Workload::on_event(&mut self.inner, event);
    }

    fn vacate(&mut self, request: &VacateRequest) -> VacateReply {
        Workload::vacate(&mut self.inner, request)
    }
}
