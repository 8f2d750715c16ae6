//! A pod's status from the progress of its tasks.
//!
//! A container is `terminated` only when its task has ended, so a new process can tell from the
//! stored status which tasks are terminal.

use allotment_framework_sdk::groups::LifecycleStatus;
use allotment_framework_sdk::proto::allot::lifecycle_status::{Phase, Run};
use allotment_framework_sdk::{FrameworkId, LaunchStep, TaskId, Timestamp};
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, Pod, PodCondition,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff;

use super::resources::round_up;
use super::{ContainerStage, list, spec_of, text};

/// Kubernetes stores whole seconds.
pub(crate) fn time(seconds: f64) -> Time {
    let seconds = i64::try_from(round_up(seconds.floor())).unwrap_or_default();
    Time(jiff::Timestamp::from_second(seconds).unwrap_or_default())
}

pub(crate) fn timestamp(time: &Time) -> Timestamp {
    Timestamp::from_secs(time.0.as_second().unsigned_abs())
}

pub(crate) fn waiting(reason: &str, message: Option<String>) -> Option<ContainerState> {
    let reason = Some(reason.to_owned());
    Some(ContainerState {
        waiting: Some(ContainerStateWaiting { reason, message }),
        ..Default::default()
    })
}

/// The reason of a container that has not started for no fault of its own.
fn creating(pod: &Pod) -> &'static str {
    match list(&spec_of(pod).init_containers) {
        [] => "ContainerCreating",
        _ => "PodInitializing",
    }
}

/// The status of a container that was never launched.
pub(crate) fn initial(pod: &Pod, container: &Container) -> ContainerStatus {
    ContainerStatus {
        name: container.name.clone(),
        image: text(&container.image).to_owned(),
        started: Some(false),
        state: waiting(creating(pod), None),
        last_state: Some(ContainerState::default()),
        ..Default::default()
    }
}

pub(crate) fn terminated(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.as_ref()?.terminated.as_ref()
}

pub(crate) fn has_run(status: &ContainerStatus) -> bool {
    status.container_id.is_some()
}

pub(crate) fn running_since(status: &ContainerStatus) -> Option<Timestamp> {
    let running = status.state.as_ref()?.running.as_ref()?;
    Some(
        running
            .started_at
            .as_ref()
            .map_or(Timestamp::from_secs(0), timestamp),
    )
}

/// Whether it has exited, and waits for its restart.
pub(crate) fn is_backing_off(status: &ContainerStatus) -> bool {
    let waiting = status.state.as_ref().and_then(|it| it.waiting.as_ref());
    waiting.is_some_and(|it| text(&it.reason) == "CrashLoopBackOff")
}

/// The parts of `allot://FRAMEWORK/TASK/RUNS`. RUNS counts the runs of earlier launches.
fn id_parts(status: &ContainerStatus) -> Option<[&str; 3]> {
    let parts = status
        .container_id
        .as_ref()?
        .strip_prefix("allot://")?
        .split('/');
    Vec::from_iter(parts).try_into().ok()
}

/// The framework that launched the container. Earlier versions did not record it.
pub(crate) fn framework(status: &ContainerStatus) -> Option<FrameworkId> {
    FrameworkId::parse(id_parts(status)?[0]).ok()
}

/// The runs before the pod's current launch.
fn earlier_runs(status: &ContainerStatus) -> i32 {
    let has_last_run = status
        .last_state
        .as_ref()
        .is_some_and(|it| it.terminated.is_some());
    match has_run(status) {
        true => id_parts(status)
            .and_then(|[.., runs]| runs.parse().ok())
            .unwrap_or(0),
        false => status.restart_count.saturating_add(has_last_run.into()),
    }
}

/// The status of a container whose pod is launched again. It keeps its count and its last run.
pub(crate) fn relaunched(
    pod: &Pod,
    container: &Container,
    before: &ContainerStatus,
) -> ContainerStatus {
    let has_exited = has_run(before) && terminated(before).is_some();
    ContainerStatus {
        restart_count: before.restart_count,
        last_state: if has_exited {
            before.state.clone()
        } else {
            before.last_state.clone()
        },
        ..initial(pod, container)
    }
}

fn ended_run(run: &Run) -> Option<ContainerState> {
    let signal = run.exit.as_ref().and_then(|exit| exit.signal);
    let code = run.exit.as_ref().and_then(|exit| exit.code);
    let exit_code = code.unwrap_or_else(|| 128 + signal.unwrap_or(9));
    let reason = match (run.out_of_memory(), exit_code) {
        (true, _) => "OOMKilled",
        (false, 0) => "Completed",
        (false, _) => "Error",
    };
    Some(ContainerState {
        terminated: Some(ContainerStateTerminated {
            exit_code,
            reason: Some(reason.to_owned()),
            message: run.message.clone(),
            started_at: Some(time(run.started_at)),
            finished_at: Some(time(run.finished_at?)),
            ..Default::default()
        }),
        ..Default::default()
    })
}

/// Applies an agent's report to a container's status.
pub(crate) fn apply(
    pod: &Pod,
    (stage, framework, task): (ContainerStage, &FrameworkId, &TaskId),
    report: &LifecycleStatus,
    status: &mut ContainerStatus,
) {
    let last = report.run.as_ref().and_then(ended_run);
    let before = report.previous_run.as_ref().and_then(ended_run);
    let (state, last_state) = match (report.phase(), &report.run, &report.launch_error) {
        (Phase::Running, Some(run), _) => {
            let started_at = Some(time(run.started_at));
            let running = Some(ContainerStateRunning { started_at });
            (
                Some(ContainerState {
                    running,
                    ..Default::default()
                }),
                before,
            )
        }
        (Phase::Ended, ..) if last.is_some() => (last, before),
        (.., Some(error)) => {
            let reason = match report.failed_step() {
                LaunchStep::Image if report.phase() == Phase::Backoff => "ImagePullBackOff",
                LaunchStep::Image => "ErrImagePull",
                _ => "CreateContainerError",
            };
            (waiting(reason, Some(error.clone())), last)
        }
        (Phase::Backoff, ..) => {
            let message = format!(
                "back-off {}s restarting failed container",
                report.backoff_seconds()
            );
            (waiting("CrashLoopBackOff", Some(message)), last)
        }
        _ => (waiting(creating(pod), None), last),
    };
    status.state = state;
    let n_earlier = earlier_runs(status);
    let earlier = status.last_state.take().filter(|_| n_earlier > 0);
    status.last_state = Some(last_state.or(earlier).unwrap_or_default());
    if report.run.is_some() {
        status.restart_count = n_earlier.saturating_add_unsigned(report.restarts());
    }
    let is_running = report.phase() == Phase::Running;
    status.started = Some(is_running && report.started());
    status.ready = match stage {
        ContainerStage::Init => terminated(status).is_some_and(|it| it.exit_code == 0),
        ContainerStage::Sidecar | ContainerStage::Main => is_running && report.ready(),
    };
    status.image_id = report.image_id().to_owned();
    status.container_id = report
        .run
        .as_ref()
        .map(|_| format!("allot://{framework}/{task}/{n_earlier}"));
}

/// Marks a container whose task has ended without a report of its exit.
pub(crate) fn abandon(status: &mut ContainerStatus, message: &str, now: Timestamp) {
    if terminated(status).is_some() {
        return;
    }
    (status.ready, status.started) = (false, Some(false));
    status.state = Some(ContainerState {
        terminated: Some(ContainerStateTerminated {
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".to_owned()),
            message: Some(message.to_owned()),
            finished_at: Some(time(now.as_secs_f64())),
            ..Default::default()
        }),
        ..Default::default()
    });
}

type Statuses<'a> = [(ContainerStage, &'a ContainerStatus)];

fn is_success(status: &ContainerStatus) -> bool {
    terminated(status).is_some_and(|it| it.exit_code == 0)
}

/// The pod's phase. It is final only when all containers have ended.
pub(crate) fn phase(all: &Statuses<'_>) -> &'static str {
    let mut deciding = all
        .iter()
        .filter(|(stage, _)| *stage != ContainerStage::Sidecar);
    if all.iter().all(|(_, status)| terminated(status).is_some()) {
        match deciding.all(|(_, status)| is_success(status)) {
            true => "Succeeded",
            false => "Failed",
        }
    } else if deciding.all(|(_, status)| has_run(status)) {
        "Running"
    } else {
        "Pending"
    }
}

/// The conditions that a node sets. Unchanged ones keep their time from `before`.
pub(crate) fn conditions(
    pod: &Pod,
    all: &Statuses<'_>,
    (has_network, is_reachable): (bool, bool),
    before: &[PodCondition],
    now: Timestamp,
) -> Vec<PodCondition> {
    let has_begun = all
        .iter()
        .any(|(stage, status)| *stage == ContainerStage::Main && has_run(status));
    let is_initialized = has_begun
        || all.iter().all(|(stage, status)| match stage {
            ContainerStage::Init => is_success(status),
            ContainerStage::Sidecar => status.started == Some(true),
            ContainerStage::Main => true,
        });
    let are_ready = all
        .iter()
        .all(|(stage, status)| *stage == ContainerStage::Init || status.ready);
    let stored = pod
        .status
        .as_ref()
        .map_or(&[][..], |it| list(&it.conditions));
    let are_gates_open = list(&spec_of(pod).readiness_gates).iter().all(|gate| {
        stored
            .iter()
            .any(|it| it.type_ == gate.condition_type && it.status == "True")
    });
    let unready = match phase(all) {
        "Succeeded" => "PodCompleted",
        "Failed" => "PodFailed",
        _ if !is_reachable => "NodeNotReady",
        _ if are_ready => "ReadinessGatesNotReady",
        _ => "ContainersNotReady",
    };
    let verdicts = [
        ("PodReadyToStartContainers", has_network, ""),
        ("Initialized", is_initialized, "ContainersNotInitialized"),
        (
            "Ready",
            are_ready && are_gates_open && is_reachable,
            unready,
        ),
        ("ContainersReady", are_ready, unready),
        ("PodScheduled", true, ""),
    ];
    let conditions = verdicts.map(|(kind, holds, reason)| {
        let reason = if holds { "" } else { reason };
        condition((kind, holds), (reason, ""), before, now)
    });
    conditions.into()
}

pub(crate) fn condition(
    (kind, holds): (&str, bool),
    (reason, message): (&str, &str),
    before: &[PodCondition],
    now: Timestamp,
) -> PodCondition {
    let status = if holds { "True" } else { "False" };
    let same = before
        .iter()
        .find(|it| it.type_ == kind && it.status == status);
    let since = same.and_then(|it| it.last_transition_time.clone());
    PodCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        // Empty rather than absent, so that a patch removes the earlier value.
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: since.or_else(|| Some(time(now.as_secs_f64()))),
        ..Default::default()
    }
}
