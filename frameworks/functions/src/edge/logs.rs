//! The latest output of each function, in memory. Each worker's task also has its own.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use allotment_framework_sdk::runtime::now;
use serde::{Deserialize, Serialize};

use super::lock;

const FUNCTION_LEN_MAX: usize = 1024 * 1024;
/// The bytes that a chunk takes in addition to its text.
const OVERHEAD_LEN: usize = 64;

/// The response of `GET /v1/functions/NAME/logs`.
#[derive(Debug, Serialize, Deserialize)]
pub struct LogPage {
    /// Whole lines.
    pub text: String,
    /// The value of `after` that gives what follows.
    pub next: u64,
}

/// Lines that one worker sent together.
#[derive(Debug, Clone)]
pub(super) struct FunctionLogChunk {
    /// Nanoseconds since the Unix epoch, and unique in its function.
    pub(super) at: u64,
    pub(super) worker: Arc<str>,
    pub(super) text: Arc<str>,
}

#[derive(Debug, Default)]
pub(super) struct FunctionLog {
    chunks: VecDeque<FunctionLogChunk>,
    len: usize,
}

/// By the functions' ids.
#[derive(Debug, Default)]
pub(super) struct FunctionLogs(Mutex<BTreeMap<u64, Arc<Mutex<FunctionLog>>>>);

impl FunctionLogs {
    pub(super) fn of(&self, function: u64) -> Arc<Mutex<FunctionLog>> {
        Arc::clone(lock(&self.0).entry(function).or_default())
    }

    pub(super) fn forget(&self, function: u64) {
        lock(&self.0).remove(&function);
    }

    pub(super) fn after(&self, function: u64, at: u64) -> Vec<FunctionLogChunk> {
        let Some(log) = lock(&self.0).get(&function).cloned() else {
            return Vec::new();
        };
        let chunks = &lock(&log).chunks;
        chunks
            .range(chunks.partition_point(|chunk| chunk.at <= at)..)
            .cloned()
            .collect()
    }
}

impl FunctionLog {
    pub(super) fn add(&mut self, worker: &Arc<str>, bytes: &[u8]) {
        let at = now()
            .as_nanos()
            .max(self.chunks.back().map_or(0, |last| last.at + 1));
        let text: Arc<str> = String::from_utf8_lossy(bytes).into();
        self.len += text.len() + OVERHEAD_LEN;
        self.chunks.push_back(FunctionLogChunk {
            at,
            worker: Arc::clone(worker),
            text,
        });
        while self.len > FUNCTION_LEN_MAX
            && let Some(oldest) = self.chunks.pop_front()
        {
            self.len -= oldest.text.len() + OVERHEAD_LEN;
        }
    }
}
