//! How many workers a function wants, and how functions share what their role gets.

use std::time::Duration;

use allotment_framework_sdk::Timestamp;

use super::FunctionsCore;
use super::function::FunctionState;
use super::workers::{Worker, WorkerPhase};

/// About the time that a worker needs to start. A backlog that is shorter needs no new one.
const HORIZON: Duration = Duration::from_millis(100);
/// How often a function is re-evaluated while it has a backlog or waits for resources.
const RESCALE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a function waits for an offer before another one gives up a worker for it.
const MAKE_ROOM_AFTER: Duration = Duration::from_millis(250);
/// An idle worker is kept at least this long for a function that does not have too many.
const WARM_MIN: Duration = Duration::from_secs(5);
/// The shortest turn when a role has fewer workers than busy functions.
const TURN: Duration = Duration::from_secs(2);
/// So many workers may start at once, beside two for each that has started.
const BURST: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Scaling {
    /// A moving average of the time of one call.
    pub(super) mean: Option<Duration>,
    /// When a call last finished or a worker became ready, during the current backlog.
    pub(super) progressed: Option<Timestamp>,
    /// How many more workers it wants.
    pub(super) wanted: usize,
    /// Since when it has wanted one without getting any.
    pub(super) wanted_since: Option<Timestamp>,
    /// When other functions were last asked to make room.
    room_requested_at: Option<Timestamp>,
}

impl Scaling {
    pub(super) fn on_finished(&mut self, n: usize, took: Duration, now: Timestamp) {
        let latest = took / u32::try_from(n).unwrap_or(u32::MAX);
        self.mean = Some(self.mean.map_or(latest, |mean| (mean * 3 + latest) / 4));
        self.progressed = Some(now);
    }
}

impl FunctionState {
    /// Decides how many more workers are wanted. Returns when to decide again.
    pub(super) fn scale(&mut self, now: Timestamp) -> Option<Timestamp> {
        let waiting = self.n_unserved(now);
        let is_paused = self
            .start_failures
            .paused_until
            .is_some_and(|until| now < until);
        let wanted = if waiting == 0 && !self.wants_replacement() || is_paused {
            0
        } else {
            self.shortfall(waiting, now)
        };
        let scaling = &mut self.scaling;
        scaling.wanted = wanted;
        scaling.wanted_since = (wanted > 0).then(|| scaling.wanted_since.unwrap_or(now));
        scaling.progressed = (waiting > 0).then(|| scaling.progressed.unwrap_or(now));
        (waiting > 0 || self.handover.is_some()).then(|| now + RESCALE_INTERVAL)
    }

    fn shortfall(&self, waiting: usize, now: Timestamp) -> usize {
        let staying = || self.workers.values().filter(|worker| worker.is_staying());
        let busy = staying()
            .filter(|worker| worker.phase == WorkerPhase::Ready)
            .count();
        // Calls take at least as long as none has finished.
        let stalled = self.scaling.progressed.map(|at| now.since(at));
        let each = self
            .scaling
            .mean
            .max(stalled)
            .unwrap_or_default()
            .min(HORIZON);
        let needed = ((waiting + busy) as u128 * each.as_nanos()).div_ceil(HORIZON.as_nanos());
        let needed = usize::try_from(needed)
            .unwrap_or(usize::MAX)
            .clamp(1, BURST + 3 * busy);
        let allowed = self
            .definition()
            .workers_max
            .map_or(usize::MAX, |limit| limit as usize);
        needed
            .saturating_sub(staying().count())
            .min(allowed.saturating_sub(self.workers.len()))
    }
}

impl FunctionsCore {
    /// Retires one worker of another function, if `name` gets no offers. Other roles give up only
    /// workers that have long been idle here; the master asks for their busy ones.
    pub(super) fn make_room(&mut self, name: &str) {
        let now = self.shared.now;
        let is_due = |at: Timestamp| now.since(at) >= MAKE_ROOM_AFTER;
        let needy = self.functions.get_mut(name).filter(|it| it.n_waiting() > 0);
        let Some(FunctionState { scaling, .. }) = needy else {
            return;
        };
        if !scaling.wanted_since.is_some_and(is_due)
            || !scaling.room_requested_at.is_none_or(is_due)
        {
            return;
        }
        scaling.room_requested_at = Some(now);
        let kind = self
            .shared
            .scheduler
            .wait_reason(name)
            .map(|reason| reason.kind.as_str());
        if !self.shared.scheduler.is_connected()
            || matches!(kind, Some("too-large" | "no-agent" | "exceeds-quota"))
        {
            return;
        }
        let needy = &self.functions[name];
        let others = || self.functions.values().filter(|other| other.name() != name);
        let is_yielding =
            |other: &FunctionState| other.workers.values().any(|worker| worker.is_retiring);
        let may_interrupt = !others().any(|other| other.role == needy.role && is_yielding(other));
        let candidates = others().flat_map(|other| {
            let is_own = other.role == needy.role;
            let has_more = is_own && other.workers.len() > needy.workers.len() + 1;
            let yields = move |worker: &Worker| {
                let is_cold = worker.is_available() && now.since(worker.since) >= WARM_MIN;
                let has_had_turn = needy.workers.is_empty()
                    && (worker.is_available() || now.since(worker.launched) >= TURN);
                worker.phase == WorkerPhase::Ready
                    && !worker.is_retiring
                    && (is_cold && (is_own || kind != Some("limit"))
                        || is_own
                            && (has_more || has_had_turn)
                            && (may_interrupt || worker.is_available()))
            };
            let workers = other
                .workers
                .iter()
                .filter(move |(_, worker)| yields(worker));
            workers.map(move |(task, worker)| {
                let rank = (
                    !worker.is_available(),
                    !is_own,
                    usize::MAX - other.workers.len(),
                    worker.since,
                );
                (rank, other.name(), task)
            })
        });
        let Some((other, task)) = candidates
            .min()
            .map(|(_, other, task)| (other.to_owned(), task.clone()))
        else {
            return;
        };
        if let Some(worker) = self
            .touch(&other)
            .and_then(|(other, _)| other.workers.get_mut(&task))
        {
            worker.is_retiring = true;
        }
    }
}
