//! `container`: image, Docker's options, volumes and secrets. Its ports are read in `mappings`.

use std::collections::BTreeMap;

use allotment_images::ImageReference;

use super::{SECONDS_MAX, external, mappings, networks, parameters};
use crate::core::constraint::ConstraintOperator;
use crate::core::container::{
    AppContainer, AppContainerType, AppDockerInfo, AppNetwork, AppSeccomp, AppVolume,
    AppVolumeMode, DiskKind, IpcInfo, LinuxInfo, PersistentVolumeSpec, PullConfig, Residency,
};
use crate::core::json::{JsonFieldReader, is_blank, is_empty};
use crate::core::response::ValidationProblems;
use crate::core::secret::{self, AppEnvValue, Secret};

/// Parses an instance's container and network. `n_ports` is the number of ports that old
/// definitions give in `ports`.
pub(super) fn read(
    f: &mut JsonFieldReader<'_>,
    n_ports: usize,
    p: &mut ValidationProblems,
) -> (Option<AppContainer>, AppNetwork) {
    let mut container_fields = f.nested("container", p);
    let mut docker = container_fields
        .as_mut()
        .and_then(|c| c.nested("docker", p));
    let networks::ParsedNetwork { network, ports } = networks::read(f, docker.as_mut(), p);
    let port_mappings = mappings::read(
        container_fields.as_mut(),
        docker.as_mut(),
        &network,
        ports,
        n_ports,
        p,
    );
    let mut container = AppContainer::empty(AppContainerType::Mesos);
    if let Some(mut fields) = container_fields {
        let docker = docker.and_then(|docker| read_docker(docker, p));
        container.engine = engine(&mut fields, docker.is_some(), p);
        container.docker = docker;
        container.volumes = volumes(&mut fields, p);
        container.linux_info = linux_info(&mut fields, p);
        fields.finish(p);
        check_engine(&mut container, p);
        external::translate_docker_volumes(&mut container);
        external::check(&container, p);
    }
    container.port_mappings = port_mappings;
    parameters::check(&container, &network, p);
    // A container with only a type is equivalent to none.
    let has_settings = container != AppContainer::empty(container.engine);
    (has_settings.then_some(container), network)
}

fn engine(
    f: &mut JsonFieldReader<'_>,
    has_image: bool,
    p: &mut ValidationProblems,
) -> AppContainerType {
    match f.text("type", p).as_deref() {
        Some("DOCKER") => AppContainerType::Docker,
        Some("MESOS") => AppContainerType::Mesos,
        None if has_image => AppContainerType::Docker,
        None => AppContainerType::Mesos,
        Some(other) => {
            p.rule_error(
                f.field_path("type"),
                format!("must be DOCKER or MESOS, got {other:?}"),
            );
            AppContainerType::Docker
        }
    }
}

/// Checks the fields that only one of the two container types supports.
fn check_engine(container: &mut AppContainer, p: &mut ValidationProblems) {
    let is_mesos = container.engine == AppContainerType::Mesos;
    let Some(docker) = &mut container.docker else {
        if !is_mesos && !container.volumes.is_empty() {
            p.rule_error(
                "/container/docker/image",
                "is undefined; specify an image, or use type MESOS to run on the host's file \
                 system",
            );
        }
        return;
    };
    if is_mesos {
        let mut drop = |key: &str| {
            let message =
                format!("is ignored, because {key} applies only to containers of type DOCKER");
            p.ignored(format!("/container/docker/{key}"), message);
        };
        if std::mem::take(&mut docker.privileged) {
            drop("privileged");
        }
        if !std::mem::take(&mut docker.parameters).is_empty() {
            drop("parameters");
        }
    } else if docker.pull_config.is_some() {
        p.rule_error(
            "/container/docker/pullConfig",
            "is supported only for containers of type MESOS; use that type, or add the \
             credentials to the agents' Docker configuration",
        );
    }
}

fn read_docker(mut f: JsonFieldReader<'_>, p: &mut ValidationProblems) -> Option<AppDockerInfo> {
    let image = f.text("image", p);
    let docker = AppDockerInfo {
        force_pull_image: f.flag("forcePullImage", p).unwrap_or(false),
        parameters: parameters::read(&mut f, p),
        privileged: f.flag("privileged", p).unwrap_or(false),
        pull_config: pull_config(&mut f, p),
        image: image.unwrap_or_default(),
    };
    f.reject_unsupported(
        "credential",
        is_empty,
        "was removed from Marathon; use pullConfig",
        p,
    );
    let at = f.field_path("image");
    f.finish(p);
    if docker.image.is_empty() {
        let has_settings = docker.privileged || docker.pull_config.is_some();
        if has_settings || !docker.parameters.is_empty() {
            p.rule_error(at, "is undefined; specify an image such as nginx:1.27");
        }
        return None;
    }
    if let Err(error) = docker.image.parse::<ImageReference>() {
        p.rule_error(at, error.to_string());
    }
    Some(docker)
}

pub(super) fn linux_info(
    f: &mut JsonFieldReader<'_>,
    p: &mut ValidationProblems,
) -> Option<LinuxInfo> {
    let mut f = f.nested("linuxInfo", p)?;
    let seccomp = f.nested("seccomp", p).map(|mut f| {
        f.reject_unsupported(
            "profileName",
            |name| name == "default.json" || name == "default",
            "named profiles are not supported yet; omit it to use the agent's default profile",
            p,
        );
        let unconfined = f.flag("unconfined", p).unwrap_or(false);
        f.finish(p);
        AppSeccomp { unconfined }
    });
    let ipc_info = f.nested("ipcInfo", p).map(|mut f| {
        let ipc = IpcInfo {
            mode: f.text("mode", p).unwrap_or_else(|| "PRIVATE".to_owned()),
            shm_size: f.integer_as("shmSize", (0, 1 << 30), p),
        };
        if !matches!(
            (ipc.mode.as_str(), ipc.shm_size),
            ("PRIVATE", _) | ("SHARE_PARENT", None)
        ) {
            p.rule_error(
                f.field_path("mode"),
                "must be PRIVATE, or SHARE_PARENT without shmSize",
            );
        }
        f.finish(p);
        ipc
    });
    f.finish(p);
    Some(LinuxInfo { seccomp, ipc_info }).filter(|info| *info != LinuxInfo::default())
}

pub(super) fn pull_config(
    f: &mut JsonFieldReader<'_>,
    p: &mut ValidationProblems,
) -> Option<PullConfig> {
    let mut inner = f.nested("pullConfig", p)?;
    let secret = inner.text("secret", p);
    if secret.is_none() {
        p.rule_error(
            inner.field_path("secret"),
            "is undefined; specify an app secret that contains a Docker config.json",
        );
    }
    inner.finish(p);
    secret.map(|secret| PullConfig { secret })
}

fn volumes(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Vec<AppVolume> {
    let mut volumes = Vec::new();
    for (i, value) in f.list("volumes", p).into_iter().flatten().enumerate() {
        if let Some(inner) = JsonFieldReader::new(format!("/container/volumes({i})"), value, p) {
            volumes.extend(volume(inner, p));
        }
    }
    volumes
}

fn has_parent_component(path: &str) -> bool {
    path.split('/').any(|part| part == "..")
}

/// A volume's path in the container.
pub(super) fn read_container_path(
    f: &mut JsonFieldReader<'_>,
    key: &'static str,
    p: &mut ValidationProblems,
) -> String {
    let path = f.text(key, p).unwrap_or_default();
    if path.trim_matches('/').is_empty() || has_parent_component(&path) {
        p.rule_error(
            f.field_path(key),
            "must be a path in the container, without \"..\"",
        );
    }
    path.trim_start_matches("./").to_owned()
}

fn volume(mut f: JsonFieldReader<'_>, p: &mut ValidationProblems) -> Option<AppVolume> {
    let container_path = read_container_path(&mut f, "containerPath", p);
    let host_path = f.text("hostPath", p).filter(|path| !path.is_empty());
    let secret = f.text("secret", p);
    let mode = mode(&mut f, p);
    let persistent = f.nested("persistent", p);
    let persistent = persistent.map(|inner| read_persistent(inner, &container_path, mode, p));
    let external = f
        .nested("external", p)
        .map(|inner| external::read(inner, p));
    let at = f.field_path("hostPath");
    f.finish(p);
    match (host_path, secret) {
        _ if external.is_some() => Some(AppVolume::External {
            container_path,
            mode,
            external: external??,
        }),
        (None, None) if persistent.is_some() => {
            persistent.map(|persistent| AppVolume::Persistent {
                container_path,
                mode,
                persistent,
            })
        }
        (Some(_), Some(_)) => {
            p.rule_error(at, "set hostPath or secret, not both");
            None
        }
        (None, Some(secret)) => Some(AppVolume::Secret {
            container_path,
            secret,
        }),
        (Some(host_path), None) => {
            if !host_path.starts_with('/') && has_parent_component(&host_path) {
                p.rule_error(at, "must be absolute, or a path in the sandbox");
            }
            Some(AppVolume::Host {
                container_path,
                host_path,
                mode,
            })
        }
        (None, None) => {
            let message = "is undefined; specify a file or directory on the host, or a relative \
                 path in the sandbox";
            p.rule_error(at, message);
            None
        }
    }
}

/// The size of a persistent volume, and the disks that may hold it.
pub(super) fn read_persistent(
    mut f: JsonFieldReader<'_>,
    path: &str,
    mode: AppVolumeMode,
    p: &mut ValidationProblems,
) -> PersistentVolumeSpec {
    let size = f.integer("size", (1, 1 << 40), p);
    if size.is_none() && f.value("size").is_none() {
        p.rule_error(
            f.field_path("size"),
            "is undefined; specify the size in MiB",
        );
    }
    let kind = match f.text("type", p).as_deref() {
        None | Some("root") => DiskKind::Root,
        Some("path") => DiskKind::Path,
        Some("mount") => DiskKind::Mount,
        Some(other) => {
            let message = format!("must be root, path or mount, got {other:?}");
            p.rule_error(f.field_path("type"), message);
            DiskKind::Mount
        }
    };
    // Some clients send 0 for a number that is not set.
    let max_size = f.integer("maxSize", (0, 1 << 40), p).filter(|max| *max > 0);
    if max_size.is_some() && kind != DiskKind::Mount {
        p.rule_error(
            f.field_path("maxSize"),
            "applies only to the type mount; omit it",
        );
    } else if max_size.is_some() && max_size <= size {
        p.rule_error(f.field_path("maxSize"), "must be larger than size");
    }
    let constraints = super::read_constraints(&mut f, p);
    if !constraints.is_empty() && kind == DiskKind::Root {
        let message = "apply only to the types path and mount; set one, or omit them";
        p.rule_error(f.field_path("constraints"), message);
    }
    for constraint in &constraints {
        let is_match = matches!(
            constraint.operator,
            ConstraintOperator::Like | ConstraintOperator::Unlike
        );
        if constraint.field != "path" || !is_match {
            let message = format!(
                "got {:?}; a disk constraint has the field path and the operator LIKE or UNLIKE",
                constraint.parts()
            );
            p.rule_error(f.field_path("constraints"), message);
        }
    }
    let message = "disk profiles need CSI, which is not supported; select a disk with constraints";
    f.reject_unsupported("profileName", is_blank, message, p);
    if path.contains(['/', '#']) || path.len() > 100 || mode != AppVolumeMode::Rw {
        let message = "a persistent volume must be a writable directory in the sandbox: use a plain \
             name, and mount it elsewhere with a second volume whose hostPath is that name";
        p.rule_error(f.field_path("").trim_end_matches("/persistent/"), message);
    }
    f.finish(p);
    PersistentVolumeSpec {
        size: size.unwrap_or(1),
        kind,
        max_size,
        constraints,
    }
}

/// `residency`, which comes with persistent volumes.
pub(super) fn residency(
    f: &mut JsonFieldReader<'_>,
    has_volumes: bool,
    p: &mut ValidationProblems,
) -> Option<Residency> {
    let mut residency = Residency {
        relaunch_escalation_timeout_seconds: 3600,
        task_lost_behavior: "WAIT_FOREVER".to_owned(),
    };
    if let Some(mut inner) = f.nested("residency", p) {
        if !has_volumes {
            p.ignored(
                "/residency",
                "is ignored, because the app has no persistent volume in container.volumes",
            );
        }
        let timeout = inner.integer("relaunchEscalationTimeoutSeconds", (0, SECONDS_MAX), p);
        residency.relaunch_escalation_timeout_seconds = timeout.unwrap_or(3600);
        if inner.text("taskLostBehavior", p).as_deref() == Some("RELAUNCH_AFTER_TIMEOUT") {
            let message =
                "is ignored, because an instance waits for its persistent volumes indefinitely";
            p.ignored(inner.field_path("taskLostBehavior"), message);
        }
        inner.finish(p);
    }
    has_volumes.then_some(residency)
}

fn mode(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> AppVolumeMode {
    match f.text("mode", p).as_deref() {
        None | Some("RW") => AppVolumeMode::Rw,
        Some("RO") => AppVolumeMode::Ro,
        Some(other) => {
            p.rule_error(
                f.field_path("mode"),
                format!("must be RW or RO, got {other:?}"),
            );
            AppVolumeMode::Ro
        }
    }
}

/// `secrets`: the sources of the secrets that the container and the environment use.
pub(super) fn secrets(
    f: &mut JsonFieldReader<'_>,
    container: Option<&AppContainer>,
    env: &BTreeMap<String, AppEnvValue>,
    p: &mut ValidationProblems,
) -> BTreeMap<String, Secret> {
    let mut secrets = BTreeMap::new();
    for (name, value) in f.object("secrets", p).into_iter().flatten() {
        let Some(mut inner) = JsonFieldReader::new(format!("/secrets/{name}"), value, p) else {
            continue;
        };
        let source = inner.text("source", p).unwrap_or_default();
        let is_path = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
        if !source.trim_start_matches('/').split('/').all(is_path) {
            p.rule_error(
                inner.field_path("source"),
                "must be a file path inside the secrets directory, such as db/password",
            );
        }
        inner.finish(p);
        secrets.insert(name.clone(), Secret { source });
    }
    for (at, name) in secret::used(container, env) {
        if !secrets.contains_key(name) {
            p.rule_error(at, format!("{name:?} is not defined in the app's secrets"));
        }
    }
    secrets
}
