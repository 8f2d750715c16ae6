//! Builds the real cores and the model agents from a setup.

use std::time::Duration;

use allotment_allocator::modules;
use allotment_batch::internal::core::{QueueCore, QueueSettings};
use allotment_framework_sdk::session::Session;
use allotment_framework_sdk::{Capability, Config};
use allotment_master::MasterConfig;
use allotment_master::internal::core::{CoreConfig, MasterCore, MasterRequest};
use allotment_proto::{allot, mesos};
use allotment_types::{Fixed, ResourceName, Resources, Role, Timestamp};
use fastrand::Rng;

use super::pace::FIRST_CHECK;
use super::setup::{ReplayAgent, ReplaySetup};
use super::trace::number;
use crate::actors::agent_model::AgentModel;
use crate::error::SimulationError;
use crate::module::AllocatorSetup;

/// The interval of pings and reconciliations, which only find failures.
const RARELY: Duration = Duration::from_secs(365 * 86_400);

/// The role of jobs whose team has none.
pub(super) fn queue_role() -> Role {
    Role::parse("batch").unwrap_or_else(|_| Role::star())
}

pub(super) fn master(setup: &ReplaySetup) -> Result<MasterCore, SimulationError> {
    let defaults = MasterConfig::default();
    let (agent_ping_interval, allocation_interval) = if setup.runs_every_timer {
        (defaults.agent_ping_interval, defaults.allocation_interval)
    } else {
        (RARELY, FIRST_CHECK)
    };
    let config = CoreConfig {
        info: mesos::MasterInfo {
            id: "m".to_owned(),
            ..Default::default()
        },
        heartbeat_interval: defaults.heartbeat_interval,
        agent_ping_interval,
        agent_ping_misses: defaults.agent_ping_misses,
        agent_timeout: defaults.agent_timeout,
        detection: Default::default(),
        offer_timeout: defaults.offer_timeout,
        allocation_coalesce: defaults.allocation_coalesce,
        allocation_interval,
        preempt_after: setup.preempt_after,
        network: defaults.network,
    };
    let name = setup.allocator.as_deref().unwrap_or(modules::DEFAULT);
    let options = setup.allocator_options.clone().into();
    let allocator = AllocatorSetup::new(name, &options, Vec::new())?.build();
    let registry = Default::default();
    Ok(MasterCore::new(
        config,
        Timestamp::ZERO,
        registry,
        allocator,
    ))
}

/// An operator's requests that set the weights and quotas.
pub(super) fn role_requests(setup: &ReplaySetup) -> Vec<MasterRequest> {
    let mut requests = Vec::new();
    for (role, settings) in &setup.roles {
        requests.push(MasterRequest::SetWeight(allot::SetWeightRequest {
            role: role.to_string(),
            weight: settings.weight,
        }));
        if !settings.guarantees.is_empty() || !settings.limits.is_empty() {
            requests.push(MasterRequest::SetQuota(allot::SetQuotaRequest {
                role: role.to_string(),
                guarantees: settings.guarantees.clone(),
                limits: settings.limits.clone(),
                force: Some(true),
            }));
        }
    }
    requests
}

pub(super) fn queue(setup: &ReplaySetup, rng: &mut Rng) -> QueueCore {
    let settings = QueueSettings {
        role: queue_role(),
        order: setup.order,
        queue_max: u64::MAX,
        ..crate::actors::batch::settings(rng)
    };
    let mut queue = QueueCore::recover(settings, Default::default(), Timestamp::ZERO);
    if !setup.runs_every_timer {
        queue.set_reconcile_interval(RARELY);
    }
    queue
}

pub(super) fn session(rng: &mut Rng) -> Result<Session, SimulationError> {
    let config = Config {
        roles: vec![queue_role()],
        suppressed: true,
        capabilities: [Capability::Gpus, Capability::Revocable].into(),
        ..Config::new("127.0.0.1:5050", "batch")
    };
    Ok(Session::new(&config, rng.u64(..))?)
}

/// The model of an agent, and the attributes that it registers with.
pub(super) fn agent(agent: &ReplayAgent, rng: &mut Rng) -> (AgentModel, Vec<mesos::Attribute>) {
    let cpus = Fixed::from_thousandths(agent.size.cpus_milli);
    let gpus = Fixed::from_thousandths(agent.size.gpus_milli);
    let total = Resources::cpus_mem(cpus, Fixed::units(agent.size.memory_mib))
        .with_scalar(ResourceName::GPUS, gpus);
    let attributes = agent.attributes.iter().map(|(name, text)| {
        let scalar = number(text).filter(|value| Fixed::from_f64(*value).is_ok());
        let kind = scalar.map_or(mesos::value::Type::Text, |_| mesos::value::Type::Scalar);
        mesos::Attribute {
            name: name.clone(),
            r#type: kind.into(),
            scalar: scalar.map(|value| mesos::value::Scalar { value }),
            text: (scalar.is_none()).then(|| mesos::value::Text {
                value: text.clone(),
            }),
            ..Default::default()
        }
    });
    // The name becomes part of the agent's URL.
    let hostname = (agent.name).replace(
        |c: char| !c.is_ascii_alphanumeric() && c != '.' && c != '_',
        "-",
    );
    let model = AgentModel::new(hostname, total, rng.fork(), Timestamp::ZERO);
    (model, attributes.collect())
}
