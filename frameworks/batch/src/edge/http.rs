//! The plain HTTP endpoints, which serve input files to agents, and helpers that stream files.

use std::path::PathBuf;
use std::pin::Pin;

use allotment_framework_sdk::runtime::Leader;
use allotment_proto::internal::allot;
use axum::extract::Path as UrlPath;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::service::BatchQueueService;
use super::spool::{ServedInput, send_archive};

/// The number of bytes that are read from a file at a time.
pub(super) const CHUNK_BYTES: usize = 64 * 1024;

pub(super) type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A stream that is fed by its own task.
pub(super) fn async_stream<T, F, Fut>(feed: F) -> Streamed<T>
where
    T: Send + 'static,
    F: FnOnce(mpsc::Sender<Result<T, Status>>) -> Fut,
    Fut: Future<Output = ()> + Send + 'static,
{
    let (out, items) = mpsc::channel(16);
    tokio::spawn(feed(out));
    Box::pin(ReceiverStream::new(items))
}

/// Opens a local file with the permissions of `user`.
pub(super) async fn open(
    user: Option<allot::JobUser>,
    path: PathBuf,
) -> std::io::Result<std::fs::File> {
    tokio::task::spawn_blocking(move || crate::owner::read(user.as_ref(), &path)).await?
}

/// Streams a local file in chunks.
pub(super) fn stream_file(file: std::fs::File, path: String) -> Streamed<allot::SandboxChunk> {
    async_stream(move |out| async move {
        use tokio::io::AsyncReadExt as _;
        let mut offset = 0;
        let mut file = tokio::fs::File::from_std(file);
        loop {
            let mut piece = bytes::BytesMut::with_capacity(CHUNK_BYTES);
            match file.read_buf(&mut piece).await {
                Ok(0) => return,
                Ok(n) => {
                    let data: Bytes = piece.freeze();
                    let chunk = allot::SandboxChunk {
                        offset,
                        data,
                        ..Default::default()
                    };
                    offset += n as u64;
                    if out.send(Ok(chunk)).await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    let status = Status::internal(format!("cannot read {path}: {error}"));
                    let _gone = out.send(Err(status)).await;
                    return;
                }
            }
        }
    })
}

pub(super) async fn not_found(request: axum::extract::Request) -> axum::response::Response {
    let kind = request.headers().get(axum::http::header::CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        let message = format!(
            "{} is not a method of this batch framework",
            request.uri().path()
        );
        return tonic::Status::unimplemented(message).into_http();
    }
    let text = "the batch framework serves /health, /metrics, /v1/why and its gRPC services here\n";
    (StatusCode::NOT_FOUND, text).into_response()
}

pub(super) async fn serve_input(
    Leader { state: server, .. }: Leader<BatchQueueService>,
    UrlPath((token, index)): UrlPath<(String, String)>,
) -> axum::response::Response {
    let grant = server.spool.find(&token, &index);
    if let Some(grant) = &grant
        && let Some(machine) = &grant.machine
    {
        return super::submit_files::inputs::relay(&server, machine, grant.clone()).await;
    }
    let input = grant.map(|grant| (grant.input, grant.user));
    if let Some((ServedInput::File(path) | ServedInput::Archive(path, _), _)) = &input
        && path.starts_with(&server.spool_dir)
    {
        let (replicas, path) = (server.directory.clone(), path.clone());
        let verify = move || {
            replicas
                .verify(&path)
                .map_err(|error| Status::unavailable(error.to_string()))
        };
        if let Err(status) = super::serve::blocking(verify).await {
            let text = format!("{}\n", status.message());
            return (StatusCode::SERVICE_UNAVAILABLE, text).into_response();
        }
    }
    let (path, user) = match input {
        Some((ServedInput::File(path), user)) => (path, user),
        Some((ServedInput::Archive(path, name), user)) => {
            let (out, pieces) = mpsc::channel(4);
            tokio::task::spawn_blocking(move || {
                send_archive(user.as_ref(), &path, name.as_deref(), &out)
            });
            return axum::body::Body::from_stream(ReceiverStream::new(pieces)).into_response();
        }
        None => {
            let text = "not found: the run has finished or the URL is wrong\n";
            return (StatusCode::NOT_FOUND, text).into_response();
        }
    };
    let opened = open(user, path.clone()).await;
    let (length, opened) = match opened.and_then(|file| Ok((file.metadata()?.len(), file))) {
        Ok(opened) => opened,
        Err(error) => {
            let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
            let code = if is_denied {
                StatusCode::FORBIDDEN
            } else {
                StatusCode::NOT_FOUND
            };
            return (code, format!("cannot read {}: {error}\n", path.display())).into_response();
        }
    };
    let pieces = stream_file(opened, path.to_string_lossy().into_owned());
    let body = axum::body::Body::from_stream(pieces.map(|chunk| match chunk {
        Ok(chunk) => Ok(chunk.data),
        Err(status) => Err(std::io::Error::other(status.message().to_owned())),
    }));
    let length = [(axum::http::header::CONTENT_LENGTH, length)];
    (length, body).into_response()
}
