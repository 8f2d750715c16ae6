//! Usage accounting on the master: records each report of an agent exactly once.
//!
//! - `layout`: keys and values in the store.
//! - `ledger`: adds reports to hourly and daily sums, and expires old sums.
//! - `query`: sums a period by role, user and framework.
//!
//! The data is in a reserved namespace of the store, so masters without accounting replicate it too.
//! One commit holds the sums and the sequence numbers of their reports. Agents resend a report until
//! that commit is durable, so a failover neither loses nor repeats one.

mod layout;
mod ledger;
mod query;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_proto::allot;
use allotment_types::{AgentId, Timestamp};

use super::io::{ConnId, MasterRequestError};
use super::registry::StoreNamespace;
pub use layout::NAMESPACE;
use layout::{UsageCursor, cursor_key, read};
use ledger::UsageLedger;
pub use query::UsageSelection;

/// Reports that arrive within this time share one registry write.
const COMMIT_DELAY: Duration = Duration::from_secs(1);
/// A commit is acknowledged in portions, because launches would wait behind thousands of messages.
const ACKNOWLEDGEMENTS_AT_ONCE: usize = 32;
const ACKNOWLEDGEMENT_PAUSE: Duration = Duration::from_millis(20);
/// An agent with tasks reports at least every 30 s; after this long, queries warn about it.
const REPORT_OVERDUE: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(super) struct UsageAccounting {
    /// Loaded from the store when the first report arrives.
    ledger: Option<UsageLedger>,
    /// The sequence numbers to acknowledge after the next commit.
    unacknowledged: BTreeMap<ConnId, u64>,
    /// The reports that are committed and not yet acknowledged, oldest first.
    committed: VecDeque<(ConnId, u64)>,
    /// Why the last commit failed.
    failure: Option<String>,
}

/// When the reports that were received must be committed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UsageCommitSchedule {
    /// The time of the next commit. Only the first report after a commit sets it.
    pub(super) commit_at: Option<Timestamp>,
    /// The batch must also be committed at once.
    pub(super) is_batch_full: bool,
}

/// An agent that is expected to report usage.
#[derive(Debug)]
pub(super) struct ReportingAgent<'a, Launches> {
    pub(super) id: &'a AgentId,
    pub(super) hostname: &'a str,
    /// The launch times of its live tasks.
    pub(super) launches: Launches,
}

impl UsageAccounting {
    /// Adds a report to the next commit. `stored` is the content of [`NAMESPACE`].
    pub(super) fn on_usage_report(
        &mut self,
        now: Timestamp,
        stored: &StoreNamespace,
        conn: ConnId,
        agent: &AgentId,
        report: allot::UsageReport,
    ) -> UsageCommitSchedule {
        let commit_at = self.unacknowledged.is_empty().then(|| now + COMMIT_DELAY);
        self.unacknowledged.insert(conn, report.sequence);
        let ledger = self.ledger.get_or_insert_with(|| UsageLedger::load(stored));
        ledger.add(now.as_millis() / 1000, stored, agent, report);
        UsageCommitSchedule {
            commit_at,
            is_batch_full: ledger.is_batch_full(),
        }
    }

    /// The next commit. Report its result with [`Self::on_committed`] or [`Self::on_commit_refused`].
    pub(super) fn take_commit(
        &mut self,
        now: Timestamp,
        stored: &StoreNamespace,
    ) -> Option<allot::StoreCommitRequest> {
        let ledger = self.ledger.as_mut()?;
        Some(allot::StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations: ledger.take_batch(now.as_millis() / 1000, stored),
        })
    }

    /// Queues the acknowledgements. Returns whether the queue was empty, and so has no timer.
    pub(super) fn on_committed(&mut self) -> bool {
        self.failure = None;
        let was_empty = self.committed.is_empty();
        self.committed
            .extend(std::mem::take(&mut self.unacknowledged));
        was_empty
    }

    /// The connections and sequence numbers to acknowledge now, and when the next ones are due.
    pub(super) fn take_acknowledgements(
        &mut self,
        now: Timestamp,
    ) -> (Vec<(ConnId, u64)>, Option<Timestamp>) {
        let n_queued = self.committed.len();
        // The portion grows with a long queue, so that any rate of reports is served.
        let n_due = ACKNOWLEDGEMENTS_AT_ONCE.max(n_queued / 32).min(n_queued);
        let next = (n_due < n_queued).then(|| now + ACKNOWLEDGEMENT_PAUSE);
        (self.committed.drain(..n_due).collect(), next)
    }

    /// Drops the batch, which agents will resend. Returns a message to publish, unless the previous
    /// commit failed too.
    pub(super) fn on_commit_refused(&mut self, refusal: &MasterRequestError) -> Option<String> {
        let message = format!("cannot record usage: {refusal}");
        self.unacknowledged.clear();
        self.ledger = None;
        let is_first = self.failure.replace(message.clone()).is_none();
        is_first.then_some(message)
    }

    /// The stored sums of the requested period, with warnings about missing data.
    pub(super) fn select_usage<'a>(
        &self,
        now: Timestamp,
        stored: &StoreNamespace,
        agents: impl Iterator<Item = ReportingAgent<'a, impl Iterator<Item = Timestamp>>>,
        request: allot::GetUsageRequest,
    ) -> Result<UsageSelection, MasterRequestError> {
        let mut selection = UsageSelection::new(now.as_millis() / 1000, stored, request)?;
        selection.warnings.extend(self.failure.clone());
        let mut overdue = agents.filter_map(|agent| {
            is_usage_overdue(now, stored, agent.id, agent.launches).then_some(agent.hostname)
        });
        if let Some(first) = overdue.next() {
            let others = match overdue.count() {
                0 => String::new(),
                n => format!(" and {n} more"),
            };
            selection.warnings.push(format!(
                "recent usage is missing from agent {first}{others}: check the connection with \
                 `allot node list`, and upgrade agents that predate accounting"
            ));
        }
        Ok(selection)
    }
}

fn is_usage_overdue(
    now: Timestamp,
    stored: &StoreNamespace,
    agent: &AgentId,
    mut launches: impl Iterator<Item = Timestamp>,
) -> bool {
    let limit = now - REPORT_OVERDUE;
    let cursor: UsageCursor = read(stored, &cursor_key(agent));
    cursor.recorded_at < limit.as_millis() / 1000 && launches.any(|at| at < limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_secs(1_700_000_000);

    fn report(accounting: &mut UsageAccounting, sequence: u64) -> UsageCommitSchedule {
        let report = allot::UsageReport {
            sequence,
            ..Default::default()
        };
        let agent = AgentId::parse("a1").unwrap();
        accounting.on_usage_report(NOW, &StoreNamespace::new(), ConnId(1), &agent, report)
    }

    #[test]
    fn reports_share_one_commit_and_the_latest_is_acknowledged() {
        let mut accounting = UsageAccounting::default();
        assert_eq!(
            report(&mut accounting, 1).commit_at,
            Some(NOW + COMMIT_DELAY)
        );
        assert_eq!(report(&mut accounting, 2).commit_at, None);
        assert!(
            accounting
                .take_commit(NOW, &StoreNamespace::new())
                .is_some()
        );
        assert!(accounting.on_committed());
        assert_eq!(
            accounting.take_acknowledgements(NOW),
            (vec![(ConnId(1), 2)], None)
        );
    }

    #[test]
    fn refused_commits_acknowledge_nothing_and_are_announced_once() {
        let mut accounting = UsageAccounting::default();
        let refusal = MasterRequestError::Exhausted("the store is full".to_owned());
        report(&mut accounting, 1);
        assert!(accounting.on_commit_refused(&refusal).is_some());
        report(&mut accounting, 1);
        assert_eq!(accounting.on_commit_refused(&refusal), None);
        accounting.on_committed();
        assert_eq!(accounting.take_acknowledgements(NOW), (Vec::new(), None));
    }

    #[test]
    fn only_an_agent_with_an_old_task_is_overdue() {
        let id = AgentId::parse("a1").unwrap();
        let warnings = |launched_at| {
            let agent = ReportingAgent {
                id: &id,
                hostname: "one",
                launches: std::iter::once(launched_at),
            };
            let (agents, request) = (std::iter::once(agent), allot::GetUsageRequest::default());
            let selection = UsageAccounting::default().select_usage(
                NOW,
                &StoreNamespace::new(),
                agents,
                request,
            );
            selection.unwrap().warnings
        };
        assert!(warnings(NOW).is_empty());
        assert_eq!(warnings(NOW - 2 * REPORT_OVERDUE).len(), 1);
    }
}
