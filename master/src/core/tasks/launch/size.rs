//! Size limits for descriptions: a task that does not fit into one message is rejected before
//! launch.

use std::collections::BTreeSet;

use allotment_proto::internal::allot;
use allotment_proto::{CALL_LEN_MAX, MESSAGE_LEN_MAX, TASK_LEN_MAX, mesos};
use allotment_types::{ExecutorId, Role};
use prost::Message;

use crate::internal::core::agents::agent::MasterAgent;
use crate::internal::core::frameworks::framework::MasterFramework;

/// The bytes reserved in a launch message for ids and the agent's fields, in addition to
/// descriptions.
const LAUNCH_OVERHEAD: usize = 64 * 1024;
/// The approximate size of one launch message. Further tasks go into the next message.
const BATCH_LEN: usize = 4 * 1024 * 1024;
/// The maximum size of the descriptions in transit to one agent: half of its outbound queue's
/// limit.
const IN_TRANSIT_LEN_MAX: usize = 64 * 1024 * 1024;
/// The maximum size of all executor descriptions on one agent. It leaves as much space again for
/// the agent's task names.
const EXECUTORS_LEN_MAX: usize = CALL_LEN_MAX / 2;
/// Executor descriptions below this size are not checked against the limit: thousands of them fit.
const SMALL_EXECUTOR_LEN: usize = 4 * 1024;
/// A launch below this size is not checked against the limit on bytes in transit.
const SMALL_LAUNCH_LEN: usize = 1024 * 1024;

/// The maximum size of a task description for this framework, whose own description is sent with
/// each launch.
pub(super) fn description_len_max(framework: &MasterFramework) -> usize {
    let overhead = framework.info.encoded_len() + LAUNCH_OVERHEAD;
    TASK_LEN_MAX.min(MESSAGE_LEN_MAX.saturating_sub(overhead))
}

/// The size of a task as sent to its agent, where each resource includes its role.
pub(super) fn task_len(info: &mesos::TaskInfo, role: &Role) -> usize {
    let executor = info.executor.as_ref().map_or(0, |e| e.resources.len());
    info.encoded_len() + (info.resources.len() + executor) * (role.as_str().len() + 8)
}

/// Checks that an agent with this additional executor could still describe all its executors when
/// it registers. The error holds the resulting size and the limit.
pub(super) fn check_executors_len(
    agent: &MasterAgent,
    new: &mesos::ExecutorInfo,
) -> Result<(), (usize, usize)> {
    let new_len = new.encoded_len();
    if new_len < SMALL_EXECUTOR_LEN {
        return Ok(());
    }
    let existing_lens = agent.executors.values().map(|e| e.info.encoded_len());
    let len = existing_lens.sum::<usize>() + new_len;
    if len > EXECUTORS_LEN_MAX {
        return Err((len, EXECUTORS_LEN_MAX));
    }
    Ok(())
}

/// Counts the bytes of descriptions in transit to one agent.
#[derive(Debug, Default)]
pub(super) struct InTransitBytes {
    /// The bytes launched by this call.
    this_call: usize,
    /// The total including earlier calls. It is computed only once this call exceeds
    /// `SMALL_LAUNCH_LEN`.
    total: Option<usize>,
}

/// Too many bytes of descriptions are in transit to the agent.
#[derive(Debug, thiserror::Error)]
#[error(
    "{len} bytes of task descriptions would be in transit to the agent, and the limit is \
     {IN_TRANSIT_LEN_MAX}; launch the task again once others have started, or make its description \
     smaller"
)]
pub(super) struct TransitLimitExceeded {
    len: usize,
}

impl InTransitBytes {
    /// Adds a description of `len` bytes. `sent` returns the bytes that the agent has not responded
    /// to, including this call's earlier launches.
    pub(super) fn try_add(
        &mut self,
        len: usize,
        sent: impl FnOnce() -> usize,
    ) -> Result<(), TransitLimitExceeded> {
        if self.this_call + len <= SMALL_LAUNCH_LEN {
            self.this_call += len;
            return Ok(());
        }
        let new_total = *self.total.get_or_insert_with(sent) + len;
        if new_total > IN_TRANSIT_LEN_MAX {
            return Err(TransitLimitExceeded { len: new_total });
        }
        self.this_call += len;
        self.total = Some(new_total);
        Ok(())
    }
}

/// Tasks that are sent to their agent in one message.
#[derive(Debug, Default)]
pub(super) struct TaskLaunchBatch {
    tasks: Vec<mesos::TaskInfo>,
    len: usize,
    /// Executors that this batch starts.
    started: BTreeSet<ExecutorId>,
    /// Executors that were running before this batch.
    running: BTreeSet<ExecutorId>,
}

impl TaskLaunchBatch {
    /// Whether a task of `len` bytes should go into the next batch.
    pub(super) fn is_full(&self, len: usize) -> bool {
        !self.tasks.is_empty() && self.len + len > BATCH_LEN
    }

    /// Records the executor of the next task, which may be a new one.
    pub(super) fn add_executor(&mut self, executor: &ExecutorId, is_new: bool) {
        if is_new {
            self.started.insert(executor.clone());
        } else if !self.started.contains(executor) {
            self.running.insert(executor.clone());
        }
    }

    pub(super) fn add(&mut self, info: mesos::TaskInfo, len: usize) {
        self.len += len;
        self.tasks.push(info);
    }

    pub(super) fn into_launch(self) -> allot::Launch {
        allot::Launch {
            tasks: self.tasks,
            running_executors: self.running.iter().map(mesos::ExecutorId::from).collect(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_launches_are_checked_against_bytes_in_transit() {
        let mut way = InTransitBytes::default();
        let never = || -> usize { panic!("nobody counts") };
        way.try_add(SMALL_LAUNCH_LEN / 2, never).unwrap();
        way.try_add(SMALL_LAUNCH_LEN / 2, never).unwrap();
        let before = IN_TRANSIT_LEN_MAX - 2 * SMALL_LAUNCH_LEN;
        way.try_add(SMALL_LAUNCH_LEN, || before).unwrap();
        way.try_add(SMALL_LAUNCH_LEN, never).unwrap();
        let full = way.try_add(1, never).unwrap_err().to_string();
        assert!(
            full.contains(&(IN_TRANSIT_LEN_MAX + 1).to_string()),
            "{full}"
        );
    }

    #[test]
    fn executor_from_previous_batch_counts_as_running() {
        let executor = ExecutorId::parse("e").unwrap();
        let mut parcel = TaskLaunchBatch::default();
        parcel.add_executor(&executor, true);
        parcel.add_executor(&executor, false);
        parcel.add(mesos::TaskInfo::default(), BATCH_LEN);
        assert!(parcel.is_full(1));
        assert!(
            std::mem::take(&mut parcel)
                .into_launch()
                .running_executors
                .is_empty()
        );
        assert!(
            !parcel.is_full(2 * BATCH_LEN),
            "the first of a parcel always goes"
        );
        parcel.add_executor(&executor, false);
        assert_eq!(parcel.into_launch().running_executors.len(), 1);
    }
}
