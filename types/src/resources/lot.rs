//! Lots: the metadata that distinguishes resources of the same name.
//!
//! Cores are interchangeable until they are reserved, and disk space is interchangeable until a
//! volume is created from it. Amounts add up within a lot and never across lots (Mesos:
//! `Resource`'s `reservations`, `disk`, `revocable` and `shared`, compared by `addable` in
//! `resources.cpp`).
//!
//! A *lot* is one combination of that metadata. Resources are *plain* if they have none of it.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::Role;

/// The reservations, disk and flags that distinguish resources of one name. The plain lot,
/// [`Lot::PLAIN`], is unreserved, not revocable, not shared, and on no particular disk.
///
/// Cheap to clone. Ordered, with the plain lot first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lot(Option<Arc<LotInfo>>);

/// The contents of a [`Lot`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct LotInfo {
    /// The reservation stack, which is empty for unreserved resources. Each entry refines the
    /// previous one for a descendant role.
    pub reservations: Vec<Reservation>,
    /// The disk source and the volume on it.
    pub disk: Option<Disk>,
    /// Whether the resources may be revoked at any time.
    pub revocable: bool,
    /// Whether this is a volume that several tasks may use at once.
    pub shared: bool,
}

/// One reservation of a stack.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Reservation {
    /// Whether the reservation is static or dynamic.
    pub kind: ReservationKind,
    /// The role that the resources are reserved for. Its descendants may use them too.
    pub role: Role,
    /// The principal of the framework or operator that made the reservation, if it has one.
    pub principal: Option<String>,
    /// Free-form labels, in order. Reservations with different labels are different lots.
    pub labels: Vec<(String, Option<String>)>,
}

/// How a reservation was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReservationKind {
    /// Made by the agent's `--resources` flag. It changes only when the agent restarts.
    Static,
    /// Made by a RESERVE operation of a framework or operator, and released by UNRESERVE.
    Dynamic,
}

/// The source and the persistent volume of a disk resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Disk {
    /// The device. `None` is the one that holds the agent's work directory.
    pub source: Option<DiskSource>,
    /// The persistent volume created on the disk.
    pub volume: Option<PersistentVolume>,
}

/// A disk other than the one that holds the agent's work directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskSource {
    /// A directory on a disk, which can be divided by amount.
    Path {
        /// The mount point.
        root: String,
    },
    /// A whole disk, which cannot be divided.
    Mount {
        /// The mount point.
        root: String,
    },
}

impl DiskSource {
    /// The disk's directory on its agent.
    pub fn root(&self) -> &str {
        match self {
            Self::Path { root } | Self::Mount { root } => root,
        }
    }

    /// Mesos' name of its type.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Path { .. } => "PATH",
            Self::Mount { .. } => "MOUNT",
        }
    }
}

/// A volume that outlives its tasks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PersistentVolume {
    /// Unique per role on its agent.
    pub id: String,
    /// The principal that created the volume.
    pub principal: Option<String>,
    /// The path at which tasks see the volume, relative to the sandbox unless absolute.
    pub container_path: String,
    /// Whether the volume is read-only for tasks.
    pub read_only: bool,
}

impl Lot {
    /// The lot with no reservation, disk or flags.
    pub const PLAIN: Self = Self(None);

    /// The lot that `info` describes.
    pub fn new(info: LotInfo) -> Self {
        if info == LotInfo::default() {
            Self::PLAIN
        } else {
            Self(Some(Arc::new(info)))
        }
    }

    /// The lot that is statically reserved for `role`, as by `cpus(role):4` in `--resources`.
    pub fn reserved_statically(role: Role) -> Self {
        Self::new(LotInfo {
            reservations: vec![Reservation {
                kind: ReservationKind::Static,
                role,
                principal: None,
                labels: Vec::new(),
            }],
            ..LotInfo::default()
        })
    }

    /// Whether the lot has no reservation, disk or flags.
    pub fn is_plain(&self) -> bool {
        self.0.is_none()
    }

    /// The lot's contents, or `None` for the plain lot.
    pub fn info(&self) -> Option<&LotInfo> {
        self.0.as_deref()
    }

    /// Returns a copy with `change` applied.
    #[must_use]
    pub fn with(&self, change: impl FnOnce(&mut LotInfo)) -> Self {
        let mut info = self.info().cloned().unwrap_or_default();
        change(&mut info);
        Self::new(info)
    }

    /// The stack of reservations; empty when unreserved.
    pub fn reservations(&self) -> &[Reservation] {
        self.info().map_or(&[], |info| &info.reservations)
    }

    /// The role of the innermost reservation.
    pub fn reserved_for(&self) -> Option<&Role> {
        self.reservations().last().map(|r| &r.role)
    }

    /// Whether the lot can be allocated to `role`: it is unreserved, or reserved for that role or
    /// one of its ancestors.
    pub fn is_open_to(&self, role: &Role) -> bool {
        self.reserved_for()
            .is_none_or(|owner| owner == role || owner.is_ancestor_of(role))
    }

    /// Whether the resources may be revoked at any time.
    pub fn is_revocable(&self) -> bool {
        self.info().is_some_and(|info| info.revocable)
    }

    /// Whether several tasks may use the resources at once.
    pub fn is_shared(&self) -> bool {
        self.info().is_some_and(|info| info.shared)
    }

    /// The lot as the agent's configuration declares it, without dynamic reservations and volumes.
    #[must_use]
    pub fn declared(&self) -> Self {
        let Some(info) = self.info() else {
            return Self::PLAIN;
        };
        let mut info = info.clone();
        info.reservations
            .retain(|reservation| reservation.kind == ReservationKind::Static);
        info.shared = false;
        if let Some(disk) = &mut info.disk {
            disk.volume = None;
        }
        info.disk = info.disk.filter(|disk| disk.source.is_some());
        Self::new(info)
    }

    /// The lot without its volume: the disk that the volume was created from.
    #[must_use]
    pub fn without_volume(&self) -> Self {
        self.with(|info| {
            info.shared = false;
            if let Some(disk) = &mut info.disk {
                disk.volume = None;
            }
            info.disk = info.disk.take().filter(|disk| disk.source.is_some());
        })
    }

    /// The disk information, unless this is plain disk.
    pub fn disk(&self) -> Option<&Disk> {
        self.info()?.disk.as_ref()
    }

    /// The lot's PATH or MOUNT disk. Only persistent volumes can use such a disk.
    pub fn disk_source(&self) -> Option<&DiskSource> {
        self.disk()?.source.as_ref()
    }

    /// The persistent volume, if the lot is one.
    pub fn volume(&self) -> Option<&PersistentVolume> {
        self.disk()?.volume.as_ref()
    }

    /// Whether the lot is indivisible, as persistent volumes and MOUNT disks are.
    pub fn is_unchoppable(&self) -> bool {
        self.disk().is_some_and(|disk| {
            disk.volume.is_some() || matches!(disk.source, Some(DiskSource::Mount { .. }))
        })
    }
}

impl fmt::Display for Lot {
    /// The suffix after the name in Mesos' text form: `(web)`, `(eng/web)[data:/mnt]`, `{REV}`.
    /// Empty for the plain lot.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(info) = self.info() else {
            return Ok(());
        };
        if let Some(role) = self.reserved_for() {
            write!(f, "({role})")?;
        }
        if let Some(disk) = &info.disk {
            f.write_str("[")?;
            match &disk.source {
                Some(DiskSource::Path { root }) => write!(f, "PATH:{root}")?,
                Some(DiskSource::Mount { root }) => write!(f, "MOUNT:{root}")?,
                None => {}
            }
            if let Some(volume) = &disk.volume {
                let comma = if disk.source.is_some() { "," } else { "" };
                let mode = if volume.read_only { ":ro" } else { "" };
                write!(f, "{comma}{}:{}{mode}", volume.id, volume.container_path)?;
            }
            f.write_str("]")?;
        }
        if info.revocable {
            f.write_str("{REV}")?;
        }
        if info.shared {
            f.write_str("<SHARED>")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Lot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_plain() {
            f.write_str("plain")
        } else {
            fmt::Display::fmt(self, f)
        }
    }
}
