//! The pods as a workload of the SDK's scheduler.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_framework_sdk::groups::labels::FIREWALL_EXECUTOR_ID;
use allotment_framework_sdk::scheduling::{
    OfferScheduler, OfferSet, SchedulingEvent, VacateReply, VacateRequest, Waiting, Workload,
};
use allotment_framework_sdk::{AgentId, ExecutorEvent, Plan, Role, TaskId};
use allotment_routes::internal::publisher::is_for_routes;

use super::pod::PodRunState;
use super::{KubernetesCore, KubernetesSyncWork};

impl Workload for KubernetesCore {
    fn scheduler(&mut self) -> &mut OfferScheduler {
        &mut self.scheduler
    }

    fn waiting(&mut self, stale: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>> {
        self.demand(stale)
    }

    fn place(&mut self, offers: &mut OfferSet) {
        self.use_offers(offers);
    }

    fn tasks(&self) -> Vec<(TaskId, AgentId)> {
        let mut tasks = Vec::new();
        for state in self.pods.values() {
            if let PodRunState::Launched(agent) = &state.run {
                tasks.extend(state.live_tasks().map(|it| (it.clone(), agent.clone())));
            }
        }
        tasks
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        match event {
            SchedulingEvent::Subscribed(framework) => {
                self.set_framework(Some(framework));
                self.resume();
            }
            SchedulingEvent::Update(update) => self.on_update(update),
            SchedulingEvent::PlanChanged { previous, .. } => self.on_plan(&previous),
            SchedulingEvent::OfferLost(offer) => self.drop_offer(&offer),
            SchedulingEvent::AgentLost(_) => self.mark(KubernetesSyncWork::Nodes),
            SchedulingEvent::Executor {
                agent,
                executor,
                event: ExecutorEvent::Message(data),
                ..
            } if is_for_routes(agent.as_str(), executor.as_str()) => self.on_route_status(&data),
            SchedulingEvent::Executor {
                agent,
                executor,
                event: ExecutorEvent::Message(data),
                ..
            } if executor.as_str() == FIREWALL_EXECUTOR_ID => {
                self.on_firewall_answer(&agent, &data)
            }
            SchedulingEvent::Executor {
                executor,
                event: ExecutorEvent::Message(data),
                ..
            } => self.on_files_replaced(executor.as_str(), &data),
            _ => {}
        }
    }

    fn roles(&self) -> BTreeSet<Role> {
        let running = self.pods.values().filter_map(|state| state.role.as_ref());
        let roles = self.claims.roles().chain(self.replicas.roles());
        roles.chain(running).cloned().collect()
    }

    fn needs_offers(&self, role: &Role) -> bool {
        self.claims.wants_offers(role)
    }

    fn vacate(&mut self, request: &VacateRequest) -> VacateReply {
        if request.is_due {
            self.evict_from(&request.agent);
        }
        VacateReply::Accept
    }
}

impl KubernetesCore {
    fn on_plan(&mut self, previous: &Plan) {
        let plan = self.scheduler.plan().clone();
        if !Arc::ptr_eq(&previous.agents, &plan.agents) {
            self.mark(KubernetesSyncWork::Nodes);
            self.on_totals_changed();
        }
        if !Arc::ptr_eq(&previous.reasons, &plan.reasons) {
            self.report_reasons();
        }
        if previous.service_problems != plan.service_problems {
            self.on_service_problems(&previous.service_problems);
        }
    }
}
