//! The agent's settings under the names of Mesos' flags, for `/flags` and `GET_FLAGS`.

use allotment_client::mesos::process::{duration_text, flag};
use allotment_proto::mesos::Flag;

use crate::config::{AgentConfig, Isolator};
use crate::internal::core::AgentCoreSettings;

/// Lists the settings that have a Mesos flag. `isolators` are the active ones.
pub(in super::super) fn mesos_flags(
    config: &AgentConfig,
    settings: &AgentCoreSettings,
    isolators: &[Isolator],
) -> Vec<Flag> {
    let masters = config.masters.iter().filter_map(|url| {
        let url: http::Uri = url.parse().ok()?;
        Some(format!("{}:{}", url.host()?, url.port_u16()?))
    });
    let isolators: Vec<&str> = isolators.iter().map(|isolator| isolator.name()).collect();
    let mut flags = vec![
        flag("attributes", &config.attributes),
        flag(
            "authenticate_http_executors",
            config.authenticate_http_executors,
        ),
        flag("authenticate_http_readonly", config.credentials.are_there()),
        flag(
            "authenticate_http_readwrite",
            config.credentials.are_there(),
        ),
        flag("cgroups_enable_cfs", config.isolators.cgroups_enable_cfs),
        flag("containerizers", "mesos"),
        flag(
            "enforce_container_disk_quota",
            config.isolators.enforce_disk_quota,
        ),
        flag(
            "fetcher_cache_size",
            format!("{}B", config.fetcher.cache_size),
        ),
        flag("gc_disk_headroom", config.gc_disk_headroom),
        flag("hostname", &settings.hostname),
        flag("ip", config.listen.ip()),
        flag("isolation", isolators.join(",")),
        flag("master", masters.collect::<Vec<_>>().join(",")),
        flag("port", settings.address.1),
        flag("resources", &settings.resources),
        flag("switch_user", config.switch_user),
        flag("work_dir", &settings.work_dir),
    ];
    let durations = [
        (
            "container_disk_watch_interval",
            config.isolators.disk_watch_interval,
        ),
        ("disk_watch_interval", config.disk_watch_interval),
        (
            "executor_registration_timeout",
            config.executor_registration_timeout,
        ),
        (
            "executor_reregistration_timeout",
            config.executor_reregistration_timeout,
        ),
        (
            "executor_shutdown_grace_period",
            config.executor_shutdown_grace,
        ),
        ("fetcher_stall_timeout", config.fetcher.stall_timeout),
        ("gc_delay", config.gc_delay),
        ("recovery_timeout", config.recovery_timeout),
    ];
    flags.extend(durations.map(|(name, duration)| flag(name, duration_text(duration))));
    flags.extend(settings.ip.map(|ip| flag("advertise_ip", ip)));
    flags.extend(config.domain.as_ref().map(|domain| flag("domain", domain)));
    flags.sort_by(|a, b| a.name.cmp(&b.name));
    flags
}
