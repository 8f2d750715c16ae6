//! A network namespace with only a loopback interface, so that no peer can reach another host.

use std::process::Command;

use anyhow::Context as _;
use nix::sched::{CloneFlags, unshare};

use crate::cluster::output;

/// Proof that this thread, and every process that it starts, is in the namespace.
#[derive(Debug)]
pub(super) struct Loopback(());

impl Loopback {
    /// Call this before starting any thread.
    pub(super) fn enter() -> anyhow::Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS)
            .context("cannot create a network namespace; run `allot-bench peers` as root")?;
        // HyperQueue connects to the host name, whose usual address may not exist here.
        nix::unistd::sethostname("localhost").context("cannot set the namespace's host name")?;
        let mut ip = Command::new("ip");
        ip.args(["link", "set", "lo", "up"]);
        output(ip).context("cannot enable the loopback interface; install iproute2")?;
        Ok(Self(()))
    }
}
