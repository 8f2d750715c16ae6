//! Concurrency limits: `concurrency_limits` for shared resources such as licences, and the number
//! of a cluster's jobs that run at a time (`max_materialize`).

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_proto::allot::JobSpec;

use crate::submit::values::whole;

/// The amount of one concurrency limit that a running job consumes, in thousandths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    name: Arc<str>,
    much: u64,
    /// The limit's capacity, if the job itself defines it.
    most: Option<u64>,
}

impl Share {
    /// Formats the share in HTCondor's style.
    pub(super) fn text(&self) -> String {
        format!("{}:{}/{:?}", self.name, self.much, self.most)
    }
}

/// The concurrency limits that a job of this cluster consumes.
pub(super) fn shares(spec: &JobSpec, cluster: u32) -> Vec<Share> {
    let limits = spec.limits.iter().flat_map(|list| &list.items);
    let mut all: Vec<Share> = limits
        .map(|limit| Share {
            name: limit.name.as_str().into(),
            much: whole(&limit.value, 1000.0).unwrap_or(1000),
            most: None,
        })
        .collect();
    all.extend(spec.max_running.map(|most| Share {
        // This cannot collide with an operator's limit, whose name never contains a space.
        name: format!("cluster {cluster}").into(),
        much: 1000,
        most: Some(u64::from(most) * 1000),
    }));
    all
}

/// The capacity and current usage of each concurrency limit.
#[derive(Debug, Default)]
pub(super) struct Limits {
    /// Capacities in thousandths. A limit without an entry is unlimited.
    most: BTreeMap<String, u64>,
    used: BTreeMap<Arc<str>, u64>,
}

impl Limits {
    pub(super) fn new(most: BTreeMap<String, u64>) -> Self {
        Self {
            most,
            used: BTreeMap::new(),
        }
    }

    /// The name and capacity of the first limit in `shares` that has too little left.
    pub(super) fn short_of<'a>(&self, shares: &'a [Share]) -> Option<(&'a str, u64)> {
        shares.iter().find_map(|share| {
            let most = share
                .most
                .or_else(|| self.most.get(&*share.name).copied())?;
            let used = self.used.get(&share.name).copied().unwrap_or(0);
            (used + share.much > most).then_some((&*share.name, most))
        })
    }

    /// How many more such jobs may run; `None`: any number.
    pub(super) fn room(&self, shares: &[Share]) -> Option<u64> {
        let rooms = shares.iter().filter_map(|share| {
            let most = share
                .most
                .or_else(|| self.most.get(&*share.name).copied())?;
            most.saturating_sub(self.used.get(&share.name).copied().unwrap_or(0))
                .checked_div(share.much)
        });
        rooms.min()
    }

    pub(super) fn take(&mut self, shares: &[Share]) {
        for share in shares {
            *self.used.entry(Arc::clone(&share.name)).or_default() += share.much;
        }
    }

    pub(super) fn give_back(&mut self, shares: &[Share]) {
        for share in shares {
            if let Some(used) = self.used.get_mut(&share.name) {
                *used = used.saturating_sub(share.much);
                if *used == 0 {
                    self.used.remove(&share.name);
                }
            }
        }
    }
}
