//! Splits files and directories into chunks for transfer between the queue and remote submitters.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use allotment_proto::internal::allot::FilePiece;

/// The maximum number of file bytes in one chunk.
pub const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// A file has the sticky bit, which means nothing else for files, until its last chunk is written.
const INCOMPLETE: u32 = 0o1000;
/// The maximum directory depth that is sent, because symlinks can form cycles.
const DEPTH_MAX: usize = 64;

/// An iterator over the chunks of a file or directory tree. A directory precedes its contents.
/// Symlinks are followed.
#[derive(Debug)]
pub struct FileChunks {
    /// The entries still to visit: local path, transfer name and depth.
    pending: Vec<(PathBuf, String, usize)>,
    file: Option<(File, FilePiece)>,
}

impl FileChunks {
    /// Iterates over the file or directory at `path`, sending it as `name`.
    pub fn new(path: &str, name: &str) -> Self {
        Self {
            pending: vec![(path.into(), name.trim_end_matches('/').to_owned(), 0)],
            file: None,
        }
    }

    fn step(&mut self) -> io::Result<Option<FilePiece>> {
        loop {
            if let Some((file, piece)) = self.file.take() {
                let mut data = Vec::new();
                if (&file)
                    .take(CHUNK_BYTES_MAX as u64)
                    .read_to_end(&mut data)?
                    == CHUNK_BYTES_MAX
                {
                    let offset = Some(piece.offset() + CHUNK_BYTES_MAX as u64);
                    self.file = Some((
                        file,
                        FilePiece {
                            offset,
                            ..piece.clone()
                        },
                    ));
                }
                return Ok(Some(FilePiece {
                    data: Some(data.into()),
                    ..piece
                }));
            }
            let Some((path, name, depth)) = self.pending.pop() else {
                return Ok(None);
            };
            let metadata = match fs::metadata(&path) {
                // Skip dangling symlinks.
                Err(error) if error.kind() == io::ErrorKind::NotFound && depth > 0 => continue,
                metadata => metadata?,
            };
            let piece = FilePiece {
                path: name,
                mode: metadata.permissions().mode() & 0o777,
                ..FilePiece::default()
            };
            if metadata.is_file() {
                self.file = Some((File::open(&path)?, piece));
            } else if depth > DEPTH_MAX {
                return Err(io::Error::other(
                    "nested too deeply; check for a symlink loop",
                ));
            } else if metadata.is_dir() {
                for entry in fs::read_dir(&path)? {
                    let entry = entry?;
                    let name = format!("{}/{}", piece.path, entry.file_name().to_string_lossy());
                    self.pending.push((entry.path(), name, depth + 1));
                }
                return Ok(Some(FilePiece {
                    folder: Some(true),
                    ..piece
                }));
            }
        }
    }
}

impl Iterator for FileChunks {
    type Item = io::Result<FilePiece>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step().transpose()
    }
}

/// Writes one chunk of a file to `path`. Returns whether it was the last chunk, after which the
/// file is synced to disk.
///
/// # Errors
/// An I/O error occurs, an earlier chunk is missing, or this one was written with other contents.
pub fn write(piece: &FilePiece, path: &Path) -> io::Result<bool> {
    if piece.offset() == 0 {
        // An existing file may be read-only.
        let _ = fs::remove_file(path);
    }
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(piece.offset() == 0)
        .mode(INCOMPLETE | 0o600)
        .open(path)
        .map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if piece.offset() > 0 => {
                io::Error::new(error.kind(), "its first chunk is missing")
            }
            _ => error,
        })?;
    write_into(piece, &file)
}

/// Like [`write()`], for an open file.
pub(crate) fn write_into(piece: &FilePiece, file: &File) -> io::Result<bool> {
    let Some(n_stored) = file.metadata()?.len().checked_sub(piece.offset()) else {
        return Err(io::Error::other("an earlier chunk is missing"));
    };
    // A chunk may be repeated. A change in place would look like damage to the disk.
    let n_stored = usize::try_from(n_stored).unwrap_or(usize::MAX);
    let mut stored = vec![0; n_stored.min(piece.data().len())];
    file.read_exact_at(&mut stored, piece.offset())?;
    if !piece.data().starts_with(&stored) {
        return Err(io::Error::other(
            "a chunk differs from the one that was sent before",
        ));
    }
    file.write_all_at(piece.data(), piece.offset())?;
    let is_last = piece.data().len() < CHUNK_BYTES_MAX;
    if is_last {
        file.set_permissions(Permissions::from_mode(piece.mode & 0o777 | 0o400))?;
        file.sync_all()?;
    }
    Ok(is_last)
}

/// Whether [`write()`] has begun a file, and has not had its last chunk.
pub(crate) fn is_incomplete(metadata: &fs::Metadata) -> bool {
    metadata.is_file() && metadata.permissions().mode() & INCOMPLETE != 0
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{CHUNK_BYTES_MAX as PIECE, FileChunks as Pieces};
