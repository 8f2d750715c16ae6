//! Checks the files that a submit file names on the submitting machine, each only once.

use std::collections::BTreeSet;
use std::path::Path;

use allotment_proto::allot::JobSpec;

use super::error::SubmitFileError;
use super::spec::NODE;
use super::values::unquoted;
use super::world::{Kind, World};
use crate::core::outcome::is_inside;
use crate::table::{MARK, fill};

/// The number of bytes that are read from a program: enough for its first line.
const HEAD: usize = 256;

pub(super) struct Files<'a> {
    world: &'a dyn World,
    /// The paths that passed their check. Most jobs share their files.
    seen: BTreeSet<String>,
}

impl<'a> Files<'a> {
    pub(super) fn new(world: &'a dyn World) -> Self {
        Self {
            world,
            seen: BTreeSet::new(),
        }
    }

    pub(super) fn folder(&mut self, folder: &str) -> Result<(), SubmitFileError> {
        if self.seen.contains(folder) || folder.contains(MARK) {
            return Ok(());
        }
        match self.world.kind(Path::new(folder)) {
            Some(Kind::Directory) => {
                self.seen.insert(folder.to_owned());
                Ok(())
            }
            Some(Kind::File) => Err(SubmitFileError::NotDirectory {
                path: folder.to_owned(),
            }),
            None => Err(SubmitFileError::DirectoryNotFound {
                path: folder.to_owned(),
            }),
        }
    }

    pub(super) fn file(&mut self, path: &str) -> Result<(), SubmitFileError> {
        // The actual path may not be known until the job starts.
        let is_open = path.contains(NODE) || path.contains("$$(") || path.contains(MARK);
        if is_open || self.seen.contains(path) {
            return Ok(());
        }
        match self.world.kind(Path::new(path)) {
            Some(Kind::File) => {
                self.seen.insert(path.to_owned());
                Ok(())
            }
            Some(Kind::Directory) => Err(SubmitFileError::NotFile {
                path: path.to_owned(),
            }),
            None => Err(SubmitFileError::FileNotFound {
                path: path.to_owned(),
            }),
        }
    }

    /// Checks a file that the job will write, and its directory.
    pub(super) fn place(&mut self, path: &str) -> Result<(), SubmitFileError> {
        if let Some(folder) = Path::new(path).parent() {
            self.folder(&folder.to_string_lossy())?;
        }
        match self.world.kind(Path::new(path)) {
            Some(Kind::Directory) => Err(SubmitFileError::OutputIsDirectory {
                path: path.to_owned(),
            }),
            Some(Kind::File) | None => Ok(()),
        }
    }

    /// Whether the paths of a pattern are valid with the words of one job. It gives no reason.
    pub(super) fn exist(&mut self, pattern: &JobSpec, words: &[&str]) -> bool {
        let is_marked = |path: &&String| path.starts_with('/') && path.contains(MARK);
        let inputs = pattern.transfer_input.iter().flat_map(|list| &list.items);
        let mut inputs = inputs.chain(&pattern.input).filter(is_marked);
        let mut names = pattern.transfer_output.iter().flat_map(|list| &list.items);
        let folders = [&pattern.initial_dir, &pattern.output_destination];
        let mut folders = folders.into_iter().flatten().filter(is_marked);
        let outputs = [&pattern.output, &pattern.error, &pattern.log];
        let mut outputs = outputs.into_iter().flatten().filter(is_marked);
        inputs.all(|path| self.world.kind(Path::new(&*fill(path, words))).is_some())
            && names.all(|name| is_inside(&fill(name, words)))
            && folders.all(|path| self.folder(&fill(path, words)).is_ok())
            && outputs.all(|path| {
                let path = fill(path, words);
                let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
                folder.is_empty() || self.folder(folder).is_ok()
            })
    }

    /// Checks a program that will be transferred: the kernel must be able to start it.
    pub(super) fn program(&mut self, path: &str) -> Result<(), SubmitFileError> {
        if self.seen.contains(path) {
            return Ok(());
        }
        self.file(path)
            .map_err(|error| SubmitFileError::MissingProgram {
                error: Box::new(error),
            })?;
        // A file that is unreadable here may still be readable for the user who runs it.
        let head = self.world.head(Path::new(path), HEAD).unwrap_or_default();
        let problem = unstartable(path, &head);
        if problem.is_some() {
            self.seen.remove(path);
        }
        problem.map_or(Ok(()), Err)
    }

    /// Resolves an input: a URL, a file or a directory. A trailing `/` selects only a directory's
    /// contents.
    pub(super) fn input(&mut self, folder: &str, item: &str) -> Result<String, SubmitFileError> {
        let item = unquoted(item);
        if let Some((scheme, _)) = item.split_once("://") {
            return match scheme.to_ascii_lowercase().as_str() {
                "file" => self.input(folder, item.split_at(scheme.len() + 3).1),
                _ => Ok(item.to_owned()),
            };
        }
        let path = Path::new(folder).join(item.trim_end_matches('/'));
        let path = path.to_string_lossy().into_owned();
        if self.seen.contains(&path) || self.world.kind(Path::new(&path)) != Some(Kind::Directory) {
            return self.file(&path).map(|()| path);
        }
        let inside = if item.ends_with('/') { "/" } else { "" };
        Ok(path + inside)
    }
}

/// Explains why the kernel cannot start a script with a byte-order mark or Windows line endings.
fn unstartable(path: &str, head: &[u8]) -> Option<SubmitFileError> {
    let marked = [&b"\xEF\xBB\xBF#!"[..], b"\xFF\xFE#\0", b"\xFE\xFF\0#"];
    if marked.iter().any(|mark| head.starts_with(mark)) {
        return Some(SubmitFileError::ByteOrderMark {
            path: path.to_owned(),
        });
    }
    let line = head
        .strip_prefix(b"#!")?
        .split(|byte| *byte == b'\n')
        .next()?;
    let interpreter = line.strip_suffix(b"\r")?;
    let interpreter = String::from_utf8_lossy(interpreter.trim_ascii()).into_owned();
    Some(SubmitFileError::WindowsLineEndings {
        path: path.to_owned(),
        interpreter,
    })
}
