//! The allocated, offered and free amounts over the last hours, by resource and by role.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_master::internal::core::rows::ClusterSummary;
use allotment_security::Caller;
use allotment_types::{ResourceName, Timestamp};
use serde_json::{Value, json};

use super::{amount, can_view_role};

/// The time between two samples.
pub(crate) const INTERVAL: Duration = Duration::from_secs(5);
/// How long a sample is retained.
pub(crate) const RETENTION: Duration = Duration::from_secs(6 * 3600);
/// The number of largest roles that are shown separately: one per colour.
const ROLES_MAX: usize = 6;
/// The most kinds of resources in a sample.
const RESOURCES_MAX: usize = 16;
/// The maximum number of points in a curve. Each is the mean of the samples that it covers.
const POINTS_MAX: usize = 240;

/// Samples, oldest first.
#[derive(Debug, Default)]
pub(crate) struct AllocationHistory(VecDeque<(Timestamp, Vec<ResourceSample>)>);

/// One resource at one time.
#[derive(Debug)]
struct ResourceSample {
    resource: ResourceName,
    total: f64,
    allocated: f64,
    offered: f64,
    roles: Vec<(String, f64)>,
}

fn largest(mut roles: Vec<(&str, f64)>) -> Vec<(String, f64)> {
    roles.retain(|(_, held)| *held > 0.0);
    roles.sort_by(|a, b| b.1.total_cmp(&a.1));
    let first = roles.iter().take(ROLES_MAX);
    first
        .map(|(role, held)| ((*role).to_owned(), *held))
        .collect()
}

impl AllocationHistory {
    pub(crate) fn record(&mut self, summary: &ClusterSummary) {
        let stale = self
            .0
            .partition_point(|(at, _)| *at + RETENTION < summary.now || *at < summary.started_at);
        self.0.drain(..stale);
        let resources = summary.total.scalars().take(RESOURCES_MAX);
        let levels = resources.map(|(name, total)| {
            let roles = summary.roles.iter();
            let roles = roles.map(|r| (&*r.name, amount(&r.allocated.scalars, name.as_str())));
            ResourceSample {
                resource: name.clone(),
                total: total.as_f64(),
                allocated: summary.allocated.scalar(name).as_f64(),
                offered: summary.offered.scalar(name).as_f64(),
                roles: largest(roles.collect()),
            }
        });
        self.0.push_back((summary.now, levels.collect()));
    }

    /// The curves of one resource over the last `span`.
    pub(crate) fn curves(&self, resource: &str, span: Duration, caller: &Caller) -> Value {
        let end = self.0.back().map_or(Timestamp::ZERO, |(at, _)| *at);
        let recent = self.0.iter().filter(|(at, _)| end.since(*at) <= span);
        let is_meant = |level: &&ResourceSample| level.resource.as_str() == resource;
        let samples: Vec<(Timestamp, Option<&ResourceSample>)> = recent
            .map(|(at, levels)| (*at, levels.iter().find(is_meant)))
            .collect();
        let points = || samples.chunks(samples.len().div_ceil(POINTS_MAX).max(1));
        let curve = |of: &dyn Fn(&ResourceSample) -> f64| -> Vec<f64> {
            let mean = |point: &[(Timestamp, Option<&ResourceSample>)]| {
                let sum: f64 = point.iter().map(|(_, level)| level.map_or(0.0, of)).sum();
                (sum / point.len() as f64 * 1000.0).round() / 1000.0
            };
            points().map(mean).collect()
        };
        let mut sums: BTreeMap<&str, f64> = BTreeMap::new();
        let levels = samples.iter().filter_map(|(_, level)| *level);
        for (role, held) in levels.flat_map(|level| &level.roles) {
            *sums.entry(role).or_default() += held;
        }
        sums.retain(|role, _| can_view_role(caller, role));
        let roles = largest(sums.into_iter().collect()).into_iter();
        let roles = roles.map(|(role, _)| {
            let held = curve(&|level| {
                let found = level.roles.iter().find(|(name, _)| *name == role);
                found.map_or(0.0, |(_, held)| *held)
            });
            (role, held)
        });
        let times = points().filter_map(|point| Some(point.last()?.0.as_millis() / 1000));
        json!({
            "times": times.collect::<Vec<_>>(),
            "total": curve(&|level| level.total),
            "allocated": curve(&|level| level.allocated),
            // The released name of `allocated`.
            "used": curve(&|level| level.allocated),
            "offered": curve(&|level| level.offered),
            "roles": roles.collect::<BTreeMap<_, _>>(),
        })
    }
}
