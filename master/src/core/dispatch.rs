//! Routes everything that reaches the core, with one `match` per kind of input and no logic.
//!
//! Each comment names the file that handles the arms below it.

use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::plan::RoleDemand;
use allotment_proto::scheduler;
use allotment_proto::scheduler::call::Type;
use allotment_routes::internal::publisher::is_for_routes;
use allotment_types::{AgentId, FrameworkId};

use super::MasterCore;
use super::frameworks::error::SchedulerCallError;
use super::io::{ConnId, MasterInput, MasterReply, MasterRequest, MasterRequestError};
use super::offers::inverse;
use super::timers::MasterTimer;

impl MasterCore {
    /// Routes an input.
    pub(super) fn on_input(&mut self, input: MasterInput) {
        match input {
            // See `on_timer` below, and the components that have their own deadlines.
            MasterInput::Tick => self.on_tick(),
            // frameworks/subscribe.rs
            MasterInput::FrameworkOpened { conn } => self.on_framework_opened(conn),
            // frameworks/calls.rs identifies the caller, then calls `on_call` below.
            MasterInput::FrameworkCall { conn, call } => self.on_framework_call(conn, call),
            // frameworks/removal.rs
            MasterInput::FrameworkClosed { conn } => self.on_framework_closed(conn),
            // agents/liveness.rs
            MasterInput::AgentOpened { conn } => self.on_agent_opened(conn),
            MasterInput::AgentClosed { conn } => self.on_agent_closed(conn),
            // agents/register.rs identifies the sender, then calls `on_registered_agent_message`
            // below.
            MasterInput::AgentMessage { conn, message } => self.on_agent_message(conn, message),
            // network/
            MasterInput::Masters { addresses } => self.network.on_masters(&addresses),
            // See below: requests from operators and store clients.
            MasterInput::Request { id, request } => {
                let reply = self.on_request(request);
                self.out.reply(id, reply);
            }
        }
    }

    /// Routes a message of a registered agent.
    pub(crate) fn on_registered_agent_message(
        &mut self,
        conn: ConnId,
        agent: &AgentId,
        agent_message: AgentMessageKind,
    ) {
        match agent_message {
            // tasks/updates.rs
            AgentMessageKind::Update(update) => self.on_status_update(conn, agent, update),
            // routing/accounting.rs
            AgentMessageKind::Usage(report) => self.on_usage_report(conn, agent, report),
            // The agent's liveness has already been recorded.
            AgentMessageKind::Pong(pong) => self.on_pong(conn, pong.sequence),
            // network/
            AgentMessageKind::Network(report) => self.update_network(|network, cluster| {
                network.on_network_report(cluster, conn, agent, report)
            }),
            AgentMessageKind::NetworkInterest(interest) => {
                self.update_network(|network, cluster| {
                    network.on_network_interest(cluster, agent, &interest)
                })
            }
            AgentMessageKind::NetworkApplied(applied) => self.update_network(|network, cluster| {
                network.on_network_applied(cluster, agent, applied.revision)
            }),
            // tasks/updates.rs
            AgentMessageKind::LatestStatus(latest) => self.on_latest_status(agent, &latest),
            // agents/executors.rs
            AgentMessageKind::ExecutorEnded(ended) => self.on_executor_ended(agent, &ended),
            AgentMessageKind::ExecutorMessage(message) => self.on_executor_message(agent, message),
            // agents/host.rs
            AgentMessageKind::Host(report) => self.on_host_report(agent, report),
            // agents/revocable.rs
            AgentMessageKind::RevocableEstimate(estimate) => {
                self.out.activity.agent_updates += 1;
                self.on_revocable_estimate(agent, estimate);
            }
            // agents/liveness.rs
            AgentMessageKind::Unregister(_) => self.on_unregister(conn, agent),
            AgentMessageKind::Register(_) => {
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
        mut call: scheduler::Call,
    ) -> Result<(), SchedulerCallError> {
        let missing = || SchedulerCallError::MissingBody {
            call: kind.as_str_name(),
        };
        // tasks/ahead.rs; these calls must not miss a task that could still start.
        if matches!(
            kind,
            Type::Kill | Type::Reconcile | Type::Revive | Type::UpdateFramework
        ) {
            self.recall_ahead(id, super::tasks::ahead::ReturnCause::Recalled);
        }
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
                let statement = RoleDemand::take(&mut call)?;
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
                if statement.is_none() || self.allocator.plan_settings().is_none() {
                    self.on_request_call(
                        id,
                        &call.request.unwrap_or_default().requests,
                        statement.is_some(),
                    )?;
                }
                // routing/demand.rs
                if let Some(statement) = statement {
                    self.on_demand_statement(id, statement)?;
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
            Type::Message => match *call.message.ok_or_else(missing)? {
                // network/ingress/
                message if is_for_routes(&message.agent_id.value, &message.executor_id.value) => {
                    self.update_network(|network, cluster| {
                        network.on_definitions(cluster, id, &message.data)
                    })?;
                }
                // agents/executors.rs
                message => self.on_message_call(id, message)?,
            },
            Type::Shutdown => self.on_shutdown_call(id, &*call.shutdown.ok_or_else(missing)?)?,
            // routing/offers.rs
            Type::AcceptInverseOffers => {
                let accept = call.accept_inverse_offers.ok_or_else(missing)?;
                let (offers, filters) = (&accept.inverse_offer_ids, accept.filters.as_ref());
                self.on_inverse_answer(
                    id,
                    offers,
                    filters,
                    inverse::InverseOfferDecision::Accepted,
                );
            }
            Type::DeclineInverseOffers => {
                let decline = call.decline_inverse_offers.ok_or_else(missing)?;
                let (offers, filters) = (&decline.inverse_offer_ids, decline.filters.as_ref());
                self.on_inverse_answer(
                    id,
                    offers,
                    filters,
                    inverse::InverseOfferDecision::Declined,
                );
            }
            // frameworks/feedback.rs
            Type::AcknowledgeOperationStatus => {
                let acknowledged = call.acknowledge_operation_status.ok_or_else(missing)?;
                self.on_acknowledge_operation(id, &acknowledged)?;
            }
            Type::ReconcileOperations => {
                let request = call.reconcile_operations.ok_or_else(missing)?;
                self.on_reconcile_operations(id, request.operations);
            }
            Type::Unknown => {
                return Err(SchedulerCallError::UnknownType);
            }
        }
        Ok(())
    }

    /// Routes a request from an operator, the web UI or a store client.
    fn on_request(&mut self, request: MasterRequest) -> Result<MasterReply, MasterRequestError> {
        let done = |()| MasterReply::Done;
        let agent = |view| MasterReply::Agent(Box::new(view));
        match request {
            // views/
            MasterRequest::GetCluster => Ok(MasterReply::Cluster(self.cluster_view())),
            MasterRequest::ListAgents => Ok(MasterReply::Agents(self.agent_views())),
            MasterRequest::GetAgent(id) => self.agent_view_of(&id).map(agent),
            MasterRequest::ListFrameworks => Ok(MasterReply::Frameworks(self.framework_views())),
            MasterRequest::ListTasks(request) => self.task_views(&request).map(MasterReply::Tasks),
            MasterRequest::ListRoles => Ok(MasterReply::Roles(self.role_views())),
            MasterRequest::Why(request) => self.why(&request).map(MasterReply::Why),
            MasterRequest::Metrics => Ok(MasterReply::Metrics(Box::new(self.metrics()))),
            MasterRequest::UiQuery(survey) => {
                self.handle_ui_query(&survey).map(MasterReply::UiQuery)
            }
            // state/
            MasterRequest::State(query) => Ok(MasterReply::State(Box::new(self.state_page(query)))),
            MasterRequest::Observe(query) => {
                self.n_observers += 1;
                Ok(MasterReply::State(Box::new(self.state_page(query))))
            }
            MasterRequest::Unobserve => {
                self.n_observers = self.n_observers.saturating_sub(1);
                Ok(MasterReply::Done)
            }
            MasterRequest::GetFramework(id) => self.get_framework(&id),
            // frameworks/calls.rs
            MasterRequest::FrameworkCall(conn, call) => self.on_awaited_call(conn, *call).map(done),
            // operator/machines.rs, operator/command.rs
            MasterRequest::GetMaintenance => Ok(self.get_maintenance()),
            MasterRequest::Command(command) => self.on_command(command).map(done),
            // routing/accounting.rs
            MasterRequest::GetUsage(request) => self
                .select_usage(request)
                .map(Box::new)
                .map(MasterReply::Usage),
            // routing/demand.rs
            MasterRequest::SyncPools(request) => self.sync_pools(*request).map(MasterReply::Pools),
            // network/view.rs
            MasterRequest::GetNetwork(request) => Ok(MasterReply::Network(Box::new(
                self.network.network_view(self.tables(), &request),
            ))),
            // network/ingress/
            MasterRequest::ConfigureIngress(request) => self
                .update_network(|network, cluster| network.configure_ingress(cluster, *request))
                .map(|settings| MasterReply::IngressSettings(Box::new(settings))),
            MasterRequest::IngressTraffic(traffic) => {
                self.network.on_ingress_traffic(traffic);
                Ok(MasterReply::Done)
            }
            // event_history.rs
            MasterRequest::Events(request) => Ok(MasterReply::Events(if request.replay {
                self.out.history.replay()
            } else {
                Vec::new()
            })),
            // frameworks/calls.rs, frameworks/removal.rs
            MasterRequest::KillTask(request) => self.operator_kill(&request).map(done),
            MasterRequest::RemoveFramework(request) => {
                self.operator_remove_framework(&request).map(done)
            }
            // agents/gone.rs
            MasterRequest::RemoveAgent(request) => self.operator_remove_agent(&request).map(done),
            // operator/shares/
            MasterRequest::SetWeight(request) => {
                let set = self.operator_set_weight(&request);
                set.map(|role| MasterReply::Role(Box::new(role)))
            }
            MasterRequest::SetQuota(request) => {
                let set = self.operator_set_quota(&request);
                set.map(|quota| MasterReply::Quota(Box::new(quota)))
            }
            // demand/operator.rs, routing/demand.rs
            MasterRequest::GetDemand => Ok(MasterReply::Demand(
                self.demand.demand_view(self.planning_view()),
            )),
            MasterRequest::SetPreemption(request) => self
                .operator_set_preemption(request)
                .map(MasterReply::Demand),
            // operator/limits.rs
            MasterRequest::StoreCommit(request) if request.namespace == super::LIMITS_NAMESPACE => {
                self.commit_limits(request).map(MasterReply::Committed)
            }
            // operator/maintenance.rs
            MasterRequest::SetAgent(request) => self.operator_set_agent(&request).map(agent),
            MasterRequest::SetMaintenance(request) => {
                self.operator_set_maintenance(&request).map(agent)
            }
            // operator/reserve.rs
            MasterRequest::Reserve(request) => self.operator_reserve(request).map(agent),
            MasterRequest::Unreserve(request) => self.operator_unreserve(request).map(agent),
            // routing/store.rs
            MasterRequest::StoreCommit(request) => {
                self.on_store_commit(request).map(MasterReply::Committed)
            }
            MasterRequest::StoreWatch(request) => {
                let watched = self.store.watch(request);
                watched.map(|(entries, version)| MasterReply::Watched { entries, version })
            }
            MasterRequest::StoreList(request) => {
                Ok(MasterReply::Entries(self.store.list(&request)))
            }
        }
    }

    /// Runs all due timers, then an allocation round if one is due.
    fn on_tick(&mut self) {
        while let Some(timer) = self.timers.pop_due(self.out.now) {
            self.on_timer(timer);
        }
        self.expire_offers();
        self.expire_leases();
        self.run_due_network_work();
        if self.next_round().is_some_and(|at| at <= self.out.now) {
            self.allocate();
        }
    }

    fn on_timer(&mut self, timer: MasterTimer) {
        match timer {
            // frameworks/subscribe.rs
            MasterTimer::SubscribeTimeout(conn) => self.on_subscribe_timeout(conn),
            MasterTimer::Heartbeat(conn) => self.on_heartbeat(conn),
            // frameworks/removal.rs
            MasterTimer::Failover(id) => self.on_failover_timeout(&id),
            // agents/liveness.rs
            MasterTimer::RegisterTimeout(conn) => self.on_register_timeout(conn),
            MasterTimer::Ping(conn) => self.on_ping_due(conn),
            MasterTimer::AgentTimeout(id) => self.mark_unreachable_if_due(&id),
            MasterTimer::ForgetAgent(id) => self.on_forget_agent_due(&id),
            // agents/detection.rs
            MasterTimer::ReviewAgents => self.on_review_agents(),
            // agents/responsiveness.rs
            MasterTimer::ResponseTimeout(conn, at) => self.on_response_timeout(conn, at),
            // routing/accounting.rs
            MasterTimer::UsageAcknowledgements => self.acknowledge_usage(),
            MasterTimer::UsageCommit => self.commit_usage(),
            // offers/events.rs
            MasterTimer::OfferSummary(id) => self.on_offer_events_due(&id),
            // frameworks/feedback.rs
            MasterTimer::ResendOperationStatuses => self.on_operation_resend_due(),
            // agents/gone.rs
            MasterTimer::Drained(id) => self.on_drained(&id),
            // routing/network.rs
            MasterTimer::NetworkReport(conn) => self.on_network_report_overdue(conn),
            // operator/
            MasterTimer::DrainDeadline(id) => self.drain(&id),
            MasterTimer::MaintenanceOver(id) => self.on_maintenance_ended(&id),
            MasterTimer::RecoveryOver => self.on_recovery_timeout(),
            // tasks/ahead.rs
            MasterTimer::AheadExpired(id, agent) => self.on_ahead_expired(&id, &agent),
        }
    }
}
