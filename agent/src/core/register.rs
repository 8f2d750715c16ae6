//! Registration with a master: the agent's request and the master's responses.

use allotment_proto::convert::{domain_to_wire, resources_to_wire};
use allotment_proto::internal::allot;
use allotment_proto::{MESSAGE_LEN_MAX, mesos};
use allotment_types::{AgentId, Timestamp};

use super::task::AgentTask;
use super::{AgentCore, AgentEffect, AgentStep, send};

/// The most task details in one registration, in bytes. Further tasks are reported without them.
const DETAILS_LEN_MAX: usize = MESSAGE_LEN_MAX;

impl AgentCore {
    /// Sends the registration, with this agent's identity and tasks, once the connection is
    /// established.
    pub(super) fn on_connected(&mut self, now: Timestamp, session: u64, step: &mut AgentStep) {
        if !self.session.on_connected(now, session) {
            return;
        }
        let tasks = self.framework_tasks().filter(|task| !task.is_forgotten());
        let mut remaining_len = Some(DETAILS_LEN_MAX);
        let record = |task: &AgentTask| {
            let details = remaining_len.map(|_| task.registered_details(self.started));
            let details = details.filter(|details| !details.is_empty());
            let len = details.as_ref().map_or(0, |details| details.len());
            remaining_len = remaining_len.and_then(|remaining_len| remaining_len.checked_sub(len));
            allot::TaskRecord {
                details: remaining_len.and(details),
                ..task.record()
            }
        };
        let register = allot::Register {
            agent: self.agent_info(),
            url: self.settings.url(),
            version: allotment_proto::VERSION.to_owned(),
            boot_id: self.settings.boot_id.clone(),
            tasks: tasks.clone().map(record).collect(),
            frameworks: self
                .frameworks
                .iter()
                .filter(|(id, _)| {
                    tasks.clone().any(|task| task.framework() == *id)
                        || self.executors.keys().any(|(framework, _)| framework == *id)
                })
                .map(|(_, framework)| framework.info.clone())
                .collect(),
            executors: self
                .executors
                .values()
                .map(|executor| allot::ExecutorRecord {
                    framework_id: (&executor.framework).into(),
                    executor: executor.info.clone(),
                })
                .collect(),
            attempt: Some(self.session.attempt(session)),
            // The edge measures the machine.
            host: None,
            remaining_seconds: (self.settings.exit.ends_at).map(|at| at.since(now).as_secs_f64()),
        };
        send(
            step,
            session,
            allot::agent_message::Message::Register(register),
        );
    }

    /// Handles the master's acceptance: checkpoints a new agent id and resends pending updates.
    pub(super) fn on_registered(
        &mut self,
        now: Timestamp,
        session: u64,
        registered: &allot::Registered,
        step: &mut AgentStep,
    ) {
        let agent = match AgentId::try_from(&registered.agent_id) {
            Ok(agent) => agent,
            Err(error) => {
                let reason = format!("the master assigned this agent an invalid id: {error}");
                step.then.push(AgentEffect::Disconnect { session, reason });
                return;
            }
        };
        self.session
            .on_registered(now, registered.ping_timeout_seconds);
        self.has_just_reregistered = self.agent.as_ref() == Some(&agent);
        if !self.has_just_reregistered {
            self.agent = Some(agent);
            step.persist.push(self.agent_record());
        }
        for task in self.tasks.values_mut() {
            task.on_new_session();
        }
        self.advance_all_tasks(now, step);
        self.repeat_estimate(step);
    }

    /// Handles the master's rejection of this agent.
    pub(super) fn on_rejected(
        &mut self,
        now: Timestamp,
        session: u64,
        rejected: &allot::Rejected,
        step: &mut AgentStep,
    ) {
        let reason = format!("the master rejected this agent: {}", rejected.message);
        step.then.push(AgentEffect::Disconnect { session, reason });
        self.session
            .on_rejected(now, session, &self.settings, &mut self.random);
        if rejected.leave() && self.agent.is_some() {
            return self.on_removed(now, &rejected.message, step);
        }
        // An older master rejects an agent whose tasks hold more than it declares. Revocable tasks
        // must not keep the ordinary ones out of the cluster.
        let declared = self.settings.resources.revocable_cpus();
        self.evict_unless_within(now, declared, "the master rejected this agent", step);
    }

    /// An operator marked this agent as gone. It stops as after [`super::AgentInput::Stop`], but
    /// drops its status updates, because the master has already reported its tasks as gone.
    fn on_removed(&mut self, now: Timestamp, message: &str, step: &mut AgentStep) {
        self.removal = Some(message.to_owned());
        self.on_stop(now, step);
        for task in self.tasks.values_mut() {
            // Stopping has already requested the destruction of every container.
            task.forget(&mut Vec::new());
        }
        self.advance_all_tasks(now, step);
    }

    /// The master's explanation, if this agent stops because it was marked as gone.
    pub fn removal(&self) -> Option<&str> {
        self.removal.as_deref()
    }

    /// Handles a broken connection.
    pub(super) fn on_disconnected(&mut self, now: Timestamp, session: u64) {
        self.session
            .on_disconnected(now, session, &self.settings, &mut self.random);
    }

    pub(super) fn agent_info(&self) -> mesos::AgentInfo {
        mesos::AgentInfo {
            hostname: self.settings.hostname.clone(),
            port: Some(i32::from(self.settings.address.1)),
            resources: resources_to_wire(&self.settings.resources, None),
            attributes: self.settings.attributes.clone(),
            id: self.agent.as_ref().map(mesos::AgentId::from),
            domain: self.settings.domain.as_ref().map(domain_to_wire),
            certificate: None,
            // The edge adds the features of its containerizer.
            features: self.gpu_features(),
        }
    }
}

/// Answers the master's ping.
pub(super) fn on_ping(session: u64, ping: &allot::Ping, step: &mut AgentStep) {
    let sequence = ping.sequence;
    let pong = allot::agent_message::Message::Pong(allot::Pong { sequence });
    send(step, session, pong);
}
