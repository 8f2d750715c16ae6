//! The types that every part of Allotment shares, free of sockets, clocks and protobuf.
//!
//! - [`attribute`]: an agent's attributes and fault domain.
//! - [`gpus`]: GPUs as devices, and fractions of them.
//! - [`id`]: newtypes for the ids of agents, frameworks, tasks and offers.
//! - [`packing`]: the cost of placing a task, which the master and the SDK must agree on.
//! - [`random`]: random numbers that replay from a seed.
//! - [`resources`]: the resources of agents and tasks, in exact fixed point.
//! - [`role`]: the names that allocations are made to.
//! - [`share`]: dominant shares as exact ratios.
//! - [`lock`]: the lock on a component's directory.
//! - [`text`]: decodes text files in the encodings that editors save.
//! - [`time`]: instants as plain numbers, so that a test can use any time.
//! - [`effects`]: the effects that one step of a pure core requests from the edge.
//!
//! Apart from that cost, these types hold no policy. Decisions belong to the parts that use them.

pub mod attribute;
mod backoff;
pub mod effects;
pub mod gpus;
pub mod id;
pub mod lock;
pub mod packing;
pub mod random;
pub mod resources;
pub mod role;
mod serialization;
pub mod share;
pub mod shell;
pub mod text;
pub mod time;

/// The former name of [`ResourceName`].
pub use self::ResourceName as Name;
/// The former name of [`ResourceValue`].
pub use self::ResourceValue as Value;
pub use attribute::{Attribute, AttributeValue, DomainError, FaultDomain};
pub use backoff::ExponentialBackoff;
pub use effects::Effects;
pub use id::{AgentId, ExecutorId, FrameworkId, IdError, OfferId, TaskId};
pub use lock::lock_soon;
pub use random::Random;
pub use resources::{Fixed, Lot, Ranges, ResourceName, ResourceValue, Resources, Shortfall};
pub use role::Role;
pub use time::Timestamp;
