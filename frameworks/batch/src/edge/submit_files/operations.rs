//! The operations on a job's files. They block, and run on the machine that has the files.
//!
//! Their JSON is a wire format between replicas, which may have different versions.

use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use allotment_proto::internal::allot::{ClusterSubmission, JobUser};
use bytes::Bytes;
use prost::Message as _;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::edge::output_files::OutputFiles;
use crate::edge::output_paths;
use crate::edge::spool::ServedInput;
use crate::file_chunks::CHUNK_BYTES_MAX;
use crate::internal::core::spool::JobFileAccess;
use crate::internal::core::{OutputTransferError, TransferFile};
use crate::internal::project::CommandStreams;
use crate::internal::store::logs::{ForwardedText, write_forwarded};
use crate::owner;

/// A request, which comes with data and returns data.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::edge) enum FileOperation {
    /// Checks the paths that a cluster will write. The data is its submission.
    CheckSubmission,
    /// Returns the next chunk of the session's input. One below [`CHUNK_BYTES_MAX`] is the last.
    ReadInput(ServedInput),
    /// Continues the output of a task.
    WriteOutput {
        task: String,
        steps: Vec<OutputStep>,
        #[serde(default)]
        command: Option<CommandStreams>,
    },
    /// Appends to an event log, durably.
    WriteEvents {
        path: String,
        texts: Vec<ForwardedText>,
    },
    /// Returns a chunk of a regular file.
    Read {
        path: String,
        offset: u64,
    },
    /// Writes the data to a regular file.
    Write(FileWrite),
    Remove {
        path: String,
    },
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::edge) struct FileWrite {
    pub(in crate::edge) path: String,
    pub(in crate::edge) offset: u64,
    /// The letters of `condor_chirp put -mode`.
    pub(in crate::edge) flags: String,
    /// The permissions of a new file.
    pub(in crate::edge) mode: Option<u32>,
}

/// A call of [`OutputFiles`].
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::edge) enum OutputStep {
    CreateParents(TransferFile),
    CreateDirectory(TransferFile),
    MakeEmpty(TransferFile),
    StartFile(TransferFile),
    /// Writes this many bytes of the operation's data.
    Write(usize),
    Commit,
    /// It reads with the queue's permissions, so it never crosses a link.
    #[serde(skip)]
    AppendSpooled(PathBuf),
}

/// Why an operation failed.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub(in crate::edge) enum FileError {
    /// The operation may have been performed.
    #[error("the queue has no connection to a replica on machine {host}; see `allot status`")]
    Disconnected { host: String },
    #[error("{message}")]
    Io { message: String, is_denied: bool },
    #[error("cannot write the output: {0:?}")]
    Output(OutputTransferError),
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        Self::Io {
            message: error.to_string(),
            is_denied: error.kind() == io::ErrorKind::PermissionDenied,
        }
    }
}

/// The state of one session.
#[derive(Debug)]
pub(in crate::edge) struct OpenFiles {
    access: JobFileAccess,
    input: Option<mpsc::Receiver<io::Result<Bytes>>>,
    output: Option<OutputFiles>,
}

impl OpenFiles {
    pub(super) const fn new(access: JobFileAccess) -> Self {
        Self {
            access,
            input: None,
            output: None,
        }
    }

    pub(super) fn perform(
        &mut self,
        operation: FileOperation,
        data: Bytes,
    ) -> Result<Bytes, FileError> {
        let user = self.access.user.as_ref();
        match operation {
            FileOperation::ReadInput(input) => return Ok(self.read_input(input)?),
            FileOperation::Read { path, offset } => {
                return Ok(read(self.access.user_for(&path), path.as_ref(), offset)?);
            }
            FileOperation::CheckSubmission => {
                let mut cluster = ClusterSubmission::decode(data).map_err(io::Error::other)?;
                cluster.template.user = user.cloned();
                output_paths::check(&cluster).map_err(io::Error::other)?;
            }
            FileOperation::WriteOutput {
                task,
                steps,
                command,
            } => {
                (self.write_output((&task, command), steps, data)).map_err(FileError::Output)?;
            }
            FileOperation::WriteEvents { path, texts } => write_forwarded(user, &path, texts)?,
            FileOperation::Write(request) => write(user, &request, &data)?,
            FileOperation::Remove { path } => owner::act_as(user, || std::fs::remove_file(path))?,
        }
        Ok(Bytes::new())
    }

    fn read_input(&mut self, input: ServedInput) -> io::Result<Bytes> {
        let pieces = match &mut self.input {
            Some(pieces) => pieces,
            unopened => {
                let ((out, pieces), user) = (mpsc::channel(4), self.access.user.clone());
                // It waits for a slow agent, so it must not occupy the pool that replication uses.
                std::thread::Builder::new().spawn(move || input.send(user.as_ref(), &out))?;
                unopened.insert(pieces)
            }
        };
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES_MAX
            && let Some(piece) = pieces.blocking_recv()
        {
            chunk.extend_from_slice(&piece?);
        }
        Ok(chunk.into())
    }

    fn write_output(
        &mut self,
        (task, command): (&str, Option<CommandStreams>),
        steps: Vec<OutputStep>,
        mut data: Bytes,
    ) -> Result<(), OutputTransferError> {
        let started = self.output.take();
        let mut output = started
            .unwrap_or_else(|| OutputFiles::new(task, self.access.clone()).of_command(command));
        for step in steps {
            match step {
                OutputStep::CreateParents(file) => output.create_parents(&file)?,
                OutputStep::CreateDirectory(directory) => output.create_directory(&directory)?,
                OutputStep::MakeEmpty(file) => output.make_empty(&file)?,
                OutputStep::StartFile(file) => output.start_file(&file)?,
                OutputStep::Write(len) => output.write(&data.split_to(len.min(data.len())))?,
                OutputStep::AppendSpooled(path) => output.append_spooled(&path)?,
                OutputStep::Commit => return output.commit(),
            }
        }
        self.output = Some(output);
        Ok(())
    }
}

fn read(user: Option<&JobUser>, path: &Path, offset: u64) -> io::Result<Bytes> {
    let (mut file, mut data) = (owner::read(user, path)?, Vec::new());
    file.seek(SeekFrom::Start(offset))?;
    file.take(CHUNK_BYTES_MAX as u64).read_to_end(&mut data)?;
    Ok(data.into())
}

fn write(user: Option<&JobUser>, request: &FileWrite, data: &[u8]) -> io::Result<()> {
    let (path, mut flags) = (Path::new(&request.path), OFlags::WRONLY);
    for letter in request.flags.chars() {
        flags |= match letter {
            'r' | 'w' => OFlags::empty(),
            'c' => OFlags::CREATE,
            't' => OFlags::TRUNC,
            'a' => OFlags::APPEND,
            'x' => OFlags::EXCL,
            _ => {
                return Err(io::Error::other(
                    "the mode may contain only the letters w, c, t, a and x",
                ));
            }
        };
    }
    let is_new = owner::act_as(user, || Ok(!path.exists()))?;
    let file = owner::require_regular_file(user, owner::open(user, path, flags)?)?;
    owner::act_as(user, || {
        if let Some(mode) = request.mode.filter(|_| is_new) {
            file.set_permissions(std::fs::Permissions::from_mode(mode & 0o777))?;
        }
        // With O_APPEND, Linux ignores the offset.
        file.write_all_at(data, request.offset)
    })
}
