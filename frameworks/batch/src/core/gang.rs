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
use allotment_framework_sdk::scheduling::{OfferSet, OpenOffer, Workload as _};
use allotment_types::{AgentId, Fixed, ResourceName, Resources, Timestamp};

use super::QueueCore;
use super::autoclusters::MatchCache;
use super::job::{JobKey, JobSize};
use super::layouts::name_order;
use super::matching::{HOLD_UNDEFINED_EXPRESSION, JobPlacement};
use super::offer_remainder::OfferRemainder;
use super::slurm::allocated_node;
use crate::internal::submit::spec;

/// The interval between reviews of held offers: long enough for the master to offer all free
/// resources.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time that offers are held for one job. Runs may never end, so other jobs then get
/// their turn for the same duration.
const HELD_MAX: Duration = Duration::from_secs(3600);
/// How long no offers are held for a job that found too few resources.
const HOLD_BACKOFF: Duration = Duration::from_secs(20);

/// The offers that are held for a parallel job until all its nodes fit.
#[derive(Debug, Default)]
pub(super) struct GangOffers {
    /// The job for which offers are held, and since when.
    job: Option<(JobKey, Timestamp)>,
    /// Copies of the held offers.
    pub(super) offers: Vec<Offer>,
    /// When to check again whether holding them is useful.
    review_at: Timestamp,
    /// The jobs for which no offers are held, and until when.
    backoff_until: BTreeMap<JobKey, Timestamp>,
}

impl GangOffers {
    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.backoff_until
            .values()
            .copied()
            .chain(self.job.map(|_| self.review_at))
            .min()
    }
}

/// A copy of an offer without the remainders of shared GPUs, which parallel jobs cannot use.
fn with_whole_gpus(open: &OpenOffer) -> Offer {
    let mut offer = Offer::clone(open);
    let whole = Fixed::units(open.free_gpus().whole());
    if offer.resources.scalar(&ResourceName::GPUS) > whole {
        let others = offer
            .resources
            .filter(|name, _| *name != ResourceName::GPUS);
        offer.resources = others.with_scalar(ResourceName::GPUS, whole);
    }
    offer
}

/// Merges offers into one per agent.
fn merge_by_agent(offers: &[Offer]) -> Vec<Offer> {
    let mut agent_offers: BTreeMap<&AgentId, Offer> = BTreeMap::new();
    for offer in offers {
        agent_offers
            .entry(&offer.agent)
            .and_modify(|agent_offer| agent_offer.resources.add(&offer.resources))
            .or_insert_with(|| offer.clone());
    }
    agent_offers.into_values().collect()
}

impl QueueCore {
    /// Starts the parallel jobs that fit, and holds offers for the next one.
    pub(super) fn schedule_parallel_jobs(&mut self, now: Timestamp, offer_set: &mut OfferSet) {
        self.gang_offers.offers.clear();
        let previous_job = self.gang_offers.job.take();
        let is_current = |key| previous_job.is_some_and(|(job, _)| job == key);
        let heads = self.idle.heads_where(|size| size.nodes > 0);
        let mut heads: Vec<_> = heads
            .filter_map(|(size, position)| {
                Some((
                    !is_current(position.2),
                    self.fair_share_rank(now, size)?,
                    position,
                    size,
                ))
            })
            .collect();
        if heads.is_empty() {
            return;
        }
        heads.sort_unstable();
        let mut offers: Vec<Offer> = offer_set.iter().map(with_whole_gpus).collect();
        for (_, job_rank, position @ (_, _, key), size) in heads {
            // An earlier launch in this loop may have used up a limit.
            if self.fair_share_rank(now, size).is_none() {
                continue;
            }
            // A job keeps its turn once offers are held for it.
            let has_offer_for_demand = offers.iter().any(|offer| {
                self.scheduler.plan().earmark(&offer.id).is_some() && self.may_use(size, offer)
            });
            let is_for_another = |offer: &mut Offer| {
                if !self.may_use(size, offer)
                    || (has_offer_for_demand && self.scheduler.plan().earmark(&offer.id).is_none())
                {
                    return true;
                }
                let next = self.next_job_for(
                    now,
                    &OfferRemainder::from_offer(now, offer),
                    &self.match_cache(now, offer),
                );
                !is_current(key)
                    && next.is_some_and(|(rank, other_position, _)| {
                        (rank, other_position) < (job_rank, position)
                    })
            };
            let others: Vec<Offer> = offers.extract_if(.., is_for_another).collect();
            let sizes = self.node_sizes(key);
            let agent_offers = self.prefer_one_rack(key, &sizes, merge_by_agent(&offers));
            if let Some(placements) = self.place_nodes(now, key, &sizes, &agent_offers) {
                self.launch_nodes(
                    now,
                    key,
                    &agent_offers,
                    &placements,
                    (&mut offers, offer_set),
                );
                // The next job of the same size may fit too.
                self.scheduler.wake();
            } else if !self.scheduler.plan().is_supported
                && self.gang_offers.job.is_none()
                && !self.gang_offers.backoff_until.contains_key(&key)
            {
                self.hold_offers(now, &sizes, &mut offers);
                if is_current(key) {
                    self.gang_offers.job = previous_job;
                } else if !self.gang_offers.offers.is_empty() {
                    self.gang_offers.job = Some((key, now));
                    self.gang_offers.review_at = now + REVIEW_INTERVAL;
                    self.scheduler.wake();
                }
            }
            offers.extend(others);
        }
        for held in &self.gang_offers.offers {
            if let Some(offer) = offer_set.find(&held.id) {
                offer.hold_until(self.gang_offers.review_at);
            }
        }
    }

    /// Keeps the offers of agents on which a node could run.
    fn hold_offers(&mut self, now: Timestamp, sizes: &[(JobSize, u32)], offers: &mut Vec<Offer>) {
        let mut agents = self.offers_if_runs_ended(offers);
        agents.retain(|agent_offer| {
            let (remainder, match_cache) = (
                OfferRemainder::from_offer(now, agent_offer),
                self.match_cache(now, agent_offer),
            );
            sizes
                .iter()
                .any(|(size, _)| self.fits_and_matches(*size, &remainder, &match_cache))
        });
        let is_useful = |offer: &mut Offer| {
            agents
                .binary_search_by(|agent_offer| agent_offer.agent.cmp(&offer.agent))
                .is_ok()
        };
        self.gang_offers.offers = offers.extract_if(.., is_useful).collect();
    }

    /// The resources of this queue's runs on each agent.
    pub(super) fn resources_in_use(&self) -> BTreeMap<&AgentId, Resources> {
        let mut used: BTreeMap<&AgentId, Resources> = BTreeMap::new();
        for (task, key) in &self.tasks {
            let Some(job) = self.jobs.get(key) else {
                continue;
            };
            let Some((running, run)) = job
                .running()
                .and_then(|it| Some((it, it.run_of_task(task)?)))
            else {
                continue;
            };
            let mut size = job.size;
            let groups = job
                .edits
                .iter()
                .flat_map(|it| &it.parallel)
                .flat_map(|it| &it.nodes);
            let mut changes =
                groups.flat_map(|it| std::iter::repeat_n(&it.changes, it.count as usize));
            if let Some(index) = running.nodes.iter().position(|node| node.run.task == *task)
                && let Some(Some(own)) = changes.nth(index + 1)
            {
                size.cpus_milli = own.cpus_milli.unwrap_or(size.cpus_milli);
                size.memory_mib = own.memory_mib.unwrap_or(size.memory_mib);
                size.gpus_milli = own.gpus.map_or(size.gpus_milli, |n| u64::from(n) * 1000);
            }
            used.entry(&run.agent)
                .or_default()
                .add(&self.autoclusters.resources(size));
        }
        used
    }

    /// The offers that would be available if all runs of this queue ended.
    fn offers_if_runs_ended(&self, offers: &[Offer]) -> Vec<Offer> {
        let used = self
            .resources_in_use()
            .into_iter()
            .filter_map(|(agent, resources)| {
                Some(Offer {
                    resources,
                    ..self.largest_offers.get(agent)?.clone()
                })
            });
        merge_by_agent(&offers.iter().cloned().chain(used).collect::<Vec<_>>())
    }

    /// Releases held offers that cannot lead to a launch.
    pub(super) fn review_held_offers(&mut self, now: Timestamp) {
        let n_in_backoff = self.gang_offers.backoff_until.len();
        self.gang_offers
            .backoff_until
            .retain(|_, until| *until > now);
        if self.gang_offers.backoff_until.len() < n_in_backoff {
            self.scheduler.wake();
        }
        let Some((key, since)) = self
            .gang_offers
            .job
            .filter(|_| self.gang_offers.review_at <= now)
        else {
            return;
        };
        self.gang_offers.review_at = now + REVIEW_INTERVAL;
        let sizes = self.node_sizes(key);
        if now.since(since) >= HELD_MAX {
            self.gang_offers.backoff_until.insert(key, now + HELD_MAX);
        } else if self
            .place_nodes(
                now,
                key,
                &sizes,
                &self.offers_if_runs_ended(&self.gang_offers.offers),
            )
            .is_none()
        {
            self.gang_offers
                .backoff_until
                .insert(key, now + HOLD_BACKOFF);
        }
        if self.gang_offers.offers.is_empty() {
            self.schedule_parallel_jobs(now, &mut OfferSet::default());
        } else {
            self.place_offers(now);
        }
    }

    /// The job for which offers are held, and the number of agents that they come from.
    pub(crate) fn job_with_held_offers(&self) -> Option<(JobKey, usize)> {
        Some((
            self.gang_offers.job?.0,
            merge_by_agent(&self.gang_offers.offers).len(),
        ))
    }

    /// The node sizes of a job, each with the number of consecutive nodes that have it.
    pub(super) fn node_sizes(&mut self, key: JobKey) -> Vec<(JobSize, u32)> {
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
            let size_and_priority = self.autoclusters.size_and_priority(
                (
                    key.cluster,
                    cluster,
                    self.remote.clusters.contains(&key.cluster),
                ),
                key.proc,
                Some(&edits),
                default,
            );
            (size_and_priority.0, nodes.count)
        });
        sizes.collect()
    }

    /// Returns each node's size and the index of its merged offer. Nodes with the fewest candidates
    /// choose first, and nodes spread over their highest-ranked machines. Those of a Slurm job never
    /// share one.
    pub(super) fn place_nodes(
        &self,
        now: Timestamp,
        key: JobKey,
        sizes: &[(JobSize, u32)],
        agent_offers: &[Offer],
    ) -> Option<Vec<(JobSize, usize)>> {
        if let Some(request) = self.node_request(key) {
            return self.place_request(now, key, &request, agent_offers);
        }
        let autoclusters = &self.autoclusters;
        let per_agent_max = if self.is_slurm(key) { 1 } else { u32::MAX };
        let match_cache: Vec<MatchCache<'_>> = agent_offers
            .iter()
            .map(|agent_offer| self.match_cache(now, agent_offer))
            .collect();
        let mut remainders: Vec<(OfferRemainder, u32)> = agent_offers
            .iter()
            .map(|agent_offer| (OfferRemainder::from_offer(now, agent_offer), 0))
            .collect();
        let choices = sizes.iter().enumerate().map(|(group, (size, _))| {
            let suited = (0..agent_offers.len()).filter(|offer_index| {
                self.fits_and_matches(
                    *size,
                    &remainders[*offer_index].0,
                    &match_cache[*offer_index],
                )
            });
            (
                group,
                suited
                    .map(|offer_index| {
                        (
                            offer_index,
                            match_cache[offer_index].rank(autoclusters, size.autocluster),
                        )
                    })
                    .collect(),
            )
        });
        let mut choices: Vec<(usize, Vec<(usize, f64)>)> = choices.collect();
        choices.sort_by_key(|(group, choice)| (choice.len(), std::cmp::Reverse(sizes[*group].0)));
        let mut placements = vec![Vec::new(); sizes.len()];
        for (group, choice) in choices {
            let (size, count) = sizes[group];
            for _ in 0..count {
                let candidates = choice.iter().filter(|(offer_index, _)| {
                    let (remainder, n_nodes) = &remainders[*offer_index];
                    *n_nodes < per_agent_max && remainder.fits(size, autoclusters)
                });
                let (offer_index, _) = *candidates.min_by(|a, b| {
                    b.1.total_cmp(&a.1)
                        .then(remainders[a.0].1.cmp(&remainders[b.0].1))
                })?;
                remainders[offer_index].0.subtract(size, autoclusters);
                remainders[offer_index].1 += 1;
                placements[group].push((size, offer_index));
            }
        }
        if per_agent_max == 1 {
            // Slurm numbers nodes by name. If a node would then not fit, only equal ones are sorted.
            let name = |index: usize| name_order(&agent_offers[index]);
            (placements.iter_mut()).for_each(|group| group.sort_by_key(|(_, index)| name(*index)));
            let all = placements.concat();
            let mut agents = Vec::from_iter(all.iter().map(|(_, index)| *index));
            agents.sort_by_key(|index| name(*index));
            let sorted = Vec::from_iter(all.iter().map(|(size, _)| *size).zip(agents));
            let fits = |&(size, index): &(JobSize, usize)| {
                OfferRemainder::from_offer(now, &agent_offers[index]).fits(size, autoclusters)
            };
            return Some(if sorted.iter().all(fits) { sorted } else { all });
        }
        Some(placements.concat())
    }

    /// Launches all nodes and removes the offers that they use from `offers`.
    fn launch_nodes(
        &mut self,
        now: Timestamp,
        key: JobKey,
        agent_offers: &[Offer],
        placements: &[(JobSize, usize)],
        (offers, offer_set): (&mut Vec<Offer>, &mut OfferSet),
    ) {
        if let (Some(job), Some(cluster)) = (self.jobs.get(&key), self.clusters.get(&key.cluster)) {
            self.idle
                .remove(job.size, job.priority, cluster.submitted, key);
        }
        let edits = self.edits_for_layout(now, key, agent_offers);
        if let Some((job, edits)) = self.jobs.get_mut(&key).zip(edits.clone()) {
            // Its size changes only after its tasks have named the line that they come from.
            job.edits = Some(Box::new(edits));
        }
        let hosts: Vec<&str> = placements
            .iter()
            .map(|(_, offer_index)| agent_offers[*offer_index].hostname.as_str())
            .collect();
        let (mut used, mut runs) = (BTreeMap::new(), Vec::new());
        let (mut ports, mut nodes, is_slurm) = (Vec::new(), Vec::new(), self.is_slurm(key));
        for &(size, offer_index) in placements {
            let offer = &agent_offers[offer_index];
            let (remainder, _) = used
                .entry(offer_index)
                .or_insert_with(|| (OfferRemainder::from_offer(now, offer), Vec::new()));
            let own = remainder.ports(size, &mut self.nonces);
            nodes.extend(is_slurm.then(|| allocated_node(offer, size, own.first().copied())));
            ports.push(own);
        }
        for ((&(size, offer_index), ports), node) in placements.iter().zip(ports).zip(0..) {
            let placement = JobPlacement {
                size,
                ports,
                node,
                hosts: &hosts,
                nodes: &nodes,
            };
            match self.prepare_task(
                now,
                key,
                &self.match_cache(now, &agent_offers[offer_index]),
                placement,
            ) {
                Ok((task, run)) => {
                    used.entry(offer_index)
                        .and_modify(|(_, tasks)| tasks.push(task));
                    runs.push(run);
                }
                Err(problem) => {
                    return self.hold_without_run(
                        now,
                        key,
                        HOLD_UNDEFINED_EXPRESSION,
                        0,
                        &problem.to_string(),
                    );
                }
            }
        }
        if let Some(edits) = edits {
            self.set_edits(key, edits);
        }
        self.record_launch(now, key, runs);
        for (offer_index, (_, tasks)) in used {
            let offers_of_agent =
                offers.extract_if(.., |offer| offer.agent == agent_offers[offer_index].agent);
            if let Some(agent_offer) =
                offer_set.merge(&offers_of_agent.map(|offer| offer.id).collect::<Vec<_>>())
            {
                agent_offer.refuse_for(Duration::ZERO);
                for task in tasks {
                    agent_offer.launch(task.into());
                }
            }
        }
    }
}
