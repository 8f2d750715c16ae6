//! Checks the guarantees given to a framework, with one account for every task that it launched.
//!
//! The ledger is pure: its inputs are launches, updates and the tasks' own records, and its outputs
//! are [`LedgerViolation`]s. The rules are those of `docs/design/status-updates.md`: a launch ends
//! in a terminal status, the statuses of a task arrive in order, and a task runs once.
//! Reconciliation and acknowledgement are left to [`crate::load`].

use std::collections::BTreeMap;
use std::fmt;

use allotment_framework_sdk::Update;
use allotment_framework_sdk::api::TaskState;
use allotment_types::TaskId;

/// All accounts.
#[derive(Debug, Default)]
pub struct TaskLedger {
    accounts: BTreeMap<TaskId, TaskLedgerAccount>,
    violations: Vec<LedgerViolation>,
    n_ended: usize,
}

/// One task.
#[derive(Debug, Default)]
struct TaskLedgerAccount {
    /// The statuses that required acknowledgement, with their UUIDs and without duplicates.
    received: Vec<(TaskState, Vec<u8>)>,
    end: Option<TaskState>,
}

/// A violation of the guarantees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LedgerViolation {
    /// A status of a task that was never launched.
    Unknown {
        /// The task.
        task: TaskId,
        /// The reported state.
        state: TaskState,
    },
    /// A status arrived after one that it must precede.
    OutOfOrder {
        /// The task.
        task: TaskId,
        /// The state received earlier.
        before: TaskState,
        /// The state received later.
        then: TaskState,
    },
    /// A terminal task was reported as live, or with a different terminal state.
    AfterTerminal {
        /// The task.
        task: TaskId,
        /// Its terminal state.
        end: TaskState,
        /// The state reported later.
        then: TaskState,
    },
    /// No terminal status was ever received.
    NoTerminalStatus {
        /// The task.
        task: TaskId,
        /// The last status received.
        last: Option<TaskState>,
    },
    /// The task recorded more than one start.
    RanTwice {
        /// The task.
        task: TaskId,
        /// How many times it started.
        times: usize,
    },
    /// The task was reported as finished, but did not finish.
    NotFinished {
        /// The task.
        task: TaskId,
        /// How many starts and ends it recorded.
        wrote: TaskRunCounts,
    },
    /// The task was reported as never started, but it ran.
    RanButReportedUnstarted {
        /// The task.
        task: TaskId,
        /// The reported state.
        end: TaskState,
    },
}

impl fmt::Display for LedgerViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |state: &TaskState| state.as_str_name();
        match self {
            Self::Unknown { task, state } => {
                write!(f, "{task} was never launched but is {}", name(state))
            }
            Self::OutOfOrder { task, before, then } => {
                write!(f, "{task} was {} and then {}", name(before), name(then))
            }
            Self::AfterTerminal { task, end, then } => {
                write!(
                    f,
                    "{task} had ended as {} and then was {}",
                    name(end),
                    name(then)
                )
            }
            Self::NoTerminalStatus { task, last } => {
                let last = last.as_ref().map_or("nothing at all", name);
                write!(
                    f,
                    "{task} was launched and never ended; last status: {last}"
                )
            }
            Self::RanTwice { task, times } => write!(f, "{task} ran {times} times"),
            Self::NotFinished { task, wrote } => write!(
                f,
                "{task} is TASK_FINISHED but started {} and exited {} times",
                wrote.began, wrote.ended
            ),
            Self::RanButReportedUnstarted { task, end } => {
                write!(
                    f,
                    "{task} ran although it is {}, which means never started",
                    name(end)
                )
            }
        }
    }
}

/// The starts and ends that a task recorded itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskRunCounts {
    /// How many times it started.
    pub began: usize,
    /// How many times it reached its end.
    pub ended: usize,
}

/// Parses the tasks' own records: one line `begin ID` and one line `end ID` each.
pub fn read_proofs(text: &str) -> BTreeMap<TaskId, TaskRunCounts> {
    let mut all: BTreeMap<TaskId, TaskRunCounts> = BTreeMap::new();
    for line in text.lines() {
        let Some((what, id)) = line.split_once(' ') else {
            continue;
        };
        let Ok(task) = TaskId::parse(id) else {
            continue;
        };
        let wrote = all.entry(task).or_default();
        match what {
            "begin" => wrote.began += 1,
            "end" => wrote.ended += 1,
            _ => {}
        }
    }
    all
}

/// The rank of a state in a task's lifecycle, which never decreases. `None` for states outside that
/// order.
fn lifecycle_rank(state: TaskState) -> Option<u8> {
    match state {
        TaskState::TaskStaging => Some(0),
        TaskState::TaskStarting => Some(1),
        TaskState::TaskRunning => Some(2),
        TaskState::TaskKilling => Some(3),
        // Reachability is not part of the task's own lifecycle.
        TaskState::TaskUnreachable | TaskState::TaskUnknown => None,
        _ => Some(4),
    }
}

impl TaskLedger {
    /// Records that the framework accepted an offer with this task.
    pub fn on_launch(&mut self, task: TaskId) {
        self.accounts.entry(task).or_default();
    }

    /// Records an update that the framework received.
    pub fn on_update(&mut self, update: &Update) {
        let (task, then) = (update.task.clone(), update.state);
        let Some(account) = self.accounts.get_mut(&task) else {
            self.violations
                .push(LedgerViolation::Unknown { task, state: then });
            return;
        };
        if let Some(end) = account.end {
            // The master's reconciliation responses repeat a terminal state, or report the task as
            // unknown.
            let repeats = match &update.uuid {
                Some(uuid) => account.received.iter().any(|(_, known)| known == uuid),
                None => update.is_terminal() || lifecycle_rank(then).is_none(),
            };
            if !repeats {
                self.violations
                    .push(LedgerViolation::AfterTerminal { task, end, then });
            }
            return;
        }
        if let Some(uuid) = &update.uuid {
            if account.received.iter().any(|(_, known)| known == uuid) {
                return;
            }
            if let Some((before, _)) = account.received.last()
                && lifecycle_rank(*before) >= lifecycle_rank(then)
                && lifecycle_rank(then).is_some()
            {
                let before = *before;
                self.violations
                    .push(LedgerViolation::OutOfOrder { task, before, then });
                return;
            }
            if lifecycle_rank(then).is_some() {
                account.received.push((then, uuid.to_vec()));
            }
        }
        if update.is_terminal() {
            account.end = Some(then);
            self.n_ended += 1;
        }
    }

    /// The number of launched tasks.
    pub fn n_launched(&self) -> usize {
        self.accounts.len()
    }

    /// The number of terminal tasks.
    pub fn n_ended(&self) -> usize {
        self.n_ended
    }

    /// The tasks that are not terminal.
    pub fn open(&self) -> impl Iterator<Item = &TaskId> {
        let open = self.accounts.iter().filter(|(_, a)| a.end.is_none());
        open.map(|(task, _)| task)
    }

    /// The number of tasks in each terminal state.
    pub fn ends(&self) -> BTreeMap<&'static str, usize> {
        let mut ends = BTreeMap::new();
        for end in self.accounts.values().filter_map(|account| account.end) {
            *ends.entry(end.as_str_name()).or_default() += 1;
        }
        ends
    }

    /// All violations, once no more updates are expected.
    pub fn close(&self, proofs: &BTreeMap<TaskId, TaskRunCounts>) -> Vec<LedgerViolation> {
        let mut violations = self.violations.clone();
        for (task, account) in &self.accounts {
            let wrote = proofs.get(task).copied().unwrap_or_default();
            let task = task.clone();
            if wrote.began > 1 {
                let times = wrote.began;
                violations.push(LedgerViolation::RanTwice { task, times });
                continue;
            }
            match account.end {
                None => {
                    let last = account.received.last().map(|(state, _)| *state);
                    violations.push(LedgerViolation::NoTerminalStatus { task, last });
                }
                Some(TaskState::TaskFinished)
                    if wrote != (TaskRunCounts { began: 1, ended: 1 }) =>
                {
                    violations.push(LedgerViolation::NotFinished { task, wrote });
                }
                Some(end @ (TaskState::TaskDropped | TaskState::TaskError)) if wrote.began > 0 => {
                    violations.push(LedgerViolation::RanButReportedUnstarted { task, end });
                }
                Some(_) => {}
            }
        }
        for (task, wrote) in proofs {
            if !self.accounts.contains_key(task) && wrote.began > 0 {
                let (task, state) = (task.clone(), TaskState::TaskRunning);
                violations.push(LedgerViolation::Unknown { task, state });
            }
        }
        violations
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{LedgerViolation as Wrong, TaskLedger as Ledger, TaskRunCounts as Wrote};

#[cfg(test)]
mod tests {
    use allotment_framework_sdk::api::{Source, TaskState::*};

    use super::*;

    fn id(text: &str) -> TaskId {
        TaskId::parse(text).unwrap()
    }

    fn update(task: &str, state: TaskState, uuid: Option<&'static str>) -> Update {
        Update {
            task: id(task),
            agent: None,
            state,
            message: None,
            reason: None,
            source: Source::Master,
            exit: None,
            sandbox: None,
            healthy: None,
            timestamp: 0.0,
            uuid: uuid.map(Into::into),
        }
    }

    fn ledger(updates: &[Update]) -> TaskLedger {
        let mut ledger = TaskLedger::default();
        ledger.on_launch(id("t"));
        for update in updates {
            ledger.on_update(update);
        }
        ledger
    }

    #[test]
    fn a_task_that_ran_once_with_ordered_updates_balances() {
        let ledger = ledger(&[
            update("t", TaskStarting, Some("1")),
            update("t", TaskRunning, Some("2")),
            update("t", TaskRunning, Some("2")),
            update("t", TaskUnreachable, None),
            update("t", TaskRunning, None),
            update("t", TaskFinished, Some("3")),
            update("t", TaskFinished, Some("3")),
            update("t", TaskGone, None),
        ]);
        assert_eq!(ledger.close(&read_proofs("begin t\nend t\n")), []);
        assert_eq!((ledger.n_launched(), ledger.n_ended()), (1, 1));
        assert_eq!(ledger.ends(), [("TASK_FINISHED", 1)].into());
    }

    #[test]
    fn missing_terminal_statuses_and_unknown_tasks_are_violations() {
        let quiet = ledger(&[update("t", TaskRunning, Some("1"))]);
        let last = Some(TaskRunning);
        let task = id("t");
        assert_eq!(
            quiet.close(&BTreeMap::new()),
            [LedgerViolation::NoTerminalStatus { task, last }]
        );
        assert_eq!(quiet.open().count(), 1);
        let mut strange = ledger(&[update("t", TaskFailed, Some("1"))]);
        strange.on_update(&update("x", TaskRunning, Some("1")));
        assert_eq!(strange.close(&read_proofs("begin y\n")).len(), 2);
    }

    #[test]
    fn statuses_out_of_order_or_after_the_end_are_violations() {
        let back = ledger(&[
            update("t", TaskRunning, Some("1")),
            update("t", TaskStarting, Some("2")),
            update("t", TaskFailed, Some("3")),
        ]);
        let order = |w: &LedgerViolation| matches!(w, LedgerViolation::OutOfOrder { .. });
        assert!(back.close(&BTreeMap::new()).iter().all(order));
        for then in [
            update("t", TaskRunning, Some("2")),
            update("t", TaskRunning, None),
        ] {
            let ghost = ledger(&[update("t", TaskGone, None), then]);
            let violations = ghost.close(&BTreeMap::new());
            assert!(
                matches!(&violations[..], [LedgerViolation::AfterTerminal { .. }]),
                "{violations:?}"
            );
        }
    }

    #[test]
    fn task_records_must_agree_with_reported_states() {
        for (state, proof, n) in [
            (TaskFinished, "begin t\nend t\nbegin t\n", 1),
            (TaskFinished, "begin t\n", 1),
            (TaskDropped, "begin t\n", 1),
            (TaskGone, "begin t\n", 0),
            (TaskDropped, "", 0),
        ] {
            let ledger = ledger(&[update("t", state, Some("1"))]);
            let violations = ledger.close(&read_proofs(proof));
            assert_eq!(violations.len(), n, "{state:?} {proof:?}: {violations:?}");
        }
    }
}
