//! Keys and protobuf values of accounting in the store. Times are seconds since the Unix epoch.
//!
//! | key | value |
//! |---|---|
//! | `hour/START` or `day/START`, then role, user and framework, each after a tab | `UsageAmounts` |
//! | `horizon/hour`, `horizon/day` | the time before which sums were deleted |
//! | `agent/ID` | [`UsageCursor`] |

use std::ops::Bound::{Excluded, Included};
use std::ops::Range;
use std::sync::Arc;

use allotment_proto::usage::HOUR;
use allotment_types::AgentId;
use prost::Message;

use crate::internal::core::registry::{StoreNamespace, StoredEntry};

/// The namespace of the store that holds usage. Frameworks cannot access it.
pub const NAMESPACE: &str = "allotment/usage";
pub(super) const DAY: u64 = 24 * HOUR;
/// The end of the year 2500. Earlier times fit a `Timestamp` and the 12 digits of a key.
pub(super) const TIME_MAX: u64 = 16_756_761_600;

/// Role, user and framework.
pub(super) type AccountNames<'a> = [&'a str; 3];

/// One resolution of sums. Every report is added to both tiers.
#[derive(Debug, Clone, Copy)]
pub(super) struct UsageTier {
    name: &'static str,
    pub(super) period: u64,
    pub(super) retention: u64,
}

/// Covers the previous calendar month in any time zone.
pub(super) const HOURLY: UsageTier = UsageTier {
    name: "hour",
    period: HOUR,
    retention: 62 * DAY,
};
/// Covers the previous calendar year during January.
pub(super) const DAILY: UsageTier = UsageTier {
    name: "day",
    period: DAY,
    retention: 400 * DAY,
};

/// The last recorded report of an agent.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct UsageCursor {
    #[prost(fixed64, tag = "1")]
    pub(super) process: u64,
    #[prost(uint64, tag = "2")]
    pub(super) sequence: u64,
    #[prost(uint64, tag = "3")]
    pub(super) recorded_at: u64,
}

impl UsageTier {
    pub(super) const fn floor(self, time: u64) -> u64 {
        time - time % self.period
    }

    pub(super) const fn ceil(self, time: u64) -> u64 {
        time.next_multiple_of(self.period)
    }

    pub(super) fn prefix(self, start: u64) -> String {
        format!("{}/{start:012}", self.name)
    }

    pub(super) fn key(self, start: u64, names: AccountNames<'_>) -> String {
        format!("{}\t{}", self.prefix(start), names.join("\t"))
    }

    pub(super) fn horizon_key(self) -> String {
        format!("horizon/{}", self.name)
    }

    /// The sums of the periods that start in `times`.
    pub(super) fn rows(
        self,
        stored: &StoreNamespace,
        times: Range<u64>,
    ) -> impl Iterator<Item = (&Arc<str>, &StoredEntry)> {
        let (from, to) = (
            self.prefix(times.start),
            self.prefix(times.end.max(times.start)),
        );
        stored.range::<str, _>((Included(from.as_str()), Excluded(to.as_str())))
    }
}

/// The inverse of [`UsageTier::key`].
pub(super) fn parse_key(key: &str) -> Option<(u64, AccountNames<'_>)> {
    let mut parts = key.split_once('/')?.1.split('\t');
    let start = parts.next()?.parse().ok()?;
    Some((start, [parts.next()?, parts.next()?, parts.next()?]))
}

pub(super) fn cursor_key(agent: &AgentId) -> String {
    format!("agent/{agent}")
}

pub(super) fn cursors(stored: &StoreNamespace) -> impl Iterator<Item = (&Arc<str>, UsageCursor)> {
    // `0` follows `/` in ASCII.
    let entries = stored.range::<str, _>((Included("agent/"), Excluded("agent0")));
    entries.map(|(key, entry)| (key, decode(&entry.value)))
}

/// An unreadable value counts as empty.
pub(super) fn decode<T: Message + Default>(value: &[u8]) -> T {
    T::decode(value).unwrap_or_default()
}

pub(super) fn read<T: Message + Default>(stored: &StoreNamespace, key: &str) -> T {
    stored
        .get(key)
        .map(|entry| decode(&entry.value))
        .unwrap_or_default()
}
