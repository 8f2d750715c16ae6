//! Places single-node jobs in scheduling order, each on its best offer.
//!
//! Each line keeps its offers in a heap, and evaluates an offer again only after a launch has changed
//! it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use allotment_framework_sdk::Offer;
use allotment_framework_sdk::scheduling::{OfferSet, OpenOffer, PackingCost};
use allotment_types::{Fixed, Resources, Role, Timestamp};

use super::autoclusters::MatchCache;
use super::job::JobSize;
use super::offer_remainder::OfferRemainder;
use super::{QueueCore, launch_window};

/// The most offers among which a job chooses. Further ones are filled afterwards, so that time and
/// memory grow no faster than the offers.
const CHOICE_MAX: usize = 2048;

/// An offer that is being filled.
pub(super) struct OfferCandidate<'a> {
    pub(super) open: &'a mut OpenOffer,
    pub(super) remainder: OfferRemainder,
    pub(super) match_cache: MatchCache<'a>,
    /// How many launches the placement had after the last one on this offer.
    version: usize,
}

/// How good an offer is for a job; lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OfferCost {
    is_ordinary: bool,
    rank: Reverse<i64>,
    is_revocable: bool,
    packing: PackingCost,
}

/// The offers that one line may use.
struct LineChoices {
    resources: Resources,
    /// Each offer's cost, index and version at that time.
    heap: BinaryHeap<Reverse<(OfferCost, usize, usize)>>,
    /// The number of launches that the heap reflects.
    n_seen: usize,
    has_no_offer: bool,
}

impl QueueCore {
    /// Launches jobs on the offers that parallel jobs have left.
    pub(super) fn place_single_jobs(&mut self, now: Timestamp, offers: &mut OfferSet) {
        let unused = offers
            .iter_mut()
            .filter(|it| !it.is_used() && !it.is_held());
        let mut unused: Vec<&mut OpenOffer> = unused.collect();
        let roles: BTreeSet<Role> = unused.iter().map(|it| it.role.clone()).collect();
        let mut lines = self.lines_by_role(|role| roles.contains(role));
        // Only these limits let a job of one role keep that of another waiting.
        let are_roles_coupled =
            self.autoclusters.has_limits() || self.autoclusters.accounts.has_quotas();
        let mut room = self.launch_window.room(now);
        if are_roles_coupled {
            let sizes: Vec<JobSize> = lines.into_values().flatten().collect();
            return self.place_lines(now, &sizes, &mut unused, &mut room);
        }
        unused.sort_by(|a, b| a.role.cmp(&b.role));
        for offers in unused.chunk_by_mut(|a, b| a.role == b.role) {
            if let Some(sizes) = lines.remove(&offers[0].role) {
                self.place_lines(now, &sizes, offers, &mut room);
            }
        }
    }

    /// Launches jobs of these sizes, and counts them against the `room` in the launch window.
    fn place_lines(
        &mut self,
        now: Timestamp,
        sizes: &[JobSize],
        offers: &mut [&mut OpenOffer],
        room: &mut usize,
    ) {
        if offers.len() > CHOICE_MAX && *room > 0 {
            offers.sort_by_cached_key(|it| (it.earmark().is_none(), it.free().cpus()));
        }
        for group in offers.chunks_mut(CHOICE_MAX) {
            if *room > 0 {
                let arrived: Vec<Arc<Offer>> = group.iter().map(|open| open.offer()).collect();
                let candidates =
                    group
                        .iter_mut()
                        .zip(&arrived)
                        .map(|(open, offer)| OfferCandidate {
                            open,
                            remainder: OfferRemainder::from_offer(now, offer),
                            match_cache: self.match_cache(now, offer),
                            version: 0,
                        });
                let candidates = candidates.collect();
                self.fill_offers(now, sizes, candidates, room);
            }
            if *room == 0 {
                (group.iter_mut()).for_each(|offer| launch_window::postpone(now, offer));
            }
        }
    }

    fn fill_offers(
        &mut self,
        now: Timestamp,
        sizes: &[JobSize],
        mut candidates: Vec<OfferCandidate<'_>>,
        room: &mut usize,
    ) {
        let mut lines: BTreeMap<JobSize, LineChoices> = BTreeMap::new();
        // The offer of each launch.
        let mut launches: Vec<usize> = Vec::new();
        while *room > 0 {
            let may_fit = |size: &JobSize| match candidates.as_slice() {
                [only] if !only.remainder.fits(*size, &self.autoclusters) => false,
                _ => size.nodes == 0 && lines.get(size).is_none_or(|line| !line.has_no_offer),
            };
            let heads = sizes.iter().copied().filter(may_fit);
            let mut heads: BinaryHeap<_> = heads
                .filter_map(|size| {
                    let position = self.idle.head(size)?;
                    Some(Reverse((self.fair_share_rank(now, size)?, position, size)))
                })
                .collect();
            let next =
                std::iter::from_fn(|| heads.pop()).find_map(|Reverse((_, position, size))| {
                    Some((
                        self.best_offer(size, &mut lines, &candidates, &launches)?,
                        size,
                        position,
                    ))
                });
            let Some((index, size, position)) = next else {
                break;
            };
            self.idle.remove_at(size, position);
            self.launch_job(now, position.2, size, &mut candidates[index]);
            self.launch_window.on_launch(now);
            *room -= 1;
            launches.push(index);
            candidates[index].version = launches.len();
        }
        // No offer has room for the jobs that are left.
        if let ([size], true) = (sizes, *room > 0) {
            launches.sort_unstable();
            for on_offer in launches.chunk_by(usize::eq) {
                self.send_ahead(now, (*size, on_offer.len()), &mut candidates[on_offer[0]]);
            }
        }
    }

    /// The index of the best offer for a line's first job.
    fn best_offer(
        &self,
        size: JobSize,
        lines: &mut BTreeMap<JobSize, LineChoices>,
        candidates: &[OfferCandidate<'_>],
        launches: &[usize],
    ) -> Option<usize> {
        let item = |resources: &Resources, index: usize| {
            let candidate = &candidates[index];
            Some(Reverse((
                self.offer_cost(size, resources, candidate)?,
                index,
                candidate.version,
            )))
        };
        let line = lines.entry(size).or_insert_with(|| {
            let resources = size.resources();
            LineChoices {
                heap: (0..candidates.len())
                    .filter_map(|index| item(&resources, index))
                    .collect(),
                resources,
                n_seen: launches.len(),
                has_no_offer: false,
            }
        });
        for (n_before, index) in launches.iter().enumerate().skip(line.n_seen) {
            if candidates[*index].version == n_before + 1 {
                line.heap.extend(item(&line.resources, *index));
            }
        }
        line.n_seen = launches.len();
        let is_current = |Reverse((_, index, version)): &Reverse<(OfferCost, usize, usize)>| {
            candidates[*index].version == *version
        };
        if line.heap.len() > 2 * candidates.len() {
            line.heap.retain(is_current);
        }
        while line.heap.peek().is_some_and(|top| !is_current(top)) {
            line.heap.pop();
        }
        line.has_no_offer = line.heap.is_empty();
        line.heap.peek().map(|Reverse((_, index, _))| *index)
    }

    /// `None` if the job cannot use the offer. Requirements are the most expensive check, so they come
    /// last.
    fn offer_cost(
        &self,
        size: JobSize,
        resources: &Resources,
        candidate: &OfferCandidate<'_>,
    ) -> Option<OfferCost> {
        let OfferCandidate {
            open,
            remainder,
            match_cache,
            ..
        } = candidate;
        let fits = remainder.fits(size, &self.autoclusters)
            && !open.is_full()
            && open.has_gpus(Fixed::from_thousandths(size.gpus_milli))
            && self.may_use(size, open)
            && match_cache.meets(&self.autoclusters, size.autocluster);
        fits.then(|| OfferCost {
            is_ordinary: open.earmark().is_none(),
            rank: Reverse(sortable(
                match_cache.rank(&self.autoclusters, size.autocluster),
            )),
            is_revocable: open.resources.has_revocable_cpus(),
            packing: open.packing_cost(resources),
        })
    }
}

/// An integer that sorts like [`f64::total_cmp`].
const fn sortable(number: f64) -> i64 {
    let bits = number.to_bits().cast_signed();
    if bits < 0 { bits ^ i64::MAX } else { bits }
}
