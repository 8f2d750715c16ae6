//! Applies the operator's usage limits, which arrive with the master's plan, to jobs.
//!
//! The limits never change a job's description, so raising or removing one takes effect at once.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::Offer;
use allotment_proto::internal::allot::{ClusterSubmission, JobSpec};
use allotment_proto::limits::{MaxRunTime, RunTimeExceeded};

use super::QueueCore;
use super::job::{JobKey, JobSize, default_cpus_milli};
use super::offer_remainder::OfferRemainder;
use crate::internal::job_options;
use crate::internal::submit::spec;

/// The longer of a job's run time and its time limit.
fn declared_time(spec: &JobSpec) -> Duration {
    let seconds = (spec.runtime_seconds).max(job_options::time_limit(spec).map(u64::from));
    Duration::from_secs(seconds.unwrap_or(0))
}

impl QueueCore {
    /// How many more jobs of this size their owner may start. `None` means any number.
    pub(super) fn jobs_within_user_limit(&self, size: JobSize) -> Option<u64> {
        let owners = &self.autoclusters.accounts.owners;
        if !owners.has_limits() {
            return None;
        }
        let requests = owners.limited_requests(self.autoclusters.charge(size));
        requests.map(|it| it.n_admitted()).min()
    }

    /// The longest run time of such jobs. DAG runners, which have no cores, are exempt.
    pub(super) fn max_run_time(&self, size: JobSize) -> Option<MaxRunTime> {
        let limits = &self.scheduler.plan().limits;
        if limits.max_run_seconds.is_empty() || size.cpus_milli == 0 {
            return None;
        }
        limits.max_run_time(&self.role_of(size))
    }

    /// The declared run time, or else the role's longest one. It is 0 if neither exists.
    pub(super) fn run_time_secs(&self, size: JobSize) -> u64 {
        match size.runtime_secs {
            0 => self.max_run_time(size).map_or(0, |it| it.time.as_secs()),
            declared => declared,
        }
    }

    /// Whether an agent stays for the run time that the role gives to a job that declares none.
    pub(super) fn stays_for_implied_run_time(&self, size: JobSize, offer: &Offer) -> bool {
        size.runtime_secs > 0
            || self.max_run_time(size).is_none_or(|limit| {
                limit.time.as_secs() <= OfferRemainder::from_offer(self.now, offer).available_secs
            })
    }

    /// After how long the agent kills a run.
    pub(super) fn time_limit(&self, size: JobSize, spec: &JobSpec) -> Option<Duration> {
        let own = job_options::time_limit(spec).map(|it| Duration::from_secs(it.into()));
        let of_role = self.max_run_time(size).map(|it| it.time);
        own.into_iter().chain(of_role).min()
    }

    /// The remark on a run that has timed out, if its time limit is its role's.
    pub(super) fn role_timeout_remark(&self, key: JobKey) -> Option<String> {
        let job = self.jobs.get(&key)?;
        let limit = self.max_run_time(job.size)?;
        let spec = job.spec(key, self.clusters.get(&key.cluster)?);
        (self.time_limit(job.size, &spec) == Some(limit.time))
            .then(|| format!("it reached {limit}; see `allot role max-time show`"))
    }

    fn exceeded_run_time(&self, size: JobSize) -> Option<RunTimeExceeded> {
        let limit = self.max_run_time(size)?;
        limit.check(Duration::from_secs(size.runtime_secs)).err()
    }

    pub(super) fn is_over_usage_limit(&self, size: JobSize) -> bool {
        self.jobs_within_user_limit(size) == Some(0) || self.exceeded_run_time(size).is_some()
    }

    /// The number of idle jobs that wait for a usage limit.
    pub fn n_over_usage_limit(&self) -> usize {
        let sizes = self.idle.heads().map(|(size, _)| size);
        let limited = sizes.filter(|size| self.is_over_usage_limit(*size));
        limited.map(|size| self.idle.count(size)).sum()
    }

    /// A cause and an advice for each limit that keeps an idle job waiting.
    pub fn explain_usage_limits(&self, key: JobKey) -> Vec<String> {
        let Some(size) = self.jobs.get(&key).map(|job| job.size) else {
            return Vec::new();
        };
        let requests = self
            .autoclusters
            .accounts
            .owners
            .limited_requests(self.autoclusters.charge(size));
        let of_user = requests
            .filter(|it| it.n_admitted() == 0)
            .map(|it| it.explain());
        let of_role = self
            .exceeded_run_time(size)
            .map(|it| [it.cause(), it.advice()]);
        of_user.chain(of_role).flatten().collect()
    }

    /// Rejects a submission in which a job declares more time than its role allows.
    pub(super) fn check_run_times(
        &self,
        cluster: &ClusterSubmission,
    ) -> Result<(), RunTimeExceeded> {
        let (limits, template) = (&self.scheduler.plan().limits, &cluster.template);
        if limits.max_run_seconds.is_empty() {
            return Ok(());
        }
        let check = |job: &JobSpec| {
            let team = self.team_of(job.accounting_group.as_deref().unwrap_or(&cluster.owner));
            let has_cores = job.cpus_milli.is_some() || default_cpus_milli(template.universe) > 0;
            match limits.max_run_time(team.as_ref().unwrap_or(&self.settings.role)) {
                Some(limit) if has_cores => limit.check(declared_time(job)),
                Some(_) | None => Ok(()),
            }
        };
        check(template)?;
        let changes = cluster.procs.iter().filter_map(|it| it.changes.as_ref());
        let patterns = cluster.tables.iter().flat_map(|table| &table.patterns);
        changes
            .chain(patterns)
            .try_for_each(|changes| check(&spec::overlay(template, changes)))
    }

    /// The same for an edit of these jobs.
    pub(super) fn check_edited_run_time(
        &self,
        keys: &BTreeSet<JobKey>,
        changes: &JobSpec,
    ) -> Result<(), RunTimeExceeded> {
        let declared = declared_time(changes);
        let mut limits = keys
            .iter()
            .filter_map(|key| self.max_run_time(self.jobs.get(key)?.size));
        limits.try_for_each(|limit| limit.check(declared))
    }
}
