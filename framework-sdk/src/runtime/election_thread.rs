//! Runs an election on a thread and a connection of its own.
//!
//! A step of a large core can take longer than the lease. It can hold up every other task of its
//! runtime, because the blocked worker may be the one that polls timers and sockets.

use tokio::runtime::{Builder, Runtime};

use crate::election::ElectionVeto;
use crate::{Election, ElectionConfig, Store};

/// The election stops when this is dropped.
#[derive(Debug)]
pub(super) struct ElectionThread(Option<Runtime>);

impl ElectionThread {
    pub(super) fn start(
        store: &Store,
        config: ElectionConfig,
        veto: Option<ElectionVeto>,
    ) -> std::io::Result<(Self, Election)> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder
            .worker_threads(1)
            .thread_name("election")
            .enable_all()
            .build()?;
        let entered = runtime.enter();
        let election = Election::start_with_veto(store.with_own_connection(), config, veto);
        drop(entered);
        Ok((Self(Some(runtime)), election))
    }
}

impl Drop for ElectionThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
