//! The texts in the outbox that the store does not write itself, because their log is on another
//! machine. The store adds them after their commit, the edge sends them, and the store deletes them.
//!
//! Each log has at most one write in progress, which keeps its events in order.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::watch;

use crate::internal::core::submit_machine::SubmitMachine;

/// The most logs that one machine writes at once.
const WRITES_MAX: usize = 16;
/// The most texts in one write.
const TEXTS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct LogBacklog(watch::Sender<BacklogState>);

#[derive(Debug, Default)]
pub(crate) struct BacklogState {
    /// By the log's key. Each has text.
    logs: BTreeMap<String, PendingLog>,
    hosts: BTreeMap<String, HostWrites>,
    /// The keys of the logs that wait for [`LogBacklog::retry`].
    stalled: Vec<String>,
    /// The texts that can leave the outbox.
    written: Vec<u64>,
}

#[derive(Debug, Default)]
struct HostWrites {
    /// The keys of the logs to write next.
    ready: VecDeque<String>,
    n_in_progress: usize,
}

#[derive(Debug)]
struct PendingLog {
    machine: SubmitMachine,
    sequences: VecDeque<u64>,
    /// Earlier texts may be in the file already.
    first_unsent: u64,
    has_failed: bool,
}

/// The next texts of one log.
#[derive(Debug, Clone)]
pub(crate) struct LogBatch {
    pub(crate) key: String,
    host: String,
    pub(super) sequences: Vec<u64>,
    pub(super) first_unsent: u64,
}

impl LogBatch {
    /// Whether it has been tried before.
    pub(crate) fn is_repeated(&self) -> bool {
        self.sequences
            .first()
            .is_some_and(|it| *it < self.first_unsent)
    }
}

impl BacklogState {
    fn make_ready(&mut self, key: String) {
        if let Some(log) = self.logs.get(&key) {
            let writes = self.hosts.entry(log.machine.host.clone()).or_default();
            writes.ready.push_back(key);
        }
    }

    fn end_write(&mut self, batch: &LogBatch) -> Option<&mut PendingLog> {
        self.hosts.get_mut(&batch.host)?.n_in_progress -= 1;
        self.logs.get_mut(&batch.key)
    }
}

impl LogBacklog {
    /// Notifies of new text and of finished writes.
    pub(crate) fn changes(&self) -> watch::Receiver<BacklogState> {
        self.0.subscribe()
    }

    /// Adds a text to its log if that has a backlog, and returns whether it has.
    pub(super) fn extend(&self, key: &str, sequence: u64) -> bool {
        self.0.send_if_modified(|state| {
            let log = state.logs.get_mut(key);
            log.map(|log| log.sequences.push_back(sequence)).is_some()
        })
    }

    /// Starts the backlog of a log. The texts before `first_unsent` may be in its file already.
    pub(super) fn insert(
        &self,
        key: String,
        machine: SubmitMachine,
        sequences: VecDeque<u64>,
        first_unsent: u64,
    ) {
        let log = PendingLog {
            machine,
            sequences,
            first_unsent,
            has_failed: false,
        };
        self.0.send_modify(|state| {
            state.logs.insert(key.clone(), log);
            state.make_ready(key);
        });
    }

    /// Starts the writes for which `route` finds a destination.
    pub(crate) fn claim<T>(
        &self,
        route: impl Fn(&SubmitMachine) -> Option<T>,
    ) -> Vec<(T, LogBatch)> {
        let mut batches = Vec::new();
        self.0.send_if_modified(|state| {
            for (host, writes) in &mut state.hosts {
                while writes.n_in_progress < WRITES_MAX
                    && let Some(key) = writes.ready.pop_front()
                    && let Some(log) = state.logs.get(&key)
                {
                    let Some(destination) = route(&log.machine) else {
                        state.stalled.push(key);
                        continue;
                    };
                    writes.n_in_progress += 1;
                    let batch = LogBatch {
                        key,
                        host: host.clone(),
                        sequences: log.sequences.iter().take(TEXTS_MAX).copied().collect(),
                        first_unsent: log.first_unsent,
                    };
                    batches.push((destination, batch));
                }
            }
            false
        });
        batches
    }

    /// Ends a write that has made the first `n_texts` of its batch durable.
    pub(crate) fn on_written(&self, batch: &LogBatch, n_texts: usize) {
        self.0.send_modify(|state| {
            state.written.extend(batch.sequences.iter().take(n_texts));
            let Some(log) = state.end_write(batch) else {
                return;
            };
            log.sequences.drain(..n_texts);
            log.has_failed = false;
            if log.sequences.is_empty() {
                state.logs.remove(&batch.key);
            }
            state.make_ready(batch.key.clone());
        });
    }

    /// Ends a write of which any part may have reached the file.
    pub(crate) fn on_failed(&self, batch: &LogBatch) {
        self.0.send_modify(|state| {
            if let Some((log, last)) = state.end_write(batch).zip(batch.sequences.last()) {
                log.first_unsent = log.first_unsent.max(last + 1);
                log.has_failed = true;
            }
            state.stalled.push(batch.key.clone());
        });
    }

    /// Lets the logs that have failed or had no destination be claimed again.
    pub(crate) fn retry(&self) {
        self.0.send_modify(|state| {
            for key in std::mem::take(&mut state.stalled) {
                state.make_ready(key);
            }
        });
    }

    /// Sends the text that waits for the selected machines to `target` instead.
    pub(crate) fn redirect(
        &self,
        is_selected: impl Fn(&SubmitMachine) -> bool,
        target: &SubmitMachine,
    ) {
        self.0.send_modify(|state| {
            for log in state
                .logs
                .values_mut()
                .filter(|it| is_selected(&it.machine))
            {
                (log.machine, log.has_failed) = (target.clone(), false);
            }
        });
        self.retry();
    }

    /// Returns when the text that now waits for `host` is written or has failed.
    pub(crate) async fn flushed(&self, host: &str) {
        let awaited: Vec<(String, Option<u64>)> = (self.0.borrow().logs.iter())
            .filter(|(_, log)| log.machine.host == host)
            .map(|(key, log)| (key.clone(), log.sequences.back().copied()))
            .collect();
        let mut changes = self.changes();
        for (key, last) in awaited {
            let is_done =
                |log: &PendingLog| log.has_failed || log.sequences.front().copied() > last;
            drop(
                changes
                    .wait_for(|state| state.logs.get(&key).is_none_or(is_done))
                    .await,
            );
        }
    }

    /// The machines that text waits for.
    pub(crate) fn machines(&self) -> Vec<SubmitMachine> {
        let state = self.0.borrow();
        let mut machines = Vec::from_iter(state.logs.values().map(|log| &log.machine));
        machines.dedup();
        machines.into_iter().cloned().collect()
    }

    pub(super) fn take_written(&self) -> Vec<u64> {
        let mut written = Vec::new();
        self.0
            .send_modify(|state| written.append(&mut state.written));
        written
    }

    pub(super) fn is_empty(&self) -> bool {
        let state = self.0.borrow();
        state.logs.is_empty() && state.written.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_written_in_order_and_a_hung_machine_delays_no_other() {
        let backlog = LogBacklog::default();
        let add = |key: String, host: &str, sequence| {
            let machine = SubmitMachine {
                host: host.to_owned(),
                ..SubmitMachine::default()
            };
            backlog.insert(key, machine, [sequence].into(), sequence);
        };
        let claim = || Vec::from_iter(backlog.claim(|_| Some(())).into_iter().map(|it| it.1));
        (0..100).for_each(|n| add(n.to_string(), "hung", n));
        assert_eq!(claim().len(), WRITES_MAX);
        add("log".to_owned(), "b", 100);
        let first = claim().remove(0);
        assert!(backlog.extend("log", 101) && claim().is_empty());
        backlog.on_failed(&first);
        assert!(claim().is_empty());
        backlog.retry();
        let second = claim().remove(0);
        assert_eq!(
            (&*second.sequences, second.first_unsent),
            (&[100, 101][..], 101)
        );
        backlog.on_written(&second, 2);
        assert_eq!(backlog.take_written(), [100, 101]);
        assert!(!backlog.extend("log", 102));
    }
}
