//! The latest cluster events, for replay.

use std::collections::VecDeque;
use std::sync::Arc;

use allotment_proto::allot;
use allotment_types::Timestamp;

use super::output::EventSubject;
use super::tasks::event::TaskEvent;

/// The number of events retained for replay.
const EVENTS_MAX: usize = 10_000;
/// The number of offer events retained. They have their own buffer so that they do not evict rarer
/// events.
const OFFER_EVENTS_MAX: usize = 1000;

/// Numbers the events and retains the latest.
#[derive(Debug, Default)]
pub(super) struct EventHistory {
    events: VecDeque<RetainedEvent>,
    offer_events: VecDeque<Arc<allot::ClusterEvent>>,
    sequence: u64,
}

#[derive(Debug)]
enum RetainedEvent {
    Rendered(Arc<allot::ClusterEvent>),
    /// A task's event that nobody has read yet, with its sequence number and time.
    Task(u64, Timestamp, TaskEvent),
}

impl RetainedEvent {
    fn rendered(&self) -> Arc<allot::ClusterEvent> {
        match self {
            Self::Rendered(event) => Arc::clone(event),
            Self::Task(sequence, at, event) => render(
                *sequence,
                *at,
                event.kind(),
                event.subject(),
                event.message(),
            ),
        }
    }

    fn seconds(&self) -> f64 {
        match self {
            Self::Rendered(event) => event.time,
            Self::Task(_, at, _) => at.as_secs_f64(),
        }
    }

    fn is_about(&self, task: &allot::TaskView) -> bool {
        match self {
            Self::Rendered(event) => {
                event.task_id.as_ref() == Some(&task.id)
                    && event.framework_id.as_ref() == Some(&task.framework_id)
            }
            Self::Task(_, _, event) => {
                event.task.as_str() == task.id && event.framework.as_str() == task.framework_id
            }
        }
    }
}

impl EventHistory {
    pub(super) fn add(
        &mut self,
        now: Timestamp,
        kind: String,
        subject: EventSubject<'_>,
        message: String,
    ) -> Arc<allot::ClusterEvent> {
        self.sequence += 1;
        let event = render(self.sequence, now, kind, subject, message);
        let retained = RetainedEvent::Rendered(Arc::clone(&event));
        push_bounded(&mut self.events, EVENTS_MAX, retained);
        event
    }

    pub(super) fn add_offer_event(
        &mut self,
        now: Timestamp,
        kind: String,
        subject: EventSubject<'_>,
        message: String,
    ) -> Arc<allot::ClusterEvent> {
        self.sequence += 1;
        let event = render(self.sequence, now, kind, subject, message);
        push_bounded(&mut self.offer_events, OFFER_EVENTS_MAX, Arc::clone(&event));
        event
    }

    /// Retains a task's event without writing its text.
    pub(super) fn add_unread(&mut self, now: Timestamp, event: TaskEvent) {
        self.sequence += 1;
        let retained = RetainedEvent::Task(self.sequence, now, event);
        push_bounded(&mut self.events, EVENTS_MAX, retained);
    }

    /// The retained events of one task.
    pub(super) fn of_task(&self, task: &allot::TaskView) -> Vec<Arc<allot::ClusterEvent>> {
        let first = (self.events).partition_point(|event| event.seconds() < task.launched_at);
        let matching = self
            .events
            .range(first..)
            .filter(|event| event.is_about(task));
        matching.map(RetainedEvent::rendered).collect()
    }

    /// All retained events, oldest first. Their text is kept for the next reader.
    pub(super) fn replay(&mut self) -> Vec<Arc<allot::ClusterEvent>> {
        let mut events = Vec::from_iter(self.offer_events.iter().cloned());
        for retained in &mut self.events {
            let event = retained.rendered();
            *retained = RetainedEvent::Rendered(Arc::clone(&event));
            events.push(event);
        }
        events.sort_unstable_by_key(|event| event.sequence);
        events
    }
}

fn render(
    sequence: u64,
    at: Timestamp,
    kind: String,
    subject: EventSubject<'_>,
    message: String,
) -> Arc<allot::ClusterEvent> {
    Arc::new(allot::ClusterEvent {
        sequence,
        time: at.as_secs_f64(),
        kind,
        agent_id: subject.agent.map(|id| id.as_str().to_owned()),
        framework_id: subject.framework.map(|id| id.as_str().to_owned()),
        task_id: subject.task.map(|id| id.as_str().to_owned()),
        message,
    })
}

fn push_bounded<T>(ring: &mut VecDeque<T>, max: usize, event: T) {
    if ring.len() >= max {
        ring.pop_front();
    }
    ring.push_back(event);
}
