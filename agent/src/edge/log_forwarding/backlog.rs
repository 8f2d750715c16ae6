//! The streams whose output is not forwarded yet, and the batch of lines that goes next. Everything
//! here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use allotment_files::internal::{FileMode, replace};
use allotment_proto::output_files::PLAIN;
use serde::{Deserialize, Serialize};

use super::super::log_cursor::{LogCursor, LogPiece, LogPosition};
use super::ForwardingCounters;
use crate::internal::core::LogSource;

/// A longer line is sent in parts, which every transport can carry.
const LINE_LEN_MAX: usize = 16 * 1024;
/// A batch ends after the read that takes it past this size.
const BATCH_LEN: usize = 512 * 1024;
/// The most that a line's time and framing add to a request.
const LINE_OVERHEAD: usize = 64;
/// The number of ended tasks that may wait for the collector. The output of further ones is dropped.
const ENDED_MAX: usize = 10_000;

/// Lines of one stream.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LogLines {
    pub(super) source: LogSource,
    pub(super) stream: String,
    /// Each with the time of its first byte, in nanoseconds since the Unix epoch.
    pub(super) lines: Vec<(u64, String)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct StreamProgress {
    position: Option<LogPosition>,
    /// The line ends before the position.
    n_lines: u64,
    /// The start of an unfinished line, and its time.
    partial: Vec<u8>,
    partial_time: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct SourceProgress {
    source: LogSource,
    streams: [StreamProgress; 2],
    has_ended: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LogBacklog {
    /// By sandbox.
    sources: BTreeMap<String, SourceProgress>,
    batch: Vec<LogLines>,
    /// The sandbox at which the previous batch was full. The next starts after it.
    #[serde(skip)]
    last_read: String,
    #[serde(skip)]
    is_dirty: bool,
}

impl StreamProgress {
    fn finish_line(&mut self, lines: &mut Vec<(u64, String)>) {
        let bytes = std::mem::take(&mut self.partial);
        let text = String::from_utf8_lossy(bytes.strip_suffix(b"\r").unwrap_or(&bytes));
        lines.push((self.partial_time, text.into_owned()));
    }

    fn split(&mut self, piece: &LogPiece, lines: &mut Vec<(u64, String)>) {
        for byte in &piece.bytes {
            // A part ends before the first byte of a character.
            let is_continuation = *byte & 0xC0 == 0x80 && self.partial.len() < LINE_LEN_MAX + 3;
            if self.partial.len() >= LINE_LEN_MAX && *byte != b'\n' && !is_continuation {
                self.finish_line(lines);
            }
            if self.partial.is_empty() {
                self.partial_time = piece.time.as_nanos();
            }
            if *byte == b'\n' {
                self.n_lines += 1;
                self.finish_line(lines);
            } else {
                self.partial.push(*byte);
            }
        }
    }

    /// Reads lines until `room` is used up. Returns whether it reached the end.
    fn read(
        &mut self,
        (sandbox, name): (&Path, &str),
        room: &mut usize,
        lines: &mut Vec<(u64, String)>,
        counters: &ForwardingCounters,
    ) -> bool {
        let Ok(mut cursor) = LogCursor::resume(sandbox, name, self.position) else {
            return true;
        };
        while *room > 0 {
            let pieces = cursor.read().unwrap_or_default();
            self.position = cursor.position().or(self.position);
            if pieces.is_empty() {
                return true;
            }
            for piece in pieces {
                match piece.gap {
                    Some(Some(n_before)) => {
                        counters
                            .dropped
                            .inc_by(n_before.saturating_sub(self.n_lines));
                        (self.n_lines, self.partial) = (n_before, Vec::new());
                    }
                    Some(None) => drop(counters.gaps.inc()),
                    None => {}
                }
                let n_before = lines.len();
                self.split(&piece, lines);
                let len = piece.bytes.len() + (lines.len() - n_before) * LINE_OVERHEAD;
                *room = room.saturating_sub(len);
            }
        }
        false
    }
}

impl SourceProgress {
    /// Reads both streams until `room` is used up. Returns whether nothing more will come.
    fn read(
        &mut self,
        work_dir: &Path,
        room: &mut usize,
        batch: &mut Vec<LogLines>,
        counters: &ForwardingCounters,
    ) -> bool {
        let (sandbox, mut is_done) = (work_dir.join(&self.source.sandbox), self.has_ended);
        if is_done && !sandbox.exists() {
            counters.gaps.inc();
        }
        // Each stream has its own share, so that a flood on one does not hold up the other.
        let share = *room;
        for (stream, name) in self.streams.iter_mut().zip(PLAIN) {
            let (mut lines, mut left) = (Vec::new(), share);
            let is_at_end = stream.read((&sandbox, name), &mut left, &mut lines, counters);
            *room = room.saturating_sub(share - left);
            if is_at_end && self.has_ended && !stream.partial.is_empty() {
                stream.finish_line(&mut lines);
            }
            is_done &= is_at_end;
            if !lines.is_empty() {
                let (source, stream) = (self.source.clone(), name.to_owned());
                batch.push(LogLines {
                    source,
                    stream,
                    lines,
                });
            }
        }
        is_done
    }
}

fn count(batch: &[LogLines]) -> u64 {
    batch.iter().map(|it| it.lines.len() as u64).sum()
}

impl LogBacklog {
    pub(super) fn load(&mut self, path: &Path) {
        let Ok(bytes) = std::fs::read(path) else {
            return;
        };
        match serde_json::from_slice(&bytes) {
            Ok(backlog) => *self = backlog,
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "cannot read the log positions; only new tasks are forwarded")
            }
        }
    }

    pub(super) fn save(&mut self, path: &Path) {
        if !std::mem::take(&mut self.is_dirty) {
            return;
        }
        let write = || replace(path, &serde_json::to_vec(self)?, FileMode::Private);
        if let Err(error) = write() {
            tracing::warn!(%error, path = %path.display(), "cannot save the log positions");
        }
    }

    pub(super) fn add(&mut self, source: LogSource) {
        let entry = self.sources.entry(source.sandbox.clone());
        entry.or_insert_with(|| SourceProgress {
            source,
            streams: Default::default(),
            has_ended: false,
        });
        self.is_dirty = true;
    }

    /// Marks all tasks as ended whose containers are not among `live`.
    pub(super) fn keep_live(&mut self, live: &BTreeSet<String>) {
        for (sandbox, progress) in &mut self.sources {
            let container = sandbox.rsplit('/').next().unwrap_or_default();
            progress.has_ended = !live.contains(container);
        }
    }

    pub(super) fn batch(&self) -> &[LogLines] {
        &self.batch
    }

    pub(super) fn n_batched(&self) -> u64 {
        count(&self.batch)
    }

    pub(super) fn clear_batch(&mut self) {
        self.batch.clear();
        self.is_dirty = true;
    }

    /// Reads the next batch, unless one still waits. Returns whether more lines may be ready.
    pub(super) fn fill_batch(&mut self, work_dir: &Path, counters: &ForwardingCounters) -> bool {
        if !self.batch.is_empty() {
            self.drop_surplus(work_dir, counters);
            return true;
        }
        let mut order = Vec::from_iter(self.sources.keys().cloned());
        let first = order.partition_point(|sandbox| *sandbox <= self.last_read);
        order.rotate_left(first);
        let mut room = BATCH_LEN;
        for sandbox in order {
            let progress = self.sources.get_mut(&sandbox);
            if progress.is_some_and(|it| it.read(work_dir, &mut room, &mut self.batch, counters)) {
                self.sources.remove(&sandbox);
                self.is_dirty = true;
            }
            if room == 0 {
                self.last_read = sandbox;
                break;
            }
        }
        self.is_dirty |= room < BATCH_LEN;
        room == 0
    }

    /// Counts and forgets the output of the ended tasks beyond the limit.
    fn drop_surplus(&mut self, work_dir: &Path, counters: &ForwardingCounters) {
        let ended = self.sources.iter().filter(|(_, it)| it.has_ended);
        let surplus = Vec::from_iter(ended.skip(ENDED_MAX).map(|(sandbox, _)| sandbox.clone()));
        for mut progress in surplus.iter().filter_map(|it| self.sources.remove(it)) {
            let mut is_done = false;
            while !is_done {
                let (mut room, mut lines) = (BATCH_LEN, Vec::new());
                is_done = progress.read(work_dir, &mut room, &mut lines, counters);
                counters.dropped.inc_by(count(&lines));
            }
            self.is_dirty = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use allotment_types::Timestamp;

    use super::*;

    #[test]
    fn lines_keep_the_time_of_their_start_and_long_ones_split_between_characters() {
        let (mut stream, mut lines) = (StreamProgress::default(), Vec::new());
        let long = format!("x{}\n", "ä".repeat(LINE_LEN_MAX));
        for (nanos, text) in [(1, "a\r\n\nb"), (2, "c\n"), (3, &long)] {
            let (time, bytes) = (Timestamp::from_nanos(nanos), text.into());
            stream.split(
                &LogPiece {
                    time,
                    bytes,
                    gap: None,
                },
                &mut lines,
            );
        }
        let parts = lines.split_off(3);
        assert_eq!(
            lines,
            [(1, "a".into()), (1, String::new()), (1, "bc".into())]
        );
        assert_eq!(parts.len(), 2);
        assert_eq!(
            parts.into_iter().map(|(_, part)| part).collect::<String>() + "\n",
            long
        );
    }
}
