//! The sessions that the launcher knows, and the receivers of their events.

use std::collections::BTreeMap;

use tokio::sync::mpsc;

use super::exec::SessionEvent;

/// The event sender of each session that the launcher knows, by session number.
#[derive(Debug, Default)]
pub(super) struct OpenSessions {
    n_numbers: u64,
    by_number: BTreeMap<u64, mpsc::Sender<SessionEvent>>,
}

impl OpenSessions {
    pub(super) fn add(&mut self, events: mpsc::Sender<SessionEvent>) -> u64 {
        let number = self.n_numbers;
        self.n_numbers += 1;
        self.by_number.insert(number, events);
        number
    }

    pub(super) fn contains(&self, session: u64) -> bool {
        self.by_number.contains_key(&session)
    }

    pub(super) fn notify(&self, session: u64, event: SessionEvent) {
        if let Some(events) = self.by_number.get(&session) {
            send_session_event(events, event);
        }
    }

    pub(super) fn end(&mut self, session: u64, event: SessionEvent) {
        self.notify(session, event);
        self.by_number.remove(&session);
    }

    /// Reports every session as lost, because the launcher is gone.
    pub(super) fn lose_all(&mut self) {
        for (_, events) in std::mem::take(&mut self.by_number) {
            send_session_event(&events, SessionEvent::Lost);
        }
    }
}

/// Sends an event to a session's owner, which may be gone. The queue always has room, because a
/// session has few events.
pub(super) fn send_session_event(events: &mpsc::Sender<SessionEvent>, event: SessionEvent) {
    let _ = events.try_send(event);
}
