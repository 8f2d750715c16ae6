//! A task on its agent: its resource usage, its files, and the tail of a growing file.

use std::collections::VecDeque;

use allotment_proto::allot::sandbox_client::SandboxClient;
use allotment_proto::allot::{
    SandboxChunk, SandboxEntry, SandboxListRequest, SandboxReadRequest, TaskView,
};
use allotment_proto::timed_logs::{self, LogStart};
use allotment_types::Timestamp;
use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use futures_util::TryStreamExt as _;
use http::{StatusCode, header};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tonic::Streaming;
use tonic::transport::Channel;

use super::WebUiRequest;
use super::caches::WebTaskQuery;
use super::problem::{WebUiError, WebUiResult};
use super::remote::RemoteComponent;
use crate::model::format::escaped;
use crate::model::listing::ListFilter;

/// The most bytes of a file in one response. A reader that is further behind skips ahead.
const TAIL_LEN: u64 = 64 << 10;
/// A longer line of a merged log is cut.
const LINE_LEN_MAX: usize = 2000;

/// A position in a sandbox file.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SandboxFileQuery {
    path: String,
    /// The reader's offset, and which of the rotated files with this name it refers to.
    offset: u64,
    file: Option<u64>,
}

#[derive(Debug, Serialize)]
struct FileTail {
    text: String,
    /// Whether earlier content was skipped.
    skipped: bool,
    offset: u64,
    /// A string, because JavaScript numbers cannot represent it.
    file: String,
}

struct RemoteSandbox {
    agent: RemoteComponent,
    client: SandboxClient<Channel>,
    task: TaskView,
}

impl RemoteSandbox {
    async fn of(visit: &WebUiRequest, named: &WebTaskQuery) -> Result<Self, WebUiError> {
        let task = visit.task(named).await?;
        let agent = visit.agent_of(&task)?;
        let client = SandboxClient::new(agent.channel().await?);
        Ok(Self {
            agent,
            client,
            task: task.view,
        })
    }

    async fn list(&mut self, path: &str) -> Result<Vec<SandboxEntry>, WebUiError> {
        let request = self.agent.request(SandboxListRequest {
            framework_id: self.task.framework_id.clone(),
            task_id: self.task.id.clone(),
            path: path.to_owned(),
        });
        Ok(self.client.list(request).await?.into_inner().entries)
    }

    async fn read(
        &mut self,
        path: &str,
        offset: u64,
        length: Option<u64>,
    ) -> Result<Streaming<SandboxChunk>, WebUiError> {
        let request = self.agent.request(SandboxReadRequest {
            framework_id: self.task.framework_id.clone(),
            task_id: self.task.id.clone(),
            path: path.to_owned(),
            offset,
            length,
            ..SandboxReadRequest::default()
        });
        Ok(self.client.read(request).await?.into_inner())
    }

    async fn tail(&mut self, position: &SandboxFileQuery) -> Result<FileTail, WebUiError> {
        let (directory, name) = position
            .path
            .rsplit_once('/')
            .unwrap_or(("", &position.path));
        let entries = self.list(directory).await?;
        let entry = entries
            .iter()
            .find(|entry| entry.name == name)
            .ok_or_else(|| {
                let reason = format!(
                    "file {:?} not found in the task's sandbox; it may not exist yet",
                    position.path
                );
                WebUiError::new(StatusCode::NOT_FOUND, reason)
            })?;
        let is_continuation =
            position.file == Some(entry.file()) && position.offset <= entry.size_bytes;
        let from = if is_continuation { position.offset } else { 0 };
        let from = from.max(entry.size_bytes.saturating_sub(TAIL_LEN));
        let mut chunks = self.read(&position.path, from, Some(TAIL_LEN)).await?;
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < TAIL_LEN
            && let Some(chunk) = chunks.message().await?
        {
            bytes.extend(chunk.data);
        }
        // Hold back an incomplete UTF-8 character until the next request.
        let unfinished = bytes
            .utf8_chunks()
            .last()
            .map_or(0, |last| last.invalid().len());
        bytes.truncate(bytes.len() - unfinished);
        Ok(FileTail {
            text: String::from_utf8_lossy(&bytes).into_owned(),
            skipped: from != position.offset,
            offset: from + bytes.len() as u64,
            file: entry.file().to_string(),
        })
    }
}

/// The last line that a task wrote on stderr, if the visitor may read it.
pub(super) async fn last_stderr_line(visit: &WebUiRequest, named: &WebTaskQuery) -> Option<String> {
    let position = SandboxFileQuery {
        path: "stderr".to_owned(),
        ..SandboxFileQuery::default()
    };
    let tail = RemoteSandbox::of(visit, named)
        .await
        .ok()?
        .tail(&position)
        .await
        .ok()?;
    Some(
        tail.text
            .trim_end()
            .lines()
            .last()?
            .chars()
            .take(200)
            .collect(),
    )
}

/// The last `count` lines of a task's `stream`, each with the time at which it began.
pub(super) async fn last_lines(
    visit: &WebUiRequest,
    named: WebTaskQuery,
    stream: &str,
    count: usize,
) -> Result<Vec<(Timestamp, String)>, WebUiError> {
    let RemoteSandbox {
        agent,
        mut client,
        task,
    } = RemoteSandbox::of(visit, &named).await?;
    let mut request = agent.request(SandboxReadRequest {
        framework_id: task.framework_id,
        task_id: task.id,
        path: stream.to_owned(),
        ..SandboxReadRequest::default()
    });
    let mut start = LogStart::default();
    start.tail = Some(count as u64);
    let header = start.to_header().parse().map_err(WebUiError::bug)?;
    request.metadata_mut().insert(timed_logs::HEADER, header);
    let response = client.read(request).await?;
    if !response.metadata().contains_key(timed_logs::HEADER) {
        return Err(WebUiError::new(
            StatusCode::NOT_IMPLEMENTED,
            "its agent records no times; upgrade it",
        ));
    }
    let (mut chunks, mut is_within_line) = (response.into_inner(), false);
    let mut lines: VecDeque<(Timestamp, Vec<u8>)> = VecDeque::new();
    while let Some((time, bytes)) = chunks
        .message()
        .await?
        .and_then(|chunk| timed_logs::decode(chunk.data))
    {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            if !std::mem::replace(&mut is_within_line, !piece.ends_with(b"\n")) {
                lines.push_back((time, Vec::new()));
            }
            if let Some((_, line)) = lines.back_mut() {
                line.extend(piece.iter().take(LINE_LEN_MAX - line.len()));
            }
        }
        lines.drain(..lines.len().saturating_sub(count));
    }
    let text = |line: &[u8]| String::from_utf8_lossy(line).trim_end().to_owned();
    Ok(lines
        .into_iter()
        .map(|(time, line)| (time, text(&line)))
        .collect())
}

pub(super) async fn usage(visit: WebUiRequest, Query(named): Query<WebTaskQuery>) -> WebUiResult {
    get_usage(&visit, &named, "").await
}

pub(super) async fn usage_history(
    visit: WebUiRequest,
    Query(named): Query<WebTaskQuery>,
) -> WebUiResult {
    get_usage(&visit, &named, "/history").await
}

async fn get_usage(visit: &WebUiRequest, named: &WebTaskQuery, suffix: &str) -> WebUiResult {
    let task = visit.task(named).await?;
    let target = format!(
        "/usage/{}/{}{suffix}",
        escaped(&task.view.framework_id),
        escaped(&task.view.id)
    );
    visit.agent_of(&task)?.get(&target).await.map(Json)
}

pub(super) async fn files(
    visit: WebUiRequest,
    Query(named): Query<WebTaskQuery>,
    Query(position): Query<SandboxFileQuery>,
    Query(filter): Query<ListFilter>,
) -> WebUiResult {
    let entries = RemoteSandbox::of(&visit, &named)
        .await?
        .list(&position.path)
        .await?;
    Ok(Json(filter.page(&entries, |entry| json!(entry))))
}

pub(super) async fn tail(
    visit: WebUiRequest,
    Query(named): Query<WebTaskQuery>,
    Query(position): Query<SandboxFileQuery>,
) -> WebUiResult {
    let tail = RemoteSandbox::of(&visit, &named)
        .await?
        .tail(&position)
        .await?;
    Ok(Json(json!(tail)))
}

/// Always served as an attachment, so that a task's output never becomes a page or a script of this
/// origin.
pub(super) async fn download(
    visit: WebUiRequest,
    Query(named): Query<WebTaskQuery>,
    Query(position): Query<SandboxFileQuery>,
) -> Result<Response, WebUiError> {
    let chunks = RemoteSandbox::of(&visit, &named)
        .await?
        .read(&position.path, 0, None)
        .await?;
    let name = escaped(position.path.rsplit('/').next().unwrap_or_default());
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename*=UTF-8''{name}"),
        ),
    ];
    Ok((
        headers,
        Body::from_stream(chunks.map_ok(|chunk| chunk.data)),
    )
        .into_response())
}
