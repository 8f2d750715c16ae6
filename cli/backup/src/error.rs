//! The errors of backups and restores, and their exit codes.

use std::io;
use std::path::{Path, PathBuf};

use allotment_operator::failure::{CliError, usage};

use crate::manifest::{FORMAT, MissingPart};

/// Why a backup cannot be taken, read or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    #[error("cannot read {}: {cause}", path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error("cannot write {}: {cause}", path.display())]
    Write { path: PathBuf, cause: io::Error },
    #[error(
        "{} is not a file of `allot backup`; a file of `allot master backup` is restored with \
         `allot master restore`",
        file.display()
    )]
    NotABackup { file: PathBuf },
    #[error(
        "{} has format {found}, and this version reads format {FORMAT}; use the version that \
         wrote it",
        file.display()
    )]
    NewerFormat { file: PathBuf, found: u32 },
    #[error("{} is truncated or damaged: {reason}; use another backup", file.display())]
    Damaged { file: PathBuf, reason: String },
    #[error("{} is encrypted; pass its passphrase with --passphrase-file", file.display())]
    PassphraseRequired { file: PathBuf },
    #[error("{} is not encrypted; omit --passphrase-file if you expect that", file.display())]
    NotEncrypted { file: PathBuf },
    #[error(
        "the passphrase does not decrypt {}; use the one that the backup was made with",
        file.display()
    )]
    WrongPassphrase { file: PathBuf },
    #[error(
        "the passphrase in {} has {len} bytes; use at least {min}, for example from `openssl rand \
         -base64 32`",
        file.display()
    )]
    ShortPassphrase {
        file: PathBuf,
        len: usize,
        min: usize,
    },
    #[error(
        "{} is not empty, and a restore overwrites nothing; stop the components that use it and \
         move it aside",
        directory.display()
    )]
    Occupied { directory: PathBuf },
    #[error(
        "no backup was written, because {}; start or repair what is named, or pass \
         --allow-missing for a partial backup",
        parts.iter().map(ToString::to_string).collect::<Vec<_>>().join(", and ")
    )]
    Unavailable { parts: Vec<MissingPart> },
    #[error(
        "master {address} is too old for `allot backup`; upgrade it, or save the registry with \
         `allot master backup`"
    )]
    OldMaster { address: String },
    #[error("cannot restore the registry")]
    Registry(#[source] allotment_master::RegistryError),
    #[error("cannot restore the queue in {}: {cause}", directory.display())]
    Queue {
        directory: PathBuf,
        cause: allotment_batch::internal::store::QueueStoreError,
    },
    /// A call to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] anyhow::Error),
}

impl BackupError {
    pub(crate) fn reading(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |cause| Self::Read {
            path: path.to_owned(),
            cause,
        }
    }

    pub(crate) fn writing(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |cause| Self::Write {
            path: path.to_owned(),
            cause,
        }
    }

    /// Converts it to an error with the matching exit code of `allot`.
    pub fn with_exit_code(self) -> anyhow::Error {
        match self {
            Self::Cluster(error) => error,
            Self::Unavailable { .. } => CliError::Unreachable(self.to_string()).into(),
            Self::Read { .. }
            | Self::NotABackup { .. }
            | Self::NewerFormat { .. }
            | Self::Damaged { .. }
            | Self::PassphraseRequired { .. }
            | Self::NotEncrypted { .. }
            | Self::WrongPassphrase { .. }
            | Self::ShortPassphrase { .. }
            | Self::Occupied { .. } => usage(self),
            Self::Write { .. }
            | Self::OldMaster { .. }
            | Self::Registry(_)
            | Self::Queue { .. } => self.into(),
        }
    }
}
