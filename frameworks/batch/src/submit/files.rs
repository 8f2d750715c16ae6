//! Checks the files that a submit file names on the submitting machine, each only once.

use std::collections::BTreeSet;
use std::path::Path;

use allotment_proto::internal::allot::JobSpec;

use super::error::SubmitPathError;
use super::spec::NODE_PLACEHOLDER;
use super::submit_host::{SubmitEnvironment, SubmitPathKind};
use super::values::unquoted;
use crate::internal::core::output_transfer::is_inside_sandbox;
use crate::internal::table::{MARK, fill};

/// The number of bytes that are read from a program: enough for its first line.
const HEAD_BYTES: usize = 256;

pub(super) struct SubmitFileChecker<'a> {
    environment: &'a dyn SubmitEnvironment,
    /// The paths that passed their check. Most jobs share their files.
    seen: BTreeSet<String>,
}

impl<'a> SubmitFileChecker<'a> {
    pub(super) fn new(environment: &'a dyn SubmitEnvironment) -> Self {
        Self {
            environment,
            seen: BTreeSet::new(),
        }
    }

    pub(super) fn check_directory(&mut self, directory: &str) -> Result<(), SubmitPathError> {
        if self.seen.contains(directory) || directory.contains(MARK) {
            return Ok(());
        }
        match self.environment.kind(Path::new(directory)) {
            Some(SubmitPathKind::Directory) => {
                self.seen.insert(directory.to_owned());
                Ok(())
            }
            Some(SubmitPathKind::File) => Err(SubmitPathError::NotDirectory {
                path: directory.to_owned(),
            }),
            None => Err(SubmitPathError::DirectoryNotFound {
                path: directory.to_owned(),
            }),
        }
    }

    pub(super) fn check_file(&mut self, path: &str) -> Result<(), SubmitPathError> {
        // The actual path may not be known until the job starts.
        let is_unresolved =
            path.contains(NODE_PLACEHOLDER) || path.contains("$$(") || path.contains(MARK);
        if is_unresolved || self.seen.contains(path) {
            return Ok(());
        }
        match self.environment.kind(Path::new(path)) {
            Some(SubmitPathKind::File) => {
                self.seen.insert(path.to_owned());
                Ok(())
            }
            Some(SubmitPathKind::Directory) => Err(SubmitPathError::NotFile {
                path: path.to_owned(),
            }),
            None => Err(SubmitPathError::FileNotFound {
                path: path.to_owned(),
            }),
        }
    }

    /// Checks a file that the job will write, and its directory.
    pub(super) fn check_output(&mut self, path: &str) -> Result<(), SubmitPathError> {
        if let Some(directory) = Path::new(path).parent() {
            self.check_directory(&directory.to_string_lossy())?;
        }
        match self.environment.kind(Path::new(path)) {
            Some(SubmitPathKind::Directory) => Err(SubmitPathError::OutputIsDirectory {
                path: path.to_owned(),
            }),
            Some(SubmitPathKind::File) | None => Ok(()),
        }
    }

    /// Whether the paths of a table pattern are valid once they are filled with the words of one
    /// job. Unlike the other checks, it builds no error.
    pub(super) fn are_paths_valid(&mut self, pattern: &JobSpec, words: &[&str]) -> bool {
        let is_marked = |path: &&String| path.starts_with('/') && path.contains(MARK);
        let inputs = pattern.transfer_input.iter().flat_map(|list| &list.items);
        let mut inputs = inputs.chain(&pattern.input).filter(is_marked);
        let mut names = pattern.transfer_output.iter().flat_map(|list| &list.items);
        let directories = [&pattern.initial_dir, &pattern.output_destination];
        let mut directories = directories.into_iter().flatten().filter(is_marked);
        let outputs = [&pattern.output, &pattern.error, &pattern.log];
        let mut outputs = outputs.into_iter().flatten().filter(is_marked);
        inputs.all(|path| {
            self.environment
                .kind(Path::new(&*fill(path, words)))
                .is_some()
        }) && names.all(|name| is_inside_sandbox(&fill(name, words)))
            && directories.all(|path| self.check_directory(&fill(path, words)).is_ok())
            && outputs.all(|path| {
                let path = fill(path, words);
                let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
                directory.is_empty() || self.check_directory(directory).is_ok()
            })
    }

    /// Checks a program that will be transferred: the kernel must be able to start it.
    pub(super) fn check_program(&mut self, path: &str) -> Result<(), SubmitPathError> {
        if self.seen.contains(path) {
            return Ok(());
        }
        self.check_file(path)
            .map_err(|error| SubmitPathError::MissingProgram {
                error: Box::new(error),
            })?;
        // A file that is unreadable here may still be readable for the user who runs it.
        let head = self
            .environment
            .head(Path::new(path), HEAD_BYTES)
            .unwrap_or_default();
        let problem = unstartable(path, &head);
        if problem.is_some() {
            self.seen.remove(path);
        }
        problem.map_or(Ok(()), Err)
    }

    /// Resolves an input: a URL, a file or a directory. A trailing `/` selects only a directory's
    /// contents.
    pub(super) fn resolve_input(
        &mut self,
        directory: &str,
        item: &str,
    ) -> Result<String, SubmitPathError> {
        let item = unquoted(item);
        if let Some((scheme, _)) = item.split_once("://") {
            return match scheme.to_ascii_lowercase().as_str() {
                "file" => self.resolve_input(directory, item.split_at(scheme.len() + 3).1),
                _ => Ok(item.to_owned()),
            };
        }
        let path = Path::new(directory).join(item.trim_end_matches('/'));
        let path = path.to_string_lossy().into_owned();
        if self.seen.contains(&path)
            || self.environment.kind(Path::new(&path)) != Some(SubmitPathKind::Directory)
        {
            return self.check_file(&path).map(|()| path);
        }
        let inside = if item.ends_with('/') { "/" } else { "" };
        Ok(path + inside)
    }
}

/// Explains why the kernel cannot start a script with a byte-order mark or Windows line endings.
fn unstartable(path: &str, head: &[u8]) -> Option<SubmitPathError> {
    let marked = [&b"\xEF\xBB\xBF#!"[..], b"\xFF\xFE#\0", b"\xFE\xFF\0#"];
    if marked.iter().any(|mark| head.starts_with(mark)) {
        return Some(SubmitPathError::ByteOrderMark {
            path: path.to_owned(),
        });
    }
    let line = head
        .strip_prefix(b"#!")?
        .split(|byte| *byte == b'\n')
        .next()?;
    let interpreter = line.strip_suffix(b"\r")?;
    let interpreter = String::from_utf8_lossy(interpreter.trim_ascii()).into_owned();
    Some(SubmitPathError::WindowsLineEndings {
        path: path.to_owned(),
        interpreter,
    })
}
