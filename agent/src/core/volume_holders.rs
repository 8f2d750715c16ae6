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
use super::volumes::volume_directory;
use super::{AgentCore, AgentTaskKey};

/// A volume as tasks refer to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VolumeKey {
    /// By its directory, as [`volume_directory`] gives it.
    Persistent(String),
    /// By its name alone, because the core does not know the uids of host users.
    Named(String),
    /// `DRIVER/NAME`.
    External(String),
}

/// An agent's disks and their use.
#[derive(Debug)]
pub(crate) struct VolumeHolders {
    pub(crate) disks: Resources,
    /// The ids of tasks and custom executors.
    pub(crate) by_volume: BTreeMap<VolumeKey, BTreeSet<String>>,
}

fn writer(task: &mesos::TaskInfo) -> Option<&str> {
    let mut labels = task.labels.iter().flat_map(|it| &it.labels);
    Some(labels.find(|label| label.key == WRITER_LABEL)?.value())
}

fn persistent(resources: &Resources) -> impl Iterator<Item = VolumeKey> {
    (resources.volumes()).map(|(lot, volume)| VolumeKey::Persistent(volume_directory(lot, volume)))
}

/// The named and external volumes of a launch. Unlike persistent volumes, they are not resources.
fn unreserved(launch: Option<ContainerLaunch>) -> impl Iterator<Item = VolumeKey> {
    let volumes = launch.into_iter().flat_map(|it| it.confinement.volumes);
    volumes.filter_map(|volume| match volume.source? {
        MountSource::Named(name) => Some(VolumeKey::Named(name)),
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
    fn held_by(&self, task: &AgentTask) -> Vec<VolumeKey> {
        let executor = task.run().map(|it| (task.framework().clone(), it.executor));
        let executor = executor.and_then(|key| self.executors.get(&key));
        let of_executor = executor.iter().flat_map(|it| persistent(&it.resources));
        persistent(task.resources()).chain(of_executor).collect()
    }

    /// Enforces [`WRITER_LABEL`]. Resource accounting already keeps unshared volumes to one task.
    pub(super) fn check_writers(
        &self,
        from: &TaskLaunchContext<'_>,
        executor: Option<&mesos::ExecutorInfo>,
        tasks: &[(TaskId, mesos::TaskInfo)],
    ) -> Result<(), LaunchRejection> {
        for (_, info) in tasks {
            let Some(name) = writer(info) else {
                continue;
            };
            let parse = |wire| resources_from_wire(wire).unwrap_or_default();
            let of_executor = executor.map(|it| parse(&it.resources)).unwrap_or_default();
            let wanted: Vec<_> = persistent(&parse(&info.resources).plus(&of_executor)).collect();
            let predecessor = self.live_tasks().find(|(_, task)| {
                let must_end = task.is_killing()
                    || *task.framework() != from.framework
                    || writer(task.info()) == Some(name);
                must_end && self.held_by(task).iter().any(|it| wanted.contains(it))
            });
            if let Some(((_, holder), _)) = predecessor {
                return Err(LaunchRejection {
                    state: launch::dropped_state(from.info),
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
        let mut by_volume: BTreeMap<VolumeKey, BTreeSet<String>> = BTreeMap::new();
        let mut hold = |key, id: &str| by_volume.entry(key).or_default().insert(id.to_owned());
        // Named and external volumes are not resources, so only a container's plan shows them.
        for ((framework, id), task) in self.live_tasks() {
            let known = self.frameworks.get(framework);
            let planned = known
                .filter(|_| task.info().container.is_some())
                .and_then(|known| {
                    let (ids, run) = ((framework, id, task.container()), task.run());
                    let room = task.available_with_own(&self.free);
                    launch::plan(
                        &self.settings,
                        task.agent(),
                        &known.info,
                        ids,
                        task.info(),
                        &room,
                        run.as_ref(),
                    )
                    .ok()
                });
            for key in self.held_by(task).into_iter().chain(unreserved(planned)) {
                hold(key, id.as_str());
            }
        }
        for it in self.executors.values().filter(|it| it.kind.is_custom()) {
            let planned = self.frameworks.get(&it.framework).and_then(|known| {
                let (ids, asked) = (
                    (&it.framework, &it.id, &it.container),
                    (&it.info, &it.info.resources[..], ""),
                );
                let room = self.free.plus(&it.resources);
                launch::plan_executor(&self.settings, &it.agent, &known.info, ids, asked, &room)
                    .ok()
            });
            for key in persistent(&it.resources).chain(unreserved(planned)) {
                hold(key, it.id.as_str());
            }
        }
        VolumeHolders {
            disks: self
                .settings
                .resources
                .filter(|name, _| *name == ResourceName::DISK),
            by_volume,
        }
    }
}
