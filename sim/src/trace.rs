//! The trace of a run: its last lines for diagnosis, and a digest of all lines for comparing runs.

use std::collections::VecDeque;
use std::fmt::Write as _;

use allotment_types::Timestamp;

/// How many lines a violation shows.
const TAIL_LINES: usize = 60;

/// How much of the trace to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TraceDepth {
    /// Nothing; for experiments with millions of steps.
    None,
    /// The last lines and a digest of everything.
    #[default]
    Tail,
    /// Every line, for comparing two runs byte for byte.
    Full,
}

/// The record of one run.
#[derive(Debug)]
pub(crate) struct RunTrace {
    depth: TraceDepth,
    tail: VecDeque<String>,
    full: String,
    digest: u64,
    steps: u64,
    /// All faults injected during the run.
    faults: Vec<String>,
}

impl RunTrace {
    pub(crate) fn new(depth: TraceDepth) -> Self {
        Self {
            depth,
            tail: VecDeque::new(),
            full: String::new(),
            digest: 0xcbf2_9ce4_8422_2325,
            steps: 0,
            faults: Vec::new(),
        }
    }

    /// Counts a step.
    pub(crate) fn step(&mut self) {
        self.steps += 1;
    }

    /// Records a line for the current step. `line` is called only if tracing is enabled.
    pub(crate) fn note(&mut self, now: Timestamp, line: impl FnOnce() -> String) {
        if self.depth == TraceDepth::None {
            return;
        }
        // Almost every step has a line, so reuse the buffer of the evicted one.
        let mut buffer = match self.tail.len() {
            TAIL_LINES => self.tail.pop_front().unwrap_or_default(),
            _ => String::new(),
        };
        buffer.clear();
        let _ = write!(buffer, "{now} #{} {}", self.steps, line());
        for byte in buffer.bytes().chain([b'\n']) {
            self.digest = (self.digest ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        if self.depth == TraceDepth::Full {
            let _ = writeln!(self.full, "{buffer}");
        }
        self.tail.push_back(buffer);
    }

    /// Records an injected fault.
    pub(crate) fn note_fault(&mut self, now: Timestamp, line: impl FnOnce() -> String) {
        if self.depth == TraceDepth::None {
            return;
        }
        let line = line();
        self.faults.push(format!("{now} #{} {line}", self.steps));
        self.note(now, || format!("fault: {line}"));
    }

    /// The faults injected so far.
    pub(crate) fn faults(&self) -> &[String] {
        &self.faults
    }

    /// Steps so far.
    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    /// FNV-1a of every line so far.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// The last lines.
    pub(crate) fn tail(&self) -> Vec<String> {
        self.tail.iter().cloned().collect()
    }

    /// Every line, when the depth is [`TraceDepth::Full`].
    pub(crate) fn into_full(self) -> String {
        self.full
    }
}
