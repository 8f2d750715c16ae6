//! Finds the local files that a command names, so that it sees them on its worker too.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use allotment_projects::command::mentioned;
use allotment_projects::manifest::Manifest;
use anyhow::Context as _;
use bytes::Bytes;
use nix::libc::S_IFDIR;
use prost::Message as _;
use walkdir::WalkDir;

use crate::archive::{Packer, enclosed};
use crate::internal::definition::PAYLOAD_LEN_MAX;
use crate::job::{JobFile, JobSpec};

/// The size of a file's entry without its name and data.
const ENTRY_LEN: u64 = 32;
const ENTRIES_MAX: usize = 10_000;
/// Longer words are not paths.
const PATH_LEN_MAX: usize = 4096;

/// Why something that a command names is missing on its worker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum NotSent {
    #[error("{} is outside this directory, so it is not sent; run the map from a directory above it, or use --shared", .0.display())]
    Outside(PathBuf),
    #[error("{} is not sent, because one command's files are limited to {PAYLOAD_LEN_MAX} bytes; use --send or --shared", .0.display())]
    TooLarge(PathBuf),
    #[error("the directory {} is empty on the workers, because it is too large to send; use --send or --shared", .0.display())]
    LargeDirectory(PathBuf),
    #[error("{} is not sent: {}", .0.display(), .1)]
    Unreadable(PathBuf, std::io::Error),
}

/// The size of a directory's contents, if they fit into `room`.
fn tree_len(directory: &Path, room: u64) -> Option<u64> {
    let mut entries = WalkDir::new(directory)
        .follow_links(true)
        .into_iter()
        .enumerate();
    entries.try_fold(0, |sum, (n, entry)| {
        let entry = entry.ok().filter(|_| n < ENTRIES_MAX)?;
        let len = if entry.file_type().is_file() {
            entry.metadata().ok()?.len()
        } else {
            0
        };
        Some(sum + len + ENTRY_LEN + entry.path().as_os_str().len() as u64).filter(|it| *it <= room)
    })
}

/// The size that an input adds to its command, if it names a file.
pub fn file_len(value: &[u8]) -> u64 {
    let path = Path::new(OsStr::from_bytes(value));
    let metadata = enclosed(path).and_then(|_| path.metadata().ok());
    metadata.map_or(0, |it| it.len() + ENTRY_LEN + value.len() as u64)
}

/// The files of a map's commands.
#[derive(Debug, Default)]
pub struct Uploads {
    /// The paths in the command itself, which are sent once.
    fixed: BTreeSet<Vec<u8>>,
    /// The directories of those, which an archive would lack if they are empty.
    directories: Vec<JobFile>,
    /// The project, and the directory in it where the commands start.
    project: Option<(Manifest, PathBuf)>,
    /// What was left out. The caller takes these.
    pub omissions: Vec<NotSent>,
}

fn directory(path: &Path) -> JobFile {
    JobFile {
        path: path.as_os_str().as_bytes().to_owned(),
        mode: S_IFDIR,
        ..JobFile::default()
    }
}

impl Uploads {
    /// For commands that also have a project, and run in its directory `start`.
    pub fn with_project(manifest: Manifest, start: PathBuf) -> Self {
        let project = Some((manifest, start));
        Self {
            project,
            ..Self::default()
        }
    }

    /// Whether the workers have this path even if it is not sent here.
    fn is_in_project(&self, path: &Path) -> bool {
        (self.project.as_ref()).is_some_and(|(manifest, start)| {
            enclosed(&start.join(path)).is_some_and(|it| manifest.has_contents_of(&it))
        })
    }

    /// A path below this directory, and its metadata if it exists. The parent of a missing one goes
    /// into `files`, because a command that writes there needs it.
    fn find(&mut self, text: &[u8], files: &mut Vec<JobFile>) -> Option<(PathBuf, fs::Metadata)> {
        let written = Path::new(OsStr::from_bytes(text));
        if text.len() > PATH_LEN_MAX || written.is_absolute() {
            return None;
        }
        let Some(path) = enclosed(written) else {
            self.omissions.extend(
                (written.is_file() && !self.is_in_project(written))
                    .then(|| NotSent::Outside(written.to_owned())),
            );
            return None;
        };
        let metadata = path.metadata().ok();
        if metadata.is_none() {
            files.extend(
                path.ancestors()
                    .skip(1)
                    .find(|it| it.is_dir())
                    .map(directory),
            );
        }
        Some((path, metadata?))
    }

    /// The archive with what the command's own words name, and with `sent`.
    ///
    /// # Errors
    /// A file cannot be read or is outside this directory, or the archive is too large.
    pub fn pack(&mut self, command: &[Vec<u8>], sent: &[PathBuf]) -> anyhow::Result<Vec<u8>> {
        let (mut paths, mut directories) = (sent.to_owned(), Vec::new());
        self.fixed = mentioned(command);
        for text in self.fixed.clone() {
            match self.find(&text, &mut directories) {
                Some((path, _))
                    if sent
                        .iter()
                        .filter_map(|it| enclosed(it))
                        .any(|it| path.starts_with(it)) => {}
                // A small one is sent in any case, for agents that are too old for projects.
                Some((path, _))
                    if self.is_in_project(&path)
                        && tree_len(&path, PAYLOAD_LEN_MAX as u64).is_none() => {}
                Some((path, metadata)) if metadata.is_dir() => {
                    directories.push(directory(&path));
                    match tree_len(&path, PAYLOAD_LEN_MAX as u64) {
                        Some(_) => paths.push(path),
                        None => self.omissions.push(NotSent::LargeDirectory(path)),
                    }
                }
                Some((path, metadata)) if metadata.is_file() => paths.push(path),
                _ => {}
            }
        }
        directories.dedup();
        self.directories = directories;
        let mut packer = Packer::default();
        for path in paths {
            let name =
                enclosed(&path).with_context(|| NotSent::Outside(path.clone()).to_string())?;
            packer.add_path(&name.to_string_lossy(), &path)?;
        }
        packer.finish()
    }

    /// Adds the directories that every command needs. With the input `values`, it also adds the files
    /// that those and the command's words name.
    pub fn add_files(&mut self, spec: &mut JobSpec, values: Option<&Vec<Vec<u8>>>) {
        spec.files.clone_from(&self.directories);
        let Some(values) = values else { return };
        let mut room = (PAYLOAD_LEN_MAX as u64).saturating_sub(spec.encoded_len() as u64);
        let others = mentioned(&spec.words);
        let inputs = BTreeSet::from_iter(values);
        let others = others.iter().filter(|it| !inputs.contains(it));
        let mut seen = BTreeSet::new();
        for text in values.iter().chain(others) {
            if self.fixed.contains(text) {
                continue;
            }
            let n_before = spec.files.len();
            let found = self
                .find(text, &mut spec.files)
                .filter(|(path, _)| seen.insert(path.clone()));
            let Some((path, metadata)) = found else {
                room = room.saturating_sub(if spec.files.len() > n_before {
                    ENTRY_LEN + text.len() as u64
                } else {
                    0
                });
                continue;
            };
            match tree_len(&path, room) {
                Some(len) => {
                    room -= len;
                    self.add_tree(&path, &mut spec.files);
                }
                None if self.is_in_project(&path) => {}
                None if metadata.is_dir() => {
                    spec.files.push(directory(&path));
                    self.omissions.push(NotSent::LargeDirectory(path));
                }
                None => self.omissions.push(NotSent::TooLarge(path)),
            }
        }
    }

    fn add_tree(&mut self, root: &Path, files: &mut Vec<JobFile>) {
        for entry in WalkDir::new(root).follow_links(true).into_iter().flatten() {
            let (path, kind) = (entry.path(), entry.file_type());
            let read = || {
                let metadata = path.metadata()?;
                Ok(JobFile {
                    mode: metadata.mode(),
                    contents: Bytes::from(fs::read(path)?),
                    modified: metadata.mtime().try_into().unwrap_or(0),
                    ..directory(path)
                })
            };
            match kind.is_file().then(read) {
                Some(Ok(file)) => files.push(file),
                Some(Err(error)) => self
                    .omissions
                    .push(NotSent::Unreadable(path.to_owned(), error)),
                None => files.extend(kind.is_dir().then(|| directory(path))),
            }
        }
    }
}

impl From<JobSpec> for Bytes {
    fn from(spec: JobSpec) -> Self {
        spec.encode_to_vec().into()
    }
}
