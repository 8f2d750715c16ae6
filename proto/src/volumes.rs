//! Volumes on the wire.

use allotment_types::Resources;

use crate::allot::VolumeRef;
use crate::convert::{resources_from_wire, resources_to_wire};

/// A task label whose value names the writer of the task's shared persistent volumes.
///
/// The agent drops the task while an earlier one holds such a volume and has the same value, is
/// being killed, or belongs to another framework. Tasks of one launch do not exclude each other.
pub const WRITER_LABEL: &str = "allot.volume-writer";

impl VolumeRef {
    /// The persistent volume that `volume` consists of.
    pub fn of_persistent(volume: &Resources) -> Self {
        Self {
            persistent: resources_to_wire(volume, None).pop(),
            ..Self::default()
        }
    }

    /// The named volume `UID/NAME`.
    pub fn of_named(id: String) -> Self {
        Self {
            named: Some(id),
            ..Self::default()
        }
    }

    /// The external volume `DRIVER/NAME`.
    pub fn of_external(id: String) -> Self {
        Self {
            external: Some(id),
            ..Self::default()
        }
    }

    /// Empty unless this is a valid persistent volume.
    pub fn resources(&self) -> Resources {
        resources_from_wire(self.persistent.as_slice()).unwrap_or_default()
    }

    /// The volume's id, whatever its kind.
    pub fn id(&self) -> &str {
        let disk = self.persistent.as_ref().and_then(|it| it.disk.as_ref());
        let id = disk.and_then(|disk| Some(&disk.persistence.as_ref()?.id));
        let ids = [id, self.named.as_ref(), self.external.as_ref()];
        ids.into_iter().flatten().next().map_or("", String::as_str)
    }
}
