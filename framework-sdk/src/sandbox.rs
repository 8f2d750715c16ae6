//! Reads the files in tasks' sandboxes from their agents, also while the tasks write them.
//!
//! [`Sandboxes`] finds agents by id at their current address. [`Sandbox`] is the agent at one
//! address.

use std::time::Duration;

use allotment_proto::allot::sandbox_client::SandboxClient;
use allotment_proto::{MESSAGE_LEN_MAX, allot};
use allotment_types::{FrameworkId, TaskId};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::channel;

pub use allotment_proto::allot::SandboxEntry;
pub use allotment_proto::timed_logs::LogStart;
pub use logs::LogEvent;
pub use sandboxes::{Sandboxes, SandboxesError};

mod logs;
mod sandboxes;

/// How long an agent may take to respond. The data of a followed file has no timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a sandbox could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SandboxError {
    /// The agent is unreachable, or the connection broke. Retry from the last position.
    #[error("{0}")]
    Unavailable(String),
    /// The agent has no such task or file.
    #[error("{0}")]
    NotFound(String),
    /// The agent rejected the request, and a retry will not help.
    #[error("{0}")]
    Refused(String),
}

/// Reads the sandboxes of one agent; cheap to clone.
#[derive(Debug, Clone)]
pub struct Sandbox {
    address: String,
    client: SandboxClient<Channel>,
}

/// The byte range of a file to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Window {
    /// The offset of the first byte.
    pub offset: u64,
    /// The maximum number of bytes. `None` reads to the end.
    pub length: Option<u64>,
    /// Keeps reading as the file grows, until the task has ended.
    pub follow: bool,
}

/// A position in a file, from which to resume after a broken connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Position {
    /// The file's identity, from [`SandboxEntry::file`] or an earlier [`FileChunk`]. `None` means
    /// the file that currently has the name.
    pub file: Option<u64>,
    /// The byte offset in the file.
    pub offset: u64,
}

/// The former name of [`FileChunk`].
pub use self::FileChunk as Piece;

/// A chunk of a sandbox file that is read or followed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileChunk {
    /// The contents.
    pub bytes: Bytes,
    /// The position of the next chunk, unless the file is rotated.
    pub next: Position,
    /// Data before this chunk may be missing, because a rotated file was deleted unread.
    pub gap: bool,
}

impl Sandbox {
    /// Connects to an agent: [`crate::Offer::agent_url`].
    ///
    /// # Errors
    /// [`SandboxError::Unavailable`] with the address and what to check.
    pub async fn connect(agent_url: &str) -> Result<Self, SandboxError> {
        let channel = channel::connect(agent_url, "agent", "allot agent")
            .await
            .map_err(|error| SandboxError::Unavailable(error.to_string()))?;
        Ok(Self {
            address: agent_url
                .strip_prefix("http://")
                .unwrap_or(agent_url)
                .to_owned(),
            client: SandboxClient::new(channel).max_decoding_message_size(MESSAGE_LEN_MAX),
        })
    }

    /// Streams `window` of the file `path` ("stdout", "out/result.txt") in a task's sandbox, in
    /// chunks and without gaps. Dropping the stream stops the read.
    ///
    /// # Errors
    /// [`SandboxError`], here or as the last item of the stream.
    pub async fn read(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
        path: &str,
        window: Window,
    ) -> Result<impl Stream<Item = Result<Bytes, SandboxError>> + Send + Unpin + use<>, SandboxError>
    {
        let request = allot::SandboxReadRequest {
            framework_id: framework.to_string(),
            task_id: task.to_string(),
            path: path.to_owned(),
            offset: window.offset,
            length: window.length,
            follow: window.follow,
            file: None,
        };
        let from = Position {
            file: None,
            offset: window.offset,
        };
        let chunks = self.chunks(request, from).await?;
        Ok(chunks.map(|chunk| chunk.map(|chunk| chunk.bytes)))
    }

    /// Streams the file `path` from a position until the task has ended. It follows the file as it
    /// grows and across rotations ("stdout" becomes "stdout.1").
    ///
    /// # Errors
    /// [`SandboxError`], here or as the last item of the stream. After
    /// [`SandboxError::Unavailable`], resume from [`FileChunk::next`] of the last chunk.
    pub async fn follow(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
        path: &str,
        from: Position,
    ) -> Result<
        impl Stream<Item = Result<FileChunk, SandboxError>> + Send + Unpin + use<>,
        SandboxError,
    > {
        let request = allot::SandboxReadRequest {
            framework_id: framework.to_string(),
            task_id: task.to_string(),
            path: path.to_owned(),
            offset: from.offset,
            length: None,
            follow: true,
            file: from.file,
        };
        self.chunks(request, from).await
    }

    fn chunks(
        &self,
        request: allot::SandboxReadRequest,
        from: Position,
    ) -> BoxFuture<
        '_,
        Result<
            impl Stream<Item = Result<FileChunk, SandboxError>> + Send + Unpin + use<>,
            SandboxError,
        >,
    > {
        Box::pin(async move {
            let mut client = self.client.clone();
            let stream = with_timeout(&self.address, client.read(request))
                .await?
                .into_inner();
            let address = self.address.clone();
            let mut position = from;
            Ok(stream.map(move |chunk| {
                let chunk = chunk.map_err(|status| classify_status(&address, &status))?;
                // A different file, or a truncated one, starts at offset 0.
                let restarts = chunk.gap() || position.file.is_some_and(|file| chunk.file != Some(file));
                let expected = if restarts { 0 } else { position.offset };
                if chunk.offset != expected {
                    return Err(SandboxError::Unavailable(format!(
                        "agent {address} sent offset {} instead of the expected offset {expected}; resume \
                         reading from there",
                        chunk.offset
                    )));
                }
                position = Position {
                    file: chunk.file,
                    offset: expected + chunk.data.len() as u64,
                };
                Ok(FileChunk {
                    gap: chunk.gap(),
                    bytes: chunk.data,
                    next: position,
                })
            }))
        })
    }

    /// The entries of a directory of a task's sandbox; "" is its root.
    ///
    /// # Errors
    /// [`SandboxError`].
    pub async fn list(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
        path: &str,
    ) -> Result<Vec<SandboxEntry>, SandboxError> {
        let request = allot::SandboxListRequest {
            framework_id: framework.to_string(),
            task_id: task.to_string(),
            path: path.to_owned(),
        };
        let mut client = self.client.clone();
        let response = with_timeout(&self.address, client.list(request)).await?;
        Ok(response.into_inner().entries)
    }
}

/// Connects to `agent_url` and reads; see [`Sandbox::read`].
///
/// # Errors
/// [`SandboxError`].
pub async fn read(
    agent_url: &str,
    framework: &FrameworkId,
    task: &TaskId,
    path: &str,
    window: Window,
) -> Result<impl Stream<Item = Result<Bytes, SandboxError>> + Send + Unpin + use<>, SandboxError> {
    Sandbox::connect(agent_url)
        .await?
        .read(framework, task, path, window)
        .await
}

/// Connects to `agent_url` and lists; see [`Sandbox::list`].
///
/// # Errors
/// [`SandboxError`].
pub async fn list(
    agent_url: &str,
    framework: &FrameworkId,
    task: &TaskId,
    path: &str,
) -> Result<Vec<SandboxEntry>, SandboxError> {
    Sandbox::connect(agent_url)
        .await?
        .list(framework, task, path)
        .await
}

/// The beginning of a file as text, at most `len_max` bytes. Invalid UTF-8 is replaced.
///
/// # Errors
/// [`SandboxError`].
pub async fn read_text(
    agent_url: &str,
    framework: &FrameworkId,
    task: &TaskId,
    path: &str,
    len_max: u64,
) -> Result<String, SandboxError> {
    let window = Window {
        length: Some(len_max),
        ..Window::default()
    };
    collect_text(read(agent_url, framework, task, path, window).await?).await
}

async fn collect_text<E>(
    mut chunks: impl Stream<Item = Result<Bytes, E>> + Unpin,
) -> Result<String, E> {
    let mut text = Vec::new();
    while let Some(chunk) = chunks.next().await {
        text.extend_from_slice(&chunk?);
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

async fn with_timeout<T>(
    address: &str,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<tonic::Response<T>, SandboxError> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(answer) => answer.map_err(|status| classify_status(address, &status)),
        Err(_) => Err(SandboxError::Unavailable(format!(
            "agent {address} did not respond within {} s; check its log",
            CALL_TIMEOUT.as_secs()
        ))),
    }
}

fn classify_status(address: &str, status: &Status) -> SandboxError {
    let text = format!("agent {address}: {}", channel::status_text(status));
    match status.code() {
        Code::NotFound => SandboxError::NotFound(text),
        Code::InvalidArgument | Code::PermissionDenied | Code::Unimplemented => {
            SandboxError::Refused(text)
        }
        _ => SandboxError::Unavailable(text),
    }
}
