//! The connection and the terminal that the batch crate's commands are given.

mod causes;
pub(crate) mod failures;
pub(crate) mod pending_runs;
pub(crate) mod project;
pub(crate) mod python_environment;
pub(crate) mod results;
pub(crate) mod schedules;

use std::io::IsTerminal as _;

use allotment_batch::internal::client::{self, BatchConnection, CommandOutput, Connect};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use crate::context::CliContext;
use crate::output::{self, CellTone};
use crate::rpc::{self, PeerComponent};

/// Finds the queue and connects to it.
pub(crate) async fn connect(ctx: &CliContext) -> anyhow::Result<BatchConnection> {
    let url = ctx.batch_url().await?;
    let channel = rpc::connect(PeerComponent::Batch, &url).await?;
    Ok(BatchConnection::new(channel, url, call_error))
}

fn call_error(url: &str, status: &tonic::Status) -> anyhow::Error {
    rpc::call_error(PeerComponent::Batch, url, status)
}

impl Connect for CliContext {
    fn connect(&self) -> LocalBoxFuture<'_, anyhow::Result<BatchConnection>> {
        connect(self).boxed_local()
    }

    fn connect_for_retries(&self) -> LocalBoxFuture<'_, anyhow::Result<BatchConnection>> {
        Box::pin(async {
            let mut url = self.batch_url().await?;
            let mut channel = rpc::connect_for_retries(PeerComponent::Batch, &url).await;
            // The leader may have failed just after it was discovered.
            if channel.is_err()
                && let Ok(next) = self.batch_url().await
                && next != url
            {
                channel = rpc::connect_for_retries(PeerComponent::Batch, &next).await;
                url = next;
            }
            anyhow::Ok(BatchConnection::new(channel?, url, call_error))
        })
    }
}

/// This process's stdout and stderr.
#[derive(Debug)]
pub(crate) struct StdioOutput;

impl CommandOutput for StdioOutput {
    fn bytes(&self, data: &[u8]) -> anyhow::Result<()> {
        output::text_bytes(data)
    }

    fn error_bytes(&self, data: &[u8]) {
        output::error_bytes(data);
    }

    fn note(&self, message: &str) {
        output::note(message);
    }

    fn print_error(&self, message: &str) {
        output::print_error(message);
    }

    fn sanitize(&self, text: &str) -> String {
        output::sanitize(text)
    }

    fn paint(&self, text: &str, tone: client::OutputTone, colours: bool) -> String {
        let tone = match tone {
            client::OutputTone::Plain => CellTone::Plain,
            client::OutputTone::Good => CellTone::Good,
            client::OutputTone::Busy => CellTone::Busy,
            client::OutputTone::Bad => CellTone::Bad,
        };
        output::paint(text, tone, colours)
    }

    fn is_terminal(&self) -> bool {
        std::io::stdout().is_terminal()
    }

    fn colours_on_stdout(&self) -> bool {
        output::colours_on_stdout()
    }
}
