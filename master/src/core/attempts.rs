//! Detects stale SUBSCRIBE calls and agent registrations by their attempt numbers. In Mesos the
//! last one to arrive always wins.
//!
//! This is soft state: a stream belongs to one leadership term, and a new term starts without
//! connections.

use std::collections::VecDeque;

use allotment_proto::allot::Attempt;

/// The number of replaced processes that are remembered.
///
/// To exceed it, more processes of one framework would have to be started and killed, each with its
/// first message still in flight, within the lifetime of a dead connection.
const REPLACED_MAX: usize = 8;

/// The reason why an attempt is rejected as stale.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StaleAttempt {
    /// The same process has made a newer attempt.
    Older {
        /// The number of the newest attempt.
        newest: u64,
    },
    /// Another process has taken over and is connected.
    Replaced,
}

/// The SUBSCRIBEs of one framework, or the registrations of one agent.
#[derive(Debug, Default)]
pub(super) struct ConnectionAttempts {
    newest: Option<Attempt>,
    /// The processes that were replaced, oldest first.
    replaced: VecDeque<u64>,
}

impl ConnectionAttempts {
    /// Whether the newest attempt came from this process.
    pub(super) fn is_from_process(&self, process: u64) -> bool {
        self.newest.is_some_and(|newest| newest.process == process)
    }

    /// Checks whether this attempt may take over. A replaced process may not while `is_connected`
    /// is true.
    ///
    /// # Errors
    /// [`StaleAttempt`]. A caller without attempt information, such as a Mesos client, is never
    /// rejected: the last one to arrive wins.
    pub(super) fn check(
        &self,
        attempt: Option<&Attempt>,
        is_connected: bool,
    ) -> Result<(), StaleAttempt> {
        let Some(attempt) = attempt else {
            return Ok(());
        };
        match &self.newest {
            Some(newest) if newest.process == attempt.process => {
                if attempt.number <= newest.number {
                    let newest = newest.number;
                    return Err(StaleAttempt::Older { newest });
                }
            }
            Some(_) | None => {
                if is_connected && self.replaced.contains(&attempt.process) {
                    return Err(StaleAttempt::Replaced);
                }
            }
        }
        Ok(())
    }

    /// Records that this attempt has taken over.
    pub(super) fn accept(&mut self, attempt: Option<Attempt>) {
        let process = attempt.map(|attempt| attempt.process);
        let before = std::mem::replace(&mut self.newest, attempt);
        self.replaced.retain(|replaced| Some(*replaced) != process);
        if let Some(before) = before.filter(|before| Some(before.process) != process) {
            self.replaced.push_back(before.process);
            if self.replaced.len() > REPLACED_MAX {
                self.replaced.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(process: u64, number: u64) -> Attempt {
        Attempt { process, number }
    }

    fn after(all: &[(u64, u64)]) -> ConnectionAttempts {
        let mut attempts = ConnectionAttempts::default();
        for (process, number) in all {
            attempts.accept(Some(attempt(*process, *number)));
        }
        attempts
    }

    #[test]
    fn highest_attempt_of_a_process_wins_in_any_order() {
        let attempts = after(&[(7, 3)]);
        assert_eq!(attempts.check(Some(&attempt(7, 4)), true), Ok(()));
        for number in [2, 3] {
            for connected in [true, false] {
                let late = attempts.check(Some(&attempt(7, number)), connected);
                assert_eq!(late, Err(StaleAttempt::Older { newest: 3 }));
            }
        }
    }

    #[test]
    fn replaced_process_returns_only_if_no_other_is_connected() {
        let attempts = after(&[(7, 3), (8, 1)]);
        let back = attempt(7, 4);
        assert_eq!(
            attempts.check(Some(&back), true),
            Err(StaleAttempt::Replaced)
        );
        assert_eq!(attempts.check(Some(&back), false), Ok(()));
        let attempts = after(&[(7, 3), (8, 1), (7, 4)]);
        assert_eq!(attempts.check(Some(&attempt(7, 5)), true), Ok(()));
        assert_eq!(
            attempts.check(Some(&attempt(8, 2)), true),
            Err(StaleAttempt::Replaced)
        );
    }

    #[test]
    fn caller_without_an_attempt_takes_over_as_in_mesos() {
        let mut attempts = after(&[(7, 3)]);
        assert_eq!(attempts.check(None, true), Ok(()));
        attempts.accept(None);
        assert!(!attempts.is_from_process(7));
        assert_eq!(
            attempts.check(Some(&attempt(7, 4)), true),
            Err(StaleAttempt::Replaced)
        );
    }
}
