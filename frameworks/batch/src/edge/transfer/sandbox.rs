//! Lists and reads the sandbox of an ended run, on its agent.

use std::time::Duration;

use allotment_framework_sdk::sandbox::{SandboxEntry, Sandboxes, SandboxesError, Window};
use allotment_projects::internal::DataChecksum;
use allotment_proto::output_files;
use allotment_types::{ExponentialBackoff, FrameworkId};
use futures_util::StreamExt as _;

use super::{TransferAttemptError, TransferManifest};
use crate::edge::submit_files::output::OutputWriter;
use crate::internal::core::output_transfer::{
    OutputSelection, WantedOutput, is_internal_file, is_plain_name, replacement_remark,
    touched_by_run,
};
use crate::internal::core::{OutputTransfer, OutputTransferError, TransferFile, plugins};

/// The number of attempts to read a file, each resuming where the last one stopped, with a backoff
/// from 0.1 s to 1.6 s. After that the whole transfer is retried.
const ATTEMPTS: u32 = 6;
/// The delays between attempts to resume reading a file.
const FILE_RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(100), Duration::from_millis(1600));
/// The maximum directory depth that is transferred.
const DEPTH_MAX: usize = 64;
/// The maximum number of directories that are looked into, because each takes a request.
const DIRECTORIES_MAX: usize = 100;
/// How much of a plugin's error is read.
const MESSAGE_BYTES_MAX: usize = 1000;

/// The receiver of a file's contents.
pub(super) enum ReadTarget<'a> {
    Output(&'a mut OutputWriter),
    Archive(&'a mut OutputWriter, &'a mut DataChecksum),
    Message(&'a mut Vec<u8>),
    Length(&'a mut u64),
}

/// The sandbox of one run.
pub(super) struct RunSandbox<'a> {
    pub(super) transfer: &'a OutputTransfer,
    pub(super) sandboxes: &'a Sandboxes,
    pub(super) framework: FrameworkId,
}

impl RunSandbox<'_> {
    pub(super) async fn list(&self, path: &str) -> Result<Vec<SandboxEntry>, TransferAttemptError> {
        let OutputTransfer { agent, task, .. } = self.transfer;
        let listed = self.sandboxes.list(agent, &self.framework, task, path);
        listed.await.map_err(|error| match error {
            // The agent has deleted the sandbox.
            SandboxesError::NotFound(error) if path.is_empty() => {
                TransferAttemptError::Local(OutputTransferError::Gone(error))
            }
            error => TransferAttemptError::Remote(format!("the listing of \"{path}\""), error),
        })
    }

    /// The names of the first `n_max` directories among top-level `entries` that may hold results.
    pub(super) async fn filled_directories(
        &self,
        entries: &[SandboxEntry],
        n_max: usize,
    ) -> Vec<String> {
        // Programs keep their caches and settings in hidden directories.
        let is_reported = |it: &&SandboxEntry| {
            let name = it.name.as_str();
            it.directory && is_plain_name(name) && !name.starts_with('.') && !is_internal_file(name)
        };
        let mut names = Vec::new();
        for directory in entries.iter().filter(is_reported).take(DIRECTORIES_MAX) {
            if names.len() < n_max
                && !(self.list(&directory.name).await).is_ok_and(|it| it.is_empty())
            {
                names.push(directory.name.clone());
            }
        }
        names
    }

    /// What the user must know about the files that `manifest` leaves out. `entries` are those at the
    /// top of the sandbox.
    pub(super) async fn remarks(
        &self,
        mut entries: Vec<SandboxEntry>,
        manifest: &TransferManifest,
    ) -> Vec<String> {
        let mut remarks = Vec::from_iter(replacement_remark(&manifest.files));
        remarks.extend(manifest.skipped.iter().map(|path| {
            format!("{path} was not returned, because it is a link, a device or nested too deeply")
        }));
        let selection = self.transfer.wanted.as_ref().map(|it| &it.selection);
        if let (Some(OutputSelection::Changed { inputs }), None) =
            (selection, &self.transfer.checkpoint)
        {
            let is_touched = touched_by_run(&entries, inputs);
            entries.retain(|it| it.directory && is_touched(it));
            remarks.extend(self.filled_directories(&entries, 1).await.iter().map(|name| {
                format!(
                    "its directory {name} was not returned; only those in transfer_output_files are \
                     (`transfer_output` over gRPC)"
                )
            }));
        }
        remarks
    }

    /// Whether a name resolves to a regular file within the sandbox.
    pub(super) async fn has_file(&self, name: &str) -> Result<bool, TransferAttemptError> {
        let OutputTransfer { agent, task, .. } = self.transfer;
        let empty_window = Window {
            length: Some(0),
            ..Window::default()
        };
        match (self
            .sandboxes
            .read(agent, &self.framework, task, name, empty_window))
        .await
        {
            Ok(_) => Ok(true),
            Err(SandboxesError::NotFound(_) | SandboxesError::Refused(_)) => Ok(false),
            Err(error) => Err(TransferAttemptError::Remote(name.to_owned(), error)),
        }
    }

    /// Reads the error of a failed plugin, if there is one.
    pub(super) async fn plugin_error(
        &self,
    ) -> Result<Option<OutputTransferError>, TransferAttemptError> {
        if !self.transfer.has_plugins {
            return Ok(None);
        }
        let entries = self.list("").await?;
        let Some(entry) = entries
            .iter()
            .find(|entry| entry.name == plugins::ERROR_FILE)
        else {
            return Ok(None);
        };
        let mut message: Vec<u8> = Vec::new();
        self.read(
            &TransferFile::from_entry(entry, entry.name.clone(), ""),
            ReadTarget::Message(&mut message),
        )
        .await?;
        let message = String::from_utf8_lossy(&message);
        let (direction, error) = message.split_once(' ').unwrap_or_default();
        Ok(Some(OutputTransferError::Plugin {
            input: direction == "in",
            error: error.trim().replace('\n', "; "),
        }))
    }

    /// Looks up an explicitly named file or directory.
    pub(super) async fn add_named_output(
        &self,
        name: &str,
        wanted: &WantedOutput,
        manifest: &mut TransferManifest,
    ) -> Result<(), TransferAttemptError> {
        let path = name.trim_end_matches('/');
        let (parent, last) = path.rsplit_once('/').unwrap_or(("", path));
        let listed = match self.list(parent).await {
            Err(TransferAttemptError::Remote(
                _,
                SandboxesError::NotFound(_) | SandboxesError::Refused(_),
            )) => Vec::new(),
            listed => listed?,
        };
        let Some(entry) = listed.iter().find(|entry| entry.name == last) else {
            manifest.missing.push(name.to_owned());
            return Ok(());
        };
        let mut to = wanted.arrival_directory(path);
        let below = wanted.directory.len() + 1;
        let ends = to.match_indices('/').map(|(at, _)| at).chain([to.len()]);
        let parents = ends.filter(|at| *at >= below);
        (manifest.directories).extend(parents.map(|at| directory_entry("", &to[..at], 0o755)));
        if !entry.directory {
            manifest
                .files
                .push(TransferFile::from_entry(entry, path.to_owned(), &to));
            return Ok(());
        }
        if !name.ends_with('/') || wanted.preserve_paths {
            to = format!("{to}/{last}");
            manifest
                .directories
                .push(directory_entry(path, &to, entry.mode));
        }
        self.walk(path, to, manifest).await
    }

    /// Collects everything below a directory.
    async fn walk(
        &self,
        path: &str,
        destination: String,
        manifest: &mut TransferManifest,
    ) -> Result<(), TransferAttemptError> {
        let mut pending = vec![(path.to_owned(), destination, 0)];
        while let Some((path, destination, depth)) = pending.pop() {
            let entries = self.list(&path).await?;
            for entry in entries
                .into_iter()
                .filter(|entry| is_plain_name(&entry.name))
            {
                let below = format!("{path}/{}", entry.name);
                if entry.directory && depth < DEPTH_MAX {
                    let to = format!("{destination}/{}", entry.name);
                    manifest
                        .directories
                        .push(directory_entry(&below, &to, entry.mode));
                    pending.push((below, to, depth + 1));
                } else if entry.file.is_some() {
                    manifest
                        .files
                        .push(TransferFile::from_entry(&entry, below, &destination));
                } else {
                    manifest.skipped.get_or_insert(below);
                }
            }
        }
        Ok(())
    }

    /// Reads a file, resuming at the last offset after an interruption.
    pub(super) async fn read(
        &self,
        file: &TransferFile,
        mut target: ReadTarget<'_>,
    ) -> Result<(), TransferAttemptError> {
        let OutputTransfer { agent, task, .. } = self.transfer;
        let mut offset = 0;
        let mut pause = FILE_RETRY.first;
        let mut attempt = 1;
        loop {
            let window = Window {
                offset,
                length: None,
                follow: false,
            };
            // Without the prefix, `stdout` means the stream and not the job's own file.
            let is_ambiguous = !file.standard && output_files::is_stream(&file.name);
            let path = format!("{}{}", if is_ambiguous { "./" } else { "" }, file.name);
            let reading = self
                .sandboxes
                .read(agent, &self.framework, task, &path, window);
            let error = match reading.await {
                Ok(mut pieces) => loop {
                    match pieces.next().await {
                        Some(Ok(piece)) => {
                            match &mut target {
                                ReadTarget::Output(output) => output.write(&piece).await?,
                                ReadTarget::Archive(output, checksum) => {
                                    checksum.update(&piece);
                                    output.write(&piece).await?;
                                }
                                ReadTarget::Length(len) => **len += piece.len() as u64,
                                ReadTarget::Message(text) => {
                                    text.extend(piece.iter().take(MESSAGE_BYTES_MAX - text.len()))
                                }
                            }
                            offset += piece.len() as u64;
                        }
                        Some(Err(error)) => break error,
                        None => return Ok(()),
                    }
                },
                Err(error) => error,
            };
            match error {
                SandboxesError::Away(_) if attempt < ATTEMPTS => {
                    tokio::time::sleep(pause).await;
                    pause = FILE_RETRY.after(pause);
                    attempt += 1;
                }
                // The job deleted its own output, or the whole sandbox is gone.
                SandboxesError::NotFound(_) if file.standard => {
                    return self.list("").await.map(drop);
                }
                error => return Err(TransferAttemptError::Remote(file.name.clone(), error)),
            }
        }
    }
}

fn directory_entry(name: &str, to: &str, mode: u32) -> TransferFile {
    TransferFile {
        name: name.to_owned(),
        size: None,
        to: to.to_owned(),
        append: false,
        standard: false,
        mode: Some(mode & 0o777),
    }
}
