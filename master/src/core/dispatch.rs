//! Routes everything that reaches the core, with one `match` per kind of input and no logic.
//!
//! Each comment names the file that handles the arms below it.

use allotment_proto::allot::agent_message::Message as Said;
use allotment_proto::scheduler;
use allotment_proto::scheduler::call::Type;
use allotment_types::{AgentId, FrameworkId};

use super::Core;
use super::frameworks::error::SchedulerCallError;
use super::io::{ConnId, Input, Refusal, Reply, Request};
use super::offers::inverse;
use super::timers::Timer;

impl Core {
    /// Routes an input.
    pub(super) fn on_input(&mut self, input: Input) {
        match input {
            // See `on_timer` below, and the components that have their own deadlines.
            Input::Tick => self.on_tick(),
            // frameworks/subscribe.rs
            Input::FrameworkOpened { conn } => self.on_framework_opened(conn),
            // frameworks/calls.rs identifies the caller, then calls `on_call` below.
            Input::FrameworkCall { conn, call } => self.on_framework_call(conn, call),
            // frameworks/removal.rs
            Input::FrameworkClosed { conn } => self.on_framework_closed(conn),
            // agents/liveness.rs
            Input::AgentOpened { conn } => self.on_agent_opened(conn),
            Input::AgentClosed { conn } => self.on_agent_closed(conn),
            // agents/register.rs identifies the sender, then calls `on_said` below.
            Input::AgentMessage { conn, message } => self.on_agent_message(conn, message),
            // network/
            Input::Masters { addresses } => self.network.on_masters(&addresses),
            // See below: requests from operators and store clients.
            Input::Request { id, request } => {
                let reply = self.on_request(request);
                self.out.reply(id, reply);
            }
        }
    }

    /// Routes a message of a registered agent.
    pub(super) fn on_said(&mut self, conn: ConnId, agent: &AgentId, said: Said) {
        match said {
            // tasks/updates.rs
            Said::Update(update) => self.on_status_update(conn, agent, update),
            // routing/accounting.rs
            Said::Usage(report) => self.on_usage_report(conn, agent, report),
            // The agent's liveness has already been recorded.
            Said::Pong(pong) => self.on_pong(agent, pong.sequence),
            // network/
            Said::Network(report) => self.update_network(|network, cluster| {
                network.on_network_report(cluster, conn, agent, report)
            }),
            Said::NetworkApplied(applied) => self.update_network(|network, cluster| {
                network.on_network_applied(cluster, agent, applied.revision)
            }),
            // tasks/updates.rs
            Said::LatestStatus(latest) => self.on_latest_status(agent, &latest),
            // agents/executors.rs
            Said::ExecutorEnded(ended) => self.on_executor_ended(agent, &ended),
            Said::ExecutorMessage(message) => self.on_executor_message(agent, message),
            // agents/host.rs
            Said::Host(report) => self.on_host_report(agent, report),
            // agents/revocable.rs
            Said::RevocableEstimate(estimate) => {
                self.out.activity.agent_updates += 1;
                self.on_revocable_estimate(agent, estimate);
            }
            // agents/liveness.rs
            Said::Unregister(_) => self.on_unregister(conn, agent),
            Said::Register(_) => {
                let reason = "`register` was already sent on this stream; open a new stream";
                self.drop_session(conn, agent, reason);
            }
        }
    }

    /// Routes a call of a subscribed framework. An error is the reason for rejecting it.
    pub(super) fn on_call(
        &mut self,
        conn: ConnId,
        id: &FrameworkId,
        kind: Type,
        call: scheduler::Call,
    ) -> Result<(), SchedulerCallError> {
        let missing = || SchedulerCallError::MissingBody {
            call: kind.as_str_name(),
        };
        match kind {
            Type::Subscribe => {
                return Err(SchedulerCallError::AlreadySubscribed { id: id.clone() });
            }
            // frameworks/removal.rs
            Type::Teardown => self.remove_framework(id, "it sent TEARDOWN"),
            // frameworks/accept.rs
            Type::Accept => {
                self.on_accept(
                    conn,
                    id,
                    call.accept.ok_or_else(missing)?,
                    call.rejected_tasks,
                );
            }
            Type::Decline => self.on_decline(id, &call.decline.ok_or_else(missing)?),
            // frameworks/calls.rs; pymesos sends REVIVE and SUPPRESS without a body.
            Type::Revive => self.on_revive(id, &call.revive.unwrap_or_default().roles)?,
            Type::Suppress => self.on_suppress(id, &call.suppress.unwrap_or_default().roles)?,
            Type::Request => {
                // network/tasks.rs
                if let Some(readiness) = &call.readiness {
                    self.update_network(|network, cluster| {
                        network.on_readiness(cluster, id, readiness)
                    })?;
                }
                // network/declared/
                if let Some(declaration) = call.declaration {
                    self.update_network(|network, cluster| {
                        network.on_declaration(cluster, id, *declaration)
                    })?;
                }
                if call.statement.is_none() || self.allocator.plan_settings().is_none() {
                    self.on_request_call(
                        id,
                        &call.request.unwrap_or_default().requests,
                        call.statement.is_some(),
                    )?;
                }
                // routing/demand.rs
                if let Some(statement) = call.statement {
                    self.on_statement(id, *statement)?;
                }
            }
            Type::Kill => self.on_kill(id, *call.kill.ok_or_else(missing)?)?,
            Type::Acknowledge => self.on_acknowledge(id, call.acknowledge.ok_or_else(missing)?)?,
            // tasks/reconcile.rs
            Type::Reconcile => self.on_reconcile(id, &call.reconcile.ok_or_else(missing)?),
            // frameworks/subscribe.rs
            Type::UpdateFramework => {
                self.on_update_framework(id, *call.update_framework.ok_or_else(missing)?)?;
            }
            // agents/executors.rs
            Type::Message => self.on_message_call(id, *call.message.ok_or_else(missing)?)?,
            Type::Shutdown => self.on_shutdown_call(id, &*call.shutdown.ok_or_else(missing)?)?,
            // routing/offers.rs
            Type::AcceptInverseOffers => {
                let accept = call.accept_inverse_offers.ok_or_else(missing)?;
                let (offers, filters) = (&accept.inverse_offer_ids, accept.filters.as_ref());
                self.on_inverse_answer(id, offers, filters, inverse::Said::Accepted);
            }
            Type::DeclineInverseOffers => {
                let decline = call.decline_inverse_offers.ok_or_else(missing)?;
                let (offers, filters) = (&decline.inverse_offer_ids, decline.filters.as_ref());
                self.on_inverse_answer(id, offers, filters, inverse::Said::Declined);
            }
            // frameworks/feedback.rs
            Type::AcknowledgeOperationStatus => {
                let acknowledged = call.acknowledge_operation_status.ok_or_else(missing)?;
                self.on_acknowledge_operation(id, &acknowledged)?;
            }
            Type::ReconcileOperations => {
                let asked = call.reconcile_operations.ok_or_else(missing)?;
                self.on_reconcile_operations(id, asked.operations);
            }
            Type::Unknown => {
                return Err(SchedulerCallError::UnknownType);
            }
        }
        Ok(())
    }

    /// Routes a request from an operator, the web UI or a store client.
    fn on_request(&mut self, request: Request) -> Result<Reply, Refusal> {
        let done = |()| Reply::Done;
        let agent = |view| Reply::Agent(Box::new(view));
        match request {
            // views/
            Request::GetCluster => Ok(Reply::Cluster(self.cluster_view())),
            Request::ListAgents => Ok(Reply::Agents(self.agent_views())),
            Request::GetAgent(id) => self.agent_view_of(&id).map(agent),
            Request::ListFrameworks => Ok(Reply::Frameworks(self.framework_views())),
            Request::ListTasks(request) => self.task_views(&request).map(Reply::Tasks),
            Request::ListRoles => Ok(Reply::Roles(self.role_views())),
            Request::Why(request) => self.why(&request).map(Reply::Why),
            Request::Metrics => Ok(Reply::Metrics(Box::new(self.metrics()))),
            Request::Survey(survey) => self.survey(&survey).map(Reply::Surveyed),
            // state/
            Request::State(query) => Ok(Reply::State(Box::new(self.state_page(query)))),
            Request::Observe(query) => {
                self.n_observers += 1;
                Ok(Reply::State(Box::new(self.state_page(query))))
            }
            Request::Unobserve => {
                self.n_observers = self.n_observers.saturating_sub(1);
                Ok(Reply::Done)
            }
            Request::GetFramework(id) => self.get_framework(&id),
            // frameworks/calls.rs
            Request::FrameworkCall(conn, call) => self.on_awaited_call(conn, *call).map(done),
            // operator/machines.rs, operator/command.rs
            Request::GetMaintenance => Ok(self.get_maintenance()),
            Request::Command(command) => self.on_command(command).map(done),
            // routing/accounting.rs
            Request::GetUsage(request) => {
                self.select_usage(request).map(Box::new).map(Reply::Usage)
            }
            // routing/demand.rs
            Request::SyncPools(request) => self.sync_pools(*request).map(Reply::Pools),
            // network/view.rs
            Request::GetNetwork(request) => Ok(Reply::Network(Box::new(
                self.network.network_view(self.tables(), &request),
            ))),
            // out.rs
            Request::Events(request) => Ok(Reply::Events(if request.replay {
                self.out.recent_events()
            } else {
                Vec::new()
            })),
            // frameworks/calls.rs, frameworks/removal.rs
            Request::KillTask(request) => self.operator_kill(&request).map(done),
            Request::RemoveFramework(request) => self.operator_remove(&request).map(done),
            // agents/gone.rs
            Request::RemoveAgent(request) => self.operator_remove_agent(&request).map(done),
            // operator/shares/
            Request::SetWeight(request) => {
                let set = self.operator_set_weight(&request);
                set.map(|role| Reply::Role(Box::new(role)))
            }
            Request::SetQuota(request) => {
                let set = self.operator_set_quota(&request);
                set.map(|quota| Reply::Quota(Box::new(quota)))
            }
            // demand/operator.rs, routing/demand.rs
            Request::GetDemand => Ok(Reply::Demand(self.demand.demand_view(self.planning_view()))),
            Request::SetPreemption(request) => {
                self.operator_set_preemption(request).map(Reply::Demand)
            }
            // operator/maintenance.rs
            Request::SetAgent(request) => self.operator_set_agent(&request).map(agent),
            Request::SetMaintenance(request) => self.operator_set_maintenance(&request).map(agent),
            // operator/reserve.rs
            Request::Reserve(request) => self.operator_reserve(request).map(agent),
            Request::Unreserve(request) => self.operator_unreserve(request).map(agent),
            // routing/store.rs
            Request::StoreCommit(request) => self.on_store_commit(request).map(Reply::Committed),
            Request::StoreWatch(request) => {
                let watched = self.store.watch(request);
                watched.map(|(entries, version)| Reply::Watched { entries, version })
            }
            Request::StoreList(request) => Ok(Reply::Entries(self.store.list(&request))),
        }
    }

    /// Runs all due timers, then an allocation round if one is due.
    fn on_tick(&mut self) {
        while let Some(timer) = self.timers.pop_due(self.out.now) {
            self.on_timer(timer);
        }
        self.expire_offers();
        self.expire_leases();
        self.on_network_time();
        if self.next_round().is_some_and(|at| at <= self.out.now) {
            self.allocate();
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        match timer {
            // frameworks/subscribe.rs
            Timer::FrameworkMute(conn) => self.on_framework_mute(conn),
            Timer::Heartbeat(conn) => self.on_heartbeat(conn),
            // frameworks/removal.rs
            Timer::Failover(id) => self.on_failover_timeout(&id),
            // agents/liveness.rs
            Timer::AgentMute(conn) => self.on_agent_mute(conn),
            Timer::Ping(conn) => self.on_ping_due(conn),
            Timer::AgentSilent(id) => self.on_agent_silent(&id),
            Timer::AgentForgotten(id) => self.on_agent_forgotten(&id),
            // agents/detection.rs
            Timer::ReviewAgents => self.on_review_agents(),
            // agents/responsiveness.rs
            Timer::Answer(conn, at) => self.on_answer_due(conn, at),
            // routing/accounting.rs
            Timer::UsageCommit => self.commit_usage(),
            // offers/events.rs
            Timer::OfferNews(id) => self.on_offer_news_due(&id),
            // frameworks/feedback.rs
            Timer::RepeatOperations => self.on_repeat_operations(),
            // agents/gone.rs
            Timer::Drained(id) => self.on_drained(&id),
            // routing/network.rs
            Timer::NetworkReport(conn) => self.on_network_report_overdue(conn),
            // operator/
            Timer::DrainDeadline(id) => self.drain(&id),
            Timer::MaintenanceOver(id) => self.on_maintenance_over(&id),
            Timer::RecoveryOver => self.on_recovery_over(),
        }
    }
}
