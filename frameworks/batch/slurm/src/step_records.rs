//! What `sacct` knows about the steps of a job. The first node's supervisor writes it, in pages that
//! are attributes of the job.

use allotment_batch::internal::job_options::slurm::STEPS_PREFIX;
use allotment_proto::internal::allot::JobVariable;
use serde::{Deserialize, Serialize};

use crate::node::protocol::Exit;

/// Later steps are not recorded, because the queue stores all attributes of a job together.
pub(crate) const STEPS_MAX: u32 = 2048;
/// So many steps stay below the queue's limit for one attribute.
pub(crate) const PAGE_STEPS: usize = 8;
const NAME_CHARS_MAX: usize = 64;

/// What processes have used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskUsage {
    /// User and system time in milliseconds.
    pub(crate) cpu: [u64; 2],
    /// KiB of the largest process.
    pub(crate) rss: u64,
}

impl TaskUsage {
    pub(crate) fn add(&mut self, other: Self) {
        self.cpu = [0, 1].map(|kind| self.cpu[kind].saturating_add(other.cpu[kind]));
        self.rss = self.rss.max(other.rss);
    }
}

/// How a step has ended, as its `srun` saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepOutcome {
    /// The worst exit of its tasks.
    pub(crate) exit: Exit,
    /// What its tasks have used on the job's first node, and on the others. `None` if a launcher or
    /// a container stood between them and their supervisors.
    pub(crate) usage: Option<[TaskUsage; 2]>,
}

impl From<Exit> for StepOutcome {
    fn from(exit: Exit) -> Self {
        Self { exit, usage: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepRecord {
    pub(crate) id: u32,
    pub(crate) name: String,
    /// Ranges of the job's nodes, by number.
    pub(crate) nodes: Vec<(usize, usize)>,
    pub(crate) tasks: u32,
    pub(crate) cpus: u32,
    pub(crate) gpus: u32,
    /// Unix time.
    pub(crate) start: u64,
    pub(crate) end: Option<(u64, StepOutcome)>,
}

impl StepRecord {
    pub(crate) fn node_numbers(&self) -> impl Iterator<Item = usize> {
        // A job can write its own attributes.
        let ranges = self.nodes.iter().flat_map(|(first, last)| *first..=*last);
        ranges.take(allotment_batch::internal::core::NODES_MAX as usize)
    }

    /// What its tasks have used on the first node, and on the others.
    pub(crate) fn usage(&self) -> Option<[TaskUsage; 2]> {
        self.end?.1.usage
    }

    pub(crate) fn total_usage(&self) -> Option<TaskUsage> {
        let [mut total, others] = self.usage()?;
        total.add(others);
        Some(total)
    }
}

/// A step's name as it is recorded.
pub(crate) fn short_name(name: &str) -> String {
    let chars = name.chars().map(|c| if c.is_control() { ' ' } else { c });
    chars.take(NAME_CHARS_MAX).collect()
}

/// The attribute with a page of the steps of a job's run. `restarts` tells it from earlier runs.
pub(crate) fn to_attribute(restarts: u32, page: usize, steps: &[StepRecord]) -> JobVariable {
    let text = serde_json::json!([restarts, steps]).to_string();
    JobVariable {
        name: format!("{STEPS_PREFIX}{page}"),
        value: serde_json::Value::from(text).to_string(),
    }
}

/// The steps of one run in the values of such attributes.
pub(crate) fn from_pages(restarts: u32, pages: &[String]) -> Vec<StepRecord> {
    let pages = pages.iter().filter_map(|page| {
        let text: String = serde_json::from_str(page).ok()?;
        serde_json::from_str::<(u32, Vec<StepRecord>)>(&text).ok()
    });
    let own = pages.filter(|(run, _)| *run == restarts);
    let mut steps = Vec::from_iter(own.flat_map(|(_, steps)| steps));
    steps.sort_by_key(|step| step.id);
    steps
}
