//! Errors in the shared volumes of a group.

use std::path::PathBuf;

use allotment_proto::convert::ResourceError;

use super::files::{BYTES_MAX, FILES_MAX};
use super::{NAME_LEN_MAX, PART_LEN_MAX, PATH_LEN_MAX, VOLUMES_MAX};
use crate::spec::volumes::PersistentMountError;

/// Why a shared volume or a mount of one is rejected. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SharedVolumeError {
    #[error(transparent)]
    Resources(#[from] ResourceError),
    #[error(transparent)]
    PersistentVolume(#[from] PersistentMountError),
    #[error("a sub path of the volume {volume:?}, but {error}")]
    SubPath {
        volume: String,
        error: VolumePathError,
    },
    #[error(
        "the shared volume {name:?}, which its executor does not have; add it to the executor's \
         `shared_volumes`"
    )]
    Unknown { name: String },
    #[error("two shared volumes at {path:?}; give each mount its own path")]
    DuplicateMount { path: String },
    #[error(
        "an `fs_group`, which is a group inside an image; run the task in an image from a \
         registry, or omit `fs_group`"
    )]
    FsGroupWithoutImage,
    #[error("{count} shared volumes; the limit is {VOLUMES_MAX}")]
    TooMany { count: usize },
    #[error("the `fs_group` {}; use a lower id", u32::MAX)]
    FsGroupTooHigh,
    #[error(
        "a shared volume named \"{name:.NAME_LEN_MAX$}\"; use 1 to {NAME_LEN_MAX} letters, \
         digits, dashes and underscores"
    )]
    InvalidName { name: String },
    #[error("the shared volume {name:?}, but {error}")]
    Definition {
        name: String,
        error: SharedVolumeSpecError,
    },
}

/// What is wrong with the definition of one shared volume.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SharedVolumeSpecError {
    #[error(transparent)]
    Files(#[from] VolumeFilesError),
    #[error("its `memory_bytes` is 0; give it a size")]
    ZeroMemory,
    #[error(
        "its executor has no persistent volume with the `container_path` {path:?}; add it to the \
         executor's resources"
    )]
    NoPersistentVolume { path: String },
    #[error("it has no source; set `empty`, `files` or `persistent`")]
    NoSource,
    #[error("two volumes have that name; rename one")]
    DuplicateName,
}

/// Why the files of a volume are rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VolumeFilesError {
    #[error(transparent)]
    Path(#[from] VolumePathError),
    #[error(
        "the executor's volumes would have {n_files} files with {bytes} bytes; the limits are \
         {FILES_MAX} files and {BYTES_MAX} bytes"
    )]
    TooLarge { n_files: u64, bytes: u64 },
    #[error("the path {path:?} is empty or starts with `..`, which is reserved; rename the file")]
    ReservedPath { path: String },
    #[error("the file {path:?} has the mode 0{mode:o}; use one from 0 to 0777")]
    Mode { path: PathBuf, mode: u32 },
    #[error("two files have the path {path:?}; remove one")]
    DuplicatePath { path: String },
    #[error("{file:?} is both a file and a directory of {below:?}; rename one")]
    FileIsDirectory { file: PathBuf, below: PathBuf },
}

/// Why a path inside a shared volume is rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VolumePathError {
    #[error("a path has {len} bytes; the limit is {PATH_LEN_MAX}")]
    TooLong { len: usize },
    #[error(
        "the path {path:?} is invalid; give a relative one without `..`, whose parts have at most \
         {PART_LEN_MAX} bytes"
    )]
    Malformed { path: String },
}
