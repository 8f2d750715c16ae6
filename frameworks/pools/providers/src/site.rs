//! The verbs for a site that has its own list of jobs or instances.
//!
//! That list decides what runs. Records add the machines that it does not show yet or any more.

use std::time::Duration;

use anyhow::Context as _;

use crate::PoolProvider;
use crate::contract::{ListedMachine, ListedMachineState, ProviderMachine, ProviderRequest};
use crate::records::{ProviderRecord, ProviderRecords};

/// The key of the site's id in a record.
const ID: &str = "id";

/// A batch system or a cloud.
pub(crate) trait ProviderSite {
    /// How long a new job may be missing from [`Self::jobs`].
    const LISTING_DELAY: Duration = Duration::ZERO;
    /// How many logs one `list` fetches at most.
    const LOGS_MAX: usize = usize::MAX;

    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()>;
    /// Returns the id of the new job.
    fn submit(&self, machine: &ProviderMachine, record: &ProviderRecord) -> anyhow::Result<String>;
    /// The pool's jobs. Those with the names of other pools are ignored.
    fn jobs(&self) -> anyhow::Result<Vec<SiteJob>>;
    fn cancel(&self, id: &str) -> anyhow::Result<()>;
    /// Jobs that include the one with this id or name, if it exists.
    fn jobs_to_stop(
        &self,
        _id: &str,
        _record: Option<&ProviderRecord>,
    ) -> anyhow::Result<Vec<SiteJob>> {
        self.jobs()
    }
    fn cancel_job(&self, job: &SiteJob) -> anyhow::Result<()> {
        self.cancel(&job.id)
    }
    /// The last lines of an agent that has ended.
    fn log(&self, machine: &ListedMachine, record: Option<&ProviderRecord>) -> Option<String>;
    /// Deletes a machine's files outside its record.
    fn clean(&self, _record: &ProviderRecord) -> anyhow::Result<()> {
        Ok(())
    }
}

/// A job or instance in a site's list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SiteJob {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) phase: SiteJobPhase,
    pub(crate) reason: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SiteJobPhase {
    Queued,
    Running,
    /// It will not run, but stays at the site until it is cancelled.
    Stuck,
    /// It has ended, and the site will forget it.
    Ended,
}

/// A site and the records of a pool's machines there.
#[derive(Debug)]
pub(crate) struct TrackedSite<S> {
    site: S,
    owner: String,
    records: ProviderRecords,
}

impl<'a, S: ProviderSite + 'a> TrackedSite<S> {
    pub(crate) fn boxed(site: S, request: &ProviderRequest) -> Box<dyn PoolProvider + 'a> {
        Box::new(Self {
            site,
            owner: request.owner.clone(),
            records: ProviderRecords::of(request),
        })
    }
}

impl<S: ProviderSite> TrackedSite<S> {
    fn jobs(&self) -> anyhow::Result<Vec<SiteJob>> {
        let mut jobs = self.site.jobs()?;
        jobs.retain(|job| is_owned(&job.name, &self.owner));
        Ok(jobs)
    }

    fn may_be_unlisted(record: &ProviderRecord) -> bool {
        record.is_starting || record.age() < S::LISTING_DELAY
    }
}

impl<S: ProviderSite> PoolProvider for TrackedSite<S> {
    fn check(&self, machine: &ProviderMachine) -> anyhow::Result<()> {
        self.site.check(machine)
    }

    fn start(&self, machine: &ProviderMachine) -> anyhow::Result<String> {
        let (record, starting) = self.records.create(&machine.name)?;
        match self.site.submit(machine, &record) {
            Ok(id) => record.set(ID, &id).map(|()| id),
            // If the site accepted the job anyway, `list` finds it by its name.
            Err(error) => {
                // NFS cannot delete a directory with an open file.
                drop(starting);
                record.remove().and(Err(error))
            }
        }
    }

    fn list(&self) -> anyhow::Result<Vec<ListedMachine>> {
        // Records first: the job of a `start` that has finished by now is in the site's list.
        let records = self.records.all()?;
        let mut recorded = Vec::new();
        for record in &records {
            recorded.push(RecordedMachine {
                id: record.get(ID)?,
                is_starting: record.is_starting,
                name: &record.name,
                may_be_unlisted: Self::may_be_unlisted(record),
            });
        }
        let mut machines = merge(self.jobs()?, &recorded);
        let ended = machines
            .iter_mut()
            .filter(|m| m.state == ListedMachineState::Ended);
        for machine in ended.take(S::LOGS_MAX) {
            let record = records.iter().find(|record| record.name == machine.name);
            if let Some(log) = self.site.log(machine, record) {
                let reason = machine.reason.iter().cloned().chain([log]);
                machine.reason = Some(reason.collect::<Vec<_>>().join(": "));
            }
        }
        Ok(machines)
    }

    fn stop(&self, id: &str) -> anyhow::Result<()> {
        let has_id = |record: &ProviderRecord| {
            record
                .get(ID)
                .is_ok_and(|recorded_id| recorded_id.as_deref() == Some(id))
        };
        let mut record = self.records.settled(|r| r.name == id || has_id(r))?;
        // Sites reuse ids, so only a job with one of the pool's names is cancelled.
        let mut jobs = self.site.jobs_to_stop(id, record.as_ref())?;
        jobs.retain(|job| is_owned(&job.name, &self.owner) && (job.id == id || job.name == id));
        if let (None, Some(job)) = (&record, jobs.first()) {
            record = self.records.settled(|record| record.name == job.name)?;
        }
        for job in jobs.iter().filter(|job| job.phase != SiteJobPhase::Ended) {
            self.site.cancel_job(job)?;
        }
        let Some(record) = record else {
            return Ok(());
        };
        if jobs.is_empty() && Self::may_be_unlisted(&record) {
            let id = record.get(ID)?;
            self.site
                .cancel(&id.context("the site does not list the machine yet; try again")?)?;
        }
        self.site.clean(&record)?;
        record.remove()
    }
}

/// The fields of a record that [`merge`] needs.
#[derive(Debug)]
struct RecordedMachine<'a> {
    id: Option<String>,
    is_starting: bool,
    name: &'a str,
    may_be_unlisted: bool,
}

fn merge(mut jobs: Vec<SiteJob>, records: &[RecordedMachine<'_>]) -> Vec<ListedMachine> {
    jobs.retain(|job| {
        job.phase != SiteJobPhase::Ended || records.iter().any(|r| r.name == job.name)
    });
    // A `start` that is about to return an id is left out. Under any other id, the controller would
    // take its machine for an orphan.
    let unlisted = records
        .iter()
        .filter(|record| record.id.is_some() || !record.is_starting)
        .filter(|record| jobs.iter().all(|job| job.name != record.name));
    let unlisted = unlisted.map(|record| {
        let (state, reason) = if record.may_be_unlisted {
            (ListedMachineState::Queued, "being submitted")
        } else {
            (ListedMachineState::Ended, "the site no longer lists it")
        };
        ListedMachine {
            id: record.id.as_deref().unwrap_or(record.name).to_owned(),
            name: record.name.to_owned(),
            state,
            reason: Some(reason.to_owned()),
        }
    });
    let mut machines: Vec<_> = unlisted.collect();
    machines.extend(jobs.into_iter().map(|job| ListedMachine {
        id: job.id,
        name: job.name,
        state: match job.phase {
            SiteJobPhase::Queued => ListedMachineState::Queued,
            SiteJobPhase::Running => ListedMachineState::Running,
            SiteJobPhase::Stuck | SiteJobPhase::Ended => ListedMachineState::Ended,
        },
        reason: job.reason,
    }));
    machines
}

pub(crate) fn is_owned(name: &str, owner: &str) -> bool {
    let number = name.strip_prefix(owner).and_then(|n| n.strip_prefix('-'));
    number.is_some_and(|number| number.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(name: &str, phase: SiteJobPhase) -> SiteJob {
        SiteJob {
            id: format!("id-{name}"),
            name: name.to_owned(),
            phase,
            reason: None,
        }
    }

    fn record(name: &str, may_be_unlisted: bool) -> RecordedMachine<'_> {
        RecordedMachine {
            id: None,
            is_starting: false,
            name,
            may_be_unlisted,
        }
    }

    #[test]
    fn a_machine_is_listed_from_its_submission_until_it_is_stopped() {
        let jobs = vec![
            job("queued", SiteJobPhase::Queued),
            job("unrecorded", SiteJobPhase::Running),
            job("held", SiteJobPhase::Stuck),
            job("failed", SiteJobPhase::Ended),
            job("stopped", SiteJobPhase::Ended),
        ];
        let records = [
            record("new", true),
            record("forgotten", false),
            record("queued", true),
            record("failed", false),
        ];
        let listed = merge(jobs, &records);
        let listed: Vec<_> = listed.iter().map(|m| (m.id.as_str(), m.state)).collect();
        let expected = [
            ("new", ListedMachineState::Queued),
            ("forgotten", ListedMachineState::Ended),
            ("id-queued", ListedMachineState::Queued),
            ("id-unrecorded", ListedMachineState::Running),
            ("id-held", ListedMachineState::Ended),
            ("id-failed", ListedMachineState::Ended),
        ];
        assert_eq!(listed, expected);
    }

    #[test]
    fn a_machine_is_never_listed_under_another_id_than_start_returns() {
        let starting = |id: Option<&str>| RecordedMachine {
            id: id.map(str::to_owned),
            is_starting: true,
            ..record("a", true)
        };
        assert_eq!(merge(Vec::new(), &[starting(None)]), []);
        assert_eq!(merge(Vec::new(), &[starting(Some("id-a"))])[0].id, "id-a");
        let listed = merge(vec![job("a", SiteJobPhase::Queued)], &[starting(None)]);
        assert_eq!(listed[0].id, "id-a");
    }

    #[test]
    fn a_pool_does_not_own_the_machines_of_a_pool_whose_name_extends_its_own() {
        assert!(is_owned("a-123456-7", "a-123456"));
        assert!(!is_owned("a-123456-654321-7", "a-123456"));
        assert!(!is_owned("a-1234567", "a-123456"));
    }
}
