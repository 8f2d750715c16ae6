//! What a Python executor needs beyond a map.
//!
//! Its client keeps the calls for which no worker is free, so that it can still cancel them, and
//! reports only their number. A running call can ask the client for a large argument.

use std::time::Duration;

use allotment_framework_sdk::Timestamp;

use super::dispatch::CallOrigin;
use super::function::FunctionState;
use super::workers::{Worker, WorkerPhase};
use super::{FunctionsEffect, FunctionsSharedState, LinkPeer};
use crate::executor::REPLY_ID;
use crate::link::{CallItem, LinkFrame};

/// A client that leaves a worker idle for this long is suspended, and needs no further ones.
const CLIENT_DELAY_MAX: Duration = Duration::from_secs(1);

impl Worker {
    /// Whether the client of a map should keep it supplied, or is waiting for it.
    pub(super) fn is_serving(&self) -> bool {
        self.phase == WorkerPhase::Ready && (!self.is_retiring || !self.batch.is_empty())
    }
}

impl FunctionState {
    /// The waiting work that justifies more workers.
    pub(super) fn n_unserved(&self, now: Timestamp) -> usize {
        if !self.definition().is_executor() {
            return self.n_waiting();
        }
        let idle = || self.workers.values().filter(|it| it.is_available());
        match idle().any(|it| now.since(it.since) >= CLIENT_DELAY_MAX) {
            true => 0,
            false => self.n_waiting().saturating_sub(idle().count()),
        }
    }

    /// Takes the replies out of a client's items, and sends each to the worker that has asked.
    pub(super) fn forward_replies(
        &mut self,
        id: u64,
        items: &mut Vec<CallItem>,
        shared: &mut FunctionsSharedState,
    ) {
        for reply in items.extract_if(.., |it| it.request_id == REPLY_ID) {
            let asking = self.workers.iter_mut().find(|(_, worker)| {
                worker.batch.front().is_some_and(|call| {
                    call.item.index == reply.index
                        && matches!(call.origin, CallOrigin::Map { map, .. } if map == id)
                })
            });
            if let Some((task, worker)) = asking.filter(|(_, it)| it.n_replies_allowed > 0) {
                worker.n_replies_allowed -= 1;
                let frame = LinkFrame {
                    items: vec![reply],
                    ..LinkFrame::default()
                };
                shared
                    .effects
                    .push(FunctionsEffect::Send(LinkPeer::Worker(task.clone()), frame));
            }
        }
    }

    /// Tells the calls of retiring workers, because one that serves Dask never ends by itself.
    pub(super) fn notify_retiring(&mut self, shared: &mut FunctionsSharedState) {
        if !self.definition().is_executor() {
            return;
        }
        for (task, worker) in &mut self.workers {
            if worker.is_retiring
                && worker.is_serving()
                && !std::mem::replace(&mut worker.is_notified, true)
            {
                let frame = LinkFrame {
                    is_leaving: true,
                    ..LinkFrame::default()
                };
                shared
                    .effects
                    .push(FunctionsEffect::Send(LinkPeer::Worker(task.clone()), frame));
            }
        }
    }
}
