//! What the queue asks of the master: offers or none, and for which jobs.
//!
//! Ordinary offers serve a queue best: jobs of every size fill them. Beside that it says which jobs
//! wait, so that a large one gets its agent although small tasks of others take every core that
//! comes free (`demand`).

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_framework_sdk::demand::Demands;
use allotment_framework_sdk::{Call, Plan};

use super::demand::Eligibility;
use super::job::Size;
use super::{Core, Effect};

/// What the master last heard.
#[derive(Debug, Default)]
pub(super) struct Asking {
    /// That offers are wanted.
    wanting: bool,
    /// The jobs that wait, and as of which change of the idle ones.
    pub(super) demands: Demands,
    pub(super) stated: BTreeMap<String, Size>,
    pub(super) as_of: Option<u64>,
    /// A job became idle, or an offer is void, since the last round of offers.
    pub(super) woken: bool,
    /// Offers were declined since the last revive, so the master filters.
    pub(super) filtered: bool,
}

impl Asking {
    /// What jobs share is free again: those that wait for it are to be said, and offers wanted.
    pub(super) fn look_again(&mut self) {
        self.as_of = None;
        self.woken = true;
    }
}

impl Core {
    /// A new subscription: the master knows nothing of what is wanted.
    pub(super) fn ask_anew(&mut self) {
        self.asking = Asking::default();
        self.asking.demands.watch_agents = true;
        self.reset_teams();
        self.say_what_waits();
        if self.idle.is_empty() {
            self.call(Call::Suppress);
        } else {
            self.asking.wanting = true;
            self.call(Call::Revive);
        }
    }

    /// Says what changed of what is wanted: no offers when nothing waits, and at once again when
    /// something does.
    pub(super) fn ask(&mut self) {
        let woken = std::mem::take(&mut self.asking.woken);
        if !self.connected {
            return;
        }
        self.say_what_waits();
        if self.idle.is_empty() {
            if self.asking.wanting {
                self.asking.wanting = false;
                self.call(Call::Suppress);
            }
            return;
        }
        if !self.asking.wanting || (woken && self.asking.filtered) {
            self.asking.wanting = true;
            self.asking.filtered = false;
            self.call(Call::Revive);
        }
    }

    fn say_what_waits(&mut self) {
        let changes = self.idle.changes();
        if self.asking.as_of.replace(changes) == Some(changes) {
            return;
        }
        let heads = self.heads_by_role();
        self.subscribe_roles(heads.keys());
        let mut stated = BTreeMap::new();
        for role in self.teams.subscribed.clone() {
            let entries = self.entries(heads.get(&role).map_or(&[], Vec::as_slice));
            stated.extend(
                entries
                    .iter()
                    .map(|(size, entry)| (entry.key.clone(), *size)),
            );
            let call = self
                .asking
                .demands
                .state(&role, entries.into_iter().map(|(_, entry)| entry).collect());
            self.out
                .then
                .extend(call.map(|(call, extras)| Effect::CallWith(call, extras)));
        }
        self.asking.stated = stated;
    }

    /// The input that follows a plan states what changed because of it.
    pub(super) fn on_plan(&mut self, plan: Plan) {
        if !Arc::ptr_eq(&self.plan.agents, &plan.agents) {
            self.follow_relays(&plan);
            self.lifetimes.on_agents(self.now, &plan);
            self.eligibility = Eligibility::default();
            self.asking.as_of = None;
        }
        if !Arc::ptr_eq(&self.plan.reasons, &plan.reasons) {
            self.asking.as_of = None;
        }
        if self.plan.configured_roles != plan.configured_roles {
            self.asking.look_again();
        }
        self.plan = plan;
    }
}
