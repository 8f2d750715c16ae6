//! Output that waits in the spool for its submit machine.
//!
//! Each task of a run has a directory with its files, numbered in order, and a manifest that says
//! where they belong. The manifest is written last, so a directory without one is ignored.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use allotment_files::internal::{FileMode, replace};
use prost::Message as _;

use super::submit_files::FileHost;
use super::submit_files::operations::{FileError, OutputStep};
use super::submit_files::output::OutputWriter;
use super::transfer::{TransferManifest, run_blocking};
use crate::internal::core::checkpoints::FILES;
use crate::internal::core::{OutputTransfer, OutputTransferError, TransferFile};
use crate::internal::project::CommandStreams;

const MANIFEST: &str = "manifest";

/// The stored form of a [`TransferManifest`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct KeptManifest {
    #[prost(message, repeated, tag = "1")]
    files: Vec<KeptFile>,
    #[prost(message, repeated, tag = "2")]
    directories: Vec<KeptFile>,
    #[prost(message, repeated, tag = "3")]
    remapped: Vec<KeptFile>,
    #[prost(string, repeated, tag = "4")]
    missing: Vec<String>,
    /// The error of a plugin's upload.
    #[prost(string, optional, tag = "5")]
    upload_error: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeptFile {
    #[prost(string, tag = "1")]
    to: String,
    #[prost(bool, tag = "2")]
    append: bool,
    #[prost(bool, tag = "3")]
    standard: bool,
    #[prost(uint32, optional, tag = "4")]
    mode: Option<u32>,
}

impl From<&TransferFile> for KeptFile {
    fn from(file: &TransferFile) -> Self {
        Self {
            to: file.to.clone(),
            append: file.append,
            standard: file.standard,
            mode: file.mode,
        }
    }
}

impl From<&KeptFile> for TransferFile {
    fn from(file: &KeptFile) -> Self {
        Self {
            name: String::new(),
            size: None,
            to: file.to.clone(),
            append: file.append,
            standard: file.standard,
            mode: file.mode,
        }
    }
}

impl KeptManifest {
    /// Redirects the files of `manifest` into `directory`, and returns their real destinations.
    /// `None` if nothing is destined for the submit machine.
    pub(super) fn redirect(
        manifest: &mut TransferManifest,
        directory: &str,
        failure: Option<&OutputTransferError>,
    ) -> Option<Self> {
        manifest.files.retain(|file| file.to != "/dev/null");
        if manifest.files.is_empty() && manifest.directories.is_empty() {
            return None;
        }
        let convert = |files: &[TransferFile]| files.iter().map(KeptFile::from).collect::<Vec<_>>();
        let kept = Self {
            files: convert(&manifest.files),
            directories: convert(&std::mem::take(&mut manifest.directories)),
            remapped: convert(&std::mem::take(&mut manifest.remapped)),
            missing: std::mem::take(&mut manifest.missing),
            upload_error: match failure {
                Some(OutputTransferError::Plugin { error, .. }) => Some(error.clone()),
                _ => None,
            },
        };
        for (index, file) in manifest.files.iter_mut().enumerate() {
            (file.to, file.append, file.mode) =
                (format!("{directory}/{FILES}/{index}"), false, None);
        }
        Some(kept)
    }

    /// Stores the manifest durably, after all files have arrived.
    pub(super) fn write(&self, directory: &str) -> Result<(), OutputTransferError> {
        let path = Path::new(directory).join(MANIFEST);
        let written = replace(&path, &self.encode_to_vec(), FileMode::Umask);
        written.map_err(|error| OutputTransferError::Write {
            path: path.display().to_string(),
            error: error.to_string(),
            errno: error.raw_os_error().map_or(0, i32::unsigned_abs),
            standard: false,
        })
    }
}

/// The manifests below a run's directory, with the directory of each.
fn read_manifests(directory: &str) -> io::Result<Vec<(PathBuf, KeptManifest)>> {
    let mut manifests = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        match fs::read(path.join(MANIFEST)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            bytes => {
                let manifest = KeptManifest::decode(bytes?.as_slice());
                manifests.push((path, manifest.map_err(io::Error::other)?));
            }
        }
    }
    if manifests.is_empty() {
        return Err(io::ErrorKind::NotFound.into());
    }
    manifests.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(manifests)
}

/// Writes the output that is kept in `directory` to its destinations, with the result that a direct
/// transfer would have had. It can be repeated.
pub(super) async fn deliver(
    request: &OutputTransfer,
    directory: String,
    (host, command): (&FileHost, Option<CommandStreams>),
) -> Result<(), FileError> {
    let manifests = run_blocking(move || {
        read_manifests(&directory)
            .map_err(|error| OutputTransferError::Gone(format!("cannot read {directory}: {error}")))
    });
    let mut problems = Vec::new();
    for (path, manifest) in manifests.await.map_err(FileError::Output)? {
        let mut output = OutputWriter::new(host, request, command.clone());
        for remapped in &manifest.remapped {
            output
                .push(OutputStep::CreateParents(remapped.into()))
                .await?;
        }
        for directory in &manifest.directories {
            output
                .push(OutputStep::CreateDirectory(directory.into()))
                .await?;
        }
        for (index, file) in manifest.files.iter().enumerate() {
            output.push(OutputStep::StartFile(file.into())).await?;
            output
                .append_spooled(path.join(FILES).join(index.to_string()))
                .await?;
        }
        output.push(OutputStep::Commit).await?;
        if let Some(error) = manifest.upload_error {
            let input = false;
            problems.insert(0, OutputTransferError::Plugin { input, error });
        } else if !manifest.missing.is_empty() && path.ends_with(request.task.as_str()) {
            // Only node 0 must produce the files in `transfer_output_files`.
            problems.push(OutputTransferError::Missing(manifest.missing));
        }
    }
    problems
        .into_iter()
        .next()
        .map(FileError::Output)
        .map_or(Ok(()), Err)
}
