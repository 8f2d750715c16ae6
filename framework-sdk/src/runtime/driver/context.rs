//! The resources that effects act on: the subscription, waiting requests, streams and background
//! tasks.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::clock::wall_clock;
use crate::runtime::handle::RuntimeReplySender;
use crate::runtime::traces::Traces;
use crate::runtime::{Failure, Framework, Handle, Input, InputOf, RequestId, Service};
use crate::{Call, Extras, Scheduler, Timestamp};

type ResponseOf<S> = <<S as Service>::Framework as Framework>::Response;
type ServiceNotice<S> = <<S as Service>::Framework as Framework>::Notice;

/// The runtime's services for [`Service::perform`]. None of them waits.
pub struct Context<S: Service> {
    /// The traces from each submission to its first task.
    pub traces: Traces,
    pub(super) core: S::Framework,
    pub(super) scheduler: Scheduler,
    /// Received and not yet stepped.
    pub(super) inputs: Vec<InputOf<S::Framework>>,
    /// Calls that the subscription had no room for.
    pub(super) unsent: VecDeque<(Call, Extras)>,
    handle: Handle<S::Framework>,
    tasks: JoinSet<()>,
    last_request: RequestId,
    replies: BTreeMap<RequestId, (Timestamp, RuntimeReplySender<ResponseOf<S>>)>,
    streams: BTreeMap<RequestId, mpsc::Sender<Bytes>>,
}

impl<S: Service> Context<S> {
    pub(super) fn new(
        core: S::Framework,
        scheduler: Scheduler,
        handle: Handle<S::Framework>,
        tasks: JoinSet<()>,
    ) -> Self {
        Self {
            traces: Traces::of_environment(&format!("allot-{}", S::NAME), S::TRACED),
            core,
            scheduler,
            inputs: Vec::new(),
            unsent: VecDeque::new(),
            handle,
            tasks,
            last_request: 0,
            replies: BTreeMap::new(),
            streams: BTreeMap::new(),
        }
    }

    /// The core. It may already be ahead of the step that made the effect.
    pub const fn core(&self) -> &S::Framework {
        &self.core
    }

    /// Sends a call to the master.
    pub fn call(&mut self, call: Call) {
        self.call_with(call, Extras::default());
    }

    /// Sends a call with extras to the master.
    pub fn call_with(&mut self, call: Call, extras: Extras) {
        if self.traces.are_wanted() {
            self.traces.on_call(wall_clock(), &call, S::submission_of);
        }
        self.unsent.push_back((call, extras));
        self.send_calls();
    }

    /// When a request that is not answered yet was received.
    pub fn received(&self, id: RequestId) -> Timestamp {
        self.replies.get(&id).map_or_else(wall_clock, |(at, _)| *at)
    }

    /// Answers a request.
    pub fn respond(&mut self, id: RequestId, response: ResponseOf<S>) {
        if let Some((_, reply)) = self.replies.remove(&id) {
            let _gone = reply.send(Ok(response));
        }
    }

    /// Streams a chunk to the client of a [`Handle::watch`]. A slow client is disconnected.
    pub fn send(&mut self, id: RequestId, chunk: Bytes) {
        let stream = self.streams.get(&id);
        if stream.is_some_and(|stream| stream.try_send(chunk).is_err()) {
            self.streams.remove(&id);
            self.inputs.push(Input::Closed(id));
        }
    }

    /// Gives the core a notice in the next turn.
    pub fn notify(&mut self, notice: ServiceNotice<S>) {
        self.inputs.push(Input::Notice(notice));
    }

    /// Runs `work` in the background and gives the core its result, unless the term ends first.
    pub fn spawn(&mut self, work: impl Future<Output = Option<ServiceNotice<S>>> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        let handle = self.handle.clone();
        self.tasks.spawn(async move {
            if let Some(notice) = work.await {
                handle.notify(vec![notice]).await;
            }
        });
    }

    /// Sends waiting calls in order, as far as there is room.
    pub(super) fn send_calls(&mut self) {
        while let Some((call, extras)) = self.unsent.pop_front() {
            if let Err(unsent) = self.scheduler.handle().try_call_with(call, extras) {
                self.unsent.push_front(*unsent);
                return;
            }
        }
    }

    pub(super) fn expect_response(
        &mut self,
        now: Timestamp,
        reply: RuntimeReplySender<ResponseOf<S>>,
        stream: Option<mpsc::Sender<Bytes>>,
    ) -> RequestId {
        self.last_request += 1;
        self.replies.insert(self.last_request, (now, reply));
        if let Some(stream) = stream {
            self.close_abandoned_streams();
            self.streams.insert(self.last_request, stream);
        }
        self.last_request
    }

    /// Fails those of these requests that are not answered yet.
    pub(super) fn fail(&mut self, ids: impl RangeBounds<RequestId>, failure: &Failure) {
        let failed = self.replies.range(ids).map(|(id, _)| *id);
        for id in failed.collect::<Vec<_>>() {
            if let Some((_, reply)) = self.replies.remove(&id) {
                let _gone = reply.send(Err(failure.clone()));
            }
        }
    }

    pub(super) fn close_abandoned_streams(&mut self) {
        self.streams.retain(|id, stream| {
            let is_open = !stream.is_closed();
            self.inputs.extend((!is_open).then_some(Input::Closed(*id)));
            is_open
        });
    }
}

impl<S: Service> std::fmt::Debug for Context<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").finish_non_exhaustive()
    }
}
