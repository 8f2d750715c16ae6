//! Resources on the wire.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use allotment_types::resources::AmountError;
use allotment_types::{Fixed, Ranges, ResourceName, ResourceValue, Resources};

use super::lots::{self, LotError};
use crate::mesos;

/// The reason that wire resources were rejected.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ResourceError {
    /// A resource without a name.
    #[error("a resource has no name; name it, for example `cpus`")]
    Nameless,
    /// The value of the declared type is missing.
    #[error("resource {name:?} is declared as {kind} but has no value of that type")]
    NoValue {
        /// The resource name.
        name: String,
        /// The declared type.
        kind: &'static str,
    },
    /// The type TEXT, which is valid only for attributes.
    #[error("resource {name:?} has the type TEXT; only scalars, ranges and sets can be allocated")]
    Text {
        /// The resource name.
        name: String,
    },
    /// A scalar that is out of range.
    #[error("resource {name:?}: {source}")]
    Amount {
        /// The resource name.
        name: String,
        /// The problem with the number.
        source: AmountError,
    },
    /// One name with two value types, such as `mem` as both a scalar and ranges.
    #[error("resource {name:?} appears with two different types in one list; use one type")]
    MixedTypes {
        /// The resource name.
        name: String,
    },
    /// A range whose end is below its start.
    #[error("resource {name:?} has the range {begin}-{end}, whose end is below its start")]
    Backwards {
        /// The resource name.
        name: String,
        /// First number.
        begin: u64,
        /// Last number.
        end: u64,
    },
    /// More ranges or set items than any machine needs.
    #[error("resource {name:?} has {pieces} ranges or items; the limit is {max}")]
    TooManyPieces {
        /// The resource name.
        name: String,
        /// The number of ranges or items received.
        pieces: usize,
        /// The limit.
        max: usize,
    },
    /// Invalid reservations, disk or flags.
    #[error("resource {name:?} {source}")]
    Lot {
        /// The resource name.
        name: String,
        /// The problem with the lot.
        source: LotError,
    },
    /// A resource that is not a plain quantity, where only quantities are allowed.
    #[error("resource {name:?} is {what}; specify only quantities of plain scalar resources")]
    NoAmount {
        /// The resource name.
        name: String,
        /// A description of the resource that was given.
        what: &'static str,
    },
}

/// The maximum number of ranges or set items in one resource, which allows ten thousand port
/// fragments.
pub const PIECES_MAX: usize = 10_000;

/// Sums wire resources and rejects malformed ones. The caller must check their allocation role.
///
/// # Errors
/// [`ResourceError`], naming the resource.
pub fn resources_from_wire(wire: &[mesos::Resource]) -> Result<Resources, ResourceError> {
    let mut sum = Resources::EMPTY;
    for resource in wire {
        let name = &resource.name;
        if name.is_empty() {
            return Err(ResourceError::Nameless);
        }
        let lot = lots::lot_from_wire(resource).map_err(|source| ResourceError::Lot {
            name: name.clone(),
            source,
        })?;
        let value = value_from_wire(resource)?;
        let key = ResourceName::from(name.as_str());
        let held = sum.iter().find(|(held, _, _)| **held == key);
        if held.is_some_and(|(_, _, v)| discriminant(v) != discriminant(&value)) {
            return Err(ResourceError::MixedTypes { name: name.clone() });
        }
        if sum.get(&key, &lot).is_none() {
            sum = sum.with(key, lot, value);
        } else {
            sum.add(&Resources::EMPTY.with(key, lot, value));
        }
    }
    Ok(sum)
}

/// Reads amounts of plain scalars, such as quotas and demands.
///
/// # Errors
/// [`ResourceError`], naming the resource.
pub fn amounts_from_wire(
    wire: &[mesos::Resource],
) -> Result<BTreeMap<ResourceName, Fixed>, ResourceError> {
    let resources = resources_from_wire(wire)?;
    let mut amounts = BTreeMap::new();
    for (name, lot, value) in resources.iter() {
        let not_an_amount = |kind| ResourceError::NoAmount {
            name: name.as_str().to_owned(),
            what: kind,
        };
        if !lot.is_plain() {
            return Err(not_an_amount("reserved, a volume, revocable or shared"));
        }
        let amount = match value {
            ResourceValue::Scalar(amount) => *amount,
            // Only the count matters, not the specific numbers.
            ResourceValue::Ranges(ranges) => Fixed::units(ranges.count().min(Fixed::MAX_UNITS)),
            ResourceValue::Set(_) => return Err(not_an_amount("a set")),
        };
        amounts.insert(name.clone(), amount);
    }
    Ok(amounts)
}

fn value_from_wire(resource: &mesos::Resource) -> Result<ResourceValue, ResourceError> {
    let name = || resource.name.clone();
    let missing = |kind| ResourceError::NoValue { name: name(), kind };
    let bounded = |pieces: usize| {
        if pieces > PIECES_MAX {
            return Err(ResourceError::TooManyPieces {
                name: name(),
                pieces,
                max: PIECES_MAX,
            });
        }
        Ok(())
    };
    match resource.r#type() {
        mesos::value::Type::Scalar => {
            let scalar = resource
                .scalar
                .as_ref()
                .ok_or_else(|| missing("a scalar"))?;
            let amount = Fixed::from_f64(scalar.value).map_err(|source| ResourceError::Amount {
                name: name(),
                source,
            })?;
            Ok(ResourceValue::Scalar(amount))
        }
        mesos::value::Type::Ranges => {
            let ranges = resource.ranges.as_ref().ok_or_else(|| missing("ranges"))?;
            bounded(ranges.range.len())?;
            if let Some(bad) = ranges.range.iter().find(|r| r.begin > r.end) {
                let (begin, end) = (bad.begin, bad.end);
                return Err(ResourceError::Backwards {
                    name: name(),
                    begin,
                    end,
                });
            }
            Ok(ResourceValue::Ranges(Ranges::new(
                ranges.range.iter().map(|r| (r.begin, r.end)),
            )))
        }
        mesos::value::Type::Set => {
            let set = resource.set.as_ref().ok_or_else(|| missing("a set"))?;
            bounded(set.item.len())?;
            Ok(ResourceValue::Set(
                set.item.iter().cloned().collect::<BTreeSet<_>>(),
            ))
        }
        mesos::value::Type::Text => Err(ResourceError::Text { name: name() }),
    }
}

/// Converts resources to their wire form, with reservations as stacks. If `role` is given, they are
/// marked as allocated to it.
pub fn resources_to_wire(resources: &Resources, role: Option<&str>) -> Vec<mesos::Resource> {
    let written = resources.iter().map(|(name, lot, value)| {
        let mut wire = value_to_wire(name, value, role);
        lots::write_lot(lot, &mut wire);
        wire
    });
    written.collect()
}

/// Converts resources for frameworks without the RESERVATION_REFINEMENT capability, with
/// reservations as `role` and `reservation`. Resources with several reservations are omitted.
pub fn resources_to_old_wire(resources: &Resources, role: Option<&str>) -> Vec<mesos::Resource> {
    let written = resources.iter().filter_map(|(name, lot, value)| {
        let mut wire = value_to_wire(name, value, role);
        lots::write_old_lot(lot, &mut wire).then_some(wire)
    });
    written.collect()
}

fn value_to_wire(
    name: &ResourceName,
    value: &ResourceValue,
    role: Option<&str>,
) -> mesos::Resource {
    let mut wire = mesos::Resource {
        name: name.as_str().to_owned(),
        allocation_info: role.map(|role| mesos::resource::AllocationInfo {
            role: Some(role.to_owned()),
        }),
        ..Default::default()
    };
    match value {
        ResourceValue::Scalar(amount) => {
            wire.set_type(mesos::value::Type::Scalar);
            wire.scalar = Some(mesos::value::Scalar {
                value: amount.as_f64(),
            });
        }
        ResourceValue::Ranges(ranges) => {
            wire.set_type(mesos::value::Type::Ranges);
            let range = ranges
                .iter()
                .map(|(begin, end)| mesos::value::Range { begin, end });
            wire.ranges = Some(mesos::value::Ranges {
                range: range.collect(),
            });
        }
        ResourceValue::Set(items) => {
            wire.set_type(mesos::value::Type::Set);
            wire.set = Some(mesos::value::Set {
                item: items.iter().cloned().collect(),
            });
        }
    }
    wire
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesos::resource::{ReservationInfo, reservation_info};

    #[test]
    fn resources_survive_the_wire() {
        let all: Resources = "cpus:1.5; mem:64; ports:[1-2, 9-9]; tags:{a,b}"
            .parse()
            .unwrap();
        assert_eq!(
            resources_from_wire(&resources_to_wire(&all, Some("web"))),
            Ok(all)
        );
    }

    #[test]
    fn invalid_amount_errors_name_the_resource() {
        for value in [-1.0, f64::NAN, f64::INFINITY, 1e300] {
            let mut wire = resources_to_wire(&"cpus:1".parse().unwrap(), None);
            wire[0].scalar = Some(mesos::value::Scalar { value });
            let error = resources_from_wire(&wire).unwrap_err().to_string();
            assert!(
                error.contains("cpus") && error.contains("between 0 and"),
                "{error}"
            );
        }
    }

    fn cpus() -> mesos::Resource {
        resources_to_wire(&"cpus:1".parse().unwrap(), None).remove(0)
    }

    fn dynamic(role: &str) -> ReservationInfo {
        ReservationInfo {
            r#type: Some(reservation_info::Type::Dynamic.into()),
            role: Some(role.to_owned()),
            principal: Some("ops".to_owned()),
            labels: None,
        }
    }

    fn volume() -> mesos::Resource {
        let mut wire = resources_to_wire(&"disk:64".parse().unwrap(), None).remove(0);
        wire.reservations = vec![dynamic("eng")];
        wire.disk = Some(Box::new(mesos::resource::DiskInfo {
            persistence: Some(mesos::resource::disk_info::Persistence {
                id: "data".to_owned(),
                principal: None,
            }),
            volume: Some(mesos::Volume {
                mode: mesos::volume::Mode::Rw.into(),
                container_path: "data".to_owned(),
                ..Default::default()
            }),
            source: None,
        }));
        wire.shared = Some(mesos::resource::SharedInfo {});
        wire
    }

    #[test]
    fn resource_and_task_messages_are_small() {
        // A vector first reserves room for four elements, which must stay within the sizes that
        // memory allocators serve quickly.
        assert!(size_of::<mesos::Resource>() <= 256);
        assert!(size_of::<mesos::TaskInfo>() <= 512);
    }

    #[test]
    fn both_forms_of_one_reservation_are_the_same_resource() {
        let mut fresh = cpus();
        fresh.reservations = vec![dynamic("eng")];
        let mut old = cpus();
        old.role = Some("eng".to_owned());
        old.reservation = Some(Box::new(ReservationInfo {
            principal: Some("ops".to_owned()),
            ..Default::default()
        }));
        let read = resources_from_wire(&[fresh.clone()]).unwrap();
        assert_eq!(resources_from_wire(&[old.clone()]).as_ref(), Ok(&read));
        assert_eq!(resources_to_wire(&read, None), [fresh]);
        assert_eq!(resources_to_old_wire(&read, None), [old]);
    }

    #[test]
    fn static_reservations_have_no_reservation_in_the_old_form() {
        let mut old = cpus();
        old.role = Some("eng".to_owned());
        let read = resources_from_wire(&[old.clone()]).unwrap();
        assert_eq!(read, "cpus(eng):1".parse().unwrap());
        assert_eq!(resources_to_old_wire(&read, None), [old]);
    }

    #[test]
    fn refined_resources_are_never_written_in_the_old_form() {
        let mut refined = cpus();
        refined.reservations = vec![dynamic("eng"), dynamic("eng/web")];
        let read = resources_from_wire(&[refined.clone()]).unwrap();
        assert_eq!(resources_to_wire(&read, None), [refined]);
        assert_eq!(resources_to_old_wire(&read, None), []);
    }

    #[test]
    fn volumes_survive_the_wire() {
        let read = resources_from_wire(&[volume()]).unwrap();
        assert_eq!(read.to_string(), "disk(eng)[data:data]<SHARED>:64");
        assert_eq!(resources_to_wire(&read, None), [volume()]);
    }

    #[test]
    fn inconsistent_resources_are_rejected_with_a_message() {
        let refused = |change: &dyn Fn(&mut mesos::Resource), wire: mesos::Resource| {
            let mut wire = wire;
            change(&mut wire);
            resources_from_wire(&[wire]).unwrap_err().to_string()
        };
        let told = refused(
            &|r| {
                r.role = Some("ops".to_owned());
                r.reservations = vec![dynamic("eng")];
            },
            cpus(),
        );
        assert!(told.contains("conflicting reservations"), "{told}");
        let told = refused(
            &|r| r.reservations = vec![dynamic("eng"), dynamic("ops")],
            cpus(),
        );
        assert!(told.contains("not its descendant"), "{told}");
        let told = refused(&|r| r.reservation = Some(Box::new(dynamic("eng"))), cpus());
        assert!(told.contains("its `role` is `*`"), "{told}");
        let told = refused(&|r| r.reservations.clear(), volume());
        assert!(told.contains("reserve the disk first"), "{told}");
        let told = refused(&|r| r.disk = None, volume());
        assert!(
            told.contains("only persistent volumes can be shared"),
            "{told}"
        );
        let climbing = |r: &mut mesos::Resource| {
            let volume = r.disk.as_mut().and_then(|disk| disk.volume.as_mut());
            volume.unwrap().container_path = "../etc".to_owned();
        };
        let told = refused(&climbing, volume());
        assert!(told.contains("contains `..`"), "{told}");
    }
}
