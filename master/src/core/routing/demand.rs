//! Calls the demand component, and makes the offers, kills and agent changes that it decides on.

use std::time::Duration;

use allotment_allocator::{Allocation, Grant, PendingTasks};
use allotment_proto::plan::{ConfiguredRoles, PlanVersion, RoleDemand};
use allotment_proto::{allot, scheduler};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Role, TaskId};

use crate::internal::core::demand::DemandStatementError;
use crate::internal::core::demand::{self, PlanningView, PreemptionVictim};
use crate::internal::core::offers::OfferBatches;
use crate::internal::core::operator::shares::RoleWeightsAndQuotas;
use crate::internal::core::output::EventSubject;
use crate::internal::core::registry::RegistryRecord;
use crate::internal::core::tables::ClusterTables;
use crate::internal::core::tasks::task::PendingTaskKill;
use crate::internal::core::{MasterCore, MasterRequestError, MesosOperatorCommand};

/// Builds a [`PlanningView`]. Unlike a method, a macro leaves `demand` free to be borrowed mutably.
macro_rules! planning_view {
    ($core:ident) => {
        PlanningView {
            cluster: ClusterTables::new($core.out.now, &$core.agents, &$core.frameworks),
            allocator: &*$core.allocator,
            shares: &$core.shares,
            offers: &$core.offers,
            is_recovering: $core.recovery.is_some(),
            has_connected_agents: !$core.agent_conns.is_empty(),
        }
    };
}

impl MasterCore {
    pub(in crate::internal::core) fn planning_view(&self) -> PlanningView<'_> {
        planning_view!(self)
    }

    /// Handles a REQUEST with a demand statement, in which a framework lists its waiting tasks. An
    /// invalid statement changes nothing.
    pub(in crate::internal::core) fn on_demand_statement(
        &mut self,
        id: &FrameworkId,
        statement: (RoleDemand, PlanVersion),
    ) -> Result<(), DemandStatementError> {
        let mut statement =
            self.demand
                .validate_statement(self.tables(), &*self.allocator, id, statement)?;
        statement.set_gpu_team(|role| self.gpu_team(role));
        if let Some(framework) = self.frameworks.get_mut(id) {
            framework
                .backlog
                .set_waiting(self.out.now, statement.role(), statement.sizes());
        }
        let cluster = ClusterTables::new(self.out.now, &self.agents, &self.frameworks);
        self.demand
            .apply_statement(cluster, &mut *self.allocator, id, statement);
        self.offers.request_round();
        Ok(())
    }

    pub(in crate::internal::core) fn record_bundles(
        &mut self,
        id: &FrameworkId,
        role: &Role,
        tasks: &[PendingTasks],
        is_demand: bool,
    ) {
        let cluster = ClusterTables::new(self.out.now, &self.agents, &self.frameworks);
        self.demand
            .record_bundle_demand(cluster, id, role, tasks, is_demand);
        self.allocator.set_smallest_task(id, role, None);
        self.offers.request_round();
    }

    pub(in crate::internal::core) fn forget_demand(&mut self, id: &FrameworkId) {
        if self.demand.forget_demand(&mut *self.allocator, id) {
            self.offers.request_round();
        }
    }

    /// Lets the planner keep the room that a task has just released.
    pub(in crate::internal::core) fn keep_released_room(
        &mut self,
        id: &FrameworkId,
        task_id: &TaskId,
    ) {
        let framework = self.frameworks.get(id).filter(|it| !it.is_removed());
        if let Some(task) = framework.and_then(|it| it.tasks.get(task_id))
            && self.allocator.plan_settings().is_some()
        {
            let cluster = ClusterTables::new(self.out.now, &self.agents, &self.frameworks);
            (self.demand).keep_room_of_task(cluster, &self.shares, (task_id, task));
        }
    }

    /// The same for the default executor of a task group.
    pub(in crate::internal::core) fn keep_room_of_executor(
        &mut self,
        agent: &AgentId,
        executor: &ExecutorId,
        grant: &Grant,
    ) {
        if let Some(agent) = self
            .agents
            .get(agent)
            .filter(|_| self.allocator.plan_settings().is_some())
        {
            let cluster = ClusterTables::new(self.out.now, &self.agents, &self.frameworks);
            (self.demand).keep_room_of_group(cluster, &self.shares, (agent, executor), grant);
        }
    }

    /// Plans ahead of an allocation round.
    pub(in crate::internal::core) fn plan_round(&mut self, outgoing: &mut OfferBatches) {
        if self.demand.begin_plan(planning_view!(self)) {
            self.store_kept_rooms();
            self.allocator.advance_share_policy(self.out.now);
            if self.plan_once() {
                self.plan_once();
            }
            self.offer_ready_holds(outgoing, |_| true);
        } else {
            let ready = self.demand.ready_free_holds(planning_view!(self));
            if !ready.is_empty() {
                self.offer_ready_holds(outgoing, |at| ready.contains(&at));
            }
        }
        self.demand.restrict(&mut *self.allocator);
    }

    /// Replaces those allocations of a round that the planner has divided, or that services need.
    pub(in crate::internal::core) fn enforce_division(
        &mut self,
        allocations: &mut Vec<Allocation>,
        outgoing: &mut OfferBatches,
    ) {
        if let Some(first) =
            (self.demand).enforce_division(self.out.now, &mut *self.allocator, allocations)
        {
            self.offer_ready_holds(outgoing, |at| at >= first);
        }
        let (ready, diverted) = self
            .demand
            .divert_to_services(planning_view!(self), allocations);
        if !ready.is_empty() {
            demand::give_back(self.out.now, &mut *self.allocator, diverted);
            self.offer_ready_holds(outgoing, |at| ready.contains(&at));
            self.offers.request_round();
        }
    }

    fn store_kept_rooms(&mut self) {
        while let Some(commit) = self.demand.take_kept_room_commit() {
            if let Err(error) = self.on_store_commit(commit) {
                let message = format!("a failover would lose the kept room of services: {error}");
                self.out
                    .publish("kept-room-not-stored", EventSubject::default(), message);
            }
        }
    }

    /// Returns whether the plan should be repeated.
    fn plan_once(&mut self) -> bool {
        let decisions = self.demand.plan_once(planning_view!(self));
        for victim in &decisions.victims {
            self.kill_victim(victim);
        }
        decisions.repeat
    }

    /// Preempts a task that the plan selected.
    fn kill_victim(&mut self, victim: &PreemptionVictim) {
        let PreemptionVictim {
            agent,
            framework,
            task,
            for_role,
            for_size,
        } = victim;
        // The plan relies on the resources currently offered on this agent.
        let is_on_agent = |offered: &AgentId, _: &Grant| offered == agent;
        for number in
            self.demand
                .ordinary_offers(self.out.now, &self.offers, is_on_agent, Duration::ZERO)
        {
            self.rescind_offer(number);
        }
        let reason =
            format!("preempted for role {for_role}, which needs {for_size} within its guarantee");
        let subject = EventSubject {
            agent: Some(agent),
            framework: Some(framework),
            task: Some(task),
        };
        self.out.publish(
            "task-preempted",
            subject,
            format!("task {task} is {reason}"),
        );
        self.kill_task(
            framework,
            task,
            PendingTaskKill {
                preemption_reason: Some(reason.into()),
                ..PendingTaskKill::default()
            },
        );
    }

    /// Offers the resources that the plan held for waiting tasks and that are now free, with one
    /// offer for each demand entry and agent.
    fn offer_ready_holds(&mut self, outgoing: &mut OfferBatches, selects: impl Fn(usize) -> bool) {
        let now = self.out.now;
        let cluster = ClusterTables::new(now, &self.agents, &self.frameworks);
        let (earmarked, obstructed) =
            self.demand
                .grant_ready_holds(cluster, &self.shares, &mut *self.allocator, selects);
        for (allocation, earmark) in earmarked {
            if let Some(number) = self.make_offer(allocation, true, outgoing) {
                self.demand
                    .on_offered(&self.offers, earmark, number, outgoing);
            }
        }
        for number in self.demand.end_offering(now, &self.offers, &obstructed) {
            self.rescind_offer(number);
        }
    }

    pub(in crate::internal::core) fn attach_first_report(&self, event: &mut scheduler::Event) {
        let roles = || configured_roles(&self.shares, self.store.teams(), &self.limits);
        demand::attach_first_report(event, &*self.allocator, roles);
    }

    pub(in crate::internal::core) fn report_plan(&mut self, outgoing: &mut OfferBatches) {
        let roles = || configured_roles(&self.shares, self.store.teams(), &self.limits);
        if self
            .demand
            .report_plan(planning_view!(self), roles, outgoing)
        {
            self.offers.request_round();
        }
    }

    pub(in crate::internal::core) fn sync_pools(
        &mut self,
        mut request: allot::SyncPoolsRequest,
    ) -> Result<allot::SyncPoolsResponse, MasterRequestError> {
        if self.demand.sync_pools(self.out.now, &mut request)? {
            self.offers.request_round();
        }
        for id in demand::agents_to_deactivate(self.tables(), &request) {
            self.on_command(MesosOperatorCommand::Deactivate(id))?;
        }
        for id in demand::agents_to_remove(self.tables(), &request) {
            let agent = id.to_string();
            self.operator_remove_agent(&allot::RemoveAgentRequest { agent })?;
        }
        Ok(self.demand.pools_response(self.planning_view()))
    }

    pub(in crate::internal::core) fn operator_set_preemption(
        &mut self,
        request: allot::SetPreemptionRequest,
    ) -> Result<allot::DemandView, MasterRequestError> {
        let (record, message) = self.demand.operator_set_preemption(request)?;
        self.out.persist(RegistryRecord::Preemption(record));
        self.out
            .publish("preemption-changed", EventSubject::default(), message);
        self.offers.request_round();
        Ok(self.demand.demand_view(self.planning_view()))
    }
}

fn configured_roles(
    shares: &RoleWeightsAndQuotas,
    teams: Vec<String>,
    limits: &allot::UsageLimits,
) -> ConfiguredRoles {
    let roles = shares.weights.keys().chain(shares.quotas.keys());
    let limited = limits.max_run_seconds.keys().filter(|role| *role != "*");
    let mut configured = ConfiguredRoles::default();
    configured.names = roles.map(ToString::to_string).chain(teams).collect();
    configured.names.extend(limited.cloned());
    configured.limits = Some(limits.clone());
    configured
}
