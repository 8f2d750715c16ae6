//! The controller as a state machine (`docs/design/autoscaling.md`).
//!
//! - `spec`, `pool`, `machine`: the state. `records`: its durable form. `changes`: operators' requests.
//! - `agents`: the master's view. `scaling`: growing and shrinking. `packing`: tasks onto machines.
//! - `provider`: calls to providers. `explain`, [`view`]: what people see.

mod agents;
mod changes;
mod error;
mod explain;
mod ids;
mod machine;
mod packing;
mod pool;
mod provider;
mod records;
mod scaling;
mod spec;
pub mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::proto::{allot, mesos};
use allotment_framework_sdk::runtime::{
    Entries, Explanation, Failure, Framework, Input, InputOf, KeyValue, Query, RequestId, Start,
    StepOf,
};
use allotment_framework_sdk::types::{Effects, Random};
use allotment_framework_sdk::{Event, FrameworkId, Timestamp};
use allotment_providers::contract;

pub use self::changes::{PoolChangeRequest, not_found};
pub use self::error::{AgentFlagsError, PoolSpecError, ProviderCallError, ProvisioningCallError};
pub use self::ids::{PoolOwnerId, ProviderMachineId};
pub use self::machine::PoolMachinePhase;
use self::pool::AgentPool;
pub use self::pool::Removal;
pub use self::provider::CALL_TIMEOUT;
pub use self::spec::{PoolSpec, SPEC_LEN_MAX, check_name};

/// The most machines whose credentials one call revokes.
const RELEASES_MAX: usize = 100;
const RELEASE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Configuration that is not stored.
#[derive(Debug, Clone)]
pub struct PoolsSettings {
    /// The pause between two views of the cluster.
    pub poll_interval: Duration,
    /// The `allot.*` attributes of a pool's agents, until one has registered.
    pub assumed_attributes: Vec<mesos::Attribute>,
}

impl Default for PoolsSettings {
    fn default() -> Self {
        Self {
            poll_interval: Duration::from_millis(250),
            assumed_attributes: Vec::new(),
        }
    }
}

/// A pool as its provider sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProviderTarget {
    /// The pool's name.
    pub pool: String,
    /// The start of its machines' names.
    pub owner: PoolOwnerId,
    /// The provider's name.
    pub provider: String,
    /// The provider's settings.
    pub options: BTreeMap<String, String>,
}

/// An action of the edge. Most are answered by a [`PoolsNotice`].
#[derive(Debug, Clone, PartialEq)]
pub enum PoolsEffect {
    /// Answers an operator.
    Respond(RequestId, Result<(), Failure>),
    /// Calls the master.
    Sync(allot::SyncPoolsRequest),
    /// Creates a join token, and then runs the provider's `start`.
    Start {
        /// The pool.
        target: ProviderTarget,
        /// The machine's number in the pool.
        number: u64,
        /// The machine, without its token.
        machine: contract::ProviderMachine,
        /// How long the token must be valid.
        token_life: Duration,
    },
    /// Runs the provider's `list`.
    List(ProviderTarget),
    /// Runs the provider's `stop`.
    Stop {
        /// The pool.
        target: ProviderTarget,
        /// The provider's id of the machine.
        id: ProviderMachineId,
    },
    /// Revokes the credentials of machines.
    Release(Vec<String>),
    /// Deletes the directory of a pool that is gone.
    Clean(ProviderTarget),
}

/// The result of a [`PoolsEffect`]. Pools are named by [`ProviderTarget::owner`].
#[derive(Debug)]
pub enum PoolsNotice {
    /// The master's view.
    Synced(Result<allot::SyncPoolsResponse, ProvisioningCallError>),
    /// The provider's id for the machine with this number.
    Started {
        /// The pool.
        owner: PoolOwnerId,
        /// The machine's number in the pool.
        number: u64,
        /// The result of the provider's `start`.
        result: Result<ProviderMachineId, ProviderCallError>,
    },
    /// The pool's machines.
    Listed {
        /// The pool.
        owner: PoolOwnerId,
        /// The result of the provider's `list`.
        result: Result<Vec<contract::ListedMachine>, ProviderCallError>,
    },
    /// The outcome for the machine with this id.
    Stopped {
        /// The pool.
        owner: PoolOwnerId,
        /// The machine.
        id: ProviderMachineId,
        /// The result of the provider's `stop`.
        result: Result<(), ProviderCallError>,
    },
    /// The outcome for these machines.
    Released {
        /// The machines' names.
        machines: Vec<String>,
        /// Whether the master revoked their credentials.
        result: Result<(), ProvisioningCallError>,
    },
}

/// The controller's state.
#[derive(Debug)]
pub struct PoolsCore {
    settings: PoolsSettings,
    random: Random,
    id: Option<FrameworkId>,
    pools: BTreeMap<String, AgentPool>,
    exclusions: scaling::PoolExclusions,
    notes: Vec<allot::DemandNote>,
    /// The masters' addresses, for new agents.
    masters: Vec<String>,
    master_error: Option<ProvisioningCallError>,
    /// The machines have their agents. Before that, none may count as gone.
    has_view: bool,
    /// The last call to the master had pools, so one more must withdraw them.
    has_published: bool,
    sync_began: Option<Timestamp>,
    next_sync: Timestamp,
    /// `None` while a release runs.
    next_release: Option<Timestamp>,
    out: Effects<KeyValue, PoolsEffect>,
}

impl PoolsCore {
    fn on_notice(&mut self, now: Timestamp, notice: PoolsNotice) {
        fn owned<'a>(
            pools: &'a mut BTreeMap<String, AgentPool>,
            owner: &PoolOwnerId,
        ) -> Option<&'a mut AgentPool> {
            pools.values_mut().find(|pool| pool.record.owner == *owner)
        }
        match notice {
            PoolsNotice::Synced(view) => self.on_synced(now, view),
            PoolsNotice::Started {
                owner,
                number,
                result,
            } => {
                if let Some(pool) = owned(&mut self.pools, &owner) {
                    pool.on_started(now, number, result);
                }
            }
            PoolsNotice::Listed { owner, result } => {
                if let Some(pool) = owned(&mut self.pools, &owner) {
                    pool.on_listed(now, result, &mut self.out.then);
                }
            }
            PoolsNotice::Stopped { owner, id, result } => {
                if let Some(pool) = owned(&mut self.pools, &owner) {
                    pool.on_stopped(now, &id, result);
                }
            }
            PoolsNotice::Released {
                machines,
                result: Ok(()),
            } => self.on_released(now, &machines),
            PoolsNotice::Released {
                result: Err(error), ..
            } => {
                tracing::warn!(
                    error = error.to_string(),
                    "cannot revoke the credentials of stopped machines"
                );
                self.next_release = Some(now + RELEASE_RETRY_INTERVAL);
            }
        }
    }

    fn on_released(&mut self, now: Timestamp, names: &[String]) {
        self.next_release = Some(now);
        for pool in self.pools.values_mut() {
            for number in Vec::from_iter(names.iter().filter_map(|it| pool.number_of(it))) {
                pool.machines.remove(&number);
                self.out
                    .persist
                    .push((records::machine_key(&pool.name, number), None));
            }
        }
    }

    /// Makes the calls that are due, and deletes the pools whose removal is complete.
    fn act(&mut self, now: Timestamp) {
        if self.next_deadline().is_some_and(|at| at <= now) {
            let request = self.sync_request();
            (self.sync_began, self.has_published) = (Some(now), !request.pools.is_empty());
            self.out.then.push(PoolsEffect::Sync(request));
        }
        if !self.has_view {
            return;
        }
        let mut gone = Vec::new();
        for pool in self.pools.values_mut() {
            pool.call_provider(now, &mut self.out.then);
            let forgets = pool.record.removal == Some(Removal::Forget);
            let machines = pool
                .machines
                .iter()
                .filter(|(_, it)| it.is_gone() || (forgets && !it.is_busy));
            gone.extend(
                machines
                    .take(RELEASES_MAX)
                    .map(|(number, _)| pool.machine_name(*number)),
            );
        }
        if !gone.is_empty() && self.next_release.take_if(|at| *at <= now).is_some() {
            gone.truncate(RELEASES_MAX);
            self.out.then.push(PoolsEffect::Release(gone));
        }
        self.pools.retain(|name, pool| {
            let is_clean = pool.listing.is_empty || pool.record.n_requested == 0;
            let removal = pool.record.removal.filter(|_| pool.machines.is_empty());
            let is_gone = removal.is_some_and(|removal| is_clean || removal == Removal::Forget);
            if is_gone {
                self.out.persist.push((records::pool_key(name), None));
                self.out.then.push(PoolsEffect::Clean(pool.target()));
            }
            !is_gone
        });
    }
}

impl Framework for PoolsCore {
    type Settings = PoolsSettings;
    type Stored = Entries;
    type Request = PoolChangeRequest;
    type Response = Result<(), Failure>;
    type Notice = PoolsNotice;
    type Record = KeyValue;
    type Effect = PoolsEffect;

    fn load(settings: PoolsSettings, start: Start, stored: Entries) -> anyhow::Result<Self> {
        let mut core = Self {
            settings,
            random: Random::new(start.seed),
            id: None,
            pools: BTreeMap::new(),
            exclusions: BTreeMap::new(),
            notes: Vec::new(),
            masters: Vec::new(),
            master_error: None,
            has_view: false,
            has_published: false,
            sync_began: None,
            next_sync: start.now,
            next_release: Some(start.now),
            out: Effects::default(),
        };
        core.restore(start.now, stored)?;
        Ok(core)
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.id.as_ref()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        match input {
            Input::Request(id, request) => {
                let outcome = self.on_request(now, request);
                self.out.then.push(PoolsEffect::Respond(id, outcome));
            }
            Input::Notice(notice) => self.on_notice(now, notice),
            Input::Event(Event::Subscribed { framework }) => {
                let id = Some(framework.as_str().into());
                self.out.persist.push((records::ID.to_owned(), id));
                self.id = Some(framework);
            }
            Input::Removed(_) => self.id = None,
            // It takes no offers and has no tasks.
            _ => {}
        }
        self.act(now);
        self.persist_changes();
        std::mem::take(&mut self.out)
    }

    /// Each view of the cluster also drives the timeouts. Without pools there is nothing to do.
    fn next_deadline(&self) -> Option<Timestamp> {
        let has_work = !self.pools.is_empty() || self.has_published;
        (self.sync_began.is_none() && has_work).then_some(self.next_sync)
    }

    fn explain(&mut self, _: Timestamp, query: &Query) -> Vec<Explanation> {
        self.explanations(query)
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    PoolChangeRequest as Request, PoolMachinePhase as Phase, PoolSpec as Spec, PoolsCore as Core,
    PoolsEffect as Effect, PoolsNotice as Notice, PoolsSettings as Settings,
    ProviderTarget as Target,
};
