//! The mails of jobs that ask for them, with Slurm's subjects, which users' filters match.
//!
//! They wait in memory until the I/O layer takes them, so a crash can lose the latest.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_types::Timestamp;

use super::QueueCore;
use super::job::JobKey;
use crate::internal::job_options;
use crate::internal::job_options::mail::MailRequest;
use crate::internal::job_options::slurm::{long_duration, state_names};
use crate::summary::JobPhase;

/// Further mails are dropped while this many wait.
const OUTBOX_MAX: usize = 10_000;

/// One mail. The subject contains the job's name, which may be any text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JobMail {
    pub(crate) to: String,
    pub(crate) subject: String,
    pub(crate) body: String,
}

#[derive(Debug)]
struct MailedCluster {
    request: MailRequest,
    /// Whether one mail stands for all jobs of its array.
    is_summary: bool,
    has_begun: bool,
    /// The lowest and the highest exit code so far.
    codes: Option<(i32, i32)>,
}

#[derive(Debug, Default)]
pub(super) struct JobMails {
    clusters: BTreeMap<u32, MailedCluster>,
    /// When the running jobs of those clusters started.
    started: BTreeMap<JobKey, Timestamp>,
    /// The warnings that were due until then have been taken.
    warned_until: Timestamp,
    outbox: VecDeque<JobMail>,
    n_sent: u64,
    n_failed: u64,
}

impl JobMails {
    pub(super) fn new(now: Timestamp) -> Self {
        Self {
            warned_until: now,
            ..Self::default()
        }
    }

    pub(super) fn forget_cluster(&mut self, id: u32) {
        self.clusters.remove(&id);
    }

    fn post(&mut self, mail: Option<JobMail>) {
        match mail {
            Some(mail) if self.outbox.len() < OUTBOX_MAX => self.outbox.push_back(mail),
            Some(_) => self.n_failed += 1,
            None => {}
        }
    }
}

fn span(from: Timestamp, to: Timestamp) -> String {
    long_duration(to.since(from).as_secs())
}

impl QueueCore {
    /// Registers a cluster that has just entered the queue, if it asks for mail.
    pub(super) fn register_mail(&mut self, id: u32) {
        let Some(cluster) = self.clusters.get(&id) else {
            return;
        };
        let Some(request) = MailRequest::of(&cluster.template) else {
            return;
        };
        let jobs = || self.jobs.of_cluster(id, 0);
        let runs = jobs().filter_map(|(key, job)| Some((key, &job.running()?.run)));
        (self.mails.started).extend(runs.map(|(key, it)| (key, it.started.unwrap_or(it.launched))));
        let mailed = MailedCluster {
            is_summary: cluster.array.is_some() && !request.has("ARRAY_TASKS"),
            has_begun: cluster.completed + cluster.failed > 0 || jobs().any(|it| it.1.starts > 0),
            codes: None,
            request,
        };
        self.mails.clusters.insert(id, mailed);
    }

    /// The mail about an event, if the job asks for this type.
    fn mail(&self, key: JobKey, kind: &str, event: &str, detail: Option<&str>) -> Option<JobMail> {
        let mailed = self.mails.clusters.get(&key.cluster);
        let mailed = mailed.filter(|it| it.request.has(kind))?;
        let (cluster, id) = (self.clusters.get(&key.cluster)?, key.cluster);
        let (subject, job) = match &cluster.array {
            None => (format!("Job_id={id}"), id.to_string()),
            Some(_) if mailed.is_summary => (
                format!("Array Summary Job_id={id}_* ({id})"),
                id.to_string(),
            ),
            Some(array) => {
                let (job, own) = (format!("{id}_{}", key.proc), array.job_id(id, key.proc));
                (format!("Array Task Job_id={job} ({own})"), job)
            }
        };
        let detail = detail.map(|text| format!("Reason: {text}\n"));
        Some(JobMail {
            to: mailed.request.recipients().to_owned(),
            subject: format!("Slurm {subject} Name={} {event}", cluster.batch_name),
            body: format!(
                "Directory: {}\n{}Details: sacct -j {job}\n",
                cluster.template.initial_dir(),
                detail.unwrap_or_default()
            ),
        })
    }

    pub(super) fn mail_start(&mut self, now: Timestamp, key: JobKey) {
        let Some((mailed, job)) =
            (self.mails.clusters.get_mut(&key.cluster)).zip(self.clusters.get(&key.cluster))
        else {
            return;
        };
        // After a takeover, a run is seen to start again.
        if self.mails.started.contains_key(&key) {
            return;
        }
        self.mails.started.insert(key, now);
        let event = match (
            mailed.is_summary,
            std::mem::replace(&mut mailed.has_begun, true),
        ) {
            (true, true) => return,
            (true, false) => "Began".to_owned(),
            (false, _) => format!("Began, Queued time {}", span(job.submitted, now)),
        };
        self.mails.post(self.mail(key, "BEGIN", &event, None));
    }

    /// Reports that a job is to run again, if it has lost its run.
    pub(super) fn mail_requeue(&mut self, key: JobKey) {
        if let Some(started) = self.mails.started.get(&key).copied()
            && let Some(job) = self.jobs.get(&key).filter(|it| it.running().is_none())
        {
            let event = format!("Requeued, Run time {}", span(started, self.now));
            let mail = self.mail(key, "REQUEUE", &event, job.reason.as_deref());
            let is_own = (self.mails.clusters.get(&key.cluster)).is_some_and(|it| !it.is_summary);
            self.mails.started.remove(&key);
            self.mails.post(mail.filter(|_| is_own));
        }
    }

    pub(super) fn mail_invalid_dependency(&mut self, key: JobKey) {
        let mail = self.mail(key, "INVALID_DEPEND", "Invalid dependency", None);
        self.mails.post(mail);
    }

    /// Reports the end of a job that its cluster has already counted.
    pub(super) fn mail_end(
        &mut self,
        key: JobKey,
        (phase, code): (JobPhase, i32),
        reason: Option<&str>,
    ) {
        let Some((mailed, cluster)) =
            (self.mails.clusters.get_mut(&key.cluster)).zip(self.clusters.get(&key.cluster))
        else {
            return;
        };
        let started = self.mails.started.remove(&key).unwrap_or(self.now);
        let run_time = format!("Run time {}", span(started, self.now));
        let (low, high) = mailed
            .codes
            .map_or((code, code), |(low, high)| (low.min(code), high.max(code)));
        mailed.codes = Some((low, high));
        let is_summary = mailed.is_summary;
        let (has_failed, outcome) = if is_summary {
            if cluster.completed + cluster.failed + cluster.removed < cluster.total {
                return;
            }
            let state = match (cluster.failed, cluster.completed) {
                (1.., 1..) => "Mixed",
                _ => state_names(phase).0,
            };
            let outcome = format!("{state}, ExitCode [{low}-{high}]");
            (cluster.failed > 0, outcome)
        } else {
            let has_failed = !matches!(phase, JobPhase::Completed | JobPhase::Cancelled);
            let outcome = format!("{run_time}, {}, ExitCode {code}", state_names(phase).0);
            (has_failed, outcome)
        };
        if phase == JobPhase::TimedOut {
            let event = format!("Reached time limit, {run_time}");
            self.mails.post(self.mail(key, "TIME_LIMIT", &event, None));
        }
        let failed =
            has_failed.then(|| self.mail(key, "FAIL", &format!("Failed, {outcome}"), reason));
        // As in Slurm, END covers a failure only in the summary of an array.
        let has_ended = is_summary || !has_failed;
        let ended = has_ended.then(|| self.mail(key, "END", &format!("Ended, {outcome}"), reason));
        let mail = failed.flatten().or_else(|| ended.flatten());
        self.mails.post(mail);
    }

    /// The mails of jobs that have just reached a part of their time limit.
    fn time_warnings(&self, now: Timestamp) -> impl Iterator<Item = JobMail> {
        let parts = [
            (50, "TIME_LIMIT_50"),
            (80, "TIME_LIMIT_80"),
            (90, "TIME_LIMIT_90"),
        ];
        let runs = self.mails.started.iter();
        let candidates = runs.flat_map(move |(key, started)| parts.map(|it| (*key, *started, it)));
        candidates.filter_map(move |(key, started, (percent, kind))| {
            (self.mails.clusters.get(&key.cluster)).filter(|it| it.request.has(kind))?;
            let edits = self.jobs.get(&key)?.edits.as_deref();
            let spec = edits.filter(|it| crate::internal::submit::spec::replaces_options(it));
            let spec = spec.unwrap_or(&self.clusters.get(&key.cluster)?.template);
            let limit = u64::from(job_options::time_limit(spec)?);
            let due = started + Duration::from_secs(limit * percent / 100);
            (self.mails.warned_until < due && due <= now).then_some(())?;
            let event = format!(
                "Reached {percent}% of time limit, Run time {}",
                span(started, now)
            );
            self.mail(key, kind, &event, None)
        })
    }

    pub(crate) fn has_mail(&self, now: Timestamp) -> bool {
        !self.mails.outbox.is_empty() || self.time_warnings(now).next().is_some()
    }

    /// The mails to send, in the order of their events.
    pub(crate) fn take_mail(&mut self, now: Timestamp) -> Vec<JobMail> {
        let mut mails = Vec::from(std::mem::take(&mut self.mails.outbox));
        mails.extend(self.time_warnings(now));
        self.mails.warned_until = now;
        mails
    }

    pub(crate) const fn count_mail(&mut self, n_sent: u64, n_failed: u64) {
        self.mails.n_sent += n_sent;
        self.mails.n_failed += n_failed;
    }

    /// How many mails were sent, and how many were not.
    pub(crate) const fn mail_counts(&self) -> (u64, u64) {
        (self.mails.n_sent, self.mails.n_failed)
    }
}
