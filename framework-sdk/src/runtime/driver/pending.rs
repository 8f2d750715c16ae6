//! The records and effects that wait for a commit, and how they are divided if the storage rejects
//! a part.

use crate::runtime::handle::DurabilityCallback;
use crate::runtime::{Batch, Framework, RequestId, StepOf};
use crate::store::limits::Cause;

/// An action that waits for a commit.
pub(super) enum Deferred<F: Framework> {
    Effect(F::Effect),
    Release(DurabilityCallback),
}

/// The origin of a batch, which is notified if the batch is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchOrigin {
    Request(RequestId),
    /// [`Handle::update`](crate::runtime::Handle::update), whose release follows the batch's effects.
    Update,
    Background,
}

/// The position at which a batch starts, used to separate earlier from later work if the storage
/// rejects the batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchMark {
    pub(super) origin: BatchOrigin,
    /// The latest request that was stepped before it.
    pub(super) after_request: RequestId,
    /// The number of deferred actions that do not depend on the batch.
    pub(super) n_deferred: usize,
}

pub(super) struct PendingCommit<F: Framework> {
    pub(super) batches: Vec<Batch<F::Record>>,
    /// One for each batch.
    pub(super) marks: Vec<BatchMark>,
    pub(super) deferred: Vec<Deferred<F>>,
}

impl<F: Framework> Default for PendingCommit<F> {
    fn default() -> Self {
        Self {
            batches: Vec::new(),
            marks: Vec::new(),
            deferred: Vec::new(),
        }
    }
}

impl<F: Framework> PendingCommit<F> {
    /// Adds the result of one [`Framework::step_all`].
    pub(super) fn add(&mut self, results: Vec<StepOf<F>>, origin: BatchOrigin, after: RequestId) {
        let (n_deferred, mut steps) = (self.deferred.len(), Vec::new());
        for result in results {
            steps.extend(Some(result.persist).filter(|records| !records.is_empty()));
            (self.deferred).extend(result.then.into_iter().map(Deferred::Effect));
        }
        if steps.is_empty() {
            return;
        }
        let cause = match origin {
            BatchOrigin::Request(_) | BatchOrigin::Update => Cause::Request,
            BatchOrigin::Background => Cause::Background,
        };
        self.batches.push(Batch { steps, cause });
        self.marks.push(BatchMark {
            origin,
            after_request: after,
            n_deferred,
        });
    }

    pub(super) fn n_records(&self) -> usize {
        let steps = self.batches.iter().flat_map(|batch| &batch.steps);
        steps.map(Vec::len).sum()
    }
}
