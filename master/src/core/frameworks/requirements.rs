//! Parses a framework's offer requirements from the wire: offer constraints, minimum offer sizes
//! and demands.

use std::collections::{BTreeMap, BTreeSet};

use allotment_allocator::constraint::{Constraint, PatternError, Predicate, Selector, pattern};
use allotment_allocator::{Amounts, Constraints, Demand, MinAllocatable, PendingTasks};
use allotment_proto::convert::{self, ResourceError};
use allotment_proto::scheduler::attribute_constraint::{self as wire, predicate, selector};
use allotment_proto::{mesos, scheduler};
use allotment_types::resources::AmountError;
use allotment_types::role::RoleError;
use allotment_types::{Fixed, ResourceName, Role};

use super::super::text::truncated;

/// The maximum number of constraints of one framework across its roles. It allows a few for each of
/// a thousand apps, and at 64 KiB per compiled pattern still fits in memory.
const CONSTRAINTS_MAX: usize = 4096;
/// The longest text or pattern in a constraint, in bytes.
const TEXT_MAX: usize = 4096;
/// The maximum number of alternatives, and of resource names, in the minimum offer sizes of one
/// role.
const QUANTITIES_MAX: usize = 100;

/// The maximum number of pending task sizes that a framework may report for one role.
const PENDING_MAX: usize = 100;

/// Why a framework's offer requirements are invalid.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(in super::super) enum OfferRequirementError {
    #[error(transparent)]
    Role(#[from] RoleError),
    #[error("{field} refer to role {role}, which is not among the framework's roles; add the role")]
    RoleNotSubscribed { field: &'static str, role: Role },
    #[error(
        "the offer constraints of role {0} have no group, or a group without constraints; omit \
         the role to accept every agent"
    )]
    Empty(Role),
    #[error("a constraint of role {role} {problem}")]
    Constraint { role: Role, problem: &'static str },
    #[error("in role {role}: {source}")]
    Pattern { role: Role, source: PatternError },
    #[error("there are {0} offer constraints; the limit is {CONSTRAINTS_MAX}")]
    TooMany(usize),
    #[error("invalid resource {name:?} in the minimum offer sizes of role {role}: {source}")]
    Quantity {
        role: Role,
        name: String,
        source: AmountError,
    },
    #[error(
        "the minimum offer sizes of role {0} list more than {QUANTITIES_MAX} quantities or \
         names; list fewer"
    )]
    TooManyQuantities(Role),
    #[error("invalid demand: {0}")]
    Demand(#[from] ResourceError),
    #[error("the demand of role {0} requests no resources; specify the smallest useful bundle")]
    EmptyDemand(Role),
    #[error("pending tasks in role {role}: {source}")]
    Pending { role: Role, source: ResourceError },
    #[error(
        "role {0} has more than {PENDING_MAX} pending task sizes; report only the most important \
         ones"
    )]
    TooManyPending(Role),
}

fn subscribed_role(
    roles: &BTreeSet<Role>,
    name: &str,
    field: &'static str,
) -> Result<Role, OfferRequirementError> {
    let role = Role::parse(name)?;
    if roles.contains(&role) {
        Ok(role)
    } else {
        Err(OfferRequirementError::RoleNotSubscribed { field, role })
    }
}

/// Reads `FrameworkInfo.offer_filters`.
pub(in super::super) fn min_allocatable(
    roles: &BTreeSet<Role>,
    filters: &BTreeMap<String, mesos::OfferFilters>,
) -> Result<BTreeMap<Role, MinAllocatable>, OfferRequirementError> {
    let mut parsed = BTreeMap::new();
    for (name, filters) in filters {
        let role = subscribed_role(roles, name, "the offer filters")?;
        let Some(min) = &filters.min_allocatable_resources else {
            continue;
        };
        let exceeds_limit = |n: usize| n > QUANTITIES_MAX;
        if exceeds_limit(min.quantities.len())
            || min
                .quantities
                .iter()
                .any(|q| exceeds_limit(q.quantities.len()))
        {
            return Err(OfferRequirementError::TooManyQuantities(role));
        }
        let mut bundles = MinAllocatable::new();
        for quantities in &min.quantities {
            let mut amounts = Amounts::new();
            for (name, scalar) in &quantities.quantities {
                let amount = Fixed::from_f64(scalar.value).map_err(|source| {
                    let (role, name) = (role.clone(), truncated(name));
                    OfferRequirementError::Quantity { role, name, source }
                })?;
                amounts.insert(ResourceName::from(name.as_str()), amount);
            }
            bundles.push(amounts);
        }
        parsed.insert(role, bundles);
    }
    Ok(parsed)
}

/// Reads `offer_constraints` of SUBSCRIBE and UPDATE_FRAMEWORK.
pub(super) fn constraints(
    roles: &BTreeSet<Role>,
    wire: Option<&scheduler::OfferConstraints>,
) -> Result<BTreeMap<Role, Constraints>, OfferRequirementError> {
    let Some(wire) = wire else {
        return Ok(BTreeMap::new());
    };
    let groups = wire.role_constraints.values().flat_map(|r| &r.groups);
    let n: usize = groups.map(|g| g.attribute_constraints.len()).sum();
    if n > CONSTRAINTS_MAX {
        return Err(OfferRequirementError::TooMany(n));
    }
    let mut parsed = BTreeMap::new();
    for (name, role_constraints) in &wire.role_constraints {
        let role = subscribed_role(roles, name, "the offer constraints")?;
        let empty = |g: &scheduler::offer_constraints::role_constraints::Group| {
            g.attribute_constraints.is_empty()
        };
        if role_constraints.groups.is_empty() || role_constraints.groups.iter().any(empty) {
            return Err(OfferRequirementError::Empty(role));
        }
        let groups = role_constraints.groups.iter().map(|group| {
            let constraints = group.attribute_constraints.iter();
            constraints.map(|c| constraint(&role, c)).collect()
        });
        let groups: Result<Vec<Vec<Constraint>>, OfferRequirementError> = groups.collect();
        parsed.insert(role.clone(), Constraints { groups: groups? });
    }
    Ok(parsed)
}

fn constraint(
    role: &Role,
    wire: &scheduler::AttributeConstraint,
) -> Result<Constraint, OfferRequirementError> {
    let invalid = |problem| OfferRequirementError::Constraint {
        role: role.clone(),
        problem,
    };
    let selector = match &wire.selector.selector {
        Some(selector::Selector::AttributeName(name)) if name.len() <= TEXT_MAX => {
            Selector::Attribute(name.clone())
        }
        Some(selector::Selector::AttributeName(_)) => {
            return Err(invalid("has an attribute name longer than 4096 bytes"));
        }
        Some(selector::Selector::PseudoattributeType(kind)) => {
            match pseudo_attribute_selector(*kind) {
                Some(selector) => selector,
                None => return Err(invalid("selects an unknown pseudo attribute")),
            }
        }
        None => return Err(invalid("has no selector; specify an attribute")),
    };
    let bounded = |text: &String| {
        if text.len() > TEXT_MAX {
            return Err(invalid("has a text value longer than 4096 bytes"));
        }
        Ok(text.clone())
    };
    let compiled = |regex: &String| {
        pattern(&bounded(regex)?).map_err(|source| OfferRequirementError::Pattern {
            role: role.clone(),
            source,
        })
    };
    use predicate::Predicate as WirePredicate;
    let predicate = match &wire.predicate.predicate {
        Some(WirePredicate::Exists(_)) => Predicate::Exists,
        Some(WirePredicate::NotExists(_)) => Predicate::NotExists,
        Some(WirePredicate::TextEquals(text)) => Predicate::Equals(bounded(&text.value)?),
        Some(WirePredicate::TextNotEquals(text)) => Predicate::NotEquals(bounded(&text.value)?),
        Some(WirePredicate::TextMatches(text)) => Predicate::Matches(compiled(&text.regex)?),
        Some(WirePredicate::TextNotMatches(text)) => Predicate::NotMatches(compiled(&text.regex)?),
        None => return Err(invalid("has a missing or unsupported predicate")),
    };
    Ok(Constraint {
        selector,
        predicate,
    })
}

fn pseudo_attribute_selector(kind: i32) -> Option<Selector> {
    match wire::selector::PseudoattributeType::try_from(kind).ok()? {
        wire::selector::PseudoattributeType::Hostname => Some(Selector::Hostname),
        wire::selector::PseudoattributeType::Region => Some(Selector::Region),
        wire::selector::PseudoattributeType::Zone => Some(Selector::Zone),
        wire::selector::PseudoattributeType::Unknown => None,
    }
}

/// Parses the demand in a REQUEST and returns it with its role. `None` withdraws the role's demand.
pub(in super::super) fn demand(
    roles: &BTreeSet<Role>,
    request: &mesos::Request,
    demand: &allotment_proto::allot::Demand,
) -> Result<(Role, Option<Demand>), OfferRequirementError> {
    let role = subscribed_role(roles, &demand.role, "the demands")?;
    let Some(count) = demand.count else {
        return Ok((role, None));
    };
    let bundle = convert::amounts_from_wire(&request.resources)?;
    if bundle.is_empty() && count > 0 {
        return Err(OfferRequirementError::EmptyDemand(role));
    }
    let accumulates = demand.hole();
    Ok((
        role,
        Some(Demand {
            bundle,
            count,
            hole: accumulates,
        }),
    ))
}

/// Parses the pending tasks of each role. `None` means that the framework has stopped reporting
/// them for that role.
pub(in super::super) fn pending(
    roles: &BTreeSet<Role>,
    requests: &[mesos::Request],
) -> Result<BTreeMap<Role, Option<Vec<PendingTasks>>>, OfferRequirementError> {
    let mut by_role: BTreeMap<Role, Option<Vec<PendingTasks>>> = BTreeMap::new();
    for request in requests {
        let Some(pending) = &request.pending else {
            continue;
        };
        let role = subscribed_role(roles, &pending.role, "the pending tasks")?;
        let tasks = by_role.entry(role.clone()).or_default();
        let Some(count) = pending.count else {
            continue;
        };
        let bundle = convert::amounts_from_wire(&request.resources);
        let bundle = bundle.map_err(|source| OfferRequirementError::Pending {
            role: role.clone(),
            source,
        })?;
        let tasks = tasks.get_or_insert_default();
        if tasks.len() == PENDING_MAX {
            return Err(OfferRequirementError::TooManyPending(role));
        }
        tasks.push(PendingTasks { bundle, count });
    }
    Ok(by_role)
}
