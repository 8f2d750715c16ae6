//! The roles of the subscription, and those that the master does not permit.
//!
//! The master rejects a change of roles as a whole, and confirms none. After a rejection, the most
//! recently added roles are therefore removed and retried in halves, until each refused role is
//! isolated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::{Role, Timestamp};

/// The maximum number of roles that the master lets a framework have. Further roles wait for a free
/// slot.
const ROLES_MAX: usize = 1000;
/// How long a change must stay without a rejection to count as accepted.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct SubscribedRoles {
    default_role: Role,
    current: BTreeSet<Role>,
    /// Whether the session may have other roles than `current`.
    is_in_doubt: bool,
    was_ever_changed: bool,
    /// The roles that the latest changes added, and the number of those changes.
    added: BTreeSet<Role>,
    n_changes: usize,
    /// Further rejections that belong to changes which are already undone.
    n_expected_rejections: usize,
    answered_at: Timestamp,
    /// The groups of roles that wait to be retried.
    retry_groups: Vec<Vec<Role>>,
    /// Nothing is added before `answered_at`, so that rejections are not confused.
    is_paused: bool,
    refused: BTreeMap<Role, String>,
}

impl SubscribedRoles {
    pub(super) fn new(default_role: Role) -> Self {
        Self {
            current: BTreeSet::from([default_role.clone()]),
            default_role,
            is_in_doubt: false,
            was_ever_changed: false,
            added: BTreeSet::new(),
            n_changes: 0,
            n_expected_rejections: 0,
            answered_at: Timestamp::ZERO,
            retry_groups: Vec::new(),
            is_paused: false,
            refused: BTreeMap::new(),
        }
    }

    /// Forgets all refusals, because permissions may have changed and the session may be a new one.
    pub(super) fn on_subscribed(&mut self) {
        *self = Self {
            is_in_doubt: self.was_ever_changed,
            was_ever_changed: self.was_ever_changed,
            ..Self::new(self.default_role.clone())
        };
    }

    pub(super) const fn current(&self) -> &BTreeSet<Role> {
        &self.current
    }

    pub(super) fn refusal(&self, role: &Role) -> Option<&str> {
        self.refused.get(role).map(String::as_str)
    }

    pub(super) fn retry(&mut self, role: &Role) {
        self.refused.remove(role);
    }

    /// Whether the role should be added.
    pub(super) fn is_missing(&self, role: &Role) -> bool {
        !self.current.contains(role) && !self.refused.contains_key(role)
    }

    /// Whether [`Self::update`] has work although no role was added.
    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        self.is_in_doubt || self.next_deadline().is_some_and(|at| at <= now)
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        (self.is_paused || !self.retry_groups.is_empty()).then_some(self.answered_at)
    }

    /// Handles a rejected change. Returns the role if it is clear which one was refused.
    pub(super) fn on_rejected(&mut self, now: Timestamp, message: String) -> Option<Role> {
        if self.added.is_empty() && self.n_expected_rejections > 0 {
            self.n_expected_rejections -= 1;
            return None;
        }
        let mut group = std::mem::take(&mut self.added);
        if group.is_empty() && self.current.len() > 1 {
            // The permission for an older role was revoked, so earlier verdicts may be wrong.
            group.extend(std::mem::take(&mut self.refused).into_keys());
            group.extend(
                self.current
                    .iter()
                    .filter(|subscribed_role| **subscribed_role != self.default_role)
                    .cloned(),
            );
        }
        self.current.retain(|role| !group.contains(role));
        self.n_expected_rejections = std::mem::take(&mut self.n_changes).saturating_sub(1);
        (self.answered_at, self.is_paused) = (now + REJECTION_TIMEOUT, true);
        self.is_in_doubt = !group.is_empty();
        let mut group = Vec::from_iter(group);
        if group.len() > 1 {
            self.retry_groups.push(group.split_off(group.len() / 2));
            self.retry_groups.push(group);
            return None;
        }
        let role = group.pop()?;
        self.refused.insert(role.clone(), message);
        Some(role)
    }

    /// Chooses the roles from `wanted`, most important first. Returns them if the master must be
    /// updated.
    pub(super) fn update(
        &mut self,
        now: Timestamp,
        wanted: impl Iterator<Item = Role>,
    ) -> Option<Vec<Role>> {
        let is_answered = self.answered_at <= now;
        if is_answered {
            (self.is_paused, self.n_expected_rejections) = (false, 0);
            self.retry_groups.pop();
        }
        let waits = |role: &Role| {
            self.is_paused && !self.current.contains(role)
                || self.retry_groups.iter().any(|group| group.contains(role))
        };
        let mut roles = BTreeSet::from([self.default_role.clone()]);
        for role in wanted.filter(|role| !self.refused.contains_key(role) && !waits(role)) {
            if roles.len() < ROLES_MAX {
                roles.insert(role);
            }
        }
        if !std::mem::take(&mut self.is_in_doubt) && roles == self.current {
            return None;
        }
        if is_answered {
            (self.added, self.n_changes) = (BTreeSet::new(), 0);
        }
        self.added.extend(roles.difference(&self.current).cloned());
        self.n_changes += usize::from(!self.added.is_empty());
        (self.answered_at, self.was_ever_changed) = (now + REJECTION_TIMEOUT, true);
        self.current = roles;
        Some(self.current.iter().cloned().collect())
    }
}
