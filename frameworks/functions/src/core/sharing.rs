//! Gives workers back to the cluster while other work waits.
//!
//! A busy worker never ends by itself, so without this a long map would keep all that it once got.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::cluster::{BlockedWork, Share};

use super::function::FunctionState;
use super::workers::{Worker, WorkerPhase};
use super::{FunctionsCore, FunctionsEffect};

/// How often the master is queried for waiting work, while a function has workers to spare.
const SURVEY_EVERY: Duration = Duration::from_secs(1);
/// A worker that has been idle for so long goes to any work that waits.
const IDLE_MIN: Duration = Duration::from_secs(1);
/// A busy worker stays this long, and this many times as long as it took to start. That bounds the
/// loss when the waiting work cannot use its resources.
const TURN_MIN: Duration = Duration::from_secs(3);
const TURN_STARTS: u32 = 20;
/// One in so many busy workers leaves at a time, so that the shares do not overshoot.
const STEP: usize = 8;

/// The master's report of the cluster's waiting work and shares.
#[derive(Debug, Default)]
pub(crate) struct FunctionsSurvey {
    pub(crate) blocked: Vec<BlockedWork>,
    pub(crate) shares: Vec<Share>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Surveying {
    Off,
    At(Timestamp),
    Requested,
}

/// The sibling roles at which the allocator decides between `a` and `b`. `None` if one contains
/// the other.
fn siblings<'a>(a: &'a str, b: &'a str) -> Option<(&'a str, &'a str)> {
    let ancestors = |role: &'a str| {
        role.match_indices('/')
            .map(move |(at, _)| &role[..at])
            .chain([role])
    };
    ancestors(a).zip(ancestors(b)).find(|(a, b)| a != b)
}

impl FunctionState {
    /// Retires idle workers, and also busy ones if its role `is_ahead`. The last one stays.
    fn give_way(&mut self, is_ahead: bool, now: Timestamp) {
        let n_leaving = self.workers.values().filter(|it| it.is_retiring).count();
        let mut n_busy = self.workers.len().div_ceil(STEP).saturating_sub(n_leaving);
        let is_serving = |it: &&mut Worker| it.phase == WorkerPhase::Ready && !it.is_retiring;
        let mut serving: Vec<_> = self.workers.values_mut().filter(is_serving).collect();
        let is_idle = |it: &Worker| it.is_available() && now.since(it.since) >= IDLE_MIN;
        serving.sort_by_key(|it| (!is_idle(it), it.launched));
        serving.pop();
        for worker in serving {
            let has_had_turn =
                now.since(worker.launched) >= TURN_MIN.max(worker.start_time * TURN_STARTS);
            if is_idle(worker) || is_ahead && has_had_turn && n_busy > 0 {
                worker.is_retiring = true;
                n_busy = n_busy.saturating_sub(1);
            }
        }
    }
}

impl FunctionsCore {
    /// Schedules a survey, because a function has more than one worker.
    pub(super) fn schedule_survey(&mut self) {
        if self.surveying == Surveying::Off {
            self.surveying = Surveying::At(self.shared.now + SURVEY_EVERY);
        }
    }

    pub(super) fn survey_if_due(&mut self) {
        if matches!(self.surveying, Surveying::At(at) if at <= self.shared.now) {
            self.surveying = Surveying::Requested;
            self.shared.effects.push(FunctionsEffect::Survey);
        }
    }

    pub(super) fn on_surveyed(&mut self, survey: &FunctionsSurvey) {
        self.surveying = Surveying::Off;
        let shares: BTreeMap<_, _> = survey
            .shares
            .iter()
            .map(|it| (it.role.as_str(), it.dominant / it.weight))
            .collect();
        let share = |role: &str| shares.get(role).copied().unwrap_or(0.0);
        let framework_id = self.framework.as_ref().map(|id| id.as_str());
        let waits: BTreeSet<_> = survey
            .blocked
            .iter()
            .map(|it| {
                (
                    it.role.as_str(),
                    it.kind.as_str(),
                    framework_id == Some(&it.framework),
                )
            })
            .collect();
        for (name, function) in self
            .functions
            .iter_mut()
            .filter(|(_, it)| it.workers.len() > 1)
        {
            let role = function.role.as_str();
            let rivals = waits
                .iter()
                .filter(|(other, kind, is_function)| match *kind {
                    // `make_room` decides between the functions of one role.
                    _ if *is_function && *other == role => false,
                    "limit" => other.split('/').next() == role.split('/').next(),
                    kind => matches!(kind, "reserved" | "preempting" | "queued" | "guarantees"),
                });
            let ahead = rivals.map(|(other, ..)| {
                siblings(role, other)
                    .is_none_or(|(framework_id, other)| share(framework_id) > share(other))
            });
            if let Some(is_ahead) = ahead.max() {
                function.give_way(is_ahead, self.shared.now);
            }
            self.dirty.insert(name.clone());
        }
    }
}
