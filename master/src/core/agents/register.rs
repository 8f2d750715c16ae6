//! Agent registration and re-registration, from the first message on a stream until the agent is
//! admitted.

use allotment_allocator::AgentSpec;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::{convert, mesos};
use allotment_types::{AgentId, FrameworkId, ResourceName, Resources, TaskId, Timestamp};

use super::super::MasterCore;
use super::super::attempts::StaleAttempt;
use super::super::io::ConnId;
use super::super::output::EventSubject;
use super::super::tasks::task::PendingTaskKill;
use super::super::text::truncated;
use super::super::timers::MasterTimer;
use super::agent::{AgentState, MasterAgent};
use super::duplicates::CopyVerdict;
use super::registration::AgentRegistration;

/// The attribute of an agent that runs with `--ephemeral`.
const EPHEMERAL: &str = "allot.ephemeral";

/// One stream of a registered agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct AgentSession {
    pub(in super::super) agent: AgentId,
    pub(super) last_heard: Timestamp,
    pub(super) ping_sequence: u64,
    pub(super) pings_unanswered: u32,
    /// The sequence number of the last ping that was answered.
    pub(super) answered_ping: u64,
    /// Whether the agent leaves at a known time.
    pub(super) has_lifetime: bool,
    /// When the outstanding ping was sent.
    pub(in super::super) awaiting_since: Option<Timestamp>,
    /// Whether the response to a ping is overdue.
    pub(in super::super) unresponsive: bool,
}

/// The action that a rejected agent must take.
#[derive(Debug, Clone, Copy)]
enum AgentRejectionAction {
    Retry,
    /// Its id is marked as gone: it kills its tasks, discards the id and exits.
    DiscardId,
    /// Its work directory is a copy of a running agent's: it marks the directory and exits.
    ExitAsCopy,
}

impl MasterCore {
    /// Handles a message on an agent's stream. The first must be `register`; each later one also
    /// shows that the agent is alive.
    pub(in super::super) fn on_agent_message(
        &mut self,
        conn: ConnId,
        message: allot::AgentMessage,
    ) {
        self.out.counters.agent_messages += 1;
        let now = self.out.now;
        let agent = match self.agent_conns.get_mut(&conn) {
            // The connection was just closed, and this message was still in flight.
            None => return,
            // The stream is open, but no agent has registered on it yet.
            Some(None) => {
                if let Some(AgentMessageKind::Register(register)) = message.message {
                    self.on_register(conn, register);
                } else {
                    self.reject_agent(conn, "the first message must be `register`".to_owned());
                }
                return;
            }
            Some(Some(session)) => {
                session.last_heard = now;
                session.pings_unanswered = 0;
                if let Some(pinged_at) = session.awaiting_since.take() {
                    self.network.on_round_trip(now.since(pinged_at));
                }
                let agent = session.agent.clone();
                if std::mem::take(&mut session.unresponsive) {
                    self.on_responsive_again(&agent);
                }
                agent
            }
        };
        if let Some(body) = message.message {
            self.on_registered_agent_message(conn, &agent, body);
        }
    }

    /// The agent that has registered on a connection.
    pub(crate) fn agent_on(&self, conn: ConnId) -> Option<&AgentId> {
        Some(&self.agent_conns.get(&conn)?.as_ref()?.agent)
    }

    fn reject_agent(&mut self, conn: ConnId, message: String) {
        self.send_rejection(conn, message, AgentRejectionAction::Retry);
    }

    fn send_rejection(&mut self, conn: ConnId, message: String, action: AgentRejectionAction) {
        self.agent_conns.remove(&conn);
        self.out.publish(
            "agent-rejected",
            EventSubject::default(),
            format!("agent registration rejected: {message}"),
        );
        let leave = match action {
            AgentRejectionAction::Retry => None,
            AgentRejectionAction::DiscardId => Some(true),
            AgentRejectionAction::ExitAsCopy => Some(false),
        };
        let rejected = allot::Rejected {
            message: message.clone(),
            leave,
        };
        self.out.send_agent(conn, Message::Rejected(rejected));
        self.out.close_agent(conn, message);
    }

    /// Registers or re-registers an agent.
    ///
    /// Rejects banned ids, stale attempts, wrong certificates and copied work directories.
    /// Otherwise it replaces any previous session, reconciles the reported tasks and executors,
    /// adds the agent to the allocator, replies `registered` and starts the pings.
    fn on_register(&mut self, conn: ConnId, mut register: allot::Register) {
        let host = register.host.take();
        let boot_id = register.boot_id.clone();
        let registration = match AgentRegistration::new(register, &mut self.resource_cache) {
            Ok(registration) => registration,
            Err(error) => return self.reject_agent(conn, error.to_string()),
        };
        let id = match registration.id.clone() {
            Some(id) => id,
            None => match self.new_agent_id() {
                Ok(id) => id,
                Err(message) => return self.reject_agent(conn, message),
            },
        };
        // A removed ephemeral agent is rejected, because nothing would stop it a second time.
        let mut attributes = registration.info.attributes.iter();
        let is_ephemeral = attributes.any(|attribute| attribute.name == EPHEMERAL);
        if self.gone_agents.is_banned(&id) || (is_ephemeral && self.gone_agents.contains(&id)) {
            let message =
                format!("an operator marked agent {id} as gone; it must register with a new id");
            return self.send_rejection(conn, message, AgentRejectionAction::DiscardId);
        }
        let mut registration = registration;
        if let Some(reason) = self.stale_registration_reason(&id, registration.attempt.as_ref()) {
            // A replaced process that keeps connecting is alive, on another machine.
            if let Some(agent) = self.agents.get_mut(&id)
                && agent.is_elsewhere(&registration, &boot_id)
            {
                let hostname = &registration.info.hostname;
                let message = format!("{} was rejected, because {reason}", truncated(hostname));
                agent.report_copy(self.out.now, hostname, &message);
            }
            self.agent_conns.remove(&conn);
            self.out.close_agent(conn, reason);
            return;
        }
        if let Some(reason) =
            self.certificate_mismatch(&id, registration.info.certificate.as_deref())
        {
            return self.reject_agent(conn, reason);
        }
        match self.check_for_copy(&id, &registration, &boot_id) {
            Some(CopyVerdict::Undecided) => {
                self.agent_conns.remove(&conn);
                let reason = format!("agent {id} still has a session, which is being checked");
                return self.out.close_agent(conn, reason);
            }
            Some(CopyVerdict::Suspected(reason)) => return self.reject_agent(conn, reason),
            Some(CopyVerdict::Proven(reason)) => {
                return self.send_rejection(conn, reason, AgentRejectionAction::ExitAsCopy);
            }
            None => {}
        }
        let is_renamed =
            (self.agents.get(&id)).is_some_and(|it| *it.hostname != *registration.info.hostname);
        let is_known = self.agents.contains_key(&id);
        let was_allocatable = self
            .agents
            .get(&id)
            .is_some_and(MasterAgent::is_allocatable);
        let master_total = self.total_to_restore(&id, &registration);
        if let Some(master_total) = &master_total {
            registration.total = master_total.clone();
            registration.info.resources = convert::resources_to_wire(master_total, None);
        }
        let mut must_report_tasks = false;
        if is_known {
            must_report_tasks = self.close_previous_session(&id);
            self.update_network(|network, cluster| network.unsubscribe_peer(cluster, &id));
            self.rescind_offers_of_agent(&id);
            self.end_missing_tasks(&id, &registration.tasks);
        }
        let AgentRegistration {
            info,
            url,
            wire_url,
            version,
            total,
            tasks,
            executors,
            frameworks,
            attempt,
            remaining,
            id: _,
        } = registration;
        let changed = self.admit_agent(&id, conn, info, url, wire_url, version, total);
        self.store_host_report(&id, host);
        self.set_lifetime(&id, remaining);
        self.reconcile_frameworks(frameworks, &tasks, &executors);
        // Frameworks were told that its tasks are unreachable or gone, and no other update would
        // tell them that one is alive.
        let was_gone = self.gone_agents.remove(&id);
        let must_report_tasks = must_report_tasks || (!is_known && !was_gone);
        let details = tasks
            .iter()
            .map(|(key, task)| (key.clone(), task.details.clone()));
        let details = Vec::from_iter(details);
        let unknown_tasks = self.reconcile_tasks(&id, tasks, must_report_tasks);
        self.reconcile_executors(&id, executors);
        for (key, details) in details {
            self.update_network(|network, cluster| {
                network.on_task_reported(cluster, &id, &key, &details)
            });
        }
        self.update_network(|network, cluster| network.add_peer(cluster, conn, &id));
        self.add_to_allocator(&id);
        let Some(agent) = self.agents.get_mut(&id) else {
            return;
        };
        agent.attempts.accept(attempt);
        agent
            .machine
            .on_admitted(boot_id, is_renamed.then_some(&agent.hostname));
        agent.registered_at.get_or_insert(self.out.now);
        if !was_allocatable {
            agent.note_activity(self.out.now, true);
        }
        if changed || must_report_tasks {
            self.out.persist(agent.record());
        }
        let (kind, verb) = if is_known {
            self.out.counters.agent_reregistrations += 1;
            ("agent-reregistered", "re-registered")
        } else {
            self.out.counters.agent_registrations += 1;
            ("agent-registered", "registered")
        };
        let (hostname, total, n_tasks) = (&agent.hostname, &agent.total, agent.tasks.len());
        let message = format!("agent {hostname} {verb} with {total} and {n_tasks} tasks");
        self.out.publish(kind, EventSubject::agent(&id), message);
        let ping_timeout = self.config.agent_ping_interval * self.config.agent_ping_misses;
        let registered = allot::Registered {
            agent_id: (&id).into(),
            master_id: self.config.info.id.clone(),
            ping_timeout_seconds: ping_timeout.as_secs_f64(),
        };
        self.out.send_agent(conn, Message::Registered(registered));
        if master_total.is_some() {
            self.apply_resources(&id);
        }
        if was_gone {
            self.mark_tasks_for_kill(&id);
        }
        self.kill_unwanted(&id, unknown_tasks);
        self.apply_schedule_at_registration(&id);
        self.drain(&id);
        self.stop_awaiting_agent(&id);
        if !was_allocatable {
            self.agent_added(&id);
        }
        let session = AgentSession {
            agent: id,
            last_heard: self.out.now,
            ping_sequence: 0,
            pings_unanswered: 0,
            answered_ping: 0,
            has_lifetime: remaining.is_some(),
            awaiting_since: None,
            unresponsive: false,
        };
        self.agent_conns.insert(conn, Some(session));
        let (interval, _) = self.ping_schedule();
        self.timers
            .set(self.out.now + interval, MasterTimer::Ping(conn));
    }

    /// Returns an error message if the agent registered earlier with a different certificate.
    ///
    /// An agent without a known certificate is bound to the first one presented, because the
    /// cluster was secured after it registered.
    fn certificate_mismatch(&self, id: &AgentId, certificate: Option<&str>) -> Option<String> {
        let registered_name = self.agents.get(id)?.info.certificate.as_deref()?;
        if certificate == Some(registered_name) {
            return None;
        }
        Some(format!(
            "agent {id} is registered with the certificate of {registered_name}, but presented {}; if its \
             credentials are lost, create a token with `allot token add agent {registered_name}`, delete \
             any `credentials.pem` in its --work-dir, and start it with --join and that token",
            certificate.map_or_else(|| "none".to_owned(), truncated)
        ))
    }

    /// Returns an error message if the registration is stale: the agent has since opened a newer
    /// stream, so this task list is outdated.
    fn stale_registration_reason(
        &self,
        id: &AgentId,
        attempt: Option<&allot::Attempt>,
    ) -> Option<String> {
        // An agent locks its work directory, so a replaced process has exited. Its report is
        // outdated even while its successor has no stream.
        let is_accepted = true;
        match self.agents.get(id)?.attempts.check(attempt, is_accepted) {
            Ok(()) => None,
            Err(StaleAttempt::Older { newest }) => Some(format!(
                "stale registration: attempt number {} of agent {id} arrived after attempt \
                 number {newest} from the same process; the newer stream stays in use",
                attempt.map_or(0, |attempt| attempt.number)
            )),
            Err(StaleAttempt::Replaced) => Some(format!(
                "another process has since registered as agent {id}; if both are running, one of \
                 them has a copy of the other's --work-dir: stop both, and give one an empty \
                 directory"
            )),
        }
    }

    /// The master's total for a known agent that lacks the latest reservations and volumes, because
    /// its session broke or its checkpoint went back. They are sent again.
    ///
    /// `None` if the agent's report wins: its configured resources changed, or its tasks do not fit
    /// into the master's total.
    fn total_to_restore(
        &self,
        id: &AgentId,
        registration: &AgentRegistration,
    ) -> Option<Resources> {
        let (known, reported) = (&self.agents.get(id)?.total, &registration.total);
        if known == reported {
            return None;
        }
        let master_total = if known.declared() == reported.declared() {
            known.clone()
        } else {
            // The detected disk space differs after most restarts, which must not cost a volume.
            let has_more_volumes = |a: &Resources, b: &Resources| {
                a.volumes()
                    .any(|(lot, _)| b.get(&ResourceName::DISK, lot).is_none())
            };
            if !has_more_volumes(known, reported) || has_more_volumes(reported, known) {
                return None;
            }
            known.reapplied_to(&reported.declared()).ok()?
        };
        let mut free = master_total.clone();
        for reported in registration.tasks.values() {
            if !convert::is_terminal(reported.state) {
                if !free.contains(&reported.resources.without_revocable_cpus()) {
                    return None;
                }
                free.subtract(&reported.resources.unshared());
            }
        }
        Some(master_total)
    }

    fn new_agent_id(&mut self) -> Result<AgentId, String> {
        loop {
            let id = format!("{}-S{}", self.config.info.id, self.next_agent);
            self.next_agent += 1;
            let id = AgentId::parse(&id).map_err(|e| e.to_string())?;
            if !self.agents.contains_key(&id) {
                return Ok(id);
            }
        }
    }

    /// Closes a known agent's session, so that nothing is sent to it before `registered`. Returns
    /// whether it was unreachable, which the registry records.
    fn close_previous_session(&mut self, id: &AgentId) -> bool {
        let Some(agent) = self.agents.get_mut(id) else {
            return false;
        };
        let now = self.out.now;
        let disconnected = AgentState::Disconnected {
            since: now,
            until: now,
        };
        match std::mem::replace(&mut agent.state, disconnected) {
            AgentState::Registered { session, .. } => {
                self.agent_conns.remove(&session);
                self.out.close_agent(
                    session,
                    format!("agent {id} opened another session, which replaces this one"),
                );
                false
            }
            AgentState::Disconnected { until, .. } | AgentState::Recovering { until, .. } => {
                self.timers
                    .cancel(until, MasterTimer::AgentTimeout(id.clone()));
                false
            }
            // No timer needs cancelling: its handler checks whether the agent is still unreachable.
            AgentState::Unreachable { .. } => true,
        }
    }

    /// Adds or updates the agent in the master's state. Returns whether its registry record
    /// changed.
    #[expect(
        clippy::too_many_arguments,
        reason = "the parts of one checked registration"
    )]
    fn admit_agent(
        &mut self,
        id: &AgentId,
        session: ConnId,
        mut info: mesos::AgentInfo,
        url: String,
        wire_url: mesos::Url,
        version: String,
        total: Resources,
    ) -> bool {
        info.id = Some(id.into());
        let since = self.out.now;
        let state = AgentState::Registered { session, since };
        let hostname = info.hostname.as_str().into();
        match self.agents.get_mut(id) {
            Some(agent) => {
                let changed = agent.info != info || *agent.url != *url || agent.version != version;
                let was_disconnected = matches!(agent.state, AgentState::Disconnected { .. });
                self.out.activity.agent_timeouts_canceled += u64::from(was_disconnected);
                agent.info = info;
                agent.hostname = hostname;
                agent.url = url.into();
                agent.wire_url = Some(wire_url);
                agent.version = version;
                agent.total = total;
                agent.state = state;
                agent.unresponsive = false;
                changed
            }
            None => {
                let mut agent = MasterAgent::new(id.clone(), info, url, state);
                agent.wire_url = Some(wire_url);
                agent.version = version;
                agent.total = total;
                self.agents.insert(id.clone(), agent);
                true
            }
        }
    }

    /// Gives the allocator the agent's resources and existing allocations.
    fn add_to_allocator(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        // Every copy of a shared volume is reported to the allocator below.
        agent.extra_shared_copies.clear();
        let used = agent
            .tasks
            .iter()
            .filter_map(|(framework, task)| self.frameworks.get(framework)?.tasks.get(task))
            .filter(|task| task.holds_resources)
            .map(|task| task.grant.clone())
            .chain(agent.executors.values().map(|e| e.grant.clone()))
            .filter(|grant| !grant.resources.is_empty())
            .collect();
        agent.reset_revocable();
        let total = agent.capacity();
        let spec = AgentSpec {
            total,
            used,
            hostname: agent.hostname.to_string(),
            attributes: agent.attributes(),
            domain: agent.domain(),
        };
        let (offerable, unavailability) = (
            agent.is_offerable(),
            agent.maintenance.announced_unavailability(),
        );
        self.allocator.add_agent(id, spec);
        if !offerable {
            self.allocator.set_agent_active(id, false);
        }
        if unavailability.is_some() {
            self.allocator.set_unavailability(id, unavailability);
        }
        self.offers.request_round();
    }

    /// Kills the tasks that must not run on the agent: those of removed frameworks, those killed
    /// while it was disconnected, and old runs of ids that now run elsewhere.
    fn kill_unwanted(&mut self, id: &AgentId, unknown: Vec<(FrameworkId, TaskId)>) {
        let Some(agent) = self.agents.get(id) else {
            return;
        };
        let Some(session) = agent.session() else {
            return;
        };
        for (framework_id, task_id) in unknown {
            let kill = allot::Kill {
                framework_id: (&framework_id).into(),
                task_id: (&task_id).into(),
                kill_policy: None,
            };
            self.out.send_agent(session, Message::Kill(kill));
        }
        let mut kills = Vec::new();
        let mut terminal = Vec::new();
        for (framework_id, task_id) in &agent.tasks {
            let Some(framework) = self.frameworks.get(framework_id) else {
                continue;
            };
            let Some(task) = framework.tasks.get(task_id) else {
                continue;
            };
            let key = (framework_id.clone(), task_id.clone());
            if task.is_terminal() {
                if framework.is_removed() {
                    terminal.push(key);
                }
            } else if let Some(pending) = &task.kill {
                kills.push((key, pending.clone()));
            } else if framework.is_removed() {
                kills.push((key, PendingTaskKill::default()));
            }
        }
        for ((framework_id, task_id), pending) in kills {
            self.kill_task(&framework_id, &task_id, pending);
        }
        for (framework_id, task_id) in terminal {
            self.archive_task(&framework_id, &task_id);
        }
    }
}
