//! Who comes first: a fair share for everybody who uses the queue, as HTCondor's formulas have it.
//!
//! A priority is how many cores somebody used lately: it goes half of its way to what he uses now within
//! a day, and never below a half. Times his factor it is his effective one, and shares are as
//! its inverse: of those who wait, the next start is for whose cores in use times that is least. A group
//! with a quota comes first until it has that, the most starved one first, and gets no more, or
//! with surplus what nobody else wants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::allot::{AccountView, SetAccountRequest};
use allotment_types::Timestamp;

const HALF_LIFE: Duration = Duration::from_secs(24 * 3600);
const LEAST: f64 = 0.5;
const FACTOR: f64 = 1000.0;
/// Of `nice_user`: such jobs get what nobody else wants.
const NICE_FACTOR: f64 = 1e10;
/// Accounts are ranked as if their next job had one core. With its real size, narrow jobs would
/// always go before wide ones.
const NEXT_JOB: u64 = 1000;
/// How old what is on disk may be of an account whose use changes.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// An account, as it is kept.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoredAccount {
    /// As of `at`, in cores.
    #[prost(double, tag = "1")]
    pub priority: f64,
    /// Nanoseconds since the epoch.
    #[prost(fixed64, tag = "2")]
    pub at: u64,
    /// How much less than others it gets, in thousandths.
    #[prost(double, tag = "3")]
    pub factor: f64,
    /// What it used in all.
    #[prost(double, tag = "4")]
    pub core_seconds: f64,
    /// Thousandths of a core that it and those below it may use; absent: any number.
    #[prost(uint64, optional, tag = "5")]
    pub quota: Option<u64>,
    /// It may use more when nobody else wants it.
    #[prost(bool, tag = "6")]
    pub surplus: bool,
}

#[derive(Debug)]
struct Account {
    name: Arc<str>,
    stored: StoredAccount,
    /// Thousandths of a core, its own and of those below it.
    used: u64,
    below: u64,
    kept_at: Timestamp,
    /// The groups that it is in, with itself.
    groups: Vec<u32>,
}

/// All of them, by number.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    numbers: BTreeMap<Arc<str>, u32>,
    all: Vec<Account>,
}

/// Who waits behind whom: the least first. Whether it is beyond a quota, how many thousandths of its
/// quota his group uses (all, without one), and his own standing.
pub(super) type Rank = (bool, u64, u64);

impl Account {
    fn priority(&self, now: Timestamp) -> f64 {
        let since = now
            .since(Timestamp::from_nanos(self.stored.at))
            .as_secs_f64();
        let left = 0.5_f64.powf(since / HALF_LIFE.as_secs_f64());
        #[expect(clippy::cast_precision_loss, reason = "cores")]
        let cores = self.used as f64 / 1000.0;
        (left * self.stored.priority + (1.0 - left) * cores).max(LEAST)
    }

    /// Reckons up to now.
    fn settle(&mut self, now: Timestamp) {
        let since = now
            .since(Timestamp::from_nanos(self.stored.at))
            .as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "cores")]
        let cores = self.used as f64 / 1000.0;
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

impl Accounts {
    pub(super) fn restore(&mut self, name: &str, stored: StoredAccount) {
        let at = Timestamp::from_nanos(stored.at);
        let number = self.number(name, at);
        if let Some(account) = self.get_mut(number) {
            account.stored = stored;
            account.kept_at = at;
        }
    }

    fn get(&self, number: u32) -> Option<&Account> {
        self.all.get(usize::try_from(number).ok()?)
    }

    fn get_mut(&mut self, number: u32) -> Option<&mut Account> {
        self.all.get_mut(usize::try_from(number).ok()?)
    }

    /// The number of `group.sub.user`; each part before a dot is a group.
    pub(super) fn number(&mut self, name: &str, now: Timestamp) -> u32 {
        if let Some(number) = self.numbers.get(name) {
            return *number;
        }
        let around = name
            .rsplit_once('.')
            .map(|(around, _)| self.number(around, now));
        let mut groups = around
            .and_then(|around| self.get(around))
            .map(|around| around.groups.clone())
            .unwrap_or_default();
        let number = u32::try_from(self.all.len()).unwrap_or(u32::MAX);
        groups.push(number);
        let factor = if name.starts_with("nice-user.") {
            NICE_FACTOR
        } else {
            FACTOR
        };
        let name: Arc<str> = name.into();
        self.numbers.insert(Arc::clone(&name), number);
        self.all.push(Account {
            name,
            stored: StoredAccount {
                priority: LEAST,
                at: now.as_nanos(),
                factor,
                ..StoredAccount::default()
            },
            used: 0,
            below: 0,
            kept_at: Timestamp::ZERO,
            groups,
        });
        number
    }

    /// When an account's next job of so many thousandths of a core comes; `None`: not while its group has
    /// its quota.
    pub(super) fn rank(&self, number: u32, cpus_milli: u64, now: Timestamp) -> Option<Rank> {
        let account = self.get(number)?;
        let mut is_surplus = false;
        let mut filled = 1000;
        for group in account.groups.iter().filter_map(|group| self.get(*group)) {
            // A user's own quota is a ceiling and promises nothing.
            if let Some(quota @ 1..) = group.stored.quota
                && group.name != account.name
            {
                filled = group.below * 1000 / quota;
            }
            let has_room = |quota| group.below + cpus_milli <= quota;
            if !group.stored.quota.is_none_or(has_room) {
                if !group.stored.surplus {
                    return None;
                }
                is_surplus = true;
            }
        }
        // Nobody has to be reckoned who is alone.
        if self.all.len() == 1 {
            return Some((false, 0, 0));
        }
        let effective = account.priority(now) * account.stored.factor;
        #[expect(
            clippy::cast_precision_loss,
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "an order"
        )]
        let rank = ((account.used + NEXT_JOB) as f64 * effective) as u64;
        Some((is_surplus, filled, rank))
    }

    pub(super) fn name(&self, number: u32) -> &str {
        self.get(number).map_or("", |account| &account.name)
    }

    /// How many more jobs of this size the account's quotas admit; `None`: any number.
    pub(super) fn room(&self, number: u32, cpus_milli: u64) -> Option<u64> {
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
                    .saturating_sub(group.below)
                    .checked_div(cpus_milli)
            })
            .min()
    }

    /// How many thousandths of a core an account can take before it falls behind `other`.
    pub(super) fn lead(&self, number: u32, other: Rank, now: Timestamp) -> u64 {
        let Some((account, rank)) = self
            .get(number)
            .zip(self.rank(number, 0, now))
            .filter(|(_, rank)| *rank < other)
        else {
            return 0;
        };
        let level = u128::from(account.used + NEXT_JOB);
        let lead = (level * u128::from(other.2) / u128::from(rank.2.max(1))).saturating_sub(level);
        u64::try_from(lead).unwrap_or(u64::MAX).max(1)
    }

    /// A job begins to use so many thousandths of a core, or ends it; what is to be kept of the account.
    pub(super) fn uses(
        &mut self,
        number: u32,
        cpus_milli: u64,
        begins: bool,
        now: Timestamp,
    ) -> Option<(Arc<str>, StoredAccount)> {
        let change = |used: &mut u64| {
            *used = if begins {
                *used + cpus_milli
            } else {
                used.saturating_sub(cpus_milli)
            };
        };
        let groups = self.get(number)?.groups.clone();
        for group in groups {
            change(&mut self.get_mut(group)?.below);
        }
        let account = self.get_mut(number)?;
        account.settle(now);
        change(&mut account.used);
        if now.since(account.kept_at) < KEPT_FOR {
            return None;
        }
        account.kept_at = now;
        Some((Arc::clone(&account.name), account.stored.clone()))
    }

    /// Whether a group may have to wait for its own.
    pub(super) fn has_quotas(&self) -> bool {
        self.all
            .iter()
            .any(|account| account.stored.quota.is_some())
    }

    /// What operators see.
    pub(super) fn views(&self, now: Timestamp) -> Vec<AccountView> {
        #[expect(clippy::cast_precision_loss, reason = "cores")]
        let cores = |milli: u64| milli as f64 / 1000.0;
        let view = |account: &Account| {
            let since = now
                .since(Timestamp::from_nanos(account.stored.at))
                .as_secs_f64();
            AccountView {
                name: account.name.to_string(),
                priority: account.priority(now) * account.stored.factor,
                factor: account.stored.factor,
                cores: cores(account.below),
                core_seconds: account.stored.core_seconds + since * cores(account.used),
                quota: account.stored.quota.map(cores),
                surplus: account.stored.surplus,
            }
        };
        self.all.iter().map(view).collect()
    }

    /// Changes what an operator says of an account.
    ///
    /// # Errors
    /// It makes no sense.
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
        account.settle(now);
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
        account.kept_at = now;
        Ok((Arc::clone(&account.name), account.stored.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_comes_first_until_it_has_its_quota() {
        let (mut accounts, now) = (Accounts::default(), Timestamp::ZERO);
        let [member, other] = ["cms.alice", "bob"].map(|name| accounts.number(name, now));
        let request = SetAccountRequest {
            name: "cms".to_owned(),
            quota: Some(10.0),
            surplus: Some(true),
            factor: None,
        };
        accounts.set(&request, now).unwrap();
        for (more, is_first) in [(9000, true), (1000, false)] {
            accounts.uses(member, more, true, now);
            assert_eq!(
                accounts.rank(member, 1000, now) < accounts.rank(other, 1000, now),
                is_first
            );
        }
    }

    #[test]
    fn a_priority_follows_what_is_used_by_half_a_day_by_day() {
        let mut accounts = Accounts::default();
        let begin = Timestamp::from_secs(1_000_000_000);
        let alice = accounts.number("alice", begin);
        accounts.uses(alice, 100_000, true, begin);
        let at = |hours: u64| begin + Duration::from_secs(hours * 3600);
        let priority = |accounts: &Accounts, hours| accounts.all[0].priority(at(hours));
        // HTCondor's manual: 100 cores for two days are a priority of 75.
        assert!((priority(&accounts, 48) - 75.0).abs() < 0.2);
        accounts.uses(alice, 100_000, false, at(48));
        assert!((priority(&accounts, 72) - 37.5).abs() < 0.2);
        assert!((priority(&accounts, 5000) - LEAST).abs() < 1e-9);
    }
}
