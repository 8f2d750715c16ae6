//! The container calls of `POST /api/v1`: launch, attach, wait, kill and remove.
//!
//! Streams are RecordIO of JSON or protobuf (`Message-Content-Type`, `Message-Accept`).

use allotment_client::mesos::{Codec, Failure};
use allotment_proto::agent::call::{Type, attach_container_input};
use allotment_proto::agent::{Call, Response as WireResponse, response};
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::recordio::RecordIoReader;
use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use super::input::AttachedInput;
use super::required;
use super::sessions::{MesosSessions, ProcessIoReceiver};
use crate::internal::core::{NestedCommandResult, NestedEnd};

const RECORDIO: &str = "application/recordio";
const MESSAGE_CONTENT_TYPE: &str = "message-content-type";
const MESSAGE_ACCEPT: &str = "message-accept";
/// The maximum size of one input record.
const RECORD_MAX: usize = 1 << 20;

/// The encoding that the caller wants for the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AcceptedEncoding {
    pub(super) codec: Codec,
    /// A stream's `Content-Type` is RecordIO.
    recordio: bool,
}

impl AcceptedEncoding {
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Failure> {
        let recordio = headers.get_all(header::ACCEPT).iter().any(names_recordio);
        let codec = if recordio {
            let values = headers.get_all(MESSAGE_ACCEPT).iter();
            let as_accept = values.map(|value| (header::ACCEPT, value.clone()));
            Codec::of_response(&as_accept.collect())?
        } else {
            Codec::of_response(headers)?
        };
        Ok(Self { codec, recordio })
    }

    fn stream(self, pieces: ProcessIoReceiver) -> Response {
        let Self { codec, recordio } = self;
        let mut response = codec.stream(ReceiverStream::new(pieces).map(move |p| codec.record(&p)));
        let headers = response.headers_mut();
        headers.insert(
            MESSAGE_CONTENT_TYPE,
            HeaderValue::from_static(codec.media_type()),
        );
        if recordio {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(RECORDIO));
        }
        response
    }
}

/// Whether a request's body is a stream of calls.
pub(super) fn is_stream(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .is_some_and(names_recordio)
}

fn names_recordio(value: &HeaderValue) -> bool {
    let mut words = value.to_str().unwrap_or_default().split([',', ';']);
    words.any(|word| word.trim().eq_ignore_ascii_case(RECORDIO))
}

/// Answers a container call that came in a body of its own.
pub(super) async fn serve(
    sessions: &MesosSessions,
    call: Call,
    accepted: AcceptedEncoding,
) -> Result<Response, Failure> {
    match call.r#type() {
        Type::LaunchNestedContainer => {
            let launch = required(call.launch_nested_container, "launch_nested_container")?;
            let command = required(launch.command, "launch_nested_container.command")?;
            let (id, container) = (&launch.container_id, launch.container.as_ref());
            sessions
                .launch_detached(id, &command, container)
                .await
                .map(launch_response)
        }
        Type::LaunchContainer => {
            let launch = required(call.launch_container, "launch_container")?;
            if launch.container_id.parent.is_none() {
                return sessions
                    .launch_standalone(launch)
                    .await
                    .map(launch_response);
            }
            let command = required(launch.command, "launch_container.command")?;
            if !launch.resources.is_empty() || !launch.limits.is_empty() {
                return Err(Failure::bad_request(
                    "a nested container shares the resources and limits of its parent: omit \
                     `resources` and `limits`, or launch a task group",
                ));
            }
            let (id, container) = (&launch.container_id, launch.container.as_ref());
            sessions
                .launch_detached(id, &command, container)
                .await
                .map(launch_response)
        }
        Type::LaunchNestedContainerSession => {
            let launch = required(
                call.launch_nested_container_session,
                "launch_nested_container_session",
            )?;
            let command = required(launch.command, "launch_nested_container_session.command")?;
            let pieces = sessions.launch(&launch.container_id, &command, launch.container.as_ref());
            Ok(accepted.stream(pieces.await?))
        }
        Type::AttachContainerOutput => {
            let attach = required(call.attach_container_output, "attach_container_output")?;
            Ok(accepted.stream(sessions.attach_output(&attach.container_id).await?))
        }
        Type::AttachContainerInput => Err(Failure::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("ATTACH_CONTAINER_INPUT is a stream; send it as {RECORDIO}"),
        )),
        Type::WaitNestedContainer => {
            let wait = required(call.wait_nested_container, "wait_nested_container")?;
            let end = wait_response(sessions.wait(&wait.container_id).await?);
            Ok(accepted.codec.respond(&WireResponse {
                r#type: Some(response::Type::WaitNestedContainer.into()),
                wait_nested_container: Some(response::WaitNestedContainer {
                    exit_status: end.exit_status,
                    state: end.state,
                    reason: end.reason,
                    message: end.message,
                }),
                ..Default::default()
            }))
        }
        Type::WaitContainer => {
            let wait = required(call.wait_container, "wait_container")?;
            let end = wait_response(sessions.wait(&wait.container_id).await?);
            Ok(accepted.codec.respond(&WireResponse {
                r#type: Some(response::Type::WaitContainer.into()),
                wait_container: Some(end),
                ..Default::default()
            }))
        }
        Type::KillNestedContainer => {
            let kill = required(call.kill_nested_container, "kill_nested_container")?;
            sessions
                .kill(&kill.container_id, kill.signal)
                .await
                .map(ok_response)
        }
        Type::KillContainer => {
            let kill = required(call.kill_container, "kill_container")?;
            sessions
                .kill(&kill.container_id, kill.signal)
                .await
                .map(ok_response)
        }
        Type::RemoveNestedContainer => {
            let remove = required(call.remove_nested_container, "remove_nested_container")?;
            sessions.remove(&remove.container_id).await.map(ok_response)
        }
        Type::RemoveContainer => {
            let remove = required(call.remove_container, "remove_container")?;
            sessions.remove(&remove.container_id).await.map(ok_response)
        }
        _ => Err(super::api::unsupported()),
    }
}

fn ok_response((): ()) -> Response {
    StatusCode::OK.into_response()
}

fn launch_response(done: NestedCommandResult) -> Response {
    match done {
        NestedCommandResult::Accepted => StatusCode::OK,
        NestedCommandResult::AlreadyDone => StatusCode::ACCEPTED,
    }
    .into_response()
}

fn wait_response(end: NestedEnd) -> response::WaitContainer {
    response::WaitContainer {
        exit_status: end.status,
        state: end
            .message
            .is_some()
            .then_some(TaskState::TaskFailed.into()),
        reason: end
            .failed_to_start
            .then_some(Reason::ContainerLaunchFailed.into()),
        message: end.message,
    }
}

/// `ATTACH_CONTAINER_INPUT`: feeds a session with the records of the request's body.
pub(super) async fn attach_input(
    sessions: &MesosSessions,
    headers: &HeaderMap,
    body: Body,
) -> Result<(), Failure> {
    let kind = headers
        .get(MESSAGE_CONTENT_TYPE)
        .cloned()
        .ok_or_else(|| Failure::bad_request(format!("{RECORDIO} needs a Message-Content-Type")))?;
    let mut records = CallRecordReader {
        body: body.into_data_stream(),
        reader: RecordIoReader::new(RECORD_MAX),
        codec: Codec::of_request(&HeaderMap::from_iter([(header::CONTENT_TYPE, kind)]))?,
    };
    let first = records.next().await?;
    let first =
        first.ok_or_else(|| Failure::bad_request("the stream ended before its first record"))?;
    let mut attached = sessions.attach_input(&container_of(first)?).await?;
    // Once the session ends, the rest of the body is not read.
    let ended = attached.watch();
    tokio::select! {
        fed = feed(&mut records, &mut attached) => fed,
        () = ended => Ok(()),
    }
}

async fn feed(records: &mut CallRecordReader, attached: &mut AttachedInput) -> Result<(), Failure> {
    while let Some(call) = records.next().await? {
        let input = required(call.attach_container_input, "attach_container_input")?;
        if input.r#type() != attach_container_input::Type::ProcessIo {
            let message = "every record after the first must be of type PROCESS_IO";
            return Err(Failure::bad_request(message));
        }
        let message = required(input.process_io, "attach_container_input.process_io")?;
        attached.forward(message).await?;
    }
    Ok(())
}

fn container_of(first: Call) -> Result<mesos::ContainerId, Failure> {
    let input = required(first.attach_container_input, "attach_container_input")?;
    if input.r#type() != attach_container_input::Type::ContainerId {
        return Err(Failure::bad_request(
            "the first record must be of type CONTAINER_ID",
        ));
    }
    required(input.container_id, "attach_container_input.container_id")
}

/// Decodes the calls in a RecordIO request body.
struct CallRecordReader {
    body: BodyDataStream,
    reader: RecordIoReader,
    codec: Codec,
}

impl CallRecordReader {
    async fn next(&mut self) -> Result<Option<Call>, Failure> {
        loop {
            let record = self.reader.take();
            if let Some(record) = record.map_err(|error| Failure::bad_request(error.to_string()))? {
                let call: Call = self.codec.decode(&record)?;
                if call.r#type() != Type::AttachContainerInput {
                    let message = "records must be of type ATTACH_CONTAINER_INPUT";
                    return Err(Failure::bad_request(message));
                }
                return Ok(Some(call));
            }
            match self.body.next().await {
                Some(Ok(bytes)) => self.reader.extend(&bytes),
                Some(Err(error)) => return Err(Failure::bad_request(error.to_string())),
                None => return Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// mesos-go sends these headers.
    #[test]
    fn recordio_counts_in_a_second_accept_header() {
        let codec = Codec::Protobuf;
        let mut headers = HeaderMap::new();
        headers.append(header::ACCEPT, HeaderValue::from_static(codec.media_type()));
        headers.append(header::ACCEPT, HeaderValue::from_static(RECORDIO));
        headers.append(MESSAGE_ACCEPT, HeaderValue::from_static(codec.media_type()));
        let recordio = true;
        assert_eq!(
            AcceptedEncoding::of(&headers),
            Ok(AcceptedEncoding { codec, recordio })
        );
    }
}
