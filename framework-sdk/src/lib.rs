//! The SDK for writing a framework: subscribe, receive offers, launch tasks and receive their
//! status updates.
//!
//! Use the highest layer that fits:
//!
//! - [`tasks`]: keyed tasks with retries, as an async API or for a pure core.
//! - [`scheduling`]: offer handling for a core that places its own tasks.
//! - [`runtime`]: a whole framework process, with standbys, durable state and an HTTP API.
//! - [`driver`]: the connection, with raw offers. [`session`] is the same as a pure state machine.
//!
//! The other modules support these:
//!
//! - [`api`]: the session's events and calls. [`extras`], [`demand`] and [`wants`] extend them, and
//!   [`plan`] is the master's response to demand.
//! - [`config`]: the framework's identity and its masters' addresses.
//! - [`groups`]: init tasks, restarts, probes and shared volumes. [`executor`]: custom executors.
//! - [`store`]: durable state in the masters. [`election`]: leader election among a framework's
//!   processes.
//! - [`leader`]: finds the leading master. [`cluster`]: the agents and shares. [`sandbox`]: tasks'
//!   files.
//! - [`testing`]: a small harness. The crate `allotment-test-cluster` has the real master.
//!
//! `docs/writing-a-framework.md` is the tutorial.
//!
//! A framework needs no other Allotment crate. The types in signatures are re-exported here by
//! name, and in full in [`types`] (ids, resources, roles, time) and [`proto`] (Mesos' messages).

#![warn(missing_docs)]

pub mod api;

mod channel;
mod clock;
pub mod cluster;
mod cluster_binding;
pub mod config;
pub mod default_role;
pub mod demand;
pub mod driver;
pub mod election;
mod encoding;
pub mod executor;
mod executor_data;
pub mod extras;
pub mod groups;
pub mod leader;
mod offered;
pub mod plan;
mod provisioning;
pub mod runtime;
pub mod sandbox;
pub mod schedule;
pub mod scheduling;
pub mod security;
pub mod session;
pub mod store;
pub mod tasks;
pub mod testing;
mod unconfirmed;
pub mod wants;
mod warning;
mod wire;

#[cfg(doctest)]
#[doc = include_str!("../../docs/offer-scheduling.md")]
struct OfferSchedulingGuide;

pub use allotment_proto as proto;
pub use allotment_types as types;

/// The former name of [`ResourceName`].
pub use self::ResourceName as Name;
/// The former name of [`ResourceValue`].
pub use self::ResourceValue as Value;
/// The former name of [`StoreKeyEntry`].
pub use self::StoreKeyEntry as Entry;
/// The former name of [`SubscriptionEnd`].
pub use self::SubscriptionEnd as Ending;
/// The former name of [`SubscriptionEnded`].
pub use self::SubscriptionEnded as Ended;
pub use allotment_proto::allot::{LaunchStep, SandboxFile, SandboxSummary, TaskExit};
pub use allotment_proto::mesos::{DiscoveryInfo, HealthCheck, TaskStatus};
pub use allotment_types::resources::carve;
pub use allotment_types::{
    AgentId, ExecutorId, Fixed, FrameworkId, IdError, Lot, OfferId, Ranges, ResourceName,
    ResourceValue, Resources, Role, TaskId, Timestamp,
};
pub use api::{
    Attribute, AttributeValue, Call, Command, Event, Executor, ExecutorEvent, FaultDomain,
    InverseOffer, Offer, Operation, Reason, Source, SubscriptionEnd, Task, TaskState, TerminalSize,
    Unavailability, Update, Uri,
};
pub use bytes::Bytes;
pub use cluster::Cluster;
pub use config::{Config, ConfigError};
pub use driver::{Handle, Scheduler, SubscriptionEnded};
pub use election::{Candidate, Election, ElectionConfig, LeaderState, LeaseError};
pub use executor_data::ExecutorData;
pub use extras::Extras;
pub use plan::Plan;
pub use sandbox::{Sandbox, SandboxEntry, SandboxError, Sandboxes, SandboxesError};
pub use store::{Expected, Store, StoreError, StoreKeyEntry, StoreOp, Watch, WatchEvent};
pub use wants::{Capability, Demand, OfferRequirements, Pending};

// Former names.
pub use api::ExecutorNews;
pub use election::{Standing, Terms};
pub use wants::Wants;
