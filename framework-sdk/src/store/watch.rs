//! The events that a watcher of the store receives.

use std::collections::VecDeque;

use allotment_proto::allot;
use allotment_proto::allot::store_client::StoreClient;
use allotment_proto::allot::store_watch_event::Event as StoreWatchEventKind;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{StoreError, StoreKeyEntry};
use crate::channel;

/// An event that a watcher receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// An entry that existed when the watch began, or was written since.
    Put(StoreKeyEntry),
    /// A key was deleted, or its lease expired.
    Deleted {
        /// The key.
        key: String,
        /// The version of the deletion.
        version: u64,
    },
    /// Sent once, after all entries that existed when the watch began.
    CaughtUp,
}

/// A watch on a set of keys. It ends when its master stops leading or responding.
#[derive(Debug)]
pub struct Watch {
    events: Streaming<allot::StoreWatchEvent>,
    buffered: VecDeque<WatchEvent>,
}

impl Watch {
    /// The next event.
    ///
    /// # Errors
    /// [`StoreError::Unavailable`]: the watch has ended, because the master is lost or no longer the leader, or this reader was too slow. Watch again. The new watch starts with the current entries, so keys deleted in between are missing without an event.
    pub async fn next(&mut self) -> Result<WatchEvent, StoreError> {
        if let Some(event) = self.buffered.pop_front() {
            return Ok(event);
        }
        loop {
            match self.events.message().await {
                Ok(Some(message)) => {
                    // Event kinds of later versions are ignored.
                    if let Some(event) = event(message) {
                        return Ok(event);
                    }
                }
                Ok(None) => return Err(ended("the master closed it".to_owned())),
                Err(status) => return Err(ended(channel::status_text(&status))),
            }
        }
    }
}

fn ended(reason: String) -> StoreError {
    StoreError::Unavailable {
        reason: format!("the watch ended: {reason}"),
        maybe_applied: false,
    }
}

fn event(message: allot::StoreWatchEvent) -> Option<WatchEvent> {
    Some(match message.event? {
        StoreWatchEventKind::Entry(entry) => WatchEvent::Put(entry.into()),
        StoreWatchEventKind::Deleted(deletion) => WatchEvent::Deleted {
            key: deletion.key,
            version: deletion.version,
        },
        StoreWatchEventKind::Mark(_) => WatchEvent::CaughtUp,
    })
}

/// Opens a watch and waits for its first message, which is where a master reports a rejection.
pub(super) async fn open(
    mut client: StoreClient<Channel>,
    request: allot::StoreWatchRequest,
) -> Result<Watch, Status> {
    let mut events = client.watch(request).await?.into_inner();
    let first = events.message().await?;
    let first =
        first.ok_or_else(|| Status::unavailable("the watch closed before it was established"))?;
    Ok(Watch {
        events,
        buffered: event(first).into_iter().collect(),
    })
}
