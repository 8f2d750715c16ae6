//! A task's project before its launch and after its exit.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_projects::task::{GRANT_VARIABLE, MANIFEST_FILE, ProjectGrant, RESULTS_FILE};
use allotment_proto::allot::{SandboxFile, SandboxSummary};
use tokio::task::spawn_blocking;

use super::ContainerEventSender;
use super::sandbox::summarize_sandbox;
use crate::fetcher::{ProjectFetchError, Projects};
use crate::spec::{ContainerEvent, ContainerId, ContainerLaunch, ContainerOutcome};

/// The project that a launch asks for. A nested container has only its parent's environment.
pub(super) fn grant_of(
    launch: &ContainerLaunch,
) -> Option<Result<ProjectGrant, ProjectFetchError>> {
    let mut variables = launch
        .environment
        .iter()
        .filter(|_| launch.nested.is_none());
    let (_, text) = variables.rfind(|(name, _)| name == GRANT_VARIABLE)?;
    Some(ProjectGrant::decode(text).ok_or(ProjectFetchError::InvalidGrant))
}

/// Reports a container's exit once its results are written. That can take minutes, so it runs as a
/// task of its own.
pub(super) async fn report_exit(
    projects: Arc<Projects>,
    inputs: ContainerEventSender,
    (container, outcome, sandbox): (ContainerId, ContainerOutcome, PathBuf),
) {
    let collect = move || {
        if let ContainerOutcome::Lost { .. } | ContainerOutcome::Restarted { .. } = outcome {
            projects.abandon(&sandbox);
        } else if let Err(error) = projects.collect(&sandbox) {
            tracing::warn!(%container, %error, "cannot collect the results of a project");
        }
        let sandbox = summarize(&sandbox);
        ContainerEvent::Ended {
            container,
            outcome,
            sandbox,
        }
    };
    if let Ok(event) = spawn_blocking(collect).await {
        inputs.send(event).await;
    }
}

/// A summary that has the project's files even if it is truncated.
fn summarize(sandbox: &Path) -> SandboxSummary {
    let mut summary = summarize_sandbox(sandbox);
    for name in [MANIFEST_FILE, RESULTS_FILE] {
        if summary.truncated
            && let Err(at) = summary.files.binary_search_by_key(&name, |it| &it.name)
            && let Ok(metadata) = sandbox.join(name).symlink_metadata()
        {
            let (name, size_bytes) = (name.to_owned(), metadata.len());
            summary.files.insert(at, SandboxFile { name, size_bytes });
        }
    }
    summary
}
