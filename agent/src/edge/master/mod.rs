//! The connection to the master.
//!
//! - `link`: one connection. `leader`: leader discovery and fencing. `cluster_membership`: the
//!   cluster that this agent belongs to.
//! - `network`: the cluster network's reports and endpoint table.
//! - `standby`: an idle connection to the next leader.
//! - `relay`: lets clients that cannot reach the agent connect through the leader.

pub(super) mod cluster_membership;
pub(super) mod leader;
pub(super) mod link;
mod network;
pub(super) mod relay;
mod standby;
