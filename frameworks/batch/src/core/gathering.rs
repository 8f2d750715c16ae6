//! Gang scheduling: collects resources for all nodes of a parallel job at once.
//!
//! A master that supports planning reserves the resources and offers them together. With any other
//! master, the queue holds offers for one job at a time, the one whose turn it is, until all its
//! nodes fit. It holds them for more than a moment only while they, together with the resources of
//! the queue's own runs, would be enough. A job that is too large for the cluster therefore blocks
//! no other job.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::Offer;
use allotment_framework_sdk::scheduling::{OfferSet, Workload as _};
use allotment_types::{AgentId, Resources, Timestamp};

use super::Core;
use super::autoclusters::Looked;
use super::job::{JobKey, Size};
use super::matching::{Seat, UNFILLED};
use super::room::Room;
use crate::submit::spec;

/// The interval between reviews of held offers: long enough for the master to offer all free
/// resources.
const MOMENT: Duration = Duration::from_secs(1);
/// The longest time that offers are held for one job. Runs may never end, so other jobs then get
/// their turn for the same duration.
const HELD_MAX: Duration = Duration::from_secs(3600);
/// How long no offers are held for a job that found too few resources.
const REST: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// The job for which offers are held, and since when.
    job: Option<(JobKey, Timestamp)>,
    /// Copies of the held offers.
    pub(super) offers: Vec<Offer>,
    /// When to check again whether holding them is useful.
    review: Timestamp,
    /// The jobs for which no offers are held, and until when.
    resting: BTreeMap<JobKey, Timestamp>,
}

impl Gathering {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.resting
            .values()
            .copied()
            .chain(self.job.map(|_| self.review))
            .min()
    }
}

/// Merges offers into one per agent.
fn pooled(offers: &[Offer]) -> Vec<Offer> {
    let mut pools: BTreeMap<&AgentId, Offer> = BTreeMap::new();
    for offer in offers {
        pools
            .entry(&offer.agent)
            .and_modify(|pool| pool.resources.add(&offer.resources))
            .or_insert_with(|| offer.clone());
    }
    pools.into_values().collect()
}

impl Core {
    /// Starts the parallel jobs that fit, and holds offers for the next one.
    pub(super) fn gather(&mut self, now: Timestamp, open: &mut OfferSet) {
        self.gathering.offers.clear();
        let before = self.gathering.job.take();
        let is_it = |key| before.is_some_and(|(job, _)| job == key);
        let heads = self.idle.heads().filter(|(size, _)| size.nodes > 0);
        let mut heads: Vec<_> = heads
            .filter_map(|(size, place)| Some((!is_it(place.2), self.turn(now, size)?, place, size)))
            .collect();
        if heads.is_empty() {
            return;
        }
        heads.sort_unstable();
        let mut offers: Vec<Offer> = open.iter().map(|offer| Offer::clone(offer)).collect();
        for (_, turn, place @ (_, _, key), size) in heads {
            // A job keeps its turn once offers are held for it.
            let has_earmark = offers.iter().any(|offer| {
                self.scheduler.plan().earmark(&offer.id).is_some() && self.may_use(size, offer)
            });
            let is_for_another = |offer: &mut Offer| {
                if !self.may_use(size, offer)
                    || (has_earmark && self.scheduler.plan().earmark(&offer.id).is_none())
                {
                    return true;
                }
                let next = self.next_for(now, &Room::of(now, offer), &self.look(now, offer));
                !is_it(key) && next.is_some_and(|(its, at, _)| (its, at) < (turn, place))
            };
            let others: Vec<Offer> = offers.extract_if(.., is_for_another).collect();
            let (sizes, pools) = (self.node_sizes(key), pooled(&offers));
            if let Some(places) = self.place_nodes(now, &sizes, &pools) {
                self.launch_nodes(now, key, &pools, &places, (&mut offers, open));
                // The next job of the same size may fit too.
                self.scheduler.wake();
            } else if !self.scheduler.plan().is_supported
                && self.gathering.job.is_none()
                && !self.gathering.resting.contains_key(&key)
            {
                self.hold_offers(now, &sizes, &mut offers);
                if is_it(key) {
                    self.gathering.job = before;
                } else if !self.gathering.offers.is_empty() {
                    self.gathering.job = Some((key, now));
                    self.gathering.review = now + MOMENT;
                    self.scheduler.wake();
                }
            }
            offers.extend(others);
        }
        for held in &self.gathering.offers {
            if let Some(offer) = open.find(&held.id) {
                offer.hold_until(self.gathering.review);
            }
        }
    }

    /// Keeps the offers of agents on which a node could run.
    fn hold_offers(&mut self, now: Timestamp, sizes: &[(Size, u32)], offers: &mut Vec<Offer>) {
        let mut agents = self.with_own_runs(offers);
        agents.retain(|pool| {
            let (room, looked) = (Room::of(now, pool), self.look(now, pool));
            sizes
                .iter()
                .any(|(size, _)| self.suits(*size, &room, &looked))
        });
        let is_of_use = |offer: &mut Offer| {
            agents
                .binary_search_by(|pool| pool.agent.cmp(&offer.agent))
                .is_ok()
        };
        self.gathering.offers = offers.extract_if(.., is_of_use).collect();
    }

    /// The offers that would be available if all runs of this queue ended.
    fn with_own_runs(&self, offers: &[Offer]) -> Vec<Offer> {
        let mut used: BTreeMap<&AgentId, Resources> = BTreeMap::new();
        for (task, key) in &self.tasks {
            if let Some(job) = self.jobs.get(key)
                && let Some(run) = job.running().and_then(|running| running.of(task))
            {
                used.entry(&run.agent)
                    .or_default()
                    .add(&self.autoclusters.resources(job.size));
            }
        }
        let used = used.into_iter().filter_map(|(agent, resources)| {
            Some(Offer {
                resources,
                ..self.hosts.get(agent)?.clone()
            })
        });
        pooled(&offers.iter().cloned().chain(used).collect::<Vec<_>>())
    }

    /// Releases held offers that cannot lead to a launch.
    pub(super) fn review_gathering(&mut self, now: Timestamp) {
        let n_resting = self.gathering.resting.len();
        self.gathering.resting.retain(|_, until| *until > now);
        if self.gathering.resting.len() < n_resting {
            self.scheduler.wake();
        }
        let Some((key, since)) = self.gathering.job.filter(|_| self.gathering.review <= now) else {
            return;
        };
        self.gathering.review = now + MOMENT;
        let sizes = self.node_sizes(key);
        if now.since(since) >= HELD_MAX {
            self.gathering.resting.insert(key, now + HELD_MAX);
        } else if self
            .place_nodes(now, &sizes, &self.with_own_runs(&self.gathering.offers))
            .is_none()
        {
            self.gathering.resting.insert(key, now + REST);
        }
        if self.gathering.offers.is_empty() {
            self.gather(now, &mut OfferSet::default());
        } else {
            self.place_offers(now);
        }
    }

    /// The job for which offers are held, and the number of agents that they come from.
    pub(crate) fn gathers_for(&self) -> Option<(JobKey, usize)> {
        Some((self.gathering.job?.0, pooled(&self.gathering.offers).len()))
    }

    /// The node sizes of a job, each with the number of consecutive nodes that have it.
    pub(super) fn node_sizes(&mut self, key: JobKey) -> Vec<(Size, u32)> {
        let (Some(job), Some(cluster)) = (self.jobs.get(&key), self.clusters.get(&key.cluster))
        else {
            return Vec::new();
        };
        let nodes = job.spec(key, cluster).parallel.unwrap_or_default().nodes;
        let default = self.settings.default_memory_mib;
        let sizes = nodes.into_iter().map(|nodes| {
            let Some(changes) = nodes.changes else {
                return (job.size, nodes.count);
            };
            let mut edits = spec::overlay(&job.edits.clone().unwrap_or_default(), &changes);
            edits.reset = changes.reset;
            let asks =
                self.autoclusters
                    .asks((key.cluster, cluster), key.proc, Some(&edits), default);
            (asks.0, nodes.count)
        });
        sizes.collect()
    }

    /// Returns each node's size and the index of its merged offer. Nodes with the fewest candidates
    /// choose first, and nodes spread over their highest-ranked machines.
    fn place_nodes(
        &self,
        now: Timestamp,
        sizes: &[(Size, u32)],
        pools: &[Offer],
    ) -> Option<Vec<(Size, usize)>> {
        let all = &self.autoclusters;
        let looked: Vec<Looked<'_>> = pools.iter().map(|pool| self.look(now, pool)).collect();
        let mut rooms: Vec<(Room, u32)> =
            pools.iter().map(|pool| (Room::of(now, pool), 0)).collect();
        let choices = sizes.iter().enumerate().map(|(group, (size, _))| {
            let suited =
                (0..pools.len()).filter(|at| self.suits(*size, &rooms[*at].0, &looked[*at]));
            (
                group,
                suited
                    .map(|at| (at, looked[at].liked(all, size.autocluster)))
                    .collect(),
            )
        });
        let mut choices: Vec<(usize, Vec<(usize, f64)>)> = choices.collect();
        choices.sort_by_key(|(group, choice)| (choice.len(), std::cmp::Reverse(sizes[*group].0)));
        let mut places = vec![Vec::new(); sizes.len()];
        for (group, choice) in choices {
            let (size, count) = sizes[group];
            for _ in 0..count {
                let open = choice.iter().filter(|(at, _)| rooms[*at].0.fits(size, all));
                let (at, _) = *open
                    .min_by(|a, b| b.1.total_cmp(&a.1).then(rooms[a.0].1.cmp(&rooms[b.0].1)))?;
                rooms[at].0.take(size, all);
                rooms[at].1 += 1;
                places[group].push((size, at));
            }
        }
        Some(places.concat())
    }

    /// Launches all nodes and removes the offers that they use from `offers`.
    fn launch_nodes(
        &mut self,
        now: Timestamp,
        key: JobKey,
        pools: &[Offer],
        places: &[(Size, usize)],
        (offers, open): (&mut Vec<Offer>, &mut OfferSet),
    ) {
        if let (Some(job), Some(cluster)) = (self.jobs.get(&key), self.clusters.get(&key.cluster)) {
            self.idle
                .remove(job.size, job.priority, cluster.submitted, key);
        }
        let hosts: Vec<&str> = places
            .iter()
            .map(|(_, at)| pools[*at].hostname.as_str())
            .collect();
        let (mut used, mut runs) = (BTreeMap::new(), Vec::new());
        for (&(size, at), node) in places.iter().zip(0..) {
            let (room, tasks) = used
                .entry(at)
                .or_insert_with(|| (Room::of(now, &pools[at]), Vec::new()));
            let seat = Seat {
                size,
                ports: room.ports(size, &mut self.nonces),
                node,
                hosts: &hosts,
            };
            match self.prepare(now, key, &self.look(now, &pools[at]), seat) {
                Ok((task, run)) => {
                    tasks.push(task);
                    runs.push(run);
                }
                Err(problem) => {
                    return self.hold_ended(now, key, UNFILLED, 0, &problem.to_string());
                }
            }
        }
        self.begin(now, key, runs);
        for (at, (_, tasks)) in used {
            let there = offers.extract_if(.., |offer| offer.agent == pools[at].agent);
            if let Some(pool) = open.merge(&there.map(|offer| offer.id).collect::<Vec<_>>()) {
                pool.refuse_for(Duration::ZERO);
                for task in tasks {
                    pool.launch(task.into());
                }
            }
        }
    }
}
