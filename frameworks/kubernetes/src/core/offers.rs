//! Offers that are held briefly for the scheduler, and the launches on them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::security::teams;
use allotment_framework_sdk::{
    AgentId, Call, Extras, Name, Offer, OfferId, Operation, Resources, Timestamp, Unavailability,
    carve,
};

use super::claims::with_id;
use super::pod::Uid;
use super::queue::{Entry, Step};
use super::{Core, Effect, Work};

/// How long an offer that a pod could use is held. Binding a claim takes the scheduler a second.
const HOLD: Duration = Duration::from_secs(3);
/// How long it is held for pods that the scheduler has yet to ask about.
const HOLD_FOR_EXPECTED: Duration = Duration::from_millis(200);
/// How long a pod that is ready to launch waits for the others in its offer.
const BATCH_WAIT: Duration = Duration::from_millis(100);
/// How long an offer that fits no waiting pod is refused. A new pod ends that.
const REFUSE_FOR: Duration = Duration::from_secs(1);
/// How long before a maintenance window its agent is left.
const LEAVE_AHEAD: Duration = Duration::from_secs(180);
/// Roughly the most bytes in one call. Further pods get another offer.
const ACCEPT_LEN_MAX: usize = 4 << 20;

/// The part of an offer that is set aside for one pod.
#[derive(Debug)]
struct Share {
    /// What its tasks and executor hold.
    held: Resources,
    /// The volumes among those that must be created first.
    new_volumes: Resources,
    /// What it takes from the offer.
    taken: Resources,
}

#[derive(Debug)]
struct Held {
    offer: Offer,
    earmark: Option<String>,
    since: Timestamp,
    free: Resources,
    shares: BTreeMap<Uid, Share>,
    /// Since when one of those pods is ready to launch.
    ready_since: Option<Timestamp>,
}

#[derive(Debug, Default)]
pub(super) struct Offers {
    held: BTreeMap<OfferId, Held>,
    /// Declined after the next statement, so that the master does not offer them again at once.
    unwanted: Vec<(OfferId, Duration)>,
}

impl Core {
    pub(super) fn on_offers(&mut self, offers: Vec<Offer>) {
        for offer in offers {
            let is_leaving = offer.unavailability.is_some_and(|away| self.is_near(away));
            if self.destroy_released(&offer) {
                continue;
            }
            if is_leaving || !self.has_listed {
                self.offers.unwanted.push((offer.id, REFUSE_FOR));
                continue;
            }
            let held = Held {
                earmark: self.plan.earmark(&offer.id).map(str::to_owned),
                since: self.now,
                free: offer.resources.clone(),
                shares: BTreeMap::new(),
                ready_since: None,
                offer,
            };
            self.offers.held.insert(held.offer.id.clone(), held);
        }
        self.mark(Work::Offers);
    }

    pub(super) fn is_near(&self, away: Unavailability) -> bool {
        away.start <= self.now + LEAVE_AHEAD
            && away
                .duration
                .is_none_or(|lasts| self.now < away.start + lasts)
    }

    /// Forgets an offer. The pods that had a share in it need another.
    pub(super) fn drop_offer(&mut self, id: &OfferId) -> Option<Offer> {
        let uids: Vec<Uid> = self.offers.held.get(id)?.shares.keys().cloned().collect();
        for uid in uids {
            self.release(&uid);
            self.mark(Work::Pod(uid));
        }
        self.offers.held.remove(id).map(|held| held.offer)
    }

    pub(super) fn drop_offers(&mut self) {
        self.offers.unwanted.clear();
        for id in self.offers.held.keys().cloned().collect::<Vec<_>>() {
            self.drop_offer(&id);
        }
    }

    /// Returns a pod's share to its offer.
    pub(super) fn release(&mut self, uid: &Uid) {
        let offer = self.ticket(uid).and_then(|ticket| ticket.offer.take());
        if let Some(held) = offer.and_then(|id| self.offers.held.get_mut(&id))
            && let Some(share) = held.shares.remove(uid)
        {
            held.free.add(&share.taken);
            self.claims.set_creating(&share.new_volumes, None);
            self.mark(Work::Offers);
        }
    }

    /// Takes what one pod of an entry needs out of `free`.
    fn share(&self, entry: &Entry, offer: &Offer, free: &mut Resources) -> Option<Share> {
        let mut rest = free.clone();
        let mut taken = carve(&mut rest, &entry.needs)?;
        let (mut held, mut new_volumes) = (taken.clone(), Resources::EMPTY);
        for disk in &entry.disks {
            let mut volume = with_id(&offer.resources, &disk.id);
            if volume.is_empty() {
                let plain = Resources::EMPTY.with_scalar(Name::DISK, disk.size);
                if !rest.contains(&plain) || !self.may_create(&offer.agent, &disk.id) {
                    return None;
                }
                rest.subtract(&plain);
                taken.add(&plain);
                // Shared, because Kubernetes lets several pods on one node use a claim.
                let reserved = plain.reserved(&offer.role, None);
                let private = reserved.as_volume(&disk.id, &disk.id, None);
                volume = private.relotted(|lot| lot.with(|info| info.shared = true));
                new_volumes.add(&volume);
            }
            held.add(&volume);
        }
        *free = rest;
        Some(Share {
            held,
            new_volumes,
            taken,
        })
    }

    /// The offers that an entry may use, its earmarked ones first.
    fn usable(&self, key: &str, entry: &Entry) -> Vec<&Held> {
        let mut usable: Vec<&Held> = (self.offers.held.values())
            .filter(|held| {
                held.offer.role == entry.role && entry.eligible.contains(&held.offer.agent)
            })
            .filter(|held| held.earmark.as_ref().is_none_or(|earmark| earmark == key))
            .collect();
        usable.sort_by_key(|held| held.earmark.is_none());
        usable
    }

    /// Sets resources on an agent aside for a pod.
    fn set_aside(&mut self, uid: &Uid, key: &str, agent: &AgentId) -> Option<()> {
        let entry = self.queue.entries.get(key)?;
        let mut there = self
            .usable(key, entry)
            .into_iter()
            .filter(|it| it.offer.agent == *agent);
        let (id, share) = there.find_map(|held| {
            let share = self.share(entry, &held.offer, &mut held.free.clone())?;
            Some((held.offer.id.clone(), share))
        })?;
        self.claims.set_creating(&share.new_volumes, Some(self.now));
        self.ticket(uid)?.offer = Some(id.clone());
        let held = self.offers.held.get_mut(&id)?;
        held.free.subtract(&share.taken);
        held.shares.insert(uid.clone(), share);
        Some(())
    }

    /// Matches waiting pods with the held offers, launches what is ready and lets go of the rest.
    pub(super) fn use_offers(&mut self) {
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
        for id in self.offers.held.keys().cloned().collect::<Vec<_>>() {
            let Some(held) = self.offers.held.get_mut(&id) else {
                continue;
            };
            let is_ready = |uid: &&Uid| self.pods.get(*uid).is_some_and(|it| it.prepared.is_some());
            let n_ready = held.shares.keys().filter(is_ready).count();
            let is_useful = useful.contains(&id) || !held.shares.is_empty();
            let until = match (n_ready, is_useful) {
                (0, true) => held.since + HOLD,
                (0, false) if expected.contains(&held.offer.role) => held.since + HOLD_FOR_EXPECTED,
                _ if n_ready == held.shares.len() => self.now,
                _ => *held.ready_since.get_or_insert(self.now) + BATCH_WAIT,
            };
            if self.now < until {
                self.schedule(until, Work::Offers);
            } else if n_ready > 0 {
                self.launch(&id);
            } else if self.drop_offer(&id).is_some() {
                let refuse_for = if is_useful {
                    Duration::ZERO
                } else {
                    REFUSE_FOR
                };
                self.offers.unwanted.push((id, refuse_for));
            }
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
            .any(|(_, step)| matches!(step, Step::Parked(_)));
        let is_hopeless = is_parked || self.plan.reason(key).is_some();
        let steps = steps.filter(|(_, step)| has_offers || matches!(step, Step::Filtering(..)));
        let mut steps: Vec<(Uid, Step)> = steps
            .map(|(uid, step)| (uid.clone(), step.clone()))
            .collect();
        steps.retain(|(uid, step)| !self.serve_placed(uid, key, step));
        let (mut room, nodes) = self.room(key, steps.len(), useful);
        let count = |is_it: fn(&Step) -> bool| steps.iter().filter(|(_, step)| is_it(step)).count();
        room = room.saturating_sub(count(|step| matches!(step, Step::Passed(_))));
        let mut n_woken = count(|step| matches!(step, Step::Woken(_)));
        for (uid, step) in &steps {
            match step {
                Step::Filtering(id, _) if room > 0 => {
                    room -= 1;
                    self.pass(uid, *id, nodes.clone());
                }
                Step::Filtering(..) => self.refuse_or_wait(uid, is_hopeless),
                _ => {}
            }
        }
        for (uid, step) in &steps {
            if matches!(step, Step::Parked(_)) && n_woken < room {
                n_woken += 1;
                self.wake(uid);
            }
        }
    }

    /// Looks for room for a pod whose node is chosen. Returns whether it is such a pod.
    fn serve_placed(&mut self, uid: &Uid, key: &str, step: &Step) -> bool {
        let node = match step {
            Step::Binding(_, node, _) => Some(node.as_str()),
            Step::Bound => self.pods.get(uid).and_then(|it| it.node.as_deref()),
            _ => return false,
        };
        if let Some(agent) = node.and_then(|node| self.nodes.agent(node)).cloned()
            && self.set_aside(uid, key, &agent).is_some()
            && let Step::Binding(_, node, _) = step
        {
            self.write_binding(uid, node);
        }
        true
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
        for held in self.usable(key, entry) {
            let mut free = held.free.clone();
            let fitting = std::iter::from_fn(|| self.share(entry, &held.offer, &mut free));
            let n = fitting.take(wanted.saturating_sub(room).max(1)).count();
            if let Some(name) = self.nodes.name(&held.offer.agent).filter(|_| n > 0) {
                room += n;
                nodes.insert(name.to_owned());
                useful.insert(held.offer.id.clone());
            }
        }
        (room, nodes.into_iter().collect())
    }

    /// Launches the pods of an offer that are ready.
    fn launch(&mut self, id: &OfferId) {
        let Some(held) = self.offers.held.get_mut(id) else {
            return;
        };
        let (mut operations, mut extras, mut launched) =
            (Vec::new(), Extras::default(), Vec::new());
        let account = self
            .settings
            .is_secured
            .then(|| teams::account(held.offer.role.as_str()));
        let mut len = 0;
        for uid in held.shares.keys().cloned().collect::<Vec<_>>() {
            let state = self.pods.get_mut(&uid).filter(|_| len < ACCEPT_LEN_MAX);
            let Some((group, state)) = state.and_then(|it| Some((it.prepared.take()?, it))) else {
                continue;
            };
            let Some(share) = held.shares.remove(&uid) else {
                continue;
            };
            if !share.new_volumes.is_empty() {
                operations.push(Operation::Reserve(super::claims::reserved_for(
                    &share.new_volumes,
                )));
                operations.push(Operation::Create(share.new_volumes));
            }
            len += group.len;
            state.files.on_launch(&group);
            operations.push(group.launch(share.held, account.as_deref(), &mut extras));
            launched.push(uid);
        }
        let Some(offer) = self.drop_offer(id) else {
            return;
        };
        for uid in launched {
            self.on_launched(&uid, offer.agent.clone());
        }
        self.queue.demands.on_launch(&offer.role);
        let call = Call::Operate {
            agent: offer.agent,
            offers: vec![offer.id],
            operations,
            refuse_for: Some(Duration::ZERO),
        };
        self.out.then.push(Effect::Call(call, extras));
    }

    pub(super) fn return_offers(&mut self) {
        for (id, refuse_for) in std::mem::take(&mut self.offers.unwanted) {
            self.queue.is_filtered |= !refuse_for.is_zero();
            self.call(Call::Decline {
                offers: vec![id],
                refuse_for: Some(refuse_for),
            });
        }
    }
}
