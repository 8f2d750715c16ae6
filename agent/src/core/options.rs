//! Reads a task's [`TaskOptions`], and applies them to its container.

use allotment_containerizer::spec::EXIT_MESSAGE_FILES;
use allotment_proto::groups::{EXIT_MESSAGE, OOM_SCORE_ADJ};
use allotment_proto::internal::task_labels::{self, TaskLabelError};
use allotment_proto::mesos;
use allotment_proto::task_options::{StdinPipe, TaskOptions, TaskOptionsError};
use prost::Message as _;

use super::confinement::{Confinement, ContainerVolume, MountSource, stays_inside_base};
use super::launch::{self, ContainerLaunch};
use super::lifecycle::lifecycle_of;
use super::task::{AgentTask, framework_data};
use super::{AgentCore, ContainerId};

/// Why a task's options are rejected. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
pub(super) enum OptionError {
    #[error(transparent)]
    Unreadable(#[from] TaskOptionsError),
    #[error(transparent)]
    Label(#[from] TaskLabelError),
    #[error("the option {name} (or the label {label}) with the value {value:?}; use {valid}")]
    Invalid {
        name: &'static str,
        label: &'static str,
        value: String,
        valid: &'static str,
    },
    #[error("the option {0} without a lifecycle; launch it in a group, and set its `lifecycle`")]
    NeedsLifecycle(&'static str),
    #[error("the option exit_message_from_log without exit_message_path; set both")]
    NeedsExitMessagePath,
}

fn read(task: &mesos::TaskInfo) -> Result<TaskOptions, OptionError> {
    let sent = framework_data(task).map(|data| TaskOptions::unpack(&data));
    let sent = sent.transpose()?.flatten().unwrap_or_default();
    if lifecycle_of(task).is_none() {
        return match first_needing_lifecycle(&sent) {
            Some(name) => Err(OptionError::NeedsLifecycle(name)),
            None => Ok(sent),
        };
    }
    // A field wins over its label.
    let mut options = task_labels::read(task)?;
    (options.merge(&*sent.encode_to_vec())).map_err(TaskOptionsError::Malformed)?;
    if sent.exit_message_from_log() && options.exit_message_path.is_none() {
        return Err(OptionError::NeedsExitMessagePath);
    }
    Ok(options)
}

fn first_needing_lifecycle(options: &TaskOptions) -> Option<&'static str> {
    let all = [
        ("stdin", options.stdin() != StdinPipe::None),
        ("oom_score_adj", options.oom_score_adj.is_some()),
        ("exit_message_path", options.exit_message_path.is_some()),
        ("exit_message_from_log", options.exit_message_from_log()),
        ("follow_redirects", options.follow_redirects()),
        ("optional_capabilities", options.optional_capabilities()),
    ];
    (all.into_iter()).find_map(|(name, is_set)| is_set.then_some(name))
}

/// Changes a launch as the options of its task ask.
pub(super) fn apply(
    launch: &mut ContainerLaunch,
    task: &mesos::TaskInfo,
) -> Result<(), OptionError> {
    let options = read(task)?;
    let is_bounded = launch.memory_bytes <= launch::memory_bytes(&launch.resources);
    let confinement = &mut launch.confinement;
    confinement.capabilities_are_optional = options.optional_capabilities();
    confinement.stdin_closes = match options.stdin() {
        StdinPipe::Open => Some(false),
        StdinPipe::Once => Some(true),
        _ => None,
    };
    if let Some(value) = options.oom_score_adj {
        // A task that can outgrow its request must not be safer than its neighbours.
        let (lowest, valid) = match is_bounded && launch.memory_bytes != Confinement::UNLIMITED {
            true => (-997, "-997 to 1000"),
            false => (0, "0 to 1000, or a memory limit that equals the request"),
        };
        if !(lowest..=1000).contains(&value) {
            return Err(OptionError::Invalid {
                name: "oom_score_adj",
                label: OOM_SCORE_ADJ,
                value: value.to_string(),
                valid,
            });
        }
        confinement.oom_score_adj = Some(value);
    }
    if let Some(path) = &options.exit_message_path {
        if launch.image.is_none() || !path.strip_prefix('/').is_some_and(stays_inside_base) {
            return Err(OptionError::Invalid {
                name: "exit_message_path",
                label: EXIT_MESSAGE,
                value: path.clone(),
                valid: "an absolute path in an image",
            });
        }
        let file = EXIT_MESSAGE_FILES[usize::from(options.exit_message_from_log())];
        confinement.volumes.push(ContainerVolume {
            container_path: path.clone(),
            read_only: false,
            populate: false,
            source: Some(MountSource::Sandbox(file.to_owned())),
        });
    }
    Ok(())
}

impl AgentTask {
    /// Its options. They were checked at its launch.
    pub(super) fn options(&self) -> TaskOptions {
        read(self.info()).unwrap_or_default()
    }
}

impl AgentCore {
    /// Whether the HTTP probes of a container's task follow redirects.
    pub fn follows_redirects(&self, container: &ContainerId) -> bool {
        let task = self
            .containers
            .get(container)
            .and_then(|key| self.tasks.get(key));
        task.is_some_and(|task| task.options().follow_redirects())
    }
}
