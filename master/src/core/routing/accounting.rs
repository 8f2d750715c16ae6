//! Commits the accounting's batches to the store, and acknowledges agents' reports.

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_types::AgentId;

use crate::internal::core::accounting::{NAMESPACE, ReportingAgent, UsageSelection};
use crate::internal::core::output::EventSubject;
use crate::internal::core::timers::MasterTimer;
use crate::internal::core::{ConnId, MasterCore, MasterRequestError};

impl MasterCore {
    pub(in crate::internal::core) fn on_usage_report(
        &mut self,
        conn: ConnId,
        agent: &AgentId,
        report: allot::UsageReport,
    ) {
        let (now, stored) = (self.out.now, self.store.entries(NAMESPACE));
        let schedule = self
            .accounting
            .on_usage_report(now, stored, conn, agent, report);
        if let Some(at) = schedule.commit_at {
            self.timers.set(at, MasterTimer::UsageCommit);
        }
        if schedule.is_batch_full {
            self.commit_usage();
        }
    }

    pub(in crate::internal::core) fn commit_usage(&mut self) {
        let stored = self.store.entries(NAMESPACE);
        let Some(commit) = self.accounting.take_commit(self.out.now, stored) else {
            return;
        };
        if let Err(refusal) = self.on_store_commit(commit) {
            if let Some(message) = self.accounting.on_commit_refused(&refusal) {
                self.out
                    .publish("usage-not-recorded", EventSubject::default(), message);
            }
            return;
        }
        if self.accounting.on_committed() {
            self.acknowledge_usage();
        }
    }

    pub(in crate::internal::core) fn acknowledge_usage(&mut self) {
        let (reports, next) = self.accounting.take_acknowledgements(self.out.now);
        if let Some(at) = next {
            self.timers.set(at, MasterTimer::UsageAcknowledgements);
        }
        for (conn, sequence) in reports {
            if self.agent_conns.contains_key(&conn) {
                let recorded = allot::UsageRecorded { sequence };
                self.out.send_agent(conn, Message::UsageRecorded(recorded));
            }
        }
    }

    pub(in crate::internal::core) fn select_usage(
        &self,
        request: allot::GetUsageRequest,
    ) -> Result<UsageSelection, MasterRequestError> {
        let agents = self.agents.values().map(|agent| ReportingAgent {
            id: &agent.id,
            hostname: &agent.hostname,
            launches: (agent.tasks.iter())
                .filter_map(|(framework, task)| self.frameworks.get(framework)?.tasks.get(task))
                .filter(|task| !task.is_terminal())
                .map(|task| task.launched_at),
        });
        let stored = self.store.entries(NAMESPACE);
        self.accounting
            .select_usage(self.out.now, stored, agents, request)
    }
}
