//! The event queue and virtual clock. Events are ordered by time, then by scheduling order.

use std::collections::BTreeMap;

use allotment_types::Timestamp;

/// Identifies a scheduled event until it has occurred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EventHandle(Timestamp, u64);

impl EventHandle {
    /// When the event is due.
    pub(crate) fn due(self) -> Timestamp {
        self.0
    }
}

/// The pending events. Time advances only when the next event is popped.
#[derive(Debug)]
pub(crate) struct SimEventQueue<E> {
    now: Timestamp,
    sequence: u64,
    events: BTreeMap<EventHandle, E>,
}

impl<E> Default for SimEventQueue<E> {
    fn default() -> Self {
        Self {
            now: Timestamp::ZERO,
            sequence: 0,
            events: BTreeMap::new(),
        }
    }
}

impl<E> SimEventQueue<E> {
    /// The virtual time.
    pub(crate) fn now(&self) -> Timestamp {
        self.now
    }

    /// Schedules an event. A time in the past is treated as now.
    pub(crate) fn at(&mut self, at: Timestamp, event: E) -> EventHandle {
        let handle = EventHandle(at.max(self.now), self.sequence);
        self.sequence += 1;
        self.events.insert(handle, event);
        handle
    }

    /// Cancels an event.
    pub(crate) fn cancel(&mut self, handle: EventHandle) {
        self.events.remove(&handle);
    }

    /// Pops the next event due by `end` and advances the clock to it. If there is none, advances
    /// the clock to `end`.
    pub(crate) fn pop_until(&mut self, end: Timestamp) -> Option<E> {
        match self.events.first_key_value() {
            Some((handle, _)) if handle.0 <= end => {
                self.now = handle.0;
                self.events.pop_first().map(|(_, event)| event)
            }
            _ => {
                self.now = self.now.max(end);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_events_keep_their_order_and_past_events_fire_now() {
        let mut queue = SimEventQueue::default();
        let at = Timestamp::from_secs;
        queue.at(at(2), 'c');
        queue.at(at(1), 'a');
        let gone = queue.at(at(1), 'x');
        queue.at(at(1), 'b');
        queue.cancel(gone);
        assert_eq!(queue.pop_until(at(9)), Some('a'));
        queue.at(at(0), 'd');
        let rest: Vec<char> = std::iter::from_fn(|| queue.pop_until(at(9))).collect();
        assert_eq!((rest, queue.now()), (vec!['b', 'd', 'c'], at(9)));
    }
}
