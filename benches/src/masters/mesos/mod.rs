//! The Mesos HTTP APIs under load.
//!
//! - [`http`], [`client`]: a small HTTP/1.1 client, and a scheduler on top of it.
//! - [`offers`], [`state`], [`tasks`]: one benchmark each.

mod client;
mod http;
pub(super) mod offers;
pub(super) mod state;
pub(super) mod tasks;

use anyhow::Context as _;
use tokio::task::JoinSet;

use super::processes::MasterTrio;

/// The leader's `host:port`.
fn leader(trio: &MasterTrio) -> anyhow::Result<String> {
    let leader = trio.addresses().into_iter().nth(trio.leader()?);
    leader.context("the leader has no address")
}

/// Fails if a framework has stopped: the figures would be those of a smaller load.
fn ensure_running(frameworks: &mut JoinSet<anyhow::Result<()>>) -> anyhow::Result<()> {
    let Some(stopped) = frameworks.try_join_next() else {
        return Ok(());
    };
    stopped?.context("a framework failed")?;
    anyhow::bail!("a framework stopped early")
}
