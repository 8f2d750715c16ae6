//! The names that methods and variants had in release 0.1.0. Each one stands for its successor.

use std::collections::BTreeSet;
use std::path::Path;

use allotment_framework_sdk::SandboxEntry;
use allotment_proto::allot::{JobSelection, JobSpec};

use super::jobs::JobCluster;
use super::queue::QueueCore;
use super::store::QueueStore;
use crate::dag::manager::{DagAction, DagInput, DagManager, DagNodeStage};
use crate::internal::client::BatchConnection;
use crate::internal::core::TransferFile;
use crate::internal::core::job::{JobKey, JobSize, NodeState};
use crate::internal::core::spool::JobFileAccess;
use crate::internal::core::view::JobSelectionSet;
use crate::internal::store::QueueStoreError;
use crate::internal::submit::macros::Macros;

#[doc(hidden)]
impl BatchConnection {
    pub fn refused(&self, status: &tonic::Status) -> anyhow::Error {
        self.call_error(status)
    }
}

#[doc(hidden)]
impl JobCluster {
    pub fn asks(
        &self,
        proc: u32,
        edits: Option<&JobSpec>,
        default_memory_mib: u64,
    ) -> (JobSize, i32) {
        self.size_and_priority(proc, edits, default_memory_mib)
    }

    pub fn hold(&self, proc: u32) -> bool {
        self.is_submitted_held(proc)
    }

    pub fn is_choosy(&self, proc: u32) -> bool {
        self.needs_autocluster(proc)
    }
}

#[doc(hidden)]
impl JobSize {
    pub fn all_cpus_milli(&self) -> u64 {
        self.total_cpus_milli()
    }
}

#[doc(hidden)]
impl JobFileAccess {
    pub fn keeps(&self, path: &str) -> bool {
        self.is_in_spool(path)
    }

    pub fn of(root: &str, cluster: u32, template: &JobSpec) -> Self {
        Self::for_cluster(root, cluster, template)
    }
}

#[doc(hidden)]
impl JobSelectionSet {
    pub fn has(&self, key: JobKey) -> bool {
        self.contains(key)
    }

    pub fn of(selection: Option<&JobSelection>) -> Self {
        Self::new(selection)
    }
}

#[doc(hidden)]
impl TransferFile {
    pub fn of(entry: &SandboxEntry, path: String, directory: &str) -> Self {
        Self::from_entry(entry, path, directory)
    }
}

#[doc(hidden)]
impl QueueCore {
    pub fn folders(&self) -> BTreeSet<String> {
        self.spool_dir_names()
    }
}

#[doc(hidden)]
impl DagManager {
    pub const fn awaited(&self) -> Option<usize> {
        self.pending_provisioner()
    }

    pub fn ended(&self) -> Option<i32> {
        self.exit_code()
    }

    pub fn take(&mut self, input: DagInput) -> Vec<DagAction> {
        self.step(input)
    }
}

#[doc(hidden)]
impl QueueStore {
    pub fn keep_cluster(directory: &Path, cluster: &str) -> Result<(), QueueStoreError> {
        Self::persist_cluster_id(directory, cluster)
    }

    pub fn owes_logs(&self) -> bool {
        self.has_unwritten_logs()
    }

    pub fn write_owed_logs(&mut self) -> Result<(), QueueStoreError> {
        self.retry_unwritten_logs()
    }
}

#[doc(hidden)]
impl Macros<'_> {
    pub fn knows(&self, name: &str) -> bool {
        self.is_defined(name)
    }

    pub fn unused(&self) -> Vec<String> {
        self.unused_warnings()
    }
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "it was a variant")]
impl NodeState {
    pub const Runs: Self = Self::Running;
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "it was a variant")]
impl DagNodeStage {
    pub const Waits: Self = Self::Waiting;
}
