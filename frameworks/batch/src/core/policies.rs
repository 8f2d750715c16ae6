//! Job policies: `on_exit_…` expressions when a run has ended, `periodic_…` expressions every
//! [`PERIODIC_INTERVAL`], and resource request expressions that are evaluated again for each run.
//!
//! A *round* is one evaluation of all jobs with periodic policies. It may take several steps.

use std::collections::BTreeSet;

use std::time::Duration;

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::JobSpec;
use allotment_types::Timestamp;

use super::job::{BatchJobState, JobKey, RunExit};
use super::record::HELD_AT_SUBMISSION;
use super::{QueueCore, job_ad};
use crate::internal::job_options::policy_text;
use crate::internal::submit::values::positive_amount;

/// The interval at which periodic policies are evaluated.
const PERIODIC_INTERVAL: Duration = Duration::from_secs(15);
/// The maximum number of jobs evaluated in one step, because other inputs wait for the step.
const JOBS_PER_STEP_MAX: usize = 2000;

/// HTCondor's HoldReasonCodes.
const BY_USER: u32 = 1;
const BY_POLICY: u32 = 3;
const JOB_TOO_LONG: u32 = 46;
const RUN_TOO_LONG: u32 = 47;

/// The progress of periodic policy evaluation.
#[derive(Debug, Default)]
pub(super) struct PolicyRounds {
    /// The clusters with periodic policies.
    clusters: BTreeSet<u32>,
    due: Timestamp,
    /// The last job evaluated in the current round.
    after: Option<JobKey>,
}

/// The policy decision for a job whose run has ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ExitPolicyVerdict {
    Complete,
    Retry,
    Hold {
        code: u32,
        subcode: u32,
        reason: String,
    },
}

/// HTCondor's reason text for a policy expression that evaluated to true.
fn triggered_reason(spec: &JobSpec, name: &str) -> String {
    let text = policy_text(spec, name).unwrap_or_default();
    let text = (text.parse::<AdExpression>()).map_or_else(|_| text.to_owned(), |e| e.to_string());
    format!("The job attribute {name} expression '{text}' evaluated to TRUE")
}

fn is_periodic(spec: &JobSpec) -> bool {
    let policies = spec.policies.iter().flat_map(|list| &list.items);
    let periodic = |name: &str| name.starts_with("Periodic") || name.starts_with("Allowed");
    policies.into_iter().any(|policy| periodic(&policy.name))
}

/// Evaluates a job's policies against its ad.
struct PolicyEvaluator<'a> {
    spec: &'a JobSpec,
    ad: ClassAd,
    environment: AdEnvironment,
}

impl PolicyEvaluator<'_> {
    fn evaluate(&self, name: &str) -> Option<AdValue> {
        let expression = policy_text(self.spec, name)?.parse::<AdExpression>().ok()?;
        Some(expression.evaluate(&self.ad, None, &self.environment))
    }

    /// Whether the policy evaluates to true. A missing or non-boolean result counts as false.
    fn is_true(&self, name: &str) -> bool {
        self.evaluate(name).and_then(|value| value.as_bool()) == Some(true)
    }

    fn number(&self, name: &str) -> Option<u32> {
        u32::try_from(self.evaluate(name)?.as_i64()?).ok()
    }

    /// The hold caused by policy `name`, with the submitter's reason or else a text that quotes the
    /// expression.
    fn hold_verdict(&self, name: &str) -> ExitPolicyVerdict {
        let reason = match self.evaluate(&format!("{name}Reason")) {
            Some(AdValue::Text(text)) if !text.is_empty() => text.to_string(),
            _ => triggered_reason(self.spec, name),
        };
        let subcode = self.number(&format!("{name}SubCode")).unwrap_or(0);
        ExitPolicyVerdict::Hold {
            code: BY_POLICY,
            subcode,
            reason,
        }
    }
}

/// Whether the job may be left in the queue after it completes.
pub(super) fn may_stay_in_queue(spec: &JobSpec) -> bool {
    spec.spool.is_some() || policy_text(spec, "LeaveJobInQueue").is_some()
}

impl QueueCore {
    /// The environment in which expressions are evaluated.
    pub(crate) fn ad_environment(&self, now: Timestamp) -> AdEnvironment {
        AdEnvironment {
            now: i64::try_from(now.as_millis() / 1000).unwrap_or(i64::MAX),
            zone: self.settings.zone.clone(),
            random_seed: now.as_nanos(),
            maps: self.settings.maps.clone(),
        }
    }

    fn policy_evaluator<'a>(
        &self,
        now: Timestamp,
        key: JobKey,
        spec: &'a JobSpec,
    ) -> Option<PolicyEvaluator<'a>> {
        let (job, cluster) = (self.jobs.get(&key)?, self.clusters.get(&key.cluster)?);
        let mut view = self.view(key, job, cluster);
        view.spec = Some(Box::new(spec.clone()));
        Some(PolicyEvaluator {
            spec,
            ad: job_ad::from_view(&view, now.as_secs_f64()),
            environment: self.ad_environment(now),
        })
    }

    /// The value of a job's policy, if it is a whole number.
    pub(super) fn policy_number(
        &self,
        now: Timestamp,
        key: JobKey,
        spec: &JobSpec,
        name: &str,
    ) -> Option<u32> {
        let literal = policy_text(spec, name)?.parse().ok();
        literal.or_else(|| self.policy_evaluator(now, key, spec)?.number(name))
    }

    /// Decides what happens to a job whose run ended with `exit`. HTCondor: `OnExitRemove =
    /// NumJobCompletions > JobMaxRetries || ExitCode is ... || the submitter's expression`.
    pub(super) fn exit_policy_verdict(
        &self,
        now: Timestamp,
        key: JobKey,
        spec: &JobSpec,
        (exit, success): (RunExit, bool),
    ) -> ExitPolicyVerdict {
        let completions = self.jobs.get(&key).map_or(0, |job| job.completions);
        let retries = spec.max_retries.map(|max| {
            let is_until = exit.signal.is_none() && exit.code == spec.retry_until;
            !success && !is_until && completions <= max
        });
        let by_retries = if retries == Some(true) {
            ExitPolicyVerdict::Retry
        } else {
            ExitPolicyVerdict::Complete
        };
        if policy_text(spec, "OnExitHold").is_none() && policy_text(spec, "OnExitRemove").is_none()
        {
            return by_retries;
        }
        let Some(mut evaluator) = self.policy_evaluator(now, key, spec) else {
            return by_retries;
        };
        // The run has ended, but the job has not left the queue yet.
        let running = AdExpression::Literal(AdValue::Int(job_ad::status("running")));
        evaluator.ad.insert("JobStatus", running);
        if evaluator.is_true("OnExitHold") {
            return evaluator.hold_verdict("OnExitHold");
        }
        match evaluator
            .evaluate("OnExitRemove")
            .map(|value| value.as_bool())
        {
            Some(Some(true)) => ExitPolicyVerdict::Complete,
            None => by_retries,
            Some(_) if retries.is_some() => by_retries,
            Some(Some(false)) => ExitPolicyVerdict::Retry,
            Some(None) => ExitPolicyVerdict::Complete,
        }
    }

    /// The memory for the retry of a job that exceeded its request, according to
    /// `retry_request_memory`.
    pub(super) fn retry_memory_mib(&self, key: JobKey) -> Option<u64> {
        let (job, cluster) = (self.jobs.get(&key)?, self.clusters.get(&key.cluster)?);
        let spec = job.spec(key, cluster);
        let number = |name: &str| policy_text(&spec, name)?.parse::<u64>().ok();
        let current = job.size.memory_mib;
        let increase = number("RetryRequestMemoryIncrease").map(|mib| current.saturating_add(mib));
        let wanted = number("RetryRequestMemory").filter(|mib| *mib > current);
        let wanted = wanted.or(increase)?;
        let max = number("RetryRequestMemoryMax").unwrap_or(u64::MAX);
        Some(wanted.min(max)).filter(|mib| *mib > current)
    }

    /// Evaluates the resource request expressions of a job again after it has run.
    pub(super) fn reevaluate_requests(&mut self, now: Timestamp, key: JobKey) {
        let Some(cluster) = self.clusters.get(&key.cluster) else {
            return;
        };
        let Some(job) = self.jobs.get(&key).filter(|job| job.starts > 0) else {
            return;
        };
        let spec = job.spec(key, cluster);
        let Some(requests) = &spec.requests else {
            return;
        };
        let Some(evaluator) = self.policy_evaluator(now, key, &spec) else {
            return;
        };
        let mut edits = job.edits.as_deref().cloned().unwrap_or_default();
        for request in &requests.items {
            let expression = request.value.parse::<AdExpression>().ok();
            let value = expression.map(|e| e.evaluate(&evaluator.ad, None, &evaluator.environment));
            let amount = value.and_then(|value| value.as_f64());
            let amount = |parts| positive_amount(&amount?.to_string(), parts);
            match request.name.as_str() {
                "RequestCpus" => edits.cpus_milli = amount(1000.0).or(edits.cpus_milli),
                "RequestMemory" => edits.memory_mib = amount(1.0).or(edits.memory_mib),
                _ => edits.disk_kib = amount(1.0).or(edits.disk_kib),
            }
        }
        self.set_edits(key, edits);
    }

    /// Replaces the edits of a job that is not in the idle queue.
    pub(super) fn set_edits(&mut self, key: JobKey, edits: JobSpec) {
        let default = self.settings.default_memory_mib;
        let (Some(cluster), Some(job)) = (self.clusters.get(&key.cluster), self.jobs.get_mut(&key))
        else {
            return;
        };
        (job.size, job.priority) = self.autoclusters.size_and_priority(
            (
                key.cluster,
                cluster,
                self.remote.clusters.contains(&key.cluster),
            ),
            key.proc,
            Some(&edits),
            default,
        );
        job.edits = Some(Box::new(edits));
    }

    /// Registers a cluster for periodic evaluation if any of `specs` has a periodic policy.
    pub(super) fn register_periodic_policies<'a>(
        &mut self,
        id: u32,
        specs: impl IntoIterator<Item = &'a JobSpec>,
    ) {
        if specs.into_iter().any(is_periodic) {
            self.policy_rounds.clusters.insert(id);
        }
    }

    /// Whether jobs of a cluster have periodic policies.
    pub(super) fn has_periodic_policies(&self, id: u32) -> bool {
        self.policy_rounds.clusters.contains(&id)
    }

    /// When periodic policies are evaluated next.
    pub(super) fn next_policy_round(&self) -> Option<Timestamp> {
        (!self.policy_rounds.clusters.is_empty()).then_some(self.policy_rounds.due)
    }

    /// Evaluates the periodic policies of the next batch of jobs, if a round is due.
    pub(super) fn run_policy_round(&mut self, now: Timestamp) {
        if self.next_policy_round().is_none_or(|due| due > now) {
            return;
        }
        let clusters = std::mem::take(&mut self.policy_rounds.clusters);
        let after = self.policy_rounds.after;
        let from = after.map_or(0, |key| key.cluster);
        let mut keys = Vec::new();
        for id in clusters.range(from..) {
            let first_proc = after
                .filter(|after| after.cluster == *id)
                .map_or(0, |after| after.proc + 1);
            let n_remaining = JOBS_PER_STEP_MAX - keys.len();
            keys.extend(
                self.jobs
                    .of_cluster(*id, first_proc)
                    .take(n_remaining)
                    .map(|(key, _)| key),
            );
            if keys.len() == JOBS_PER_STEP_MAX {
                break;
            }
        }
        self.policy_rounds.clusters = clusters;
        if keys.len() == JOBS_PER_STEP_MAX {
            self.policy_rounds.after = keys.last().copied();
        } else {
            self.policy_rounds.after = None;
            self.policy_rounds.due = now + PERIODIC_INTERVAL;
        }
        for key in keys {
            self.apply_periodic_policies(now, key);
        }
        let clusters = &self.clusters;
        self.policy_rounds
            .clusters
            .retain(|id| clusters.contains_key(id));
    }

    pub(super) fn apply_periodic_policies(&mut self, now: Timestamp, key: JobKey) {
        let (Some(job), Some(cluster)) = (self.jobs.get(&key), self.clusters.get(&key.cluster))
        else {
            return;
        };
        let spec = job.spec(key, cluster);
        if !is_periodic(&spec) {
            return;
        }
        let (hold_code, running_since) = match &job.state {
            BatchJobState::Held { code, .. } => (Some(*code), None),
            BatchJobState::Running(running)
                if running.ending.is_some() || running.eviction.is_some() =>
            {
                return;
            }
            BatchJobState::Running(running) => (None, Some(running.run.launched)),
            BatchJobState::Idle => (None, None),
        };
        let Some(evaluator) = self.policy_evaluator(now, key, &spec) else {
            return;
        };
        if evaluator.is_true("PeriodicRemove") {
            self.remove(now, key, &triggered_reason(&spec, "PeriodicRemove"));
            return;
        }
        if let Some(code) = hold_code {
            // A job that a user held is released only by a user.
            if ![BY_USER, HELD_AT_SUBMISSION].contains(&code)
                && evaluator.is_true("PeriodicRelease")
            {
                self.release(now, key, &triggered_reason(&spec, "PeriodicRelease"));
            }
            return;
        }
        if let Some(since) = running_since {
            let ran = now.since(since).as_secs();
            for (name, code) in [
                ("AllowedJobDuration", JOB_TOO_LONG),
                ("AllowedExecuteDuration", RUN_TOO_LONG),
            ] {
                if let Some(max) = evaluator.number(name).filter(|max| ran > u64::from(*max)) {
                    let reason = format!("it exceeded its {name} of {max} s");
                    self.hold(now, key, code, 0, &reason);
                    return;
                }
            }
        }
        if evaluator.is_true("PeriodicHold") {
            if let ExitPolicyVerdict::Hold {
                code,
                subcode,
                reason,
            } = evaluator.hold_verdict("PeriodicHold")
            {
                self.hold(now, key, code, subcode, &reason);
            }
        } else if running_since.is_some() && evaluator.is_true("PeriodicVacate") {
            self.vacate(now, key, "its PeriodicVacate expression is true");
        }
    }
}
