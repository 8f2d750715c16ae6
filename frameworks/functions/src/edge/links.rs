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

use super::{Leader, lock};
use crate::core::{Action, Core, Notice, Peer, Request, Stored};
use crate::link::{Frame, Frames, Outcome};

/// The core limits what it sends to a peer that does not read, so the channel needs no bound.
#[derive(Debug)]
struct Open {
    frames: mpsc::UnboundedSender<Frame>,
    /// Dropping it ends the task that reads from the peer.
    _reading: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
pub(super) struct Links(Mutex<BTreeMap<Peer, Open>>);

impl Links {
    pub(super) fn send(&self, peer: &Peer, frame: Frame) {
        let mut links = lock(&self.0);
        if links
            .get(peer)
            .is_some_and(|open| open.frames.send(frame).is_err())
        {
            links.remove(peer);
        }
    }

    pub(super) fn close(&self, peer: &Peer) {
        lock(&self.0).remove(peer);
    }

    pub(super) fn close_all(&self) {
        lock(&self.0).clear();
    }
}

/// Joins a request's body, and the response that this returns, to the core.
pub(super) async fn open(
    leader: Leader,
    function: Arc<Stored>,
    peer: Peer,
    body: Body,
) -> Result<Response, Failure> {
    let (frames, outgoing) = mpsc::unbounded_channel();
    let (_reading, closed) = oneshot::channel();
    match lock(&leader.state.links.0).entry(peer.clone()) {
        Entry::Vacant(place) => drop(place.insert(Open { frames, _reading })),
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
        let connect = Request::On(Arc::clone(&function), Action::Connect(peer.clone()));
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
        leader.handle.notify(vec![Notice::Closed(peer)]).await;
    });
    admitted
        .await
        .map_err(|_| Failure::unavailable("the framework is stopping"))??;
    Ok(response)
}

async fn read(leader: &Leader, function: &Stored, peer: &Peer, mut frames: Frames) {
    let log = match peer {
        Peer::Worker(task) => Some((leader.state.logs.of(function.id), Arc::from(task.as_str()))),
        Peer::Map { .. } => None,
    };
    while let Some(mut frame) = frames.next().await {
        let text = std::mem::take(&mut frame.log);
        if let Some((log, worker)) = log.as_ref().filter(|_| !text.is_empty()) {
            lock(log).add(worker, &text);
        }
        leader
            .handle
            .notify(vec![Notice::Received(peer.clone(), frame)])
            .await;
    }
}

fn outgoing_body(handle: Handle<Core>, peer: Peer, frames: mpsc::UnboundedReceiver<Frame>) -> Body {
    let stream = futures_util::stream::unfold(
        (handle, peer, frames),
        |(handle, peer, mut frames)| async move {
            let frame = frames.recv().await?;
            if !frame.outcomes.is_empty() {
                let len = frame.outcomes.iter().map(Outcome::len).sum();
                handle
                    .notify(vec![Notice::Delivered(peer.clone(), len)])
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
