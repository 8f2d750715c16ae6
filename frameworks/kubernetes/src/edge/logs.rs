//! `kubectl logs`: the kubelet's `/containerLogs`, read from the task's sandbox.

use allotment_framework_sdk::sandbox::{Position, Window};
use allotment_framework_sdk::{Bytes, SandboxesError};
use axum::body::Body;
use axum::extract::{Path, Query, State};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;

use super::listener::{ControlPlaneHandlerState, Rejection, invalid};
use crate::core::PodContainerTarget;

/// The log is searched backwards for line ends in blocks of this size.
const BLOCK_LEN: u64 = 64 * 1024;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerLogOptions {
    follow: bool,
    previous: bool,
    timestamps: bool,
    since_seconds: Option<String>,
    since_time: Option<String>,
    tail_lines: Option<usize>,
    limit_bytes: Option<usize>,
}

pub(super) async fn read(
    State(site): State<ControlPlaneHandlerState>,
    Path(container): Path<(String, String, String)>,
    Query(options): Query<ContainerLogOptions>,
) -> Result<Body, Rejection> {
    if options.timestamps || options.since_seconds.is_some() || options.since_time.is_some() {
        return Err(invalid(
            "--timestamps and --since are not supported, because logs have no times; use --tail",
        ));
    }
    let target = site.target(container).await?;
    let PodContainerTarget {
        agent,
        framework,
        task,
        ..
    } = &target;
    // Until the restart, the current file is that of the run that has ended.
    let path = if options.previous && !target.is_waiting {
        "stdout.previous"
    } else {
        "stdout"
    };
    let entries = site
        .sandboxes
        .list(agent, framework, task, "")
        .await
        .map_err(invalid)?;
    let entry = entries.into_iter().find(|entry| entry.name == path);
    let entry = entry.ok_or_else(|| invalid("previous terminated container not found"))?;
    let offset = match options.tail_lines {
        Some(n_lines) => tail(&site, &target, (path, entry.size_bytes), n_lines)
            .await
            .map_err(invalid)?,
        None => 0,
    };
    let pieces = if options.follow && !options.previous && !target.is_waiting {
        let from = Position {
            file: entry.file,
            offset,
        };
        let pieces = site
            .sandboxes
            .follow(agent, framework, task, path, from)
            .await;
        pieces.map_err(invalid)?.map_ok(|piece| piece.bytes).boxed()
    } else {
        let window = Window {
            offset,
            ..Window::default()
        };
        site.sandboxes
            .read(agent, framework, task, path, window)
            .await
            .map_err(invalid)?
            .boxed()
    };
    let left = options.limit_bytes.unwrap_or(usize::MAX);
    let limited = futures_util::stream::unfold((pieces, left), |(mut pieces, left)| async move {
        let piece = if left > 0 {
            pieces.next().await?
        } else {
            return None;
        };
        let piece = piece.map(|bytes: Bytes| bytes.slice(..bytes.len().min(left)));
        let left = piece.as_ref().map_or(0, |bytes| left - bytes.len());
        Some((piece, (pieces, left)))
    });
    Ok(Body::from_stream(limited))
}

/// The offset of the file's last `n_lines` lines.
async fn tail(
    site: &ControlPlaneHandlerState,
    target: &PodContainerTarget,
    (path, len): (&str, u64),
    mut n_lines: usize,
) -> Result<u64, SandboxesError> {
    if n_lines == 0 {
        return Ok(len);
    }
    // A line end at the very end starts no line.
    let mut end = len.saturating_sub(1);
    while end > 0 {
        let offset = end.saturating_sub(BLOCK_LEN);
        let window = Window {
            offset,
            length: Some(end - offset),
            follow: false,
        };
        let pieces =
            site.sandboxes
                .read(&target.agent, &target.framework, &target.task, path, window);
        let block = pieces.await?.try_collect::<Vec<Bytes>>().await?.concat();
        for (at, _) in block
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, byte)| **byte == b'\n')
        {
            n_lines -= 1;
            if n_lines == 0 {
                return Ok(offset + at as u64 + 1);
            }
        }
        end = offset;
    }
    Ok(0)
}
