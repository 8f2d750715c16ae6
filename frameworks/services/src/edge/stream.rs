//! `/v2/events`: the server-sent events that load balancers depend on.
//!
//! Recent events are kept, so that a client that reconnects with `Last-Event-ID` receives those
//! that it missed. Publishing never waits for a subscriber: one that falls too far behind is
//! disconnected.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use allotment_framework_sdk::security::Caller;
use axum::body::{Body, Bytes};
use http::{Response, header};
use serde_json::{Value, json};
use tokio::sync::{broadcast, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use super::permissions::{self, EventVisibility};
use crate::core::events::MarathonEvent;
use crate::core::id::iso;
use allotment_framework_sdk::runtime::{self, Status};

/// A subscriber that is more events behind than this is disconnected.
const BEHIND_MAX: usize = 16 * 1024;
/// The maximum number of events in the replay buffer.
const REPLAY_EVENTS_MAX: usize = 10_000;
/// The maximum size of the replay buffer in bytes.
const REPLAY_LEN_MAX: usize = 16 * 1024 * 1024;
/// After this much idle time a comment is sent, so that both sides notice a broken connection.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// A subscriber's pending events are sent in batches of up to about this many bytes.
const BATCH_LEN: usize = 32 * 1024;

/// How often to check whether a stalled subscriber is too far behind.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct PublishedMarathonEvent {
    number: u64,
    event: MarathonEvent,
    /// The encoded event, for subscribers that may see all of it.
    text: Bytes,
}

#[derive(Debug)]
struct MarathonEventLog {
    next: u64,
    recent: VecDeque<Arc<PublishedMarathonEvent>>,
    len: usize,
    live: broadcast::Sender<Arc<PublishedMarathonEvent>>,
}

/// Distributes events to subscribers.
#[derive(Debug, Clone)]
pub(super) struct MarathonEventHub {
    /// Distinguishes this process's event numbers from those of another.
    process_epoch: u64,
    log: Arc<Mutex<MarathonEventLog>>,
}

/// A subscriber and its filter.
pub(super) struct MarathonEventSubscriber {
    pub(super) caller: Caller,
    /// The subscriber's address, such as `host:port`.
    pub(super) address: String,
    /// The requested event types. All if empty.
    pub(super) kinds: BTreeSet<String>,
    /// The id of the last event that the subscriber received on an earlier connection.
    pub(super) last: Option<String>,
}

impl MarathonEventHub {
    pub(super) fn new() -> Self {
        Self {
            process_epoch: runtime::now().as_millis(),
            log: Arc::new(Mutex::new(MarathonEventLog {
                next: 1,
                recent: VecDeque::new(),
                len: 0,
                live: broadcast::Sender::new(BEHIND_MAX),
            })),
        }
    }

    /// Publishes an event to all subscribers.
    pub(super) fn publish(&self, mut event: MarathonEvent) {
        if let Value::Object(fields) = &mut event.body {
            fields.insert("eventType".to_owned(), json!(event.kind));
            fields.insert("timestamp".to_owned(), json!(iso(runtime::now())));
        }
        let text = event.body.to_string();
        let mut log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        let number = log.next;
        log.next += 1;
        let text = self.frame(number, event.kind, &text);
        log.len += text.len();
        let sent = Arc::new(PublishedMarathonEvent {
            number,
            event,
            text,
        });
        log.recent.push_back(Arc::clone(&sent));
        while log.recent.len() > REPLAY_EVENTS_MAX || log.len > REPLAY_LEN_MAX {
            let Some(old) = log.recent.pop_front() else {
                break;
            };
            log.len -= old.text.len();
        }
        // There may be no subscriber.
        let _ = log.live.send(sent);
    }

    /// The events that a subscriber missed, whether that list is complete, and the receiver for new
    /// events.
    fn follow(
        &self,
        last: Option<&str>,
    ) -> (
        Vec<Arc<PublishedMarathonEvent>>,
        bool,
        broadcast::Receiver<Arc<PublishedMarathonEvent>>,
    ) {
        let log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        let live = log.live.subscribe();
        let Some(last) = last else {
            return (Vec::new(), true, live);
        };
        let last_received = last.split_once('-').and_then(|(run, number)| {
            let same = run.parse() == Ok(self.process_epoch);
            number.parse::<u64>().ok().filter(|_| same)
        });
        let first = log.recent.front().map_or(log.next, |sent| sent.number);
        match last_received.filter(|last_received| last_received + 1 >= first) {
            Some(last_received) => {
                let missed = log.recent.iter().filter(|sent| sent.number > last_received);
                (missed.cloned().collect(), true, live)
            }
            None => (Vec::new(), false, live),
        }
    }

    /// Streams events to a subscriber until it disconnects or falls behind, or this process loses
    /// leadership.
    pub(super) fn listen(
        &self,
        subscriber: MarathonEventSubscriber,
        mut status: watch::Receiver<Status>,
    ) -> Response<Body> {
        let (sender, receiver) = mpsc::channel::<Result<Bytes, std::convert::Infallible>>(2);
        let (missed, is_complete, mut live) = self.follow(subscriber.last.as_deref());
        let hub = self.clone();
        let remote = json!({ "remoteAddress": subscriber.address });
        let subscriber_event = move |kind| MarathonEvent {
            kind,
            apps: Vec::new(),
            body: remote.clone(),
        };
        self.publish(subscriber_event("event_stream_attached"));
        let forward = async move {
            if !is_complete {
                let note =
                    ": events since Last-Event-ID are no longer available; reload /v2/apps\n\n";
                sender
                    .send(Ok(Bytes::from_static(note.as_bytes())))
                    .await
                    .ok()?;
            }
            for sent in missed {
                if let Some(text) = hub.text(&subscriber, &sent) {
                    sender.send(Ok(text)).await.ok()?;
                }
            }
            loop {
                let next = tokio::time::timeout(HEARTBEAT, live.recv());
                let received = tokio::select! {
                    next = next => next,
                    () = sender.closed() => return None,
                    _ = status.wait_for(|status| *status != Status::Leading) => return None::<()>,
                };
                let text = match received {
                    Err(_) => Some(Bytes::from_static(b":\n\n")),
                    Ok(Ok(sent)) => hub.text(&subscriber, &sent),
                    // Too far behind.
                    Ok(Err(_)) => return None,
                };
                if let Some(text) = text {
                    let permit = loop {
                        match tokio::time::timeout(STALL_CHECK_INTERVAL, sender.reserve()).await {
                            Ok(permit) => break permit.ok()?,
                            Err(_) if live.len() >= BEHIND_MAX => return None,
                            Err(_) => {}
                        }
                    };
                    permit.send(Ok(hub.batch_with_pending(text, &subscriber, &mut live)?));
                }
            }
        };
        let hub = self.clone();
        tokio::spawn(async move {
            forward.await;
            hub.publish(subscriber_event("event_stream_detached"));
        });
        let mut response = Response::new(Body::from_stream(ReceiverStream::new(receiver)));
        let headers = response.headers_mut();
        let kind = http::HeaderValue::from_static("text/event-stream;charset=utf-8");
        headers.insert(header::CONTENT_TYPE, kind);
        let cache = http::HeaderValue::from_static("no-cache, no-store, must-revalidate");
        headers.insert(header::CACHE_CONTROL, cache);
        response
    }

    /// Batches an event with those pending behind it. `None` if the subscriber is too far behind.
    fn batch_with_pending(
        &self,
        first: Bytes,
        subscriber: &MarathonEventSubscriber,
        live: &mut broadcast::Receiver<Arc<PublishedMarathonEvent>>,
    ) -> Option<Bytes> {
        let mut piece = first.to_vec();
        while piece.len() < BATCH_LEN {
            match live.try_recv() {
                Ok(sent) => {
                    piece.extend_from_slice(&self.text(subscriber, &sent).unwrap_or_default())
                }
                Err(broadcast::error::TryRecvError::Empty) => break,
                Err(_) => return None,
            }
        }
        Some(piece.into())
    }

    fn frame(&self, number: u64, kind: &str, json: &str) -> Bytes {
        format!(
            "id: {}-{number}\nevent: {kind}\ndata: {json}\n\n",
            self.process_epoch
        )
        .into()
    }

    /// The event as encoded for this subscriber, or `None` if it is filtered out.
    fn text(
        &self,
        subscriber: &MarathonEventSubscriber,
        sent: &PublishedMarathonEvent,
    ) -> Option<Bytes> {
        // Old clients fail on unknown types, so these are sent only to subscribers that name them.
        let is_opt_in = sent.event.kind.starts_with("scheduler_");
        let wants = subscriber.kinds.contains(sent.event.kind);
        if !wants && (is_opt_in || !subscriber.kinds.is_empty()) {
            return None;
        }
        match permissions::event_visibility(&subscriber.caller, &sent.event) {
            EventVisibility::Hidden => None,
            EventVisibility::Whole => Some(sent.text.clone()),
            EventVisibility::Filtered(body) => {
                Some(self.frame(sent.number, sent.event.kind, &body))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(n: u64) -> MarathonEvent {
        MarathonEvent {
            kind: "app_terminated_event",
            apps: Vec::new(),
            body: json!({ "appId": format!("/{n}") }),
        }
    }

    #[tokio::test]
    async fn a_returning_subscriber_gets_missed_events_or_a_gap_notice() {
        let hub = MarathonEventHub::new();
        for n in 1..=3 {
            hub.publish(event(n));
        }
        let since = |last: &str| {
            let (missed, is_whole, _) = hub.follow(Some(last));
            (
                missed.iter().map(|sent| sent.number).collect::<Vec<_>>(),
                is_whole,
            )
        };
        assert_eq!(
            since(&format!("{}-1", hub.process_epoch)),
            (vec![2, 3], true)
        );
        assert_eq!(since(&format!("{}-3", hub.process_epoch)), (vec![], true));
        assert_eq!(since("1-1"), (vec![], false), "another process told that");
        assert_eq!(since("nonsense"), (vec![], false));
        for n in 0..10_000 {
            hub.publish(event(n));
        }
        assert!(
            !since(&format!("{}-1", hub.process_epoch)).1,
            "it is not kept for ever"
        );
        assert!(hub.follow(None).1);
    }
}
