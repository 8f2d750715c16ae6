//! The tasks that hold each volume, and the rule that a writer waits for its predecessor.
//!
//! A *writer* is the name in a task's `WRITER_LABEL`. A task with that label is rejected while one
//! of its persistent volumes is held by a *predecessor*: a task that has the same writer, is being
//! killed, or belongs to another framework.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::convert::resources_from_wire;
use allotment_proto::mesos::{self, task_status::Reason};
use allotment_proto::volumes::WRITER_LABEL;
use allotment_types::{ResourceName, Resources, TaskId};

use super::confinement::MountSource;
use super::executors::TaskLaunchContext;
use super::launch::{self, ContainerLaunch, LaunchRejection};
use super::task::AgentTask;
use super::volumes::{split_adoption, volume_directory};
use super::{AgentCore, AgentTaskKey};

/// A volume as tasks refer to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VolumeKey {
    /// By its directory, as [`volume_directory`] gives it.
    Persistent(String),
    /// By its name alone, because the core does not know the uids of host users. The edge puts the
    /// uid first where it can tell.
    Named(String),
    /// `DRIVER/NAME`.
    External(String),
}

/// The id of a task or a custom executor, with the pid of its init once that runs.
pub(crate) type VolumeHolder = (String, Option<i32>);

/// An agent's disks and their use.
#[derive(Debug)]
pub(crate) struct VolumeHolders {
    pub(crate) disks: Resources,
    pub(crate) by_volume: BTreeMap<VolumeKey, BTreeSet<VolumeHolder>>,
    /// The host users of those that have a container's plan.
    pub(crate) host_users: BTreeMap<VolumeHolder, String>,
}

fn writer_label(task: &mesos::TaskInfo) -> Option<&str> {
    let mut labels = task.labels.iter().flat_map(|it| &it.labels);
    Some(labels.find(|label| label.key == WRITER_LABEL)?.value())
}

fn persistent_volume_keys(resources: &Resources) -> impl Iterator<Item = VolumeKey> {
    (resources.volumes()).map(|(lot, volume)| VolumeKey::Persistent(volume_directory(lot, volume)))
}

/// The named and external volumes of a launch. Unlike persistent volumes, they are not resources.
fn named_and_external_volume_keys(
    launch: Option<ContainerLaunch>,
) -> impl Iterator<Item = VolumeKey> {
    let volumes = launch.into_iter().flat_map(|it| it.confinement.volumes);
    volumes.filter_map(|volume| match volume.source? {
        MountSource::Named(name) => Some(VolumeKey::Named(split_adoption(&name).0.to_owned())),
        MountSource::External(it) => {
            Some(VolumeKey::External(format!("{}/{}", it.driver, it.name)))
        }
        _ => None,
    })
}

impl AgentCore {
    fn live_tasks(&self) -> impl Iterator<Item = (&AgentTaskKey, &AgentTask)> {
        self.tasks.iter().filter(|(_, task)| !task.is_ended())
    }

    /// The persistent volumes of a task and of its group's executor.
    fn volumes_held_by(&self, task: &AgentTask) -> Vec<VolumeKey> {
        let executor = task
            .group_run()
            .map(|it| (task.framework().clone(), it.executor));
        let executor = executor.and_then(|key| self.executors.get(&key));
        let executor_volumes = executor
            .iter()
            .flat_map(|it| persistent_volume_keys(&it.resources));
        persistent_volume_keys(task.resources())
            .chain(executor_volumes)
            .collect()
    }

    /// Enforces [`WRITER_LABEL`]. Resource accounting already keeps unshared volumes to one task.
    pub(super) fn check_writers(
        &self,
        context: &TaskLaunchContext<'_>,
        executor: Option<&mesos::ExecutorInfo>,
        tasks: &[(TaskId, mesos::TaskInfo)],
    ) -> Result<(), LaunchRejection> {
        for (_, info) in tasks {
            let Some(name) = writer_label(info) else {
                continue;
            };
            let parse = |wire| resources_from_wire(wire).unwrap_or_default();
            let executor_resources = executor.map(|it| parse(&it.resources)).unwrap_or_default();
            let requested_volumes: Vec<_> =
                persistent_volume_keys(&parse(&info.resources).plus(&executor_resources)).collect();
            let predecessor = self.live_tasks().find(|(_, task)| {
                let must_end = task.is_killing()
                    || *task.framework() != context.framework
                    || writer_label(task.info()) == Some(name);
                must_end
                    && self
                        .volumes_held_by(task)
                        .iter()
                        .any(|it| requested_volumes.contains(it))
            });
            if let Some(((_, holder), _)) = predecessor {
                return Err(LaunchRejection {
                    state: launch::dropped_state(context.info),
                    reason: Reason::ResourcesUnknown,
                    message: format!(
                        "the earlier task {holder} still holds a volume of {name}; wait until it has exited"
                    ),
                });
            }
        }
        Ok(())
    }

    pub(crate) fn volume_holders(&self) -> VolumeHolders {
        let mut by_volume: BTreeMap<VolumeKey, BTreeSet<_>> = BTreeMap::new();
        let mut host_users = BTreeMap::new();
        let mut hold = |key, id: &str, init: Option<i32>, user: &Option<String>| {
            let holder = (id.to_owned(), init.filter(|pid| *pid > 0));
            host_users.extend(user.clone().map(|it| (holder.clone(), it)));
            by_volume.entry(key).or_default().insert(holder)
        };
        // Named and external volumes are not resources, so only a container's plan shows them.
        for ((framework, id), task) in self.live_tasks() {
            let framework_state = self.frameworks.get(framework);
            let planned = framework_state
                .filter(|_| task.info().container.is_some())
                .and_then(|framework_state| {
                    let (ids, run) = ((framework, id, task.container()), task.group_run());
                    let available = task.available_with_own(&self.free);
                    launch::plan_launch(
                        &self.settings,
                        task.agent(),
                        &framework_state.info,
                        ids,
                        task.info(),
                        &available,
                        run.as_ref(),
                    )
                    .ok()
                });
            let user = planned.as_ref().and_then(|it| it.user.clone());
            for key in self
                .volumes_held_by(task)
                .into_iter()
                .chain(named_and_external_volume_keys(planned))
            {
                hold(key, id.as_str(), task.pid(), &user);
            }
        }
        for (executor, custom) in self.custom_executors() {
            let planned = self
                .frameworks
                .get(&executor.framework)
                .and_then(|framework_state| {
                    let (ids, request) = (
                        (&executor.framework, &executor.id, &executor.container),
                        (&executor.info, &executor.info.resources[..], ""),
                    );
                    let available = self.free.plus(&executor.resources);
                    launch::plan_executor(
                        &self.settings,
                        &executor.agent,
                        &framework_state.info,
                        ids,
                        request,
                        &available,
                    )
                    .ok()
                });
            let user = planned.as_ref().and_then(|it| it.user.clone());
            for key in persistent_volume_keys(&executor.resources)
                .chain(named_and_external_volume_keys(planned))
            {
                hold(key, executor.id.as_str(), custom.init, &user);
            }
        }
        VolumeHolders {
            disks: self
                .settings
                .resources
                .filter(|name, _| *name == ResourceName::DISK),
            by_volume,
            host_users,
        }
    }
}
