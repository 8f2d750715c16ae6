//! The cores and GPUs that each user's jobs use over all accounts, and the operator's limits on them.
//!
//! A job counts against its owner, because its submitter chooses the name of its account freely.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_proto::limits::{UsageLimits, UserLimit};
use allotment_types::Fixed;

use super::charges::JobCharge;

#[derive(Debug)]
struct JobOwner {
    name: Arc<str>,
    limit: UserLimit,
    cpus_milli: u64,
    gpus_milli: u64,
}

/// All owners, indexed by number.
#[derive(Debug, Default)]
pub(super) struct JobOwners {
    numbers: BTreeMap<Arc<str>, u32>,
    all: Vec<JobOwner>,
    limits: Arc<UsageLimits>,
}

/// A limited resource that a job requests. The amounts are thousandths.
#[derive(Debug, Clone, Copy)]
pub(super) struct LimitedRequest<'a> {
    user: &'a str,
    resource: &'static str,
    limit: u64,
    used: u64,
    requested: u64,
}

impl LimitedRequest<'_> {
    /// How many more such jobs the limit admits.
    pub(super) const fn n_admitted(&self) -> u64 {
        self.limit.saturating_sub(self.used) / self.requested
    }

    /// The cause and the advice, if the limit admits none.
    pub(super) fn explain(&self) -> [String; 2] {
        let Self { user, resource, .. } = self;
        let [limit, used, requested] =
            [self.limit, self.used, self.requested].map(Fixed::from_thousandths);
        let (cause, advice) = if requested > limit {
            (
                format!("this job alone requests {requested}"),
                "request less",
            )
        } else {
            (
                format!("running jobs use {used}, and this one requests {requested}"),
                "wait for them to end",
            )
        };
        [
            format!("user {user} is limited to {limit} {resource}: {cause}"),
            format!(
                "{advice}, or ask an operator to run `allot job limit set {user} --{resource} {}`",
                used.saturating_add(requested)
            ),
        ]
    }
}

impl JobOwners {
    /// Returns an owner's number, and adds the owner if needed.
    pub(super) fn number(&mut self, name: &str) -> u32 {
        if let Some(number) = self.numbers.get(name) {
            return *number;
        }
        let (number, name) = (
            u32::try_from(self.all.len()).unwrap_or(u32::MAX),
            Arc::<str>::from(name),
        );
        self.numbers.insert(Arc::clone(&name), number);
        self.all.push(JobOwner {
            limit: self.limits.of_user(&name),
            name,
            cpus_milli: 0,
            gpus_milli: 0,
        });
        number
    }

    pub(super) fn set_limits(&mut self, limits: Arc<UsageLimits>) {
        for owner in &mut self.all {
            owner.limit = limits.of_user(&owner.name);
        }
        self.limits = limits;
    }

    pub(super) fn has_limits(&self) -> bool {
        !self.limits.users.is_empty()
    }

    /// Calls `change` with the owner's usage of each resource, and the job's amount of it.
    pub(super) fn record_usage(&mut self, job: JobCharge, change: impl Fn(&mut u64, u64)) {
        if let Some(owner) = self.all.get_mut(job.owner as usize) {
            change(&mut owner.cpus_milli, job.cpus_milli);
            change(&mut owner.gpus_milli, job.gpus_milli);
        }
    }

    /// The resources of a job on which its owner has a limit.
    pub(super) fn limited_requests(
        &self,
        job: JobCharge,
    ) -> impl Iterator<Item = LimitedRequest<'_>> {
        let owner = self.all.get(job.owner as usize).into_iter();
        owner.flat_map(move |owner| {
            let resources = [
                (
                    "cpus",
                    owner.limit.cpus_milli,
                    owner.cpus_milli,
                    job.cpus_milli,
                ),
                (
                    "gpus",
                    owner.limit.gpus_milli,
                    owner.gpus_milli,
                    job.gpus_milli,
                ),
            ];
            resources
                .into_iter()
                .filter_map(move |(resource, limit, used, requested)| {
                    Some(LimitedRequest {
                        user: &owner.name,
                        resource,
                        limit: limit.filter(|_| requested > 0)?,
                        used,
                        requested,
                    })
                })
        })
    }
}
