//! Waiting instances as demand for the master, and the disruption budgets of running ones.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::demand::{
    AgentGroup, PRIORITY_SERVICE, RunTime, Shape, TaskPolicy, Waiting,
};
use allotment_framework_sdk::plan::WaitReason;
use allotment_framework_sdk::{Offer, TaskState};
use allotment_proto::policy::PRIORITY;
use allotment_proto::pools;
use allotment_types::{ResourceName, Resources, Role, Timestamp};

use crate::core::app::AppDefinition;
use crate::core::constraint::{AppConstraint, ConstraintFields, PeerInstances};
use crate::core::id::AppId;
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::response::Warning;
use crate::core::{AppState, ServicesCore, disks, place, ports, spread};

/// The maximum number of instances with persistent volumes in one app's demand. Each takes an
/// entry.
const RESIDENTS_MAX: usize = 16;
/// The maximum number of replaced tasks that one entry names.
const REPLACED_MAX: usize = 256;
/// Apps with a longer launch delay are stated last, so that crash loops cannot fill a statement.
const LONG_DELAY: Duration = Duration::from_secs(60);

/// The demand of one app, cached until the app or the agents change.
#[derive(Debug)]
pub(in crate::core) struct AppDemand {
    is_too_large: bool,
    entries: Vec<Waiting>,
}

impl ServicesCore {
    /// The apps with a waiting instance. Those in a launch delay count too, or the master would give
    /// their room away.
    fn apps_that_wait(&self) -> impl Iterator<Item = &AppState> {
        let waits =
            move |state: &&AppState| self.instances_of(&state.spec.id).any(|i| i.task.is_none());
        self.apps_wanting_offers().filter(waits)
    }

    /// Whether an instance of the app has lost its task, so that room is kept for it.
    fn is_recovering(&self, app: &AppId) -> bool {
        (self.instances_of(app)).any(|i| i.is_inactive() || i.task.is_none() && i.incarnation > 1)
    }

    /// The master's advice for a waiting app, if its plan includes agents of pools.
    pub(in crate::core) fn pool_advice(&self, app: &AppDefinition) -> Option<&str> {
        let reason = self.wait_reason(app.id.as_str())?;
        let mut agents = self.scheduler.plan().agents.keys();
        agents
            .any(|id| pools::is_model(id.as_str()))
            .then_some(&reason.advice)
    }

    /// The waiting instances of all roles.
    pub(in crate::core) fn demand(&mut self, now: Timestamp) -> BTreeMap<Role, Vec<Waiting>> {
        let mut apps: Vec<_> = self
            .apps_that_wait()
            .filter_map(|state| {
                let app = self.current_definition(&state.spec.id)?;
                let not_before = state.backoff.until(now);
                // A statement may be too short for all apps, and kept room lapses without an entry.
                let order = (
                    not_before.is_some_and(|at| now + LONG_DELAY < at),
                    std::cmp::Reverse(priority(&app)),
                    !self.is_recovering(&app.id),
                    state.offer_stats.since,
                );
                Some((order, not_before, app))
            })
            .collect();
        apps.sort_by_key(|(order, ..)| *order);
        let mut by_role: BTreeMap<Role, [Vec<Waiting>; 2]> = BTreeMap::new();
        for (_, not_before, app) in apps {
            let lists = by_role.entry(self.role_of(&app)).or_default();
            if lists[0].len() >= self.scheduler.entries_needed() {
                continue;
            }
            if !self.app_demands.contains_key(&app.id) {
                let demand = AppDemand {
                    is_too_large: self.size_warning(&app).is_some(),
                    entries: self.demand_entries(&app),
                };
                self.app_demands.insert(app.id.clone(), demand);
            }
            let demand = &self.app_demands[&app.id];
            let entries = demand.entries.iter().cloned().map(|mut entry| {
                entry.not_before = not_before;
                entry
            });
            lists[usize::from(demand.is_too_large)].extend(entries);
        }
        let demand = by_role.into_iter().map(|(role, [mut entries, too_large])| {
            entries.sort_by_key(|entry| entry.replaces.is_empty());
            entries.extend(too_large);
            (role, entries)
        });
        demand.collect()
    }

    /// The demand entries of an app: one for all its waiting instances, or one for each instance
    /// with persistent volumes.
    fn demand_entries(&self, app: &AppDefinition) -> Vec<Waiting> {
        let waiting = || {
            self.instances_of(&app.id)
                .filter(|instance| instance.task.is_none())
        };
        let coupled = coupled_constraints(app);
        let mut shape = shape(app);
        shape.eligible =
            (self.vacancies_as_demand(app)).or_else(|| self.eligible_agents(app, &coupled));
        let mut entry = Waiting::new(app.id.as_str(), vec![shape], waiting().count());
        entry.priority = priority(app);
        entry.run_time = RunTime::Unlimited;
        entry.protected = app.upgrade_strategy.healthy_min(app.instances) > 0;
        let beside_data =
            self.restrict_demand(&self.data_placement(app), entry.tasks[0].eligible.clone());
        if !app.is_resident() {
            entry.tasks[0].eligible = beside_data;
            entry.startable = is_sequential(app).then_some(1);
            entry.spread = self.is_spread_by_master(app);
            if let Some(targets) = self.move_targets(&app.id) {
                entry.tasks[0].eligible = Some(AgentGroup::only(targets.iter().cloned()));
            }
            let restart_config = self.restart_config(app);
            let moved = self.apps.get(&app.id).and_then(|it| it.balance.outgoing());
            let outgoing = self.instances_of(&app.id).filter(|instance| {
                self.is_outgoing(instance, restart_config) || moved == Some(&instance.id)
            });
            entry.replaces = outgoing
                .filter_map(|instance| Some(instance.task.as_ref()?.id.clone()))
                .take(REPLACED_MAX)
                .collect();
            return vec![entry];
        }
        let (with_volumes, new): (Vec<&AppInstance>, Vec<&AppInstance>) =
            waiting().partition(|instance| instance.volume_location.is_some());
        let n_new = if coupled.is_empty() {
            RESIDENTS_MAX
        } else {
            usize::from(with_volumes.is_empty())
        };
        // Offers are matched to the last instance first.
        let instances = with_volumes
            .into_iter()
            .chain(new.into_iter().rev().take(n_new))
            .take(RESIDENTS_MAX);
        instances
            .map(|instance| {
                let mut entry = entry.clone();
                (entry.key, entry.count, entry.volumes) =
                    (demand_key(instance), 1, instance.volume_location.is_some());
                let shape = &mut entry.tasks[0];
                if instance.volume_location.is_none() {
                    shape.eligible.clone_from(&beside_data);
                }
                let new_volumes = match &instance.volume_location {
                    Some(volume_location) => {
                        let suits = shape.eligible.as_ref().is_none_or(|groups| {
                            groups
                                .iter()
                                .any(|group| group.agents.contains(&volume_location.agent))
                        });
                        shape.eligible = Some(AgentGroup::only(
                            suits.then(|| volume_location.agent.clone()),
                        ));
                        self.added_volumes(app, &instance.id).map(Cow::Owned)
                    }
                    None => Some(Cow::Borrowed(app)),
                };
                match new_volumes {
                    // A demand cannot name a dedicated disk. An empty shape asks for all offers.
                    Some(it) if it.dedicated_volumes().next().is_some() => {
                        shape.resources = Resources::EMPTY;
                    }
                    Some(it) => shape.resources.add(&volume_disk(&it)),
                    None => {}
                }
                entry
            })
            .collect()
    }

    /// Whether the master chooses different agents for the app's waiting instances.
    pub(in crate::core) fn is_spread_by_master(&self, app: &AppDefinition) -> bool {
        app.instances > 1
            && !app.is_global()
            && !app.is_resident()
            && !is_sequential(app)
            && self.move_targets(&app.id).is_none()
            && !self.data_placement(app).is_restricted()
    }

    /// The agents that may take another instance, grouped by the first of the `coupled` constraints.
    pub(in crate::core) fn eligible_agents(
        &self,
        app: &AppDefinition,
        coupled: &[&AppConstraint],
    ) -> Option<Arc<Vec<AgentGroup>>> {
        let is_leaving = |agent: &Offer| self.scheduler.is_leaving(self.now, agent);
        let is_unsuited = |agent: &Offer| {
            agent.is_single_user()
                || has_attribute(agent, pools::EPHEMERAL)
                    && (place::avoids_ephemeral(app) || has_attribute(agent, pools::RELAY))
        };
        if app.constraints.is_empty()
            && app.host_requests().is_none()
            && self.region.is_none()
            && !self
                .agents_that_may_refuse()
                .any(|agent| is_leaving(agent) || is_unsuited(agent))
        {
            return None;
        }
        let peer_fields = self.peers(app).agent_fields;
        let counts: Vec<_> = coupled
            .iter()
            .map(|c| (*c, spread::counts_by_value(&peer_fields, &c.field)))
            .collect();
        // One peer decides CLUSTER. `counts` decides the other constraints without a pass over all
        // peers for each agent.
        let first_peer = PeerInstances {
            agent_fields: peer_fields.iter().copied().take(1).collect(),
            ..PeerInstances::default()
        };
        let mut groups: BTreeMap<String, AgentGroup> = BTreeMap::new();
        for agent in self
            .scheduler
            .plan()
            .agents
            .values()
            .filter(|agent| !is_leaving(agent))
        {
            let agent_fields = ConstraintFields::of(agent);
            let mut levels = counts.iter().map(|(c, counts)| {
                let value = agent_fields.get(&c.field).unwrap_or_default();
                let running = counts.get(value).copied().unwrap_or(0);
                (
                    value,
                    running,
                    c.max_per_value().map(|max| max.saturating_sub(running)),
                )
            });
            if self.is_in_remote_region(app, &agent_fields)
                || !place::satisfies_constraints(app, &agent_fields, &first_peer)
                || levels.clone().any(|(.., capacity)| capacity == Some(0))
            {
                continue;
            }
            let (value, running, capacity) = levels.next().unwrap_or_default();
            groups
                .entry(value.to_owned())
                .or_insert_with(|| AgentGroup {
                    agents: Vec::new(),
                    capacity,
                    running,
                })
                .agents
                .push(agent.agent.clone());
        }
        Some(Arc::new(groups.into_values().collect()))
    }

    /// The agents that may be leaving, or unsuited to an app without constraints.
    fn agents_that_may_refuse(&self) -> impl Iterator<Item = &Offer> {
        let all = self.scheduler.plan().agents.values();
        let n_vacating_max = if self.scheduler.is_vacating_any() {
            usize::MAX
        } else {
            0
        };
        (self
            .restricted_agents
            .iter()
            .chain(all.take(n_vacating_max)))
        .map(|agent| &**agent)
    }

    /// Finds the agents that have a maintenance window, serve one user, or are ephemeral.
    pub(in crate::core) fn find_restricted_agents(&mut self) {
        let restricted = self.scheduler.plan().agents.values().filter(|agent| {
            agent.unavailability.is_some()
                || agent.is_single_user()
                || has_attribute(agent, pools::EPHEMERAL)
        });
        self.restricted_agents = restricted.cloned().collect();
    }

    /// Lets the master preempt the ready instances above the app's minimum capacity.
    pub(in crate::core) fn update_budget(&mut self, id: &AppId) {
        // A restart already takes the app down to its minimum.
        let minimum = self.current_definition(id).and_then(|app| {
            let minimum = app.upgrade_strategy.healthy_min(app.instances);
            // A global app could go nowhere else, and a step would lose its work.
            if app.is_global()
                || app.is_step()
                || minimum >= app.instances
                || (minimum > 0 && self.is_restarting(id))
            {
                return None;
            }
            let is_unready = |instance: &&AppInstance| {
                minimum > 0
                    && instance.goal == InstanceGoal::Run
                    && !instance.is_ready()
                    && instance
                        .task
                        .as_ref()
                        .is_some_and(|task| task.state != TaskState::TaskUnreachable)
            };
            Some(minimum + u32::try_from(self.instances_of(id).filter(is_unready).count()).ok()?)
        });
        self.scheduler.set_budget(id.as_str(), minimum);
    }

    /// A warning when no agent could run an instance even if it were empty.
    pub(in crate::core) fn size_warning(&self, app: &AppDefinition) -> Option<Warning> {
        if let Some(message) = self.host_refusal(app) {
            let path = app.id.to_string();
            return Some(Warning { path, message });
        }
        let role = self.role_of(app);
        let has_volumes = self
            .instances_of(&app.id)
            .any(|instance| instance.volume_location.is_some());
        let disk = if has_volumes {
            Resources::EMPTY
        } else {
            volume_disk(app)
        };
        let needs = app.scalars().plus(&disk);
        let fits = self.scheduler.plan().agents.values().any(|agent| {
            let usable = agent
                .resources
                .filter(|_, lot| lot.is_open_to(&role) && lot.disk().is_none());
            usable.disk() >= needs.disk()
                && (has_volumes || disks::choose(app, &role, &agent.resources).is_ok())
                && place::fits(
                    app,
                    &usable,
                    &ConstraintFields::of(agent),
                    &PeerInstances::default(),
                )
                .is_ok()
        });
        let dedicated = app.dedicated_volumes().filter(|_| !has_volumes);
        let needs = dedicated.fold(needs.to_string(), |needs, (_, volume)| {
            format!("{needs}, an unused {}", disks::describe(volume))
        });
        if fits || self.scheduler.plan().agents.is_empty() || app.instances == 0 {
            return None;
        }
        let advice = if app.constraints.is_empty() {
            "request less or add an agent"
        } else {
            "check the constraints, request less or add an agent"
        };
        Some(Warning {
            path: app.id.to_string(),
            message: format!(
                "fits no agent, not even an empty one; each instance needs {needs}, its ports and \
                 its constraints; {advice}"
            ),
        })
    }

    /// Why the master cannot start the app's next instance.
    pub fn wait_reason(&self, id: &str) -> Option<&WaitReason> {
        self.scheduler
            .plan()
            .reasons
            .iter()
            .find(|reason| app_of(&reason.key) == id)
    }
}

/// The policy of an instance's tasks. Only the first task of a pod counts against the demand.
pub(in crate::core) fn policy(instance: &AppInstance, is_first: bool) -> TaskPolicy {
    TaskPolicy {
        priority: priority(&instance.app),
        run_time: RunTime::Unlimited,
        demand: is_first.then(|| demand_key(instance)),
        budget: Some(instance.app.id.to_string()),
    }
}

/// The app that a demand key belongs to.
pub(in crate::core) fn app_of(key: &str) -> &str {
    key.split_once(' ').map_or(key, |(app, _)| app)
}

/// The key of an instance's demand entry. An instance with persistent volumes is tied to an agent,
/// so it has an entry of its own.
fn demand_key(instance: &AppInstance) -> String {
    if instance.app.is_resident() {
        format!("{} {}", instance.app.id, instance.id)
    } else {
        instance.app.id.to_string()
    }
}

/// The constraints that depend on the app's other instances.
pub(in crate::core) fn coupled_constraints(app: &AppDefinition) -> Vec<&AppConstraint> {
    let all = app.constraints.iter();
    all.filter(|c| c.max_per_value().is_some() || c.is_spread() || c.is_chosen_by_first())
        .collect()
}

/// Whether each placement changes where the next instance may go. Agent groups express only one
/// constraint between instances.
fn is_sequential(app: &AppDefinition) -> bool {
    let coupled = coupled_constraints(app);
    coupled.len() > 1
        || (coupled.iter())
            .any(|c| c.is_chosen_by_first() || (c.is_spread() && c.number().is_some()))
}

pub(in crate::core) fn has_attribute(agent: &Offer, name: &str) -> bool {
    agent
        .attributes
        .iter()
        .any(|attribute| attribute.name == name)
}

fn priority(app: &AppDefinition) -> i32 {
    app.labels
        .get(PRIORITY)
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(|| PRIORITY_SERVICE + i32::from(app.is_global()))
}

fn shape(app: &AppDefinition) -> Shape {
    let required = ports::required(app);
    let any_ports = u32::try_from(ports::count(app) - required.count()).unwrap_or(u32::MAX);
    let mut shape = Shape::new(app.scalars().with_ranges(ResourceName::PORTS, required));
    shape.any_ports = any_ports;
    shape.reserved = app.accepted_resource_roles.as_ref().and_then(|roles| {
        let accepts = |reserved: bool| roles.iter().any(|role| (role != "*") == reserved);
        (accepts(true) != accepts(false)).then(|| accepts(true))
    });
    shape
}

/// The disk that the persistent volumes of a new instance take.
fn volume_disk(app: &AppDefinition) -> Resources {
    Resources::EMPTY.with_scalar(ResourceName::DISK, app.root_volume_size())
}
