//! The released records of the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_proto::allot::{ClusterSubmission, JobSpec, JobTable, JobUser};
use allotment_types::FrameworkId;

use super::jobs::{BatchJob, JobCluster};
use super::twin::{convert, copy};
use crate::internal::core::accounts::StoredAccount;
use crate::internal::core::job::{self, JobKey};
use crate::internal::core::record::{
    self, FinishedJobOutcome, StoredEnding, StoredExit, StoredRun,
};
use crate::internal::core::schedules::{self, StoredScheduleRun};
use crate::internal::core::submit_machine::SubmitMachine;
use crate::summary::JobPhase;

twin! {
    #[derive(Debug, Clone, PartialEq)]
    pub enum QueueRecord = record::QueueRecord {
        NextCluster(id: u32),
        Framework(id: Option<FrameworkId>),
        Cluster(id: u32, it: Box<StoredCluster>),
        Factory(id: u32, it: Box<StoredFactory>),
        Job(key: JobKey, it: Box<StoredJob>),
        Ended(key: JobKey, it: Box<StoredEnd>),
        Dismissed(key: JobKey, sequence: u64),
        ClusterEnded(id: u32),
        Account(name: String, it: Box<StoredAccount>),
        Schedule(name: String, it: Option<Box<StoredSchedule>>),
        Failure(key: JobKey),
        FailureForgotten(key: JobKey),
        Log { path: String, text: String, user: Option<JobUser>, machine: Option<Arc<SubmitMachine>> },
    }
}

twin! {
    #[derive(Debug, Clone, Default, PartialEq)]
    pub struct StoredQueue = record::StoredQueue {
        pub framework: Option<FrameworkId>,
        pub next_cluster: u32,
        pub next_sequence: u64,
        pub accounts: BTreeMap<String, StoredAccount>,
        pub clusters: Vec<(u32, StoredCluster)>,
        pub factories: BTreeMap<u32, StoredFactory>,
        pub jobs: BTreeMap<JobKey, StoredJob>,
        pub ended: BTreeMap<JobKey, FinishedJobOutcome>,
        pub failures: BTreeSet<JobKey>,
        pub remote: BTreeSet<u32>,
        pub schedules: BTreeMap<String, StoredSchedule>,
        pub remote_schedules: BTreeSet<String>,
    }
}

twin! {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct StoredCluster = record::StoredCluster {
        #[prost(string, tag = "1")] pub owner: String,
        #[prost(string, tag = "2")] pub batch_name: String,
        #[prost(fixed64, tag = "3")] pub submitted: u64,
        #[prost(message, optional, tag = "4")] pub template: Option<JobSpec>,
        #[prost(message, repeated, tag = "5")] pub runs: Vec<StoredChanges>,
        #[prost(uint32, tag = "6")] pub total: u32,
        #[prost(message, repeated, tag = "7")] pub tables: Vec<JobTable>,
        #[prost(message, optional, tag = "8")] pub machine: Option<SubmitMachine>,
    }
}

twin! {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct StoredChanges = record::StoredChanges {
        #[prost(uint32, tag = "1")] pub first: u32,
        #[prost(message, optional, tag = "2")] pub changes: Option<JobSpec>,
    }
}

twin! {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct StoredJob = record::StoredJob {
        #[prost(uint32, tag = "1")] pub status: u32,
        #[prost(fixed64, tag = "2")] pub since: u64,
        #[prost(uint32, tag = "3")] pub starts: u32,
        #[prost(uint32, tag = "4")] pub completions: u32,
        #[prost(uint32, tag = "5")] pub hold_code: u32,
        #[prost(uint32, tag = "6")] pub hold_subcode: u32,
        #[prost(string, optional, tag = "7")] pub reason: Option<String>,
        #[prost(message, optional, tag = "8")] pub exit: Option<StoredExit>,
        #[prost(message, optional, tag = "9")] pub run: Option<StoredRun>,
        #[prost(message, optional, tag = "10")] pub edits: Option<JobSpec>,
        #[prost(uint32, tag = "11")] pub checkpoints: u32,
        #[prost(message, repeated, tag = "12")] pub nodes: Vec<StoredRun>,
        #[prost(bool, tag = "13")] pub closing: bool,
        #[prost(uint32, tag = "14")] pub holds: u32,
        #[prost(bool, tag = "15")] pub evicting: bool,
        #[prost(bool, tag = "16")] pub has_kept_output: bool,
        #[prost(message, optional, tag = "17")] pub undelivered: Option<StoredEnding>,
    } + { launched_with: None, is_removed: false }
}

twin! {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct StoredEnd = record::StoredEnd {
        #[prost(uint64, tag = "1")] pub sequence: u64,
        #[prost(bool, tag = "2")] pub removed: bool,
        #[prost(bool, tag = "3")] pub success: bool,
        #[prost(fixed64, tag = "4")] pub at: u64,
        #[prost(uint32, tag = "5")] pub starts: u32,
        #[prost(uint32, tag = "6")] pub completions: u32,
        #[prost(string, optional, tag = "7")] pub reason: Option<String>,
        #[prost(message, optional, tag = "8")] pub exit: Option<StoredExit>,
        #[prost(message, optional, tag = "9")] pub run: Option<StoredRun>,
        #[prost(message, optional, tag = "10")] pub edits: Option<JobSpec>,
        #[prost(bool, tag = "11")] pub left: bool,
        #[prost(enumeration = "JobPhase", optional, tag = "12")] pub failure: Option<i32>,
        #[prost(uint32, optional, tag = "13")] pub cancelled_by: Option<u32>,
    }
}

twin! {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct StoredFactory = crate::internal::core::factory::StoredFactory {
        #[prost(uint32, tag = "1")] pub next: u32,
        #[prost(bool, tag = "2")] pub paused: bool,
        #[prost(message, optional, tag = "3")] pub edits: Option<JobSpec>,
    }
}

twin! {
    #[derive(Clone, PartialEq, prost::Message)]
    pub struct StoredSchedule = schedules::StoredSchedule {
        #[prost(string, tag = "1")] pub expression: String,
        #[prost(string, optional, tag = "2")] pub time_zone: Option<String>,
        #[prost(string, optional, tag = "3")] pub overlap: Option<String>,
        #[prost(string, optional, tag = "4")] pub missed: Option<String>,
        #[prost(message, required, tag = "5")] pub job: ClusterSubmission,
        #[prost(message, optional, tag = "6")] pub machine: Option<SubmitMachine>,
        #[prost(fixed64, tag = "7")] pub created: u64,
        #[prost(fixed64, optional, tag = "8")] pub due: Option<u64>,
        #[prost(bool, tag = "9")] pub is_paused: bool,
        #[prost(message, repeated, tag = "10")] pub runs: Vec<StoredScheduleRun>,
    }
}

impl StoredCluster {
    pub fn restore(self) -> JobCluster {
        convert(record::StoredCluster::restore(convert(self)))
    }
}

impl From<&JobCluster> for StoredCluster {
    fn from(cluster: &JobCluster) -> Self {
        convert(record::StoredCluster::from(&copy::<_, job::JobCluster>(
            cluster,
        )))
    }
}

impl From<&BatchJob> for StoredJob {
    fn from(job: &BatchJob) -> Self {
        convert(record::StoredJob::from(&copy::<_, job::BatchJob>(job)))
    }
}

impl StoredEnd {
    pub fn final_phase(&self) -> JobPhase {
        record::StoredEnd::final_phase(&copy(self))
    }

    pub const fn outcome(&self) -> FinishedJobOutcome {
        record::outcome(self.removed, self.success)
    }
}
