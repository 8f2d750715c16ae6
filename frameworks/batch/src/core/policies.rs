//! Job policies: `on_exit_…` expressions when a run has ended, `periodic_…` expressions every
//! [`EVERY`], and resource request expressions that are evaluated again for each run.

use std::collections::BTreeSet;

use std::time::Duration;

use allotment_classads::{Ad, Expression, Surroundings, Value};
use allotment_proto::allot::JobSpec;
use allotment_types::Timestamp;

use super::job::{Exit, JobKey, State};
use super::record::HELD_AT_SUBMISSION;
use super::{Core, job_ad};
use crate::submit::values::whole;

/// The interval at which periodic policies are evaluated.
const EVERY: Duration = Duration::from_secs(15);
/// The maximum number of jobs evaluated in one step, because other inputs wait for the step.
const AT_ONCE: usize = 2000;

/// HTCondor's HoldReasonCodes.
const BY_USER: u32 = 1;
const BY_POLICY: u32 = 3;
const JOB_TOO_LONG: u32 = 46;
const RUN_TOO_LONG: u32 = 47;

/// The progress of periodic policy evaluation.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// The clusters with periodic policies.
    clusters: BTreeSet<u32>,
    due: Timestamp,
    /// The last job evaluated in the current round.
    after: Option<JobKey>,
}

/// The policy decision for a job whose run has ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Leave,
    Again,
    Hold {
        code: u32,
        subcode: u32,
        reason: String,
    },
}

fn said<'a>(spec: &'a JobSpec, name: &str) -> Option<&'a str> {
    let mut all = spec.policies.iter().flat_map(|list| &list.items);
    all.find(|policy| policy.name == name)
        .map(|policy| policy.value.as_str())
}

/// HTCondor's text for a policy that applies.
fn is_true(spec: &JobSpec, name: &str) -> String {
    let said = said(spec, name).unwrap_or_default();
    let said = (said.parse::<Expression>()).map_or_else(|_| said.to_owned(), |e| e.to_string());
    format!("The job attribute {name} expression '{said}' evaluated to TRUE")
}

fn is_periodic(spec: &JobSpec) -> bool {
    let all = spec.policies.iter().flat_map(|list| &list.items);
    let periodic = |name: &str| name.starts_with("Periodic") || name.starts_with("Allowed");
    all.into_iter().any(|policy| periodic(&policy.name))
}

/// Evaluates a job's policies against its ad.
struct Judge<'a> {
    spec: &'a JobSpec,
    ad: Ad,
    surroundings: Surroundings,
}

impl Judge<'_> {
    fn worth(&self, name: &str) -> Option<Value> {
        let expression = said(self.spec, name)?.parse::<Expression>().ok()?;
        Some(expression.evaluate(&self.ad, None, &self.surroundings))
    }

    /// Whether the policy evaluates to true. A missing or non-boolean result counts as false.
    fn holds(&self, name: &str) -> bool {
        self.worth(name).and_then(|value| value.as_bool()) == Some(true)
    }

    fn number(&self, name: &str) -> Option<u32> {
        u32::try_from(self.worth(name)?.as_i64()?).ok()
    }

    /// The hold caused by policy `name`, with the submitter's reason or else a text that quotes the
    /// expression.
    fn held_by(&self, name: &str) -> Verdict {
        let reason = match self.worth(&format!("{name}Reason")) {
            Some(Value::Text(text)) if !text.is_empty() => text.to_string(),
            _ => is_true(self.spec, name),
        };
        let subcode = self.number(&format!("{name}SubCode")).unwrap_or(0);
        Verdict::Hold {
            code: BY_POLICY,
            subcode,
            reason,
        }
    }
}

/// Whether the job may be left in the queue after it completes.
pub(super) fn may_stay(spec: &JobSpec) -> bool {
    spec.spool.is_some() || said(spec, "LeaveJobInQueue").is_some()
}

impl Core {
    /// The environment in which expressions are evaluated.
    pub(crate) fn surroundings(&self, now: Timestamp) -> Surroundings {
        Surroundings {
            now: i64::try_from(now.as_millis() / 1000).unwrap_or(i64::MAX),
            zone: self.settings.zone.clone(),
            chance: now.as_nanos(),
            maps: self.settings.maps.clone(),
        }
    }

    fn judge<'a>(&self, now: Timestamp, key: JobKey, spec: &'a JobSpec) -> Option<Judge<'a>> {
        let (job, cluster) = (self.jobs.get(&key)?, self.clusters.get(&key.cluster)?);
        let mut view = self.view(key, job, cluster);
        view.spec = Some(Box::new(spec.clone()));
        Some(Judge {
            spec,
            ad: job_ad::of(&view, now.as_secs_f64()),
            surroundings: self.surroundings(now),
        })
    }

    /// Decides what happens to a job whose run ended with `exit`. HTCondor: `OnExitRemove =
    /// NumJobCompletions > JobMaxRetries || ExitCode is ... || the submitter's expression`.
    pub(super) fn on_exit(
        &self,
        now: Timestamp,
        key: JobKey,
        spec: &JobSpec,
        (exit, success): (Exit, bool),
    ) -> Verdict {
        let completions = self.jobs.get(&key).map_or(0, |job| job.completions);
        let retries = spec.max_retries.map(|most| {
            let is_until = exit.signal.is_none() && exit.code == spec.retry_until;
            !success && !is_until && completions <= most
        });
        let by_retries = if retries == Some(true) {
            Verdict::Again
        } else {
            Verdict::Leave
        };
        if said(spec, "OnExitHold").is_none() && said(spec, "OnExitRemove").is_none() {
            return by_retries;
        }
        let Some(mut judge) = self.judge(now, key, spec) else {
            return by_retries;
        };
        // The run has ended, but the job has not left the queue yet.
        let running = Expression::Literal(Value::Int(job_ad::status("running")));
        judge.ad.insert("JobStatus", running);
        if judge.holds("OnExitHold") {
            return judge.held_by("OnExitHold");
        }
        match judge.worth("OnExitRemove").map(|value| value.as_bool()) {
            Some(Some(true)) => Verdict::Leave,
            None => by_retries,
            Some(_) if retries.is_some() => by_retries,
            Some(Some(false)) => Verdict::Again,
            Some(None) => Verdict::Leave,
        }
    }

    /// The memory for the retry of a job that exceeded its request, according to
    /// `retry_request_memory`.
    pub(super) fn more_memory(&self, key: JobKey) -> Option<u64> {
        let (job, cluster) = (self.jobs.get(&key)?, self.clusters.get(&key.cluster)?);
        let spec = job.spec(key, cluster);
        let number = |name: &str| said(&spec, name)?.parse::<u64>().ok();
        let had = job.size.memory_mib;
        let increase = number("RetryRequestMemoryIncrease").map(|more| had.saturating_add(more));
        let wanted = number("RetryRequestMemory").filter(|more| *more > had);
        let wanted = wanted.or(increase)?;
        let most = number("RetryRequestMemoryMax").unwrap_or(u64::MAX);
        Some(wanted.min(most)).filter(|more| *more > had)
    }

    /// Evaluates the resource request expressions of a job again after it has run.
    pub(super) fn ask_anew_for(&mut self, now: Timestamp, key: JobKey) {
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
        let Some(judge) = self.judge(now, key, &spec) else {
            return;
        };
        let mut edits = job.edits.as_deref().cloned().unwrap_or_default();
        for request in &requests.items {
            let expression = request.value.parse::<Expression>().ok();
            let value = expression.map(|e| e.evaluate(&judge.ad, None, &judge.surroundings));
            let amount = value.and_then(|value| value.as_f64());
            let amount = |parts| whole(&amount?.to_string(), parts);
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
        (job.size, job.priority) =
            self.autoclusters
                .asks((key.cluster, cluster), key.proc, Some(&edits), default);
        job.edits = Some(Box::new(edits));
    }

    /// Registers a cluster for periodic evaluation if any of `specs` has a periodic policy.
    pub(super) fn look_after<'a>(&mut self, id: u32, specs: impl IntoIterator<Item = &'a JobSpec>) {
        if specs.into_iter().any(is_periodic) {
            self.rounds.clusters.insert(id);
        }
    }

    /// Whether jobs of a cluster have periodic policies.
    pub(super) fn is_looked_after(&self, id: u32) -> bool {
        self.rounds.clusters.contains(&id)
    }

    /// When periodic policies are evaluated next.
    pub(super) fn next_round(&self) -> Option<Timestamp> {
        (!self.rounds.clusters.is_empty()).then_some(self.rounds.due)
    }

    /// Evaluates the periodic policies of the next batch of jobs, if a round is due.
    pub(super) fn go_round(&mut self, now: Timestamp) {
        if self.next_round().is_none_or(|due| due > now) {
            return;
        }
        let clusters = std::mem::take(&mut self.rounds.clusters);
        let after = self.rounds.after;
        let from = after.map_or(0, |key| key.cluster);
        let mut keys = Vec::new();
        for id in clusters.range(from..) {
            let begin = after
                .filter(|after| after.cluster == *id)
                .map_or(0, |after| after.proc + 1);
            let room = AT_ONCE - keys.len();
            keys.extend(self.jobs.of(*id, begin).take(room).map(|(key, _)| key));
            if keys.len() == AT_ONCE {
                break;
            }
        }
        self.rounds.clusters = clusters;
        if keys.len() == AT_ONCE {
            self.rounds.after = keys.last().copied();
        } else {
            self.rounds.after = None;
            self.rounds.due = now + EVERY;
        }
        for key in keys {
            self.look_at(now, key);
        }
        let clusters = &self.clusters;
        self.rounds.clusters.retain(|id| clusters.contains_key(id));
    }

    pub(super) fn look_at(&mut self, now: Timestamp, key: JobKey) {
        let (Some(job), Some(cluster)) = (self.jobs.get(&key), self.clusters.get(&key.cluster))
        else {
            return;
        };
        let spec = job.spec(key, cluster);
        if !is_periodic(&spec) {
            return;
        }
        let (held, runs) = match &job.state {
            State::Held { code, .. } => (Some(*code), None),
            State::Running(running) if running.ending.is_some() || running.eviction.is_some() => {
                return;
            }
            State::Running(running) => (None, Some(running.run.launched)),
            State::Idle => (None, None),
        };
        let Some(judge) = self.judge(now, key, &spec) else {
            return;
        };
        if judge.holds("PeriodicRemove") {
            self.remove(now, key, &is_true(&spec, "PeriodicRemove"));
            return;
        }
        if let Some(code) = held {
            // A job that a user held is released only by a user.
            if ![BY_USER, HELD_AT_SUBMISSION].contains(&code) && judge.holds("PeriodicRelease") {
                self.release(now, key, &is_true(&spec, "PeriodicRelease"));
            }
            return;
        }
        if let Some(since) = runs {
            let ran = now.since(since).as_secs();
            for (name, code) in [
                ("AllowedJobDuration", JOB_TOO_LONG),
                ("AllowedExecuteDuration", RUN_TOO_LONG),
            ] {
                if let Some(most) = judge.number(name).filter(|most| ran > u64::from(*most)) {
                    let reason = format!("it exceeded its {name} of {most} s");
                    self.hold(now, key, code, 0, &reason);
                    return;
                }
            }
        }
        if judge.holds("PeriodicHold") {
            if let Verdict::Hold {
                code,
                subcode,
                reason,
            } = judge.held_by("PeriodicHold")
            {
                self.hold(now, key, code, subcode, &reason);
            }
        } else if runs.is_some() && judge.holds("PeriodicVacate") {
            self.vacate(now, key, "its PeriodicVacate expression is true");
        }
    }
}
