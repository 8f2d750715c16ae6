//! Success and failure counters, for the metrics, of work that the edge does outside the core.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// How often one kind of work succeeded and failed. Clones share the counts.
#[derive(Debug, Clone, Default)]
pub struct OutcomeCounters(Arc<AtomicOutcomeCounts>);

#[derive(Debug, Default)]
struct AtomicOutcomeCounts {
    succeeded: AtomicU64,
    failed: AtomicU64,
}

impl OutcomeCounters {
    pub fn count<T, E>(&self, outcome: &Result<T, E>) {
        let counter = match outcome {
            Ok(_) => &self.0.succeeded,
            Err(_) => &self.0.failed,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub fn succeeded(&self) -> u64 {
        self.0.succeeded.load(Ordering::Relaxed)
    }

    pub fn failed(&self) -> u64 {
        self.0.failed.load(Ordering::Relaxed)
    }
}
