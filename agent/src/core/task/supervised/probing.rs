//! Probes, hooks and timers of a task with a lifecycle.

use std::time::Duration;

use allotment_proto::allot::task_progress::Hook as Kind;
use allotment_types::Timestamp;

use super::super::super::check::NOT_MADE_PAUSE;
use super::super::super::lifecycle::{Action, Finding, Prober};
use super::super::super::{Effect, Probed, Which};
use super::super::{Kill, Phase, Task, Why};
use super::Supervised;
use super::reports::shortened;

/// A hook that has not finished.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hook {
    pub(super) kind: Kind,
    state: HookState,
}

#[derive(Debug, Clone, Copy)]
enum HookState {
    Due(Timestamp),
    Sleeping(Timestamp),
    Running,
}

impl Hook {
    pub(super) const fn due(kind: Kind, at: Timestamp) -> Self {
        let state = HookState::Due(at);
        Self { kind, state }
    }

    const fn which(self) -> Which {
        match self.kind {
            Kind::PostStart => Which::PostStart,
            Kind::PreStop => Which::PreStop,
        }
    }

    const fn next_deadline(self) -> Option<Timestamp> {
        match self.state {
            HookState::Due(at) | HookState::Sleeping(at) => Some(at),
            HookState::Running => None,
        }
    }
}

impl Supervised {
    pub(super) fn begin_probing(&mut self, now: Timestamp) {
        for prober in &mut self.spec.probes {
            prober.begin(now, now);
        }
        match self.spec.post_start {
            Some(_) => self.hook = Some(Hook::due(Kind::PostStart, now)),
            None => self.after_post_start(),
        }
    }

    fn has_probe(&self, which: Which) -> bool {
        self.spec.probes.iter().any(|prober| prober.which == which)
    }

    fn after_post_start(&mut self) {
        if !self.has_probe(Which::Startup) {
            self.mark_started();
        }
    }

    fn mark_started(&mut self) {
        self.status.started = Some(true);
        self.status.ready = Some(!self.has_probe(Which::Readiness));
        self.is_unreported = true;
    }

    pub(super) fn set_ready(&mut self, is_ready: bool) {
        self.is_unreported |= self.status.ready() != is_ready;
        self.status.ready = Some(is_ready);
    }

    fn note_failure(&mut self, which: Which, why: &str) {
        let subject = match which {
            Which::Startup => "Startup probe",
            Which::Liveness => "Liveness probe",
            Which::Readiness => "Readiness probe",
            Which::PostStart => "The post_start hook",
            Which::PreStop => "The pre_stop hook",
            Which::Check | Which::Health => "Check",
        };
        let failure = Some(shortened(format!("{subject} failed: {why}")));
        self.is_unreported |= self.status.probe_failure != failure;
        self.status.probe_failure = failure;
    }

    fn finish_hook(&mut self) {
        if self.hook.take().map(|hook| hook.kind) == Some(Kind::PostStart) {
            self.after_post_start();
        }
    }

    /// The startup probe runs after `post_start`, and the others after the startup probe.
    fn is_active(&self, prober: &Prober) -> bool {
        self.hook.is_none() && (prober.which == Which::Startup) != self.status.started()
    }
}

impl Task {
    /// Resumes probing a container that outlived an agent. Earlier results stay valid until new
    /// ones reach a threshold.
    pub(in super::super) fn resume_probing(&mut self, now: Timestamp) {
        let Some(own) = &mut self.lifecycle else {
            return;
        };
        let started_at = own.status.run.as_ref().map_or(0.0, |run| run.started_at);
        let started_at = Duration::try_from_secs_f64(started_at).unwrap_or_default();
        for prober in &mut own.spec.probes {
            prober.begin(now, Timestamp::from_secs(0) + started_at);
        }
    }

    /// Runs the hook and the probes that are due, and clears expired timers.
    pub(in super::super) fn supervise_on_time(
        &mut self,
        now: Timestamp,
        effects: &mut Vec<Effect>,
    ) {
        self.signal_if_overdue(now, effects);
        let is_probed = self.is_running();
        let Some(own) = self.lifecycle.as_deref_mut() else {
            return;
        };
        own.restart_at.take_if(|at| *at <= now);
        own.quiet_until.take_if(|at| *at <= now);
        if self.recovering {
            return;
        }
        let mut run = |which, probe, timeout| {
            effects.push(Effect::Probe {
                container: self.container.clone(),
                which,
                probe,
                timeout,
            });
        };
        while let Some(hook) = &mut own.hook
            && hook.next_deadline().is_some_and(|at| at <= now)
        {
            let (action, timeout) = match (hook.kind, &self.phase) {
                (Kind::PreStop, Phase::Killing { destroy_at, .. }) => {
                    let left = destroy_at.unwrap_or(now).since(now);
                    (own.spec.pre_stop.as_ref(), left)
                }
                _ => (own.spec.post_start.as_ref(), Duration::MAX),
            };
            match (hook.state, action) {
                (HookState::Due(_), Some(Action::Sleep(time))) => {
                    hook.state = HookState::Sleeping(now + *time);
                }
                (HookState::Due(_), Some(Action::Probe(probe))) => {
                    hook.state = HookState::Running;
                    run(hook.which(), probe.clone(), timeout);
                }
                _ => {
                    own.finish_hook();
                    self.changed = true;
                }
            }
        }
        let mut probes = std::mem::take(&mut own.spec.probes);
        for prober in &mut probes {
            if is_probed
                && own.is_active(prober)
                && prober.due_at.take_if(|at| *at <= now).is_some()
            {
                run(prober.which, prober.probe.clone(), prober.timeout);
            }
        }
        own.spec.probes = probes;
    }

    /// When [`Self::supervise_on_time`] next has something to do.
    pub(in super::super) fn next_lifecycle_deadline(&self) -> Option<Timestamp> {
        let own = self.lifecycle.as_ref().filter(|_| !self.is_ended())?;
        let probes = own.spec.probes.iter();
        let probes = probes.filter(|prober| self.is_running() && own.is_active(prober));
        let probes = probes.filter_map(|prober| prober.due_at);
        let actions = probes.chain(own.hook.and_then(Hook::next_deadline));
        let waits = own.restart_at.into_iter().chain(own.quiet_until);
        actions.filter(|_| !self.recovering).chain(waits).min()
    }

    /// Handles the result of a probe or hook. `grace` is the task's own grace period.
    pub(in super::super) fn on_lifecycle_probed(
        &mut self,
        now: Timestamp,
        (which, probed): (Which, &Probed),
        grace: Duration,
        effects: &mut Vec<Effect>,
    ) {
        let is_running = self.is_running();
        let Some(own) = self.lifecycle.as_deref_mut() else {
            return;
        };
        let stop_within = if own.hook.is_some_and(|hook| hook.which() == which) {
            self.changed = true;
            let is_explained =
                matches!(self.phase, Phase::Killing { why, .. } if why == Why::ProbeFailed);
            own.on_hook_done(now, (which, probed), is_explained)
                .then_some(grace)
        } else if is_running {
            own.on_probe_done(now, which, probed, grace)
        } else {
            None
        };
        if let Some(grace) = stop_within {
            let order = Kill {
                grace,
                why: Why::ProbeFailed,
                tells_killing: false,
            };
            self.kill_supervised(now, &order, effects);
        }
    }
}

impl Supervised {
    /// Returns whether the program must be stopped. With `is_explained`, `probe_failure` holds
    /// the cause of the current stop and must be kept.
    fn on_hook_done(
        &mut self,
        now: Timestamp,
        (which, probed): (Which, &Probed),
        is_explained: bool,
    ) -> bool {
        if let (Probed::NotMade(_), Some(hook)) = (probed, &mut self.hook) {
            hook.state = HookState::Due(now + NOT_MADE_PAUSE);
            return false;
        }
        let Some(why) = probed.fault() else {
            self.finish_hook();
            return false;
        };
        self.hook = None;
        if !is_explained {
            self.note_failure(which, &why);
        }
        which == Which::PostStart
    }

    /// Returns the grace period if the program must be stopped.
    fn on_probe_done(
        &mut self,
        now: Timestamp,
        which: Which,
        probed: &Probed,
        grace: Duration,
    ) -> Option<Duration> {
        let prober = self.spec.probes.iter_mut().find(|p| p.which == which)?;
        let finding = prober.on_probed(now, probed);
        let (grace, is_first) = (prober.grace.unwrap_or(grace), prober.has_just_failed());
        match (which, finding) {
            (Which::Startup, Finding::Passes) => self.mark_started(),
            (Which::Readiness, Finding::Passes) => self.set_ready(true),
            (_, Finding::Passes | Finding::Undecided) => {}
            (_, Finding::Falters(why)) => self.note_failure(which, &why),
            (Which::Readiness, Finding::Fails(why)) => {
                if is_first || self.status.ready() {
                    self.note_failure(which, &why);
                }
                self.set_ready(false);
            }
            (_, Finding::Fails(why)) => {
                self.note_failure(which, &why);
                return Some(grace);
            }
        }
        None
    }
}
