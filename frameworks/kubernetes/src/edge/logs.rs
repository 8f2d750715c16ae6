//! `kubectl logs`: the kubelet's `/containerLogs`, read from the task's sandbox.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use allotment_framework_sdk::sandbox::{LogEvent, LogStart};
use allotment_framework_sdk::{Bytes, TaskId, Timestamp};
use axum::body::Body;
use axum::extract::{Path, Query, State};
use futures_util::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Deserialize;
use tokio::time::Instant;

use super::listener::{ContainerName, ControlPlaneHandlerState, Rejection, invalid};
use crate::core::PodContainerTarget;
use crate::spec::status::timestamp;

const PREVIOUS: &str = "stdout.previous";
/// `kubectl run` attaches within this time of a container's start.
const NEW_FOR: Duration = Duration::from_secs(10);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerLogOptions {
    follow: bool,
    previous: bool,
    timestamps: bool,
    since_seconds: Option<u32>,
    since_time: Option<Time>,
    tail_lines: Option<u64>,
    limit_bytes: Option<usize>,
}

/// The new containers whose output a client has read. The first client to attach to any other new
/// container also gets the output that preceded it.
#[derive(Clone, Default)]
pub(super) struct OutputReaders(Arc<Mutex<BTreeMap<TaskId, Instant>>>);

impl OutputReaders {
    /// Records a reader.
    pub(super) fn is_first(&self, target: &PodContainerTarget) -> bool {
        if target
            .running_since
            .is_none_or(|since| since + NEW_FOR < now())
        {
            return false;
        }
        let mut read = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        read.retain(|_, at| at.elapsed() < NEW_FOR);
        read.insert(target.task.clone(), Instant::now()).is_none()
    }
}

fn now() -> Timestamp {
    timestamp(&Time(k8s_openapi::jiff::Timestamp::now()))
}

pub(super) async fn read(
    State(site): State<ControlPlaneHandlerState>,
    Path(name): Path<ContainerName>,
    Query(options): Query<ContainerLogOptions>,
) -> Result<Body, Rejection> {
    let target = site.target(name.clone()).await?;
    let PodContainerTarget {
        agent,
        framework,
        task,
        ..
    } = &target;
    // Until the restart, the current file is that of the run that has ended.
    let path = if options.previous && !target.is_waiting {
        PREVIOUS
    } else {
        "stdout"
    };
    if path == PREVIOUS {
        let entries = site.sandboxes.list(agent, framework, task, "").await;
        if entries
            .map_err(invalid)?
            .iter()
            .all(|entry| entry.name != path)
        {
            return Err(invalid(format!(
                "previous terminated container {:?} in pod {:?} not found",
                name.2, name.1
            )));
        }
    } else {
        site.readers.is_first(&target);
    }
    let mut start = LogStart::default();
    let ago = options
        .since_seconds
        .map(|it| now() - Duration::from_secs(it.into()));
    start.since = options.since_time.as_ref().map(timestamp).or(ago);
    start.tail = options.tail_lines;
    let follows = options.follow && !options.previous && !target.is_waiting;
    let events = site
        .sandboxes
        .log(agent, (framework, task), path, start, follows);
    let mut events = events.await.map_err(invalid)?.boxed();
    if follows {
        events = site.until_run_ends(name, &target, events);
    }
    let mut is_at_line_start = true;
    let pieces = events.map_ok(move |event| match event {
        LogEvent::Output(time, bytes) if options.timestamps => {
            stamped(time.unwrap_or_else(now), &bytes, &mut is_at_line_start)
        }
        LogEvent::Output(_, bytes) => bytes,
        _ => Bytes::new(),
    });
    let left = options.limit_bytes.unwrap_or(usize::MAX);
    let limited = futures_util::stream::unfold((pieces, left), |(mut pieces, left)| async move {
        let piece = if left > 0 {
            pieces.next().await?
        } else {
            return None;
        };
        let piece = piece.map(|bytes| bytes.slice(..bytes.len().min(left)));
        let left = piece.as_ref().map_or(0, |bytes| left - bytes.len());
        Some((piece, (pieces, left)))
    });
    Ok(Body::from_stream(limited))
}

/// Puts the time before each line that begins in these bytes.
fn stamped(time: Timestamp, bytes: &[u8], is_at_line_start: &mut bool) -> Bytes {
    let nanos = time.as_nanos() % 1_000_000_000;
    let prefix = format!("{}.{nanos:09}Z ", time.utc().trim_end_matches('Z'));
    let mut lines = Vec::with_capacity(bytes.len() + prefix.len());
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        if std::mem::replace(is_at_line_start, line.ends_with(b"\n")) {
            lines.extend_from_slice(prefix.as_bytes());
        }
        lines.extend_from_slice(line);
    }
    lines.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_in_two_pieces_gets_one_time() {
        let mut is_at_line_start = true;
        let pieces = [(1_000_000_005, "a\nb"), (2_000_000_000, "c\n\n")].map(|(time, text)| {
            stamped(
                Timestamp::from_nanos(time),
                text.as_bytes(),
                &mut is_at_line_start,
            )
        });
        let (first, second) = (
            "1970-01-01T00:00:01.000000005Z",
            "1970-01-01T00:00:02.000000000Z",
        );
        assert_eq!(
            pieces.concat(),
            format!("{first} a\n{first} bc\n{second} \n").as_bytes()
        );
    }
}
