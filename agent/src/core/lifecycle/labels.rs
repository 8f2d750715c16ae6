//! The labels of [`allotment_proto::groups`] that change a task's container.

use allotment_containerizer::spec::EXIT_MESSAGE_FILES;
use allotment_proto::groups::{
    EXIT_MESSAGE, EXIT_MESSAGE_FROM_LOG, FOLLOW_REDIRECTS, JOIN, OOM_SCORE_ADJ,
    OPTIONAL_CAPABILITIES, STDIN, label,
};
use allotment_proto::mesos;
use allotment_types::TaskId;

use super::super::confinement::{Confinement, ContainerVolume, MountSource, stays_inside_base};
use super::super::executor::AgentExecutorKey;
use super::super::launch::{self, ContainerLaunch};
use super::super::{AgentCore, ContainerId};

/// A label has an invalid value. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
#[error("the label {key}={value:?}; use {valid}")]
pub(in super::super) struct LifecycleLabelError {
    key: &'static str,
    value: String,
    valid: &'static str,
}

pub(in super::super) fn apply_lifecycle_labels(
    launch: &mut ContainerLaunch,
    task: &mesos::TaskInfo,
) -> Result<(), LifecycleLabelError> {
    let invalid = |key, value: &str, valid| LifecycleLabelError {
        key,
        value: value.to_owned(),
        valid,
    };
    let is_bounded = launch.memory_bytes <= launch::memory_bytes(&launch.resources);
    let confinement = &mut launch.confinement;
    confinement.capabilities_are_optional = label(task, OPTIONAL_CAPABILITIES) == Some("true");
    confinement.stdin_closes = match label(task, STDIN) {
        None => None,
        Some("open") => Some(false),
        Some("once") => Some(true),
        Some(other) => return Err(invalid(STDIN, other, "open or once")),
    };
    if let Some(text) = label(task, OOM_SCORE_ADJ) {
        // A task that can outgrow its request must not be safer than its neighbours.
        let (lowest, valid) = match is_bounded && launch.memory_bytes != Confinement::UNLIMITED {
            true => (-997, "-997 to 1000"),
            false => (0, "0 to 1000, or a memory limit that equals the request"),
        };
        let value = text.parse().ok().filter(|it| (lowest..=1000).contains(it));
        confinement.oom_score_adj = Some(value.ok_or_else(|| invalid(OOM_SCORE_ADJ, text, valid))?);
    }
    if let Some(path) = label(task, EXIT_MESSAGE) {
        if launch.image.is_none() || !path.strip_prefix('/').is_some_and(stays_inside_base) {
            return Err(invalid(EXIT_MESSAGE, path, "an absolute path in an image"));
        }
        let falls_back = label(task, EXIT_MESSAGE_FROM_LOG) == Some("true");
        let file = EXIT_MESSAGE_FILES[usize::from(falls_back)];
        confinement.volumes.push(ContainerVolume {
            container_path: path.to_owned(),
            read_only: false,
            populate: false,
            source: Some(MountSource::Sandbox(file.to_owned())),
        });
    }
    Ok(())
}

impl AgentCore {
    /// Puts a task into the PID namespace of the task that its label names.
    pub(in super::super) fn join_processes(
        &self,
        executor: &AgentExecutorKey,
        task: &mesos::TaskInfo,
        launch: &mut ContainerLaunch,
    ) -> Result<(), LifecycleLabelError> {
        let Some(name) = label(task, JOIN).filter(|name| !name.is_empty()) else {
            return Ok(());
        };
        let target = TaskId::parse(name).ok();
        let target = target.and_then(|id| self.tasks.get(&(executor.0.clone(), id)));
        let target = target.filter(|it| it.executor() == Some(&executor.1) && it.is_running());
        let target = target.ok_or_else(|| LifecycleLabelError {
            key: JOIN,
            value: name.to_owned(),
            valid: "a running task of the same executor",
        })?;
        // The launcher would otherwise give the host's processes to a task that may not see them.
        let confinement = Confinement::for_group_task(target.info()).unwrap_or_default();
        launch.confinement.host_pid |= confinement.host_pid;
        launch.confinement.share_pids = !launch.confinement.host_pid;
        launch.confinement.pids_of = (launch.confinement.share_pids && !confinement.share_pids)
            .then(|| target.container().as_str().to_owned());
        Ok(())
    }

    /// Whether the HTTP probes of a container's task follow redirects.
    pub fn follows_redirects(&self, container: &ContainerId) -> bool {
        let task = self
            .containers
            .get(container)
            .and_then(|key| self.tasks.get(key));
        task.is_some_and(|task| label(task.info(), FOLLOW_REDIRECTS) == Some("true"))
    }
}
