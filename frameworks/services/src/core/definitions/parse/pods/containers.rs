//! One container of a pod.

use allotment_images::ImageReference;

use crate::core::amounts::RequestedAmounts;
use crate::core::container::NetworkMode;
use crate::core::json::JsonFieldReader;
use crate::core::parse::agent_check::{self, CheckablePorts};
use crate::core::parse::{amounts, container, fetch, ports, read_amount, start};
use crate::core::pod::{
    PodContainer, PodContainerLifecycle, PodEndpoint, PodImage, PodVolumeMount,
};
use crate::core::response::ValidationProblems;

pub(super) fn read(
    f: &mut JsonFieldReader<'_>,
    network: NetworkMode,
    p: &mut ValidationProblems,
) -> PodContainer {
    let resources = amounts::read(f, "resources", RequestedAmounts::CONTAINER, p)
        .unwrap_or(RequestedAmounts::CONTAINER);
    if resources.cpus.is_zero() {
        p.rule_error(f.field_path("resources/cpus"), "must be at least 0.001");
    }
    if f.value("exec").is_none() && f.value("image").is_none() {
        p.rule_error(
            f.field_path("exec"),
            "is undefined; specify a command or an image",
        );
    }
    let endpoints = f.objects("endpoints", p, |f, p| endpoint(f, network, p));
    let names: Vec<&str> = endpoints.iter().map(|e| e.name.as_str()).collect();
    let linux_info = container::linux_info(f, p);
    let ipc = linux_info
        .as_ref()
        .and_then(|linux| linux.ipc_info.as_ref());
    if ipc.is_some_and(|ipc| ipc.mode != "PRIVATE") {
        p.rule_error(
            f.field_path("linuxInfo/ipcInfo/mode"),
            "containers in a pod cannot share memory; use PRIVATE and a shared volume",
        );
    }
    PodContainer {
        name: name(f, p),
        exec: agent_check::exec(f, p),
        resources,
        resource_limits: amounts::limits(f, resources.cpus, resources.mem, p),
        image: f.nested("image", p).map(|f| image(f, p)),
        environment: start::env(f, "environment", p),
        user: start::user(f, p),
        health_check: agent_check::read(f, "healthCheck", CheckablePorts::Named(&names), p),
        check: agent_check::read(f, "check", CheckablePorts::Named(&names), p),
        endpoints,
        volume_mounts: f.objects("volumeMounts", p, mount),
        artifacts: fetch::files(f, "artifacts", p),
        labels: start::labels(f, "labels", p),
        lifecycle: f.nested("lifecycle", p).and_then(|f| lifecycle(f, p)),
        tty: f.flag("tty", p),
        linux_info,
    }
}

/// The name of a container, an endpoint or a volume.
pub(super) fn name(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> String {
    if f.value("name").is_none() {
        p.rule_error(
            f.field_path("name"),
            "is undefined; specify a name such as web",
        );
    }
    ports::name(f, p).unwrap_or_default()
}

fn endpoint(
    f: &mut JsonFieldReader<'_>,
    network: NetworkMode,
    p: &mut ValidationProblems,
) -> PodEndpoint {
    let mut endpoint = PodEndpoint {
        name: name(f, p),
        container_port: f.integer_as("containerPort", (0, 65_535), p),
        host_port: f.integer_as("hostPort", (0, 65_535), p),
        protocol: f
            .texts("protocol", p)
            .unwrap_or_else(|| vec!["tcp".to_owned()]),
        labels: start::labels(f, "labels", p),
        network_names: f.texts("networkNames", p).unwrap_or_default(),
    };
    if network != NetworkMode::Container {
        endpoint.host_port.get_or_insert(0);
    }
    let differs =
        endpoint.container_port.is_some() && endpoint.container_port != endpoint.host_port;
    if network == NetworkMode::Host && differs {
        p.ignored(
            f.field_path("containerPort"),
            "is ignored on the host network, where a container listens on hostPort",
        );
    }
    endpoint
}

fn image(mut f: JsonFieldReader<'_>, p: &mut ValidationProblems) -> PodImage {
    f.reject_unsupported("kind", |kind| kind == "DOCKER", "must be DOCKER", p);
    let image = PodImage {
        kind: "DOCKER".to_owned(),
        id: f.text("id", p).unwrap_or_default(),
        force_pull: f.flag("forcePull", p),
        pull_config: container::pull_config(&mut f, p),
    };
    if let Err(error) = image.id.parse::<ImageReference>() {
        p.rule_error(f.field_path("id"), error.to_string());
    }
    f.finish(p);
    image
}

fn mount(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> PodVolumeMount {
    PodVolumeMount {
        name: name(f, p),
        mount_path: container::read_container_path(f, "mountPath", p),
        read_only: f.flag("readOnly", p).unwrap_or(false),
    }
}

fn lifecycle(
    mut f: JsonFieldReader<'_>,
    p: &mut ValidationProblems,
) -> Option<PodContainerLifecycle> {
    const GRACE: &str = "killGracePeriodSeconds";
    let grace = f.value(GRACE).map(|_| read_amount(&mut f, GRACE, 0.0, p));
    f.finish(p);
    Some(PodContainerLifecycle {
        kill_grace_period_seconds: grace?.as_f64(),
    })
}
