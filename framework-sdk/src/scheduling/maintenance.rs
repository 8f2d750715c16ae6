//! The master's requests to leave an agent before a maintenance window or during a drain.
//!
//! A request that is answered is forgotten, and the master repeats it. One that stays open is
//! tracked here. The master rescinds it if the window is cancelled.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::{AgentId, OfferId, Timestamp};

use crate::api::Unavailability;

/// After a subscription the master repeats its requests. One that is not repeated within this time
/// was cancelled meanwhile.
const REPEATED_WITHIN: Duration = Duration::from_secs(30);
/// How long a response stays in force before the master asks again.
const RESPONSE_FILTER: Duration = Duration::from_secs(30);

/// A request to leave an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct VacateRequest {
    /// The agent.
    pub agent: AgentId,
    /// When it is unavailable. A drain's window starts at once.
    pub window: Unavailability,
    /// Whether the [lead time](super::SchedulingOptions::leave_ahead) has begun, so that tasks
    /// should move now. The request is repeated when it does.
    pub is_due: bool,
}

/// The answer to a [`VacateRequest`]. It only informs the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum VacateReply {
    /// The tasks will have left in time.
    Accept,
    /// Some tasks will stay.
    Decline,
    /// Keep the request open until [`confirm_vacated`](super::OfferScheduler::confirm_vacated).
    Later,
}

#[derive(Debug)]
struct VacateWindow {
    window: Unavailability,
    due_at: Timestamp,
    is_due: bool,
    /// `None` while the master has not repeated the request on this connection.
    offer: Option<OfferId>,
    forget_at: Option<Timestamp>,
}

impl VacateWindow {
    fn ends_at(&self) -> Option<Timestamp> {
        let window_end = self
            .window
            .duration
            .map(|length| self.window.start + length);
        window_end.into_iter().chain(self.forget_at).min()
    }
}

/// The open requests.
#[derive(Debug, Default)]
pub(super) struct OpenVacateRequests {
    windows: BTreeMap<AgentId, VacateWindow>,
}

/// The delay until the master should ask again after a response: at the start of the lead time at
/// the latest.
pub(super) fn ask_again(now: Timestamp, due_at: Timestamp) -> Duration {
    if now < due_at {
        due_at.since(now).min(RESPONSE_FILTER)
    } else {
        RESPONSE_FILTER
    }
}

impl OpenVacateRequests {
    /// Keeps a request open. `offer` is absent for one that an earlier process had.
    pub(super) fn keep_open(
        &mut self,
        request: VacateRequest,
        offer: Option<OfferId>,
        due_at: Timestamp,
    ) {
        let window = VacateWindow {
            window: request.window,
            due_at,
            is_due: request.is_due,
            offer,
            forget_at: None,
        };
        self.windows.insert(request.agent, window);
    }

    /// Drops an agent's request. Returns whether the agent was being vacated.
    pub(super) fn forget(&mut self, agent: &AgentId) -> bool {
        self.windows
            .remove(agent)
            .is_some_and(|window| window.is_due)
    }

    pub(super) fn agent_of(&self, offer: &OfferId) -> Option<AgentId> {
        let mut windows = self.windows.iter();
        let found = windows.find(|(_, window)| window.offer.as_ref() == Some(offer));
        found.map(|(agent, _)| agent.clone())
    }

    pub(super) fn on_subscribed(&mut self, now: Timestamp) {
        for window in self.windows.values_mut() {
            (window.offer, window.forget_at) = (None, Some(now + REPEATED_WITHIN));
        }
    }

    /// Returns the agents whose lead time has begun, or whose window has ended.
    pub(super) fn advance(&mut self, now: Timestamp) -> Vec<AgentId> {
        let mut changed = Vec::new();
        self.windows.retain(|agent, window| {
            let is_over = window.ends_at().is_some_and(|at| at <= now);
            let begins = !window.is_due && window.due_at <= now;
            window.is_due |= begins;
            changed.extend((is_over || begins).then(|| agent.clone()));
            !is_over
        });
        changed
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let windows = self.windows.values();
        let times = windows
            .flat_map(|window| [(!window.is_due).then_some(window.due_at), window.ends_at()]);
        times.flatten().min()
    }

    /// The window of an agent that is being vacated.
    pub(super) fn due_window(&self, agent: &AgentId) -> Option<Unavailability> {
        let window = self
            .windows
            .get(agent)
            .filter(|open_request| open_request.is_due)?;
        Some(window.window)
    }

    pub(super) fn has_due(&self) -> bool {
        self.windows.values().any(|window| window.is_due)
    }

    pub(super) fn has_open(&self) -> bool {
        self.windows.values().any(|window| window.offer.is_some())
    }

    /// Closes the open requests for these agents. Returns each with its offer and its due time.
    pub(super) fn close(
        &mut self,
        is_vacated: impl Fn(&AgentId) -> bool,
    ) -> Vec<(AgentId, OfferId, Timestamp)> {
        let mut closed = Vec::new();
        self.windows.retain(|agent, window| {
            let offer = window.offer.take_if(|_| is_vacated(agent));
            let stays = offer.is_none();
            closed.extend(offer.map(|offer| (agent.clone(), offer, window.due_at)));
            stays
        });
        closed
    }
}
