//! The conditions of `condor_watch_q -exit`.

use std::str::FromStr;

use crate::condor::log_state::{JobStatusCounts, LoggedJobStatus};
use crate::internal::client::BatchClientError;

#[derive(Debug, Clone, Copy)]
enum Quantifier {
    All,
    Any,
    None,
}

/// A condition such as `all,done,0`.
#[derive(Debug)]
pub(super) struct WatchExitCondition {
    pub(super) name: String,
    pub(super) code: u8,
    quantifier: Quantifier,
    /// `None`: any status of a job that is in the queue.
    status: Option<LoggedJobStatus>,
}

impl FromStr for WatchExitCondition {
    type Err = BatchClientError;

    fn from_str(text: &str) -> Result<Self, BatchClientError> {
        let invalid = || {
            BatchClientError::Usage(format!(
                "invalid -exit {text:?}; write all|any|none,active|done|idle|held[,EXIT_CODE]"
            ))
        };
        let lower = text.to_ascii_lowercase();
        let (quantifier, status, code) = match lower.split(',').collect::<Vec<_>>()[..] {
            [quantifier, status] => (quantifier, status, "0"),
            [quantifier, status, code] => (quantifier, status, code),
            _ => return Err(invalid()),
        };
        Ok(Self {
            name: format!("{quantifier} {status}"),
            code: code.parse().map_err(|_| invalid())?,
            quantifier: match quantifier {
                "all" => Quantifier::All,
                "any" => Quantifier::Any,
                "none" => Quantifier::None,
                _ => return Err(invalid()),
            },
            status: match status {
                "active" => None,
                "done" => Some(LoggedJobStatus::Completed),
                "idle" => Some(LoggedJobStatus::Idle),
                "held" => Some(LoggedJobStatus::Held),
                _ => return Err(invalid()),
            },
        })
    }
}

impl WatchExitCondition {
    /// Jobs that a DAG or late materialization has yet to submit count as active and not done.
    pub(super) fn is_met(&self, counts: &JobStatusCounts, expects_jobs: bool) -> bool {
        let is_relevant = matches!(self.status, None | Some(LoggedJobStatus::Completed));
        let n_expected = usize::from(expects_jobs && (is_relevant || counts.total() == 0));
        let n_matching = match self.status {
            Some(status) => counts.of(status),
            None => counts.active() + n_expected,
        };
        match self.quantifier {
            Quantifier::All => n_matching == counts.total() + n_expected,
            Quantifier::Any => n_matching > 0,
            Quantifier::None => n_matching == 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_jobs_are_active_and_not_done() {
        for (text, if_expected, otherwise) in [
            ("all,done", false, true),
            ("none,active,3", false, true),
            ("ANY,active", true, false),
            ("all,held", false, true),
            ("any,idle", false, false),
        ] {
            let condition: WatchExitCondition = text.parse().unwrap();
            let met =
                [true, false].map(|expects| condition.is_met(&JobStatusCounts::default(), expects));
            assert_eq!(met, [if_expected, otherwise], "{text}");
        }
        for text in ["all", "some,done", "all,gone", "all,done,x"] {
            assert!(text.parse::<WatchExitCondition>().is_err(), "{text}");
        }
    }
}
