//! The validated contents of a `files` volume.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use allotment_proto::allot;
use bytes::Bytes;

use super::{VolumeFilesError, normalize_volume_path};

/// The size limit for all volumes of one executor together.
pub(super) const BYTES_MAX: u64 = 3 << 20;
/// Each file takes at least a page of memory.
pub(super) const FILES_MAX: u64 = 10_000;

/// Files by their relative paths. No path lies below another, and none starts with `..`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeFileSet(pub BTreeMap<PathBuf, VolumeFile>);

/// One file of a `files` volume.
#[derive(Clone, PartialEq, Eq)]
pub struct VolumeFile {
    /// The content. It may be a secret, so it must not appear in logs or messages.
    pub content: Bytes,
    /// Permission bits only.
    pub mode: u32,
}

impl fmt::Debug for VolumeFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes, mode {:o}", self.content.len(), self.mode)
    }
}

/// The amount that a set of files counts against an executor's limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VolumeFilesSize {
    /// The number of files.
    pub n_files: u64,
    /// The total length of their contents.
    pub bytes: u64,
}

impl VolumeFilesSize {
    /// Adds two sizes.
    ///
    /// # Errors
    /// The sum exceeds a limit.
    pub fn plus(self, other: Self) -> Result<Self, VolumeFilesError> {
        let (n_files, bytes) = (self.n_files + other.n_files, self.bytes + other.bytes);
        if n_files > FILES_MAX || bytes > BYTES_MAX {
            return Err(VolumeFilesError::TooLarge { n_files, bytes });
        }
        Ok(Self { n_files, bytes })
    }
}

impl VolumeFileSet {
    /// # Errors
    /// The files exceed a limit, or a path or mode is invalid.
    #[doc(hidden)]
    pub fn from_wire(wire: &allot::VolumeFiles) -> Result<Self, VolumeFilesError> {
        VolumeFilesSize::default().plus(VolumeFilesSize {
            n_files: wire.files.len() as u64,
            bytes: wire.files.iter().map(|f| f.content.len() as u64).sum(),
        })?;
        let mut files = BTreeMap::new();
        for file in &wire.files {
            let path = normalize_volume_path(&file.path)?;
            if path.as_os_str().is_empty() || path.to_string_lossy().starts_with("..") {
                return Err(VolumeFilesError::ReservedPath {
                    path: file.path.clone(),
                });
            }
            let (content, mode) = (file.content.clone(), file.mode());
            if mode > 0o777 {
                return Err(VolumeFilesError::Mode { path, mode });
            }
            if files.insert(path, VolumeFile { content, mode }).is_some() {
                return Err(VolumeFilesError::DuplicatePath {
                    path: file.path.clone(),
                });
            }
        }
        // Paths are ordered by their components, so a path's descendants directly follow it.
        let mut neighbours = files.keys().zip(files.keys().skip(1));
        if let Some((file, below)) = neighbours.find(|(file, next)| next.starts_with(file)) {
            return Err(VolumeFilesError::FileIsDirectory {
                file: file.clone(),
                below: below.clone(),
            });
        }
        Ok(Self(files))
    }

    /// The amount that these files count against the limits.
    pub fn size(&self) -> VolumeFilesSize {
        VolumeFilesSize {
            n_files: self.0.len() as u64,
            bytes: self.0.values().map(|file| file.content.len() as u64).sum(),
        }
    }
}
