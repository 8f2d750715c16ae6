//! The master's response to [`crate::demand`]: agents, earmarked offers, and reasons for waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub use allotment_proto::allot::WaitReason;
pub use allotment_proto::allot::service_problems::Problem;
use allotment_proto::limits::UsageLimits;
use allotment_proto::plan::{PlanReport, PlanVersion, V1_ENTRIES_MAX};
use allotment_proto::scheduler;
use allotment_types::{AgentId, FrameworkId, OfferId, Role, TaskId};

use crate::{Offer, wire};

/// The master's latest plan. Cheap to clone.
///
/// Read it from [`crate::Scheduler::plan`] before you handle [`crate::Event::Subscribed`] or
/// [`crate::Event::Offers`]. Once you have stated demand, a change without offers is announced by
/// an empty `Offers` event.
#[derive(Debug, Clone, PartialEq, Default)]
#[non_exhaustive]
pub struct Plan {
    /// False when the master, or its allocation module, makes no earmarked offers.
    pub is_supported: bool,
    /// With [`crate::demand::Demands::watch_agents`]: the agents that take tasks, each described as
    /// an offer of all it has. These offers cannot be accepted. A change makes a new `Arc`.
    ///
    /// It also has a model of each pool's agents ([`allotment_proto::pools::is_model`]). A pool
    /// grows for a constrained task only if [`crate::demand::Shape::eligible`] names its model.
    pub agents: Arc<BTreeMap<AgentId, Arc<Offer>>>,
    /// The roles that have a weight, a quota or a longest run time.
    pub configured_roles: Arc<BTreeSet<Role>>,
    /// The operator's limits. The master applies those on run times to each task that you launch.
    pub limits: Arc<UsageLimits>,
    /// The entries that cannot start now.
    pub reasons: Arc<Vec<WaitReason>>,
    /// The problems with the services of [`crate::Call::declare`]. A change makes a new `Arc`.
    pub service_problems: Arc<Vec<Problem>>,
    /// The [movable](crate::scheduling::TaskBuilder::movable) tasks that should end, each with the
    /// cause. A change makes a new `Arc`.
    pub yield_requests: Arc<BTreeMap<TaskId, WaitReason>>,
    earmarks: Arc<BTreeMap<String, String>>,
    /// The newest version of the protocol that the master has used.
    pub(crate) version: PlanVersion,
    entries_max: u32,
}

impl Plan {
    /// The most entries that this master accepts for one role.
    pub fn entries_max(&self) -> usize {
        V1_ENTRIES_MAX.max(self.entries_max as usize)
    }

    /// The offer's earmark: the key of the demand entry that the master made the offer for.
    pub fn earmark(&self, offer: &OfferId) -> Option<&str> {
        self.earmarks.get(offer.as_str()).map(String::as_str)
    }

    /// Why the entry with this key cannot start now.
    pub fn reason(&self, key: &str) -> Option<&WaitReason> {
        self.reasons.iter().find(|reason| reason.key == key)
    }

    /// Applies an event's update, and returns an error message for each malformed part.
    pub(crate) fn apply(
        &mut self,
        framework: &FrameworkId,
        event: &mut scheduler::Event,
    ) -> Vec<String> {
        if let Some(all) = event
            .plan
            .as_mut()
            .and_then(|it| it.service_problems.take())
        {
            self.service_problems = Arc::new(all.problems);
        }
        let (update, version) = match PlanReport::take(event) {
            Ok(found) => found.unwrap_or_default(),
            Err(error) => return vec![format!("the master's plan cannot be decoded: {error}")],
        };
        if update.entries_max > 0 {
            (self.version, self.entries_max) = (version, update.entries_max);
        }
        let mut problems = Vec::new();
        if !update.earmarks.is_empty() {
            Arc::make_mut(&mut self.earmarks).extend(update.earmarks);
        }
        for id in update
            .removed_agents
            .iter()
            .filter_map(|id| AgentId::parse(id).ok())
        {
            Arc::make_mut(&mut self.agents).remove(&id);
        }
        for mut agent in update.agents {
            let role = agent
                .allocation_info
                .as_ref()
                .and_then(|info| Role::parse(info.role()).ok());
            match wire::offer(framework, role.as_slice(), &mut agent) {
                Ok(agent) => drop(
                    Arc::make_mut(&mut self.agents).insert(agent.agent.clone(), Arc::new(agent)),
                ),
                Err(problem) => problems.push(problem.to_string()),
            }
        }
        if let Some(roles) = update.configured_roles {
            self.limits = Arc::new(roles.limits.unwrap_or_default());
            self.configured_roles = Arc::new(
                roles
                    .names
                    .iter()
                    .filter_map(|name| Role::parse(name).ok())
                    .collect(),
            );
        }
        if let Some(waits) = update.waits {
            let requests = (waits.yield_requests.into_iter())
                .filter_map(|request| Some((TaskId::parse(&request.task_id).ok()?, request.into())))
                .collect();
            if *self.yield_requests != requests {
                self.yield_requests = Arc::new(requests);
            }
            self.reasons = Arc::new(waits.reasons);
        }
        problems
    }

    /// Removes the earmark of an offer that was answered or rescinded.
    pub(crate) fn forget(&mut self, offer: &OfferId) {
        if self.earmark(offer).is_some() {
            Arc::make_mut(&mut self.earmarks).remove(offer.as_str());
        }
    }
}

/// The plan as a session and its `Scheduler` share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedPlan(Arc<Mutex<Plan>>);

impl SharedPlan {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Plan> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
