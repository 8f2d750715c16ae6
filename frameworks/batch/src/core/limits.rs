//! Concurrency limits: `concurrency_limits` for shared resources such as licences, and the number
//! of a cluster's jobs that run at a time (`max_materialize`).

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_proto::internal::allot::JobSpec;

use crate::internal::job_options;
use crate::internal::submit::values::positive_amount;

/// The start of the name of a cluster's own limit. An operator's limit never contains a space.
const CLUSTER_PREFIX: &str = "cluster ";

/// Whether a limit is that of one cluster.
pub(crate) fn is_of_cluster(name: &str) -> bool {
    name.starts_with(CLUSTER_PREFIX)
}

/// The amount of one concurrency limit that a running job consumes, in thousandths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitShare {
    name: Arc<str>,
    amount: u64,
    /// The limit's capacity, if the job itself defines it.
    capacity: Option<u64>,
}

impl LimitShare {
    /// Formats the share as `name:amount/capacity`.
    pub(super) fn text(&self) -> String {
        format!("{}:{}/{:?}", self.name, self.amount, self.capacity)
    }
}

/// The concurrency limits that a job of this cluster consumes.
pub(super) fn shares(spec: &JobSpec, cluster: u32) -> Vec<LimitShare> {
    let limits = spec.limits.iter().flat_map(|list| &list.items);
    let mut limit_shares: Vec<LimitShare> = limits
        .map(|limit| LimitShare {
            name: limit.name.as_str().into(),
            amount: positive_amount(&limit.value, 1000.0).unwrap_or(1000),
            capacity: None,
        })
        .collect();
    limit_shares.extend(job_options::throttle(spec).map(|capacity| LimitShare {
        name: format!("{CLUSTER_PREFIX}{cluster}").into(),
        amount: 1000,
        capacity: Some(u64::from(capacity) * 1000),
    }));
    limit_shares
}

/// The capacity and current usage of each concurrency limit.
#[derive(Debug, Default)]
pub(super) struct ConcurrencyLimits {
    /// Capacities in thousandths. A limit without an entry is unlimited.
    capacities: BTreeMap<String, u64>,
    used: BTreeMap<Arc<str>, u64>,
}

impl ConcurrencyLimits {
    pub(super) fn new(capacity: BTreeMap<String, u64>) -> Self {
        Self {
            capacities: capacity,
            used: BTreeMap::new(),
        }
    }

    /// The name and capacity of the first limit in `shares` that has too little left.
    pub(super) fn first_exhausted<'a>(&self, shares: &'a [LimitShare]) -> Option<(&'a str, u64)> {
        shares.iter().find_map(|share| {
            let capacity = share
                .capacity
                .or_else(|| self.capacities.get(&*share.name).copied())?;
            let used = self.used.get(&share.name).copied().unwrap_or(0);
            (used + share.amount > capacity).then_some((&*share.name, capacity))
        })
    }

    /// How many more such jobs may run; `None`: any number.
    pub(super) fn remaining_jobs(&self, shares: &[LimitShare]) -> Option<u64> {
        let jobs_per_limit = shares.iter().filter_map(|share| {
            let capacity = share
                .capacity
                .or_else(|| self.capacities.get(&*share.name).copied())?;
            capacity
                .saturating_sub(self.used.get(&share.name).copied().unwrap_or(0))
                .checked_div(share.amount)
        });
        jobs_per_limit.min()
    }

    pub(super) fn acquire(&mut self, shares: &[LimitShare]) {
        for share in shares {
            *self.used.entry(Arc::clone(&share.name)).or_default() += share.amount;
        }
    }

    pub(super) fn release(&mut self, shares: &[LimitShare]) {
        for share in shares {
            if let Some(used) = self.used.get_mut(&share.name) {
                *used = used.saturating_sub(share.amount);
                if *used == 0 {
                    self.used.remove(&share.name);
                }
            }
        }
    }
}
