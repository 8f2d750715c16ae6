//! Waiting pods as demand for the master: one entry for each application and shape.

use std::collections::BTreeSet;
use std::sync::Arc;

use allotment_framework_sdk::demand::{AgentGroup, Demands, ENTRIES_MAX, RunTime, Waiting};
use allotment_framework_sdk::{Call, Plan, Role, Wants};

use super::app::App;
use super::pod::Shape;
use super::reach::is_relayed;
use super::{Core, Effect};

/// The most roles that the master lets a framework have; further ones wait for a place.
const ROLES_MAX: usize = 1000;

/// What the master last heard.
#[derive(Debug)]
pub(super) struct Asking {
    default_role: Role,
    subscribed: BTreeSet<Role>,
    pub(super) demands: Demands,
    /// Whether offers are wanted; `None`: not said on this connection.
    wanting: Option<bool>,
    /// Roles in which something else may wait than was said.
    pub(super) changed: BTreeSet<Role>,
    /// Something waits for which offers were not looked at.
    pub(super) woken: bool,
    /// Offers were refused for a while since the last revive.
    pub(super) filtered: bool,
}

impl Asking {
    pub(super) fn new(default_role: Role) -> Self {
        Self {
            default_role,
            subscribed: BTreeSet::new(),
            demands: Demands::default(),
            wanting: None,
            changed: BTreeSet::new(),
            woken: false,
            filtered: false,
        }
    }

    /// A new subscription: the master knows nothing of what is wanted.
    pub(super) fn begin_anew(&mut self) {
        *self = Self::new(self.default_role.clone());
    }
}

impl Core {
    /// The applications that wait in a role, in their order: fewest cores in executors, then oldest.
    pub(super) fn in_line(&self, role: &Role) -> Vec<(&String, &App)> {
        let ids = self.line.get(role).into_iter().flatten();
        let mut apps: Vec<_> = ids.filter_map(|id| self.apps.get_key_value(id)).collect();
        apps.sort_by_key(|(_, app)| (app.live.milli_cpus, app.created));
        apps
    }

    fn waiting_in(&self, role: &Role) -> Vec<Waiting> {
        let line = self.in_line(role);
        let mut entries = Vec::new();
        let has_limited = self
            .plan
            .agents
            .values()
            .any(|it| is_relayed(it) || it.is_single_user());
        for (at, (id, app)) in line.iter().enumerate().take(ENTRIES_MAX) {
            let shuns = |agent| app.live.shuns(agent, self.now);
            let first = app
                .live
                .waiting
                .values()
                .find_map(|pods| self.pods.get(pods.values().next()?));
            let is_picky = has_limited || app.live.shunned.keys().any(shuns);
            let stated = |shape: Shape| {
                let agents = self.plan.agents.iter();
                let suited = agents
                    .filter(|(_, agent)| first.is_none_or(|pod| pod.is_accepted_by(agent)))
                    .filter(|(id, agent)| !shuns(id) && is_relayed(agent) == shape.is_relayed);
                let mut stated = shape.stated();
                stated.eligible = (is_picky || shape.is_relayed)
                    .then(|| AgentGroup::only(suited.map(|(id, _)| id.clone())));
                stated
            };
            for (shape, pods) in &app.live.waiting {
                let mut entry =
                    Waiting::new(shape.demand_key(id), vec![stated(*shape)], pods.len());
                // It keeps its turn until it has as many cores as the next application.
                let lead = line
                    .get(at + 1)
                    .map(|(_, next)| next.live.milli_cpus - app.live.milli_cpus);
                entry.ahead = lead.and_then(|lead| u32::try_from(lead / shape.milli_cpus + 1).ok());
                match pods
                    .values()
                    .next()
                    .and_then(|key| self.pods.get(key))
                    .filter(|pod| pod.is_driver)
                {
                    Some(driver) => {
                        entry.tasks.extend(self.first_executor(driver).map(stated));
                        entry.run_time = RunTime::Unlimited;
                    }
                    None => entry.spread = true,
                }
                entries.push(entry);
            }
        }
        entries.truncate(ENTRIES_MAX);
        entries
    }

    pub(super) fn on_plan(&mut self, plan: Plan) {
        if !Arc::ptr_eq(&self.plan.agents, &plan.agents) {
            self.asking.changed.extend(self.line.keys().cloned());
        }
        self.plan = plan;
    }

    /// Says what changed of what is wanted.
    pub(super) fn ask(&mut self) {
        if !self.connected {
            return;
        }
        let is_new = |role| self.line.contains_key(role) && !self.asking.subscribed.contains(role);
        if self.asking.subscribed.is_empty() || self.asking.changed.iter().any(is_new) {
            self.subscribe_roles();
        }
        for role in std::mem::take(&mut self.asking.changed) {
            if self.asking.subscribed.contains(&role) {
                let waiting = self.waiting_in(&role);
                let call = self.asking.demands.state(&role, waiting);
                self.out
                    .extend(call.map(|(call, extras)| Effect::CallWith(call, extras)));
            }
        }
        let wanting = !self.line.is_empty();
        let woken = std::mem::take(&mut self.asking.woken) && self.asking.filtered;
        if self.asking.wanting.replace(wanting) != Some(wanting) || woken {
            self.asking.filtered = false;
            self.call(if wanting {
                Call::Revive
            } else {
                Call::Suppress
            });
        }
    }

    /// Takes offers in the roles where pods wait, and stays in those of applications that go on.
    fn subscribe_roles(&mut self) {
        let going = self
            .apps
            .values()
            .filter(|app| app.end.is_none())
            .map(|app| &app.role);
        let mut roles = BTreeSet::from([self.asking.default_role.clone()]);
        for role in self.line.keys().chain(going) {
            if roles.len() < ROLES_MAX {
                roles.insert(role.clone());
            }
        }
        if roles == self.asking.subscribed {
            return;
        }
        self.call(Call::Update {
            roles: roles.iter().cloned().collect(),
            wants: Wants::default(),
        });
        self.asking.demands.reset();
        self.asking.demands.watch_agents = true;
        self.asking.subscribed.clone_from(&roles);
        self.asking.changed = roles;
    }
}
