//! The state of one pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use allotment_framework_sdk::demand::{PRIORITY_SERVICE, RunTime, TaskPolicy};
use allotment_framework_sdk::{AgentId, Call, Role, TaskId, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use super::files::PodVolumeFiles;
use super::queue::PodQueueTicket;
use crate::spec::group::{PodTaskGroup, task_id};
use crate::spec::{ContainerStage, containers, ephemeral, list, spec_of, status, text};

pub(super) type PodUid = String;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PodRunState {
    /// It has no tasks, and may be launched from this time on.
    Unlaunched(Timestamp),
    /// It may have tasks on this agent. After a restart, reconciliation determines whether it does.
    Launched(AgentId),
    Ended,
}

#[derive(Debug)]
pub(super) struct ContainerState {
    pub(super) stage: ContainerStage,
    pub(super) task: TaskId,
    pub(super) status: ContainerStatus,
    /// The sequence number of the latest report.
    pub(super) sequence: u64,
    /// Its task has ended, or is unknown to the master.
    pub(super) has_ended: bool,
    /// Why it cannot start its next run.
    pub(super) config_error: Option<String>,
    /// The latest failure of a probe, while that keeps it from being ready.
    pub(super) probe_failure: Option<String>,
    /// The failure in the latest report, which repeats it until the next one.
    pub(super) reported_failure: Option<String>,
}

impl ContainerState {
    /// Whether one of its runs has ended before the current one.
    pub(super) fn has_exited(&self) -> bool {
        self.status
            .last_state
            .as_ref()
            .is_some_and(|it| it.terminated.is_some())
    }
}

/// Why a pod ends although its containers have not.
#[derive(Debug, Clone)]
pub(super) struct Disruption {
    pub(super) reason: &'static str,
    pub(super) message: String,
    /// Its tasks were lost with their host, and not stopped on purpose.
    pub(super) is_loss: bool,
}

#[derive(Debug)]
pub(super) struct PodState {
    pub(super) pod: Box<Pod>,
    /// Set as soon as its Binding is written, which the watch shows later.
    pub(super) node: Option<String>,
    pub(super) role: Option<Role>,
    pub(super) run: PodRunState,
    pub(super) containers: Vec<ContainerState>,
    /// Its place among the waiting pods.
    pub(super) ticket: Option<PodQueueTicket>,
    /// The key of its latest entry, which its tasks carry.
    pub(super) demand_key: Option<String>,
    /// Its tasks, from when all that it refers to exists until its launch.
    pub(super) prepared: Option<Box<PodTaskGroup>>,
    /// Why it cannot be launched, apart from resources.
    pub(super) obstacle: Option<String>,
    /// Launches that ended before any container ran, and the error of the latest.
    pub(super) failed_launches: u32,
    pub(super) launch_error: Option<String>,
    pub(super) files: PodVolumeFiles,
    pub(super) address: Option<IpAddr>,
    pub(super) started: Option<Timestamp>,
    pub(super) unreachable_since: Option<Timestamp>,
    pub(super) disruption: Option<Disruption>,
    /// A hash of the last status that was sent, and its conditions.
    pub(super) written: Option<u64>,
    pub(super) conditions: Vec<PodCondition>,
    /// Acknowledgements of terminal updates, which wait until the status is stored.
    pub(super) unacknowledged: BTreeMap<TaskId, Call>,
    pub(super) is_deletion_sent: bool,
    pub(super) is_being_killed: bool,
}

impl PodState {
    pub(super) fn new(pod: Box<Pod>) -> Self {
        let nothing = PodStatus::default();
        let stored = pod.status.as_ref().unwrap_or(&nothing);
        let states = containers(&pod).filter_map(|(stage, container)| {
            let mut known = list(&stored.init_container_statuses)
                .iter()
                .chain(list(&stored.container_statuses));
            let known = known.find(|it| it.name == container.name).cloned();
            let status = known.unwrap_or_else(|| status::initial(&pod, container));
            Some(ContainerState {
                stage,
                task: task_id(&pod, &container.name).ok()?,
                has_ended: status::terminated(&status).is_some(),
                status,
                sequence: 0,
                config_error: None,
                probe_failure: None,
                reported_failure: None,
            })
        });
        Self {
            node: None,
            role: None,
            run: PodRunState::Unlaunched(Timestamp::from_secs(0)),
            containers: states.collect(),
            ticket: None,
            demand_key: None,
            prepared: None,
            obstacle: None,
            failed_launches: 0,
            launch_error: None,
            files: PodVolumeFiles::default(),
            address: text(&stored.pod_ip).parse().ok(),
            started: stored.start_time.as_ref().map(status::timestamp),
            unreachable_since: None,
            disruption: None,
            written: None,
            conditions: list(&stored.conditions).to_vec(),
            unacknowledged: BTreeMap::new(),
            is_deletion_sent: false,
            is_being_killed: false,
            pod,
        }
    }

    pub(super) fn namespace(&self) -> &str {
        text(&self.pod.metadata.namespace)
    }

    pub(super) fn name(&self) -> &str {
        text(&self.pod.metadata.name)
    }

    /// Its path at the API server.
    pub(super) fn path(&self) -> String {
        format!(
            "/api/v1/namespaces/{}/pods/{}",
            self.namespace(),
            self.name()
        )
    }

    pub(super) fn is_ephemeral(&self) -> bool {
        ephemeral::is_ephemeral(&self.pod)
    }

    /// The uid of the pod that the API server has.
    pub(super) fn real_uid(&self) -> &str {
        ephemeral::real_uid(text(&self.pod.metadata.uid))
    }

    /// Whether it starts again on its node after a reboot. The built-in controllers replace their
    /// pods instead.
    pub(super) fn restarts_in_place(&self) -> bool {
        let replacing = [
            "ReplicaSet",
            "ReplicationController",
            "StatefulSet",
            "DaemonSet",
            "Job",
        ];
        // A launch runs all containers, and one that has succeeded must not run again.
        let has_succeeded = |it: &ContainerState| {
            it.stage == ContainerStage::Main
                && status::terminated(&it.status).is_some_and(|end| end.exit_code == 0)
        };
        let restarts = match text(&spec_of(&self.pod).restart_policy) {
            "Never" => false,
            "OnFailure" => !self.containers.iter().any(has_succeeded),
            _ => true,
        };
        restarts
            && self
                .controller()
                .is_none_or(|it| !replacing.contains(&it.kind.as_str()))
    }

    /// The containers' statuses, with the obstacles that only the framework knows.
    pub(super) fn shown_statuses(&self) -> Vec<ContainerStatus> {
        let mut is_its_turn = true;
        let shown =
            self.containers
                .iter()
                .zip(containers(&self.pod))
                .map(|(container, (_, spec))| {
                    let mut shown = container.status.clone();
                    let is_waiting = shown.state.as_ref().is_some_and(|it| it.waiting.is_some());
                    let error = match self.run {
                        PodRunState::Unlaunched(_) => {
                            shown.state = status::initial(&self.pod, spec).state;
                            self.obstacle.as_ref()
                        }
                        _ => container
                            .config_error
                            .as_ref()
                            .filter(|_| is_waiting && (is_its_turn || status::has_run(&shown))),
                    };
                    if let Some(error) = error {
                        shown.state =
                            status::waiting("CreateContainerConfigError", Some(error.clone()));
                    }
                    is_its_turn &= container.stage == ContainerStage::Main
                        || shown.ready
                        || shown.started == Some(true)
                            && container.stage == ContainerStage::Sidecar;
                    shown
                });
        shown.collect()
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    /// Whether its stored phase is final.
    pub(super) fn is_finished(&self) -> bool {
        let phase = self.pod.status.as_ref().map(|it| text(&it.phase));
        matches!(phase, Some("Succeeded" | "Failed"))
    }

    pub(super) fn has_run(&self) -> bool {
        self.containers.iter().any(|it| status::has_run(&it.status))
    }

    pub(super) fn is_ready(&self) -> bool {
        self.conditions
            .iter()
            .any(|it| it.type_ == "Ready" && it.status == "True")
    }

    pub(super) fn statuses(&self) -> Vec<(ContainerStage, &ContainerStatus)> {
        self.containers
            .iter()
            .map(|it| (it.stage, &it.status))
            .collect()
    }

    pub(super) fn live_tasks(&self) -> impl Iterator<Item = &TaskId> {
        self.containers
            .iter()
            .filter(|it| !it.has_ended)
            .map(|it| &it.task)
    }

    pub(super) fn controller(&self) -> Option<&OwnerReference> {
        list(&self.pod.metadata.owner_references)
            .iter()
            .find(|it| it.controller == Some(true))
    }

    /// The reason that kube-scheduler gave when it found no node.
    pub(super) fn scheduler_refusal(&self) -> Option<&str> {
        let conditions = list(&self.pod.status.as_ref()?.conditions);
        let refusal = conditions
            .iter()
            .find(|it| it.type_ == "PodScheduled" && it.status == "False");
        refusal.map(|it| text(&it.message))
    }

    /// Pods of one controller share a disruption budget.
    pub(super) fn budget(&self) -> &str {
        self.controller()
            .map_or_else(|| text(&self.pod.metadata.uid), |it| &it.uid)
    }

    /// Pods that run to completion are preempted like batch jobs, and the others like apps.
    pub(super) fn policy(&self) -> TaskPolicy {
        let is_service = ["", "Always"].contains(&text(&spec_of(&self.pod).restart_policy));
        TaskPolicy {
            priority: if is_service { PRIORITY_SERVICE } else { 0 },
            run_time: if is_service {
                RunTime::Unlimited
            } else {
                RunTime::Finite
            },
            demand: self.ticket.as_ref().map(|ticket| ticket.key.clone()),
            budget: Some(self.budget().to_owned()),
        }
    }
}
