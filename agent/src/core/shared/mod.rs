//! The shared volumes of a default executor, as its tasks mount them (`allot/v1/groups.proto`).
//!
//! The containerizer's `spec` checks what a group asks for. `replace`: the messages that replace
//! the files of a volume. See `docs/design/shared-volumes.md`.

mod replace;

pub(super) use allotment_containerizer::spec::shared::add_shared_volumes;
pub use allotment_containerizer::spec::shared::{
    FilesReplacement, SharedPart, SharedVolumeCommand, SharedVolumeContents, SharedVolumeError,
    SharedVolumeSet, SharedVolumeSpecError, VolumeFile, VolumeFileSet, VolumeFilesError,
    VolumeFilesSize, VolumePathError,
};
