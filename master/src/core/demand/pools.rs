//! The master's view of agent pools: a model of each pool's agents, and the controller's notes for
//! `allot why`. It is soft state, and the controller makes all decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_proto::pools::{CERTIFICATE_PREFIX, MACHINE, MODEL_PREFIX, POOL, POOLS_MAX};
use allotment_proto::{allot, convert, mesos};
use allotment_types::{AgentId, FrameworkId, Role, Timestamp};

use super::{ClusterDemand, PlanningView};
use crate::internal::core::agents::agent::{AgentState, MasterAgent};
use crate::internal::core::io::MasterRequestError;
use crate::internal::core::operator::maintenance::Activity;
use crate::internal::core::tables::ClusterTables;

/// How long the pools outlast their controller. This covers its failover.
const POOL_RETENTION: Duration = Duration::from_secs(60);
/// The time that frameworks get to evaluate a changed model. One that has not seen a model yet may
/// state that any agent will do.
const MODEL_EVALUATION_TIME: Duration = Duration::from_millis(400);
const NOTE_LEN_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct AgentPools {
    pub(super) models: BTreeMap<AgentId, PoolAgentModel>,
    /// By framework id, role and key.
    notes: BTreeMap<(String, String, String), allot::DemandNote>,
    synced_at: Option<Timestamp>,
    /// When frameworks will have evaluated the latest change of a model.
    evaluated_at: Timestamp,
}

/// The agent that a pool would start.
#[derive(Debug)]
pub(super) struct PoolAgentModel {
    pub(super) wire: allot::PoolModel,
    pub(super) agent: MasterAgent,
    pub(super) roles: Vec<Role>,
}

impl AgentPools {
    pub(super) fn note(
        &self,
        framework: &FrameworkId,
        role: &Role,
        key: &str,
    ) -> Option<&allot::DemandNote> {
        if self.notes.is_empty() {
            return None;
        }
        self.notes
            .get(&(framework.to_string(), role.to_string(), key.to_owned()))
    }
}

impl ClusterDemand {
    /// Whether frameworks need plans even while there are no agents.
    pub(in crate::internal::core) const fn has_had_pools(&self) -> bool {
        self.pools.synced_at.is_some()
    }
}

impl PoolAgentModel {
    fn from_wire(wire: allot::PoolModel, now: Timestamp) -> Result<Self, String> {
        let name = format!("{MODEL_PREFIX}{}", wire.name);
        let id = AgentId::parse(&name).map_err(|error| error.to_string())?;
        convert::resources_from_wire(&wire.resources).map_err(|error| error.to_string())?;
        for attribute in &wire.attributes {
            convert::attribute_from_wire(attribute)?;
        }
        let roles: Result<_, _> = wire.roles.iter().map(|role| Role::parse(role)).collect();
        let info = mesos::AgentInfo {
            hostname: name,
            resources: wire.resources.clone(),
            attributes: wire.attributes.clone(),
            domain: wire.domain.clone(),
            ..mesos::AgentInfo::default()
        };
        // Frameworks reject an offer without an address.
        let url = "http://pool.invalid:1".to_owned();
        Ok(Self {
            agent: MasterAgent::new(id, info, url, AgentState::Unreachable { since: now }),
            roles: roles.map_err(|error| error.to_string())?,
            wire,
        })
    }
}

/// The pool and the machine of an agent. With a certificate, only its own machine counts.
pub(super) fn membership(agent: &MasterAgent) -> Option<(&str, &str)> {
    let text = |name: &str| {
        let attribute = agent.info.attributes.iter().find(|it| it.name == name)?;
        Some(attribute.text.as_ref()?.value.as_str())
    };
    let (pool, machine) = (text(POOL)?, text(MACHINE)?);
    let certificate = agent.info.certificate.as_deref();
    certificate
        .is_none_or(|name| name.strip_prefix(CERTIFICATE_PREFIX) == Some(machine))
        .then_some((pool, machine))
}

pub(super) fn is_empty(agent: &MasterAgent) -> bool {
    agent.n_workloads() == 0
}

impl ClusterDemand {
    /// Takes the pools and notes out of a request. Returns whether a round is needed.
    pub(in crate::internal::core) fn sync_pools(
        &mut self,
        now: Timestamp,
        request: &mut allot::SyncPoolsRequest,
    ) -> Result<bool, MasterRequestError> {
        if request.pools.len() > POOLS_MAX {
            return Err(MasterRequestError::Invalid(format!(
                "the request has {} pools; send at most {POOLS_MAX}",
                request.pools.len()
            )));
        }
        if request
            .notes
            .iter()
            .any(|note| note.text.len() > NOTE_LEN_MAX)
        {
            let reason = format!("a note is too long; use at most {NOTE_LEN_MAX} bytes");
            return Err(MasterRequestError::Invalid(reason));
        }
        let models = request.pools.drain(..).map(|wire| {
            let pool = format!("{:.100}", wire.name);
            PoolAgentModel::from_wire(wire, now).map_err(|reason| {
                MasterRequestError::Invalid(format!("pool {pool:?} is invalid: {reason}"))
            })
        });
        let models = models.collect::<Result<_, _>>()?;
        Ok(self.set_pools(now, models, std::mem::take(&mut request.notes)))
    }

    /// The unmet demand and the pools' agents, for the controller.
    pub(in crate::internal::core) fn pools_response(
        &self,
        view: PlanningView<'_>,
    ) -> allot::SyncPoolsResponse {
        let is_known = !view.is_recovering && view.cluster.now >= self.pools.evaluated_at;
        allot::SyncPoolsResponse {
            demand: if is_known {
                self.shortfall(view)
            } else {
                Vec::new()
            },
            agents: pool_agents(view.cluster),
            recovering: Some(!is_known),
            masters: Vec::new(),
        }
    }

    /// Forgets the pools of a controller that has stopped.
    /// Returns whether a round is needed.
    pub(super) fn expire_pools(&mut self, now: Timestamp) -> bool {
        let pools = &self.pools;
        let is_expired =
            !pools.models.is_empty() && pools.synced_at.is_some_and(|at| now > at + POOL_RETENTION);
        is_expired && self.set_pools(now, Vec::new(), Vec::new())
    }

    /// Returns whether a model or a note has changed.
    fn set_pools(
        &mut self,
        now: Timestamp,
        models: Vec<PoolAgentModel>,
        notes: Vec<allot::DemandNote>,
    ) -> bool {
        let models = models.into_iter().map(|it| (it.agent.id.clone(), it));
        let notes = notes.into_iter().map(|it| {
            let key = (it.framework_id.clone(), it.role.clone(), it.key.clone());
            (key, it)
        });
        let pools = AgentPools {
            models: models.collect(),
            notes: notes.collect(),
            synced_at: Some(now),
            evaluated_at: self.pools.evaluated_at,
        };
        let before = std::mem::replace(&mut self.pools, pools);
        let after = &self.pools;
        let changed: Vec<&AgentId> = (before.models.keys().chain(after.models.keys()))
            .filter(|id| {
                let [before, after] = [&before, after].map(|it| Some(&it.models.get(*id)?.wire));
                before != after
            })
            .collect();
        let watchers = self.frameworks.values_mut();
        for unreported in
            watchers.filter_map(|framework_demand| framework_demand.unreported_agents.as_mut())
        {
            unreported.extend(changed.iter().copied().cloned());
        }
        let has_changed = !changed.is_empty() || before.notes != after.notes;
        if !changed.is_empty() {
            self.pools.evaluated_at = now + MODEL_EVALUATION_TIME;
        }
        has_changed
    }
}

/// The agents that the controller asks to deactivate, and that qualify.
pub(in crate::internal::core) fn agents_to_deactivate(
    cluster: ClusterTables<'_>,
    request: &allot::SyncPoolsRequest,
) -> BTreeSet<AgentId> {
    let is_unused = |agent: &MasterAgent| {
        agent.is_offerable() && is_empty(agent) && agent.total.volumes().next().is_none()
    };
    let mut deactivated = pool_members(cluster, &request.deactivate, |_| true);
    deactivated.extend(pool_members(
        cluster,
        &request.deactivate_if_empty,
        is_unused,
    ));
    deactivated
}

/// The agents that the controller asks to remove, and that are disconnected or silent.
pub(in crate::internal::core) fn agents_to_remove(
    cluster: ClusterTables<'_>,
    request: &allot::SyncPoolsRequest,
) -> BTreeSet<AgentId> {
    pool_members(cluster, &request.remove, |it| {
        it.session().is_none() || it.unresponsive
    })
}

/// The agents among `ids` that belong to a pool and that `selects` accepts.
fn pool_members(
    cluster: ClusterTables<'_>,
    ids: &[String],
    selects: impl Fn(&MasterAgent) -> bool,
) -> BTreeSet<AgentId> {
    let agents = ids
        .iter()
        .filter_map(|id| cluster.agents.get(&AgentId::parse(id).ok()?));
    agents
        .filter(|agent| membership(agent).is_some() && selects(agent))
        .map(|agent| agent.id.clone())
        .collect()
}

fn pool_agents(cluster: ClusterTables<'_>) -> Vec<allot::PoolAgent> {
    let now = cluster.now;
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let mut newest: BTreeMap<&str, (usize, &MasterAgent)> = BTreeMap::new();
    let mut views = Vec::new();
    for agent in cluster.agents.values() {
        let Some((pool, machine)) = membership(agent) else {
            continue;
        };
        let known = newest.entry(pool).or_insert((views.len(), agent));
        if agent.registered_at > known.1.registered_at {
            *known = (views.len(), agent);
        }
        let unused = agent.total.minus(&agent.allocated).unshared();
        let leaves = agent.maintenance.unavailability.map(|window| window.start);
        views.push(allot::PoolAgent {
            id: agent.id.to_string(),
            pool: pool.to_owned(),
            machine: machine.to_owned(),
            hostname: agent.hostname.to_string(),
            connected: agent.session().is_some() && !agent.unresponsive,
            unreachable: matches!(agent.state, AgentState::Unreachable { .. }),
            active: agent.maintenance.activity == Activity::Active,
            tasks: count(agent.n_workloads()),
            volumes: count(agent.total.volumes().count()),
            idle_seconds: match is_empty(agent) {
                true => now.since(agent.without_work_since).as_secs_f64(),
                false => 0.0,
            },
            unused: convert::resources_to_wire(&unused, None),
            remaining_seconds: leaves.map(|at| at.since(now).as_secs_f64()),
            attributes: Vec::new(),
        });
    }
    for (at, agent) in newest.into_values() {
        let declared = agent.info.attributes.iter().cloned();
        let features = allotment_proto::features::attribute(&agent.info);
        views[at].attributes = declared.chain(features).collect();
    }
    views
}
