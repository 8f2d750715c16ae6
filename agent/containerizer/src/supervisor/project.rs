//! A task's project before its launch and after its exit.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_projects::task::{
    GRANT_VARIABLE, MANIFEST_FILE, PROJECT_DIRECTORY, ProjectGrant, RESULTS_FILE,
};
use allotment_proto::allot::{SandboxFile, SandboxSummary, TaskExit};
use tokio::task::spawn_blocking;

use super::ContainerEventSender;
use super::image_root::ProvisionedImage;
use super::sandbox::summarize_sandbox;
use crate::fetcher::{
    ProjectFetchError, ProjectPlacement, Projects, TEMPORARY_DIRECTORY, TaskFileSystem, TaskRoot,
};
use crate::protocol::messages::LaunchRequest;
use crate::spec::confinement::{ContainerVolume, MountSource};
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

/// What a task sees, if that is `host_root` without an image.
pub(super) fn file_system(
    launch: &ContainerLaunch,
    image: Option<&ProvisionedImage>,
    host_root: TaskRoot,
) -> TaskFileSystem {
    let layers = image.map(|it| {
        Vec::from_iter(
            it.root
                .layers
                .iter()
                .map(|name| it.root.layers_dir.join(name)),
        )
    });
    let volumes = launch
        .confinement
        .volumes
        .iter()
        .map(|it| PathBuf::from(&it.container_path));
    let is_locale = |(name, _): &(String, String)| name == "LANG" || name.starts_with("LC_");
    let mut locale = Vec::from_iter(
        launch
            .environment
            .iter()
            .filter(|it| is_locale(it))
            .cloned(),
    );
    if let Some(image) = image {
        let all = image.record.environment(&launch.environment, false);
        locale = all.into_iter().filter(is_locale).collect();
    }
    TaskFileSystem {
        root: layers.map_or(host_root, TaskRoot::Image),
        volumes: volumes.filter(|it| it.is_absolute()).collect(),
        locale,
    }
}

/// Changes a launch for the place of its project.
pub(super) fn adapt(
    launch: &mut ContainerLaunch,
    grant: &ProjectGrant,
    placement: Option<&ProjectPlacement>,
) {
    if let Some(placement) = placement.filter(|it| it.mount.is_none()) {
        let project = (PROJECT_DIRECTORY.to_owned(), placement.path.clone());
        let mounts = placement.surroundings.clone().into_iter().chain([project]);
        (launch.confinement.volumes).extend(mounts.map(|(source, container_path)| {
            ContainerVolume {
                container_path,
                source: Some(MountSource::Sandbox(source)),
                ..ContainerVolume::default()
            }
        }));
    }
    // A job's temporary files would look like results that it has written beside its project.
    let sandbox = launch
        .environment
        .iter()
        .rfind(|(name, _)| name == "MESOS_SANDBOX");
    let sandbox = sandbox
        .filter(|_| grant.has_results && placement.is_none())
        .map(|(_, path)| path.clone());
    for (name, value) in &mut launch.environment {
        if ["TEMP", "TMP", "TMPDIR"].contains(&name.as_str()) && Some(&*value) == sandbox.as_ref() {
            *value = format!("{value}/{TEMPORARY_DIRECTORY}");
        }
    }
}

/// Makes a task start at its user's own path.
pub(super) fn enter(
    request: &mut LaunchRequest,
    launch: &ContainerLaunch,
    placement: ProjectPlacement,
) {
    let start = grant_of(launch)
        .and_then(Result::ok)
        .unwrap_or_default()
        .start;
    let directory = format!("{}/{start}", placement.path);
    let directory = directory.trim_end_matches('/');
    request.env.retain(|entry| !entry.starts_with("PWD="));
    request.env.push(format!("PWD={directory}"));
    request.working_dir = Some(directory.to_owned());
    request.project = placement.mount.map(Box::new);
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
        } else if let Err(error) = projects.collect(&sandbox, remark_on(&outcome)) {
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

/// Warns of a command that may have been stopped while it saved its state.
const fn remark_on(outcome: &ContainerOutcome) -> Option<&'static str> {
    match outcome {
        ContainerOutcome::Exited {
            exit:
                TaskExit {
                    signal: Some(nix::libc::SIGKILL),
                    ..
                },
            out_of_memory: None,
            disk_exceeded: None,
            ..
        } => Some(
            "the command was killed by SIGKILL, so a file that it was writing is incomplete; save its state at intervals, or sooner after SIGTERM",
        ),
        ContainerOutcome::Exited {
            out_of_memory: Some(_),
            ..
        }
        | ContainerOutcome::Exited {
            disk_exceeded: Some(_),
            ..
        } => {
            Some("the command was killed for a limit, so a file that it was writing is incomplete")
        }
        _ => None,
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
