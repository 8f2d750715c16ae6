//! Receives the calls of frameworks, and handles the simple ones.

use allotment_allocator::{Demand, PendingTasks};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::scheduler::call::{self, Type};
use allotment_proto::{mesos, scheduler};
use allotment_types::{AgentId, FrameworkId, Role, TaskId};
use std::collections::BTreeSet;

use super::super::MasterCore;
use super::super::io::{ConnId, MasterRequestError};
use super::super::tasks::task::PendingTaskKill;
use super::super::text::truncated;
use super::super::views::rows::CpuMemSize;
use super::error::SchedulerCallError;
use super::framework::parse_subscribed_roles;

impl MasterCore {
    /// Identifies the framework of a connection and handles its call. The first call must be
    /// SUBSCRIBE.
    pub(in super::super) fn on_framework_call(&mut self, conn: ConnId, mut call: scheduler::Call) {
        let kind = self.count_call(&call);
        if let Some(denied) = call.denied.take() {
            return self.deny(conn, kind, denied);
        }
        let id = match self.framework_conns.get(&conn) {
            // The connection was just closed, and this call was still in flight.
            None => return,
            // The stream is open, but no framework has subscribed on it yet.
            Some(None) => {
                if kind == Type::Subscribe {
                    self.on_subscribe(conn, call);
                } else {
                    let message = format!(
                        "the first call was {}; a stream must start with SUBSCRIBE",
                        kind.as_str_name()
                    );
                    self.framework_conns.remove(&conn);
                    self.out.fail_framework(conn, message);
                }
                return;
            }
            Some(Some(id)) => id.clone(),
        };
        let foreign = call.framework_id.take().filter(|f| f.value != id.as_str());
        let outcome = if let Some(foreign) = foreign {
            Err(SchedulerCallError::ForeignFramework {
                named: truncated(&foreign.value),
                id: id.clone(),
            })
        } else {
            self.on_call(conn, &id, kind, call)
        };
        if let Err(error) = outcome {
            self.reject_call(conn, kind, error.to_string());
        }
    }

    /// A call whose rejection is the reply instead of an event. The edge has checked its framework
    /// id and permissions.
    pub(in super::super) fn on_awaited_call(
        &mut self,
        conn: ConnId,
        call: scheduler::Call,
    ) -> Result<(), MasterRequestError> {
        let kind = self.count_call(&call);
        let Some(Some(id)) = self.framework_conns.get(&conn).cloned() else {
            let message = "the framework's subscription has ended; subscribe again";
            return Err(MasterRequestError::Precondition(message.to_owned()));
        };
        self.on_call(conn, &id, kind, call).map_err(|error| {
            self.out.counters.calls_rejected += 1;
            MasterRequestError::Invalid(error.to_string())
        })
    }

    fn count_call(&mut self, call: &scheduler::Call) -> Type {
        let subscriber = call
            .subscribe
            .as_ref()
            .map(|subscribe| &subscribe.framework_info);
        let has_id = |info: &mesos::FrameworkInfo| {
            let mut ids = info.id.iter().chain(&call.framework_id);
            ids.any(|id| !id.value.is_empty())
        };
        let is_resubscription = call.r#type() == Type::Subscribe && subscriber.is_some_and(has_id);
        self.out.activity.resubscriptions += u64::from(is_resubscription);
        let counters = &mut self.out.counters;
        counters.calls += 1;
        if let Some(count) = counters.calls_by_type.get_mut(call.r#type() as usize) {
            *count += 1;
        }
        call.r#type()
    }

    /// Sends CALL_REJECTED.
    pub(in super::super) fn reject_call(&mut self, conn: ConnId, kind: Type, message: String) {
        let id = self.framework_conns.get(&conn).and_then(Option::as_ref);
        let framework = id.and_then(|id| self.frameworks.get_mut(id));
        if let Some(framework) = framework.filter(|f| f.has_mesos_semantics) {
            let description = format!("its call {} was dropped: {message}", kind.as_str_name());
            framework.last_dropped_call = Some((self.out.now, description));
        }
        self.out.reject_call(conn, kind, message);
    }

    /// Rejects a call that lacks a permission. A subscriber gets an ERROR, so that it does not
    /// retry the same call.
    fn deny(&mut self, conn: ConnId, kind: Type, denied: String) {
        if self.framework_conns.get(&conn) == Some(&None) {
            self.framework_conns.remove(&conn);
            self.out.fail_framework(conn, denied);
        } else {
            self.reject_call(conn, kind, denied);
        }
    }

    /// Handles REQUEST. As in Mesos it has no effect, unless it carries a demand or pending tasks.
    pub(in super::super) fn on_request_call(
        &mut self,
        id: &FrameworkId,
        requests: &[mesos::Request],
        has_statement: bool,
    ) -> Result<(), SchedulerCallError> {
        let framework = self.frameworks.get_mut(id);
        let framework =
            framework.ok_or_else(|| SchedulerCallError::FrameworkGone { id: id.clone() })?;
        let mut demands = Vec::new();
        for request in requests {
            let has_demand = request.demand.is_some() || request.pending.is_some();
            if has_demand && request.agent_id.is_some() {
                return Err(SchedulerCallError::DemandWithAgent);
            }
            if let Some(demand) = &request.demand {
                let demand = super::requirements::demand(&framework.roles, request, demand);
                demands.push(demand?);
            }
        }
        let pending = super::requirements::pending(&framework.roles, requests);
        let mut bundles = Vec::new();
        for (role, tasks) in pending? {
            bundles.push((role.clone(), tasks.clone().unwrap_or_default()));
            let waiting = tasks.iter().flatten().filter(|tasks| tasks.count > 0);
            let sizes = waiting.map(|tasks| CpuMemSize::of_bundle(&tasks.bundle));
            framework.backlog.set_waiting(self.out.now, &role, sizes);
            self.allocator.set_pending(id, &role, tasks);
            self.offers.request_round();
        }
        for (role, demand) in demands {
            let waiting = demand.iter().filter(|demand| demand.count > 0);
            let sizes = waiting.map(|demand| CpuMemSize::of_bundle(&demand.bundle));
            framework.backlog.set_waiting(self.out.now, &role, sizes);
            if let Some(Demand { bundle, count, .. }) = demand.clone() {
                bundles.push((role.clone(), vec![PendingTasks { bundle, count }]));
            } else {
                self.demand.end_bundle_demand(id, &role);
            }
            self.allocator.set_demand(id, &role, demand);
            self.offers.request_round();
        }
        for (role, tasks) in bundles.iter().filter(|_| !has_statement) {
            self.record_bundles(
                id,
                role,
                tasks,
                requests.iter().any(|request| request.demand.is_some()),
            );
        }
        Ok(())
    }

    pub(in super::super) fn on_revive(
        &mut self,
        id: &FrameworkId,
        names: &[String],
    ) -> Result<(), SchedulerCallError> {
        let now = self.out.now;
        let (framework, roles) = self.own_roles(id, names)?;
        framework.backlog.revive(now, &framework.suppressed, &roles);
        if roles.is_empty() {
            framework.suppressed.clear();
        }
        framework.suppressed.retain(|role| !roles.contains(role));
        framework.expiry_backoffs.end_backoffs(now);
        self.allocator.revive(id, &roles);
        self.offers.request_round();
        Ok(())
    }

    pub(in super::super) fn on_suppress(
        &mut self,
        id: &FrameworkId,
        names: &[String],
    ) -> Result<(), SchedulerCallError> {
        let (framework, roles) = self.own_roles(id, names)?;
        if roles.is_empty() {
            framework.suppressed = framework.roles.clone();
        } else {
            framework.suppressed.extend(roles.iter().cloned());
        }
        self.allocator.suppress(id, &roles);
        Ok(())
    }

    fn own_roles(
        &mut self,
        id: &FrameworkId,
        names: &[String],
    ) -> Result<(&mut super::super::MasterFramework, BTreeSet<Role>), SchedulerCallError> {
        let framework = self
            .frameworks
            .get_mut(id)
            .ok_or_else(|| SchedulerCallError::FrameworkGone { id: id.clone() })?;
        let roles = parse_subscribed_roles(&framework.roles, names)?;
        Ok((framework, roles))
    }

    pub(in super::super) fn on_kill(
        &mut self,
        id: &FrameworkId,
        kill: call::Kill,
    ) -> Result<(), SchedulerCallError> {
        let task_id = TaskId::try_from(&kill.task_id)?;
        let named_agent = kill.agent_id.as_ref().map(AgentId::try_from).transpose();
        let named_agent = named_agent?;
        let task = self.frameworks.get(id).and_then(|f| f.tasks.get(&task_id));
        let Some(task) = task else {
            self.reconcile_one(id, kill.task_id, named_agent.as_ref());
            return Ok(());
        };
        if let Some(named_agent) = named_agent
            && named_agent != task.agent
        {
            return Err(SchedulerCallError::WrongAgent {
                task: task_id,
                actual: task.agent.clone(),
                named: named_agent,
            });
        }
        if task.is_terminal() {
            self.reconcile_one(id, kill.task_id, None);
            return Ok(());
        }
        let was_pending = task.kill.is_some();
        let pending = PendingTaskKill {
            policy: kill.kill_policy,
            preemption_reason: None,
        };
        if !self.kill_task(id, &task_id, pending) && !was_pending {
            // The agent is disconnected, so the kill is queued and the current status is reported.
            // Report it only once: a framework that kills every task it sees running would loop
            // forever.
            self.reconcile_one(id, kill.task_id, None);
        }
        Ok(())
    }

    /// Sends a kill to the task's agent, now or when it reconnects. Returns whether the agent is
    /// connected.
    ///
    /// The kill of a ready backend waits until agents have stopped sending connections to it.
    pub(in super::super) fn kill_task(
        &mut self,
        id: &FrameworkId,
        task_id: &TaskId,
        pending: PendingTaskKill,
    ) -> bool {
        let Some(task) = self
            .frameworks
            .get_mut(id)
            .and_then(|f| f.tasks.get_mut(task_id))
        else {
            return false;
        };
        task.kill = Some(pending);
        self.demand.on_task_changed(&task.agent);
        let is_connected = self
            .agents
            .get(&task.agent)
            .is_some_and(|a| a.session().is_some());
        let is_delayed = self
            .update_network(|network, cluster| network.withdraw_before_kill(cluster, id, task_id));
        if !is_delayed {
            self.send_kill(id, task_id);
        }
        is_connected
    }

    /// Sends a task's pending kill, if its agent has a session.
    pub(in super::super) fn send_kill(&mut self, id: &FrameworkId, task_id: &TaskId) {
        let task = self.frameworks.get(id).and_then(|f| f.tasks.get(task_id));
        let session = task.and_then(|task| self.agents.get(&task.agent)?.session());
        let (Some(session), Some(pending)) = (session, task.and_then(|t| t.kill.as_ref())) else {
            return;
        };
        let kill = allot::Kill {
            framework_id: id.into(),
            task_id: task_id.into(),
            kill_policy: pending.policy,
        };
        self.out.send_agent(session, Message::Kill(kill));
    }

    pub(in super::super) fn on_acknowledge(
        &mut self,
        id: &FrameworkId,
        ack: call::Acknowledge,
    ) -> Result<(), SchedulerCallError> {
        let task_id = TaskId::try_from(&ack.task_id)?;
        let agent_id = AgentId::try_from(&ack.agent_id)?;
        if ack.uuid.len() != 16 {
            return Err(SchedulerCallError::UuidLength {
                len: ack.uuid.len(),
            });
        }
        // Without a session the acknowledgement is dropped, as in Mesos. The agent resends the
        // update when it reconnects, and the framework acknowledges it again.
        let Some(session) = self.agents.get(&agent_id).and_then(|a| a.session()) else {
            return Ok(());
        };
        self.out.counters.acknowledgements += 1;
        self.out.send_agent(
            session,
            Message::Acknowledge(allot::Acknowledge {
                framework_id: id.into(),
                task_id: ack.task_id,
                uuid: ack.uuid.clone(),
            }),
        );
        let Some(framework) = self.frameworks.get_mut(id) else {
            return Ok(());
        };
        let Some(task) = framework.tasks.get_mut(&task_id) else {
            return Ok(());
        };
        let awaited = task.status.as_ref().and_then(|s| s.uuid.as_ref());
        if task.agent == agent_id && awaited == Some(&ack.uuid) {
            task.unacknowledged = false;
            let last_state = task.status.as_ref().map(|s| s.state());
            if last_state.is_some_and(allotment_proto::convert::is_terminal) {
                self.archive_task(id, &task_id);
            }
        }
        Ok(())
    }

    pub(in super::super) fn operator_kill(
        &mut self,
        request: &allot::KillTaskRequest,
    ) -> Result<(), MasterRequestError> {
        let not_found = || {
            MasterRequestError::NotFound(format!(
                "active task {} not found; see `allot task list`",
                truncated(&request.task_id)
            ))
        };
        let task_id = TaskId::parse(&request.task_id).map_err(|_| not_found())?;
        let wanted = |id: &FrameworkId| {
            request
                .framework_id
                .as_deref()
                .is_none_or(|wanted| wanted == id.as_str())
        };
        let owners: Vec<FrameworkId> = self
            .frameworks
            .values()
            .filter(|f| wanted(&f.id))
            .filter(|f| f.tasks.get(&task_id).is_some_and(|t| !t.is_terminal()))
            .map(|f| f.id.clone())
            .collect();
        match owners.as_slice() {
            [] => Err(not_found()),
            [owner] => {
                self.kill_task(owner, &task_id, PendingTaskKill::default());
                Ok(())
            }
            [first, second, ..] => Err(MasterRequestError::Invalid(format!(
                "{} frameworks have an active task {task_id}, for example {first} and {second}; \
                 specify the framework",
                owners.len()
            ))),
        }
    }
}
