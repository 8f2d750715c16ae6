//! The kinds of disk faults, and their form in messages and in JSON.

use std::{fmt, io};

use nix::errno::Errno;
use serde::{Deserialize, Serialize};

/// What is wrong with a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum DiskFaultKind {
    /// Stored bytes differ from those that were written.
    Damaged,
    /// It lacks acknowledged writes, for example because it is an older image.
    Reverted,
    /// A write does not return.
    Stalled,
    /// It has no space left.
    Full,
    /// It rejects writes.
    ReadOnly,
    /// Reads, writes or syncs fail. Kinds of later versions are read as this one.
    #[serde(other)]
    Failing,
}

impl DiskFaultKind {
    /// The fault behind an error. `None` if the disk is not its cause.
    pub fn of(error: &io::Error) -> Option<Self> {
        match Errno::from_raw(error.raw_os_error()?) {
            Errno::ENOSPC | Errno::EDQUOT | Errno::EFBIG => Some(Self::Full),
            Errno::EROFS | Errno::EPERM | Errno::EACCES => Some(Self::ReadOnly),
            Errno::EIO
            | Errno::EUCLEAN
            | Errno::EBADMSG
            | Errno::ESTALE
            | Errno::ENODEV
            | Errno::ENXIO
            | Errno::ENOTCONN => Some(Self::Failing),
            _ => None,
        }
    }

    /// Whether the data must be replaced, and does not recover together with the disk.
    pub const fn needs_repair(self) -> bool {
        matches!(self, Self::Damaged | Self::Reverted)
    }

    /// Its name in JSON, metrics and messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Reverted => "reverted",
            Self::Stalled => "stalled",
            Self::Full => "full",
            Self::ReadOnly => "read-only",
            Self::Failing => "failing",
        }
    }

    /// What an operator should do on the machine.
    pub const fn advice(self) -> &'static str {
        match self {
            Self::Damaged => "check the disk with `smartctl` and `dmesg`",
            Self::Reverted => "find out whether an older image was restored, or syncs are ignored",
            Self::Stalled => "check `dmesg`, and whether the file system is frozen",
            Self::Full => "free up space",
            Self::ReadOnly => "check `dmesg` and the permissions, and mount it writable",
            Self::Failing => "check `dmesg`, and replace the disk",
        }
    }
}

/// A fault of one machine's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskFault {
    /// The machine's host name.
    pub machine: String,
    /// What is wrong.
    #[serde(rename = "fault")]
    pub kind: DiskFaultKind,
    /// How it was noticed.
    pub detail: String,
}

impl fmt::Display for DiskFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (machine, kind) = (&self.machine, self.kind.name());
        write!(f, "the disk of {machine} is {kind} ({})", self.detail)
    }
}

/// A current or recent fault. It is the value of `disk` in `/health`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskHealth {
    /// The fault.
    #[serde(flatten)]
    pub fault: DiskFault,
    /// False if it has ended within the last hour.
    #[serde(rename = "active")]
    pub is_active: bool,
}

impl DiskHealth {
    /// The name of the gauge with the labels `machine` and `fault`, without a component's prefix.
    pub const METRIC: &'static str = "disk_fault";
    /// Its description.
    pub const METRIC_HELP: &'static str =
        "1 while a machine's disk has this fault, and 0 for an hour after it has ended";
    /// The gRPC metadata key in which a master's status carries it, as JSON.
    pub const METADATA: &'static str = "allot-disk-bin";

    /// The labels of the gauge.
    pub fn labels(&self) -> Vec<(&'static str, String)> {
        // A label's value is not escaped when it is encoded.
        let is_special = |c: char| c.is_control() || matches!(c, '"' | '\\');
        vec![
            ("machine", self.fault.machine.replace(is_special, "_")),
            ("fault", self.fault.kind.name().to_owned()),
        ]
    }

    /// Adds it to a response's metadata.
    pub fn add_to(&self, metadata: &mut tonic::metadata::MetadataMap) {
        let json = serde_json::json!(self).to_string();
        let value = tonic::metadata::MetadataValue::from_bytes(json.as_bytes());
        metadata.insert_bin(Self::METADATA, value);
    }

    /// Reads it from a response's metadata.
    pub fn from_metadata(metadata: &tonic::metadata::MetadataMap) -> Option<Self> {
        serde_json::from_slice(&metadata.get_bin(Self::METADATA)?.to_bytes().ok()?).ok()
    }
}

impl fmt::Display for DiskHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DiskFault {
            machine,
            kind,
            detail,
        } = &self.fault;
        match self.is_active {
            true => self.fault.fmt(f),
            false => write!(
                f,
                "the disk of {machine} was {} within the last hour ({detail})",
                kind.name()
            ),
        }
    }
}
