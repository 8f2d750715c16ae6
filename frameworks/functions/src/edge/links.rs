//! The framework's end of the streams of workers and maps.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use allotment_framework_sdk::runtime::{Failure, Handle};
use axum::body::Body;
use axum::response::Response;
use http::StatusCode;
use tokio::sync::{mpsc, oneshot};

use super::{FunctionsLeader, lock};
use crate::internal::core::{
    FunctionAction, FunctionsCore, FunctionsNotice, FunctionsRequest, LinkPeer, StoredFunction,
};
use crate::link::{CallOutcome, Frames, LinkFrame};

/// The core limits what it sends to a peer that does not read, so the channel needs no bound.
#[derive(Debug)]
struct OpenLink {
    frames: mpsc::UnboundedSender<LinkFrame>,
    /// Dropping it ends the task that reads from the peer.
    _reading: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
pub(super) struct OpenLinks(Mutex<BTreeMap<LinkPeer, OpenLink>>);

impl OpenLinks {
    pub(super) fn send(&self, peer: &LinkPeer, frame: LinkFrame) {
        let mut links = lock(&self.0);
        if links
            .get(peer)
            .is_some_and(|open| open.frames.send(frame).is_err())
        {
            links.remove(peer);
        }
    }

    pub(super) fn close(&self, peer: &LinkPeer) {
        lock(&self.0).remove(peer);
    }

    pub(super) fn close_all(&self) {
        lock(&self.0).clear();
    }
}

/// Joins a request's body, and the response that this returns, to the core.
pub(super) async fn open(
    leader: FunctionsLeader,
    function: Arc<StoredFunction>,
    peer: LinkPeer,
    body: Body,
) -> Result<Response, Failure> {
    let (frames, outgoing) = mpsc::unbounded_channel();
    let (_reading, closed) = oneshot::channel();
    match lock(&leader.state.links.0).entry(peer.clone()) {
        Entry::Vacant(vacant) => drop(vacant.insert(OpenLink { frames, _reading })),
        Entry::Occupied(_) => {
            return Err(Failure::new(
                StatusCode::CONFLICT,
                "this worker is already connected",
            ));
        }
    }
    let response = Response::new(outgoing_body(leader.handle.clone(), peer.clone(), outgoing));
    // Use a separate task, so that the core is notified of the end even if the client disconnects
    // at once.
    let (verdict, admitted) = oneshot::channel();
    tokio::spawn(async move {
        let connect =
            FunctionsRequest::On(Arc::clone(&function), FunctionAction::Connect(peer.clone()));
        let answer = leader.handle.ask(connect).await.and_then(|answer| answer);
        let is_admitted = answer.is_ok();
        let _gone = verdict.send(answer);
        if is_admitted {
            tokio::select! {
                () = read(&leader, &function, &peer, Frames::new(body)) => {}
                _ = closed => {}
            }
        }
        leader.state.links.close(&peer);
        leader
            .handle
            .notify(vec![FunctionsNotice::Closed(peer)])
            .await;
    });
    admitted
        .await
        .map_err(|_| Failure::unavailable("the framework is stopping"))??;
    Ok(response)
}

async fn read(
    leader: &FunctionsLeader,
    function: &StoredFunction,
    peer: &LinkPeer,
    mut frames: Frames,
) {
    let log = match peer {
        LinkPeer::Worker(task) => {
            Some((leader.state.logs.of(function.id), Arc::from(task.as_str())))
        }
        LinkPeer::Map { .. } => None,
    };
    while let Some(mut frame) = frames.next().await {
        let text = std::mem::take(&mut frame.log);
        if let Some((log, worker)) = log.as_ref().filter(|_| !text.is_empty()) {
            lock(log).add(worker, &text);
        }
        leader
            .handle
            .notify(vec![FunctionsNotice::Received(peer.clone(), frame)])
            .await;
    }
}

fn outgoing_body(
    handle: Handle<FunctionsCore>,
    peer: LinkPeer,
    frames: mpsc::UnboundedReceiver<LinkFrame>,
) -> Body {
    let stream = futures_util::stream::unfold(
        (handle, peer, frames),
        |(handle, peer, mut frames)| async move {
            let frame = frames.recv().await?;
            if !frame.outcomes.is_empty() {
                let len = frame.outcomes.iter().map(CallOutcome::len).sum();
                handle
                    .notify(vec![FunctionsNotice::Delivered(peer.clone(), len)])
                    .await;
            }
            Some((
                Ok::<_, Infallible>(frame.to_bytes()),
                (handle, peer, frames),
            ))
        },
    );
    Body::from_stream(stream)
}
