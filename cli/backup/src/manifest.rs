//! The description of a backup, which is the last entry of its file.

use std::collections::BTreeMap;
use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

/// The version of the file's layout. Fields may be added to the manifest without changing it.
pub(crate) const FORMAT: u32 = 1;

/// The shipped frameworks that have a data directory, which is named after them.
pub(crate) const STATEFUL_FRAMEWORKS: [&str; 3] = ["batch", "functions", "pools"];

/// The contents of a backup, and the data that it lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupManifest {
    pub format: u32,
    /// The version of Allotment that wrote it.
    pub version: String,
    /// When the first part was copied, in seconds since the Unix epoch.
    pub started_at: i64,
    pub cluster_id: String,
    /// Whether the cluster has a CA.
    pub secured: bool,
    pub parts: Vec<BackupPart>,
    /// The parts that were unavailable. Empty in a complete backup.
    pub missing: Vec<MissingPart>,
    /// The data that no backup contains.
    pub not_included: Vec<ExcludedData>,
    /// The name of the masters' record of it. Only a backup into a directory has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) id: Option<String>,
    /// The id of each framework's replica group, which a forced start replaces.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) replica_groups: BTreeMap<String, String>,
}

/// One top-level file or directory of the archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupPart {
    pub kind: BackupPartKind,
    /// The framework's name or the master's address. Empty for the other kinds.
    pub name: String,
    /// Its name in the archive.
    pub path: String,
    /// The total size of its files, before compression.
    pub bytes: u64,
    /// The SHA-256 of each entry's path, a zero byte, its length (8 bytes, big-endian) and its
    /// contents, in the order of the archive.
    pub sha256: String,
}

/// The kinds of parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum BackupPartKind {
    Registry,
    /// The masters' secret, which decrypts the CA's key and the secrets in the registry.
    Keys,
    /// The data directory of one framework.
    Framework,
    Kubernetes,
    /// The audit log of one master.
    AuditLog,
}

/// A part that could not be copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MissingPart {
    pub kind: BackupPartKind,
    /// As in [`BackupPart`].
    pub name: String,
    pub reason: String,
}

/// Data that is outside every backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExcludedData {
    /// A category, such as `volume`.
    pub kind: String,
    pub description: String,
}

impl BackupPart {
    /// Writing the archive fills in the size and the checksum.
    pub(crate) fn new(kind: BackupPartKind, name: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            path: kind.path(name),
            bytes: 0,
            sha256: String::new(),
        }
    }
}

impl ExcludedData {
    pub fn new(kind: &str, description: impl Into<String>) -> Self {
        Self {
            kind: kind.to_owned(),
            description: description.into(),
        }
    }

    /// The exclusions that apply to every cluster.
    pub(crate) fn of_every_cluster() -> [Self; 5] {
        [
            ("volumes", "the data in volumes; use `allot volume export`"),
            ("sandboxes", "the sandboxes and logs of tasks"),
            ("images", "container images, which agents pull again"),
            (
                "files",
                "users' files, such as the inputs and outputs of jobs that are not spooled",
            ),
            (
                "configuration",
                "Unix accounts, the components' flags (/etc/allot/env) and the files that they name",
            ),
        ]
        .map(|(kind, description)| Self::new(kind, description))
    }
}

impl BackupPartKind {
    /// The part's name in the archive: one path component, unique for each kind and name.
    pub(crate) fn path(self, name: &str) -> String {
        const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
        let escaped = utf8_percent_encode(name, ESCAPED);
        match self {
            Self::Registry => "registry.backup".to_owned(),
            Self::Keys => "secret".to_owned(),
            Self::Framework if STATEFUL_FRAMEWORKS.contains(&name) => name.to_owned(),
            Self::Framework => format!("framework-{escaped}"),
            Self::Kubernetes => "kubernetes.backup".to_owned(),
            Self::AuditLog => format!("audit-{escaped}.log"),
        }
    }

    /// The part's name in messages.
    pub fn label(self, name: &str) -> String {
        match self {
            Self::Registry => "registry".to_owned(),
            Self::Keys => "keys".to_owned(),
            Self::Framework => format!("framework {name}"),
            Self::Kubernetes => "Kubernetes objects".to_owned(),
            Self::AuditLog => format!("audit log of {name}"),
        }
    }
}

impl fmt::Display for MissingPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = self.kind.label(&self.name);
        match self.kind {
            BackupPartKind::Keys => write!(f, "the {label} are incomplete ({})", self.reason),
            _ => write!(f, "the {label} could not be copied ({})", self.reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frameworks_name_never_leaves_its_directory_or_takes_another_parts() {
        let path = |name| BackupPartKind::Framework.path(name);
        assert_eq!(path("batch"), "batch");
        assert_eq!(path("master"), "framework-master");
        assert_eq!(path("../a b"), "framework-..%2Fa%20b");
    }
}
