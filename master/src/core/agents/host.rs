//! Agents' reports about their machines. An agent with a full disk is not offered.

use allotment_proto::allot::HostReport;
use allotment_types::AgentId;
use prost::Message as _;

use super::super::MasterCore;
use super::super::output::EventSubject;
use super::agent::MasterAgent;

/// Larger reports are ignored, because every listing of agents includes them.
const REPORT_LEN_MAX: usize = 4096;

impl MasterAgent {
    /// The agent's message about its disk, while the disk is full.
    pub(in super::super) fn disk_full(&self) -> Option<&str> {
        self.host.as_ref()?.disk_full.as_deref()
    }
}

impl MasterCore {
    /// Stores a report, and returns whether the disk has become full or has room again.
    pub(super) fn store_host_report(
        &mut self,
        id: &AgentId,
        report: Option<Box<HostReport>>,
    ) -> bool {
        let Some(agent) = self.agents.get_mut(id) else {
            return false;
        };
        let was_full = agent.disk_full().is_some();
        agent.host = report.filter(|report| report.encoded_len() <= REPORT_LEN_MAX);
        let hostname = &agent.hostname;
        let (kind, message) = match (was_full, agent.disk_full()) {
            (false, Some(reason)) => (
                "agent-disk-full",
                format!("agent {hostname} is excluded from offers: {reason}"),
            ),
            (true, None) => (
                "agent-disk-freed",
                format!("agent {hostname} has disk space again"),
            ),
            (false, None) | (true, Some(_)) => return false,
        };
        self.out.publish(kind, EventSubject::agent(id), message);
        true
    }

    pub(in super::super) fn on_host_report(&mut self, id: &AgentId, report: Box<HostReport>) {
        if !self.store_host_report(id, Some(report)) {
            return;
        }
        let offerable = self.agents.get(id).is_some_and(MasterAgent::is_offerable);
        self.allocator.set_agent_active(id, offerable);
        if offerable {
            self.offers.request_round();
        } else {
            self.rescind_offers_of_agent(id);
        }
    }
}
