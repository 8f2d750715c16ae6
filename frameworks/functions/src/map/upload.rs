//! Finds the local files that a command names, so that it sees them on its worker too.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, io};

use allotment_projects::command::mentioned;
use allotment_projects::internal::{ENTRY_LEN, NamedFile, NamedFiles};
use allotment_projects::manifest::Manifest;
use allotment_projects::omission::OmissionCause;
use anyhow::Context as _;
use bytes::Bytes;
use nix::libc::{S_IFDIR, S_IFREG};
use prost::Message as _;

use crate::archive::{Packer, UNPACKED_LEN_MAX, enclosed};
use crate::bytecode::BYTECODE;
use crate::internal::definition::PAYLOAD_LEN_MAX;
use crate::job::{JobFile, JobSpec};

const ENTRIES_MAX: usize = 10_000;
/// Longer words are not paths.
const PATH_LEN_MAX: usize = 4096;

/// Why something that a command names is missing on its worker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum NotSent {
    #[error("{} is outside this directory, so it is not sent; run the map from a directory above it, or use --shared on a shared file system", .0.display())]
    Outside(PathBuf),
    #[error("{} is not sent, because one command's files are limited to {PAYLOAD_LEN_MAX} bytes; use --send or --shared", .0.display())]
    TooLarge(PathBuf),
    #[error("the directory {} is empty on the workers, because it is too large to send; use --send or --shared", .0.display())]
    LargeDirectory(PathBuf),
    #[error("{} is not sent: {}", .0.display(), .1)]
    Unreadable(PathBuf, std::io::Error),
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
    /// The links that are sent as directories, until the receiver of the results takes them.
    pub(crate) followed: Arc<Mutex<BTreeSet<PathBuf>>>,
    /// The files that are left out by the rules of a project, and have had their note.
    reported: BTreeSet<PathBuf>,
    /// What was left out. The caller takes these.
    pub omissions: Vec<NotSent>,
}

fn job_file(file: NamedFile) -> JobFile {
    JobFile {
        path: file.path,
        mode: file.mode,
        contents: file.data.into(),
        modified: file.modified_secs,
        ..JobFile::default()
    }
}

fn why_not_sent(path: PathBuf, cause: OmissionCause) -> NotSent {
    let advice = match cause {
        OmissionCause::Secret | OmissionCause::Environment | OmissionCause::ClusterData => {
            format!(
                "to send it, add the line `!{}` to .allotignore",
                path.display()
            )
        }
        OmissionCause::Unreadable => "check its permissions".to_owned(),
        _ => "use --shared".to_owned(),
    };
    NotSent::Unreadable(path, io::Error::other(format!("{cause}; {advice}")))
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

    /// Notes what a selection has left out or followed, and returns its files.
    fn take(&mut self, mut selected: NamedFiles) -> impl Iterator<Item = JobFile> + use<> {
        for (path, cause) in selected.omitted {
            let is_new = self.reported.len() > ENTRIES_MAX || self.reported.insert(path.clone());
            if is_new && !path.ends_with(BYTECODE) {
                self.omissions.push(why_not_sent(path, cause));
            }
        }
        if !selected.followed.is_empty() {
            let mut followed = self.followed.lock().unwrap_or_else(PoisonError::into_inner);
            followed.append(&mut selected.followed);
        }
        selected.files.into_iter().map(job_file)
    }

    fn empty_directory(&mut self, path: &Path) -> impl Iterator<Item = JobFile> + use<> {
        self.take(NamedFiles::without_contents(Path::new("."), path))
    }

    /// A path below this directory, and its metadata if it exists. The parent of a missing one goes
    /// into `files`, because a command that writes there needs it.
    fn find(&mut self, text: &[u8], files: &mut Vec<JobFile>) -> Option<(PathBuf, fs::Metadata)> {
        let mut written = Path::new(OsStr::from_bytes(text));
        // A project lies at the user's path, so its absolute paths work.
        if written.is_absolute()
            && self.project.is_some()
            && let Ok(current) = std::env::current_dir()
            && let Ok(below) = written.strip_prefix(current)
            && written.is_file()
        {
            written = below;
        }
        if text.len() > PATH_LEN_MAX || written.is_absolute() {
            return None;
        }
        let Some(path) = enclosed(written) else {
            self.omissions.extend(
                (written.file_name().is_some() && written.exists() && !self.is_in_project(written))
                    .then(|| NotSent::Outside(written.to_owned())),
            );
            return None;
        };
        let metadata = path.metadata().ok();
        if metadata.is_none()
            && let Some(parent) = path.ancestors().skip(1).find(|it| it.is_dir())
        {
            files.extend(self.empty_directory(parent));
        }
        Some((path, metadata?))
    }

    /// The archive with what the command's own words name, and with `sent`.
    ///
    /// # Errors
    /// A file cannot be read or is outside this directory, or the archive is too large.
    pub fn pack(&mut self, command: &[Vec<u8>], sent: &[PathBuf]) -> anyhow::Result<Vec<u8>> {
        let (mut packer, mut directories) = (Packer::default(), Vec::new());
        self.fixed = mentioned(command);
        for text in self.fixed.clone() {
            let Some((path, metadata)) = self.find(&text, &mut directories) else {
                continue;
            };
            if (sent.iter().filter_map(|it| enclosed(it))).any(|it| path.starts_with(it)) {
                continue;
            }
            // A small one is sent even if the project has it, for agents that are too old for that.
            let is_in_project = self.is_in_project(&path);
            let len_max = match is_in_project || metadata.is_dir() {
                true => PAYLOAD_LEN_MAX as u64,
                false => UNPACKED_LEN_MAX.saturating_sub(packer.len),
            };
            match NamedFiles::read(Path::new("."), &path, len_max, ENTRIES_MAX) {
                Some(selected) => {
                    for file in self.take(selected) {
                        let name = Path::new(OsStr::from_bytes(&file.path));
                        if file.is(S_IFREG) {
                            let text = name.to_str();
                            let text = text.with_context(|| {
                                format!("{} is not a UTF-8 name", name.display())
                            })?;
                            packer.add_bytes(text, file.contents.to_vec(), file.mode & 0o100 != 0);
                        } else if name == path && file.is(S_IFDIR) {
                            directories.push(file);
                        }
                    }
                }
                None if is_in_project => {}
                None if metadata.is_dir() => {
                    directories.extend(self.empty_directory(&path));
                    self.omissions.push(NotSent::LargeDirectory(path));
                }
                None => anyhow::bail!(
                    "the command's files exceed {UNPACKED_LEN_MAX} bytes at {}; use --project or --shared",
                    path.display()
                ),
            }
        }
        directories.dedup();
        self.directories = directories;
        for path in sent {
            let name =
                enclosed(path).with_context(|| NotSent::Outside(path.clone()).to_string())?;
            packer.add_path(&name.to_string_lossy(), path)?;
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
            match NamedFiles::read(Path::new("."), &path, room, ENTRIES_MAX) {
                Some(selected) => {
                    room = room.saturating_sub(selected.len);
                    spec.files.extend(self.take(selected));
                }
                None if self.is_in_project(&path) => {}
                None if metadata.is_dir() => {
                    spec.files.extend(self.empty_directory(&path));
                    self.omissions.push(NotSent::LargeDirectory(path));
                }
                None => self.omissions.push(NotSent::TooLarge(path)),
            }
        }
    }
}

impl From<JobSpec> for Bytes {
    fn from(spec: JobSpec) -> Self {
        spec.encode_to_vec().into()
    }
}
