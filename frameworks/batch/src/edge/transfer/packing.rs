//! Packs the new files of a command without a project into an archive of results, so that they are
//! delivered by the rule of projects.

use allotment_framework_sdk::sandbox::SandboxEntry;
use allotment_projects::internal::{DataChecksum, MAGIC, archive_end, file_header};

use super::TransferAttemptError;
use super::sandbox::{ReadTarget, RunSandbox};
use crate::edge::submit_files::output::OutputWriter;
use crate::internal::core::TransferFile;
use crate::internal::project::ResultsArchive;

/// A command's directories may be large and only for its own use, such as a build's.
const STAYS: &str = "only a job with a project returns directories, so use `--project .`";

/// The contents of an archive.
pub(super) struct PackedResults {
    /// The name of the archive among the files of the transfer.
    name: String,
    files: Vec<TransferFile>,
    /// The directories that are only reported.
    skipped: Vec<String>,
}

impl PackedResults {
    /// Moves the files that go beside an archive into it, and drops an empty one. `entries` are those
    /// at the top of the sandbox.
    pub(super) async fn take(
        sandbox: &RunSandbox<'_>,
        entries: &[SandboxEntry],
        files: &mut Vec<TransferFile>,
    ) -> Result<Option<Self>, TransferAttemptError> {
        let is_archive = |it: &TransferFile| ResultsArchive::at(it.to.as_ref()).is_some();
        let request = sandbox.transfer;
        let (Some(wanted), Some(at)) = (&request.wanted, request.files.iter().position(is_archive))
        else {
            return Ok(None);
        };
        let mut archive = files.remove(at);
        let is_beside = |it: &mut TransferFile| {
            !it.standard && it.to == format!("{}/{}", wanted.directory, it.name)
        };
        let mut packed = Self {
            name: format!("{}/", archive.name),
            files: files.extract_if(.., is_beside).collect(),
            skipped: sandbox.filled_directories(entries, usize::MAX).await,
        };
        for link in packed.files.iter_mut().filter(|it| it.size.is_none()) {
            let mut len = 0;
            sandbox.read(link, ReadTarget::Length(&mut len)).await?;
            link.size = Some(len);
        }
        if packed.files.is_empty() && packed.skipped.is_empty() {
            return Ok(None);
        }
        archive.name.clone_from(&packed.name);
        archive.size = Some(packed.files.iter().filter_map(|it| it.size).sum());
        files.push(archive);
        Ok(Some(packed))
    }

    /// No file of the sandbox has the archive's name, because that ends with a slash.
    pub(super) fn is_archive(&self, file: &TransferFile) -> bool {
        file.name == self.name
    }

    /// Writes the archive to the current file of `output`.
    pub(super) async fn write(
        &self,
        sandbox: &RunSandbox<'_>,
        output: &mut OutputWriter,
    ) -> Result<(), TransferAttemptError> {
        output.write(&MAGIC).await?;
        for file in &self.files {
            let (len, mut checksum) = (file.size.unwrap_or_default(), DataChecksum::default());
            let header = file_header(&file.name, file.mode.unwrap_or(0o666), len);
            output.write(&header).await?;
            if len > 0 {
                let target = ReadTarget::Archive(output, &mut checksum);
                sandbox.read(file, target).await?;
            }
            output.write(&checksum.finish()).await?;
        }
        Ok(output.write(&archive_end(&self.skipped, STAYS)).await?)
    }
}
