//! The queue as a workload of the SDK's scheduler.
//!
//! Ordinary offers suit a queue best, because jobs of every size can fill them. The queue also
//! reports its idle jobs as demand, so that a large job gets an agent even when other frameworks'
//! small tasks take every core that becomes free.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Plan;
use allotment_framework_sdk::scheduling::{
    OfferScheduler, OfferSet, SchedulingEvent, SchedulingOptions, VacateReply, VacateRequest,
    Waiting, Workload,
};
use allotment_proto::pools;
use allotment_types::{AgentId, Role, TaskId, Timestamp};

use super::accounts::ClusterCapacity;
use super::eligibility::Eligibility;
use super::teams::AccountTeams;
use super::{QueueCore, QueueEffect};

/// Mesos' default. Matching an offer evaluates requirements, so it is repeated less often than in
/// other frameworks.
const REFUSE_FOR: Duration = Duration::from_secs(5);

pub(super) fn scheduler(role: Role) -> OfferScheduler {
    let mut options = SchedulingOptions::new(role);
    options.refuse_for = REFUSE_FOR;
    OfferScheduler::new(options)
}

impl Workload for QueueCore {
    fn scheduler(&mut self) -> &mut OfferScheduler {
        &mut self.scheduler
    }

    fn waiting(&mut self, stale: &BTreeSet<Role>) -> BTreeMap<Role, Vec<Waiting>> {
        // The scheduler does not know the roles that have reported nothing yet.
        let lines = self
            .lines_by_role(|role| stale.contains(role) || !self.reported_demand.contains_key(role));
        let mut waiting = BTreeMap::new();
        for (role, lines) in lines {
            let heads = self.heads_of(&lines);
            if heads.is_empty() {
                continue;
            }
            let (sizes, entries): (Vec<_>, Vec<_>) =
                self.demand_entries(&heads).into_iter().unzip();
            let reported = entries.iter().map(|it| it.key.clone()).zip(sizes);
            self.reported_demand
                .insert(role.clone(), reported.collect());
            waiting.insert(role, entries);
        }
        for role in stale.iter().filter(|role| !waiting.contains_key(role)) {
            self.reported_demand.remove(role);
        }
        waiting
    }

    fn place(&mut self, offers: &mut OfferSet) {
        self.on_offers(self.now, offers);
    }

    fn tasks(&self) -> Vec<(TaskId, AgentId)> {
        let tasks = self.tasks.iter().filter_map(|(task, key)| {
            let run = self.jobs.get(key)?.running()?.run_of_task(task)?;
            Some((task.clone(), run.agent.clone()))
        });
        tasks.collect()
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        match event {
            SchedulingEvent::Subscribed(framework) => self.on_subscribed(self.now, framework),
            SchedulingEvent::Update(update) => {
                self.launch_window.on_update();
                self.receive_update(self.now, update);
            }
            SchedulingEvent::PlanChanged { previous, .. } => self.on_plan(&previous),
            SchedulingEvent::AgentLost(agent) => self.on_agent_lost(self.now, &agent),
            SchedulingEvent::OfferLost(id) => self.gang_offers.offers.retain(|it| it.id != id),
            // The jobs of the rejected role use the queue's own role instead.
            SchedulingEvent::RoleRefused(_) => self.request_reschedule(),
            _ => {}
        }
    }

    /// No run is stopped early. A job that still runs when its agent becomes unavailable runs again
    /// elsewhere.
    fn vacate(&mut self, request: &VacateRequest) -> VacateReply {
        match self.free_at(&request.agent) {
            Some(at) if at <= request.window.start => VacateReply::Accept,
            Some(_) | None => VacateReply::Decline,
        }
    }
}

impl QueueCore {
    /// Sets how often all runs are reconciled.
    pub const fn set_reconcile_interval(&mut self, interval: Duration) {
        self.scheduler.set_reconcile_interval(interval);
    }

    /// Requests a new scheduling pass, because jobs that a limit blocked may now start.
    pub(super) fn request_reschedule(&mut self) {
        self.scheduler.all_demand_changed();
        self.scheduler.wake();
    }

    /// Sends the calls that result from this step to the master.
    pub(super) fn report_to_master(&mut self, now: Timestamp) {
        self.learn_teams();
        for account in self.idle.take_changed_accounts() {
            let role = self.role_of_account(account);
            self.scheduler.demand_changed(&role);
        }
        for call in self.finish_turn(now) {
            self.out.then.push(match call.into_parts() {
                (call, extras) if extras.is_empty() => QueueEffect::Call(call),
                (call, extras) => QueueEffect::CallWith(call, extras),
            });
        }
    }

    /// Applies a new plan. The resulting changes are reported in the step of the next input.
    fn on_plan(&mut self, previous: &Plan) {
        let plan = self.scheduler.plan().clone();
        if !Arc::ptr_eq(&previous.agents, &plan.agents) {
            self.follow_relays(previous, &plan);
            self.lifetimes.on_agents(self.now, &plan);
            self.eligibility = Eligibility::default();
            self.stated_layouts.on_agents_changed();
            let agents = plan
                .agents
                .values()
                .filter(|it| !pools::is_model(it.agent.as_str()));
            let capacity = ClusterCapacity::of(agents.map(|agent| &agent.resources));
            self.autoclusters.accounts.set_capacity(capacity, self.now);
        }
        if !Arc::ptr_eq(&previous.reasons, &plan.reasons) && self.update_stuck_lines() {
            self.scheduler.all_demand_changed();
        }
        self.advance_layouts(self.now);
        if previous.limits != plan.limits {
            let owners = &mut self.autoclusters.accounts.owners;
            owners.set_limits(Arc::clone(&plan.limits));
            self.request_reschedule();
        }
        if previous.configured_roles != plan.configured_roles {
            self.account_teams = AccountTeams::default();
            self.request_reschedule();
        }
    }
}
