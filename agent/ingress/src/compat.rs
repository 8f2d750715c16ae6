//! The proxy for released messages. It converts them, and delegates to the product's proxy.

#[path = "../../../proto/shared/twin.rs"]
mod twin;

use std::io;
use std::path::Path;

use allotment_proto::allot::NetworkUpdate;
use allotment_routes::internal::timeout_entry;
use allotment_routes::wire::node_report::LogReply;
use allotment_routes::wire::{LogQuery, NodeReport, NodeUpdate};

use self::twin::transcode;
use crate::internal;

/// A running proxy. Dropping it closes its ports and connections.
#[derive(Debug)]
pub struct Proxy(internal::Proxy);

impl Proxy {
    /// Starts its threads. The access log goes into `log_directory`.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn start(log_directory: &Path) -> io::Result<Self> {
        internal::Proxy::start(log_directory).map(Self)
    }

    /// Applies a change of the endpoint table. Later requests use it.
    pub fn apply_table(&mut self, update: NetworkUpdate) {
        self.0.apply_table(update);
    }

    /// Applies an update of the master. Later requests use it.
    pub async fn apply(&mut self, update: NodeUpdate) {
        let update = timeout_entry::incoming(transcode(&update));
        self.0.apply(update).await;
    }

    /// Its state, and its traffic since the previous report.
    pub fn report(&self) -> NodeReport {
        self.0.report()
    }

    /// A function that answers a query from the access log. It blocks.
    pub fn log_reader(&self, query: LogQuery) -> impl FnOnce() -> LogReply + Send + use<> {
        self.0.log_reader(transcode(&query))
    }
}

/// The released type has this impl. The product's proxy closes the ports when the field is dropped.
impl Drop for Proxy {
    fn drop(&mut self) {}
}
