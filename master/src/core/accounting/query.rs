//! Sums the usage of a period by role, user and framework.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use allotment_proto::allot::{GetUsageRequest, UsageAmounts, UsageRow, UsageView};
use allotment_proto::usage::HOUR;
use allotment_types::{Role, Timestamp};
use bytes::Bytes;

use super::layout::{self, AccountNames, DAILY, DAY, HOURLY, TIME_MAX};
use crate::internal::core::MasterRequestError;
use crate::internal::core::registry::StoreNamespace;

/// In the order of [`AccountNames`].
const GROUPS: [&str; 3] = ["role", "user", "framework"];
const DEFAULT_PERIOD: u64 = 30 * DAY;

/// The stored sums of a period. It shares their memory, so they can be added up outside the loop.
#[derive(Debug, Clone, PartialEq)]
pub struct UsageSelection {
    request: GetUsageRequest,
    period: Range<u64>,
    entries: Vec<(Arc<str>, Bytes)>,
    pub(super) warnings: Vec<String>,
}

impl UsageSelection {
    pub(super) fn new(
        now: u64,
        stored: &StoreNamespace,
        request: GetUsageRequest,
    ) -> Result<Self, MasterRequestError> {
        let requested = validate(now, &request).map_err(MasterRequestError::Invalid)?;
        let [hours_from, days_from] =
            [HOURLY, DAILY].map(|tier| layout::read::<u64>(stored, &tier.horizon_key()));
        let tier_at = |time| if time < hours_from { DAILY } else { HOURLY };
        let since = tier_at(requested.start).floor(requested.start);
        let until = tier_at(DAILY.floor(requested.end).max(since)).ceil(requested.end);
        // Whole days come from the daily tier, the hours before and after them from the hourly one.
        let first_day = DAILY.ceil(since).min(until);
        let last_day = DAILY.floor(until).max(first_day);
        let entries = HOURLY
            .rows(stored, since..first_day)
            .chain(DAILY.rows(stored, first_day..last_day))
            .chain(HOURLY.rows(stored, last_day..until))
            .map(|(key, entry)| (Arc::clone(key), entry.value.clone()));
        let expired =
            (since < days_from).then(|| format!("usage before {} has expired", utc(days_from)));
        Ok(Self {
            request,
            period: since..until,
            entries: entries.collect(),
            warnings: expired.into_iter().collect(),
        })
    }

    /// Groups and sums the usage of the roles for which `is_visible` is true.
    pub fn summarize(self, is_visible: impl Fn(&str) -> bool) -> UsageView {
        let by = &self.request.by;
        let is_grouped = |group: &&str| by.is_empty() || by.iter().any(|name| name == group);
        let grouped = GROUPS.each_ref().map(is_grouped);
        let mut groups: BTreeMap<[Option<&str>; 3], UsageAmounts> = BTreeMap::new();
        let mut total = UsageAmounts::default();
        for (key, value) in &self.entries {
            if let Some((_, names)) = layout::parse_key(key)
                && self.matches(names)
                && is_visible(names[0])
            {
                let amounts: UsageAmounts = layout::decode(value);
                let group = std::array::from_fn(|i| grouped[i].then_some(names[i]));
                *groups.entry(group).or_default() += amounts;
                total += amounts;
            }
        }
        let mut rows: Vec<_> = groups
            .into_iter()
            .map(|(names, sum)| row(names, sum))
            .collect();
        rows.sort_by(|a, b| b.allocated_core_hours.total_cmp(&a.allocated_core_hours));
        UsageView {
            since: self.period.start,
            until: self.period.end,
            by: GROUPS
                .into_iter()
                .filter(is_grouped)
                .map(str::to_owned)
                .collect(),
            rows,
            total: row([None; 3], total),
            warnings: self.warnings,
        }
    }

    fn matches(&self, [role, user, framework]: AccountNames<'_>) -> bool {
        let is_within = |parent: &str| {
            let rest = role.strip_prefix(parent);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let request = &self.request;
        request.role.as_deref().is_none_or(is_within)
            && request.user.as_deref().is_none_or(|name| name == user)
            && request
                .framework
                .as_deref()
                .is_none_or(|name| name == framework)
    }
}

/// Checks a request and returns its period.
fn validate(now: u64, request: &GetUsageRequest) -> Result<Range<u64>, String> {
    if let Some(name) = request
        .by
        .iter()
        .find(|name| !GROUPS.contains(&name.as_str()))
    {
        return Err(format!(
            "cannot group usage by \"{name:.100}\": use role, user or framework"
        ));
    }
    if let Some(role) = &request.role {
        role.parse::<Role>().map_err(|error| error.to_string())?;
    }
    let until = request.until.unwrap_or(now + 1);
    let since = request
        .since
        .unwrap_or_else(|| until.saturating_sub(DEFAULT_PERIOD));
    if since.max(until) > TIME_MAX {
        return Err(format!(
            "Unix time {} is after the year 2500: give an earlier time",
            since.max(until)
        ));
    }
    if since >= until {
        return Err(format!(
            "the period from {} to {} is empty: `since` must be earlier than `until`",
            utc(since),
            utc(until)
        ));
    }
    Ok(since..until)
}

fn utc(seconds: u64) -> String {
    Timestamp::from_secs(seconds.min(TIME_MAX)).utc()
}

fn row(names: [Option<&str>; 3], sum: UsageAmounts) -> UsageRow {
    let [role, user, framework] = names.map(|name| name.map(str::to_owned));
    let hours = |seconds: f64| seconds / HOUR as f64;
    let gib_hours = |mib_seconds: f64| hours(mib_seconds) / 1024.0;
    UsageRow {
        role,
        user,
        framework,
        tasks_started: sum.tasks_started,
        allocated_core_hours: hours(sum.allocated_core_seconds),
        used_core_hours: sum.used_core_seconds.map(hours),
        allocated_memory_gib_hours: gib_hours(sum.allocated_mib_seconds),
        used_memory_gib_hours: sum.used_mib_seconds.map(gib_hours),
        allocated_gpu_hours: hours(sum.allocated_gpu_seconds),
        used_gpu_hours: (sum.allocated_gpu_seconds == 0.0).then_some(0.0),
    }
}
