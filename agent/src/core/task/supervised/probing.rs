//! Probes, hooks and timers of a task with a lifecycle.

use std::time::Duration;

use allotment_proto::allot::task_progress::Hook as WireHook;
use allotment_types::Timestamp;

use super::super::super::check::NOT_ATTEMPTED_RETRY_DELAY;
use super::super::super::lifecycle::{HookAction, LifecycleProber, ProbeEvaluation};
use super::super::super::{AgentEffect, CheckKind, CheckProbeResult};
use super::super::{AgentTask, AgentTaskPhase, TaskKillReason, TaskKillRequest};
use super::LifecycleState;
use super::reports::truncated;

/// A hook that has not finished.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingHook {
    pub(super) kind: WireHook,
    state: HookState,
}

#[derive(Debug, Clone, Copy)]
enum HookState {
    Due(Timestamp),
    Sleeping(Timestamp),
    Running,
}

impl PendingHook {
    pub(super) const fn due(kind: WireHook, at: Timestamp) -> Self {
        let state = HookState::Due(at);
        Self { kind, state }
    }

    const fn check_kind(self) -> CheckKind {
        match self.kind {
            WireHook::PostStart => CheckKind::PostStart,
            WireHook::PreStop => CheckKind::PreStop,
        }
    }

    const fn next_deadline(self) -> Option<Timestamp> {
        match self.state {
            HookState::Due(at) | HookState::Sleeping(at) => Some(at),
            HookState::Running => None,
        }
    }
}

impl LifecycleState {
    pub(super) fn start_probing(&mut self, now: Timestamp) {
        for prober in &mut self.spec.probes {
            prober.start(now, now);
        }
        match self.spec.post_start {
            Some(_) => self.hook = Some(PendingHook::due(WireHook::PostStart, now)),
            None => self.after_post_start(),
        }
    }

    fn has_probe(&self, check_kind: CheckKind) -> bool {
        self.spec
            .probes
            .iter()
            .any(|prober| prober.kind == check_kind)
    }

    fn after_post_start(&mut self) {
        if !self.has_probe(CheckKind::Startup) {
            self.mark_started();
        }
    }

    fn mark_started(&mut self) {
        self.status.started = Some(true);
        self.status.ready = Some(!self.has_probe(CheckKind::Readiness));
        self.is_unreported = true;
    }

    pub(super) fn set_ready(&mut self, is_ready: bool) {
        self.is_unreported |= self.status.ready() != is_ready;
        self.status.ready = Some(is_ready);
    }

    fn note_failure(&mut self, check_kind: CheckKind, reason: &str) {
        let subject = match check_kind {
            CheckKind::Startup => "Startup probe",
            CheckKind::Liveness => "Liveness probe",
            CheckKind::Readiness => "Readiness probe",
            CheckKind::PostStart => "The post_start hook",
            CheckKind::PreStop => "The pre_stop hook",
            CheckKind::Check | CheckKind::Health => "Check",
        };
        let failure = Some(truncated(format!("{subject} failed: {reason}")));
        self.is_unreported |= self.status.probe_failure != failure;
        self.status.probe_failure = failure;
    }

    fn finish_hook(&mut self) {
        if self.hook.take().map(|hook| hook.kind) == Some(WireHook::PostStart) {
            self.after_post_start();
        }
    }

    /// The startup probe runs after `post_start`, and the others after the startup probe.
    fn is_active(&self, prober: &LifecycleProber) -> bool {
        self.hook.is_none() && (prober.kind == CheckKind::Startup) != self.status.started()
    }
}

impl AgentTask {
    /// Resumes probing a container that outlived an agent. Earlier results stay valid until new
    /// ones reach a threshold.
    pub(in super::super) fn resume_probing(&mut self, now: Timestamp) {
        let Some(lifecycle) = &mut self.lifecycle else {
            return;
        };
        let started_at = lifecycle
            .status
            .run
            .as_ref()
            .map_or(0.0, |run| run.started_at);
        let started_at = Duration::try_from_secs_f64(started_at).unwrap_or_default();
        for prober in &mut lifecycle.spec.probes {
            prober.start(now, Timestamp::from_secs(0) + started_at);
        }
    }

    /// Runs the hook and the probes that are due, and clears expired timers.
    pub(in super::super) fn supervise_on_time(
        &mut self,
        now: Timestamp,
        effects: &mut Vec<AgentEffect>,
    ) {
        self.signal_if_overdue(now, effects);
        let is_probed = self.is_running();
        let Some(lifecycle) = self.lifecycle.as_deref_mut() else {
            return;
        };
        lifecycle.restart_at.take_if(|at| *at <= now);
        lifecycle.first_update_at.take_if(|at| *at <= now);
        if self.recovering {
            return;
        }
        let mut run = |kind, probe, timeout| {
            effects.push(AgentEffect::Probe {
                container: self.container.clone(),
                kind,
                probe,
                timeout,
            });
        };
        while let Some(hook) = &mut lifecycle.hook
            && hook.next_deadline().is_some_and(|at| at <= now)
        {
            let (action, timeout) = match (hook.kind, &self.phase) {
                (WireHook::PreStop, AgentTaskPhase::Killing { destroy_at, .. }) => {
                    let remaining_grace = destroy_at.unwrap_or(now).since(now);
                    (lifecycle.spec.pre_stop.as_ref(), remaining_grace)
                }
                _ => (lifecycle.spec.post_start.as_ref(), Duration::MAX),
            };
            match (hook.state, action) {
                (HookState::Due(_), Some(HookAction::Sleep(time))) => {
                    hook.state = HookState::Sleeping(now + *time);
                }
                (HookState::Due(_), Some(HookAction::Probe(probe))) => {
                    hook.state = HookState::Running;
                    run(hook.check_kind(), probe.clone(), timeout);
                }
                _ => {
                    lifecycle.finish_hook();
                    self.changed = true;
                }
            }
        }
        let mut probes = std::mem::take(&mut lifecycle.spec.probes);
        for prober in &mut probes {
            if is_probed
                && lifecycle.is_active(prober)
                && prober.due_at.take_if(|at| *at <= now).is_some()
            {
                run(prober.kind, prober.probe.clone(), prober.timeout);
            }
        }
        lifecycle.spec.probes = probes;
    }

    /// When [`Self::supervise_on_time`] next has something to do.
    pub(in super::super) fn next_lifecycle_deadline(&self) -> Option<Timestamp> {
        let lifecycle = self.lifecycle.as_ref().filter(|_| !self.is_ended())?;
        let probes = lifecycle.spec.probes.iter();
        let probes = probes.filter(|prober| self.is_running() && lifecycle.is_active(prober));
        let probes = probes.filter_map(|prober| prober.due_at);
        let actions = probes.chain(lifecycle.hook.and_then(PendingHook::next_deadline));
        let waits = lifecycle
            .restart_at
            .into_iter()
            .chain(lifecycle.first_update_at);
        actions.filter(|_| !self.recovering).chain(waits).min()
    }

    /// Handles the result of a probe or hook. `grace` is the task's own grace period.
    pub(in super::super) fn on_lifecycle_probed(
        &mut self,
        now: Timestamp,
        (check_kind, result): (CheckKind, &CheckProbeResult),
        grace: Duration,
        effects: &mut Vec<AgentEffect>,
    ) {
        let is_running = self.is_running();
        let Some(lifecycle) = self.lifecycle.as_deref_mut() else {
            return;
        };
        let stop_within = if lifecycle
            .hook
            .is_some_and(|hook| hook.check_kind() == check_kind)
        {
            self.changed = true;
            let keeps_failure = matches!(self.phase, AgentTaskPhase::Killing { kill_reason, .. } if kill_reason == TaskKillReason::ProbeFailed);
            lifecycle
                .on_hook_done(now, (check_kind, result), keeps_failure)
                .then_some(grace)
        } else if is_running {
            lifecycle.on_probe_done(now, check_kind, result, grace)
        } else {
            None
        };
        if let Some(grace) = stop_within {
            let request = TaskKillRequest {
                grace,
                reason: TaskKillReason::ProbeFailed,
                reports_killing: false,
            };
            self.kill_supervised(now, &request, effects);
        }
    }
}

impl LifecycleState {
    /// Returns whether the program must be stopped. With `keeps_failure`, `probe_failure` holds the
    /// cause of the current stop and must be kept.
    fn on_hook_done(
        &mut self,
        now: Timestamp,
        (check_kind, result): (CheckKind, &CheckProbeResult),
        keeps_failure: bool,
    ) -> bool {
        if let (CheckProbeResult::NotAttempted(_), Some(hook)) = (result, &mut self.hook) {
            hook.state = HookState::Due(now + NOT_ATTEMPTED_RETRY_DELAY);
            return false;
        }
        let Some(reason) = result.failure_reason() else {
            self.finish_hook();
            return false;
        };
        self.hook = None;
        if !keeps_failure {
            self.note_failure(check_kind, &reason);
        }
        check_kind == CheckKind::PostStart
    }

    /// Returns the grace period if the program must be stopped.
    fn on_probe_done(
        &mut self,
        now: Timestamp,
        check_kind: CheckKind,
        result: &CheckProbeResult,
        grace: Duration,
    ) -> Option<Duration> {
        let prober = self.spec.probes.iter_mut().find(|p| p.kind == check_kind)?;
        let evaluation = prober.on_probed(now, result);
        let (grace, is_first) = (prober.grace.unwrap_or(grace), prober.has_just_failed());
        match (check_kind, evaluation) {
            (CheckKind::Startup, ProbeEvaluation::Passes) => self.mark_started(),
            (CheckKind::Readiness, ProbeEvaluation::Passes) => self.set_ready(true),
            (_, ProbeEvaluation::Passes | ProbeEvaluation::Undecided) => {}
            (_, ProbeEvaluation::FirstFailure(reason)) => self.note_failure(check_kind, &reason),
            (CheckKind::Readiness, ProbeEvaluation::Fails(reason)) => {
                if is_first || self.status.ready() {
                    self.note_failure(check_kind, &reason);
                }
                self.set_ready(false);
            }
            (_, ProbeEvaluation::Fails(reason)) => {
                self.note_failure(check_kind, &reason);
                return Some(grace);
            }
        }
        None
    }
}
