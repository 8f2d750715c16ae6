//! The instances as a workload of the SDK's scheduler.
//!
//! Instances on an agent that is being vacated are replaced elsewhere first (`converge`). The
//! master's request stays open until the last task is gone, so the operator sees "accepted" only
//! when it is true.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::ExecutorEvent;
use allotment_framework_sdk::scheduling::{
    OfferScheduler, OfferSet, SchedulingCall, SchedulingEvent, SchedulingOptions, VacateReply,
    VacateRequest, Waiting, Workload,
};
use allotment_routes::internal::publisher::is_for_routes;
use allotment_types::{AgentId, Role, TaskId, Timestamp};
use serde_json::json;

use crate::core::instance::InstanceTask;
use crate::core::{MasterConnectionState, ServicesCore, ServicesEffect, ServicesSettings};

/// How far the master's clock may be ahead of ours. A drain starts at the master's current time.
const CLOCK_SKEW: Duration = Duration::from_secs(10);

pub(in crate::core) fn scheduler(settings: &ServicesSettings) -> OfferScheduler {
    let mut options = SchedulingOptions::new(settings.role.clone());
    options.refuse_for = settings.decline_for;
    options.leave_ahead = settings.leave_ahead;
    options.launch_silence = settings.launch_timeout / 10;
    options.reconcile_interval = settings.reconcile_interval;
    options.protect_unlabelled = true;
    OfferScheduler::new(options)
}

impl Workload for ServicesCore {
    fn scheduler(&mut self) -> &mut OfferScheduler {
        &mut self.scheduler
    }

    fn waiting(&mut self, _: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>> {
        self.demand(self.now)
    }

    fn place(&mut self, offers: &mut OfferSet) {
        self.on_offers(self.now, offers);
    }

    fn tasks(&self) -> Vec<(TaskId, AgentId)> {
        let live = self.launched_tasks().flat_map(InstanceTask::live);
        (live.filter_map(|(task, agent)| Some((task, agent?)))).collect()
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        match event {
            SchedulingEvent::Subscribed(framework) => self.on_subscribed(self.now, framework),
            SchedulingEvent::Disconnected(reason) => {
                self.connection = MasterConnectionState::Disconnected { reason };
                self.publisher.on_disconnected();
                self.publish_event("scheduler_disconnected_event", Vec::new(), json!({}));
            }
            SchedulingEvent::Update(update) => self.on_update(self.now, &update),
            SchedulingEvent::PlanChanged { previous, .. }
                if !Arc::ptr_eq(&previous.agents, &self.scheduler.plan().agents) =>
            {
                self.app_demands.clear();
                self.find_restricted_agents();
                self.recheck_balances();
                self.reconsider_global_apps();
                self.record_all_locations();
            }
            SchedulingEvent::AgentLost(agent) => self.forget_agent(&agent),
            SchedulingEvent::VacatingChanged(agent) => self.on_vacating_change(&agent),
            SchedulingEvent::Executor {
                agent,
                executor,
                event: ExecutorEvent::Message(data),
                ..
            } if is_for_routes(agent.as_str(), executor.as_str()) => self.on_route_status(&data),
            SchedulingEvent::Executor {
                agent,
                executor,
                event,
                ..
            } => self.publish_executor_message(&agent, &executor, &event),
            _ => {}
        }
    }

    fn roles(&self) -> BTreeSet<Role> {
        self.roles.clone()
    }

    fn needs_offers(&self, _: &Role) -> bool {
        self.cleanup_offers_until.is_some()
    }

    fn vacate(&mut self, _: &VacateRequest) -> VacateReply {
        self.may_have_vacated = true;
        VacateReply::Later
    }
}

impl ServicesCore {
    fn launched_tasks(&self) -> impl Iterator<Item = &InstanceTask> {
        let instances = self.instances.values().flat_map(BTreeMap::values);
        instances.filter_map(|instance| instance.task.as_ref())
    }

    /// Whether the agent is being drained, or its maintenance window has begun.
    pub(in crate::core) fn is_draining(&self, agent: &AgentId) -> bool {
        let window = self.scheduler.vacating(agent);
        window.is_some_and(|window| window.start <= self.now + CLOCK_SKEW)
    }

    /// Reports the current demand and the vacated agents to the master.
    pub(in crate::core) fn report_to_master(&mut self, now: Timestamp) {
        self.scheduler.all_demand_changed();
        if self.connection == MasterConnectionState::Connected && self.needs_cleanup_offers(now) {
            (self.roles.iter()).for_each(|role| self.scheduler.demand_changed(role));
        }
        if self.scheduler.has_vacate_requests() && std::mem::take(&mut self.may_have_vacated) {
            let instances = self.instances.values().flat_map(BTreeMap::values);
            let tasks = instances.filter_map(|it| it.task.as_ref().filter(|_| !it.app.is_global()));
            let occupied: BTreeSet<_> = tasks.map(|it| it.agent.clone()).collect();
            for agent in self.scheduler.confirm_vacated(|it| !occupied.contains(it)) {
                self.app_demands.clear();
                self.save_maintenance_window(&agent);
            }
        }
        let calls = self.finish_turn(now);
        self.emit(calls);
        if !self.scheduler.wants_offers() {
            self.revive_at = None;
        }
    }

    pub(in crate::core) fn emit(&mut self, calls: Vec<SchedulingCall>) {
        for call in calls {
            if let SchedulingCall::Revive { was_suppressed, .. } = call {
                self.revivals.on_revive(self.now, was_suppressed);
            }
            self.out.then.push(match call.into_parts() {
                (call, extras) if extras.is_empty() => ServicesEffect::Call(call),
                (call, extras) => ServicesEffect::CallWith(call, extras),
            });
        }
    }
}
