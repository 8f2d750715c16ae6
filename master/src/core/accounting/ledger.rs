//! Turns usage reports into batches of store operations, and bounds the stored data.
//!
//! Usage is summed per account (role, user and framework) and *period*. A *tier* is one resolution
//! of periods, hourly or daily. Its *horizon* is the time before which its sums were deleted. A
//! *cursor* identifies the last report recorded from an agent, so that duplicates are ignored.

use std::collections::BTreeMap;

use allotment_proto::allot::{StoreOperation, UsageAccount, UsageAmounts, UsageReport};
use allotment_proto::usage::{HOUR, REPORT_LINES_MAX};
use allotment_types::AgentId;
use bytes::Bytes;
use prost::Message;

use super::layout::{self, DAILY, DAY, HOURLY, TIME_MAX, UsageCursor, UsageTier};
use crate::internal::core::registry::StoreNamespace;

/// Above this size a tier loses its oldest periods early: about 150,000 sums with typical names.
const TIER_BYTES_MAX: usize = 16 << 20;
/// An upper bound for an encoded `UsageAmounts`.
const VALUE_BYTES: usize = 56;
/// Above this size, about 5,000 sums, a period merges new users and frameworks into [`OTHER`]; above
/// twice this size, new roles too. A flood of names therefore cannot erase the history at once.
const PERIOD_BYTES_MAX: usize = 512 << 10;
const OTHER: &str = "(other)";
/// Older lines are ignored. Cursors are kept a day longer, so a duplicate is always recognized.
const LINE_AGE_MAX: u64 = 7 * DAY;
/// Keeps one entry of the replicated log small.
const BATCH_KEYS: usize = 2000;

#[derive(Debug)]
pub(super) struct UsageLedger {
    tiers: [TierWriter; 2],
    batch: UsageBatch,
    /// When to look for expired cursors next.
    sweep_at: u64,
}

/// Adds to and expires the sums of one tier, and tracks the size of each period, including the
/// uncommitted batch.
#[derive(Debug)]
struct TierWriter {
    tier: UsageTier,
    bytes_by_start: BTreeMap<u64, usize>,
    /// The time before which sums were deleted. Usage from before it is ignored.
    horizon: u64,
}

/// Uncommitted changes; `None` deletes a key.
#[derive(Debug, Default)]
struct UsageBatch(BTreeMap<String, Option<Bytes>>);

impl UsageLedger {
    pub(super) fn load(stored: &StoreNamespace) -> Self {
        Self {
            tiers: [HOURLY, DAILY].map(|tier| TierWriter::load(tier, stored)),
            batch: UsageBatch::default(),
            sweep_at: 0,
        }
    }

    /// Adds a report to the batch, unless it is a duplicate.
    pub(super) fn add(
        &mut self,
        now: u64,
        stored: &StoreNamespace,
        agent: &AgentId,
        report: UsageReport,
    ) {
        let UsageReport {
            process,
            sequence,
            sent_at,
            lines,
        } = report;
        let key = layout::cursor_key(agent);
        let last: Option<UsageCursor> = self.batch.get(stored, &key);
        if last.is_some_and(|last| last.process == process && sequence <= last.sequence) {
            return;
        }
        self.batch.put(
            key,
            &UsageCursor {
                process,
                sequence,
                recorded_at: now,
            },
        );
        for line in lines.iter().take(REPORT_LINES_MAX) {
            let age = sent_at.saturating_sub(line.hour);
            if age > LINE_AGE_MAX || !is_plausible(&line.amounts) {
                continue;
            }
            // The middle of the line's hour by the master's clock.
            let time = (now + HOUR / 2).saturating_sub(age).min(now);
            let UsageAccount {
                role,
                user,
                framework,
            } = &line.account;
            let account = UsageAccount::new(role, user, framework);
            for tier_writer in &mut self.tiers {
                tier_writer.add(stored, &mut self.batch, time, &account, line.amounts);
            }
        }
    }

    pub(super) fn is_batch_full(&self) -> bool {
        self.batch.0.len() >= BATCH_KEYS
    }

    /// The operations to commit, including deletions. Load the ledger again if the commit fails.
    pub(super) fn take_batch(&mut self, now: u64, stored: &StoreNamespace) -> Vec<StoreOperation> {
        for tier_writer in &mut self.tiers {
            tier_writer.expire(now, stored, &mut self.batch);
        }
        if self.sweep_at <= now {
            self.sweep_at = now + HOUR / 6;
            let expired = layout::cursors(stored)
                .filter(|(_, cursor)| now.saturating_sub(cursor.recorded_at) > LINE_AGE_MAX + DAY);
            for (key, _) in expired.take(BATCH_KEYS) {
                self.batch.0.entry(key.to_string()).or_insert(None);
            }
        }
        let changes = std::mem::take(&mut self.batch.0).into_iter();
        changes
            .map(|(key, value)| StoreOperation {
                key,
                value,
                ..StoreOperation::default()
            })
            .collect()
    }
}

/// One NaN or infinity would spoil every total that includes it.
fn is_plausible(amounts: &UsageAmounts) -> bool {
    let values = [
        amounts.allocated_core_seconds,
        amounts.allocated_mib_seconds,
        amounts.allocated_gpu_seconds,
        amounts.used_core_seconds(),
        amounts.used_mib_seconds(),
    ];
    values.iter().all(|value| (0.0..1e18).contains(value))
}

impl TierWriter {
    fn load(tier: UsageTier, stored: &StoreNamespace) -> Self {
        let mut bytes_by_start = BTreeMap::new();
        for (key, _) in tier.rows(stored, 0..TIME_MAX) {
            if let Some((start, _)) = layout::parse_key(key) {
                *bytes_by_start.entry(start).or_default() += key.len() + VALUE_BYTES;
            }
        }
        Self {
            tier,
            bytes_by_start,
            horizon: layout::read(stored, &tier.horizon_key()),
        }
    }

    /// Adds `amounts` to the account's sum for the period that contains `time`. In a full period,
    /// a new account is merged into `OTHER`.
    fn add(
        &mut self,
        stored: &StoreNamespace,
        batch: &mut UsageBatch,
        time: u64,
        account: &UsageAccount,
        mut amounts: UsageAmounts,
    ) {
        let start = self.tier.floor(time);
        if start < self.horizon {
            return;
        }
        let bytes = self.bytes_by_start.entry(start).or_default();
        let role = account.role.as_str();
        for (names, bytes_max) in [
            ([role, &account.user, &account.framework], PERIOD_BYTES_MAX),
            ([role, OTHER, OTHER], 2 * PERIOD_BYTES_MAX),
            ([OTHER; 3], usize::MAX),
        ] {
            let key = self.tier.key(start, names);
            match batch.get::<UsageAmounts>(stored, &key) {
                Some(earlier) => amounts += earlier,
                None if *bytes < bytes_max => *bytes += key.len() + VALUE_BYTES,
                None => continue,
            }
            return batch.put(key, &amounts);
        }
    }

    /// Deletes the oldest periods while the tier is too large, and one period that is too old.
    fn expire(&mut self, now: u64, stored: &StoreNamespace, batch: &mut UsageBatch) {
        let tier = self.tier;
        let mut total: usize = self.bytes_by_start.values().sum();
        // The first iteration takes the cutoff, so a call deletes at most one period for its age.
        let mut cutoff = Some(tier.floor(now.saturating_sub(tier.retention)));
        while let Some(oldest) = self.bytes_by_start.first_entry()
            && (cutoff.take().is_some_and(|cutoff| *oldest.key() < cutoff)
                || total > TIER_BYTES_MAX)
        {
            let (start, bytes) = oldest.remove_entry();
            total -= bytes;
            self.horizon = start + tier.period;
            let prefix = tier.prefix(start);
            batch.0.retain(|key, _| !key.starts_with(&prefix));
            let rows = tier.rows(stored, start..self.horizon);
            batch.0.extend(rows.map(|(key, _)| (key.to_string(), None)));
            batch.put(tier.horizon_key(), &self.horizon);
        }
    }
}

impl UsageBatch {
    fn get<T: Message + Default>(&self, stored: &StoreNamespace, key: &str) -> Option<T> {
        let value = match self.0.get(key) {
            Some(changed) => changed.as_ref()?,
            None => &stored.get(key)?.value,
        };
        Some(layout::decode(value))
    }

    fn put(&mut self, key: String, value: &impl Message) {
        self.0.insert(key, Some(value.encode_to_vec().into()));
    }
}
