//! Assigns instances to offers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::scheduling::OfferSet;
use allotment_types::{AgentId, OfferId, ResourceName, Resources, Role, Timestamp};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::constraint::{ConstraintFields, PeerInstances};
use crate::core::data;
use crate::core::health::CheckState;
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::{InstanceGoal, InstanceTask};
use crate::core::launch::InstanceParts;
use crate::core::locations::DataPlacement;
use crate::core::place::{self, CandidateOffer, OfferDeclineReason};
use crate::core::pod::PodContainerTask;
use crate::core::policies::HEAD_START_REFUSAL;
use crate::core::record::LAUNCH_STORED_MAX;
use crate::core::spread::Spread;

/// The maximum number of launches per round, which keeps a round short. More offers follow.
const LAUNCHES_MAX: usize = 2000;
/// The maximum total size of one round's tasks in bytes, because they are copied when they are
/// sent.
const ROUND_LEN_MAX: usize = 32 * 1024 * 1024;
/// How many equally good offers are compared by packing cost, for an app without GPUs. Comparing
/// all would make a round quadratic.
const PACKING_CHOICES_MAX: usize = 16;

/// The state of an agent according to its latest offer.
#[derive(Debug)]
pub(in crate::core) struct LastAgentOffer {
    pub(in crate::core) fields: ConstraintFields,
    /// The resources that this framework did not use.
    pub(in crate::core) unused: Resources,
    is_leaving: bool,
    pub(in crate::core) at: Timestamp,
    pub(in crate::core) offer: OfferId,
}

/// How many instances of one app each agent has.
type PerAgent = BTreeMap<AgentId, usize>;

impl ServicesCore {
    /// Runs one round: places waiting instances on these offers, one app at a time in rotation, and
    /// destroys abandoned volumes.
    pub(in crate::core) fn on_offers(&mut self, now: Timestamp, offers: &mut OfferSet) {
        // A new agent's first offer comes with the plan that names it.
        let is_global = |app: &&AppId| self.apps.get(*app).is_some_and(|it| it.spec.is_global());
        for app in Vec::from_iter(self.dirty.iter().filter(is_global).cloned()) {
            self.converge(now, &app);
        }
        let mut candidates: Vec<CandidateOffer> =
            offers.iter_mut().map(CandidateOffer::new).collect();
        for candidate in &candidates {
            // Until the end of this round, `agents` has only the agents without a current offer.
            self.agents.remove(&candidate.offer.agent);
            // The demand was stated before the agent's lead time began.
            if candidate.offer.is_leaving() && candidate.earmark().is_some() {
                self.app_demands.clear();
            }
        }
        // Round robin over apps, so that a large app does not keep a small one waiting.
        let mut turns: VecDeque<(AppId, Vec<InstanceId>)> = self.launchable(now);
        // Global apps come first, because they can use no other agent.
        let is_global =
            |core: &Self, app: &AppId| core.apps.get(app).is_some_and(|it| it.spec.is_global());
        turns
            .make_contiguous()
            .sort_by_key(|(app, _)| !is_global(self, app));
        self.left_to_global_apps.clear();
        let global_apps = turns.iter().take_while(|(app, _)| is_global(self, app));
        for (app, _) in Vec::from_iter(global_apps) {
            for candidate in &mut candidates {
                if self.has_head_start(app, candidate.offer) {
                    candidate.offer.refuse_for(HEAD_START_REFUSAL);
                    self.left_to_global_apps.insert(candidate.offer.id.clone());
                }
            }
        }
        let (mut launches, mut len) = (0, 0);
        let mut starved = Vec::new();
        let mut counts: BTreeMap<AppId, PerAgent> = BTreeMap::new();
        while let Some((app, mut ids)) = turns.pop_front() {
            let Some(id) = ids.pop() else {
                continue;
            };
            let can_launch_more = launches < LAUNCHES_MAX
                && len < ROUND_LEN_MAX
                && self.stored_len < LAUNCH_STORED_MAX;
            let Some(task_len) = can_launch_more
                .then(|| {
                    let per_agent = counts
                        .entry(app.clone())
                        .or_insert_with(|| self.per_agent(&app));
                    self.place_one(now, &app, &id, &mut candidates, per_agent)
                })
                .flatten()
            else {
                if can_launch_more && self.may_overtake(&app, &id, &mut ids) {
                    turns.push_back((app.clone(), ids));
                }
                starved.push(app);
                continue;
            };
            launches += 1;
            len += task_len;
            match is_global(self, &app) {
                true => turns.push_front((app, ids)),
                false => turns.push_back((app, ids)),
            }
        }
        // A placement may have made other instances eligible (GROUP_BY moves on to the next value).
        let constrained = |app: &AppId| {
            let state = self.apps.get(app);
            state.is_some_and(|state| !state.spec.constraints.is_empty())
        };
        if launches >= LAUNCHES_MAX
            || len >= ROUND_LEN_MAX
            || (launches > 0 && starved.iter().any(constrained))
        {
            self.scheduler.wake();
        }
        self.destroy_abandoned_volumes(&mut candidates);
        for candidate in &candidates {
            let last_offer = LastAgentOffer {
                fields: candidate.agent_fields.clone(),
                unused: candidate.remaining.clone(),
                is_leaving: candidate.offer.is_leaving(),
                at: now,
                offer: candidate.offer.id.clone(),
            };
            self.agents
                .insert(candidate.offer.agent.clone(), last_offer);
        }
    }

    /// The instances that could be launched now, by app.
    fn launchable(&self, now: Timestamp) -> VecDeque<(AppId, Vec<InstanceId>)> {
        self.apps_wanting_offers()
            .filter(|state| state.backoff.until(now).is_none())
            .map(|state| {
                let app = &state.spec.id;
                let waiting = self.instances_of(app).filter(|i| i.task.is_none());
                (app.clone(), waiting.map(|i| i.id.clone()).collect())
            })
            .collect()
    }

    fn per_agent(&self, app: &AppId) -> PerAgent {
        let mut per_agent = PerAgent::new();
        for task in self
            .instances_of(app)
            .filter(|i| i.goal == InstanceGoal::Run)
            .filter_map(|i| i.task.as_ref())
        {
            *per_agent.entry(task.agent.clone()).or_insert(0) += 1;
        }
        per_agent
    }

    /// Places one instance on the fitting offer whose agent has the fewest instances of its app.
    /// Returns the task's size in bytes, or `None` if nothing fits.
    fn place_one(
        &mut self,
        now: Timestamp,
        app: &AppId,
        id: &InstanceId,
        candidates: &mut [CandidateOffer],
        per_agent: &mut PerAgent,
    ) -> Option<usize> {
        let spec = self.current_definition(app)?;
        let (mut chosen, mut verdicts, mut waits_for_others) = (None, Vec::new(), false);
        // The master spreads instances that had to wait. Whichever agent has room first would
        // otherwise get them all.
        let awaits_spreading =
            self.is_spread_by_master(&spec) && self.scheduler.wait_reason(app.as_str()).is_some();
        let is_crowding = |candidate: &CandidateOffer| {
            awaits_spreading
                && candidate.earmark().is_none()
                && per_agent.contains_key(&candidate.offer.agent)
        };
        // Persistent volumes already decide the agent, unless a named one has left them.
        let instance = self.instances.get(app).and_then(|all| all.get(id));
        let location = instance.and_then(|it| it.volume_location.as_ref());
        let placement = match self.data_placement(&spec) {
            _ if location.is_some_and(|it| self.lacks_named_volumes(&spec, &it.agent)) => {
                let (sources, locations) = (spec.local_data(), Vec::new());
                DataPlacement::Only { sources, locations }
            }
            DataPlacement::Only { .. } if location.is_some() && spec.is_resident() => {
                DataPlacement::Anywhere
            }
            placement => placement,
        };
        // If offers can be evaluated independently, most need not be evaluated at all.
        if spec.constraints.is_empty() && !spec.is_resident() {
            let (role, peers) = (self.role_of(&spec), PeerInstances::default());
            chosen = best_offer(&spec, candidates, per_agent, |_, candidate| {
                !is_crowding(candidate)
                    && self
                        .fits(&spec, &role, candidate, (&peers, &placement))
                        .is_ok()
            });
        }
        if chosen.is_none() {
            (verdicts, waits_for_others) = self.evaluate_offers(now, &spec, &placement, candidates);
            for (candidate, verdict) in candidates.iter().zip(&mut verdicts) {
                if verdict.is_ok() && is_crowding(candidate) {
                    *verdict = Err(OfferDeclineReason::UnfulfilledConstraint);
                    waits_for_others = true;
                }
            }
            if spec.is_resident() {
                self.restrict_to_volume_offer(now, &spec, id, candidates, &mut verdicts);
            }
            chosen = best_offer(&spec, candidates, per_agent, |i, _| {
                verdicts.get(i) == Some(&Ok(()))
            });
        }
        let Some(candidate) = chosen.and_then(|i| candidates.get_mut(i)) else {
            // A fitting offer was skipped because its ACCEPT is full, or to spread the app.
            if verdicts.contains(&Ok(())) {
                self.scheduler.wake();
            }
            if waits_for_others {
                let next = self.revivals.next(now);
                self.revive_at = Some(self.revive_at.map_or(next, |at| at.min(next)));
            }
            if let Some(state) = self.apps.get_mut(app) {
                for (candidate, verdict) in candidates.iter().zip(verdicts) {
                    if let Err(reason) = verdict
                        && (candidate.earmark().is_none() || candidate.is_for(&spec))
                    {
                        state
                            .offer_stats
                            .on_offer(now, &candidate.offer.agent, Some(reason));
                    }
                }
            }
            return None;
        };
        if let Some(state) = self.apps.get_mut(app) {
            state
                .offer_stats
                .on_offer(now, &candidate.offer.agent, None);
        }
        *per_agent.entry(candidate.offer.agent.clone()).or_insert(0) += 1;
        let before = candidate.offer.call_len();
        self.launch(now, &spec, id, candidate);
        Some(candidate.offer.call_len() - before)
    }

    /// The instances of an app that constrain where another may go. Those that are about to be
    /// replaced do not (MARATHON-8771).
    pub(in crate::core) fn peers(&self, spec: &AppDefinition) -> PeerInstances<'_> {
        if spec.constraints.is_empty() || spec.is_global() {
            return PeerInstances::default();
        }
        let restart_config = self.restart_config(spec);
        let stays = self.instances_of(&spec.id).filter(|i| {
            i.goal == InstanceGoal::Run && !i.is_inactive() && !self.is_outgoing(i, restart_config)
        });
        PeerInstances {
            agent_fields: stays
                .filter_map(|i| Some(&i.task.as_ref()?.agent_fields))
                .collect(),
            spread: Spread::default(),
        }
    }

    /// Checks one more instance against one offer, regardless of the other offers.
    fn fits(
        &self,
        spec: &AppDefinition,
        role: &Role,
        candidate: &CandidateOffer,
        (peers, placement): (&PeerInstances<'_>, &DataPlacement),
    ) -> Result<(), OfferDeclineReason> {
        let is_for_others = (candidate.earmark().is_some() && !candidate.is_for(spec))
            || self.left_to_global_apps.contains(&candidate.offer.id);
        if candidate.offer.role != *role || (is_for_others && !spec.is_global()) {
            return Err(OfferDeclineReason::UnfulfilledRole);
        }
        let targets = self
            .vacant_agents(spec)
            .or_else(|| self.move_targets(&spec.id));
        if self.is_in_remote_region(spec, &candidate.agent_fields)
            || targets.is_some_and(|targets| !targets.contains(&candidate.offer.agent))
            || !placement.allows(candidate.offer.agent.as_str(), &candidate.agent_fields)
        {
            return Err(OfferDeclineReason::UnfulfilledConstraint);
        }
        place::fits(spec, &candidate.remaining, &candidate.agent_fields, peers)?;
        if !spec.gpus.is_zero() && !candidate.offer.has_gpus(spec.gpus) {
            return Err(OfferDeclineReason::InsufficientGpus);
        }
        if candidate.offer.is_leaving() {
            return Err(OfferDeclineReason::AgentMaintenance);
        }
        Ok(())
    }

    /// Checks one more instance against each offer. Also returns whether the only obstacle is an
    /// agent without a current offer that would spread the app more evenly.
    fn evaluate_offers(
        &self,
        now: Timestamp,
        spec: &AppDefinition,
        placement: &DataPlacement,
        candidates: &[CandidateOffer],
    ) -> (Vec<Result<(), OfferDeclineReason>>, bool) {
        let (role, mut peers) = (self.role_of(spec), self.peers(spec));
        let fits =
            |candidate: &CandidateOffer| self.fits(spec, &role, candidate, (&peers, placement));
        let mut verdicts: Vec<Result<(), OfferDeclineReason>> =
            candidates.iter().map(fits).collect();
        restrict_to_highest_capacity(spec, &peers, candidates, &mut verdicts);
        let fitting = candidates.iter().zip(&verdicts).filter(|(_, v)| v.is_ok());
        let mut competing_agents: Vec<&ConstraintFields> = fitting
            .map(|(candidate, _)| &candidate.agent_fields)
            .collect();
        // The locations of the data were spread when they were chosen.
        if competing_agents.is_empty()
            || placement.is_restricted()
            || !spec.constraints.iter().any(|c| c.is_spread())
        {
            return (verdicts, false);
        }
        // With an earmark, the master has already compared all agents.
        let is_planned = candidates.iter().any(|candidate| candidate.is_for(spec));
        let is_too_early = !is_planned && self.revivals.horizon(now).is_none();
        if !is_planned {
            competing_agents.extend(self.candidates_without_offer(now, spec, &peers));
        }
        peers.spread = Spread::new(
            &spec.constraints,
            &peers.agent_fields,
            competing_agents,
            is_too_early,
        );
        for (candidate, verdict) in candidates.iter().zip(&mut verdicts) {
            if verdict.is_ok()
                && !place::satisfies_constraints(spec, &candidate.agent_fields, &peers)
            {
                *verdict = Err(OfferDeclineReason::UnfulfilledConstraint);
            }
        }
        let is_all_rejected = verdicts.iter().all(Result::is_err);
        (verdicts, is_all_rejected)
    }

    /// The agents without a current offer that could take one more instance, as far as is known.
    fn candidates_without_offer(
        &self,
        now: Timestamp,
        spec: &AppDefinition,
        peers: &PeerInstances<'_>,
    ) -> impl Iterator<Item = &ConstraintFields> {
        let is_too_early = self.revivals.horizon(now).is_none();
        let fitting = self.agents.iter().filter(move |(agent, last_offer)| {
            let fits = if self.revivals.is_fresh(now, last_offer.at) {
                place::fits(spec, &last_offer.unused, &last_offer.fields, peers).is_ok()
            } else {
                is_too_early && place::satisfies_constraints(spec, &last_offer.fields, peers)
            };
            fits && !self.is_in_remote_region(spec, &last_offer.fields)
                && !last_offer.is_leaving
                && self.scheduler.vacating(agent).is_none()
        });
        fitting.map(|(_, last_offer)| &last_offer.fields)
    }

    /// Creates the task of an instance, adds its launch to the offer, and persists the instance.
    fn launch(
        &mut self,
        now: Timestamp,
        spec: &Arc<AppDefinition>,
        id: &InstanceId,
        candidate: &mut CandidateOffer,
    ) {
        let volumes = self.take_volumes(spec, id, candidate);
        let slot = self.take_slot(spec, id, (&candidate.offer.agent, &candidate.agent_fields));
        let adoptions = self.adoptions_on(spec, &candidate.offer.agent);
        let paths_with_data = self.paths_with_data(spec, &candidate.offer.hostname);
        let enforces_role = self.enforces_role(&spec.id);
        let accounts = self.host_account_policy(enforces_role);
        let ports = place::choose_ports(
            spec,
            &place::accepted_resources(spec, &candidate.remaining).ports(),
            &mut self.random,
        );
        // The ingress must know a canary, or a task with its own port, before it is ready.
        self.apps_to_publish.insert(spec.id.clone());
        let traffic = self.new_traffic(spec, &ports);
        let domain = crate::core::names::domain(&self.settings.name);
        let give_up_at = Some(now + self.settings.launch_timeout);
        let Some(instance) = self.instance_mut(&spec.id, id) else {
            return;
        };
        let containers = PodContainerTask::for_instance(spec, instance, now);
        let first = containers.first().map(|part| part.id.clone());
        let Some(task_id) = first.or_else(|| instance.id.task(instance.incarnation)) else {
            return;
        };
        let host = candidate.offer.hostname.clone();
        instance.app = Arc::clone(spec);
        instance.task = Some(InstanceTask {
            id: task_id,
            containers,
            check_result: None,
            agent: candidate.offer.agent.clone(),
            host: host.clone(),
            // The URL of a relayed agent has the master's address.
            address: url_host(&candidate.offer.agent_url)
                .filter(|_| {
                    candidate
                        .agent_fields
                        .get(allotment_proto::pools::RELAY)
                        .is_none()
                })
                .unwrap_or_else(|| host.clone()),
            agent_fields: constrained_fields(spec, &candidate.agent_fields),
            ports,
            own_addresses: Vec::new(),
            starting_message: None,
            state: TaskState::TaskStaging,
            staged_at: now,
            started_at: None,
            has_update: false,
            give_up_at,
            kill_again_at: None,
            unreachable_since: None,
            inactive: false,
            is_overdue: false,
            health: vec![CheckState::default(); spec.health_checks.len()],
            readiness: vec![CheckState::default(); spec.readiness_checks.len()],
            traffic,
            secret_versions: BTreeMap::new(),
        });
        let own = InstanceParts {
            volumes,
            adoptions,
            paths_with_data,
            slot,
        };
        candidate.launch(instance, &own, enforces_role, accounts, &domain);
        self.counters.launched += 1;
        self.fill_vacancy(&spec.id, &candidate.offer.agent);
        self.save_instance(&spec.id, id);
        self.dirty.insert(spec.id.clone());
    }

    pub(in crate::core) fn forget_agent(&mut self, agent: &AgentId) {
        self.agents.remove(agent);
        self.save_maintenance_window(agent);
        for state in self.apps.values_mut() {
            state.offer_stats.forget(agent);
        }
    }
}

/// The fitting offer that packs best, among those whose agents have the fewest instances of the
/// app. Of those, agents with GPUs are kept for apps that need them.
fn best_offer(
    spec: &AppDefinition,
    candidates: &[CandidateOffer],
    per_agent: &PerAgent,
    fits: impl Fn(usize, &CandidateOffer) -> bool,
) -> Option<usize> {
    let (request, mut n_ideal) = (spec.scalars(), 0);
    let mut best: Option<((bool, usize, bool), _, usize)> = None;
    // Earmarked offers come first. More of them follow for the instances that these do not hold.
    let has_earmark = candidates
        .iter()
        .map_while(|candidate| candidate.earmark())
        .any(|app| app == spec.id.as_str());
    for (i, candidate) in candidates
        .iter()
        .enumerate()
        .filter(|(_, candidate)| !candidate.offer.is_full())
    {
        let wastes_gpus =
            spec.gpus.is_zero() && !candidate.remaining.scalar(&ResourceName::GPUS).is_zero();
        let n_peers = per_agent.get(&candidate.offer.agent).copied().unwrap_or(0);
        let rank = (!candidate.is_for(spec), n_peers, wastes_gpus);
        if has_earmark && rank.0 && n_peers > 0 {
            continue;
        }
        if best.is_some_and(|(lowest, _, _)| rank > lowest) || !fits(i, candidate) {
            continue;
        }
        let choice = (rank, candidate.offer.packing_cost(&request), i);
        best = Some(best.map_or(choice, |best| choice.min(best)));
        n_ideal += usize::from(n_peers == 0 && !wastes_gpus);
        if n_ideal >= PACKING_CHOICES_MAX && spec.gpus.is_zero() {
            break;
        }
    }
    best.map(|(_, _, i)| i)
}

/// Handles constraints under which the first instance fixes a field's value for all others.
///
/// Only offers with the value that has the most capacity stay acceptable. With another value, the
/// remaining instances might wait forever.
fn restrict_to_highest_capacity(
    spec: &AppDefinition,
    peers: &PeerInstances<'_>,
    candidates: &[CandidateOffer],
    verdicts: &mut [Result<(), OfferDeclineReason>],
) {
    for constraint in spec.constraints.iter().filter(|c| c.is_chosen_by_first()) {
        let field = &constraint.field;
        if peers
            .agent_fields
            .iter()
            .any(|agent_fields| agent_fields.get(field).is_some())
        {
            continue;
        }
        let mut capacities: BTreeMap<&str, u64> = BTreeMap::new();
        for (candidate, _) in candidates.iter().zip(&*verdicts).filter(|(_, v)| v.is_ok()) {
            let capacity = capacities.entry(candidate.agent_fields.get(field).unwrap_or_default());
            let capacity = capacity.or_insert(0);
            *capacity = capacity.saturating_add(place::capacity(spec, &candidate.remaining));
        }
        let wanted = u64::from(spec.instances);
        let best = capacities.into_iter().max_by_key(|(_, n)| (*n).min(wanted));
        let best = best.map(|(value, _)| value);
        for (candidate, verdict) in candidates.iter().zip(&mut *verdicts) {
            if verdict.is_ok() && candidate.agent_fields.get(field) != best {
                *verdict = Err(OfferDeclineReason::UnfulfilledConstraint);
            }
        }
    }
}

/// Keeps only the fields that this app's constraints use, plus region and zone.
fn constrained_fields(spec: &AppDefinition, agent_fields: &ConstraintFields) -> ConstraintFields {
    let constrained = spec.constraints.iter().map(|c| c.field.as_str());
    agent_fields
        .only(constrained.chain(spec.has_volumes().then_some(data::SHARED_PATHS)))
        .and_domain_of(agent_fields)
}

/// The host of `http://host:port`.
fn url_host(url: &str) -> Option<String> {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let rest = rest.split('/').next()?;
    let (host, _) = rest.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then(|| host.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_read_from_an_agents_url() {
        assert_eq!(
            url_host("http://10.0.0.7:5051").as_deref(),
            Some("10.0.0.7")
        );
        assert_eq!(url_host("http://[::1]:5051").as_deref(), Some("::1"));
        assert_eq!(url_host(""), None);
    }
}
