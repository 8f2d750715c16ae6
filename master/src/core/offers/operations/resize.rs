//! GROW_VOLUME and SHRINK_VOLUME: adds reserved disk to a persistent volume, or removes it.

use allotment_proto::convert::resources_from_wire;
use allotment_proto::mesos::{self, offer::operation};
use allotment_types::resources::DiskSource;
use allotment_types::{Fixed, Lot, ResourceName, ResourceValue, Resources};

use super::{Conversion, OperationFault, check_whole_disks, parse_resources};

/// Why a volume cannot be resized.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(in super::super::super) enum ResizeFault {
    #[error("volume {0} is shared; shared volumes cannot be resized")]
    Shared(String),
    #[error("volume {0} is on a MOUNT disk, which it always fills; it cannot be resized")]
    Mount(String),
    #[error("`addition` is empty; specify more than 0 MiB")]
    NoAddition,
    #[error(
        "`addition` is {actual}, but the volume is made of disk{needed}; specify disk with the \
         same source and reservations, including their principals and labels"
    )]
    OtherDisk { actual: Resources, needed: Lot },
    #[error(
        "`subtract` is {amount} MiB; specify more than 0 and less than the volume's {size} MiB"
    )]
    Subtract { amount: f64, size: Fixed },
    #[error("the agent lacks the RESIZE_VOLUME capability; upgrade it")]
    OldAgent,
}

pub(super) fn grow(
    body: &operation::GrowVolume,
    total: &Resources,
) -> Result<Conversion, OperationFault> {
    let (lot, size) = resizable(&body.volume, total)?;
    let addition = resources_from_wire(std::slice::from_ref(&body.addition))?;
    if addition.is_empty() {
        return Err(ResizeFault::NoAddition.into());
    }
    let needed = lot.without_volume();
    if addition != disk(&needed, addition.disk()) {
        let actual = addition;
        return Err(ResizeFault::OtherDisk { actual, needed }.into());
    }
    Ok(Conversion {
        from: disk(&lot, size).plus(&addition),
        to: disk(&lot, size.saturating_add(addition.disk())),
    })
}

pub(super) fn shrink(
    body: &operation::ShrinkVolume,
    total: &Resources,
) -> Result<Conversion, OperationFault> {
    let (lot, size) = resizable(&body.volume, total)?;
    let amount = body.subtract.value;
    let freed = Fixed::from_f64(amount)
        .ok()
        .filter(|freed| !freed.is_zero() && *freed < size)
        .ok_or(ResizeFault::Subtract { amount, size })?;
    Ok(Conversion {
        from: disk(&lot, size),
        to: disk(&lot, size.saturating_sub(freed)).plus(&disk(&lot.without_volume(), freed)),
    })
}

/// The lot and size of a volume that may be resized.
fn resizable(wire: &mesos::Resource, total: &Resources) -> Result<(Lot, Fixed), OperationFault> {
    let named = parse_resources(std::slice::from_ref(wire))?.naming_volumes_of(total);
    let Some((lot, volume)) = named.volumes().next() else {
        return Err(OperationFault::NoVolume(named.to_string()));
    };
    if lot.is_shared() {
        return Err(ResizeFault::Shared(volume.id.clone()).into());
    }
    if matches!(lot.disk_source(), Some(DiskSource::Mount { .. })) {
        return Err(ResizeFault::Mount(volume.id.clone()).into());
    }
    check_whole_disks(&named, total)?;
    Ok((lot.clone(), named.disk()))
}

fn disk(lot: &Lot, size: Fixed) -> Resources {
    Resources::EMPTY.with(ResourceName::DISK, lot.clone(), ResourceValue::Scalar(size))
}

#[cfg(test)]
mod tests {
    use allotment_proto::convert::resources_to_wire;
    use allotment_proto::mesos::offer::Operation;

    use super::super::tests::on_mount;
    use super::super::{OperationRequester, check_agent, conversion};
    use super::*;

    fn reserved(text: &str, role: &str) -> Resources {
        let plain: Resources = text.parse().unwrap();
        plain.reserved(&role.parse().unwrap(), None)
    }

    fn volume(size: u32) -> Resources {
        reserved(&format!("disk:{size}"), "db").as_volume("data", "data", None)
    }

    fn wire(resources: &Resources) -> mesos::Resource {
        resources_to_wire(resources, None).remove(0)
    }

    fn growing(volume: &Resources, addition: mesos::Resource) -> Operation {
        let volume = wire(volume);
        Operation {
            r#type: Some(operation::Type::GrowVolume.into()),
            grow_volume: Some(Box::new(operation::GrowVolume { volume, addition })),
            ..Default::default()
        }
    }

    fn shrinking(volume: &Resources, value: f64) -> Operation {
        let (volume, subtract) = (wire(volume), mesos::value::Scalar { value });
        Operation {
            r#type: Some(operation::Type::ShrinkVolume.into()),
            shrink_volume: Some(Box::new(operation::ShrinkVolume { volume, subtract })),
            ..Default::default()
        }
    }

    #[test]
    fn shrinking_undoes_growing() {
        let spare = reserved("disk:36", "db");
        let (before, after) = (volume(64).plus(&spare), volume(100));
        let grow = growing(&volume(64), wire(&spare));
        let grown = conversion(&grow, OperationRequester::OPERATOR, &before).unwrap();
        assert_eq!((&grown.from, &grown.to), (&before, &after));
        let shrunk = conversion(
            &shrinking(&after, 36.0),
            OperationRequester::OPERATOR,
            &after,
        )
        .unwrap();
        assert_eq!((shrunk.from, shrunk.to), (after, before));
        assert!(check_agent(&grow, true).is_ok() && check_agent(&grow, false).is_err());
    }

    #[test]
    fn invalid_resizes_are_rejected() {
        let (own, spare) = (volume(64), reserved("disk:1", "db"));
        let shared = own.relotted(|lot| lot.with(|info| info.shared = true));
        let mut zero = wire(&spare);
        zero.scalar = Some(mesos::value::Scalar { value: 0.0 });
        for (operation, expected) in [
            (growing(&own, zero), "more than 0"),
            (
                growing(&own, wire(&reserved("disk:1", "web"))),
                "same source",
            ),
            (growing(&own, wire(&reserved("mem:1", "db"))), "same source"),
            (growing(&own, wire(&on_mount(&spare))), "same source"),
            (growing(&own, wire(&volume(1))), "same source"),
            (growing(&spare, wire(&spare)), "not a persistent volume"),
            (growing(&shared, wire(&spare)), "is shared"),
            (growing(&on_mount(&own), wire(&spare)), "MOUNT"),
            (growing(&volume(63), wire(&spare)), "cannot be split"),
            (shrinking(&shared, 1.0), "is shared"),
            (shrinking(&on_mount(&own), 1.0), "MOUNT"),
            (shrinking(&own, 0.0), "`subtract`"),
            (shrinking(&own, -1.0), "`subtract`"),
            (shrinking(&own, f64::NAN), "`subtract`"),
            (shrinking(&own, 64.0), "`subtract`"),
        ] {
            let error = conversion(&operation, OperationRequester::OPERATOR, &own).unwrap_err();
            assert!(error.to_string().contains(expected), "{expected}: {error}");
        }
    }
}
