//! The state as messages of the v1 operator API.
//!
//! Lists of tasks and agents are encoded one entry at a time. As structs, 100,000 tasks would take ten
//! times the memory of their encoding.

use std::collections::BTreeMap;

use allotment_client::mesos::Codec;
use allotment_proto::allot::{RoleView, ScalarView};
use allotment_proto::convert::{resources_to_wire, time_to_wire};
use allotment_proto::json::legacy::in_both_forms;
use allotment_proto::master::response::{self, get_agents, get_executors, get_frameworks};
use allotment_proto::mesos::agent_info::{Capability, capability};
use allotment_proto::mesos::{quota, resource, value};
use allotment_proto::{MESOS_VERSION, json, mesos};
use prost::encoding::{WireType, encode_key, encode_varint, message};
use prost::{Message, Name};

use crate::internal::core::state::{
    LeaderConnectionState, MasterAgentRow, MasterFrameworkRow, MasterStatePage, MasterTaskRow,
    OfferRow, TaskList,
};

/// The capabilities of every agent. There are no resource providers.
pub(super) const AGENT_CAPABILITIES: [capability::Type; 7] = [
    capability::Type::MultiRole,
    capability::Type::HierarchicalRole,
    capability::Type::ReservationRefinement,
    capability::Type::ResizeVolume,
    capability::Type::AgentOperationFeedback,
    capability::Type::AgentDraining,
    capability::Type::TaskResourceLimits,
];

/// Appends an encoded message as the field `number`.
pub(super) fn embed(number: u32, encoded: &[u8], out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(encoded.len() as u64, out);
    out.extend_from_slice(encoded);
}

/// Encodes `head` with one more field, whose number must be higher than those that `head` has.
pub(super) fn encode_with<M: Message + Name>(
    codec: Codec,
    head: &M,
    number: u32,
    field: Vec<u8>,
) -> Vec<u8> {
    let mut encoded = head.encode_to_vec();
    embed(number, &field, &mut encoded);
    drop(field);
    if codec == Codec::Protobuf {
        return encoded;
    }
    let mut text = Vec::with_capacity(3 * encoded.len());
    json::transcode_into::<M>(&encoded, &mut text);
    text
}

/// An encoded `Response.GetState`.
pub(super) fn get_state(state: &MasterStatePage) -> Vec<u8> {
    let mut out = Vec::new();
    embed(1, &get_tasks(state), &mut out);
    embed(2, &get_executors(state), &mut out);
    embed(3, &get_frameworks(state), &mut out);
    embed(4, &get_agents(state), &mut out);
    out
}

/// An encoded `Response.GetTasks`.
pub(super) fn get_tasks(state: &MasterStatePage) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, list) in [
        (2, TaskList::Active),
        (3, TaskList::Completed),
        (5, TaskList::Unreachable),
    ] {
        for row in state.tasks.iter().filter(|row| row.list == list) {
            message::encode(number, &task(row), &mut out);
        }
    }
    out
}

/// An encoded `Response.GetExecutors`.
pub(super) fn get_executors(state: &MasterStatePage) -> Vec<u8> {
    let executors = state.executors.iter().map(|row| get_executors::Executor {
        executor_info: mesos::ExecutorInfo {
            resources: in_both_forms(&row.resources, Some(row.role.as_str())),
            ..row.info.clone()
        },
        agent_id: (&row.agent).into(),
    });
    let executors = executors.collect();
    response::GetExecutors { executors }.encode_to_vec()
}

/// An encoded `Response.GetFrameworks`.
pub(super) fn get_frameworks(state: &MasterStatePage) -> Vec<u8> {
    let offers = grouped(&state.offers, |offer| offer.framework.as_str());
    let inverse = grouped(&state.inverse_offers, |offer| {
        offer.framework_id.value.as_str()
    });
    let mut out = Vec::new();
    for (number, is_completed) in [(1, false), (2, true)] {
        for row in state
            .frameworks
            .iter()
            .filter(|f| (f.link == LeaderConnectionState::Ended) == is_completed)
        {
            let mut listed = framework(row);
            listed.offers = items_of(&offers, row.id.as_str()).map(offer).collect();
            listed.inverse_offers = items_of(&inverse, row.id.as_str()).cloned().collect();
            listed.offer_constraints.clone_from(&row.offer_constraints);
            for (role, used, offered) in &row.held {
                listed
                    .allocated_resources
                    .extend(in_both_forms(used, Some(role.as_str())));
                listed
                    .offered_resources
                    .extend(in_both_forms(offered, Some(role.as_str())));
            }
            message::encode(number, &listed, &mut out);
        }
    }
    out
}

/// An encoded `Response.GetAgents`.
pub(super) fn get_agents(state: &MasterStatePage) -> Vec<u8> {
    let mut out = Vec::new();
    for row in state.agents.iter().filter(|row| is_registered(row)) {
        message::encode(1, &agent(row), &mut out);
    }
    for row in state
        .agents
        .iter()
        .filter(|row| row.link == LeaderConnectionState::Recovered)
    {
        message::encode(2, &agent_info(row), &mut out);
    }
    out
}

/// Items grouped by a key.
pub(super) type ItemsByKey<'a, T> = BTreeMap<&'a str, Vec<&'a T>>;

pub(super) fn grouped<'a, T>(items: &'a [T], key: impl Fn(&'a T) -> &'a str) -> ItemsByKey<'a, T> {
    let mut groups = ItemsByKey::new();
    for item in items {
        groups.entry(key(item)).or_default().push(item);
    }
    groups
}

/// The items of one group.
pub(super) fn items_of<'a, T>(
    groups: &'a ItemsByKey<'a, T>,
    key: &str,
) -> impl Iterator<Item = &'a T> + use<'a, T> {
    groups.get(key).into_iter().flatten().copied()
}

pub(super) fn task(row: &MasterTaskRow) -> mesos::Task {
    mesos::Task {
        resources: in_both_forms(&row.resources, Some(row.role.as_str())),
        ..row.to_task()
    }
}

fn offer(row: &OfferRow) -> mesos::Offer {
    mesos::Offer {
        id: mesos::OfferId {
            value: row.id.clone(),
        },
        framework_id: (&row.framework).into(),
        agent_id: (&row.agent).into(),
        hostname: row.hostname.to_string(),
        resources: in_both_forms(&row.resources, Some(row.role.as_str())),
        allocation_info: Some(resource::AllocationInfo {
            role: Some(row.role.to_string()),
        }),
        ..Default::default()
    }
}

/// A framework as events describe it, without offers and resources.
pub(super) fn framework(row: &MasterFrameworkRow) -> get_frameworks::Framework {
    let is_connected = row.link == LeaderConnectionState::Connected;
    let is_reregistered = is_connected && row.subscribed_at != Some(row.since);
    get_frameworks::Framework {
        framework_info: row.info.clone(),
        active: is_connected,
        connected: is_connected,
        recovered: row.link == LeaderConnectionState::Recovered,
        registered_time: row.subscribed_at.map(time_to_wire),
        reregistered_time: is_reregistered.then(|| time_to_wire(row.since)),
        unregistered_time: (row.link == LeaderConnectionState::Ended)
            .then(|| time_to_wire(row.since)),
        ..Default::default()
    }
}

/// Whether Mesos lists an agent among its agents.
pub(super) fn is_registered(row: &MasterAgentRow) -> bool {
    matches!(
        row.link,
        LeaderConnectionState::Connected | LeaderConnectionState::Disconnected
    )
}

pub(super) fn is_active(row: &MasterAgentRow) -> bool {
    row.link == LeaderConnectionState::Connected && !row.is_deactivated
}

/// The agent's libprocess pid, from which Mesos' tools read its address.
pub(super) fn pid(row: &MasterAgentRow) -> String {
    let address = row.url.trim_start_matches("http://").trim_end_matches('/');
    format!("slave(1)@{address}")
}

fn agent_info(row: &MasterAgentRow) -> mesos::AgentInfo {
    mesos::AgentInfo {
        resources: resources_to_wire(&row.total.without_revocable_cpus().declared(), None),
        ..row.info.clone()
    }
}

pub(super) fn agent(row: &MasterAgentRow) -> get_agents::Agent {
    let capability = |kind: capability::Type| Capability {
        r#type: Some(kind.into()),
    };
    get_agents::Agent {
        agent_info: agent_info(row),
        active: is_active(row),
        deactivated: Some(row.is_deactivated),
        version: MESOS_VERSION.to_owned(),
        pid: Some(pid(row)),
        registered_time: Some(time_to_wire(row.registered_at)),
        reregistered_time: row.reregistered_at.map(time_to_wire),
        total_resources: in_both_forms(&row.total, None),
        allocated_resources: in_both_forms(&row.used, None),
        offered_resources: in_both_forms(&row.offered, None),
        capabilities: AGENT_CAPABILITIES.map(capability).into(),
        drain_info: row.drain,
        estimated_drain_start_time: row.draining_since.map(time_to_wire),
    }
}

/// Sums the amounts by resource name.
pub(super) fn amounts<'a>(
    views: impl IntoIterator<Item = &'a ScalarView>,
) -> BTreeMap<String, value::Scalar> {
    let mut sums: BTreeMap<String, value::Scalar> = BTreeMap::new();
    for view in views {
        let sum = &mut sums.entry(view.name.clone()).or_default().value;
        // Amounts have three decimals.
        *sum = ((*sum + view.value) * 1e3).round() / 1e3;
    }
    sums
}

fn scalars(amounts: BTreeMap<String, value::Scalar>) -> Vec<mesos::Resource> {
    let resource = |(name, amount)| mesos::Resource {
        name,
        r#type: value::Type::Scalar.into(),
        scalar: Some(amount),
        role: Some("*".to_owned()),
        ..Default::default()
    };
    amounts.into_iter().map(resource).collect()
}

pub(super) fn role(view: &RoleView) -> mesos::Role {
    let id = |id: &String| mesos::FrameworkId { value: id.clone() };
    mesos::Role {
        name: view.name.clone(),
        weight: view.weight,
        frameworks: view.frameworks.iter().map(id).collect(),
        resources: scalars(amounts(
            view.allocated.scalars.iter().chain(&view.offered.scalars),
        )),
    }
}

/// The weights that are not the default.
pub(super) fn weights(roles: &[RoleView]) -> Vec<mesos::WeightInfo> {
    let weighted = roles.iter().filter(|role| role.weight != 1.0);
    let info = |role: &RoleView| mesos::WeightInfo {
        weight: role.weight,
        role: Some(role.name.clone()),
    };
    weighted.map(info).collect()
}

pub(super) fn has_quota(role: &RoleView) -> bool {
    !role.guarantees.is_empty() || !role.limits.is_empty()
}

/// An encoded `Response.GetQuota`. Prost would omit an amount of zero, such as a limit of no GPUs,
/// and then other libraries miss a required field.
pub(super) fn get_quota(roles: &[RoleView]) -> Vec<u8> {
    let mut status = quota_status(roles);
    let configs = std::mem::take(&mut status.configs);
    let mut status = status.encode_to_vec();
    for config in configs {
        let mut encoded = Vec::new();
        embed(1, config.role.as_bytes(), &mut encoded);
        for (number, amounts) in [(2, config.guarantees), (3, config.limits)] {
            for (name, amount) in amounts {
                let mut entry = Vec::new();
                embed(1, name.as_bytes(), &mut entry);
                message::encode(2, &amount, &mut entry);
                embed(number, &entry, &mut encoded);
            }
        }
        embed(2, &encoded, &mut status);
    }
    let mut out = Vec::new();
    embed(1, &status, &mut out);
    out
}

pub(super) fn quota_status(roles: &[RoleView]) -> quota::QuotaStatus {
    let mut status = quota::QuotaStatus::default();
    for role in roles.iter().filter(|role| has_quota(role)) {
        status.infos.push(quota::QuotaInfo {
            role: Some(role.name.clone()),
            principal: None,
            guarantee: scalars(amounts(&role.guarantees)),
        });
        status.configs.push(quota::QuotaConfig {
            role: role.name.clone(),
            guarantees: amounts(&role.guarantees),
            limits: amounts(&role.limits),
        });
    }
    status
}
