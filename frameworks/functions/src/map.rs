//! The client of a map: a bounded window of inputs, retries, and results in order.
//!
//! The framework keeps no durable state for a map. After a broken link, the client sends every
//! input without a result again.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_framework_sdk::security::Credentials;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::link::{
    BATCH_LEN, CallItem, CallOutcome, FunctionLink, LinkError, LinkFrame, MapFunctionStatus,
    SILENCE_MAX,
};

/// The most inputs of one map that the framework holds.
pub(crate) const WINDOW_MAX: usize = 16_384;
/// The client adds inputs while they have less than this together.
pub(crate) const WINDOW_LEN: usize = 32 * 1024 * 1024;
/// The most inputs in one message of [`MapRun::run`]'s channel.
pub const CHUNK_MAX: usize = 1024;
/// Only the last input of a message may take it beyond this size.
pub const CHUNK_LEN: usize = BATCH_LEN;
/// The window shrinks so that results which wait for an earlier one take about this much.
const RESULTS_LEN: usize = 256 * 1024 * 1024;
/// Long enough for a standby to take over, or for a restart.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// One input.
#[derive(Debug)]
pub struct MapInput<L> {
    /// The caller's name for it.
    pub label: L,
    /// At most [`crate::definition::PAYLOAD_LEN_MAX`] bytes.
    pub payload: Bytes,
}

/// The caller's side of a map.
pub trait Consumer<L> {
    /// The framework's current URL.
    fn url(&mut self) -> impl Future<Output = anyhow::Result<String>>;
    /// Takes the next final results, in the order of the inputs. An error ends the map.
    ///
    /// # Errors
    /// The consumer's own.
    fn on_results(&mut self, results: Vec<(L, CallOutcome)>) -> anyhow::Result<()>;
    /// Takes the number of inputs with a final result so far, and the latest status.
    fn on_progress(&mut self, finished: u64, status: &MapFunctionStatus);
}

/// A map that is about to run.
#[derive(Debug)]
pub struct MapRun<'a> {
    /// The caller's credentials.
    pub credentials: &'a Credentials,
    /// The function's name.
    pub function: &'a str,
    /// How often an input that fails is repeated. A lost worker does not count.
    pub retries: u32,
}

#[derive(Debug)]
struct MapWindowSlot<L> {
    input: MapInput<L>,
    failures: u32,
    outcome: Option<CallOutcome>,
}

/// The inputs from the first one without a delivered result onwards. Pure.
#[derive(Debug)]
struct MapWindow<L> {
    slots: VecDeque<MapWindowSlot<L>>,
    first: u64,
    /// The indexes to send.
    unsent: Vec<u64>,
    inputs_len: usize,
    finished: u64,
    results_len: u64,
}

impl<L> MapWindow<L> {
    const fn new() -> Self {
        Self {
            slots: VecDeque::new(),
            first: 0,
            unsent: Vec::new(),
            inputs_len: 0,
            finished: 0,
            results_len: 0,
        }
    }

    fn has_room(&self) -> bool {
        let mean = self.results_len.checked_div(self.finished);
        let by_results = mean.map_or(CHUNK_MAX as u64, |mean| RESULTS_LEN as u64 / mean.max(1));
        let len = self.slots.len();
        len + CHUNK_MAX <= WINDOW_MAX && (len as u64) < by_results && self.inputs_len < WINDOW_LEN
    }

    fn push(&mut self, input: MapInput<L>) {
        self.unsent.push(self.first + self.slots.len() as u64);
        self.inputs_len += input.payload.len();
        self.slots.push_back(MapWindowSlot {
            input,
            failures: 0,
            outcome: None,
        });
    }

    fn slot(&mut self, index: u64) -> Option<&mut MapWindowSlot<L>> {
        self.slots
            .get_mut(index.checked_sub(self.first)?.try_into().ok()?)
    }

    fn on_outcome(&mut self, outcome: CallOutcome, retries: u32) {
        let Some(slot) = self
            .slot(outcome.index)
            .filter(|slot| slot.outcome.is_none())
        else {
            return;
        };
        if outcome.is_error && slot.failures < retries {
            slot.failures += 1;
            self.unsent.push(outcome.index);
            return;
        }
        let result_len = outcome.len() as u64;
        slot.outcome = Some(outcome);
        let input_len = std::mem::take(&mut slot.input.payload).len();
        self.inputs_len -= input_len;
        self.results_len += result_len;
        self.finished += 1;
    }

    fn on_reconnected(&mut self) {
        let open = (self.first..)
            .zip(&self.slots)
            .filter(|(_, slot)| slot.outcome.is_none());
        self.unsent = open.map(|(index, _)| index).collect();
    }

    fn take_frames(&mut self) -> Vec<LinkFrame> {
        let (mut frames, mut len) = (Vec::<LinkFrame>::new(), BATCH_LEN);
        for index in std::mem::take(&mut self.unsent) {
            let Some(payload) = self.slot(index).map(|slot| slot.input.payload.clone()) else {
                continue;
            };
            if len >= BATCH_LEN {
                frames.push(LinkFrame::default());
                len = 0;
            }
            len += payload.len();
            if let Some(frame) = frames.last_mut() {
                frame.items.push(CallItem {
                    index,
                    payload,
                    ..CallItem::default()
                });
            }
        }
        frames
    }

    fn take_results(&mut self) -> Vec<(L, CallOutcome)> {
        let n = self
            .slots
            .iter()
            .take_while(|slot| slot.outcome.is_some())
            .count();
        self.first += n as u64;
        let done = self.slots.drain(..n);
        done.filter_map(|slot| Some((slot.input.label, slot.outcome?)))
            .collect()
    }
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
        let (mut window, mut status, mut end) =
            (MapWindow::new(), MapFunctionStatus::default(), None);
        let (mut heard, mut has_started) = (Instant::now(), false);
        loop {
            if window.slots.is_empty()
                && let Some(end) = end
            {
                return end;
            }
            let mut is_open = true;
            tokio::select! {
                biased;
                chunk = inputs.recv(), if end.is_none() && window.has_room() => match chunk {
                    Some(Ok(chunk)) => chunk.into_iter().for_each(|input| window.push(input)),
                    Some(Err(error)) => end = Some(Err(error)),
                    None => end = Some(Ok(())),
                },
                frame = link.frames.next() => match frame {
                    Some(LinkFrame { error: Some(error), .. }) => anyhow::bail!(error),
                    Some(frame) => {
                        for outcome in frame.outcomes {
                            window.on_outcome(outcome, self.retries);
                        }
                        status = frame.status.unwrap_or(status);
                        let results = window.take_results();
                        if !has_started && let Some((_, first)) = results.first() {
                            anyhow::ensure!(!first.is_start_failure(), "the map cannot start: {}", first.summary());
                            has_started = true;
                        }
                        consumer.on_results(results)?;
                        consumer.on_progress(window.finished, &status);
                        heard = Instant::now();
                    }
                    None => is_open = false,
                },
                () = tokio::time::sleep_until(heard + SILENCE_MAX) => is_open = false,
            }
            while !(is_open && send_all(&mut link, window.take_frames()).await) {
                link = self.reopen(window.finished, consumer).await?;
                (heard, is_open) = (Instant::now(), true);
                window.on_reconnected();
            }
        }
    }

    async fn open<L>(&self, consumer: &mut impl Consumer<L>) -> anyhow::Result<FunctionLink> {
        let path = format!("/v1/functions/{}/map", self.function);
        Ok(FunctionLink::open(self.credentials, &consumer.url().await?, &path).await?)
    }

    async fn reopen<L>(
        &self,
        finished: u64,
        consumer: &mut impl Consumer<L>,
    ) -> anyhow::Result<FunctionLink> {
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
            let problem = Some("the functions framework is unavailable; reconnecting".to_owned());
            consumer.on_progress(
                finished,
                &MapFunctionStatus {
                    workers: 0,
                    problem,
                },
            );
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_result_is_delivered_once_and_in_order_despite_failures_and_lost_links() {
        let mut random = fastrand::Rng::with_seed(7);
        let (mut window, mut sent, mut delivered, mut next) = (MapWindow::new(), vec![], vec![], 0);
        while delivered.len() < 40_000 {
            while window.has_room() && next < 40_000 {
                window.push(MapInput {
                    label: next,
                    payload: Bytes::from_static(b"1"),
                });
                next += 1;
            }
            assert!(window.slots.len() <= WINDOW_MAX);
            if random.u8(..20) == 0 {
                sent.clear();
                window.on_reconnected();
            }
            sent.extend(
                window
                    .take_frames()
                    .into_iter()
                    .flat_map(|frame| frame.items),
            );
            for _ in 0..sent.len().min(3000) {
                let index = sent.swap_remove(random.usize(..sent.len())).index;
                let is_error =
                    index == 5 || index % 7 == 0 && window.slot(index).unwrap().failures < 2;
                window.on_outcome(
                    CallOutcome {
                        index,
                        is_error,
                        ..CallOutcome::default()
                    },
                    2,
                );
            }
            delivered.extend(window.take_results());
        }
        for (at, (label, outcome)) in (0..).zip(delivered) {
            assert_eq!((label, outcome.index, outcome.is_error), (at, at, at == 5));
        }
        assert_eq!((window.inputs_len, window.finished), (0, 40_000));
    }
}
