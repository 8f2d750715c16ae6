//! A pod as a task group of the default executor.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::demand::TaskPolicy;
use allotment_framework_sdk::extras::TaskExtras;
use allotment_framework_sdk::groups::labels::{BLOCKED, JOIN};
use allotment_framework_sdk::groups::{NextRun, SharedVolumes};
use allotment_framework_sdk::proto::allot::shared_volume;
use allotment_framework_sdk::proto::mesos::{
    ContainerInfo, NetworkInfo, container_info, network_info,
};
use allotment_framework_sdk::proto::volumes::WRITER_LABEL;
use allotment_framework_sdk::{
    Executor, ExecutorId, Extras, IdError, Operation, Resources, Task, TaskId, carve,
};
use k8s_openapi::api::core::v1::Pod;

use super::node::NodeFacts;
use super::volumes::TokenKind;
use super::{
    ContainerStage, PodConversionError, ReferencedObjects, container, containers, environment,
    ephemeral, list, options, resources, spec_of, text, volumes,
};

/// The most bytes of files in a pod's volumes. They travel with its launch.
pub(super) const FILES_LEN_MAX: usize = 3 << 20;

/// A pod with its node and everything that it refers to.
#[derive(Debug)]
pub(crate) struct PlacedPod<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) node: &'a NodeFacts,
    pub(crate) objects: &'a ReferencedObjects,
    pub(crate) tokens: &'a BTreeMap<TokenKind, String>,
}

impl PlacedPod<'_> {
    pub(super) fn namespace(&self) -> &str {
        text(&self.pod.metadata.namespace)
    }
}

/// A group that has no offered resources yet.
#[derive(Debug)]
pub(crate) struct PodTaskGroup {
    executor: ExecutorId,
    container: ContainerInfo,
    tasks: Vec<(Task, TaskExtras)>,
    /// Roughly its size on the wire.
    pub(crate) len: usize,
    /// For each container, the hash of its `next_run`, and why it is blocked.
    pub(crate) runs: Vec<(u64, Option<String>)>,
}

/// `POD_NAMESPACE_CONTAINER_UID`. None of the parts has an underscore.
pub(crate) fn task_id(pod: &Pod, container: &str) -> Result<TaskId, IdError> {
    task_id_with(pod, container, text(&pod.metadata.uid))
}

/// The task of a container in the real pod of an ephemeral container.
pub(super) fn real_task_id(pod: &Pod, container: &str) -> Result<TaskId, IdError> {
    task_id_with(pod, container, ephemeral::real_uid(text(&pod.metadata.uid)))
}

fn task_id_with(pod: &Pod, container: &str, uid: &str) -> Result<TaskId, IdError> {
    let (name, namespace) = (text(&pod.metadata.name), text(&pod.metadata.namespace));
    TaskId::parse(&format!("{name:.80}_{namespace}_{container}_{uid}"))
}

/// The uid of a task's pod.
pub fn uid_of(task: &TaskId) -> &str {
    task.as_str().rsplit('_').next().unwrap_or_default()
}

pub(super) fn hostname(pod: &Pod) -> String {
    let name = match text(&spec_of(pod).hostname) {
        "" => text(&pod.metadata.name),
        name => name,
    };
    format!("{name:.63}")
        .trim_end_matches(['-', '.'])
        .to_owned()
}

pub(crate) fn grace(pod: &Pod) -> Duration {
    let spec_grace = spec_of(pod).termination_grace_period_seconds;
    let seconds = pod
        .metadata
        .deletion_grace_period_seconds
        .or(spec_grace)
        .unwrap_or(30);
    Duration::from_secs(seconds.unsigned_abs().min(u32::MAX.into()))
}

/// Converts a pod. The error says what it waits for.
pub(crate) fn build(
    placed: &PlacedPod<'_>,
    policy: &TaskPolicy,
) -> Result<PodTaskGroup, PodConversionError> {
    let (pod, spec) = (placed.pod, spec_of(placed.pod));
    let mut shared = Vec::new();
    for volume in list(&spec.volumes) {
        shared.extend(volumes::shared(placed, volume)?);
    }
    let files = shared.iter().filter_map(|volume| match &volume.source {
        Some(shared_volume::Source::Files(all)) => Some(&all.files),
        _ => None,
    });
    let mut len: usize = files.flatten().map(|file| file.content.len()).sum();
    if len > FILES_LEN_MAX {
        return Err(PodConversionError::FilesTooLarge { len });
    }
    let mut tasks = Vec::new();
    let mut demand = policy.demand.clone();
    let mut runs = Vec::new();
    let first_runs = first_runs(placed)?;
    for ((stage, container_spec), (next, error)) in containers(pod).zip(first_runs) {
        runs.push((run_hash(&next), error.as_ref().map(ToString::to_string)));
        let env = if error.is_some() {
            environment::literal(container_spec)
        } else {
            next.variables
        };
        let command = container::command(placed, (stage, container_spec), &env)?;
        let id = task_id(pod, &container_spec.name)?;
        let requests = match stage {
            ContainerStage::Init => Resources::EMPTY,
            ContainerStage::Sidecar | ContainerStage::Main => {
                resources::of_container(pod, container_spec)
            }
        };
        let mut task = Task::new(id, requests, command);
        task.name = format!(
            "{}.{}.{}",
            container_spec.name,
            text(&pod.metadata.name),
            placed.namespace()
        );
        task.kill_grace = Some(grace(pod));
        len += 2048
            + env
                .iter()
                .map(|(name, value)| name.len() + value.len())
                .sum::<usize>();
        task.env = env;
        let policy = TaskPolicy {
            demand: demand.take_if(|_| stage == ContainerStage::Main),
            ..policy.clone()
        };
        policy.write(&mut task.labels);
        if ephemeral::is_ephemeral(pod) {
            let target = ephemeral::target(pod).map(|name| real_task_id(pod, name));
            let target = target.transpose()?.map(|it| it.to_string());
            task.labels
                .insert(JOIN.to_owned(), target.unwrap_or_default());
        }
        if error.is_some() {
            task.labels.insert(BLOCKED.to_owned(), "true".to_owned());
        }
        if volumes::has_claims(pod) {
            let writer = format!("pod {}/{}", placed.namespace(), text(&pod.metadata.name));
            task.labels.insert(WRITER_LABEL.to_owned(), writer);
        }
        let mut extras = TaskExtras::default();
        extras.limits = resources::limits(pod, container_spec);
        extras.options = Some(options::of_container(placed, (stage, container_spec)));
        tasks.push((task, extras));
    }
    let fs_group = spec.security_context.as_ref().and_then(|it| it.fs_group);
    let container = ContainerInfo {
        r#type: container_info::Type::Mesos.into(),
        network_infos: network(pod).into_iter().collect(),
        shared_volumes: Some(Box::new(SharedVolumes {
            volumes: shared,
            fs_group: fs_group.and_then(|id| u32::try_from(id).ok()),
            share_ipc: Some(tasks.len() > 1 && spec.host_ipc != Some(true)),
        })),
        ..Default::default()
    };
    Ok(PodTaskGroup {
        executor: ExecutorId::parse(ephemeral::real_uid(text(&pod.metadata.uid)))?,
        container,
        tasks,
        len,
        runs,
    })
}

pub(crate) fn run_hash(next: &NextRun) -> u64 {
    super::fingerprint(&prost::Message::encode_to_vec(next))
}

/// The first run of each container. One that lacks a ConfigMap or Secret is launched blocked, if
/// another can start meanwhile.
fn first_runs(
    placed: &PlacedPod<'_>,
) -> Result<Vec<(NextRun, Option<PodConversionError>)>, PodConversionError> {
    let mut runs: Vec<_> = containers(placed.pod)
        .map(|(_, it)| container::next_run(placed, it))
        .collect();
    let n_first = if list(&spec_of(placed.pod).init_containers).is_empty() {
        runs.len()
    } else {
        1
    };
    let can_start =
        placed.node.is_controlled && runs.iter().take(n_first).any(|(_, error)| error.is_none());
    for ((_, container), (_, error)) in containers(placed.pod).zip(&mut runs) {
        // Mounts are fixed at the launch.
        let has_variable_mount = list(&container.volume_mounts)
            .iter()
            .any(|it| it.sub_path_expr.is_some());
        if let Some(error) = error.take_if(|_| !can_start || has_variable_mount) {
            return Err(error);
        }
    }
    Ok(runs)
}

fn network(pod: &Pod) -> Option<NetworkInfo> {
    let mappings = resources::host_ports(pod).map(|(host_port, container_port, protocol)| {
        network_info::PortMapping {
            host_port,
            container_port,
            protocol: Some(protocol),
        }
    });
    (spec_of(pod).host_network != Some(true)).then(|| NetworkInfo {
        name: Some("bridge".to_owned()),
        port_mappings: mappings.collect(),
        ..Default::default()
    })
}

impl PodTaskGroup {
    /// Its volumes of files, by name.
    pub(crate) fn files(
        &self,
    ) -> impl Iterator<Item = (&String, &allotment_framework_sdk::groups::VolumeFiles)> {
        let volumes = self
            .container
            .shared_volumes
            .iter()
            .flat_map(|it| &it.volumes);
        volumes.filter_map(|volume| match &volume.source {
            Some(shared_volume::Source::Files(files)) => Some((&volume.name, files)),
            _ => None,
        })
    }

    /// Divides the pod's resources among its tasks. The executor holds the rest.
    pub(crate) fn launch(
        self,
        mut held: Resources,
        host_user: Option<&str>,
        extras: &mut Extras,
    ) -> Operation {
        let mut tasks = Vec::new();
        for (mut task, mut more) in self.tasks {
            task.resources = carve(&mut held, &task.resources).unwrap_or(task.resources);
            more.host_user = host_user.map(str::to_owned);
            *extras.task(&task.id) = more;
            tasks.push(task);
        }
        extras.executor(&self.executor).container = Some(self.container);
        let mut executor = Executor::default_one(self.executor);
        executor.resources = held;
        Operation::LaunchGroup { executor, tasks }
    }
}
