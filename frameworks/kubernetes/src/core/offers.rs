//! The pods' shares in the offers that are held briefly for kube-scheduler, and the launches on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::scheduling::{OfferSet, OpenOffer, Workload as _};
use allotment_framework_sdk::security::teams;
use allotment_framework_sdk::{
    AgentId, Offer, OfferId, Operation, ResourceName, Resources, Timestamp, carve,
};

use super::claims::with_id;
use super::pod::PodUid;
use super::queue::{PodQueueEntry, PodSchedulingStep};
use super::{KubernetesCore, KubernetesSyncWork};

/// How long an offer that a pod could use is held. Binding a claim takes the scheduler a second.
const HOLD: Duration = Duration::from_secs(3);
/// How long it is held for pods that the scheduler has yet to ask about.
const HOLD_FOR_EXPECTED: Duration = Duration::from_millis(200);
/// How long a pod that is ready to launch waits for the others in its offer.
const BATCH_WAIT: Duration = Duration::from_millis(100);
/// How long a filter call waits for the previous pod's bind call. Otherwise both could be sent to
/// the last room on a node.
const CHOICE_WAIT: Duration = Duration::from_millis(100);

/// The part of an offer that is set aside for one pod.
#[derive(Debug)]
struct PodOfferShare {
    /// The resources that its tasks and executor hold.
    held: Resources,
    /// The volumes among those that must be created first.
    new_volumes: Resources,
    /// The resources that it takes from the offer.
    consumed: Resources,
}

/// An offer that pods may use, and their shares in it.
#[derive(Debug)]
struct PodHeldOffer {
    offer: Arc<Offer>,
    earmark: Option<String>,
    free: Resources,
    shares: BTreeMap<PodUid, PodOfferShare>,
    /// Since when one of those pods is ready to launch.
    ready_since: Option<Timestamp>,
}

#[derive(Debug, Default)]
pub(super) struct PodOffers {
    held: BTreeMap<OfferId, PodHeldOffer>,
    /// The latest pod that passed the filter, and when.
    last_passed: Option<(PodUid, Timestamp)>,
}

impl KubernetesCore {
    /// Serves the waiting pods. Also without offers, their filter calls need an answer.
    pub(super) fn match_offers(&mut self) {
        if self.offers.held.is_empty() && !self.scheduler.has_offers_to_place(self.now) {
            self.use_offers(&mut OfferSet::default());
        } else {
            self.place_offers(self.now);
        }
    }

    /// Forgets an offer. The pods that had a share in it need another.
    pub(super) fn drop_offer(&mut self, id: &OfferId) {
        let shares = self.offers.held.get(id).map(|held| held.shares.keys());
        for uid in shares.into_iter().flatten().cloned().collect::<Vec<_>>() {
            self.release(&uid);
            self.mark(KubernetesSyncWork::Pod(uid));
        }
        self.offers.held.remove(id);
    }

    /// Returns a pod's share to its offer.
    pub(super) fn release(&mut self, uid: &PodUid) {
        let offer = self.ticket(uid).and_then(|ticket| ticket.offer.take());
        if let Some(held) = offer.and_then(|id| self.offers.held.get_mut(&id))
            && let Some(share) = held.shares.remove(uid)
        {
            held.free.add(&share.consumed);
            self.claims.set_creating(&share.new_volumes, None);
            self.mark(KubernetesSyncWork::Offers);
        }
    }

    /// Takes what one pod of an entry needs out of `free`.
    fn share(
        &self,
        entry: &PodQueueEntry,
        offer: &Offer,
        free: &mut Resources,
    ) -> Option<PodOfferShare> {
        let mut rest = free.clone();
        let mut consumed = carve(&mut rest, &entry.needs)?;
        let (mut held, mut new_volumes) = (consumed.clone(), Resources::EMPTY);
        for disk in &entry.disks {
            let mut volume = with_id(&offer.resources, &disk.id);
            if volume.is_empty() {
                let plain = Resources::EMPTY.with_scalar(ResourceName::DISK, disk.size);
                if !rest.contains(&plain) || !self.may_create(&offer.agent, &disk.id) {
                    return None;
                }
                rest.subtract(&plain);
                consumed.add(&plain);
                // Shared, because Kubernetes lets several pods on one node use a claim.
                let reserved = plain.reserved(&offer.role, None);
                let private = reserved.as_volume(&disk.id, &disk.id, None);
                volume = private.relotted(|lot| lot.with(|info| info.shared = true));
                new_volumes.add(&volume);
            }
            held.add(&volume);
        }
        *free = rest;
        Some(PodOfferShare {
            held,
            new_volumes,
            consumed,
        })
    }

    /// The offers that an entry may use, its earmarked ones first.
    fn usable(&self, key: &str, entry: &PodQueueEntry) -> Vec<&PodHeldOffer> {
        let mut usable: Vec<&PodHeldOffer> = (self.offers.held.values())
            .filter(|held| {
                held.offer.role == entry.role && entry.eligible.contains(&held.offer.agent)
            })
            .filter(|held| held.earmark.as_ref().is_none_or(|earmark| earmark == key))
            .collect();
        usable.sort_by_key(|held| held.earmark.is_none());
        usable
    }

    /// Sets resources on an agent aside for a pod.
    fn set_aside(&mut self, uid: &PodUid, key: &str, agent: &AgentId) -> Option<()> {
        let entry = self.queue.entries.get(key)?;
        let mut agent_offers = self
            .usable(key, entry)
            .into_iter()
            .filter(|it| it.offer.agent == *agent);
        let (id, share) = agent_offers.find_map(|held| {
            let share = self.share(entry, &held.offer, &mut held.free.clone())?;
            Some((held.offer.id.clone(), share))
        })?;
        self.claims.set_creating(&share.new_volumes, Some(self.now));
        self.ticket(uid)?.offer = Some(id.clone());
        let held = self.offers.held.get_mut(&id)?;
        held.free.subtract(&share.consumed);
        held.shares.insert(uid.clone(), share);
        Some(())
    }

    /// Matches waiting pods with the held offers, launches what is ready and lets go of the rest.
    pub(super) fn use_offers(&mut self, offers: &mut OfferSet) {
        for offer in offers.iter_mut() {
            let is_new = !self.offers.held.contains_key(&offer.id);
            if is_new && !self.destroy_released(offer) && !offer.is_leaving() {
                let held = PodHeldOffer {
                    offer: offer.offer(),
                    earmark: offer.earmark().map(str::to_owned),
                    free: offer.resources.clone(),
                    shares: BTreeMap::new(),
                    ready_since: None,
                };
                self.offers.held.insert(offer.id.clone(), held);
            }
        }
        let keys: Vec<String> = self
            .queue
            .in_order()
            .into_iter()
            .map(|(key, _)| key.clone())
            .collect();
        let mut useful = BTreeSet::new();
        for key in keys {
            self.serve_entry(&key, &mut useful);
        }
        let expected: BTreeSet<_> = self.queue.expected.values().cloned().collect();
        for offer in offers.iter_mut() {
            let id = offer.id.clone();
            let Some(held) = self.offers.held.get_mut(&id) else {
                continue;
            };
            let is_ready =
                |uid: &&PodUid| self.pods.get(*uid).is_some_and(|it| it.prepared.is_some());
            let n_ready = held.shares.keys().filter(is_ready).count();
            // Kept room on a node that kube-scheduler is about to see as ready again.
            let entry = (held.earmark.as_ref()).and_then(|key| self.queue.entries.get(key));
            let is_early = entry.is_some_and(|it| !it.eligible.contains(&held.offer.agent));
            let is_useful = is_early || useful.contains(&id) || !held.shares.is_empty();
            let until = match (n_ready, is_useful) {
                (0, true) => offer.received() + HOLD,
                (0, false) if expected.contains(&held.offer.role) => {
                    offer.received() + HOLD_FOR_EXPECTED
                }
                _ if n_ready == held.shares.len() => self.now,
                _ => *held.ready_since.get_or_insert(self.now) + BATCH_WAIT,
            };
            if self.now < until {
                offer.hold_until(until);
                continue;
            }
            if is_useful {
                offer.refuse_for(Duration::ZERO);
            }
            self.launch(offer);
        }
    }

    fn serve_entry(&mut self, key: &str, useful: &mut BTreeSet<OfferId>) {
        let Some(entry) = self.queue.entries.get(key) else {
            return;
        };
        let steps = entry.pods.iter().filter_map(|(_, uid)| {
            let ticket = self
                .pods
                .get(uid)?
                .ticket
                .as_ref()
                .filter(|it| it.offer.is_none())?;
            Some((uid, &ticket.step))
        });
        let has_offers = !self.usable(key, entry).is_empty();
        let is_parked = steps
            .clone()
            .any(|(_, step)| matches!(step, PodSchedulingStep::Parked(_)));
        let is_hopeless = is_parked || self.lacks_room(key);
        let steps = steps
            .filter(|(_, step)| has_offers || matches!(step, PodSchedulingStep::Filtering { .. }));
        let mut steps: Vec<(PodUid, PodSchedulingStep)> = steps
            .map(|(uid, step)| (uid.clone(), step.clone()))
            .collect();
        steps.retain(|(uid, step)| !self.serve_placed(uid, key, step));
        let (mut room, nodes) = self.room(key, steps.len(), useful);
        let count = |is_it: fn(&PodSchedulingStep) -> bool| {
            steps.iter().filter(|(_, step)| is_it(step)).count()
        };
        room = room.saturating_sub(count(|step| matches!(step, PodSchedulingStep::Passed(_))));
        let mut n_woken = count(|step| matches!(step, PodSchedulingStep::Woken(_)));
        for (uid, step) in &steps {
            match step {
                PodSchedulingStep::Filtering { request: id, .. } if room > 0 => {
                    room -= 1;
                    if let Some(until) = self.awaited_choice() {
                        self.schedule(until, KubernetesSyncWork::Offers);
                        continue;
                    }
                    self.offers.last_passed = Some((uid.clone(), self.now));
                    self.pass(uid, *id, nodes.clone());
                }
                PodSchedulingStep::Filtering { .. } => self.refuse_or_wait(uid, is_hopeless),
                _ => {}
            }
        }
        for (uid, step) in &steps {
            if matches!(step, PodSchedulingStep::Parked(_)) && n_woken < room {
                n_woken += 1;
                self.wake(uid);
            }
        }
    }

    /// Until when filter calls wait, if the previous pod has no room set aside yet.
    fn awaited_choice(&self) -> Option<Timestamp> {
        let (uid, at) = self.offers.last_passed.as_ref()?;
        let ticket = self.pods.get(uid)?.ticket.as_ref()?;
        let is_open = matches!(
            ticket.step,
            PodSchedulingStep::Passed(_) | PodSchedulingStep::Binding { .. }
        );
        Some(*at + CHOICE_WAIT)
            .filter(|until| is_open && ticket.offer.is_none() && self.now < *until)
    }

    /// Looks for room for a pod whose node is chosen. Returns whether it is such a pod.
    fn serve_placed(&mut self, uid: &PodUid, key: &str, step: &PodSchedulingStep) -> bool {
        let node = match step {
            PodSchedulingStep::Binding { node, .. } => Some(node.as_str()),
            PodSchedulingStep::Bound => self.pods.get(uid).and_then(|it| it.node.as_deref()),
            _ => return false,
        };
        if let Some(agent) = node.and_then(|node| self.nodes.agent(node)).cloned()
            && self.set_aside(uid, key, &agent).is_some()
            && let PodSchedulingStep::Binding { node, .. } = step
        {
            self.write_binding(uid, node);
            // A filter call of an earlier entry may have waited for this.
            self.mark(KubernetesSyncWork::Offers);
        }
        true
    }

    /// Whether a pod with this key runs on an agent, or is about to.
    fn expects_peer(&self, key: &str, agent: &AgentId) -> bool {
        let has_key = |uid: &PodUid| {
            (self.pods.get(uid)).is_some_and(|it| it.demand_key.as_deref() == Some(key))
        };
        let mut of_agent = self
            .offers
            .held
            .values()
            .filter(|it| it.offer.agent == *agent);
        self.replicas.has_peer(key, agent)
            || of_agent
                .any(|it| it.earmark.as_deref() == Some(key) || it.shares.keys().any(has_key))
    }

    /// How many pods of an entry fit the offers, as far as it matters, and on which nodes.
    fn room(
        &self,
        key: &str,
        wanted: usize,
        useful: &mut BTreeSet<OfferId>,
    ) -> (usize, Vec<String>) {
        let (mut room, mut nodes) = (0, BTreeSet::new());
        let Some(entry) = self.queue.entries.get(key).filter(|_| wanted > 0) else {
            return (0, Vec::new());
        };
        let awaits_spreading = self.awaits_spreading(key, entry);
        for held in self.usable(key, entry) {
            let n_allowed = if awaits_spreading && held.earmark.is_none() {
                usize::from(!self.expects_peer(key, &held.offer.agent))
            } else {
                wanted.saturating_sub(room).max(1)
            };
            let mut free = held.free.clone();
            let fitting = std::iter::from_fn(|| self.share(entry, &held.offer, &mut free));
            let n = fitting.take(n_allowed).count();
            if let Some(name) = self.nodes.name(&held.offer.agent).filter(|_| n > 0) {
                room += n;
                nodes.insert(name.to_owned());
                useful.insert(held.offer.id.clone());
            }
        }
        (room, nodes.into_iter().collect())
    }

    /// Launches the pods of an offer that are ready, and lets go of it. The others get another.
    fn launch(&mut self, offer: &mut OpenOffer) {
        let Some(held) = self.offers.held.get_mut(&offer.id) else {
            return;
        };
        let mut launched = Vec::new();
        let account = (self.settings.is_secured).then(|| teams::account(offer.role.as_str()));
        for uid in held.shares.keys().cloned().collect::<Vec<_>>() {
            let state = self.pods.get_mut(&uid).filter(|_| !offer.is_full());
            let Some((group, state)) = state.and_then(|it| Some((it.prepared.take()?, it))) else {
                continue;
            };
            let Some(share) = held.shares.remove(&uid) else {
                continue;
            };
            if !share.new_volumes.is_empty() {
                let disk = super::claims::reserved_for(&share.new_volumes);
                offer.operate(Operation::Reserve(disk));
                offer.operate(Operation::Create(share.new_volumes));
            }
            offer.grow_call(group.len);
            state.on_launch(&group);
            let launch = group.launch(share.held, account.as_deref(), offer.extras());
            offer.operate(launch);
            launched.push(uid);
        }
        self.drop_offer(&offer.id);
        self.protect(&offer.agent, &launched);
        for uid in launched {
            self.on_launched(&uid, offer.agent.clone());
        }
    }
}
