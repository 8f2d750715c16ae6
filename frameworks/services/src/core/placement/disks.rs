//! Chooses PATH and MOUNT disks for the persistent volumes of a new instance.

use std::cmp::Reverse;

use allotment_types::resources::{DiskSource, ReservationKind};
use allotment_types::{Fixed, Lot, ResourceName, ResourceValue, Resources, Role};

use crate::core::app::AppDefinition;
use crate::core::container::{DiskKind, PersistentVolumeSpec};
use crate::core::place;

impl AppDefinition {
    /// Its persistent volumes that need a PATH or MOUNT disk.
    pub(in crate::core) fn dedicated_volumes(
        &self,
    ) -> impl Iterator<Item = (&str, &PersistentVolumeSpec)> {
        self.persistent_volumes()
            .filter(|(_, volume)| volume.kind != DiskKind::Root)
    }

    /// The space that an instance's other persistent volumes take on the agent's root disk.
    pub(in crate::core) fn root_volume_size(&self) -> Fixed {
        let volumes = self.persistent_volumes().map(|(_, volume)| volume);
        let volumes = volumes.filter(|volume| volume.kind == DiskKind::Root);
        Fixed::units(volumes.map(|volume| volume.size).sum())
    }
}

/// The PATH and MOUNT disks among `resources` on which an app in `role` may create volumes. A
/// dynamically reserved disk is intended for another use.
pub(in crate::core) fn unused(
    app: &AppDefinition,
    role: &Role,
    resources: &Resources,
) -> Resources {
    place::accepted_resources(app, resources).filter(|_, lot| {
        let is_open = match lot.reservations() {
            [] => true,
            [only] => only.kind == ReservationKind::Static && only.role == *role,
            _ => false,
        };
        is_open && lot.disk_source().is_some() && lot.volume().is_none()
    })
}

/// The disk for each dedicated volume, by its path; or the volume for which there is none.
///
/// The volume with the fewest suitable disks chooses first, and takes the smallest.
pub(in crate::core) fn choose<'a>(
    app: &'a AppDefinition,
    role: &Role,
    resources: &Resources,
) -> Result<Vec<(&'a str, Resources)>, &'a PersistentVolumeSpec> {
    let mut remaining = unused(app, role, resources);
    let mut wanted: Vec<_> = app.dedicated_volumes().collect();
    wanted.sort_by_cached_key(|(_, persistent)| {
        (
            suitable(persistent, &remaining).count(),
            Reverse(persistent.size),
        )
    });
    let mut chosen = Vec::new();
    for (path, volume) in wanted {
        let smallest = suitable(volume, &remaining).min_by_key(|(_, size)| *size);
        let (lot, size) = smallest.ok_or(volume)?;
        let size = match volume.kind {
            DiskKind::Mount => size,
            DiskKind::Root | DiskKind::Path => Fixed::units(volume.size),
        };
        let disk =
            Resources::EMPTY.with(ResourceName::DISK, lot.clone(), ResourceValue::Scalar(size));
        remaining.subtract(&disk);
        chosen.push((path, disk));
    }
    Ok(chosen)
}

fn suitable<'a>(
    volume: &PersistentVolumeSpec,
    disks: &'a Resources,
) -> impl Iterator<Item = (&'a Lot, Fixed)> {
    disks.iter().filter_map(move |(_, lot, value)| {
        let (Some(source), ResourceValue::Scalar(size)) = (lot.disk_source(), value) else {
            return None;
        };
        let kind = match source {
            DiskSource::Path { .. } => DiskKind::Path,
            DiskSource::Mount { .. } => DiskKind::Mount,
        };
        let suits = kind == volume.kind
            && *size >= Fixed::units(volume.size)
            && volume.max_size.is_none_or(|max| *size <= Fixed::units(max))
            && volume.constraints.iter().all(|c| c.allows(source.root()));
        suits.then_some((lot, *size))
    })
}

/// The disk that a volume needs: "MOUNT disk of 100 to 200 MiB with path LIKE /mnt/.*".
pub(in crate::core) fn describe(volume: &PersistentVolumeSpec) -> String {
    let size = volume.size;
    let mut text = match (volume.kind, volume.max_size) {
        (DiskKind::Mount, Some(max)) => format!("MOUNT disk of {size} to {max} MiB"),
        (DiskKind::Mount, None) => format!("MOUNT disk of at least {size} MiB"),
        (DiskKind::Path | DiskKind::Root, _) => format!("PATH disk of at least {size} MiB"),
    };
    for (at, constraint) in volume.constraints.iter().enumerate() {
        text.push_str(if at == 0 { " with " } else { " and " });
        text.push_str(&constraint.parts().join(" "));
    }
    text
}
