//! Derives the settings of the core, the ingress and the cluster network from the configuration
//! and from what is detected on the host.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use allotment_containerizer::supervisor::handle::Containerizer;
use allotment_images::host_access::{self, HostAccess};
use allotment_ingress::IngressNodeSettings;
use allotment_network::ClusterSettings;
use allotment_types::Resources;

use super::{detect, platform};
use crate::allocation;
use crate::config::{AgentConfig, Isolator, address_v6};
use crate::internal::core::{
    AgentCoreSettings, Checkpoint, ExecutorSettings, ExitPolicy, LogBound,
};

/// The host in the agent's URL.
pub(super) fn advertised_host(config: &AgentConfig, address: SocketAddr) -> String {
    match &config.advertise {
        Some(host) => address_v6(host).map_or_else(|| host.clone(), |ip| format!("[{ip}]")),
        None if address.ip().is_unspecified() => {
            config.hostname.clone().unwrap_or_else(detect::hostname)
        }
        None if address.is_ipv6() => format!("[{}]", address.ip()),
        None => address.ip().to_string(),
    }
}

fn access(config: &AgentConfig, containerizer: &Containerizer) -> HostAccess {
    let (allowed, mut access) = (&config.isolators, HostAccess::default());
    (access.paths).extend(allowed.host_path_volumes.iter().map(Into::into));
    access.has_devices = !allowed.allowed_devices.is_empty();
    access.has_host_pid = allowed.allow_host_pid;
    access.capabilities = match containerizer
        .isolation
        .contains(&Isolator::LinuxCapabilities)
    {
        true => allowed.bounding_capabilities.bits(),
        false => u64::MAX,
    };
    access
}

pub(super) fn settings(
    config: &AgentConfig,
    address: SocketAddr,
    containerizer: &Containerizer,
    work_dir: &Path,
    resources: Resources,
) -> AgentCoreSettings {
    let hostname = config.hostname.clone().unwrap_or_else(detect::hostname);
    let isolation = Isolator::summary(&containerizer.isolation.iter().copied().collect());
    let mut attributes = config.attributes.clone();
    attributes.push_text(AgentConfig::ISOLATION_ATTRIBUTE, &isolation);
    attributes.push_text(
        host_access::ATTRIBUTE,
        &access(config, containerizer).to_string(),
    );
    let uid = nix::unistd::geteuid();
    if config.credentials.are_there() && config.switch_user && !uid.is_root() {
        let name = allotment_security::accounts::current_user();
        attributes.push_text(
            allotment_proto::single_user::ATTRIBUTE,
            &format!("{name}/{uid}"),
        );
    }
    let environment = detect::environment();
    if !attributes.has(AgentConfig::PLATFORM_ATTRIBUTE) {
        let path = environment.iter().find(|(name, _)| name == "PATH");
        let runs_images = if nix::unistd::geteuid().is_root() {
            containerizer.isolation.contains(&Isolator::FilesystemLinux)
        } else {
            config.launcher.check_image_support().is_ok()
        };
        let platform = platform::describe(path.map_or("", |(_, path)| path), runs_images);
        attributes.push_text(AgentConfig::PLATFORM_ATTRIBUTE, &platform);
    }
    AgentCoreSettings {
        shares_gpus_between_teams: config.isolators.shares_gpus_between_teams,
        hostname,
        address: (advertised_host(config, address), address.port()),
        ip: None,
        boot_id: detect::boot_id(),
        resources,
        oversubscription: config.oversubscription,
        attributes: attributes.to_wire(),
        domain: config.domain.clone(),
        n_masters: config.masters.len(),
        reconnect_min: config.reconnect_min,
        reconnect_max: config.reconnect_max,
        kill_grace: config.kill_grace,
        gc_delay: config.gc_delay,
        gc_headroom_permille: permille(config.gc_disk_headroom),
        work_dir: work_dir.to_string_lossy().into_owned(),
        environment,
        tasks_outlive_agent: config.tasks_outlive_agent,
        log_limit: LogBound {
            size_max: config.log_size_max,
            files_max: config.log_files_max,
        },
        executors: ExecutorSettings {
            registration_timeout: config.executor_registration_timeout,
            reregistration_timeout: config.executor_reregistration_timeout,
            shutdown_grace: config.executor_shutdown_grace,
            recovery_timeout: config.recovery_timeout,
            authenticate: config.authenticate_http_executors,
            secret: secret(),
        },
        exit: ExitPolicy {
            ends_at: None,
            idle_max: config.lifecycle.exit_when_idle,
            orphaned_max: config.lifecycle.exit_when_orphaned,
            is_ephemeral: config.lifecycle.is_ephemeral,
        },
    }
}

/// 244 unpredictable bits from the kernel.
fn secret() -> [u8; 32] {
    let halves = [uuid::Uuid::new_v4(), uuid::Uuid::new_v4()];
    let mut secret = [0; 32];
    for (to, from) in secret
        .iter_mut()
        .zip(halves.iter().flat_map(uuid::Uuid::as_bytes))
    {
        *to = *from;
    }
    secret
}

/// The declared resources, completed with the detected ones.
pub(super) fn total_resources(
    config: &AgentConfig,
    work_dir: &Path,
    limits: &allocation::AllocationLimits,
    earlier: &Checkpoint,
) -> Resources {
    let detected = limits.apply(&detect::resources(work_dir));
    match earlier.resources() {
        Some(before) => config
            .resources
            .total_after_restart(&detected, before, &earlier.held()),
        None => config.resources.completed(&detected),
    }
}

/// Converts a validated fraction to thousandths.
fn permille(fraction: f64) -> u32 {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "between 0 and 1000"
    )]
    let thousandths = (fraction * 1000.0).round() as u32;
    thousandths
}

impl AgentConfig {
    /// How the agent runs the ingress' proxy, should the operator pick it.
    pub(super) fn ingress(&self, work_dir: &Path) -> IngressNodeSettings {
        let mut command: Vec<OsString> = vec![self.launcher.program.clone().into()];
        command.extend(self.launcher.args.iter().map(OsString::from));
        command.push("--ingress".into());
        let lifetime = if self.tasks_outlive_agent {
            "detached"
        } else {
            "attached"
        };
        command.push(lifetime.into());
        IngressNodeSettings {
            directory: work_dir.join("ingress"),
            command,
        }
    }

    /// How an agent with the advertised address `ip` takes part in the cluster network.
    pub(super) fn cluster_network(&self, ip: Option<IpAddr>) -> Option<ClusterSettings> {
        let advertised = match ip {
            Some(IpAddr::V4(ip)) if !ip.is_loopback() && !self.listen.ip().is_loopback() => {
                Some(ip)
            }
            _ => None,
        };
        let mut standby: Vec<OsString> = Vec::new();
        if self.tasks_outlive_agent {
            standby.push(self.launcher.program.clone().into());
            standby.extend(self.launcher.args.iter().map(OsString::from));
            standby.push("--standby-dns".into());
        }
        self.provisioning.cluster_network.then(|| ClusterSettings {
            address: self.provisioning.network_address.or(advertised),
            is_root: nix::unistd::geteuid().is_root(),
            standby,
        })
    }
}
