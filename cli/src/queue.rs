//! The connection and the terminal that the batch crate's commands are given.

use std::io::IsTerminal as _;

use allotment_batch::client::{self, Batch, Connect, Output};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use crate::context::Context;
use crate::output::{self, Tone};
use crate::rpc::{self, Peer};

/// Finds the queue and connects to it.
pub(crate) async fn connect(ctx: &Context) -> anyhow::Result<Batch> {
    let url = ctx.batch_url().await?;
    let channel = rpc::connect(Peer::Batch, &url).await?;
    Ok(Batch::new(channel, url, |url, status| {
        rpc::refused(Peer::Batch, url, status)
    }))
}

impl Connect for Context {
    fn connect(&self) -> LocalBoxFuture<'_, anyhow::Result<Batch>> {
        connect(self).boxed_local()
    }
}

/// This process's stdout and stderr.
#[derive(Debug)]
pub(crate) struct Terminal;

impl Output for Terminal {
    fn bytes(&self, what: &[u8]) -> anyhow::Result<()> {
        output::bytes(what)
    }

    fn error_bytes(&self, what: &[u8]) {
        output::error_bytes(what);
    }

    fn note(&self, what: &str) {
        output::note(what);
    }

    fn complain(&self, what: &str) {
        output::complain(what);
    }

    fn readable(&self, text: &str) -> String {
        output::readable(text)
    }

    fn paint(&self, text: &str, tone: client::Tone, colours: bool) -> String {
        let tone = match tone {
            client::Tone::Plain => Tone::Plain,
            client::Tone::Good => Tone::Good,
            client::Tone::Busy => Tone::Busy,
            client::Tone::Bad => Tone::Bad,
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
