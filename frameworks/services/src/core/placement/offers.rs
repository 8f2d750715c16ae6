//! Assigns instances to offers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::scheduling::{OfferSet, Ranking};
use allotment_types::{AgentId, Name, OfferId, Resources, Role, Timestamp};

use crate::core::Core;
use crate::core::app::App;
use crate::core::authorize::Accounts;
use crate::core::constraint::{Peers, Place};
use crate::core::health::CheckState;
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::{Goal, Task};
use crate::core::place::{self, Reason, Room};
use crate::core::pod::Part;
use crate::core::record::LAUNCH_STORED_MAX;
use crate::core::spread::Spread;

/// The maximum number of launches per round, which keeps a round short. More offers follow.
const LAUNCHES_MAX: usize = 2000;
/// The maximum total size of one round's tasks in bytes, because they are copied when they are
/// sent.
const TURN_LEN_MAX: usize = 32 * 1024 * 1024;

/// The state of an agent according to its latest offer.
#[derive(Debug)]
pub(in crate::core) struct Known {
    pub(in crate::core) place: Place,
    /// The resources that this framework did not use.
    pub(in crate::core) left: Resources,
    is_leaving: bool,
    pub(in crate::core) at: Timestamp,
    pub(in crate::core) offer: OfferId,
}

/// How many instances of one app each agent has.
type PerAgent = BTreeMap<AgentId, usize>;

impl Core {
    pub(in crate::core) fn on_offers(&mut self, now: Timestamp, offers: &mut OfferSet) {
        let mut rooms: Vec<Room> = offers.iter_mut().map(Room::new).collect();
        for room in &rooms {
            // Until the end of this round, `agents` has only the agents without a current offer.
            self.agents.remove(&room.offer.agent);
            // The demand was stated before the agent's lead time began.
            if room.offer.is_leaving() && room.earmark().is_some() {
                self.app_demands.clear();
            }
        }
        // Round robin over apps, so that a large app does not keep a small one waiting.
        let mut turns: VecDeque<(AppId, Vec<InstanceId>)> = self.launchable(now);
        let (mut launches, mut len) = (0, 0);
        let mut starved = Vec::new();
        let mut counts: BTreeMap<AppId, PerAgent> = BTreeMap::new();
        while let Some((app, mut ids)) = turns.pop_front() {
            let Some(id) = ids.pop() else {
                continue;
            };
            let goes_on =
                launches < LAUNCHES_MAX && len < TURN_LEN_MAX && self.stored < LAUNCH_STORED_MAX;
            let Some(more) = goes_on
                .then(|| {
                    let per_agent = counts
                        .entry(app.clone())
                        .or_insert_with(|| self.per_agent(&app));
                    self.place_one(now, &app, &id, &mut rooms, per_agent)
                })
                .flatten()
            else {
                if goes_on && self.may_overtake(&app, &id, &mut ids) {
                    turns.push_back((app.clone(), ids));
                }
                starved.push(app);
                continue;
            };
            launches += 1;
            len += more;
            turns.push_back((app, ids));
        }
        // A placement may have made other instances eligible (GROUP_BY moves on to the next value).
        let constrained = |app: &AppId| {
            let state = self.apps.get(app);
            state.is_some_and(|state| !state.spec.constraints.is_empty())
        };
        if launches >= LAUNCHES_MAX
            || len >= TURN_LEN_MAX
            || (launches > 0 && starved.iter().any(constrained))
        {
            self.scheduler.wake();
        }
        self.clear_out(&mut rooms);
        for room in &rooms {
            let known = Known {
                place: room.place.clone(),
                left: room.left.clone(),
                is_leaving: room.offer.is_leaving(),
                at: now,
                offer: room.offer.id.clone(),
            };
            self.agents.insert(room.offer.agent.clone(), known);
        }
    }

    /// The instances that could be launched now, by app.
    fn launchable(&self, now: Timestamp) -> VecDeque<(AppId, Vec<InstanceId>)> {
        self.apps
            .iter()
            .filter(|(_, state)| state.funnel.since.is_some() && state.asks_tag.is_none())
            .filter(|(_, state)| state.backoff.until(now).is_none())
            .map(|(app, _)| {
                let waiting = self.fleet(app).filter(|i| i.task.is_none());
                (app.clone(), waiting.map(|i| i.id.clone()).collect())
            })
            .collect()
    }

    fn per_agent(&self, app: &AppId) -> PerAgent {
        let mut per_agent = PerAgent::new();
        for task in self
            .fleet(app)
            .filter(|i| i.goal == Goal::Run)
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
        rooms: &mut [Room],
        per_agent: &mut PerAgent,
    ) -> Option<usize> {
        let spec = self.current(app)?;
        let (mut chosen, mut verdicts, mut waits_for_others) = (None, Vec::new(), false);
        // If offers can be evaluated independently, most need not be evaluated at all.
        if spec.constraints.is_empty() && !spec.is_resident() {
            let (role, peers) = (self.role_of(&spec), Peers::default());
            chosen = best(&spec, rooms, per_agent, |_, room| {
                self.fits(&spec, &role, room, &peers).is_ok()
            });
        }
        if chosen.is_none() {
            (verdicts, waits_for_others) = self.judge(now, &spec, self.peers(&spec), rooms);
            if spec.is_resident() {
                self.find_home(now, &spec, id, rooms, &mut verdicts);
            }
            chosen = best(&spec, rooms, per_agent, |i, _| {
                verdicts.get(i) == Some(&Ok(()))
            });
        }
        let Some(room) = chosen.and_then(|i| rooms.get_mut(i)) else {
            // A fitting offer was skipped because its ACCEPT is full, or to spread the app.
            if verdicts.contains(&Ok(())) {
                self.scheduler.wake();
            }
            if waits_for_others {
                let next = self.revivals.next(now);
                self.revive_at = Some(self.revive_at.map_or(next, |at| at.min(next)));
            }
            if let Some(state) = self.apps.get_mut(app) {
                for (room, verdict) in rooms.iter().zip(verdicts) {
                    if let Err(reason) = verdict
                        && (room.earmark().is_none() || room.is_for(&spec))
                    {
                        state.funnel.on_offer(now, &room.offer.agent, Some(reason));
                    }
                }
            }
            return None;
        };
        if let Some(state) = self.apps.get_mut(app) {
            state.funnel.on_offer(now, &room.offer.agent, None);
        }
        *per_agent.entry(room.offer.agent.clone()).or_insert(0) += 1;
        let before = room.offer.call_len();
        self.launch(now, &spec, id, room);
        Some(room.offer.call_len() - before)
    }

    /// The instances of an app that constrain where another may go. Those that are about to be
    /// replaced do not (MARATHON-8771).
    pub(in crate::core) fn peers(&self, spec: &App) -> Peers<'_> {
        if spec.constraints.is_empty() {
            return Peers::default();
        }
        let kept = self.kept_config(spec);
        let stays = self
            .fleet(&spec.id)
            .filter(|i| i.goal == Goal::Run && !i.is_inactive() && !self.is_outgoing(i, kept));
        Peers {
            places: stays
                .filter_map(|i| Some(&i.task.as_ref()?.place))
                .collect(),
            spread: Spread::default(),
        }
    }

    /// Checks one more instance against one offer, regardless of the other offers.
    fn fits(&self, spec: &App, role: &Role, room: &Room, peers: &Peers<'_>) -> Result<(), Reason> {
        if room.offer.role != *role || (room.earmark().is_some() && !room.is_for(spec)) {
            return Err(Reason::UnfulfilledRole);
        }
        if self.is_abroad(spec, &room.place) {
            return Err(Reason::UnfulfilledConstraint);
        }
        place::fits(spec, &room.left, &room.place, peers)?;
        if room.offer.is_leaving() {
            return Err(Reason::AgentMaintenance);
        }
        Ok(())
    }

    /// Checks one more instance against each offer. Also returns whether the only obstacle is an
    /// agent without a current offer that would spread the app more evenly.
    fn judge(
        &self,
        now: Timestamp,
        spec: &App,
        mut peers: Peers<'_>,
        rooms: &[Room],
    ) -> (Vec<Result<(), Reason>>, bool) {
        let role = self.role_of(spec);
        let fits = |room: &Room| self.fits(spec, &role, room, &peers);
        let mut verdicts: Vec<Result<(), Reason>> = rooms.iter().map(fits).collect();
        choose_for_all(spec, &peers, rooms, &mut verdicts);
        let could = rooms.iter().zip(&verdicts).filter(|(_, v)| v.is_ok());
        let mut rivals: Vec<&Place> = could.map(|(room, _)| &room.place).collect();
        if rivals.is_empty() || !spec.constraints.iter().any(|c| c.is_spread()) {
            return (verdicts, false);
        }
        // With an earmark, the master has already compared all agents.
        let is_planned = rooms.iter().any(|room| room.is_for(spec));
        let early = !is_planned && self.revivals.horizon(now).is_none();
        if !is_planned {
            rivals.extend(self.rivals_elsewhere(now, spec, &peers));
        }
        peers.spread = Spread::new(&spec.constraints, &peers.places, rivals, early);
        for (room, verdict) in rooms.iter().zip(&mut verdicts) {
            if verdict.is_ok() && !place::suits(spec, &room.place, &peers) {
                *verdict = Err(Reason::UnfulfilledConstraint);
            }
        }
        let nowhere = verdicts.iter().all(Result::is_err);
        (verdicts, nowhere)
    }

    /// The agents without a current offer that could take one more instance, as far as is known.
    fn rivals_elsewhere(
        &self,
        now: Timestamp,
        spec: &App,
        peers: &Peers<'_>,
    ) -> impl Iterator<Item = &Place> {
        let early = self.revivals.horizon(now).is_none();
        let could = self.agents.iter().filter(move |(agent, known)| {
            let fits = if self.revivals.is_fresh(now, known.at) {
                place::fits(spec, &known.left, &known.place, peers).is_ok()
            } else {
                early && place::suits(spec, &known.place, peers)
            };
            fits && !self.is_abroad(spec, &known.place)
                && !known.is_leaving
                && self.scheduler.vacating(agent).is_none()
        });
        could.map(|(_, known)| &known.place)
    }

    fn launch(&mut self, now: Timestamp, spec: &Arc<App>, id: &InstanceId, room: &mut Room) {
        let volumes = self.take_home(spec, id, room);
        let enforces_role = self.enforces_role(&spec.id);
        let accounts = match self.settings.is_secured {
            true if enforces_role => Accounts::Team,
            false if self.settings.user == "root" => Accounts::Root,
            true | false => Accounts::Named,
        };
        let ports = place::choose_ports(
            spec,
            &place::accepted(spec, &room.left).ports(),
            &mut self.random,
        );
        let traffic = self.new_traffic(spec, &ports);
        let domain = crate::core::names::domain(&self.settings.name);
        let give_up_at = Some(now + self.settings.launch_timeout);
        let Some(instance) = self.instance_mut(&spec.id, id) else {
            return;
        };
        let parts = Part::all_of(spec, instance, now);
        let first = parts.first().map(|part| part.id.clone());
        let Some(task_id) = first.or_else(|| instance.id.task(instance.incarnation)) else {
            return;
        };
        let host = room.offer.hostname.clone();
        instance.app = Arc::clone(spec);
        instance.task = Some(Task {
            id: task_id,
            parts,
            found: None,
            agent: room.offer.agent.clone(),
            host: host.clone(),
            // The URL of a relayed agent has the master's address.
            address: host_of(&room.offer.agent_url)
                .filter(|_| room.place.get(allotment_proto::pools::RELAY).is_none())
                .unwrap_or_else(|| host.clone()),
            place: constrained_place(spec, &room.place),
            ports,
            own_addresses: Vec::new(),
            waits_for: None,
            state: TaskState::TaskStaging,
            staged_at: now,
            started_at: None,
            heard: false,
            give_up_at,
            kill_again_at: None,
            unreachable_since: None,
            inactive: false,
            health: vec![CheckState::default(); spec.health_checks.len()],
            readiness: vec![CheckState::default(); spec.readiness_checks.len()],
            traffic,
        });
        room.launch(instance, &volumes, enforces_role, accounts, &domain);
        self.counters.launched += 1;
        self.save_instance(&spec.id, id);
        self.dirty.insert(spec.id.clone());
    }

    pub(in crate::core) fn forget_agent(&mut self, agent: &AgentId) {
        self.agents.remove(agent);
        self.save_absence(agent);
        for state in self.apps.values_mut() {
            state.funnel.forget(agent);
        }
    }
}

/// The first fitting offer among those whose agents have the fewest instances of the app. Agents
/// with GPUs are kept for apps that need them, as long as there are others.
fn best(
    spec: &App,
    rooms: &[Room],
    per_agent: &PerAgent,
    fits: impl Fn(usize, &Room) -> bool,
) -> Option<usize> {
    let mut best = None;
    // Earmarked offers come first. More of them follow for the instances that these do not hold.
    let has_earmark = rooms
        .iter()
        .map_while(|room| room.earmark())
        .any(|app| app == spec.id.as_str());
    for (i, room) in rooms
        .iter()
        .enumerate()
        .filter(|(_, room)| !room.offer.is_full())
    {
        let wastes_gpus = spec.gpus == 0 && !room.left.scalar(&Name::GPUS).is_zero();
        let n_peers = per_agent.get(&room.offer.agent).copied().unwrap_or(0);
        let score = Ranking::Spread.score(room.offer, n_peers);
        let rank = (!room.is_for(spec), wastes_gpus, score);
        if has_earmark && rank.0 && n_peers > 0 {
            continue;
        }
        if best.is_none_or(|(lowest, _)| rank < lowest) && fits(i, room) {
            if matches!(rank, (_, false, 0)) {
                return Some(i);
            }
            best = Some((rank, i));
        }
    }
    best.map(|(_, i)| i)
}

/// If the first instance chooses a value for all, picks the value with the most capacity. On
/// another, the remaining instances might wait forever.
fn choose_for_all(
    spec: &App,
    peers: &Peers<'_>,
    rooms: &[Room],
    verdicts: &mut [Result<(), Reason>],
) {
    for constraint in spec.constraints.iter().filter(|c| c.is_chosen_by_first()) {
        let field = &constraint.field;
        if peers.places.iter().any(|place| place.get(field).is_some()) {
            continue;
        }
        let mut capacities: BTreeMap<&str, u64> = BTreeMap::new();
        for (room, _) in rooms.iter().zip(&*verdicts).filter(|(_, v)| v.is_ok()) {
            let capacity = capacities.entry(room.place.get(field).unwrap_or_default());
            let capacity = capacity.or_insert(0);
            *capacity = capacity.saturating_add(place::capacity(spec, &room.left));
        }
        let wanted = u64::from(spec.instances);
        let best = capacities.into_iter().max_by_key(|(_, n)| (*n).min(wanted));
        let best = best.map(|(value, _)| value);
        for (room, verdict) in rooms.iter().zip(&mut *verdicts) {
            if verdict.is_ok() && room.place.get(field) != best {
                *verdict = Err(Reason::UnfulfilledConstraint);
            }
        }
    }
}

/// Keeps only the fields that this app's constraints use, plus region and zone.
fn constrained_place(spec: &App, place: &Place) -> Place {
    place
        .only(spec.constraints.iter().map(|c| c.field.as_str()))
        .and_domain_of(place)
}

/// The host of `http://host:port`.
fn host_of(url: &str) -> Option<String> {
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
        assert_eq!(host_of("http://10.0.0.7:5051").as_deref(), Some("10.0.0.7"));
        assert_eq!(host_of("http://[::1]:5051").as_deref(), Some("::1"));
        assert_eq!(host_of(""), None);
    }
}
