//! Global apps: one instance on every agent that suits them.
//!
//! An agent is *vacant* if it suits the app and has no instance. The app has one waiting instance for
//! each, and may be placed only there. An instance stays on an agent that leaves the master's plan:
//! a drain kills it last, and an unreachable agent may return.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::api::{Offer, TaskState};
use allotment_framework_sdk::demand::AgentGroup;
use allotment_proto::pools;
use allotment_types::{AgentId, Timestamp};

use crate::core::app::AppDefinition;
use crate::core::constraint::{ConstraintFields, PeerInstances};
use crate::core::id::{AppId, AppVersion, InstanceId};
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::{ServicesCore, place};

/// An instance is forgotten once its agent has been unreachable for this long.
const UNREACHABLE_MAX: Duration = Duration::from_secs(900);
/// The record of an ended instance is kept for this long after its end if its agent is gone.
const ENDED_KEPT_FOR: Duration = Duration::from_secs(7 * 86_400);

/// How long the apps of other roles leave a new vacancy to a global app. The master learns of its
/// demand only after it has offered the agent to them.
const HEAD_START: Duration = Duration::from_secs(3);
/// Their refusal lasts this long, so that they get the rest of the agent soon.
pub(in crate::core) const HEAD_START_REFUSAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct GlobalPlacement {
    /// The agents of the plan as this version of the app sees them.
    agents: Option<(AppVersion, Arc<BTreeMap<AgentId, AgentFit>>)>,
    vacant: BTreeSet<AgentId>,
    head_start_until: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AgentFit {
    Suits,
    /// Its constraints or its region exclude the agent.
    Excluded,
    TooSmall,
    Leaving,
}

pub(super) fn is_unreachable(instance: &AppInstance) -> bool {
    (instance.task.as_ref()).is_some_and(|task| task.state == TaskState::TaskUnreachable)
}

impl ServicesCore {
    fn global_agents(&self, spec: &AppDefinition) -> Arc<BTreeMap<AgentId, AgentFit>> {
        let cached = self
            .policy_state(&spec.id)
            .and_then(|it| it.global.agents.as_ref());
        if let Some((_, agents)) = cached.filter(|(version, _)| *version == spec.version) {
            return Arc::clone(agents);
        }
        let (role, peers) = (self.role_of(spec), PeerInstances::default());
        let real =
            (self.scheduler.plan().agents.iter()).filter(|(id, _)| !pools::is_model(id.as_str()));
        let fits = real.map(|(id, agent)| {
            let fields = ConstraintFields::of(agent);
            let usable = agent
                .resources
                .filter(|_, lot| lot.is_open_to(&role) && lot.disk().is_none());
            let fit = if self.is_in_remote_region(spec, &fields)
                || !place::satisfies_constraints(spec, &fields, &peers)
            {
                AgentFit::Excluded
            } else if place::fits(spec, &usable, &fields, &peers).is_err() {
                AgentFit::TooSmall
            } else if self.scheduler.is_leaving(self.now, agent) {
                AgentFit::Leaving
            } else {
                AgentFit::Suits
            };
            (id.clone(), fit)
        });
        Arc::new(fits.collect())
    }

    /// Handles a change of the agents.
    pub(in crate::core) fn reconsider_global_apps(&mut self) {
        for (app, state) in self.apps.iter_mut() {
            if state.policy.global.agents.take().is_some() {
                self.dirty.insert(app.clone());
            }
        }
    }

    /// The only agents on which a global app's waiting instances may start.
    pub(in crate::core) fn vacant_agents(
        &self,
        spec: &AppDefinition,
    ) -> Option<&BTreeSet<AgentId>> {
        let state = self.policy_state(&spec.id).filter(|_| spec.is_global());
        state.map(|it| &it.global.vacant)
    }

    /// Whether a global app of another role is about to ask for this offer's agent.
    pub(in crate::core) fn has_head_start(&self, app: &AppId, offer: &Offer) -> bool {
        self.apps.get(app).is_some_and(|state| {
            let global = &state.policy.global;
            self.now < global.head_start_until
                && global.vacant.contains(&offer.agent)
                && self.role_of(&state.spec) != offer.role
        })
    }

    /// The vacant agents, as demand that gives each one instance.
    pub(in crate::core) fn vacancies_as_demand(
        &self,
        spec: &AppDefinition,
    ) -> Option<Arc<Vec<AgentGroup>>> {
        let groups = self.vacant_agents(spec)?.iter().map(|agent| AgentGroup {
            agents: vec![agent.clone()],
            capacity: Some(1),
            running: 0,
        });
        Some(Arc::new(groups.collect()))
    }

    /// Whether an agent that suits a global app has neither an instance nor an ended one.
    pub(super) fn has_vacancies(&self, spec: &AppDefinition) -> bool {
        spec.is_global()
            && !self
                .find_vacant(spec, &self.global_agents(spec), |_| true)
                .is_empty()
    }

    pub(in crate::core) fn fill_vacancy(&mut self, app: &AppId, agent: &AgentId) {
        if let Some(state) = self.policy_state_mut(app) {
            state.global.vacant.remove(agent);
        }
    }

    /// The suitable agents without an ended instance, and without one for which `is_counted` holds.
    fn find_vacant(
        &self,
        spec: &AppDefinition,
        agents: &BTreeMap<AgentId, AgentFit>,
        is_counted: impl Fn(&AppInstance) -> bool,
    ) -> BTreeSet<AgentId> {
        let counted = self.instances_of(&spec.id).filter(|it| is_counted(it));
        let occupied = counted.filter_map(|it| Some(it.task.as_ref()?.agent.as_str()));
        let ended = self.ended_of(spec).map(|ended| ended.agent.as_str());
        let taken: BTreeSet<&str> = occupied.chain(ended).collect();
        let is_vacant = |(id, fit): &(&AgentId, &AgentFit)| {
            **fit == AgentFit::Suits && !taken.contains(id.as_str())
        };
        agents
            .iter()
            .filter(is_vacant)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// The instances on excluded agents, on agents that are gone, and the second ones on an agent.
    fn misplaced(
        &self,
        spec: &AppDefinition,
        agents: &BTreeMap<AgentId, AgentFit>,
    ) -> Vec<InstanceId> {
        let (config, is_restarting) = (
            spec.version_info.last_config_change_at,
            self.is_restarting(&spec.id),
        );
        let mut active = Vec::from_iter(
            self.instances_of(&spec.id)
                .filter(|it| it.goal == InstanceGoal::Run),
        );
        active.sort_by_key(|it| (!it.is_ready(), it.config() != config));
        let mut seen = BTreeSet::new();
        let misplaced = active.into_iter().filter(|instance| {
            let Some(task) = &instance.task else {
                return false;
            };
            let is_outdated = instance.config() != config;
            let is_lost = (task.unreachable_since).is_some_and(|since| {
                (is_outdated && is_restarting) || since + UNREACHABLE_MAX <= self.now
            });
            // An update may start the new instance beside the old one.
            let is_second = !seen.insert((&task.agent, is_restarting && is_outdated));
            is_lost || is_second || agents.get(&task.agent) == Some(&AgentFit::Excluded)
        });
        misplaced.map(|it| it.id.clone()).collect()
    }

    pub(super) fn converge_global(&mut self, now: Timestamp, spec: &Arc<AppDefinition>) {
        let (app, agents) = (&spec.id, self.global_agents(spec));
        for id in self.misplaced(spec, &agents) {
            self.stop_instance(now, app, &id);
        }
        let tasks = self.instances_of(app).filter_map(|it| it.task.as_ref());
        if let Some(since) = tasks
            .filter_map(|task| task.unreachable_since)
            .min()
            .filter(|it| now < *it + UNREACHABLE_MAX)
        {
            self.wake_app_at(app, since + UNREACHABLE_MAX);
        }
        let is_known = |agent: &str| {
            agent
                .parse()
                .is_ok_and(|id: AgentId| agents.contains_key(&id))
        };
        self.forget_ended(app, |_, ended| {
            Timestamp::from_millis(ended.at.0) + ENDED_KEPT_FOR < now
                && !agents.is_empty()
                && !is_known(&ended.agent)
        });
        let serving = self
            .instances_of(app)
            .filter(|it| it.goal == InstanceGoal::Run && !is_unreachable(it));
        let mut wanted =
            BTreeSet::from_iter(serving.filter_map(|it| Some(it.task.as_ref()?.agent.clone())));
        wanted.extend(self.find_vacant(spec, &agents, is_unreachable));
        let count = u32::try_from(wanted.len() + self.ended_of(spec).count()).unwrap_or(u32::MAX);
        // 0 would mean that the app is suspended.
        if !self.held_apps.contains_key(app) {
            self.resize(app, count.max(1));
        }
        let pacing = self.current_pacing(spec);
        let n_allowed = match &pacing {
            Some(pacing) => self.pace(now, spec, pacing, wanted.len()),
            None if spec.is_scheduled() && self.current_run(app).is_none() => 0,
            None if spec.is_step() && !self.clear_way_for_step(now, spec) => 0,
            None => usize::MAX,
        };
        let (config, starts_first) = (
            spec.version_info.last_config_change_at,
            pacing.is_some_and(|it| it.starts_first),
        );
        let vacant = self.find_vacant(spec, &agents, |it| !starts_first || it.config() == config);
        self.set_waiting(now, spec, vacant.len().min(n_allowed));
        if let Some(state) = self.policy_state_mut(app) {
            let is_new = !vacant.is_subset(&state.global.vacant);
            let agents = Some((spec.version, agents));
            (state.global.agents, state.global.vacant) = (agents, vacant);
            if is_new {
                state.global.head_start_until = now + HEAD_START;
                self.scheduler.wake();
            }
        }
    }

    /// The lines in `allot why` about a global app's agents.
    pub(super) fn explain_global(&self, spec: &AppDefinition) -> Vec<String> {
        let Some(vacant) = self.vacant_agents(spec) else {
            return Vec::new();
        };
        let agents = self.global_agents(spec);
        let count = |wanted| agents.values().filter(|fit| **fit == wanted).count();
        let mut line = format!(
            "it runs on every agent that suits it: {} of {}",
            count(AgentFit::Suits),
            agents.len()
        );
        for (fit, cause) in [
            (AgentFit::Excluded, "do not meet its constraints"),
            (AgentFit::TooSmall, "are too small or lack its ports"),
            (AgentFit::Leaving, "are about to leave"),
        ] {
            if count(fit) > 0 {
                line += &format!("; {} {cause}", count(fit));
            }
        }
        let hosts = vacant
            .iter()
            .filter_map(|id| self.scheduler.plan().agents.get(id));
        let hosts = Vec::from_iter(hosts.map(|agent| agent.hostname.as_str()).take(5));
        let missing = (!hosts.is_empty()).then(|| {
            format!(
                "{} agents have no instance yet: {}",
                vacant.len(),
                hosts.join(", ")
            )
        });
        [line].into_iter().chain(missing).collect()
    }
}
