//! Stacks: teams, quotas, pools, apps, functions and jobs from one template.
//!
//! - [`template`] reads TOSCA, CloudFormation or Heat into a [`Stack`].
//! - [`engine`] compares a stack with the cluster, and applies the difference.
//! - [`edge`] connects the engine to a real cluster.
//! - [`placeholder`] keeps secrets, and values that are known only later, out of both.
//!
//! There is no daemon: `allot stack` drives the engine with its caller's permissions.

#[cfg_attr(clippy, deprecated = "only for released programs")]
mod compat;
pub mod edge;
pub mod engine;
mod name;
pub mod placeholder;
mod resource;
pub mod template;

pub use name::StackName;
pub use resource::{
    OWNER_LABEL, Resource, Stack, StackJob, StackQuota, StackResourceKey, StackResourceKind,
    StackSchedule, StackTeam,
};

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    StackJob as Job, StackQuota as Quota, StackResourceKey as Key, StackResourceKind as Kind,
    StackTeam as Team,
};
