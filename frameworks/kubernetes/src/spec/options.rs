//! The settings of a container that travel as options of its task.

use allotment_framework_sdk::extras::{StdinPipe, TaskOptions};
use k8s_openapi::api::core::v1::Container;

use super::group::PlacedPod;
use super::resources::{MIB, limit, request, round_up};
use super::{ContainerStage, list, text};

/// Capabilities that agents withhold by default, and that most programs only use if they can.
const DISPENSABLE: [&str; 8] = [
    "AUDIT_CONTROL",
    "DAC_READ_SEARCH",
    "IPC_LOCK",
    "MKNOD",
    "NET_RAW",
    "SYS_NICE",
    "SYS_PTRACE",
    "SYS_RESOURCE",
];
/// A container that adds one of these cannot do its work without it.
const ESSENTIAL: [&str; 9] = [
    "ALL",
    "BPF",
    "NET_ADMIN",
    "PERFMON",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_TIME",
];

/// The added capabilities without which a container still starts.
pub(super) fn optional_capabilities(container: &Container) -> Vec<&'static str> {
    let capabilities = container
        .security_context
        .iter()
        .filter_map(|it| it.capabilities.as_ref());
    let added: Vec<String> = capabilities
        .flat_map(|it| list(&it.add))
        .map(|it| it.to_uppercase())
        .collect();
    let is_added = |name: &&str| {
        added
            .iter()
            .any(|it| it.trim_start_matches("CAP_") == *name)
    };
    match ESSENTIAL.iter().any(is_added) {
        true => Vec::new(),
        false => DISPENSABLE.into_iter().filter(is_added).collect(),
    }
}

pub(super) fn of_container(
    placed: &PlacedPod<'_>,
    (stage, container): (ContainerStage, &Container),
) -> TaskOptions {
    let mut options = TaskOptions::default();
    options.follow_redirects = Some(true);
    options.oom_score_adj = oom_score_adj(placed, (stage, container));
    options.optional_capabilities = (!optional_capabilities(container).is_empty()).then_some(true);
    if container.stdin == Some(true) {
        options.set_stdin(match container.stdin_once {
            Some(true) => StdinPipe::Once,
            _ => StdinPipe::Open,
        });
    }
    options.exit_message_path = message_path(container);
    let falls_back = options.exit_message_path.is_some()
        && text(&container.termination_message_policy) == "FallbackToLogsOnError";
    options.exit_message_from_log = falls_back.then_some(true);
    options
}

/// The file for the termination message, unless it is in a volume, which may be read-only or the
/// host's.
pub(super) fn message_path(container: &Container) -> Option<String> {
    let parts = |path: &'_ str| {
        Vec::from_iter(
            path.split('/')
                .filter(|it| !["", "."].contains(it))
                .map(str::to_owned),
        )
    };
    let path = parts(text(&container.termination_message_path));
    let is_covered = list(&container.volume_mounts)
        .iter()
        .any(|it| path.starts_with(&parts(&it.mount_path)));
    let is_valid = !path.is_empty() && path.iter().all(|it| it != "..");
    (is_valid && !is_covered).then(|| format!("/{}", path.join("/")))
}

/// The kubelet's values. An agent gives a negative one only to a task that holds all it may use.
fn oom_score_adj(
    placed: &PlacedPod<'_>,
    (stage, container): (ContainerStage, &Container),
) -> Option<i32> {
    let requested = request(container, "memory");
    let is_bounded = stage != ContainerStage::Init
        && requested.is_some()
        && requested == limit(container, "memory");
    match text(&placed.pod.status.as_ref()?.qos_class) {
        "Guaranteed" if is_bounded => Some(-997),
        "BestEffort" => Some(1000),
        "Burstable" => {
            let share =
                requested.unwrap_or(0.0) / (placed.node.capacity.mem().as_f64() * MIB).max(1.0);
            let permille = i32::try_from(round_up((1000.0 * share).floor())).unwrap_or(i32::MAX);
            Some((1000 - permille).clamp(3, 999))
        }
        _ => None,
    }
}
