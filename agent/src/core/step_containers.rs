//! The containers of job steps: a job's supervisor asks for an image inside its own task.
//!
//! Each is a [standalone container](super::standalone) whose name encloses it in the task's
//! container. It has the task's host user, cgroups, GPUs and network, and ends with the task.

use allotment_containerizer::spec::gpus::VARIABLES;
use allotment_containerizer::spec::sandbox::{enclosed_name, enclosing_container};
use allotment_proto::convert::resources_to_wire;
use allotment_proto::features::JOB_NODE;
use allotment_proto::mesos::container_info::{self, DockerInfo, docker_info};
use allotment_proto::mesos::{self, environment::Variable, volume::Mode};
use allotment_types::{FrameworkId, ResourceName, TaskId};
use serde::Deserialize;

use super::executors::authentication::constant_time_eq;
use super::task::AgentTask;
use super::{AgentCore, AgentEffect, AgentStep, ContainerId, ContainerLaunch};

/// The variable with which a supervisor proves its task. It is part of the task's description, so it
/// outlasts a restart of the agent.
const TOKEN_VARIABLE: &str = "ALLOT_STEP_CONTAINER_TOKEN";
/// The Docker parameter for a root that cannot be changed.
const READ_ONLY: &str = "read-only";

/// What a supervisor asks for.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StepContainerRequest {
    framework_id: String,
    task_id: String,
    token: String,
    /// Unique within the task.
    name: String,
    image: String,
    mounts: Vec<StepMount>,
    /// Its programs are root, which is the task's user on the host.
    is_root: bool,
    is_read_only: bool,
    /// The image's entrypoint comes before `argument`.
    has_entrypoint: bool,
    /// The last argument of `allot job-node container`.
    argument: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct StepMount {
    source: String,
    target: String,
    is_read_only: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the token is not that of a running job on this agent")]
pub(crate) struct InvalidStepToken;

fn variables(info: &mesos::TaskInfo) -> impl Iterator<Item = &Variable> {
    let environment = info.command.as_ref().and_then(|it| it.environment.as_ref());
    environment.into_iter().flat_map(|it| &it.variables)
}

/// Whether a task is a supervisor on the host's files and network. Any other could reach more from
/// a step's container than from its own.
fn is_supervisor(info: &mesos::TaskInfo) -> bool {
    let has_wrapper = (info.command.as_ref()).is_some_and(|it| it.wrapper == [JOB_NODE]);
    has_wrapper && info.container.is_none() && info.executor.is_none()
}

fn parameters(info: &mesos::TaskInfo) -> impl Iterator<Item = &mesos::Parameter> {
    let docker = info.container.as_ref().and_then(|it| it.docker.as_ref());
    docker.into_iter().flat_map(|it| &it.parameters)
}

/// Makes the root of a step's container writable. An image at a path is otherwise read-only.
pub(super) fn adapt_launch(launch: &mut ContainerLaunch, info: &mesos::TaskInfo) {
    if launch.sandbox.enclosing().is_some()
        && let Some(image) = &mut launch.image
    {
        image.read_only = parameters(info).any(|it| it.key == READ_ONLY);
    }
}

impl StepContainerRequest {
    fn container_info(&self) -> mesos::ContainerInfo {
        let volumes = self.mounts.iter().map(|mount| mesos::Volume {
            mode: if mount.is_read_only {
                Mode::Ro
            } else {
                Mode::Rw
            }
            .into(),
            container_path: mount.target.clone(),
            host_path: Some(mount.source.clone()),
            ..Default::default()
        });
        let read_only = self.is_read_only.then(|| mesos::Parameter {
            key: READ_ONLY.to_owned(),
            value: "true".to_owned(),
        });
        mesos::ContainerInfo {
            r#type: container_info::Type::Docker.into(),
            volumes: volumes.collect(),
            docker: Some(DockerInfo {
                image: self.image.clone(),
                network: Some(docker_info::Network::Host.into()),
                parameters: read_only.into_iter().collect(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }
}

impl AgentTask {
    /// The container that encloses it, if it is the container of a step.
    pub(super) fn enclosing(&self) -> Option<ContainerId> {
        let name = self.is_standalone().then(|| &self.info().task_id.value)?;
        enclosing_container(name)
    }
}

impl AgentCore {
    /// Gives a supervisor its token.
    pub(super) fn add_step_token(&self, info: &mut mesos::TaskInfo, container: &ContainerId) {
        if is_supervisor(info)
            && let Some(command) = &mut info.command
        {
            let variables = &mut command.environment.get_or_insert_default().variables;
            variables.retain(|variable| variable.name != TOKEN_VARIABLE);
            variables.push(Variable {
                name: TOKEN_VARIABLE.to_owned(),
                value: Some(self.settings.executor_token(container)),
                ..Default::default()
            });
        }
    }

    /// The description of a step's container, for [`Self::launch_standalone`].
    pub(crate) fn plan_step_container(
        &self,
        request: &StepContainerRequest,
    ) -> Result<mesos::TaskInfo, InvalidStepToken> {
        let framework = FrameworkId::parse(&request.framework_id).ok();
        let key = framework.zip(TaskId::parse(&request.task_id).ok());
        let key = key.ok_or(InvalidStepToken)?;
        let has_token = |task: &&AgentTask| {
            let token = variables(task.info()).find(|it| it.name == TOKEN_VARIABLE);
            token.is_some_and(|it| constant_time_eq(&request.token, it.value()))
        };
        let task = self.tasks.get(&key);
        let task = task.filter(|it| !it.is_ended() && is_supervisor(it.info()));
        let (task, framework) = (task.filter(has_token))
            .zip(self.frameworks.get(&key.0))
            .ok_or(InvalidStepToken)?;
        let own = task.info().command.as_ref();
        let host_user = own.and_then(|it| it.effective_host_user(&framework.info));
        let gpus = variables(task.info()).filter(|it| VARIABLES.contains(&it.name.as_str()));
        let command = mesos::CommandInfo {
            shell: Some(false),
            value: (!request.has_entrypoint).then(|| request.argument.clone()),
            arguments: vec![request.argument.clone()],
            wrapper: vec![JOB_NODE.to_owned(), "container".to_owned()],
            environment: Some(mesos::Environment {
                variables: gpus.cloned().collect(),
            }),
            user: request.is_root.then(|| "0".to_owned()),
            host_user: host_user.map(str::to_owned),
            ..Default::default()
        };
        let shared = [ResourceName::CPUS, ResourceName::MEM, ResourceName::GPUS];
        let resources = (task.resources().flattened()).filter(|name, _| shared.contains(name));
        Ok(mesos::TaskInfo {
            task_id: mesos::TaskId {
                value: enclosed_name(task.container(), &request.name),
            },
            command: Some(command),
            resources: resources_to_wire(&resources, None),
            container: Some(Box::new(request.container_info())),
            ..Default::default()
        })
    }

    /// Kills the containers of a task's steps, once its own has terminated.
    pub(super) fn kill_step_containers(&self, parent: &ContainerId, step: &mut AgentStep) {
        let own = self.standalone_tasks();
        let live = own.filter(|it| !it.is_ended() && it.enclosing().as_ref() == Some(parent));
        (step.then).extend(live.map(|task| AgentEffect::Destroy(task.container().clone())));
    }
}
