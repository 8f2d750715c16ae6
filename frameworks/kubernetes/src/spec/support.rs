//! The fields of a pod that cannot be honoured.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, SeccompProfile};

use super::resources::GPU;
use super::{containers, list, options, probes, spec_of, text};

/// One sentence for each such field, which starts with the field's path.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct UnsupportedFields {
    /// The pod cannot start.
    pub(crate) errors: Vec<String>,
    /// The pod runs without the field's effect.
    pub(crate) warnings: Vec<String>,
}

const DEFAULT_MESSAGE_PATH: &str = "/dev/termination-log";

/// The members of a volume that work.
const VOLUME_FIELDS: [&str; 9] = [
    "name",
    "emptyDir",
    "configMap",
    "secret",
    "projected",
    "downwardAPI",
    "persistentVolumeClaim",
    "ephemeral",
    "hostPath",
];

impl UnsupportedFields {
    fn reject(&mut self, is_set: bool, parent: &str, field: &str, fix: &str) {
        if is_set {
            let error = format!("{parent}.{field} is not supported; {fix}");
            self.errors.push(error);
        }
    }

    fn ignore(&mut self, is_set: bool, parent: &str, field: &str) {
        if is_set {
            let warning = format!("{parent}.{field} is not supported, and has no effect");
            self.warnings.push(warning);
        }
    }
}

pub(crate) fn check(pod: &Pod) -> UnsupportedFields {
    let mut found = UnsupportedFields::default();
    check_pod(spec_of(pod), &mut found);
    check_volumes(spec_of(pod), &mut found);
    for (_, container) in containers(pod) {
        let is_early = spec_of(pod)
            .containers
            .iter()
            .all(|it| it.name != container.name);
        let kind = if is_early {
            "initContainers"
        } else {
            "containers"
        };
        let at = format!("spec.{kind}[{}]", container.name);
        check_container(
            container,
            &at,
            spec_of(pod).host_network == Some(true),
            &mut found,
        );
        check_resources(container, &at, &mut found);
        found
            .errors
            .extend(probes::problems(container).map(|it| format!("{at}.{it}")));
    }
    found
}

/// Whether the pod sets a field that an agent without `groups::can_be_controlled` ignores.
pub(crate) fn needs_current_agent(pod: &Pod) -> bool {
    containers(pod).any(|(_, it)| {
        it.stdin == Some(true) && it.tty != Some(true)
            || !["", DEFAULT_MESSAGE_PATH].contains(&text(&it.termination_message_path))
            || text(&it.termination_message_policy) == "FallbackToLogsOnError"
    })
}

/// A field that differs between two versions of a pod, and that its tasks keep as it was.
pub(crate) fn changed_field(old: &Pod, new: &Pod) -> Option<&'static str> {
    containers(old)
        .zip(containers(new))
        .find_map(|((_, old), (_, new))| {
            let image = (old.image != new.image).then_some("image");
            image.or_else(|| (old.resources != new.resources).then_some("resources"))
        })
}

fn is_local(profile: Option<&SeccompProfile>) -> bool {
    profile.is_some_and(|profile| profile.type_ == "Localhost")
}

/// Charts often render an empty object.
fn has_content<T: Default + PartialEq>(field: Option<&T>) -> bool {
    field.is_some_and(|value| *value != T::default())
}

fn check_pod(spec: &PodSpec, found: &mut UnsupportedFields) {
    let (at, remove) = ("spec", "remove it");
    found.reject(
        spec.runtime_class_name.is_some(),
        at,
        "runtimeClassName",
        remove,
    );
    let has_claims = !list(&spec.resource_claims).is_empty();
    found.reject(has_claims, at, "resourceClaims", "request nvidia.com/gpu");
    let is_foreign = spec.os.as_ref().is_some_and(|os| os.name != "linux");
    found.reject(is_foreign, at, "os", "nodes run Linux");
    let has_limits = spec
        .resources
        .as_ref()
        .is_some_and(|it| has_content(it.limits.as_ref()));
    if has_limits && spec.containers.len() > 1 {
        found.warnings.push(
            "spec.resources.limits applies to each container, and not to their sum".to_owned(),
        );
    }
    found.ignore(spec.host_users == Some(false), at, "hostUsers");
    found.ignore(text(&spec.dns_policy) == "Default", at, "dnsPolicy Default");
    let has_servers = spec
        .dns_config
        .as_ref()
        .is_some_and(|it| !list(&it.nameservers).is_empty());
    found.ignore(
        has_servers && text(&spec.dns_policy).starts_with("ClusterFirst"),
        at,
        "dnsConfig.nameservers with ClusterFirst",
    );
    let Some(security) = &spec.security_context else {
        return;
    };
    let at = "spec.securityContext";
    let is_local = is_local(security.seccomp_profile.as_ref());
    found.reject(
        is_local,
        at,
        "seccompProfile Localhost",
        "use RuntimeDefault",
    );
    found.ignore(
        has_content(security.se_linux_options.as_ref()),
        at,
        "seLinuxOptions",
    );
    found.ignore(security.app_armor_profile.is_some(), at, "appArmorProfile");
    let is_strict = text(&security.supplemental_groups_policy) == "Strict";
    found.ignore(is_strict, at, "supplementalGroupsPolicy");
}

fn check_volumes(spec: &PodSpec, found: &mut UnsupportedFields) {
    for volume in list(&spec.volumes) {
        let at = format!("spec.volumes[{}]", volume.name);
        let members = serde_json::to_value(volume).unwrap_or_default();
        for field in members.as_object().into_iter().flat_map(|all| all.keys()) {
            let is_foreign = !VOLUME_FIELDS.contains(&field.as_str());
            found.reject(
                is_foreign,
                &at,
                field,
                "use a persistentVolumeClaim or hostPath",
            );
        }
        for source in volume.projected.iter().flat_map(|it| list(&it.sources)) {
            let fix = "use a configMap or secret";
            found.reject(
                source.cluster_trust_bundle.is_some(),
                &at,
                "clusterTrustBundle",
                fix,
            );
            found.reject(source.pod_certificate.is_some(), &at, "podCertificate", fix);
        }
        if let Some(empty) = &volume.empty_dir {
            let medium = text(&empty.medium);
            found.reject(
                !["", "Memory"].contains(&medium),
                &at,
                "emptyDir.medium",
                "use Memory",
            );
            found.ignore(
                medium.is_empty() && empty.size_limit.is_some(),
                &at,
                "emptyDir.sizeLimit",
            );
        }
        if let Some(host) = &volume.host_path {
            let is_relative = !host.path.starts_with('/');
            found.reject(is_relative, &at, "hostPath.path", "use an absolute path");
            let is_file = text(&host.type_) == "FileOrCreate";
            found.reject(
                is_file,
                &at,
                "hostPath.type FileOrCreate",
                "create the file, and use File",
            );
        }
    }
}

fn check_container(
    container: &Container,
    at: &str,
    is_on_host: bool,
    found: &mut UnsupportedFields,
) {
    // For an agent, such a name is a directory of its host.
    let is_path = text(&container.image).starts_with(['/', '.']);
    found.reject(is_path, at, "image", "name an image in a registry");
    let has_devices = !list(&container.volume_devices).is_empty();
    found.reject(has_devices, at, "volumeDevices", "use volumeMounts");
    for port in list(&container.ports)
        .iter()
        .filter(|port| port.host_port.is_some() && !is_on_host)
    {
        found.reject(
            text(&port.protocol) == "SCTP",
            at,
            "ports.protocol SCTP",
            "use TCP or UDP",
        );
        let is_bound = !["", "0.0.0.0"].contains(&text(&port.host_ip));
        found.reject(is_bound, at, "ports.hostIP", "remove it");
    }
    for mount in list(&container.volume_mounts) {
        let is_shared = !["", "None"].contains(&text(&mount.mount_propagation));
        found.ignore(is_shared, at, "volumeMounts.mountPropagation");
    }
    found.ignore(
        text(&container.image_pull_policy) == "Never",
        at,
        "imagePullPolicy Never",
    );
    let is_moved = !["", DEFAULT_MESSAGE_PATH].contains(&text(&container.termination_message_path));
    found.ignore(
        is_moved && options::message_path(container).is_none(),
        at,
        "terminationMessagePath in a volume",
    );
    let Some(security) = &container.security_context else {
        return;
    };
    let at = format!("{at}.securityContext");
    for name in options::optional_capabilities(container) {
        found.warnings.push(format!("{at}.capabilities.add {name} has an effect only on an agent whose --bounding-capabilities has it"));
    }
    if security.privileged == Some(true) {
        found.warnings.push(format!(
            "{at}.privileged needs an agent that allows NET_ADMIN and SYS_ADMIN, and grants no host devices"
        ));
    }
    let is_local = is_local(security.seccomp_profile.as_ref());
    found.reject(
        is_local,
        &at,
        "seccompProfile Localhost",
        "use RuntimeDefault",
    );
    found.ignore(
        has_content(security.se_linux_options.as_ref()),
        &at,
        "seLinuxOptions",
    );
    found.ignore(security.app_armor_profile.is_some(), &at, "appArmorProfile");
    found.ignore(text(&security.proc_mount) == "Unmasked", &at, "procMount");
}

fn check_resources(container: &Container, at: &str, found: &mut UnsupportedFields) {
    let Some(resources) = &container.resources else {
        return;
    };
    for (kind, amounts) in [
        ("requests", &resources.requests),
        ("limits", &resources.limits),
    ] {
        for name in amounts.iter().flat_map(|all| all.keys()) {
            let field = format!("resources.{kind}.{name}");
            let is_known = ["cpu", "memory", GPU, "ephemeral-storage"].contains(&name.as_str());
            found.reject(!is_known, at, &field, "use cpu, memory or nvidia.com/gpu");
            found.ignore(name == "ephemeral-storage", at, &field);
        }
    }
}
