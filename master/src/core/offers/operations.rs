//! Validates operations on reservations and volumes, and derives their resource conversions.
//!
//! The rules follow Mesos' `validation.cpp`. `frameworks/accept.rs` and `operator/reserve.rs` apply
//! the conversions to the master's state.
//!
//! A *lot* is the reservations, disk and flags that distinguish resources of one name. A
//! *conversion* moves amounts from some lots to others.

mod resize;

use allotment_proto::convert::{self, ResourceError};
use allotment_proto::mesos::offer::{Operation, operation};
use allotment_types::resources::{Reservation, ReservationKind};
use allotment_types::{Lot, ResourceValue, Resources, Role, Shortfall};
use prost::Message;

/// The maximum size of an operation. Its result is stored in the registry and included in every
/// offer.
const OPERATION_LEN_MAX: usize = 1024 * 1024;

/// A change of resources that preserves their amounts.
#[derive(Debug, Clone, PartialEq)]
pub(in super::super) struct Conversion {
    pub(in super::super) from: Resources,
    pub(in super::super) to: Resources,
}

/// The framework or operator that requests an operation.
#[derive(Debug, Clone, Copy)]
pub(in super::super) struct OperationRequester<'a> {
    /// The role that the resources are allocated to; `None`: an operator.
    pub(in super::super) role: Option<&'a Role>,
    pub(in super::super) principal: Option<&'a str>,
    /// Whether it has the `RESERVATION_REFINEMENT` capability.
    pub(in super::super) can_refine: bool,
    /// Whether it has the `SHARED_RESOURCES` capability.
    pub(in super::super) can_share: bool,
}

impl OperationRequester<'_> {
    /// The cluster operator.
    pub(in super::super) const OPERATOR: Self = Self {
        role: None,
        principal: None,
        can_refine: true,
        can_share: true,
    };
}

/// Why an operation cannot be applied.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(in super::super) enum OperationFault {
    #[error(transparent)]
    Resources(#[from] ResourceError),
    #[error(
        "it has {0} bytes, and the limit is {OPERATION_LEN_MAX}; use shorter labels, or several \
         operations"
    )]
    TooLong(usize),
    #[error("it has no resources; specify at least one")]
    NoResources,
    #[error("its group has no tasks; specify at least one")]
    EmptyGroup,
    #[error("it has no body; set `{0}`")]
    NoBody(&'static str),
    #[error("{name}{lot} is not dynamically reserved; {hint}")]
    NotDynamic {
        name: String,
        lot: Lot,
        hint: &'static str,
    },
    #[error(
        "{resource} would be reserved for role {wanted}, but it is offered to role {offered}; \
         reserve for that role or one below it"
    )]
    ForeignRole {
        resource: String,
        wanted: Role,
        offered: Role,
    },
    #[error("{0} has a refined reservation, which requires the RESERVATION_REFINEMENT capability")]
    Refinement(String),
    #[error(
        "{resource} specifies principal {named:?}, but the framework's is {framework_principal:?}; use the \
         framework's principal"
    )]
    Principal {
        resource: String,
        named: Option<String>,
        framework_principal: String,
    },
    #[error("{0} is a persistent volume; destroy it first")]
    Volume(String),
    #[error("{0} is revocable; revocable resources cannot be reserved")]
    Revocable(String),
    #[error("{0} is not a persistent volume; set `disk.persistence` and `disk.volume`")]
    NoVolume(String),
    #[error("volume {0} does not exist on this agent; specify it exactly as offered")]
    Unknown(String),
    #[error("volume {id} already exists for role {role} on this agent; choose another id")]
    Exists { id: String, role: Role },
    #[error("volume {0} is shared, which requires the SHARED_RESOURCES capability")]
    Shared(String),
    #[error("volume {0} is read-only; create it writable and mount it read-only where needed")]
    ReadOnly(String),
    #[error("volume {0} uses part of a disk that cannot be split; use the whole disk")]
    PartOfDisk(String),
    #[error(transparent)]
    Partial(#[from] PartialDiskError),
    #[error(transparent)]
    Resize(#[from] resize::ResizeFault),
    #[error("the source and the result differ in more than their reservations")]
    SourceMismatch,
    #[error("insufficient resources: {0}")]
    Insufficient(String),
    #[error("volume {0} is used by a task; stop the task first")]
    InUse(String),
    #[error("{0}")]
    Allocator(String),
}

/// A volume or MOUNT disk was specified with a size other than its actual one.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error(
    "disk{lot} has {size} MiB and cannot be split, but {named} MiB are specified; specify it \
     exactly as offered"
)]
pub(in super::super) struct PartialDiskError {
    lot: Lot,
    size: ResourceValue,
    named: ResourceValue,
}

/// Checks that volumes and MOUNT disks have the size that they have in an agent's `total`.
pub(in super::super) fn check_whole_disks(
    named: &Resources,
    total: &Resources,
) -> Result<(), PartialDiskError> {
    for (name, lot, named) in named.iter().filter(|(_, lot, _)| lot.is_unchoppable()) {
        if let Some(size) = total.get(name, lot).filter(|size| *size != named) {
            return Err(PartialDiskError {
                lot: lot.clone(),
                size: size.clone(),
                named: named.clone(),
            });
        }
    }
    Ok(())
}

/// Rejects a resize on an agent that would mistake it for a new volume and delete the data.
pub(in super::super) fn check_agent(
    operation: &Operation,
    can_resize: bool,
) -> Result<(), OperationFault> {
    match operation.r#type() {
        operation::Type::GrowVolume | operation::Type::ShrinkVolume if !can_resize => {
            Err(resize::ResizeFault::OldAgent.into())
        }
        _ => Ok(()),
    }
}

impl OperationFault {
    pub(in super::super) fn insufficient(shortfalls: &[Shortfall]) -> Self {
        let lacking: Vec<String> = shortfalls.iter().map(Shortfall::to_string).collect();
        Self::Insufficient(lacking.join(", "))
    }
}

/// The conversion that an operation requests, without checking that its source resources are
/// available. `total` is the agent's total resources.
pub(in super::super) fn conversion(
    operation: &Operation,
    requester: OperationRequester<'_>,
    total: &Resources,
) -> Result<Conversion, OperationFault> {
    use OperationFault;
    let len = operation.encoded_len();
    if len > OPERATION_LEN_MAX {
        return Err(OperationFault::TooLong(len));
    }
    match operation.r#type() {
        operation::Type::Reserve => {
            let body = operation
                .reserve
                .as_ref()
                .ok_or(OperationFault::NoBody("reserve"))?;
            let to = parse_resources(&body.resources)?;
            let from = match body.source.as_slice() {
                [] => without_innermost_reservation(&to),
                source => parse_resources(source)?,
            };
            check_whole_disks(&from, total)?;
            reserve(requester, from, to)
        }
        operation::Type::Unreserve => {
            let body = operation.unreserve.as_ref();
            let from =
                parse_resources(&body.ok_or(OperationFault::NoBody("unreserve"))?.resources)?;
            check_whole_disks(&from, total)?;
            unreserve(from)
        }
        operation::Type::Create => {
            let body = operation
                .create
                .as_ref()
                .ok_or(OperationFault::NoBody("create"))?;
            create(requester, parse_resources(&body.volumes)?, total)
        }
        operation::Type::Destroy => {
            let body = operation.destroy.as_ref();
            let from = parse_resources(&body.ok_or(OperationFault::NoBody("destroy"))?.volumes)?;
            let from = from.naming_volumes_of(total);
            check_whole_disks(&from, total)?;
            destroy(&from, total)
        }
        operation::Type::GrowVolume => {
            let body = operation.grow_volume.as_deref();
            resize::grow(body.ok_or(OperationFault::NoBody("grow_volume"))?, total)
        }
        operation::Type::ShrinkVolume => {
            let body = operation.shrink_volume.as_deref();
            resize::shrink(body.ok_or(OperationFault::NoBody("shrink_volume"))?, total)
        }
        operation::Type::Unknown
        | operation::Type::Launch
        | operation::Type::LaunchGroup
        | operation::Type::CreateDisk
        | operation::Type::DestroyDisk => Err(OperationFault::NoResources),
    }
}

fn parse_resources(wire: &[allotment_proto::mesos::Resource]) -> Result<Resources, OperationFault> {
    let resources = convert::resources_from_wire(wire)?;
    if resources.is_empty() {
        return Err(OperationFault::NoResources);
    }
    Ok(resources)
}

/// Returns the resources with the innermost reservation of each removed.
fn without_innermost_reservation(resources: &Resources) -> Resources {
    resources.relotted(|lot| {
        lot.with(|info| {
            info.reservations.pop();
        })
    })
}

/// The innermost reservation, which must be a dynamic one.
fn innermost<'a>(
    name: &allotment_types::ResourceName,
    lot: &'a Lot,
    hint: &'static str,
) -> Result<&'a Reservation, OperationFault> {
    lot.reservations()
        .last()
        .filter(|reservation| reservation.kind == ReservationKind::Dynamic)
        .ok_or_else(|| OperationFault::NotDynamic {
            name: name.as_str().to_owned(),
            lot: lot.clone(),
            hint,
        })
}

fn reserve(
    requester: OperationRequester<'_>,
    from: Resources,
    to: Resources,
) -> Result<Conversion, OperationFault> {
    use OperationFault;
    let bare = |resources: &Resources| {
        resources.relotted(|lot| lot.with(|info| info.reservations.clear()))
    };
    if bare(&from) != bare(&to) {
        return Err(OperationFault::SourceMismatch);
    }
    for (name, lot, _) in from.iter().chain(to.iter()) {
        let resource = format!("{name}{lot}");
        if lot.volume().is_some() {
            return Err(OperationFault::Volume(resource));
        }
        if lot.is_revocable() {
            return Err(OperationFault::Revocable(resource));
        }
    }
    for (name, lot, _) in to.iter() {
        let resource = format!("{name}{lot}");
        let hint = "set its reservation type to DYNAMIC";
        let reservation = innermost(name, lot, hint)?;
        if lot.reservations().len() > 1 && !requester.can_refine {
            return Err(OperationFault::Refinement(resource));
        }
        if let Some(offered) = requester.role
            && *offered != reservation.role
            && !offered.is_ancestor_of(&reservation.role)
        {
            return Err(OperationFault::ForeignRole {
                resource,
                wanted: reservation.role.clone(),
                offered: offered.clone(),
            });
        }
        check_principal(requester, resource, reservation.principal.as_deref())?;
    }
    Ok(Conversion { from, to })
}

/// Checks that a framework does not reserve or create in another principal's name.
///
/// Unlike in Mesos it may omit the principal, because on a secured cluster it has one without
/// having set it.
fn check_principal(
    requester: OperationRequester<'_>,
    resource: String,
    named: Option<&str>,
) -> Result<(), OperationFault> {
    match requester.principal {
        Some(framework_principal) if named.is_some_and(|named| named != framework_principal) => {
            Err(OperationFault::Principal {
                resource,
                named: named.map(super::super::text::truncated),
                framework_principal: framework_principal.to_owned(),
            })
        }
        Some(_) | None => Ok(()),
    }
}

fn unreserve(from: Resources) -> Result<Conversion, OperationFault> {
    for (name, lot, _) in from.iter() {
        innermost(name, lot, "only dynamic reservations can be unreserved")?;
        if lot.volume().is_some() {
            return Err(OperationFault::Volume(format!("{name}{lot}")));
        }
    }
    let to = without_innermost_reservation(&from);
    Ok(Conversion { from, to })
}

fn create(
    requester: OperationRequester<'_>,
    to: Resources,
    total: &Resources,
) -> Result<Conversion, OperationFault> {
    use OperationFault;
    let mut named = std::collections::BTreeSet::new();
    for (name, lot, value) in to.iter() {
        let resource = format!("{name}{lot}");
        let Some(volume) = lot.volume() else {
            return Err(OperationFault::NoVolume(resource));
        };
        let id = volume.id.clone();
        if lot.is_shared() && !requester.can_share {
            return Err(OperationFault::Shared(id));
        }
        if volume.read_only {
            return Err(OperationFault::ReadOnly(id));
        }
        // Parsing already rejects volumes without a reservation.
        let Some(role) = lot.reserved_for() else {
            return Err(OperationFault::NoVolume(resource));
        };
        let is_duplicate = total
            .volumes()
            .any(|(existing_lot, v)| v.id == id && existing_lot.reserved_for() == Some(role));
        if is_duplicate || !named.insert((role, id.clone())) {
            let role = role.clone();
            return Err(OperationFault::Exists { id, role });
        }
        let plain = lot.without_volume();
        if plain.is_unchoppable() && total.get(name, &plain).is_some_and(|all| all != value) {
            return Err(OperationFault::PartOfDisk(id));
        }
        check_principal(requester, resource, volume.principal.as_deref())?;
    }
    let from = to.relotted(Lot::without_volume);
    Ok(Conversion { from, to })
}

fn destroy(from: &Resources, total: &Resources) -> Result<Conversion, OperationFault> {
    for (name, lot, _) in from.iter() {
        if lot.volume().is_none() {
            return Err(OperationFault::NoVolume(format!("{name}{lot}")));
        }
        if total.get(name, lot).is_none() {
            return Err(OperationFault::Unknown(format!("{name}{lot}")));
        }
    }
    Ok(Conversion {
        from: from.clone(),
        to: from.relotted(Lot::without_volume),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_proto::mesos;

    fn role(name: &str) -> Role {
        Role::parse(name).unwrap()
    }

    fn reserved(what: &str, roles: &[&str], principal: Option<&str>) -> Resources {
        let plain: Resources = what.parse().unwrap();
        let names = roles.iter();
        names.fold(plain, |sum, name| sum.reserved(&role(name), principal))
    }

    fn reserve_operation(to: &Resources) -> Operation {
        Operation {
            r#type: Some(operation::Type::Reserve.into()),
            reserve: Some(operation::Reserve {
                source: Vec::new(),
                resources: convert::resources_to_wire(to, None),
            }),
            ..Default::default()
        }
    }

    fn error_message(operation: &Operation, requester: OperationRequester<'_>) -> String {
        let total = Resources::EMPTY;
        conversion(operation, requester, &total)
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn a_framework_reserves_for_its_role_or_below() {
        let eng = role("eng");
        let requester = OperationRequester {
            role: Some(&eng),
            ..OperationRequester::OPERATOR
        };
        for own in ["eng", "eng/web"] {
            let to = reserved("cpus:1", &[own], None);
            let made = conversion(&reserve_operation(&to), requester, &Resources::EMPTY).unwrap();
            assert_eq!(made.from, "cpus:1".parse().unwrap());
        }
        let foreign = reserve_operation(&reserved("cpus:1", &["ops"], None));
        assert!(error_message(&foreign, requester).contains("reserve for that role or one below"));
    }

    #[test]
    fn refinements_need_their_capability() {
        let eng = role("eng");
        let plain = OperationRequester {
            role: Some(&eng),
            can_refine: false,
            ..OperationRequester::OPERATOR
        };
        let refined = reserve_operation(&reserved("cpus:1", &["eng", "eng/web"], None));
        assert!(error_message(&refined, plain).contains("RESERVATION_REFINEMENT"));
        let able = OperationRequester {
            can_refine: true,
            ..plain
        };
        let made = conversion(&refined, able, &Resources::EMPTY).unwrap();
        assert_eq!(made.from, reserved("cpus:1", &["eng"], None));
    }

    #[test]
    fn a_reservation_cannot_name_another_principal() {
        let requester = OperationRequester {
            principal: Some("alice"),
            ..OperationRequester::OPERATOR
        };
        let by = |principal| reserve_operation(&reserved("cpus:1", &["eng"], principal));
        assert!(
            error_message(&by(Some("bob")), requester).contains("the framework's is \"alice\"")
        );
        for principal in [Some("alice"), None] {
            assert!(conversion(&by(principal), requester, &Resources::EMPTY).is_ok());
        }
    }

    #[test]
    fn static_reservations_cannot_be_unreserved() {
        let fixed: Resources = "cpus(eng):1".parse().unwrap();
        let operation = Operation {
            r#type: Some(operation::Type::Unreserve.into()),
            unreserve: Some(operation::Unreserve {
                resources: convert::resources_to_wire(&fixed, None),
            }),
            ..Default::default()
        };
        assert!(
            error_message(&operation, OperationRequester::OPERATOR)
                .contains("not dynamically reserved")
        );
    }

    fn volumes(kind: operation::Type, wire: Vec<mesos::Resource>) -> Operation {
        let create = operation::Create {
            volumes: wire.clone(),
        };
        Operation {
            r#type: Some(kind.into()),
            create: Some(create),
            destroy: Some(operation::Destroy { volumes: wire }),
            ..Default::default()
        }
    }

    pub(super) fn on_mount(resources: &Resources) -> Resources {
        let root = "/mnt/a".to_owned();
        let source = Some(allotment_types::resources::DiskSource::Mount { root });
        resources.relotted(|lot| {
            lot.with(|info| info.disk.get_or_insert_default().source.clone_from(&source))
        })
    }

    #[test]
    fn mount_disks_and_volumes_are_converted_only_as_a_whole() {
        let disk = |size: &str| on_mount(&reserved(size, &["eng"], None));
        let of = |kind, size: &str| {
            let volume = disk(size).as_volume("data", "data", None);
            volumes(kind, convert::resources_to_wire(&volume, None))
        };
        let check = |total: Resources, operation: &dyn Fn(&str) -> Operation| {
            conversion(&operation("disk:64"), OperationRequester::OPERATOR, &total).unwrap();
            let error = conversion(&operation("disk:63"), OperationRequester::OPERATOR, &total)
                .unwrap_err();
            assert!(error.to_string().contains("cannot be split"), "{error}");
        };
        check(disk("disk:64").declared(), &|size| {
            reserve_operation(&disk(size))
        });
        check(disk("disk:64"), &|size| of(operation::Type::Create, size));
        check(disk("disk:64").as_volume("data", "data", None), &|size| {
            of(operation::Type::Destroy, size)
        });
    }

    #[test]
    fn volume_ids_are_used_once_per_role_and_agent() {
        let one = reserved("disk:64", &["eng"], None).as_volume("data", "data", None);
        let create = volumes(
            operation::Type::Create,
            convert::resources_to_wire(&one, None),
        );
        let made = conversion(&create, OperationRequester::OPERATOR, &Resources::EMPTY).unwrap();
        assert_eq!(made.from, reserved("disk:64", &["eng"], None));
        assert_eq!(made.to, one);
        let again = conversion(&create, OperationRequester::OPERATOR, &one).unwrap_err();
        assert!(again.to_string().contains("already exists for role eng"));
        let destroy = volumes(
            operation::Type::Destroy,
            convert::resources_to_wire(&one, None),
        );
        let gone = conversion(&destroy, OperationRequester::OPERATOR, &one).unwrap();
        assert_eq!((gone.from, gone.to), (made.to, made.from));
    }
}
