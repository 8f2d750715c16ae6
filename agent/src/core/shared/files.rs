//! The checked contents of a volume of files.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use allotment_proto::allot;
use bytes::Bytes;

use super::{VolumeFilesError, relative};

/// For all volumes of one executor together.
pub(super) const BYTES_MAX: u64 = 3 << 20;
/// Each file takes at least a page of memory.
pub(super) const FILES_MAX: u64 = 10_000;

/// Files by their relative paths. No path lies below another, and none starts with `..`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files(pub BTreeMap<PathBuf, File>);

/// One file.
#[derive(Clone, PartialEq, Eq)]
pub struct File {
    /// It may be a secret, and belongs in no log or message.
    pub content: Bytes,
    /// Permission bits only.
    pub mode: u32,
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes, mode {:o}", self.content.len(), self.mode)
    }
}

/// How much of an executor's limit some files take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of files.
    pub n_files: u64,
    /// The length of their contents.
    pub bytes: u64,
}

impl Size {
    /// The sum of both.
    ///
    /// # Errors
    /// It exceeds the limit.
    pub fn plus(self, other: Self) -> Result<Self, VolumeFilesError> {
        let (n_files, bytes) = (self.n_files + other.n_files, self.bytes + other.bytes);
        if n_files > FILES_MAX || bytes > BYTES_MAX {
            return Err(VolumeFilesError::TooLarge { n_files, bytes });
        }
        Ok(Self { n_files, bytes })
    }
}

impl Files {
    /// # Errors
    /// What is invalid, and the fix.
    pub(super) fn read(asked: &allot::VolumeFiles) -> Result<Self, VolumeFilesError> {
        Size::default().plus(Size {
            n_files: asked.files.len() as u64,
            bytes: asked.files.iter().map(|f| f.content.len() as u64).sum(),
        })?;
        let mut files = BTreeMap::new();
        for file in &asked.files {
            let path = relative(&file.path)?;
            if path.as_os_str().is_empty() || path.to_string_lossy().starts_with("..") {
                return Err(VolumeFilesError::ReservedPath {
                    path: file.path.clone(),
                });
            }
            let (content, mode) = (file.content.clone(), file.mode());
            if mode > 0o777 {
                return Err(VolumeFilesError::Mode { path, mode });
            }
            if files.insert(path, File { content, mode }).is_some() {
                return Err(VolumeFilesError::DuplicatePath {
                    path: file.path.clone(),
                });
            }
        }
        // Paths are ordered by their components, so what lies below one comes right after it.
        let mut neighbours = files.keys().zip(files.keys().skip(1));
        if let Some((file, below)) = neighbours.find(|(file, next)| next.starts_with(file)) {
            return Err(VolumeFilesError::FileIsDirectory {
                file: file.clone(),
                below: below.clone(),
            });
        }
        Ok(Self(files))
    }

    /// What they count against the limit.
    pub fn size(&self) -> Size {
        Size {
            n_files: self.0.len() as u64,
            bytes: self.0.values().map(|file| file.content.len() as u64).sum(),
        }
    }
}
