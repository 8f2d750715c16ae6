//! Fair share among the users of the queue, using HTCondor's formulas.
//!
//! A user's *load* is their dominant share of the cluster, expressed in cores: an eighth of the GPUs
//! counts as an eighth of the cores. The real priority approaches the load with a half-life of one
//! day and is at least 0.5. The effective priority is the real priority times the priority factor,
//! and shares are inversely proportional to it: the next job to start belongs to the waiting user
//! with the lowest product of load and effective priority. Groups below
//! their quota come first, the most starved one first. A group gets no more than its quota, unless
//! it accepts surplus that no other account wants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::demand::UserStanding;
use allotment_proto::internal::allot::{AccountView, SetAccountRequest};
use allotment_types::share::ShareRatio;
use allotment_types::{ResourceName, Resources, Timestamp};

use super::charges::JobCharge;
use super::owners::JobOwners;

const HALF_LIFE: Duration = Duration::from_secs(24 * 3600);
const PRIORITY_MIN: f64 = 0.5;
const DEFAULT_FACTOR: f64 = 1000.0;
/// The priority factor for `nice_user`: such jobs only get resources that no other job wants.
const NICE_FACTOR: f64 = 1e10;
/// Accounts are ranked as if their next job had one core. With its real size, narrow jobs would
/// always go before wide ones.
const NEXT_JOB_CPUS_MILLI: u64 = 1000;
/// The minimum interval between writes of an account whose usage changes, which bounds how stale
/// its record is.
const PERSIST_INTERVAL: Duration = Duration::from_secs(60);

/// The persisted state of an account.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredAccount {
    /// The real priority as of `at`, in cores.
    #[prost(double, tag = "1")]
    pub priority: f64,
    /// Nanoseconds since the epoch.
    #[prost(fixed64, tag = "2")]
    pub at: u64,
    /// The priority factor, 1000 by default. A higher factor gives a smaller share.
    #[prost(double, tag = "3")]
    pub factor: f64,
    /// The total usage in core-seconds.
    #[prost(double, tag = "4")]
    pub core_seconds: f64,
    /// The limit for the account and its descendants, in thousandths of a core. `None` means
    /// unlimited.
    #[prost(uint64, optional, tag = "5")]
    pub quota: Option<u64>,
    /// Whether it may exceed its quota when no other account wants the resources.
    #[prost(bool, tag = "6")]
    pub surplus: bool,
}

#[derive(Debug)]
struct FairShareAccount {
    name: Arc<str>,
    stored: StoredAccount,
    /// The account's own running jobs, and their load in thousandths of a core.
    used: JobCharge,
    load: u64,
    /// The thousandths of a core that the account and its descendants use.
    subtree_used: u64,
    persisted_at: Timestamp,
    /// The groups that contain the account, and the account itself.
    groups: Vec<u32>,
}

/// All accounts, indexed by number.
#[derive(Debug, Default)]
pub(super) struct FairShareAccounts {
    numbers: BTreeMap<Arc<str>, u32>,
    all: Vec<FairShareAccount>,
    capacity: ClusterCapacity,
    pub(super) owners: JobOwners,
}

/// The cores, memory and GPUs of all agents, in the units of a [`JobCharge`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ClusterCapacity([u128; 3]);

impl ClusterCapacity {
    pub(super) fn of<'a>(agents: impl Iterator<Item = &'a Resources>) -> Self {
        Self(agents.fold([0; 3], |[cpus, mem, gpus], agent| {
            [
                cpus + u128::from(agent.cpus().thousandths()),
                mem + u128::from(agent.mem().whole()),
                gpus + u128::from(agent.scalar(&ResourceName::GPUS).thousandths()),
            ]
        }))
    }

    /// The load of some jobs. While no agent is known, it is their cores.
    fn load_of(self, jobs: JobCharge) -> u64 {
        let amounts = [jobs.cpus_milli, jobs.memory_mib, jobs.gpus_milli].map(u128::from);
        let (amount, total) = ShareRatio::dominant(amounts.into_iter().zip(self.0), 1).unweighted();
        let cores = amount.min(total).saturating_mul(self.0[0]) / total;
        u64::try_from(cores)
            .unwrap_or(u64::MAX)
            .max(jobs.cpus_milli)
    }
}

/// The scheduling order of an account, lowest first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FairShareRank {
    /// The job would exceed a quota.
    is_surplus: bool,
    /// The group's usage in thousandths of its quota, or 1000 without a quota.
    quota_used_permille: u64,
    /// The account's own usage, weighted by its effective priority.
    weighted_usage: u64,
}

impl FairShareRank {
    /// Whether a group's quota decides it, so that any start may change the order.
    pub(super) const fn is_by_quota(self) -> bool {
        self.is_surplus || self.quota_used_permille != 1000
    }

    /// The rank in an order that ignores usage. Nice users still come last.
    pub(super) fn without_usage(self, is_nice: bool) -> Self {
        Self {
            weighted_usage: is_nice.into(),
            ..self
        }
    }
}

impl FairShareAccount {
    fn priority(&self, now: Timestamp) -> f64 {
        let since = now
            .since(Timestamp::from_nanos(self.stored.at))
            .as_secs_f64();
        let decay = 0.5_f64.powf(since / HALF_LIFE.as_secs_f64());
        #[expect(clippy::cast_precision_loss, reason = "cores")]
        let cores = self.load as f64 / 1000.0;
        (decay * self.stored.priority + (1.0 - decay) * cores).max(PRIORITY_MIN)
    }

    /// Updates the priority and total usage to `now`.
    fn advance_to(&mut self, now: Timestamp) {
        let since = now
            .since(Timestamp::from_nanos(self.stored.at))
            .as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "cores")]
        let cores = self.used.cpus_milli as f64 / 1000.0;
        self.stored.core_seconds += since * cores;
        self.stored.priority = self.priority(now);
        self.stored.at = now.as_nanos();
    }
}

/// Why an account cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SetAccountError {
    #[error("{name:?} is not a valid account name; use USER or GROUP.USER")]
    InvalidName { name: String },
    #[error("the priority factor must be at least 1; the default is 1000")]
    InvalidFactor,
    #[error("account not found")]
    NotFound,
}

impl FairShareAccounts {
    pub(super) fn restore(&mut self, name: &str, stored: StoredAccount) {
        let at = Timestamp::from_nanos(stored.at);
        let number = self.number(name, at);
        if let Some(account) = self.get_mut(number) {
            account.stored = stored;
            account.persisted_at = at;
        }
    }

    fn get(&self, number: u32) -> Option<&FairShareAccount> {
        self.all.get(usize::try_from(number).ok()?)
    }

    fn get_mut(&mut self, number: u32) -> Option<&mut FairShareAccount> {
        self.all.get_mut(usize::try_from(number).ok()?)
    }

    /// Returns the number of the account `group.sub.user`, creating it if needed. Each part before
    /// a dot is a group.
    pub(super) fn number(&mut self, name: &str, now: Timestamp) -> u32 {
        if let Some(number) = self.numbers.get(name) {
            return *number;
        }
        let parent = name
            .rsplit_once('.')
            .map(|(parent, _)| self.number(parent, now));
        let mut groups = parent
            .and_then(|parent| self.get(parent))
            .map(|parent| parent.groups.clone())
            .unwrap_or_default();
        let number = u32::try_from(self.all.len()).unwrap_or(u32::MAX);
        groups.push(number);
        let factor = if name.starts_with("nice-user.") {
            NICE_FACTOR
        } else {
            DEFAULT_FACTOR
        };
        let name: Arc<str> = name.into();
        self.numbers.insert(Arc::clone(&name), number);
        self.all.push(FairShareAccount {
            name,
            stored: StoredAccount {
                priority: PRIORITY_MIN,
                at: now.as_nanos(),
                factor,
                ..StoredAccount::default()
            },
            used: JobCharge::default(),
            load: 0,
            subtree_used: 0,
            persisted_at: Timestamp::ZERO,
            groups,
        });
        number
    }

    /// The rank of an account's next job of `cpus_milli`. `None` if the job would exceed a quota.
    pub(super) fn rank(
        &self,
        number: u32,
        cpus_milli: u64,
        now: Timestamp,
    ) -> Option<FairShareRank> {
        let account = self.get(number)?;
        let mut is_surplus = false;
        let mut quota_used_permille = 1000;
        for group in account.groups.iter().filter_map(|group| self.get(*group)) {
            // A user's own quota is a ceiling, not a guarantee.
            if let Some(quota @ 1..) = group.stored.quota
                && group.name != account.name
            {
                quota_used_permille = group.subtree_used * 1000 / quota;
            }
            let has_room = |quota| group.subtree_used + cpus_milli <= quota;
            if !group.stored.quota.is_none_or(has_room) {
                if !group.stored.surplus {
                    return None;
                }
                is_surplus = true;
            }
        }
        // A single account needs no ranking.
        if self.all.len() == 1 {
            return Some(FairShareRank::default());
        }
        let effective = account.priority(now) * account.stored.factor;
        #[expect(
            clippy::cast_precision_loss,
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "an order"
        )]
        let weighted_usage =
            (account.load.saturating_add(NEXT_JOB_CPUS_MILLI) as f64 * effective) as u64;
        Some(FairShareRank {
            is_surplus,
            quota_used_permille,
            weighted_usage,
        })
    }

    /// An account's rank for the master, with the amount by which such a job would raise it.
    pub(super) fn standing(&self, rank: FairShareRank, job: JobCharge) -> UserStanding {
        let load = self.get(job.account).map_or(0, |account| account.load);
        let step = u128::from(rank.weighted_usage) * u128::from(self.load_of(job))
            / u128::from(load.saturating_add(NEXT_JOB_CPUS_MILLI));
        let mut standing = UserStanding::default();
        standing.id = job.account;
        standing.tier = u64::from(rank.is_surplus) << 63 | rank.quota_used_permille;
        (standing.level, standing.step) =
            (rank.weighted_usage, u64::try_from(step).unwrap_or(u64::MAX));
        standing
    }

    pub(super) fn load_of(&self, jobs: JobCharge) -> u64 {
        self.capacity.load_of(jobs)
    }

    pub(super) fn set_capacity(&mut self, capacity: ClusterCapacity, now: Timestamp) {
        self.capacity = capacity;
        for account in self
            .all
            .iter_mut()
            .filter(|it| it.load != capacity.load_of(it.used))
        {
            account.advance_to(now);
            account.load = capacity.load_of(account.used);
        }
    }

    /// The names of all accounts, by number.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.all.iter().map(|account| &*account.name)
    }

    pub(super) fn name(&self, number: u32) -> &str {
        self.get(number).map_or("", |account| &account.name)
    }

    /// How many more jobs of this size the account's quotas admit; `None`: any number.
    pub(super) fn jobs_within_quota(&self, number: u32, cpus_milli: u64) -> Option<u64> {
        let groups = self
            .get(number)?
            .groups
            .iter()
            .filter_map(|group| self.get(*group))
            .filter(|group| !group.stored.surplus);
        groups
            .filter_map(|group| {
                group
                    .stored
                    .quota?
                    .saturating_sub(group.subtree_used)
                    .checked_div(cpus_milli)
            })
            .min()
    }

    /// How much load an account can add before it falls behind `other`.
    pub(super) fn headroom_before(&self, number: u32, other: FairShareRank, now: Timestamp) -> u64 {
        let Some((account, rank)) = self
            .get(number)
            .zip(self.rank(number, 0, now))
            .filter(|(_, rank)| *rank < other)
        else {
            return 0;
        };
        let level = u128::from(account.load.saturating_add(NEXT_JOB_CPUS_MILLI));
        let lead = (level * u128::from(other.weighted_usage)
            / u128::from(rank.weighted_usage.max(1)))
        .saturating_sub(level);
        u64::try_from(lead).unwrap_or(u64::MAX).max(1)
    }

    /// Records that a job starts or stops. Returns the account's record if it is
    /// due to be persisted.
    pub(super) fn record_usage(
        &mut self,
        job: JobCharge,
        is_start: bool,
        now: Timestamp,
    ) -> Option<(Arc<str>, StoredAccount)> {
        let change = |used: &mut u64, amount: u64| {
            *used = if is_start {
                used.saturating_add(amount)
            } else {
                used.saturating_sub(amount)
            };
        };
        self.owners.record_usage(job, change);
        let (groups, capacity) = (self.get(job.account)?.groups.clone(), self.capacity);
        for group in groups {
            change(&mut self.get_mut(group)?.subtree_used, job.cpus_milli);
        }
        let account = self.get_mut(job.account)?;
        account.advance_to(now);
        change(&mut account.used.cpus_milli, job.cpus_milli);
        change(&mut account.used.memory_mib, job.memory_mib);
        change(&mut account.used.gpus_milli, job.gpus_milli);
        account.load = capacity.load_of(account.used);
        if now.since(account.persisted_at) < PERSIST_INTERVAL {
            return None;
        }
        account.persisted_at = now;
        Some((Arc::clone(&account.name), account.stored.clone()))
    }

    /// Whether any account has a quota, or any user a limit.
    pub(super) fn has_quotas(&self) -> bool {
        self.owners.has_limits()
            || self
                .all
                .iter()
                .any(|account| account.stored.quota.is_some())
    }

    /// The accounts as the API shows them.
    pub(super) fn views(&self, now: Timestamp) -> Vec<AccountView> {
        #[expect(clippy::cast_precision_loss, reason = "cores")]
        let cores = |milli: u64| milli as f64 / 1000.0;
        let view = |account: &FairShareAccount| {
            let since = now
                .since(Timestamp::from_nanos(account.stored.at))
                .as_secs_f64();
            AccountView {
                name: account.name.to_string(),
                priority: account.priority(now) * account.stored.factor,
                factor: account.stored.factor,
                cores: cores(account.subtree_used),
                core_seconds: account.stored.core_seconds + since * cores(account.used.cpus_milli),
                quota: account.stored.quota.map(cores),
                surplus: account.stored.surplus,
            }
        };
        self.all.iter().map(view).collect()
    }

    /// Applies an operator's changes to an account.
    ///
    /// # Errors
    /// The name or the priority factor is invalid.
    pub(super) fn set(
        &mut self,
        request: &SetAccountRequest,
        now: Timestamp,
    ) -> Result<(Arc<str>, StoredAccount), SetAccountError> {
        const NAME_MAX: usize = 1000;
        let name = &request.name;
        if name.is_empty() || name.len() > NAME_MAX || name.split('.').any(str::is_empty) {
            return Err(SetAccountError::InvalidName { name: name.clone() });
        }
        if request
            .factor
            .is_some_and(|factor| !(1.0..1e12).contains(&factor))
        {
            return Err(SetAccountError::InvalidFactor);
        }
        let number = self.number(name, now);
        let account = self.get_mut(number).ok_or(SetAccountError::NotFound)?;
        account.advance_to(now);
        account.stored.factor = request.factor.unwrap_or(account.stored.factor);
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "below 0 it is none"
        )]
        match request.quota {
            Some(cores) if cores >= 0.0 => account.stored.quota = Some((cores * 1000.0) as u64),
            Some(_) => account.stored.quota = None,
            None => {}
        }
        account.stored.surplus = request.surplus.unwrap_or(account.stored.surplus);
        account.persisted_at = now;
        Ok((Arc::clone(&account.name), account.stored.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cores(account: u32, cpus_milli: u64) -> JobCharge {
        JobCharge {
            account,
            cpus_milli,
            ..JobCharge::default()
        }
    }

    #[test]
    fn a_group_comes_first_until_it_has_its_quota() {
        let (mut accounts, now) = (FairShareAccounts::default(), Timestamp::ZERO);
        let [member, other] = ["cms.alice", "bob"].map(|name| accounts.number(name, now));
        let request = SetAccountRequest {
            name: "cms".to_owned(),
            quota: Some(10.0),
            surplus: Some(true),
            factor: None,
        };
        accounts.set(&request, now).unwrap();
        for (more, is_first) in [(9000, true), (1000, false)] {
            accounts.record_usage(cores(member, more), true, now);
            assert_eq!(
                accounts.rank(member, 1000, now) < accounts.rank(other, 1000, now),
                is_first
            );
        }
    }

    #[test]
    fn priority_follows_usage_with_a_half_life_of_one_day() {
        let mut accounts = FairShareAccounts::default();
        let begin = Timestamp::from_secs(1_000_000_000);
        let alice = accounts.number("alice", begin);
        accounts.record_usage(cores(alice, 100_000), true, begin);
        let at = |hours: u64| begin + Duration::from_secs(hours * 3600);
        let priority = |accounts: &FairShareAccounts, hours| accounts.all[0].priority(at(hours));
        // From HTCondor's manual: using 100 cores for two days gives a priority of 75.
        assert!((priority(&accounts, 48) - 75.0).abs() < 0.2);
        accounts.record_usage(cores(alice, 100_000), false, at(48));
        assert!((priority(&accounts, 72) - 37.5).abs() < 0.2);
        assert!((priority(&accounts, 5000) - PRIORITY_MIN).abs() < 1e-9);
    }
}
