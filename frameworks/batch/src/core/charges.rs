//! What running jobs are charged to their accounts and owners.

use allotment_proto::internal::allot::JobSpec;
use allotment_types::TaskId;

use super::job::{AccountCharge, ActiveRun, BatchJob, JobKey, JobSize};
use super::{QueueCore, QueueRecord};

/// The amounts of all nodes of a job, and the numbers of its account and owner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct JobCharge {
    pub(super) account: u32,
    pub(super) owner: u32,
    pub(super) cpus_milli: u64,
    pub(super) memory_mib: u64,
    pub(super) gpus_milli: u64,
}

impl JobCharge {
    /// The charge of a job whose nodes are all like its first.
    pub(super) fn of_size(size: JobSize, owner: u32) -> Self {
        let total = |each: u64| each.saturating_mul(size.nodes.max(1));
        Self {
            account: size.account,
            owner,
            cpus_milli: total(size.cpus_milli),
            memory_mib: total(size.memory_mib),
            gpus_milli: total(size.gpus_milli),
        }
    }

    /// The charge of a job whose nodes may differ. `specs` describe it, the one that wins first.
    pub(super) fn of_job<'a>(
        size: JobSize,
        owner: u32,
        specs: impl Iterator<Item = &'a JobSpec>,
    ) -> Self {
        let mut parallel = specs.filter_map(|spec| spec.parallel.as_ref());
        let Some(parallel) = parallel.next().filter(|_| size.nodes > 0) else {
            return Self::of_size(size, owner);
        };
        let total = |own: fn(&JobSpec) -> Option<u64>, default: u64| {
            parallel.nodes.iter().fold(0, |sum: u64, nodes| {
                let each = nodes.changes.as_ref().and_then(own).unwrap_or(default);
                sum.saturating_add(each.saturating_mul(nodes.count.into()))
            })
        };
        Self {
            account: size.account,
            owner,
            cpus_milli: total(|it| it.cpus_milli, size.cpus_milli),
            memory_mib: total(|it| it.memory_mib, size.memory_mib),
            gpus_milli: total(|it| Some(u64::from(it.gpus?) * 1000), size.gpus_milli),
        }
    }

    /// The part that [`ActiveRun::charged_to`] shows.
    pub(super) const fn account_charge(self) -> AccountCharge {
        AccountCharge {
            account: self.account,
            cpus_milli: self.cpus_milli,
        }
    }
}

impl QueueCore {
    /// Charges a running job for its size.
    pub(super) fn start_charging(&mut self, key: JobKey) {
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        let charge = self.autoclusters.charge(job.size);
        if let Some(running) = job.running_mut() {
            running.charged_to = charge.account_charge();
            let task = running.run.task.clone();
            self.release_charge(&task);
            self.charges.insert(task, charge);
            self.record_usage(charge, true);
        }
    }

    /// Stops charging a job that goes on running, such as one that has no slot yet.
    pub(super) fn stop_charging(&mut self, key: JobKey) {
        if let Some(running) = self.jobs.get_mut(&key).and_then(BatchJob::running_mut) {
            running.charged_to.cpus_milli = 0;
            let task = running.run.task.clone();
            self.release_charge(&task);
        }
    }

    /// Releases the concurrency limits and the account usage of a run that has ended.
    pub(super) fn release_usage(&mut self, running: &ActiveRun) {
        if !running.shares.is_empty() {
            self.limits.release(&running.shares);
            self.request_reschedule();
        }
        self.release_charge(&running.run.task);
        self.ahead.forget(&running.run);
    }

    fn release_charge(&mut self, task: &TaskId) {
        if let Some(charge) = self.charges.remove(task) {
            self.record_usage(charge, false);
        }
    }

    /// Records that an account starts or stops using resources. A group that was at its quota may then
    /// start jobs again.
    fn record_usage(&mut self, charge: JobCharge, is_start: bool) {
        let accounts = &mut self.autoclusters.accounts;
        let due_record = accounts.record_usage(charge, is_start, self.now);
        if let Some((name, stored)) = due_record {
            self.out
                .persist
                .push(QueueRecord::Account(name.to_string(), Box::new(stored)));
        }
        if !accounts.has_quotas() {
            // The order of the role's accounts may have changed.
            let role = self.role_of_account(charge.account);
            if (self.reported_demand.get(&role)).is_some_and(|entries| entries.len() > 1) {
                self.scheduler.demand_changed(&role);
            }
        } else if is_start {
            self.scheduler.all_demand_changed();
        } else {
            self.request_reschedule();
        }
    }
}
