//! Converts offer requirements and offer operations to and from Mesos' messages.

use std::collections::BTreeMap;

use allotment_proto::mesos::offer::operation;
use allotment_proto::scheduler::attribute_constraint::{self, predicate, selector};
use allotment_proto::scheduler::offer_constraints::{RoleConstraints, role_constraints};
use allotment_proto::{allot, convert, mesos, scheduler};
use allotment_types::{AgentId, Fixed, OfferId, ResourceName, Role, Timestamp};

use crate::api::{InverseOffer, Operation, Unavailability};
use crate::wants::{
    Constraint, Constraints, Demand, OfferRequirements, Pending, Predicate, Selector,
};
use crate::wire::MalformedEvent;

/// Converts the offer constraints. `None` if there are none.
pub(crate) fn constraints(requirements: &OfferRequirements) -> Option<scheduler::OfferConstraints> {
    if requirements.constraints.is_empty() {
        return None;
    }
    let role = |(role, constraints): (&Role, &Constraints)| {
        let group = |group: &Vec<Constraint>| role_constraints::Group {
            attribute_constraints: group.iter().map(constraint).collect(),
        };
        let groups = constraints.groups.iter().map(group).collect();
        (role.as_str().to_owned(), RoleConstraints { groups })
    };
    Some(scheduler::OfferConstraints {
        role_constraints: requirements.constraints.iter().map(role).collect(),
    })
}

fn constraint(constraint: &Constraint) -> scheduler::AttributeConstraint {
    use attribute_constraint::predicate as p;
    use attribute_constraint::selector::PseudoattributeType as Pseudo;
    let selector = match &constraint.selector {
        Selector::Attribute(name) => selector::Selector::AttributeName(name.clone()),
        Selector::Hostname => selector::Selector::PseudoattributeType(Pseudo::Hostname.into()),
        Selector::Region => selector::Selector::PseudoattributeType(Pseudo::Region.into()),
        Selector::Zone => selector::Selector::PseudoattributeType(Pseudo::Zone.into()),
    };
    let predicate = match &constraint.predicate {
        Predicate::Exists => predicate::Predicate::Exists(p::Exists {}),
        Predicate::NotExists => predicate::Predicate::NotExists(p::NotExists {}),
        Predicate::Equals(text) => predicate::Predicate::TextEquals(p::TextEquals {
            value: text.clone(),
        }),
        Predicate::NotEquals(text) => predicate::Predicate::TextNotEquals(p::TextNotEquals {
            value: text.clone(),
        }),
        Predicate::Matches(regex) => predicate::Predicate::TextMatches(p::TextMatches {
            regex: regex.clone(),
        }),
        Predicate::NotMatches(regex) => predicate::Predicate::TextNotMatches(p::TextNotMatches {
            regex: regex.clone(),
        }),
    };
    scheduler::AttributeConstraint {
        selector: attribute_constraint::Selector {
            selector: Some(selector),
        },
        predicate: attribute_constraint::Predicate {
            predicate: Some(predicate),
        },
    }
}

/// Converts the minimum offer sizes.
pub(crate) fn offer_filters(
    requirements: &OfferRequirements,
) -> BTreeMap<String, mesos::OfferFilters> {
    use mesos::offer_filters::{MinAllocatableResources, ResourceQuantities};
    let quantities = |amounts: &BTreeMap<ResourceName, Fixed>| ResourceQuantities {
        quantities: amounts
            .iter()
            .map(|(name, amount)| {
                let value = amount.as_f64();
                (name.as_str().to_owned(), mesos::value::Scalar { value })
            })
            .collect(),
    };
    let filters = |bundles: &Vec<BTreeMap<ResourceName, Fixed>>| mesos::OfferFilters {
        min_allocatable_resources: Some(MinAllocatableResources {
            quantities: bundles.iter().map(quantities).collect(),
        }),
    };
    requirements
        .min_allocatable
        .iter()
        .map(|(role, bundles)| (role.as_str().to_owned(), filters(bundles)))
        .collect()
}

/// Converts a demand. `None` withdraws the current one.
pub(crate) fn request(role: &Role, demand: Option<&Demand>) -> mesos::Request {
    mesos::Request {
        agent_id: None,
        resources: demand.map_or_else(Vec::new, |demand| {
            convert::resources_to_wire(&demand.bundle, None)
        }),
        demand: Some(allot::Demand {
            role: role.as_str().to_owned(),
            count: demand.map(|demand| demand.count),
            hole: demand.map(|demand| demand.hole),
        }),
        pending: None,
    }
}

/// Converts the pending tasks. `None` withdraws the statement.
pub(crate) fn pending(role: &Role, tasks: Option<&[Pending]>) -> Vec<mesos::Request> {
    let request = |resources, count| mesos::Request {
        resources,
        pending: Some(allot::Pending {
            role: role.as_str().to_owned(),
            count,
        }),
        ..mesos::Request::default()
    };
    match tasks {
        None => vec![request(Vec::new(), None)],
        Some([]) => vec![request(Vec::new(), Some(0))],
        Some(tasks) => {
            let tasks = tasks.iter();
            let wire = |tasks: &Pending| convert::resources_to_wire(&tasks.task, None);
            tasks
                .map(|tasks| request(wire(tasks), Some(tasks.count)))
                .collect()
        }
    }
}

/// Converts an operation on offers of `agent`.
pub(crate) fn operation(agent: &AgentId, operation: &Operation) -> mesos::offer::Operation {
    let mut wire = mesos::offer::Operation::default();
    let kind = match operation {
        Operation::Launch(tasks) => {
            let task_infos = tasks.iter().map(|task| super::task(agent, task)).collect();
            wire.launch = Some(operation::Launch { task_infos });
            operation::Type::Launch
        }
        Operation::LaunchGroup { executor, tasks } => {
            let tasks = tasks.iter().map(|task| super::task(agent, task)).collect();
            wire.launch_group = Some(operation::LaunchGroup {
                executor: super::executors::executor(executor),
                task_group: mesos::TaskGroupInfo { tasks },
            });
            operation::Type::LaunchGroup
        }
        Operation::Reserve(resources) => {
            wire.reserve = Some(operation::Reserve {
                source: Vec::new(),
                resources: convert::resources_to_wire(resources, None),
            });
            operation::Type::Reserve
        }
        Operation::Unreserve(resources) => {
            let resources = convert::resources_to_wire(resources, None);
            wire.unreserve = Some(operation::Unreserve { resources });
            operation::Type::Unreserve
        }
        Operation::Create(volumes) => {
            let volumes = convert::resources_to_wire(volumes, None);
            wire.create = Some(operation::Create { volumes });
            operation::Type::Create
        }
        Operation::Destroy(volumes) => {
            let volumes = convert::resources_to_wire(volumes, None);
            wire.destroy = Some(operation::Destroy { volumes });
            operation::Type::Destroy
        }
    };
    wire.set_type(kind);
    wire
}

/// Parses a maintenance window.
pub(crate) fn unavailability(wire: &mesos::Unavailability) -> Unavailability {
    let nanos = |nanos: i64| u64::try_from(nanos).unwrap_or(0);
    Unavailability {
        start: Timestamp::from_nanos(nanos(wire.start.nanoseconds)),
        duration: wire
            .duration
            .as_ref()
            .map(|duration| std::time::Duration::from_nanos(nanos(duration.nanoseconds))),
    }
}

/// Parses an inverse offer.
///
/// # Errors
/// A required field is missing or invalid.
pub(crate) fn inverse_offer(wire: &mesos::InverseOffer) -> Result<InverseOffer, MalformedEvent> {
    let id =
        OfferId::try_from(&wire.id).map_err(|e| MalformedEvent::InverseOfferId(e.to_string()))?;
    let agent = wire.agent_id.as_ref();
    let agent = agent.ok_or_else(|| MalformedEvent::InverseOfferWithoutAgent { id: id.clone() })?;
    Ok(InverseOffer {
        agent: AgentId::try_from(agent).map_err(|e| MalformedEvent::InverseOffer {
            id: id.clone(),
            problem: e.to_string(),
        })?,
        unavailability: unavailability(&wire.unavailability),
        id,
    })
}
