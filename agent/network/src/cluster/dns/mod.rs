//! The DNS server on the gateway's address.
//!
//! - `answer`: from a query and the table to a response; pure.
//! - `server`: the sockets, and forwarding to the host's name servers.
//! - `standby`: the process that serves the same sockets while the agent restarts.

pub(super) mod answer;
mod kubernetes;
pub(super) mod needs;
mod reverse;
mod server;
mod standby;

pub(super) use server::{ClusterDnsServer, DnsDataSource};
pub use standby::standby_main;
