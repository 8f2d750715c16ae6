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

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::allot;
use allotment_proto::allot::master_message::Message;
use allotment_types::AgentId;

use super::agents::agent::Agent;
use super::out::About;
use super::timers::Timer;
use super::{ConnId, Core, Refusal};
pub use layout::NAMESPACE;
use layout::{Cursor, cursor_key, read};
use ledger::Ledger;
pub use query::Selection;

/// Reports that arrive within this time share one registry write.
const COMMIT_DELAY: Duration = Duration::from_secs(1);
/// An agent with tasks reports at least every 30 s; after this long, queries warn about it.
const REPORT_OVERDUE: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(super) struct Accounting {
    /// Loaded from the store when the first report arrives.
    ledger: Option<Ledger>,
    /// The sequence numbers to acknowledge after the next commit.
    unacknowledged: BTreeMap<ConnId, u64>,
    /// Why the last commit failed.
    failure: Option<String>,
}

impl Core {
    pub(super) fn on_usage_report(
        &mut self,
        conn: ConnId,
        agent: &AgentId,
        report: allot::UsageReport,
    ) {
        let (accounting, stored) = (&mut self.accounting, self.store.entries(NAMESPACE));
        if accounting.unacknowledged.is_empty() {
            self.timers
                .set(self.out.now + COMMIT_DELAY, Timer::UsageCommit);
        }
        accounting.unacknowledged.insert(conn, report.sequence);
        let ledger = accounting
            .ledger
            .get_or_insert_with(|| Ledger::load(stored));
        ledger.add(self.out.now.as_millis() / 1000, stored, agent, report);
        if ledger.is_batch_full() {
            self.commit_usage();
        }
    }

    pub(super) fn commit_usage(&mut self) {
        let Some(ledger) = &mut self.accounting.ledger else {
            return;
        };
        let commit = allot::StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations: ledger.take_batch(
                self.out.now.as_millis() / 1000,
                self.store.entries(NAMESPACE),
            ),
        };
        let unacknowledged = std::mem::take(&mut self.accounting.unacknowledged);
        if let Err(refusal) = self.on_store_commit(commit) {
            let message = format!("cannot record usage: {refusal}");
            self.accounting.ledger = None;
            if self.accounting.failure.replace(message.clone()).is_none() {
                self.out
                    .publish("usage-not-recorded", About::default(), message);
            }
            return;
        }
        self.accounting.failure = None;
        for (conn, sequence) in unacknowledged {
            if self.agent_conns.contains_key(&conn) {
                let recorded = allot::UsageRecorded { sequence };
                self.out.send_agent(conn, Message::UsageRecorded(recorded));
            }
        }
    }

    pub(super) fn select_usage(
        &self,
        request: allot::GetUsageRequest,
    ) -> Result<Selection, Refusal> {
        let now = self.out.now.as_millis() / 1000;
        let mut selection = Selection::new(now, self.store.entries(NAMESPACE), request)?;
        selection.warnings.extend(self.accounting.failure.clone());
        let mut overdue = self
            .agents
            .values()
            .filter(|agent| self.is_usage_overdue(agent));
        if let Some(first) = overdue.next() {
            let others = match overdue.count() {
                0 => String::new(),
                n => format!(" and {n} more"),
            };
            selection.warnings.push(format!(
                "recent usage is missing from agent {}{others}: check the connection with \
                 `allot node list`, and upgrade agents that predate accounting",
                first.hostname
            ));
        }
        Ok(selection)
    }

    fn is_usage_overdue(&self, agent: &Agent) -> bool {
        let limit = self.out.now - REPORT_OVERDUE;
        let cursor: Cursor = read(self.store.entries(NAMESPACE), &cursor_key(&agent.id));
        let mut tasks = agent
            .tasks
            .iter()
            .filter_map(|(framework, task)| self.frameworks.get(framework)?.tasks.get(task));
        cursor.recorded_at < limit.as_millis() / 1000
            && tasks.any(|task| !task.is_terminal() && task.launched_at < limit)
    }
}
