//! When an agent leaves by itself: at the end of its lifetime, idle, without a master, or with
//! rejected credentials. It then stops as after [`super::AgentInput::Stop`].

use std::time::Duration;

use allotment_types::Timestamp;

use super::task::AgentTask;
use super::{AgentCore, AgentStep, ShutdownPhase, UPDATE_FLUSH_TIMEOUT};

/// How long an agent whose sandboxes vanish with it waits for frameworks to collect output. Slurm
/// sends SIGKILL 30 s after SIGTERM.
const OUTPUT_COLLECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The conditions for leaving. The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExitPolicy {
    /// The end of the lifetime.
    pub ends_at: Option<Timestamp>,
    /// The longest time that it is registered without work.
    pub idle_max: Option<Duration>,
    /// The longest time that it is not registered.
    pub orphaned_max: Option<Duration>,
    /// Its work directory is deleted when it exits.
    pub is_ephemeral: bool,
}

/// Why an agent left by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Departure {
    /// Its lifetime ended.
    Expired,
    /// It had no work for this long.
    Idle(Duration),
    /// It had no master for this long.
    Orphaned(Duration),
    /// The leader rejected its credentials, with this explanation.
    Unauthenticated(String),
}

/// The time since which each departure condition has held.
#[derive(Debug, Default)]
pub(super) struct DepartureState {
    idle_since: Option<Timestamp>,
    orphaned_since: Option<Timestamp>,
    n_streams: usize,
    departure: Option<Departure>,
}

impl AgentCore {
    /// Why this agent stops, if it decided that itself.
    pub fn departure(&self) -> Option<&Departure> {
        self.departure_state.departure.as_ref()
    }

    /// Whether its work directory is deleted when it exits.
    pub const fn is_ephemeral(&self) -> bool {
        self.settings.exit.is_ephemeral
    }

    pub(super) fn on_streams(&mut self, n_open: usize) {
        self.departure_state.n_streams = n_open;
        // A stream may have opened and closed since the last report.
        self.departure_state.idle_since = None;
    }

    /// Stops an ephemeral agent whose credentials were rejected. Other agents keep trying, because
    /// an operator can give them new credentials.
    pub(super) fn on_unauthenticated(
        &mut self,
        now: Timestamp,
        message: String,
        step: &mut AgentStep,
    ) {
        if self.settings.exit.is_ephemeral {
            self.depart(now, Departure::Unauthenticated(message), step);
        }
    }

    /// The next departure, unless something changes before it.
    pub(super) fn next_departure(&self) -> Option<(Timestamp, Departure)> {
        let (policy, state) = (&self.settings.exit, &self.departure_state);
        let after =
            |since: Option<Timestamp>, max: Option<Duration>, reason: fn(_) -> Departure| {
                Some((since? + max?, reason(max?)))
            };
        let candidates = [
            policy.ends_at.map(|at| (at, Departure::Expired)),
            after(state.idle_since, policy.idle_max, Departure::Idle),
            after(
                state.orphaned_since,
                policy.orphaned_max,
                Departure::Orphaned,
            ),
        ];
        let first = candidates.into_iter().flatten().min_by_key(|(at, _)| *at);
        first.filter(|_| self.shutdown_phase == ShutdownPhase::Running)
    }

    /// Updates the idle and disconnected times, and leaves if a limit is reached. Runs after every
    /// input.
    pub(super) fn consider_departure(&mut self, now: Timestamp, step: &mut AgentStep) {
        let is_registered = self.session.is_registered();
        // Without a master it cannot know whether work is waiting.
        let is_idle = is_registered && self.settings.exit.idle_max.is_some() && !self.has_work();
        let since = |holds: bool, before: Option<Timestamp>| holds.then(|| before.unwrap_or(now));
        self.departure_state.idle_since = since(is_idle, self.departure_state.idle_since);
        self.departure_state.orphaned_since =
            since(!is_registered, self.departure_state.orphaned_since);
        if let Some((_, departure)) = self.next_departure().filter(|(at, _)| *at <= now) {
            self.depart(now, departure, step);
        }
    }

    /// Whether the agent has tasks, executors, open streams or volumes. A task counts until its
    /// terminal update is acknowledged.
    fn has_work(&self) -> bool {
        let mut resources = self.settings.resources.iter();
        let is_work = |key| self.tasks.get(key).is_none_or(|task| !task.drains_last());
        // A group that drains last has an executor.
        let is_work_of = |framework| {
            let mut tasks = self.framework_tasks();
            !tasks.any(|task| task.framework() == framework && task.drains_last())
        };
        self.departure_state.n_streams > 0
            || self.containers.values().any(is_work)
            || self
                .executors
                .keys()
                .any(|(framework, _)| is_work_of(framework))
            || self.framework_tasks().any(|task| !task.drains_last())
            || resources.any(|(_, lot, _)| lot.volume().is_some())
    }

    fn depart(&mut self, now: Timestamp, departure: Departure, step: &mut AgentStep) {
        if self.shutdown_phase == ShutdownPhase::Running {
            self.departure_state.departure = Some(departure);
            self.on_stop(now, step);
        }
    }

    fn lets_output_be_collected(&self) -> bool {
        self.settings.exit.is_ephemeral || self.departure_state.departure.is_some()
    }

    /// How long a stopping agent waits while [`Self::awaits_frameworks`] is true.
    pub(super) fn flush_timeout(&self) -> Duration {
        if self.lets_output_be_collected() {
            OUTPUT_COLLECTION_TIMEOUT
        } else {
            UPDATE_FLUSH_TIMEOUT
        }
    }

    /// Whether a stopping agent still has updates or output for frameworks. They acknowledge a
    /// terminal update once they have the task's output.
    pub(super) fn awaits_frameworks(&self) -> bool {
        let mut tasks = self.framework_tasks();
        if self.lets_output_be_collected() {
            self.departure_state.n_streams > 0 || tasks.any(|task| task.n_pending() > 0)
        } else {
            tasks.any(AgentTask::has_unsent)
        }
    }
}
