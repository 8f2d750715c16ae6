//! The JSON of Mesos' older endpoints such as `/state`, as far as masters and agents share it.
//!
//! It is not the JSON of the protobuf messages: ids are strings, agents are "slaves", and resources
//! are sums by name.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::{Fixed, Lot, Ranges, ResourceValue, Resources, Role};

use super::Object;
use crate::{convert, mesos};

/// The resources that are listed even if their amount is zero.
const STANDARD: [&str; 4] = ["cpus", "disk", "gpus", "mem"];

enum LegacyResourceSum<'a> {
    Scalar(Fixed),
    Ranges(Ranges),
    Set(BTreeSet<&'a str>),
}

/// Writes the members of `{"cpus": 2.0, "ports": "[31000-31005]"}`. Revocable resources have the
/// suffix `_revocable`.
pub fn resources(object: &mut Object<'_>, resources: &Resources) {
    sums(object, resources, |_| true);
}

/// Like [`resources`], for the unreserved part.
pub fn unreserved(object: &mut Object<'_>, resources: &Resources) {
    sums(object, resources, |lot| lot.reserved_for().is_none());
}

/// Writes one member for each role that has reservations, with their sums.
pub fn reserved(object: &mut Object<'_>, resources: &Resources) {
    for role in reserving_roles(resources) {
        let is_own = |lot: &Lot| lot.reserved_for() == Some(role);
        object.object(role.as_str(), |object| sums(object, resources, is_own));
    }
}

/// Writes one member for each role that has reservations, with their `Resource` messages.
pub fn reserved_full(object: &mut Object<'_>, resources: &Resources) {
    for role in reserving_roles(resources) {
        let role_resources = resources.filter(|_, lot| lot.reserved_for() == Some(role));
        object.messages(role.as_str(), &in_both_forms(&role_resources, None));
    }
}

/// Resources as all operator APIs list them: with the stack of reservations, and also with `role`
/// and `reservation` if those can express it.
pub fn in_both_forms(resources: &Resources, allocated_to: Option<&str>) -> Vec<mesos::Resource> {
    let mut listed = convert::resources_to_wire(resources, allocated_to);
    for resource in &mut listed {
        match resource.reservations.as_slice() {
            [] => resource.role = Some("*".to_owned()),
            [only] => {
                resource.role.clone_from(&only.role);
                if only.r#type() == mesos::resource::reservation_info::Type::Dynamic {
                    resource.reservation = Some(Box::new(mesos::resource::ReservationInfo {
                        r#type: None,
                        role: None,
                        ..only.clone()
                    }));
                }
            }
            [_, _, ..] => {}
        }
    }
    listed
}

fn reserving_roles(resources: &Resources) -> BTreeSet<&Role> {
    let lots = resources.iter().map(|(_, lot, _)| lot);
    lots.filter_map(Lot::reserved_for).collect()
}

fn sums(object: &mut Object<'_>, resources: &Resources, includes: impl Fn(&Lot) -> bool) {
    let mut standard = [Fixed::ZERO; STANDARD.len()];
    let mut others: BTreeMap<(&str, bool), LegacyResourceSum<'_>> = BTreeMap::new();
    for (name, lot, value) in resources.iter().filter(|(_, lot, _)| includes(lot)) {
        let key = (name.as_str(), lot.is_revocable());
        let at = STANDARD.iter().position(|known| key == (*known, false));
        if let (Some(at), ResourceValue::Scalar(amount)) = (at, value) {
            standard[at] = standard[at].saturating_add(*amount);
            continue;
        }
        let sum = match (others.remove(&key), value) {
            (Some(LegacyResourceSum::Scalar(sum)), ResourceValue::Scalar(more)) => {
                LegacyResourceSum::Scalar(sum.saturating_add(*more))
            }
            (Some(LegacyResourceSum::Ranges(sum)), ResourceValue::Ranges(more)) => {
                LegacyResourceSum::Ranges(sum.union(more))
            }
            (Some(LegacyResourceSum::Set(mut sum)), ResourceValue::Set(more)) => {
                sum.extend(more.iter().map(String::as_str));
                LegacyResourceSum::Set(sum)
            }
            (_, ResourceValue::Scalar(amount)) => LegacyResourceSum::Scalar(*amount),
            (_, ResourceValue::Ranges(ranges)) => LegacyResourceSum::Ranges(ranges.clone()),
            (_, ResourceValue::Set(items)) => {
                LegacyResourceSum::Set(items.iter().map(String::as_str).collect())
            }
        };
        others.insert(key, sum);
    }
    for (name, amount) in STANDARD.iter().zip(standard) {
        object.field(name, amount.as_f64());
    }
    for ((name, is_revocable), sum) in others {
        let name = format!("{name}{}", if is_revocable { "_revocable" } else { "" });
        match sum {
            LegacyResourceSum::Scalar(amount) => object.field(&name, amount.as_f64()),
            LegacyResourceSum::Ranges(ranges) => object.field(&name, ranges_text(ranges.iter())),
            LegacyResourceSum::Set(items) => object.field(&name, set_text(items.into_iter())),
        };
    }
}

/// `[31000-31005, 31010-31010]`.
pub fn ranges_text(ranges: impl Iterator<Item = (u64, u64)>) -> String {
    let ranges: Vec<String> = ranges.map(|(from, to)| format!("{from}-{to}")).collect();
    format!("[{}]", ranges.join(", "))
}

fn set_text<'a>(items: impl Iterator<Item = &'a str>) -> String {
    format!("{{{}}}", items.collect::<Vec<_>>().join(", "))
}

/// Writes the members of `{"rack": "a", "level": 2.0}`.
pub fn attributes(object: &mut Object<'_>, attributes: &[mesos::Attribute]) {
    for attribute in attributes {
        let name = &attribute.name;
        if let Some(scalar) = &attribute.scalar {
            object.field(name, scalar.value);
        } else if let Some(text) = &attribute.text {
            object.field(name, &text.value);
        } else if let Some(ranges) = &attribute.ranges {
            object.field(
                name,
                ranges_text(ranges.range.iter().map(|r| (r.begin, r.end))),
            );
        } else if let Some(set) = &attribute.set {
            object.field(name, set_text(set.item.iter().map(String::as_str)));
        }
    }
}

/// Writes the member `labels`, if there are any.
pub fn labels(object: &mut Object<'_>, labels: Option<&mesos::Labels>) {
    if let Some(labels) = labels {
        object.objects("labels", &labels.labels, |object, label| {
            object.field("key", &label.key);
            object.optional("value", label.value.as_ref());
        });
    }
}

/// Writes the members of a task. `held` is used instead of `task.resources`.
pub fn task(object: &mut Object<'_>, task: &mesos::Task, held: &Resources, role: &str) {
    let executor = task.executor_id.as_ref().map_or("", |id| &id.value);
    object
        .field("id", &task.task_id.value)
        .field("name", &task.name)
        .field("framework_id", &task.framework_id.value)
        .field("executor_id", executor)
        .field("slave_id", &task.agent_id.value)
        .field("state", task.state().as_str_name())
        .object("resources", |object| resources(object, held))
        .field("role", role)
        .objects("statuses", &task.statuses, status)
        .optional("user", task.user.as_ref())
        .message("discovery", task.discovery.as_deref())
        .message("container", task.container.as_deref())
        .message("health_check", task.health_check.as_deref());
    labels(object, task.labels.as_ref());
    if !task.limits.is_empty() {
        object.object("limits", |object| {
            for (name, limit) in &task.limits {
                object.field(name, limit.value);
            }
        });
    }
}

fn status(object: &mut Object<'_>, status: &mesos::TaskStatus) {
    object
        .field("state", status.state().as_str_name())
        .field("timestamp", status.timestamp())
        .message("container_status", status.container_status.as_ref())
        .optional("healthy", status.healthy);
    labels(object, status.labels.as_ref());
}

/// Writes the members of an executor, as the master lists it. Pass it through
/// [`crate::details::executor`] first.
pub fn executor(object: &mut Object<'_>, info: &mesos::ExecutorInfo, held: &Resources, role: &str) {
    let framework = info.framework_id.as_ref().map_or("", |id| &id.value);
    object
        .field("executor_id", &info.executor_id.value)
        .field("name", info.name())
        .field("framework_id", framework)
        .object("resources", |object| resources(object, held))
        .field("role", role)
        .optional("type", info.r#type.map(|_| info.r#type().as_str_name()))
        .message("discovery", info.discovery.as_deref());
    labels(object, info.labels.as_ref());
    object.object("command", |object| {
        let Some(command) = &info.command else {
            return;
        };
        object
            .optional("shell", command.shell)
            .optional("value", command.value.as_ref())
            .values("argv", &command.arguments)
            .message("environment", command.environment.as_ref())
            .messages("uris", &command.uris);
    });
}

/// Writes the members that describe a framework on both masters and agents.
pub fn framework(object: &mut Object<'_>, info: &mesos::FrameworkInfo) {
    let is_multi_role = |capability: &mesos::framework_info::Capability| {
        capability.r#type() == mesos::framework_info::capability::Type::MultiRole
    };
    object
        .field("id", info.id.as_ref().map_or("", |id| &id.value))
        .field("name", &info.name)
        .field("user", &info.user)
        .field("failover_timeout", info.failover_timeout())
        .field("checkpoint", info.checkpoint())
        .field("hostname", info.hostname())
        .optional("principal", info.principal.as_ref());
    if info.capabilities.iter().any(is_multi_role) {
        object.values("roles", &info.roles);
    } else {
        object.field("role", info.role());
    }
}
