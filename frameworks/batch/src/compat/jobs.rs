//! The released types of clusters, jobs and job tables.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use allotment_proto::allot::{ClusterSubmission, JobSpec, JobTable};
use allotment_types::Timestamp;

use super::twin::{Convert, Twin, convert, copy};
use crate::internal::core::job::{
    self, ActiveRun, BatchJobState, JobKey, JobRun, JobSize, RunExit,
};
use crate::internal::core::submit_machine::SubmitMachine;
use crate::internal::job_options::array::ArrayIndices;
use crate::internal::submit;
use crate::internal::table::{self, JobTableError};

twin! {
    #[derive(Debug, Clone, PartialEq, Default)]
    pub struct Submission = submit::Submission {
        pub clusters: Vec<ClusterSubmission>,
        pub warnings: Vec<String>,
    }
}

impl Submission {
    pub fn jobs(&self) -> usize {
        submit::Submission::jobs(&copy(self))
    }
}

twin! {
    #[derive(Debug, Clone, PartialEq)]
    pub struct JobCluster = job::JobCluster {
        pub owner: Arc<str>,
        pub batch_name: Arc<str>,
        pub submitted: Timestamp,
        pub template: JobSpec,
        pub proc_ranges: Vec<(u32, Option<JobSpec>)>,
        pub tables: Vec<IndexedJobTable>,
        pub machine: Option<Arc<SubmitMachine>>,
        pub array: Option<Box<ArrayIndices>>,
        pub partition: Option<Box<str>>,
        pub total: u32,
        pub completed: u32,
        pub failed: u32,
        pub removed: u32,
    }
}

impl JobCluster {
    fn twin(&self) -> job::JobCluster {
        copy(self)
    }

    /// The template and all changes to it, from which methods return borrowed text.
    fn descriptions(&self) -> impl Iterator<Item = &JobSpec> {
        let changes = self.proc_ranges.iter().flat_map(|(_, spec)| spec);
        let patterns = self.tables.iter().flat_map(IndexedJobTable::patterns);
        changes.chain(patterns).chain([&self.template])
    }

    pub fn has_proc(&self, proc: u32) -> bool {
        self.twin().has_proc(proc)
    }

    pub fn spec(&self, proc: u32) -> JobSpec {
        convert(self.twin().spec(proc))
    }

    pub fn log(&self, proc: u32) -> Option<Cow<'_, str>> {
        Some(self.twin().log(proc)?.into_owned().into())
    }

    pub fn image(&self, proc: u32) -> Option<&str> {
        let image = self.twin().image(proc)?.to_owned();
        let containers = self.descriptions().flat_map(|spec| &spec.container);
        containers.map(|it| &*it.image).find(|it| *it == image)
    }

    pub fn account(&self, proc: u32) -> &str {
        let account = self.twin().account(proc).to_owned();
        let mut groups = self.descriptions().flat_map(|it| &it.accounting_group);
        (groups.find(|it| **it == account)).map_or(&*self.owner, String::as_str)
    }

    pub fn is_submitted_held(&self, proc: u32) -> bool {
        self.twin().is_submitted_held(proc)
    }

    pub fn needs_autocluster(&self, proc: u32) -> bool {
        self.twin().needs_autocluster(proc)
    }

    pub fn size_and_priority(
        &self,
        proc: u32,
        edits: Option<&JobSpec>,
        default_memory_mib: u64,
    ) -> (JobSize, i32) {
        (self.twin()).size_and_priority(proc, edits.map(copy).as_ref(), default_memory_mib)
    }
}

twin! {
    #[derive(Debug, Clone, PartialEq)]
    pub struct BatchJob = job::BatchJob {
        pub state: BatchJobState,
        pub since: Timestamp,
        pub size: JobSize,
        pub priority: i32,
        pub starts: u32,
        pub completions: u32,
        pub checkpoints: u32,
        pub holds: u32,
        pub exit: Option<RunExit>,
        pub last_run: Option<Box<JobRun>>,
        pub reason: Option<Arc<str>>,
        pub edits: Option<Box<JobSpec>>,
    } + { launched_with: None, is_removed: false, stall: None }
}

impl BatchJob {
    pub fn new(size: JobSize, priority: i32, since: Timestamp) -> Self {
        convert(job::BatchJob::new(size, priority, since))
    }

    pub fn running(&self) -> Option<&ActiveRun> {
        match &self.state {
            BatchJobState::Running(run) => Some(run),
            _ => None,
        }
    }

    pub fn running_mut(&mut self) -> Option<&mut ActiveRun> {
        match &mut self.state {
            BatchJobState::Running(run) => Some(run),
            _ => None,
        }
    }

    pub fn hold(&self) -> Option<(u32, u32)> {
        job::BatchJob::hold(&copy(self))
    }

    pub fn spec(&self, key: JobKey, cluster: &JobCluster) -> JobSpec {
        convert(job::BatchJob::spec(&copy(self), key, &cluster.twin()))
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct IndexedJobTable {
    inner: table::IndexedJobTable,
    patterns: Vec<JobSpec>,
}

impl Convert<IndexedJobTable, Twin> for table::IndexedJobTable {
    fn convert(self) -> IndexedJobTable {
        IndexedJobTable {
            patterns: convert(self.patterns().to_vec()),
            inner: self,
        }
    }
}

impl Convert<table::IndexedJobTable, Twin> for IndexedJobTable {
    fn convert(self) -> table::IndexedJobTable {
        self.inner
    }
}

impl IndexedJobTable {
    pub fn new(table: JobTable) -> Result<Self, JobTableError> {
        convert(table::IndexedJobTable::new(convert(table)))
    }

    delegate! { pub fn procs(&self) -> Range<u32>; }

    pub fn patterns(&self) -> &[JobSpec] {
        &self.patterns
    }

    pub fn row(&self, proc: u32) -> Option<JobTableRow<'_>> {
        let inner = self.inner.row(proc)?;
        Some(JobTableRow {
            index: inner.index,
            pattern: self.patterns.get(inner.index)?,
            inner,
        })
    }
}

impl From<&IndexedJobTable> for JobTable {
    fn from(table: &IndexedJobTable) -> Self {
        convert(allotment_proto::internal::allot::JobTable::from(
            &table.inner,
        ))
    }
}

#[derive(Debug, Clone, Copy)]
pub struct JobTableRow<'a> {
    pub index: usize,
    pub pattern: &'a JobSpec,
    inner: table::JobTableRow<'a>,
}

impl<'a> JobTableRow<'a> {
    delegate! { pub fn words(&self) -> Vec<&'a str>; }
}
