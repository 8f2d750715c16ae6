//! Turns the clock, and changes in the listings of directories and buckets, into events.
//!
//! An event is committed together with the record that prevents its repetition. A notification from
//! an S3 server only makes a listing happen sooner, so a lost or forged one changes no result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::runtime::Failure;
use anyhow::Context as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::function::{FunctionState, StoredFunction};
use super::{FunctionsCore, FunctionsEffect, FunctionsSharedState};
use crate::archive::hash;
use crate::internal::definition::{ACCOUNT, REGION};
use crate::link::CallItem;
use crate::s3::S3BucketError;
use crate::trigger::{Trigger, s3_endpoint};
use allotment_framework_sdk::schedule::Timetable;

/// The most files or objects that one trigger watches.
pub(crate) const ENTRIES_MAX: usize = 100_000;
const DIRECTORY_EVERY: Duration = Duration::from_secs(1);
const BUCKET_EVERY: Duration = Duration::from_secs(10);
/// Added for each entry, so that large listings take a bounded share of time.
const ENTRY_TIME: Duration = Duration::from_millis(1);
/// Further hints are left to the next full listing.
const HINTS_MAX: usize = 1000;
/// S3 encodes keys in its events like a form, but keeps slashes.
const KEY_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'*');

/// One version of a file or object: the record `function/NAME/seen/TRIGGER/ENTRY`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedObjectVersion {
    pub(crate) size: u64,
    pub(crate) modified: String,
    pub(crate) etag: String,
}

pub(crate) type WatchedListing = BTreeMap<String, WatchedObjectVersion>;

/// Why a trigger's directory or bucket was not listed, or its changes did not all become events.
#[derive(Debug, thiserror::Error)]
pub enum TriggerScanError {
    #[error(transparent)]
    Bucket(#[from] S3BucketError),
    #[error("cannot list {directory} as user {user} on the host of `allot functions`: {error}")]
    Directory {
        directory: String,
        user: String,
        error: std::io::Error,
    },
    #[error("it has more than {ENTRIES_MAX} entries; delete some")]
    TooManyEntries,
    #[error(transparent)]
    Enqueue(#[from] Failure),
}

/// A request for a listing.
#[derive(Debug, Clone)]
pub struct ListingRequest {
    pub(crate) function: Arc<StoredFunction>,
    pub(crate) trigger: Trigger,
    /// Only these keys of a bucket.
    pub(crate) only: Option<BTreeSet<String>>,
}

#[derive(Debug, Default)]
pub(super) struct FunctionTriggers {
    timers: BTreeMap<String, ScheduleTimer>,
    watches: BTreeMap<String, ListingWatch>,
}

#[derive(Debug)]
struct ScheduleTimer {
    schedule: Timetable,
    input: Option<String>,
    /// The record `function/NAME/timer/TRIGGER`.
    next: Option<Timestamp>,
}

#[derive(Debug)]
struct ListingWatch {
    trigger: Trigger,
    seen: WatchedListing,
    /// Files that have changed, and fire if the next listing finds them the same.
    unstable: WatchedListing,
    hints: BTreeSet<String>,
    is_scanning: bool,
    scan_at: Timestamp,
    problem: Option<TriggerScanError>,
}

fn key_of(value: &impl Serialize) -> String {
    hash(&serde_json::to_vec(value).unwrap_or_default())[..16].to_owned()
}

/// Identifies what a trigger watches, if it watches something.
pub(crate) fn watch_key(function: &StoredFunction, trigger: &Trigger) -> Option<String> {
    match trigger {
        Trigger::Directory { path, suffix } => Some(key_of(&(path, suffix))),
        Trigger::S3 {
            bucket,
            prefix,
            suffix,
            removed,
        } => Some(key_of(&(
            s3_endpoint(&function.definition.environment),
            bucket,
            prefix,
            suffix,
            removed,
        ))),
        Trigger::Http(_) | Trigger::Schedule { .. } => None,
    }
}

fn iso(time: Timestamp) -> String {
    let time = jiff::Timestamp::from_millisecond(time.as_millis().try_into().unwrap_or(0));
    format!("{:.3}", time.unwrap_or_default())
}

fn change_event(
    trigger: &Trigger,
    name: &str,
    entry: &WatchedObjectVersion,
    now: Timestamp,
) -> Value {
    let record = match trigger {
        Trigger::S3 {
            bucket, removed, ..
        } => json!({
            "eventVersion": "2.1", "eventSource": "aws:s3", "awsRegion": REGION, "eventTime": iso(now),
            "eventName": if *removed { "ObjectRemoved:Delete" } else { "ObjectCreated:Put" },
            "userIdentity": { "principalId": "unknown" },
            "requestParameters": { "sourceIPAddress": "0.0.0.0" },
            "responseElements": { "x-amz-request-id": "", "x-amz-id-2": "" },
            "s3": {
                "s3SchemaVersion": "1.0", "configurationId": trigger.to_string(),
                "bucket": { "name": bucket, "arn": format!("arn:aws:s3:::{bucket}"), "ownerIdentity": { "principalId": "unknown" } },
                "object": {
                    "key": utf8_percent_encode(name, KEY_ESCAPES).to_string().replace("%20", "+"),
                    "size": entry.size, "eTag": entry.etag, "sequencer": format!("{:016X}", now.as_nanos()),
                },
            },
        }),
        Trigger::Directory { path, .. } => json!({
            "eventSource": "allot:directory", "eventName": "FileCreated", "eventTime": iso(now),
            "file": { "path": format!("{}/{name}", path.trim_end_matches('/')), "size": entry.size },
        }),
        Trigger::Http(_) | Trigger::Schedule { .. } => Value::Null,
    };
    json!({ "Records": [record] })
}

impl FunctionTriggers {
    pub(super) fn problem(&self) -> Option<String> {
        let mut watches = self.watches.values();
        watches.find_map(|it| {
            Some(format!(
                "the trigger {} fails: {}",
                it.trigger,
                it.problem.as_ref()?
            ))
        })
    }
}

impl FunctionState {
    /// Adopts the triggers of the current definition. Those that it already had keep their state.
    pub(super) fn set_triggers(
        &mut self,
        mut baselines: BTreeMap<String, WatchedListing>,
        shared: &mut FunctionsSharedState,
    ) {
        let (stored, mut keys) = (Arc::clone(&self.stored), BTreeSet::new());
        for trigger in &stored.definition.triggers {
            if let Trigger::Schedule { expression, input } = trigger
                && let key = key_of(&(expression, input))
                && keys.insert(key.clone())
                && !self.triggers.timers.contains_key(&key)
                && let Ok(schedule) = Timetable::parse_eventbridge(expression)
            {
                let next = schedule.next_after(shared.now, shared.now);
                shared.put(self.key("timer", &key), &next.map(Timestamp::as_millis));
                self.triggers.timers.insert(
                    key,
                    ScheduleTimer {
                        schedule,
                        input: input.clone(),
                        next,
                    },
                );
            }
            if let Some(key) = watch_key(&stored, trigger)
                && keys.insert(key.clone())
                && !self.triggers.watches.contains_key(&key)
            {
                let seen = baselines.remove(&key).unwrap_or_default();
                for (name, entry) in &seen {
                    shared.put(self.seen_key(&key, name), entry);
                }
                let watch = ListingWatch {
                    trigger: trigger.clone(),
                    seen,
                    unstable: WatchedListing::new(),
                    hints: BTreeSet::new(),
                    is_scanning: false,
                    scan_at: shared.now,
                    problem: None,
                };
                self.triggers.watches.insert(key, watch);
            }
        }
        self.delete_triggers(|key| !keys.contains(key), shared);
    }

    fn seen_key(&self, watch: &str, name: &str) -> String {
        self.key("seen", format_args!("{watch}/{name}"))
    }

    pub(super) fn delete_triggers(
        &mut self,
        is_gone: impl Fn(&str) -> bool,
        shared: &mut FunctionsSharedState,
    ) {
        for key in self.triggers.timers.keys().filter(|key| is_gone(key)) {
            shared.delete(self.key("timer", key));
        }
        for (key, watch) in self.triggers.watches.iter().filter(|(key, _)| is_gone(key)) {
            watch
                .seen
                .keys()
                .for_each(|name| shared.delete(self.seen_key(key, name)));
        }
        self.triggers.timers.retain(|key, _| !is_gone(key));
        self.triggers.watches.retain(|key, _| !is_gone(key));
    }

    pub(super) fn restore_trigger(
        &mut self,
        kind: &str,
        rest: &str,
        value: &[u8],
    ) -> anyhow::Result<()> {
        const MISSING: &str = "its trigger is missing";
        match (kind, rest.split_once('/')) {
            ("timer", None) => {
                let next: Option<u64> = serde_json::from_slice(value)?;
                self.triggers.timers.get_mut(rest).context(MISSING)?.next =
                    next.map(Timestamp::from_millis);
            }
            ("seen", Some((key, name))) => {
                let watch = self.triggers.watches.get_mut(key).context(MISSING)?;
                watch
                    .seen
                    .insert(name.to_owned(), serde_json::from_slice(value)?);
            }
            _ => anyhow::bail!("its kind is unknown"),
        }
        Ok(())
    }

    fn fire(&mut self, payload: String, shared: &mut FunctionsSharedState) -> Result<(), Failure> {
        let item = CallItem {
            payload: payload.into(),
            request_id: shared.request_id(),
            ..CallItem::default()
        };
        self.enqueue(item, shared)
    }

    /// Fires the timers and starts the listings that are due. Returns when the next one is.
    pub(super) fn run_triggers(&mut self, shared: &mut FunctionsSharedState) -> Option<Timestamp> {
        let now = shared.now;
        let mut timers = std::mem::take(&mut self.triggers.timers);
        for (key, timer) in &mut timers {
            let Some(due) = timer.next.filter(|next| *next <= now) else {
                continue;
            };
            let payload = timer.input.clone().unwrap_or_else(|| {
                let rule = format!("arn:aws:events:{REGION}:{ACCOUNT}:rule/{}", self.name());
                let event = json!({
                    "version": "0", "id": shared.request_id(), "detail-type": "Scheduled Event",
                    "source": "aws.events", "account": ACCOUNT, "region": REGION,
                    "time": format!("{}Z", &iso(due)[..19]), "resources": [rule], "detail": {},
                });
                event.to_string()
            });
            if let Err(error) = self.fire(payload, shared) {
                self.last_error = Some((now, format!("a scheduled event was skipped: {error}")));
            }
            timer.next = timer.schedule.next_after(due, now);
            shared.put(
                self.key("timer", key),
                &timer.next.map(Timestamp::as_millis),
            );
        }
        self.triggers.timers = timers;
        for watch in self.triggers.watches.values_mut() {
            if !watch.is_scanning && (watch.scan_at <= now || !watch.hints.is_empty()) {
                watch.is_scanning = true;
                let only = Some(std::mem::take(&mut watch.hints)).filter(|_| now < watch.scan_at);
                let (function, trigger) = (Arc::clone(&self.stored), watch.trigger.clone());
                shared.effects.push(FunctionsEffect::Scan(ListingRequest {
                    function,
                    trigger,
                    only,
                }));
            }
        }
        let scans = self
            .triggers
            .watches
            .values()
            .filter(|it| !it.is_scanning)
            .map(|it| it.scan_at);
        scans
            .chain(self.triggers.timers.values().filter_map(|timer| timer.next))
            .min()
    }

    pub(super) fn on_scanned(
        &mut self,
        scan: &ListingRequest,
        listed: Result<WatchedListing, TriggerScanError>,
        shared: &mut FunctionsSharedState,
    ) {
        let key =
            watch_key(&scan.function, &scan.trigger).filter(|_| scan.function.id == self.stored.id);
        let Some((key, mut watch)) = key.and_then(|key| self.triggers.watches.remove_entry(&key))
        else {
            return;
        };
        let applied = listed
            .and_then(|entries| self.apply_listing((&key, &mut watch), scan, entries, shared));
        (watch.problem, watch.is_scanning) = (applied.err(), false);
        if scan.only.is_none() {
            let is_bucket = matches!(watch.trigger, Trigger::S3 { .. });
            let pause = if is_bucket {
                BUCKET_EVERY
            } else {
                DIRECTORY_EVERY
            };
            watch.scan_at = shared.now
                + pause
                + ENTRY_TIME * u32::try_from(watch.seen.len()).unwrap_or(u32::MAX);
        }
        self.triggers.watches.insert(key, watch);
    }

    /// Stops when the queue is full. The next listing then finds the remaining changes.
    fn apply_listing(
        &mut self,
        (key, watch): (&str, &mut ListingWatch),
        scan: &ListingRequest,
        entries: WatchedListing,
        shared: &mut FunctionsSharedState,
    ) -> Result<(), TriggerScanError> {
        let is_for_removals = matches!(watch.trigger, Trigger::S3 { removed: true, .. });
        let known: Vec<&String> = match &scan.only {
            Some(only) => only.iter().collect(),
            None => watch.seen.keys().collect(),
        };
        let gone: Vec<String> = known
            .into_iter()
            .filter(|name| !entries.contains_key(*name))
            .cloned()
            .collect();
        for name in gone {
            let Some(entry) = watch.seen.get(&name) else {
                continue;
            };
            if is_for_removals {
                self.fire(
                    change_event(&watch.trigger, &name, entry, shared.now).to_string(),
                    shared,
                )?;
            }
            watch.seen.remove(&name);
            shared.delete(self.seen_key(key, &name));
        }
        let unstable = std::mem::take(&mut watch.unstable);
        for (name, entry) in entries {
            if watch.seen.get(&name) == Some(&entry) {
                continue;
            }
            if matches!(watch.trigger, Trigger::Directory { .. })
                && unstable.get(&name) != Some(&entry)
            {
                watch.unstable.insert(name, entry);
                continue;
            }
            if watch.seen.len() >= ENTRIES_MAX && !watch.seen.contains_key(&name) {
                return Err(TriggerScanError::TooManyEntries);
            }
            if !is_for_removals {
                self.fire(
                    change_event(&watch.trigger, &name, &entry, shared.now).to_string(),
                    shared,
                )?;
            }
            shared.put(self.seen_key(key, &name), &entry);
            watch.seen.insert(name, entry);
        }
        Ok(())
    }
}

impl FunctionsCore {
    pub(super) fn on_hint(&mut self, changed: &str, key: &str) {
        for name in self.buckets.get(changed).into_iter().flatten() {
            let functions = self.functions.get_mut(name).into_iter();
            for watch in functions.flat_map(|function| function.triggers.watches.values_mut()) {
                if let Trigger::S3 {
                    bucket,
                    prefix,
                    suffix,
                    ..
                } = &watch.trigger
                    && bucket == changed
                    && key.starts_with(prefix)
                    && key.ends_with(suffix)
                    && key.len() <= 1024
                    && watch.hints.len() < HINTS_MAX
                {
                    watch.hints.insert(key.to_owned());
                    self.dirty.insert(name.clone());
                }
            }
        }
    }
}
