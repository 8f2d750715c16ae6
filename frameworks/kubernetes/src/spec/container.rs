//! One container of a pod as a task's command and `ContainerInfo`.

use allotment_framework_sdk::groups::{Lifecycle, NextRun, SharedMount};
use allotment_framework_sdk::proto::allot::lifecycle::{self, Restart};
use allotment_framework_sdk::proto::mesos::{self, ContainerInfo, container_info};
use allotment_framework_sdk::{Bytes, Command};
use k8s_openapi::api::core::v1::{Container, Pod};
use serde_json::{Map, Value, json};

use super::environment::{self, ContainerVariables, POD_IP, expand};
use super::group::{PlacedPod, hostname, task_id};
use super::volumes::{PodVolumeStorage, storage};
use super::{ContainerStage, PodConversionError, ZONE, list, probes, spec_of, text};

/// The options of `docker run` that carry most of a container's settings.
#[derive(Default)]
struct DockerRunParameters(Vec<mesos::Parameter>);

impl DockerRunParameters {
    fn add<T: ToString>(&mut self, key: &str, values: impl IntoIterator<Item = T>) {
        self.0
            .extend(values.into_iter().map(|value| mesos::Parameter {
                key: key.to_owned(),
                value: value.to_string(),
            }));
    }
}

/// The entrypoint, if the container replaces the image's, and the arguments.
fn words(container: &Container, variables: &ContainerVariables) -> (Option<String>, Vec<String>) {
    let words = list(&container.command).iter().chain(list(&container.args));
    let mut words = words.map(|word| expand(word, variables));
    let entrypoint = list(&container.command).first().and_then(|_| words.next());
    (entrypoint, words.collect())
}

/// The parts of a container that are read again at each start. If that fails, it is blocked, and
/// the error says why.
pub(crate) fn next_run(
    placed: &PlacedPod<'_>,
    container: &Container,
) -> (NextRun, Option<PodConversionError>) {
    let mut next = NextRun::default();
    next.task_id = task_id(placed.pod, &container.name)
        .map(|it| it.to_string())
        .unwrap_or_default();
    match environment::variables(placed, container) {
        Ok(variables) => {
            (next.entrypoint, next.arguments) = words(container, &variables);
            next.variables = variables;
            next.pull_config = pull_config(placed).and_then(|it| Some(it.value?.data));
            (next, None)
        }
        Err(error) => {
            next.blocked = Some(true);
            (next, Some(error))
        }
    }
}

pub(super) fn command(
    placed: &PlacedPod<'_>,
    (stage, container): (ContainerStage, &Container),
    variables: &ContainerVariables,
) -> Result<Command, PodConversionError> {
    let (entrypoint, arguments) = words(container, variables);
    let mut parameters = DockerRunParameters::default();
    parameters.add("entrypoint", entrypoint);
    parameters.add(
        "workdir",
        container.working_dir.iter().filter(|it| !it.is_empty()),
    );
    add_security(placed.pod, container, &mut parameters);
    add_names(placed.pod, &mut parameters);
    let mut info = ContainerInfo {
        r#type: container_info::Type::Docker.into(),
        docker: Some(container_info::DockerInfo {
            image: text(&container.image).trim().to_owned(),
            force_pull_image: Some(text(&container.image_pull_policy) == "Always"),
            privileged: container
                .security_context
                .as_ref()
                .and_then(|it| it.privileged),
            parameters: parameters.0,
            ..Default::default()
        }),
        linux_info: linux_info(placed.pod, container),
        tty_info: (container.tty == Some(true)).then(mesos::TtyInfo::default),
        stderr_to_stdout: Some(true),
        lifecycle: Some(Box::new(lifecycle(
            placed.pod, stage, container, variables,
        )?)),
        pull_config: pull_config(placed).map(Box::new),
        ..Default::default()
    };
    add_mounts(placed, container, variables, &mut info)?;
    Ok(Command::InContainer {
        command: Box::new(Command::OfImage { arguments }),
        container: Box::new(info),
    })
}

/// `privileged` alone grants whatever the agent allows, which may be nothing. Naming the two most
/// used capabilities makes such an agent reject the container.
fn linux_info(pod: &Pod, container: &Container) -> Option<mesos::LinuxInfo> {
    use mesos::capability_info::Capability::{NetAdmin, SysAdmin};
    let security = container.security_context.as_ref();
    let is_privileged = security.is_some_and(|it| it.privileged == Some(true));
    let info = mesos::LinuxInfo {
        share_pid_namespace: spec_of(pod).share_process_namespace.filter(|it| *it),
        effective_capabilities: is_privileged.then(|| mesos::CapabilityInfo {
            capabilities: vec![NetAdmin.into(), SysAdmin.into()],
        }),
        ..Default::default()
    };
    (info != mesos::LinuxInfo::default()).then_some(info)
}

fn add_security(pod: &Pod, container: &Container, parameters: &mut DockerRunParameters) {
    let spec = spec_of(pod);
    let shared = spec.security_context.clone().unwrap_or_default();
    let container_context = container.security_context.clone().unwrap_or_default();
    let user = match (
        container_context.run_as_user.or(shared.run_as_user),
        container_context.run_as_group.or(shared.run_as_group),
    ) {
        (Some(user), Some(group)) => Some(format!("{user}:{group}")),
        (Some(user), None) => Some(user.to_string()),
        (None, group) => group.map(|group| format!(":{group}")),
    };
    parameters.add("user", user);
    parameters.add("group-add", list(&shared.supplemental_groups));
    parameters.add(
        "read-only",
        container_context.read_only_root_filesystem.filter(|it| *it),
    );
    if let Some(capabilities) = &container_context.capabilities
        && container_context.privileged != Some(true)
    {
        parameters.add("cap-drop", list(&capabilities.drop));
        parameters.add("cap-add", list(&capabilities.add));
    }
    if container_context.allow_privilege_escalation == Some(false) {
        parameters.add("security-opt", ["no-new-privileges"]);
    }
    let profile = container_context.seccomp_profile.or(shared.seccomp_profile);
    if profile.is_some_and(|profile| profile.type_ == "Unconfined") {
        parameters.add("security-opt", ["seccomp=unconfined"]);
    }
    let sysctls = list(&shared.sysctls).iter();
    parameters.add(
        "sysctl",
        sysctls.map(|it| format!("{}={}", it.name, it.value)),
    );
    parameters.add("pid", (spec.host_pid == Some(true)).then_some("host"));
    parameters.add("ipc", (spec.host_ipc == Some(true)).then_some("host"));
}

/// The host name, `/etc/hosts` and `resolv.conf`.
fn add_names(pod: &Pod, parameters: &mut DockerRunParameters) {
    let (spec, namespace) = (spec_of(pod), text(&pod.metadata.namespace));
    let is_on_host = spec.host_network == Some(true);
    if !is_on_host {
        let subdomain = spec.subdomain.as_ref().filter(|it| !it.is_empty());
        let domain = subdomain.map(|name| format!("{name}.{namespace}.svc.{ZONE}"));
        match domain {
            Some(domain) if spec.set_hostname_as_fqdn == Some(true) => {
                parameters.add("hostname", [format!("{}.{domain}", hostname(pod))]);
            }
            domain => {
                parameters.add("hostname", [hostname(pod)]);
                parameters.add("domainname", domain);
            }
        }
    }
    for alias in list(&spec.host_aliases) {
        let names = list(&alias.hostnames).iter();
        parameters.add("add-host", names.map(|name| format!("{name}:{}", alias.ip)));
    }
    let config = spec.dns_config.clone().unwrap_or_default();
    let options = list(&config.options);
    let uses_cluster = match text(&spec.dns_policy) {
        "ClusterFirstWithHostNet" => true,
        "None" | "Default" => false,
        _ => !is_on_host,
    };
    if uses_cluster {
        let domains = [
            format!("{namespace}.svc.{ZONE}"),
            format!("svc.{ZONE}"),
            ZONE.to_owned(),
        ];
        parameters.add("dns-search", domains);
        let has_ndots = options.iter().any(|option| text(&option.name) == "ndots");
        parameters.add("dns-option", (!has_ndots).then_some("ndots:5"));
    } else {
        parameters.add("dns", list(&config.nameservers));
    }
    parameters.add("dns-search", list(&config.searches));
    let options = options.iter().map(|option| match &option.value {
        Some(value) => format!("{}:{value}", text(&option.name)),
        None => text(&option.name).to_owned(),
    });
    parameters.add("dns-option", options);
}

fn add_mounts(
    placed: &PlacedPod<'_>,
    container: &Container,
    variables: &ContainerVariables,
    info: &mut ContainerInfo,
) -> Result<(), PodConversionError> {
    let volumes = list(&spec_of(placed.pod).volumes);
    for mount in list(&container.volume_mounts) {
        let Some(volume) = volumes.iter().find(|volume| volume.name == mount.name) else {
            continue;
        };
        let sub_path = match text(&mount.sub_path_expr) {
            "" => text(&mount.sub_path).to_owned(),
            template => expand(template, variables),
        };
        if sub_path.starts_with('/') || sub_path.split('/').any(|part| part == "..") {
            return Err(PodConversionError::SubPathOutsideVolume {
                sub_path,
                volume: mount.name.clone(),
            });
        }
        let container_path = format!("/{}", mount.mount_path.trim_matches('/'));
        let claim = volume.persistent_volume_claim.as_ref();
        let is_read_only =
            mount.read_only == Some(true) || claim.is_some_and(|it| it.read_only == Some(true));
        if let Some(PodVolumeStorage::Host(path)) = storage(placed.objects, placed.pod, volume)? {
            let mode = if is_read_only {
                mesos::volume::Mode::Ro
            } else {
                mesos::volume::Mode::Rw
            };
            info.volumes.push(mesos::Volume {
                mode: mode.into(),
                container_path,
                host_path: Some(match sub_path.as_str() {
                    "" => path,
                    below => format!("{}/{below}", path.trim_end_matches('/')),
                }),
                ..Default::default()
            });
        } else {
            info.shared_mounts.push(SharedMount {
                volume: mount.name.clone(),
                container_path,
                sub_path: Some(sub_path).filter(|path| !path.is_empty()),
                read_only: Some(is_read_only),
            });
        }
    }
    Ok(())
}

fn lifecycle(
    pod: &Pod,
    stage: ContainerStage,
    container: &Container,
    variables: &ContainerVariables,
) -> Result<Lifecycle, PodConversionError> {
    let spec = spec_of(pod);
    let (stage, restart) = match (stage, text(&spec.restart_policy)) {
        (ContainerStage::Sidecar, _) => (lifecycle::Stage::Sidecar, Restart::Always),
        (ContainerStage::Init, "Never") => (lifecycle::Stage::Init, Restart::Never),
        (ContainerStage::Init, _) => (lifecycle::Stage::Init, Restart::OnFailure),
        (ContainerStage::Main, "Never") => (lifecycle::Stage::Main, Restart::Never),
        (ContainerStage::Main, "OnFailure") => (lifecycle::Stage::Main, Restart::OnFailure),
        (ContainerStage::Main, _) => (lifecycle::Stage::Main, Restart::Always),
    };
    let probe = |probe_spec: &Option<k8s_openapi::api::core::v1::Probe>| {
        let expanded = probe_spec.clone().map(|mut probe| {
            let words = probe
                .exec
                .iter_mut()
                .flat_map(|it| it.command.iter_mut().flatten());
            words.for_each(|word| *word = expand(word, variables));
            probes::probe(container, &probe)
        });
        expanded.transpose()
    };
    let hooks = container.lifecycle.clone().unwrap_or_default();
    let hook = |probe_spec: Option<_>| {
        probe_spec
            .map(|it| probes::action(container, &it))
            .transpose()
    };
    let container_non_root = container
        .security_context
        .as_ref()
        .and_then(|it| it.run_as_non_root);
    Ok(Lifecycle {
        stage: Some(stage.into()),
        restart: Some(restart.into()),
        independent: (stage == lifecycle::Stage::Main).then_some(true),
        retry_launch: Some(true),
        startup_probe: probe(&container.startup_probe)?,
        liveness_probe: probe(&container.liveness_probe)?,
        readiness_probe: probe(&container.readiness_probe)?,
        post_start: hook(hooks.post_start)?,
        pre_stop: hook(hooks.pre_stop)?,
        non_root: container_non_root.or_else(|| spec.security_context.as_ref()?.run_as_non_root),
        address_placeholder: Some(POD_IP.to_owned()),
        ..Default::default()
    })
}

/// The pod's `imagePullSecrets` as one `config.json`. Like the kubelet, it skips missing ones.
fn pull_config(placed: &PlacedPod<'_>) -> Option<mesos::Secret> {
    let mut registries = Map::new();
    for reference in list(&spec_of(placed.pod).image_pull_secrets).iter().rev() {
        let key = (placed.namespace().to_owned(), reference.name.clone());
        let read = |name: &str| {
            let content = placed.objects.secrets.get(&key)?.get(name)?;
            serde_json::from_slice::<Value>(content).ok()
        };
        let current = read(".dockerconfigjson").map(|config| config["auths"].clone());
        if let Some(Value::Object(found)) = current.or_else(|| read(".dockercfg")) {
            registries.extend(found);
        }
    }
    (!registries.is_empty()).then(|| mesos::Secret {
        r#type: Some(mesos::secret::Type::Value.into()),
        reference: None,
        value: Some(mesos::secret::Value {
            data: Bytes::from(json!({ "auths": registries }).to_string()),
        }),
    })
}
