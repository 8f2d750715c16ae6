//! Operators' changes: a pool is added, replaced or removed.

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::proto::pools::{MACHINES_MAX, POOLS_MAX};
use allotment_framework_sdk::runtime::Failure;
use allotment_framework_sdk::runtime::axum::http::StatusCode;

use super::PoolsCore;
use super::ids::PoolOwnerId;
use super::machine::PoolMachinePhase;
use super::pool::{AgentPool, PoolBackoff, PoolRecord, Removal};
use super::spec::{PoolSpec, check_name};

/// A change by an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolChangeRequest {
    /// Adds a pool. The same definition again changes nothing.
    Add {
        /// The pool's name.
        name: String,
        /// Its definition.
        spec: Box<PoolSpec>,
    },
    /// Adds a pool, or replaces its definition.
    Replace {
        /// The pool's name.
        name: String,
        /// Its definition.
        spec: Box<PoolSpec>,
    },
    /// Removes a pool once its machines are gone.
    Remove {
        /// The pool's name.
        name: String,
        /// How its machines are stopped.
        removal: Removal,
    },
}

/// The error for an unknown name.
pub fn not_found(name: &str) -> Failure {
    let reason = format!(
        "pool {:?} not found; see `allot pool list`",
        format!("{name:.100}")
    );
    Failure::new(StatusCode::NOT_FOUND, reason)
}

impl PoolsCore {
    pub(super) fn on_request(
        &mut self,
        now: Timestamp,
        request: PoolChangeRequest,
    ) -> Result<(), Failure> {
        self.next_sync = self.next_sync.min(now);
        match request {
            PoolChangeRequest::Add { name, spec }
                if self.pools.get(&name).is_some_and(|it| *it.spec() != *spec) =>
            {
                let reason = format!(
                    "pool {name} already exists with other settings; use --replace to change it"
                );
                Err(Failure::new(StatusCode::CONFLICT, reason))
            }
            PoolChangeRequest::Add { name, spec } | PoolChangeRequest::Replace { name, spec } => {
                self.define(now, name, *spec)
            }
            PoolChangeRequest::Remove { name, removal } => {
                let pool = self.pools.get_mut(&name).ok_or_else(|| not_found(&name))?;
                pool.record.removal = pool.record.removal.max(Some(removal));
                (pool.is_dirty, pool.listing.is_empty) = (true, false);
                (pool.listing.ended, pool.listing.backoff.until) = (Timestamp::ZERO, now);
                pool.log(now, "the pool is being removed".to_owned());
                Ok(())
            }
        }
    }

    fn define(&mut self, now: Timestamp, name: String, spec: PoolSpec) -> Result<(), Failure> {
        check_name("pool", &name).map_err(Failure::invalid)?;
        spec.validate().map_err(Failure::invalid)?;
        let others = self.pools.values().filter(|pool| pool.name != name);
        let (n_pools, n_machines) =
            others.fold((1, spec.max), |(n, max), it| (n + 1, max + it.spec().max));
        if n_pools > POOLS_MAX || n_machines > MACHINES_MAX {
            return Err(Failure::invalid(format!(
                "the cluster would have {n_pools} pools with up to {n_machines} machines; use at \
                 most {POOLS_MAX} pools and {MACHINES_MAX} machines"
            )));
        }
        if let Some(pool) = self.pools.get_mut(&name) {
            return pool
                .redefine(now, spec)
                .map_err(|error| Failure::new(StatusCode::CONFLICT, error));
        }
        let mut pool = AgentPool {
            record: PoolRecord {
                spec,
                owner: PoolOwnerId(format!("{name}-{:06x}", self.random.below(1 << 24))),
                ..PoolRecord::default()
            },
            name: name.clone(),
            is_dirty: true,
            ..AgentPool::default()
        };
        pool.log(now, "the pool was added".to_owned());
        self.pools.insert(name, pool);
        Ok(())
    }
}

impl AgentPool {
    fn redefine(&mut self, now: Timestamp, spec: PoolSpec) -> Result<(), String> {
        let (name, before) = (&self.name, self.spec());
        if self.record.removal.is_some() {
            return Err(format!(
                "pool {name} is being removed; wait for that, or choose another name"
            ));
        }
        let has_moved = (&before.provider, &before.options) != (&spec.provider, &spec.options);
        // Other options might not reach them, and they would leak.
        if has_moved
            && self.count(|it| it.record.id.is_some() || it.phase() < PoolMachinePhase::Stopping)
                > 0
        {
            return Err(format!(
                "pool {name} has machines, so its provider and options cannot change; remove the \
                 pool first, or add one with another name"
            ));
        }
        if has_moved || !before.has_same_agents(&spec) {
            self.record.generation += 1;
        }
        (self.record.learned, self.is_dirty) = (None, true);
        // The operator may have fixed the cause, so the pool tries again at once.
        (self.backoff, self.listing.backoff) = (PoolBackoff::default(), PoolBackoff::default());
        if self.record.spec != spec {
            self.record.spec = spec;
            self.log(now, "the pool's definition was replaced".to_owned());
        }
        Ok(())
    }
}
