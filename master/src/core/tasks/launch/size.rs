//! Size limits for descriptions: a task that does not fit into one message is rejected before
//! launch.

use std::collections::BTreeSet;

use allotment_proto::{CALL_LEN_MAX, MESSAGE_LEN_MAX, TASK_LEN_MAX, allot, mesos};
use allotment_types::{ExecutorId, Role};
use prost::Message;

use crate::core::agents::agent::Agent;
use crate::core::frameworks::framework::Framework;

/// The bytes reserved in a launch message for ids and the agent's fields, in addition to
/// descriptions.
const BESIDE: usize = 64 * 1024;
/// The approximate size of one launch message. Further tasks go into the next message.
const PARCEL_LEN: usize = 4 * 1024 * 1024;
/// The maximum size of the descriptions in transit to one agent: half of its outbound queue's
/// limit.
const WAY_LEN_MAX: usize = 64 * 1024 * 1024;
/// The maximum size of all executor descriptions on one agent. It leaves as much space again for
/// the agent's task names.
const EXECUTORS_LEN_MAX: usize = CALL_LEN_MAX / 2;
/// Executor descriptions below this size are not checked against the limit: thousands of them fit.
const FEW: usize = 4 * 1024;
/// A launch below this size is not checked against the limit on bytes in transit.
const SMALL: usize = 1024 * 1024;

/// The maximum size of a task description for this framework, whose own description is sent with
/// each launch.
pub(super) fn room(framework: &Framework) -> usize {
    let own = framework.info.encoded_len() + BESIDE;
    TASK_LEN_MAX.min(MESSAGE_LEN_MAX.saturating_sub(own))
}

/// The size of a task as sent to its agent, where each resource includes its role.
pub(super) fn of_task(info: &mesos::TaskInfo, role: &Role) -> usize {
    let executor = info.executor.as_ref().map_or(0, |e| e.resources.len());
    info.encoded_len() + (info.resources.len() + executor) * (role.as_str().len() + 8)
}

/// Checks that an agent with this additional executor could still describe all its executors when
/// it registers. The error holds the resulting size and the limit.
pub(super) fn executors(agent: &Agent, new: &mesos::ExecutorInfo) -> Result<(), (usize, usize)> {
    let own = new.encoded_len();
    if own < FEW {
        return Ok(());
    }
    let known = agent.executors.values().map(|e| e.info.encoded_len());
    let len = known.sum::<usize>() + own;
    if len > EXECUTORS_LEN_MAX {
        return Err((len, EXECUTORS_LEN_MAX));
    }
    Ok(())
}

/// Counts the bytes of descriptions in transit to one agent.
#[derive(Debug, Default)]
pub(super) struct Way {
    /// The bytes launched by this call.
    own: usize,
    /// The total including earlier calls. It is computed only once this call exceeds `SMALL`.
    all: Option<usize>,
}

/// Too many bytes of descriptions are in transit to the agent.
#[derive(Debug, thiserror::Error)]
#[error(
    "{len} bytes of task descriptions would be in transit to the agent, and the limit is \
     {WAY_LEN_MAX}; launch the task again once others have started, or make its description \
     smaller"
)]
pub(super) struct Full {
    len: usize,
}

impl Way {
    /// Adds a description of `len` bytes. `sent` returns the bytes that the agent has not responded
    /// to, including this call's earlier launches.
    pub(super) fn take(&mut self, len: usize, sent: impl FnOnce() -> usize) -> Result<(), Full> {
        if self.own + len <= SMALL {
            self.own += len;
            return Ok(());
        }
        let all = *self.all.get_or_insert_with(sent) + len;
        if all > WAY_LEN_MAX {
            return Err(Full { len: all });
        }
        self.own += len;
        self.all = Some(all);
        Ok(())
    }
}

/// Tasks that are sent to their agent in one message.
#[derive(Debug, Default)]
pub(super) struct Parcel {
    tasks: Vec<mesos::TaskInfo>,
    len: usize,
    /// Executors that this batch starts.
    begun: BTreeSet<ExecutorId>,
    /// Executors that were running before this batch.
    running: BTreeSet<ExecutorId>,
}

impl Parcel {
    /// Whether a task of `len` bytes should go into the next batch.
    pub(super) fn is_full(&self, len: usize) -> bool {
        !self.tasks.is_empty() && self.len + len > PARCEL_LEN
    }

    /// Records the executor of the next task, which may be a new one.
    pub(super) fn runs_in(&mut self, executor: &ExecutorId, new: bool) {
        if new {
            self.begun.insert(executor.clone());
        } else if !self.begun.contains(executor) {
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
    fn small_launches_are_not_counted_and_large_ones_with_all_that_is_on_its_way() {
        let mut way = Way::default();
        let never = || -> usize { panic!("nobody counts") };
        way.take(SMALL / 2, never).unwrap();
        way.take(SMALL / 2, never).unwrap();
        let before = WAY_LEN_MAX - 2 * SMALL;
        way.take(SMALL, || before).unwrap();
        way.take(SMALL, never).unwrap();
        let full = way.take(1, never).unwrap_err().to_string();
        assert!(full.contains(&(WAY_LEN_MAX + 1).to_string()), "{full}");
    }

    #[test]
    fn an_executor_of_the_last_parcel_runs_by_the_time_of_the_next() {
        let executor = ExecutorId::parse("e").unwrap();
        let mut parcel = Parcel::default();
        parcel.runs_in(&executor, true);
        parcel.runs_in(&executor, false);
        parcel.add(mesos::TaskInfo::default(), PARCEL_LEN);
        assert!(parcel.is_full(1));
        assert!(
            std::mem::take(&mut parcel)
                .into_launch()
                .running_executors
                .is_empty()
        );
        assert!(
            !parcel.is_full(2 * PARCEL_LEN),
            "the first of a parcel always goes"
        );
        parcel.runs_in(&executor, false);
        assert_eq!(parcel.into_launch().running_executors.len(), 1);
    }
}
