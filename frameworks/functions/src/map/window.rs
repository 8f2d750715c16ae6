//! The inputs of a map that have no final result yet.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::body::{ResultBody, Spool, SpoolError};
use super::{CHUNK_MAX, MapInput, MapResult, WINDOW_LEN, WINDOW_MAX};
use crate::link::{BATCH_LEN, CallItem, CallOutcome, LinkFrame};

#[derive(Debug)]
struct OpenInput<L> {
    label: L,
    payload: Bytes,
    n_repeats: u32,
    /// The parts of the current attempt.
    body: ResultBody,
}

#[derive(Debug)]
pub(super) struct MapWindow<L> {
    open: BTreeMap<u64, OpenInput<L>>,
    next_index: u64,
    /// The indexes to send.
    unsent: VecDeque<u64>,
    in_flight_max: usize,
    inputs_len: usize,
    results: Vec<(L, Option<MapResult>)>,
    spool: Spool,
}

impl<L> MapWindow<L> {
    pub(super) fn new(in_flight_max: usize) -> Self {
        Self {
            open: BTreeMap::new(),
            next_index: 0,
            unsent: VecDeque::new(),
            in_flight_max,
            inputs_len: 0,
            results: Vec::new(),
            spool: Spool::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn n_in_flight(&self) -> usize {
        self.open.len().saturating_sub(self.unsent.len())
    }

    pub(super) fn has_room(&self) -> bool {
        self.open.len() + CHUNK_MAX <= WINDOW_MAX && self.inputs_len < WINDOW_LEN
    }

    pub(super) fn push(&mut self, MapInput { label, payload }: MapInput<L>) {
        let Some(payload) = payload else {
            return self.results.push((label, None));
        };
        self.inputs_len += payload.len();
        let input = OpenInput {
            label,
            payload,
            n_repeats: 0,
            body: ResultBody::default(),
        };
        self.open.insert(self.next_index, input);
        self.unsent.push_back(self.next_index);
        self.next_index += 1;
    }

    pub(super) fn on_outcome(
        &mut self,
        mut outcome: CallOutcome,
        repeats: impl FnOnce(&CallOutcome, u32) -> bool,
    ) -> Result<(), SpoolError> {
        let index = outcome.index;
        let Some(input) = self.open.get_mut(&index) else {
            return Ok(());
        };
        // The framework's own errors have no offset, and follow what a killed command had printed.
        if outcome.offset == 0 && !outcome.is_error {
            input.body = ResultBody::default();
        }
        let is_whole = outcome.is_error || outcome.offset == input.body.len();
        if outcome.has_more {
            return match is_whole {
                true => input.body.push_to_disk(&outcome.payload, &mut self.spool),
                false => Ok(()),
            };
        }
        if !is_whole {
            outcome = CallOutcome::error("Sandbox.Failure", "a part of the result was lost");
        }
        if repeats(&outcome, input.n_repeats) {
            (input.n_repeats, input.body) = (input.n_repeats + 1, ResultBody::default());
            self.unsent.push_front(index);
        } else if let Some(OpenInput {
            label,
            payload,
            mut body,
            ..
        }) = self.open.remove(&index)
        {
            self.inputs_len -= payload.len();
            if !outcome.is_error {
                body.push(std::mem::take(&mut outcome.payload));
            }
            self.results
                .push((label, Some(MapResult { outcome, body })));
        }
        Ok(())
    }

    pub(super) fn on_reconnected(&mut self) {
        self.unsent = self.open.keys().copied().collect();
    }

    pub(super) fn take_frames(&mut self) -> Vec<LinkFrame> {
        let (mut frames, mut len) = (Vec::<LinkFrame>::new(), BATCH_LEN);
        let n = self.in_flight_max.saturating_sub(self.n_in_flight());
        for index in self.unsent.drain(..n.min(self.unsent.len())) {
            let Some(payload) = self.open.get(&index).map(|it| it.payload.clone()) else {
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
                    may_stream: true,
                    ..CallItem::default()
                });
            }
        }
        frames
    }

    pub(super) fn take_results(&mut self) -> Vec<(L, Option<MapResult>)> {
        std::mem::take(&mut self.results)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_result_is_delivered_once_and_whole_despite_failures_and_lost_links() {
        const N: u64 = 20_000;
        let mut random = fastrand::Rng::with_seed(7);
        let mut window = MapWindow::new(WINDOW_MAX);
        let (mut sent, mut delivered, mut next) = (vec![], vec![], 0);
        while delivered.len() < 20_000 {
            while window.has_room() && next < N {
                let payload = Some(Bytes::from_static(b"1"));
                window.push(MapInput {
                    label: next,
                    payload,
                });
                next += 1;
            }
            assert!(window.open.len() <= WINDOW_MAX);
            if random.u8(..20) == 0 {
                sent.clear();
                window.on_reconnected();
            }
            sent.extend(window.take_frames().into_iter().flat_map(|it| it.items));
            for _ in 0..sent.len().min(3000) {
                let index = sent.swap_remove(random.usize(..sent.len())).index;
                let is_error = index == 5 || index % 7 == 0 && window.open[&index].n_repeats < 2;
                // The first part is that of a worker that is then lost.
                let parts = [(0, "lost", true), (0, "a", true), (1, "b", false)];
                for (offset, text, has_more) in parts {
                    let outcome = CallOutcome {
                        index,
                        offset,
                        has_more,
                        is_error: is_error && !has_more,
                        payload: text.into(),
                        ..CallOutcome::default()
                    };
                    window
                        .on_outcome(outcome, |it, n| it.is_error && n < 2)
                        .unwrap();
                }
            }
            delivered.extend(window.take_results());
        }
        delivered.sort_by_key(|(label, _)| *label);
        for (at, (label, result)) in (0..).zip(delivered) {
            let MapResult { outcome, body } = result.unwrap();
            let text = Vec::from_iter(body.parts().map(Result::unwrap)).concat();
            let expected = if at == 5 { "a" } else { "ab" };
            assert_eq!(
                (label, outcome.is_error, &text[..]),
                (at, at == 5, expected.as_bytes())
            );
        }
        assert_eq!((window.inputs_len, window.n_in_flight()), (0, 0));
    }
}
