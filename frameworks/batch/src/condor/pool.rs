//! The commands' interface to the cluster. The caller handles discovery, authentication and
//! connections.

use allotment_proto::internal::allot::AgentView;
use allotment_security::Credentials;
use futures_util::future::LocalBoxFuture;
use tonic::transport::Channel;

use super::args::CondorArgs;
use crate::internal::client::Connect;

/// The addresses that a command's options name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// The masters, from `-pool` or `-collector`.
    pub master: Option<String>,
    /// The queue, from `-name`, `-addr`, `-remote` or `-schedd`.
    pub batch: Option<String>,
}

impl Addresses {
    /// A name that is not an address refers to the cluster's only queue.
    pub(super) fn from_args(args: &CondorArgs) -> Self {
        let address = |option: &str| {
            // HTCondor writes addresses as `<host:port>`.
            let text = args
                .value(option)
                .map(|text| text.trim_matches(['<', '>']).to_owned());
            text.filter(|text| text.contains(':'))
        };
        Self {
            master: address("pool").or_else(|| address("collector")),
            batch: address("name")
                .or_else(|| address("addr"))
                .or_else(|| address("remote"))
                .or_else(|| address("schedd")),
        }
    }
}

/// Finds the cluster. Commands that work without one, such as `condor_wait`, never call it.
pub trait PoolConnector {
    /// The user's cluster, unless `addresses` names another. This opens no connection.
    fn pool(&self, addresses: Addresses) -> anyhow::Result<Box<dyn CondorPool>>;
    /// A channel from a job to its queue, with these credentials instead of the user's.
    fn job_channel<'a>(
        &self,
        url: &'a str,
        credentials: Credentials,
    ) -> LocalBoxFuture<'a, anyhow::Result<Channel>>;
}

/// A cluster, which HTCondor calls a pool.
pub trait CondorPool: Connect {
    /// The URLs of its masters.
    fn masters(&self) -> &[String];
    /// The URL of its queue.
    fn queue_url(&self) -> LocalBoxFuture<'_, anyhow::Result<String>>;
    /// Its agents.
    fn agents(&self) -> LocalBoxFuture<'_, anyhow::Result<Vec<AgentView>>>;
    /// Runs a command in a task's container, connected to this process's streams, and returns its
    /// exit code.
    fn exec(&self, command: TaskCommand) -> LocalBoxFuture<'_, anyhow::Result<u8>>;
}

/// A command for the container of a running task.
#[derive(Debug, Clone, Default)]
pub struct TaskCommand {
    /// The task's id.
    pub task: String,
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// Variables in addition to the task's.
    pub variables: Vec<(String, String)>,
    /// It gets this process's input.
    pub reads_stdin: bool,
    /// It gets a terminal.
    pub has_terminal: bool,
}
