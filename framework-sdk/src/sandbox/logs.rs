//! A task's output with the times at which it was written.

use allotment_proto::allot::SandboxReadRequest;
use allotment_proto::timed_logs::{self, LogStart};
use allotment_types::{FrameworkId, TaskId, Timestamp};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;

use super::{Sandbox, SandboxError, classify_status, with_timeout};

/// An item of a task's log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogEvent {
    /// Output, which may end within a line. It has no time if the agent is older.
    Output(Option<Timestamp>, Bytes),
    /// Output is missing here, because a rotated file was deleted unread.
    Gap,
    /// All output so far was delivered. It comes once, and first if the agent is older.
    CaughtUp,
}

impl Sandbox {
    /// Streams a task's `stdout` or `stderr` from `start`, across rotations. With `follow`, it
    /// continues until the task has ended.
    ///
    /// # Errors
    /// [`SandboxError`], here or as the last item of the stream. An older agent rejects any `start`
    /// but the default.
    pub async fn log(
        &self,
        (framework, task): (&FrameworkId, &TaskId),
        stream: &str,
        start: LogStart,
        follow: bool,
    ) -> Result<BoxStream<'static, Result<LogEvent, SandboxError>>, SandboxError> {
        let mut request = tonic::Request::new(SandboxReadRequest {
            framework_id: framework.to_string(),
            task_id: task.to_string(),
            path: stream.to_owned(),
            follow,
            ..SandboxReadRequest::default()
        });
        if let Ok(value) = start.to_header().parse() {
            request.metadata_mut().insert(timed_logs::HEADER, value);
        }
        let (mut client, address) = (self.client.clone(), self.address.clone());
        let response = with_timeout(&address, client.read(request)).await?;
        let has_times = response.metadata().contains_key(timed_logs::HEADER);
        if !has_times && start != LogStart::default() {
            return Err(SandboxError::Refused(format!(
                "agent {address} can only send a whole log; upgrade it"
            )));
        }
        let events = response.into_inner().map(move |chunk| {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(status) => return vec![Err(classify_status(&address, &status))],
            };
            let gap = chunk.gap().then_some(LogEvent::Gap);
            let event = match has_times.then(|| timed_logs::decode(chunk.data.clone())) {
                Some(Some((time, bytes))) => LogEvent::Output(Some(time), bytes),
                Some(None) => LogEvent::CaughtUp,
                None => LogEvent::Output(None, chunk.data),
            };
            gap.into_iter().chain([event]).map(Ok).collect()
        });
        let first = (!has_times && follow).then_some(Ok(LogEvent::CaughtUp));
        let events = events.flat_map(futures_util::stream::iter);
        Ok(futures_util::stream::iter(first).chain(events).boxed())
    }
}
