//! Rejects the fields of a task or executor that are invalid in Mesos, or that no agent would
//! honour.
//!
//! An error's message begins with the field's path. Agents validate the tasks that they run
//! themselves again, but forward the tasks of custom executors unchecked.

use allotment_proto::convert::variable_from_wire;
use allotment_proto::mesos::{self, check_info, health_check, volume};
use allotment_types::{ResourceName, Resources};

use super::error::LaunchFieldError;
use crate::internal::core::text::truncated;

pub(super) fn task(info: &mesos::TaskInfo, resources: &Resources) -> Result<(), LaunchFieldError> {
    let grace = info.kill_policy.and_then(|policy| policy.grace_period);
    duration("kill_policy.grace_period", grace)?;
    duration("max_completion_time", info.max_completion_time)?;
    limits(info, resources)?;
    command("command", info.command.as_ref())?;
    info.check.as_deref().map_or(Ok(()), check)?;
    info.health_check.as_deref().map_or(Ok(()), health)?;
    // A custom executor decides what its tasks' containers mean.
    let is_custom =
        (info.executor.as_deref()).is_some_and(|task_executor| !super::is_default(task_executor));
    let task_executor = info.container.as_deref().filter(|_| !is_custom);
    task_executor.map_or(Ok(()), container)
}

pub(super) fn executor(info: &mesos::ExecutorInfo) -> Result<(), LaunchFieldError> {
    duration("shutdown_grace_period", info.shutdown_grace_period)?;
    command("command", info.command.as_ref())?;
    let Some(executor_container) = &info.container else {
        return Ok(());
    };
    if super::is_default(info) {
        default_container(executor_container)?;
    }
    container(executor_container)
}

fn duration(field: &str, time: Option<mesos::DurationInfo>) -> Result<(), LaunchFieldError> {
    match time.map(|time| time.nanoseconds) {
        Some(nanoseconds @ ..0) => Err(LaunchFieldError::NegativeDuration {
            field: field.to_owned(),
            nanoseconds,
        }),
        _ => Ok(()),
    }
}

fn limits(info: &mesos::TaskInfo, resources: &Resources) -> Result<(), LaunchFieldError> {
    for (name, limit) in &info.limits {
        if !["cpus", "mem"].contains(&name.as_str()) {
            let name = truncated(name);
            return Err(LaunchFieldError::UnknownLimit { name });
        }
        let (limit, request) = (
            limit.value,
            resources.scalar(&ResourceName::from(name.as_str())),
        );
        // The request was rounded to thousandths.
        if limit.is_nan() || limit < request.as_f64() - 0.0005 {
            return Err(LaunchFieldError::LimitBelowRequest {
                name: name.clone(),
                limit,
                request,
            });
        }
    }
    Ok(())
}

fn command(field: &str, info: Option<&mesos::CommandInfo>) -> Result<(), LaunchFieldError> {
    let environment = info.and_then(|info| info.environment.as_ref());
    for variable in environment.into_iter().flat_map(|all| &all.variables) {
        variable_from_wire(variable).map_err(|error| {
            let name = truncated(&variable.name);
            LaunchFieldError::InvalidVariable {
                field: field.to_owned(),
                name,
                reason: error,
            }
        })?;
    }
    Ok(())
}

fn probe_command(field: &str, info: Option<&mesos::CommandInfo>) -> Result<(), LaunchFieldError> {
    if info.is_some_and(|info| !info.wrapper.is_empty()) {
        return Err(LaunchFieldError::WrapperOnCheck {
            field: field.to_owned(),
        });
    }
    command(field, info)
}

/// Rejects a command with a wrapper on an agent that lacks the feature, because that agent would
/// run the command without it.
pub(super) fn wrapper(
    agent: &mesos::AgentInfo,
    command: Option<&mesos::CommandInfo>,
) -> Result<(), LaunchFieldError> {
    let is_set = command.is_some_and(|command| !command.wrapper.is_empty());
    if is_set
        && !agent
            .features()
            .any(|feature| feature == mesos::agent_info::Feature::Wrapper)
    {
        return Err(LaunchFieldError::WrapperUnsupported {
            hostname: agent.hostname.clone(),
        });
    }
    Ok(())
}

fn check(info: &mesos::CheckInfo) -> Result<(), LaunchFieldError> {
    let command_check = info
        .command
        .as_ref()
        .map(|command_check| &command_check.command);
    let is_complete = match info.r#type() {
        check_info::Type::Command => command_check.is_some_and(has_program),
        check_info::Type::Http => info.http.is_some(),
        check_info::Type::Tcp => info.tcp.is_some(),
        check_info::Type::Unknown => false,
    };
    let times = [
        ("delay", info.delay_seconds()),
        ("interval", info.interval_seconds()),
        ("timeout", info.timeout_seconds()),
    ];
    probe("check", is_complete, &times)?;
    probe_command("check.command.command", command_check)
}

fn health(info: &mesos::HealthCheck) -> Result<(), LaunchFieldError> {
    let has_command = info.command.as_ref().is_some_and(has_program);
    let is_complete = match info.r#type() {
        health_check::Type::Command => has_command,
        health_check::Type::Http => info.http.is_some(),
        health_check::Type::Tcp => info.tcp.is_some(),
        // Frameworks from before Mesos 1.1 set no type.
        health_check::Type::Unknown => has_command != info.http.is_some(),
    };
    let times = [
        ("delay", info.delay_seconds()),
        ("interval", info.interval_seconds()),
        ("timeout", info.timeout_seconds()),
        ("grace_period", info.grace_period_seconds()),
    ];
    probe("health_check", is_complete, &times)?;
    probe_command("health_check.command", info.command.as_ref())
}

fn has_program(command: &mesos::CommandInfo) -> bool {
    !command.value().is_empty()
}

fn probe(field: &str, is_complete: bool, times: &[(&str, f64)]) -> Result<(), LaunchFieldError> {
    if !is_complete {
        return Err(LaunchFieldError::IncompleteCheck {
            field: field.to_owned(),
        });
    }
    match times.iter().find(|(_, time)| time.is_nan() || *time < 0.0) {
        Some((name, time)) => Err(LaunchFieldError::InvalidCheckTime {
            field: field.to_owned(),
            name: (*name).to_owned(),
            seconds: *time,
        }),
        None => Ok(()),
    }
}

/// Returns an error for the first of these fields that is invalid.
fn first_error(
    prefix: &str,
    faults: &[(bool, &'static str, &'static str)],
) -> Result<(), LaunchFieldError> {
    match faults.iter().find(|(is_wrong, ..)| *is_wrong) {
        Some((_, field, reason)) => Err(LaunchFieldError::ContainerSetting {
            prefix: prefix.to_owned(),
            field,
            reason,
        }),
        None => Ok(()),
    }
}

fn container(info: &mesos::ContainerInfo) -> Result<(), LaunchFieldError> {
    let image = info
        .mesos
        .as_ref()
        .and_then(|mesos_info| mesos_info.image.as_ref());
    let docker = image.and_then(|image| image.docker.as_ref());
    let networks = || info.network_infos.iter();
    let mut addresses = networks().flat_map(|network| &network.ip_addresses);
    first_error(
        "container",
        &[
            (
                image.is_some() && info.docker.is_some(),
                "mesos.image",
                "is set together with `container.docker`; set only one",
            ),
            (
                image.is_some() && docker.is_none(),
                "mesos.image",
                "has no `docker`, and APPC images are not supported; name a Docker or OCI image \
                 in `image.docker.name`",
            ),
            (
                docker.is_some_and(|mesos_info| {
                    mesos_info.credential.is_some() && mesos_info.config.is_some()
                }),
                "mesos.image.docker.credential",
                "is set together with `config`; set only one",
            ),
            (
                networks().any(|network| !network.groups.is_empty()),
                "network_infos.groups",
                "is not supported; pass groups to the CNI plugin in `labels`",
            ),
            (
                addresses
                    .any(|mesos_info| mesos_info.protocol() == mesos::network_info::Protocol::IPv6),
                "network_infos.ip_addresses.protocol",
                "is IPv6, which cannot be requested; omit it",
            ),
        ],
    )?;
    info.volumes.iter().enumerate().try_for_each(volume)
}

fn volume((index, info): (usize, &mesos::Volume)) -> Result<(), LaunchFieldError> {
    let kind = info.source.as_ref().map(|source| source.r#type());
    first_error(
        &format!("container.volumes[{index}]"),
        &[
            (
                info.image.is_some(),
                "image",
                "is not supported; run the task from that image, or mount a directory",
            ),
            (
                kind.is_some() && !info.host_path().is_empty(),
                "host_path",
                "is set together with `source`; set only one",
            ),
            (
                kind == Some(volume::source::Type::CsiVolume),
                "source.csi_volume",
                "is not supported; use a persistent volume or a `docker_volume`",
            ),
        ],
    )
}

/// The default executor is part of the agent. Its container only describes its tasks' network.
fn default_container(info: &mesos::ContainerInfo) -> Result<(), LaunchFieldError> {
    const UNSUPPORTED_REASON: &str =
        "is not supported for an executor of type DEFAULT; set it on the tasks";
    let has_image = info
        .mesos
        .as_ref()
        .is_some_and(|mesos_info| mesos_info.image.is_some());
    let has_linux = info.linux_info.as_ref().is_some_and(|linux| {
        let neutral = mesos::LinuxInfo {
            share_cgroups: linux.share_cgroups,
            share_pid_namespace: linux.share_pid_namespace.filter(|shares| !shares),
            ..Default::default()
        };
        *linux != neutral
    });
    let has_rlimits =
        (info.rlimit_info.as_ref()).is_some_and(|mesos_info| !mesos_info.rlimits.is_empty());
    first_error(
        "container",
        &[
            (info.docker.is_some(), "docker", UNSUPPORTED_REASON),
            (has_image, "mesos.image", UNSUPPORTED_REASON),
            (!info.volumes.is_empty(), "volumes", UNSUPPORTED_REASON),
            (has_linux, "linux_info", UNSUPPORTED_REASON),
            (has_rlimits, "rlimit_info", UNSUPPORTED_REASON),
            (info.tty_info.is_some(), "tty_info", UNSUPPORTED_REASON),
        ],
    )
}

#[cfg(test)]
mod tests {
    use allotment_proto::json;

    use super::*;

    fn of_task(fields: &str) -> Result<(), LaunchFieldError> {
        let text = format!(
            r#"{{"name": "n", "task_id": {{"value": "t"}}, "agent_id": {{"value": "a"}}, {fields}}}"#
        );
        let info = json::decode(text.as_bytes()).unwrap();
        task(&info, &"cpus:1; mem:64".parse().unwrap())
    }

    fn contained(fields: &str) -> String {
        format!(r#""container": {{"type": "MESOS", {fields}}}"#)
    }

    /// A command whose secret is `hunter2` and a NUL.
    const COMMAND: &str = r#"{"value": "true", "environment": {"variables": [{"name": "A",
        "type": "SECRET", "secret": {"type": "VALUE", "value": {"data": "aHVudGVyMgA="}}}]}}"#;

    #[test]
    fn errors_name_the_field_and_never_a_secret() {
        let mounted = |fields: &str| {
            contained(&format!(
                r#""volumes": [{{"mode": "RW", "container_path": "a", {fields}}}]"#
            ))
        };
        for (fields, path) in [
            (
                r#""kill_policy": {"grace_period": {"nanoseconds": -1}}"#,
                "kill_policy.grace_period",
            ),
            (
                r#""max_completion_time": {"nanoseconds": -1}"#,
                "max_completion_time",
            ),
            (r#""limits": {"disk": {"value": 1}}"#, "limits"),
            (r#""limits": {"mem": {"value": 63}}"#, "limits.mem"),
            (r#""check": {"type": "HTTP"}"#, "check"),
            (r#""health_check": {"tcp": {"port": 1}}"#, "health_check"),
            (
                r#""check": {"type": "TCP", "tcp": {"port": 1}, "delay_seconds": -1}"#,
                "check.delay_seconds",
            ),
            (&format!(r#""command": {COMMAND}"#), "command.environment"),
            (
                &format!(r#""health_check": {{"type": "COMMAND", "command": {COMMAND}}}"#),
                "health_check.command.environment",
            ),
            (
                &contained(r#""mesos": {"image": {"type": "APPC"}}"#),
                "container.mesos.image",
            ),
            (
                &contained(r#""network_infos": [{"groups": ["a"]}]"#),
                "container.network_infos.groups",
            ),
            (
                &mounted(r#""source": {"type": "CSI_VOLUME"}"#),
                "container.volumes[0].source.csi_volume",
            ),
            (
                &mounted(r#""host_path": "/a", "source": {"type": "SECRET"}"#),
                "container.volumes[0].host_path",
            ),
        ] {
            let error = of_task(fields).unwrap_err().to_string();
            assert!(error.starts_with(&format!("`{path}` ")), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
        assert_eq!(of_task(r#""limits": {"cpus": {"value": 1}}"#), Ok(()));
    }

    #[test]
    fn a_default_executor_has_a_network_and_no_other_container_settings() {
        let of = |fields: &str| {
            let own = contained(fields);
            let text = format!(r#"{{"type": "DEFAULT", "executor_id": {{"value": "e"}}, {own}}}"#);
            executor(&json::decode(text.as_bytes()).unwrap())
        };
        assert_eq!(of(r#""network_infos": [{"name": "n"}]"#), Ok(()));
        assert_eq!(of(r#""linux_info": {"share_cgroups": false}"#), Ok(()));
        for fields in [
            r#""linux_info": {"ipc_mode": "PRIVATE"}"#,
            r#""docker": {"image": "nginx"}"#,
        ] {
            assert!(of(fields).unwrap_err().to_string().contains("type DEFAULT"));
        }
    }
}
