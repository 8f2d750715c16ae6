//! The client of a map.
//!
//! The framework keeps no durable state for a map. After a broken link, the client sends every
//! input without a result again.
//!
//! - This file: the link and its retries. `window`: the inputs in progress. [`body`]: their results.
//! - [`sources`], [`template`], [`halt`]: GNU parallel's inputs, replacement strings and policies.
//! - [`upload`]: the files of commands. [`joblog`]: the record that resumes a map.

pub mod body;
pub mod download;
pub mod halt;
pub mod joblog;
pub mod sources;
pub mod template;
pub mod upload;
mod window;

use std::time::Duration;

use allotment_framework_sdk::security::Credentials;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::body::ResultBody;
use self::window::MapWindow;
use crate::link::{
    BATCH_LEN, CallOutcome, FunctionLink, LinkError, LinkFrame, MapFunctionStatus, SILENCE_MAX,
};

/// The most inputs of one map that the framework holds.
pub const WINDOW_MAX: usize = 16_384;
/// The client adds inputs while they have less than this together.
pub(crate) const WINDOW_LEN: usize = 32 * 1024 * 1024;
/// The most inputs in one message of [`MapRun::run`]'s channel.
pub const CHUNK_MAX: usize = 1024;
/// Only the last input of a message may take it beyond this size.
pub const CHUNK_LEN: usize = BATCH_LEN;
/// Long enough for a standby to take over, or for a restart.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// One input.
#[derive(Debug)]
pub struct MapInput<L> {
    /// The caller's name for it.
    pub label: L,
    /// At most [`crate::definition::PAYLOAD_LEN_MAX`] bytes. `None` if it need not run.
    pub payload: Option<Bytes>,
}

/// The last attempt of an input.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct MapResult {
    /// Its payload is empty unless it is an error.
    pub outcome: CallOutcome,
    /// The result. Beside an error, it has what a command had printed.
    pub body: ResultBody,
}

/// How a map goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MapFlow {
    /// It takes more inputs.
    Continue,
    /// It takes none for now.
    Pause,
    /// It ends when the inputs that have started are finished.
    Drain,
    /// It ends now.
    Stop,
}

/// The caller's side of a map.
pub trait Consumer<L> {
    /// The framework's current URL.
    fn url(&mut self) -> impl Future<Output = anyhow::Result<String>>;

    /// Whether an input runs again after this outcome and `n_repeats` repetitions. A lost worker
    /// does not count.
    fn repeats(&self, outcome: &CallOutcome, n_repeats: u32) -> bool;

    /// Takes results as they arrive, each once. Inputs without a payload have none.
    ///
    /// # Errors
    /// The consumer's own, which end the map.
    fn on_results(&mut self, results: Vec<(L, Option<MapResult>)>) -> anyhow::Result<MapFlow>;

    /// Takes the latest status, at least once a second.
    fn on_status(&mut self, status: &MapFunctionStatus);
}

/// A map that is about to run.
#[derive(Debug)]
pub struct MapRun<'a> {
    /// The caller's credentials.
    pub credentials: &'a Credentials,
    /// The function's name.
    pub function: &'a str,
    /// The most inputs that the framework has at a time.
    pub in_flight_max: usize,
}

impl MapRun<'_> {
    /// Runs until every input has a result. An error in `inputs` ends the map after the results of
    /// the inputs before it.
    ///
    /// # Errors
    /// The function is missing or cannot start, or the framework stays unreachable.
    pub async fn run<L>(
        &self,
        mut inputs: mpsc::Receiver<anyhow::Result<Vec<MapInput<L>>>>,
        consumer: &mut impl Consumer<L>,
    ) -> anyhow::Result<()> {
        let mut link = self.open(consumer).await?;
        let (mut window, mut end) = (MapWindow::new(self.in_flight_max), None);
        let (mut heard, mut flow) = (Instant::now(), MapFlow::Continue);
        loop {
            if window.is_empty()
                && let Some(end) = end
            {
                return end;
            }
            let (mut is_open, mut is_drained) = (true, false);
            tokio::select! {
                biased;
                chunk = inputs.recv(), if end.is_none() && flow == MapFlow::Continue && window.has_room() => match chunk {
                    Some(Ok(chunk)) => chunk.into_iter().for_each(|input| window.push(input)),
                    Some(Err(error)) => end = Some(Err(error)),
                    None => end = Some(Ok(())),
                },
                frame = link.frames.next() => match frame {
                    Some(LinkFrame { error: Some(error), .. }) => anyhow::bail!(error),
                    Some(frame) => {
                        for outcome in frame.outcomes {
                            window.on_outcome(outcome, |it, n| flow < MapFlow::Drain && consumer.repeats(it, n))?;
                        }
                        frame.status.iter().for_each(|status| consumer.on_status(status));
                        (heard, is_drained) = (Instant::now(), frame.is_draining);
                    }
                    None => is_open = false,
                },
                () = tokio::time::sleep_until(heard + SILENCE_MAX) => is_open = false,
            }
            let (was_draining, results) = (flow == MapFlow::Drain, window.take_results());
            if !results.is_empty() {
                flow = consumer.on_results(results)?;
                // The consumer may have waited for its reader.
                heard = Instant::now();
            }
            let frames = match flow {
                MapFlow::Continue | MapFlow::Pause => window.take_frames(),
                MapFlow::Drain if is_open && !is_drained && window.n_in_flight() > 0 => {
                    Vec::from_iter((!was_draining).then(|| LinkFrame {
                        is_draining: true,
                        ..LinkFrame::default()
                    }))
                }
                MapFlow::Drain | MapFlow::Stop => return Ok(()),
            };
            is_open = is_open && send_all(&mut link, frames).await;
            while !is_open && flow < MapFlow::Drain {
                link = self.reopen(consumer).await?;
                heard = Instant::now();
                window.on_reconnected();
                is_open = send_all(&mut link, window.take_frames()).await;
            }
        }
    }

    async fn open<L>(&self, consumer: &mut impl Consumer<L>) -> anyhow::Result<FunctionLink> {
        let path = format!("/v1/functions/{}/map", self.function);
        Ok(FunctionLink::open(self.credentials, &consumer.url().await?, &path).await?)
    }

    async fn reopen<L>(&self, consumer: &mut impl Consumer<L>) -> anyhow::Result<FunctionLink> {
        let give_up = Instant::now() + OUTAGE_MAX;
        loop {
            tokio::time::sleep(RECONNECT_PAUSE).await;
            let error = match self.open(consumer).await {
                Ok(link) => return Ok(link),
                Err(error) => error,
            };
            if matches!(error.downcast_ref(), Some(LinkError::Rejected { .. }))
                || Instant::now() > give_up
            {
                return Err(error);
            }
            consumer.on_status(&MapFunctionStatus {
                workers: 0,
                problem: Some("the functions framework is unavailable; reconnecting".to_owned()),
            });
        }
    }
}

async fn send_all(link: &mut FunctionLink, frames: Vec<LinkFrame>) -> bool {
    for frame in frames {
        if !link.send(&frame).await {
            return false;
        }
    }
    true
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{MapInput as Input, MapRun as Map};
