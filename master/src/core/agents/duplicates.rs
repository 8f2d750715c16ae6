//! Rejects a copy of an agent's work directory, such as a cloned disk, that claims the agent's id.
//!
//! A rebooted machine looks the same at first, because its old connection may still be open. So the
//! newcomer waits while the old session is pinged. A response proves that both are alive.

use std::time::Duration;

use allotment_types::{AgentId, Timestamp};

use super::super::MasterCore;
use super::super::io::ConnId;
use super::super::text::truncated;
use super::agent::{AgentState, MasterAgent};
use super::registration::AgentRegistration;

/// How long views name a rejected copy. It exits, so the master cannot tell when it is repaired.
const REPORTED_FOR: Duration = Duration::from_secs(24 * 3600);
/// How many copies of one agent are examined at a time.
const CLAIMANTS_MAX: usize = 64;

/// The machine that is registered as an agent, and others that claim to be it. Soft state.
#[derive(Debug, Default)]
pub(super) struct MachineIdentity {
    boot_id: Option<String>,
    /// Newest first.
    claimants: Vec<AgentIdClaimant>,
    /// The latest rejection.
    rejection: Option<Box<RejectedAgentCopy>>,
}

/// A newcomer that waits while the registered agent's session is pinged.
#[derive(Debug)]
struct AgentIdClaimant {
    process: Option<u64>,
    /// The first ping that was sent after it arrived.
    first_ping: u64,
}

/// The rejection of a machine that claimed the agent's id.
#[derive(Debug)]
struct RejectedAgentCopy {
    rejected_at: Timestamp,
    hostname: String,
    message: String,
}

impl MachineIdentity {
    pub(super) fn on_admitted(&mut self, boot_id: String, new_hostname: Option<&str>) {
        let rejection = self.rejection.take();
        *self = Self {
            boot_id: Some(boot_id),
            rejection: rejection.filter(|copy| Some(copy.hostname.as_str()) != new_hostname),
            ..Self::default()
        };
    }
}

/// Why a registration is not accepted.
pub(super) enum CopyVerdict {
    /// The agent should try again.
    Undecided,
    /// It may be a copy, or the renamed original.
    Suspected(String),
    /// It is a copy, and must stop.
    Proven(String),
}

impl MasterAgent {
    pub(in super::super) fn rejected_copy(&self, now: Timestamp) -> Option<String> {
        let copy = self.machine.rejection.as_deref()?;
        (now < copy.rejected_at + REPORTED_FOR).then(|| copy.message.clone())
    }

    pub(super) fn report_copy(&mut self, now: Timestamp, hostname: &str, message: &str) {
        self.machine.rejection = Some(Box::new(RejectedAgentCopy {
            rejected_at: now,
            hostname: hostname.to_owned(),
            message: message.to_owned(),
        }));
    }

    /// Whether a registration comes from another boot or address than the admitted one.
    pub(super) fn is_elsewhere(&self, registration: &AgentRegistration, boot_id: &str) -> bool {
        self.machine.boot_id.as_deref() != Some(boot_id) || *self.url != *registration.url
    }
}

impl MasterCore {
    pub(in super::super) fn on_pong(&mut self, conn: ConnId, sequence: u64) {
        if let Some(Some(session)) = self.agent_conns.get_mut(&conn) {
            session.answered_ping = sequence;
        }
    }

    /// Checks whether a registration comes from a copy of a known agent. `None` if it may proceed.
    pub(super) fn check_for_copy(
        &mut self,
        id: &AgentId,
        registration: &AgentRegistration,
        boot_id: &str,
    ) -> Option<CopyVerdict> {
        let agent = self
            .agents
            .get(id)
            .filter(|agent| agent.is_elsewhere(registration, boot_id))?;
        let (registered_hostname, name) = (
            agent.hostname.clone(),
            truncated(&registration.info.hostname),
        );
        let verdict = if let Some(session) = agent.session().filter(|_| !agent.unresponsive) {
            if !self.has_answered_since_claim(
                id,
                session,
                registration.attempt.map(|attempt| attempt.process),
            )? {
                return Some(CopyVerdict::Undecided);
            }
            CopyVerdict::Proven(format!(
                "{name} at {} was rejected, because its work directory is a copy of that of the running \
                 agent {registered_hostname} ({id}); give the copy an empty work directory and join it again",
                truncated(&registration.url)
            ))
        } else {
            // The original may only be cut off, or be about to register with a new leader.
            let has_state = agent.total.volumes().next().is_some()
                || !matches!(agent.state, AgentState::Unreachable { .. });
            let is_same_host = *registered_hostname == *registration.info.hostname
                || agent.machine.boot_id.as_deref() == Some(boot_id)
                || registration.url.contains("://127.");
            if is_same_host || !has_state {
                return None;
            }
            CopyVerdict::Suspected(format!(
                "{name} was rejected, because it has the work directory of agent {registered_hostname} ({id}); if it \
                 is a copy, give it an empty work directory, and if it replaces {registered_hostname}, run `allot node rm {id}`"
            ))
        };
        if let CopyVerdict::Proven(message) | CopyVerdict::Suspected(message) = &verdict {
            self.agents.get_mut(id)?.report_copy(
                self.out.now,
                &registration.info.hostname,
                message,
            );
        }
        Some(verdict)
    }

    /// Whether the session has answered a ping that was sent after `process` first registered. The
    /// first call for a process sends that ping. `None` if the session or agent no longer exists.
    fn has_answered_since_claim(
        &mut self,
        id: &AgentId,
        session: ConnId,
        process: Option<u64>,
    ) -> Option<bool> {
        let stream = self.agent_conns.get(&session)?.as_ref()?;
        let (next_ping, answered_ping) = (stream.ping_sequence + 1, stream.answered_ping);
        let machine = &mut self.agents.get_mut(id)?.machine;
        if let Some(claimant) = machine
            .claimants
            .iter()
            .find(|claimant| claimant.process == process)
        {
            return Some(answered_ping >= claimant.first_ping);
        }
        machine.claimants.insert(
            0,
            AgentIdClaimant {
                process,
                first_ping: next_ping,
            },
        );
        machine.claimants.truncate(CLAIMANTS_MAX);
        self.ping(session);
        Some(false)
    }
}
