//! Tells the master which workers are wanted, and launches them on its offers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::demand::{AgentGroup, Demands, ENTRIES_MAX, Shape, Waiting};
use allotment_framework_sdk::proto::features::WRAPPER;
use allotment_framework_sdk::proto::pools::is_model;
use allotment_framework_sdk::{
    AgentId, Call, Extras, InverseOffer, Offer, Plan, Role, Unavailability, Wants,
};

use super::function::Function;
use super::{Core, Effect, Shared};

/// How long an offer that fits no worker is not repeated. New demand ends that.
const REFUSE_FOR: Duration = Duration::from_secs(2);
/// How long before a maintenance window workers leave an agent.
const LEAVE_AHEAD: Duration = Duration::from_secs(120);
const ASK_AGAIN: Duration = Duration::from_secs(30);
/// Keeps a call far below the largest message.
const LAUNCHES_MAX: usize = 200;

/// What the master has been told.
#[derive(Debug)]
pub(super) struct Demand {
    default_role: Role,
    subscribed: BTreeSet<Role>,
    stated: Demands,
    /// The functions that want workers.
    wanting: BTreeMap<Role, BTreeSet<String>>,
    /// The roles whose statement may be out of date.
    changed: BTreeSet<Role>,
    /// Whether offers were asked for on this connection.
    is_revived: Option<bool>,
    /// An offer was refused for a while, and whether demand has grown since.
    filters: Option<bool>,
}

impl Demand {
    pub(super) fn new(default_role: Role) -> Self {
        Self {
            default_role,
            subscribed: BTreeSet::new(),
            stated: Demands::default(),
            wanting: BTreeMap::new(),
            changed: BTreeSet::new(),
            is_revived: None,
            filters: None,
        }
    }

    /// After a subscription, the master knows nothing.
    pub(super) fn reset(&mut self) {
        self.subscribed.clear();
        self.is_revived = None;
    }

    pub(super) fn on_role(&mut self, role: &Role) {
        self.changed.insert(role.clone());
    }

    /// Takes note of what a function wants now. `before` is what it wanted.
    pub(super) fn on_wanted(&mut self, function: &Function, before: usize) {
        let names = self.wanting.entry(function.role.clone()).or_default();
        if function.scaling.wanted == 0 {
            names.remove(function.name());
        } else if before == 0 {
            names.insert(function.name().to_owned());
            self.filters = self.filters.map(|_| true);
        }
        if names.is_empty() {
            self.wanting.remove(&function.role);
        }
        self.changed.insert(function.role.clone());
    }
}

impl Shared {
    /// The running agents that can run workers.
    pub(super) fn capable_agents(&self) -> impl Iterator<Item = &AgentId> {
        let agents = self.plan.agents.iter();
        agents
            .filter(|(id, agent)| !is_model(id.as_str()) && agent.has_feature(WRAPPER))
            .map(|(id, _)| id)
    }

    fn is_near(&self, window: Unavailability) -> bool {
        window.start <= self.now + LEAVE_AHEAD
            && window
                .duration
                .is_none_or(|lasts| self.now < window.start + lasts)
    }
}

impl Function {
    fn may_use(&self, agent: &Offer) -> bool {
        agent.has_feature(WRAPPER)
            && self
                .stored
                .host_user
                .iter()
                .all(|user| agent.accepts_user(user))
            && !self.start_failures.agents.contains(&agent.agent)
    }
}

impl Core {
    /// The functions that want workers in a role: those with the fewest first, then by their wait.
    fn line(&self, role: &Role) -> Vec<&Function> {
        let names = self.demand.wanting.get(role).into_iter().flatten();
        let functions = names.filter_map(|name| self.functions.get(name));
        let mut line: Vec<_> = functions
            .filter(|function| function.scaling.wanted > 0)
            .collect();
        line.sort_by_key(|function| (function.workers.len(), function.scaling.wanted_since));
        line
    }

    fn entries(&self, role: &Role) -> Vec<Waiting> {
        let (line, agents) = (self.line(role), &self.shared.plan.agents);
        let has_limited_agents = !line.is_empty()
            && agents
                .values()
                .any(|agent| !agent.has_feature(WRAPPER) || agent.is_single_user());
        let entries = line.iter().take(ENTRIES_MAX).map(|function| {
            let mut shape = Shape::new(function.resources());
            if has_limited_agents || !function.start_failures.agents.is_empty() {
                let usable = agents.iter().filter(|(_, agent)| function.may_use(agent));
                shape.eligible = Some(AgentGroup::only(usable.map(|(id, _)| id.clone())));
            }
            let mut entry = Waiting::new(function.name(), vec![shape], function.scaling.wanted);
            entry.ahead = (line.len() > 1).then_some(1);
            entry.priority = function.priority();
            if entry.priority > 0 {
                entry.count = 1;
            }
            entry
        });
        entries.collect()
    }

    pub(super) fn state_demand(&mut self) {
        if !self.shared.is_connected {
            return;
        }
        let is_new = |role: &Role| !self.demand.subscribed.contains(role);
        if self.demand.subscribed.is_empty() || self.demand.changed.iter().any(is_new) {
            let demand = &mut self.demand;
            demand.subscribed = self
                .roles
                .keys()
                .chain([&demand.default_role])
                .cloned()
                .collect();
            demand.changed.clone_from(&demand.subscribed);
            demand.stated.reset();
            // Even the first deployment is checked against the agents' runtimes.
            demand.stated.watch_agents = true;
            let roles = demand.subscribed.iter().cloned().collect();
            self.shared.call(Call::Update {
                roles,
                wants: Wants::default(),
            });
        }
        for role in std::mem::take(&mut self.demand.changed) {
            let entries = self.entries(&role);
            let call = self.demand.stated.state(&role, entries);
            self.shared
                .effects
                .extend(call.map(|(call, extras)| Effect::Call(call, extras)));
        }
        let demand = &mut self.demand;
        let is_wanting = !demand.wanting.is_empty();
        if demand.is_revived.replace(is_wanting) != Some(is_wanting) || demand.filters == Some(true)
        {
            demand.filters = None;
            self.shared.call(if is_wanting {
                Call::Revive
            } else {
                Call::Suppress
            });
        }
    }

    pub(super) fn on_plan(&mut self, plan: Plan) {
        let previous = std::mem::replace(&mut self.shared.plan, plan).agents;
        let agents = Arc::clone(&self.shared.plan.agents);
        if Arc::ptr_eq(&previous, &agents) {
            return;
        }
        self.demand
            .changed
            .extend(self.demand.wanting.keys().cloned());
        // An agent leaves the plan when it is drained or retired. All leave it at a subscription.
        if self.shared.is_connected && agents.len() < previous.len() {
            self.leave(|worker| {
                previous.contains_key(&worker.agent) && !agents.contains_key(&worker.agent)
            });
        }
    }

    pub(super) fn on_offers(&mut self, offers: Vec<Offer>) {
        for offer in offers {
            let (mut tasks, mut extras) = (Vec::new(), Extras::default());
            let mut room = offer.resources.flattened();
            let is_leaving = offer
                .unavailability
                .is_some_and(|window| self.shared.is_near(window));
            let earmark = self.shared.plan.earmark(&offer.id).map(str::to_owned);
            while !is_leaving && tasks.len() < LAUNCHES_MAX {
                let fitting = self.line(&offer.role).into_iter().find(|function| {
                    earmark.as_ref().is_none_or(|key| key == function.name())
                        && function.may_use(&offer)
                        && room.contains(&function.resources())
                });
                let Some(name) = fitting.map(|function| function.name().to_owned()) else {
                    break;
                };
                let launched = self
                    .touch(&name)
                    .and_then(|(it, shared)| it.launch(&offer, &mut extras, shared));
                let Some(task) = launched else {
                    break;
                };
                room.subtract(&task.resources);
                tasks.push(task);
                self.demand.stated.on_launch(&offer.role);
                self.demand.on_wanted(&self.functions[&name], 1);
            }
            let is_useless = tasks.is_empty() && earmark.is_none();
            if is_useless {
                self.demand.filters.get_or_insert(false);
            }
            let accept = Call::Accept {
                agent: offer.agent,
                offers: vec![offer.id],
                tasks,
                refuse_for: Some(if is_useless {
                    REFUSE_FOR
                } else {
                    Duration::ZERO
                }),
            };
            self.shared.effects.push(Effect::Call(accept, extras));
        }
    }

    pub(super) fn on_inverse_offers(&mut self, asked: Vec<InverseOffer>) {
        for asked in asked {
            if self.shared.is_near(asked.unavailability) {
                self.leave(|worker| worker.agent == asked.agent);
            }
            self.shared.call(Call::AcceptInverse {
                offers: vec![asked.id],
                refuse_for: Some(ASK_AGAIN),
            });
        }
    }
}
