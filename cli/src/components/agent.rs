//! `allot agent`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use allotment_agent::{
    AgentConfig, Attributes, FetcherSettings, Isolation, IsolatorSettings, LinuxCapabilities,
    ProvisionSettings, RelayMode, RunningAgent, Subnet,
};
use allotment_images::internal::{NFS_ATTRIBUTE, split_export};
use allotment_types::FaultDomain;

use super::ephemeral::EphemeralFlags;
use super::oversubscription::OversubscriptionFlags;
use super::registries::RegistryFlags;
use super::{ComponentFlags, RunningComponent, duration, serve, set, state_directory, usage};
use crate::context::CliContext;
use crate::credentials::{JoinArgs, hosts, warn_if_plaintext};
use crate::output;

/// Arguments of `allot agent`.
#[derive(Debug, clap::Args)]
pub(crate) struct AgentArgs {
    /// Listen on this port; 0 picks a free one
    #[arg(long, default_value_t = 5051)]
    port: u16,
    /// Listen on this address; 0.0.0.0 listens on all interfaces
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    ip: IpAddr,
    /// Use this host name in offers [default: the machine's host name]
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Advertise this name or address to other components [default: the --ip address, or the host
    /// name with --ip 0.0.0.0]
    #[arg(long, value_name = "NAME")]
    advertise: Option<String>,
    /// Let clients reach this agent through the leading master: auto (if the master cannot reach
    /// its port), always or never [default: auto, but never if --ip is a loopback address]
    #[arg(long, value_name = "MODE")]
    relay: Option<RelayMode>,
    /// Keep sandboxes and agent state in this directory [default: allot/agent in $XDG_STATE_HOME,
    /// or in ~/.local/state; with --ephemeral, a new temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// Offer these resources, such as `cpus:4;mem:16g;disk:10000;ports:[31000-32000]`; also accepts
    /// Mesos JSON, or a file with either as file:///path. `disk:0` or `ports:[]` offers none of a
    /// kind [default for omitted cpus, mem, disk and ports: detected from the machine, within the
    /// limits of the agent's cgroup or batch job]
    #[arg(long, value_parser = |text: &str| allotment_agent::resources(&crate::amount::resource_list(text)))]
    resources: Option<allotment_agent::DeclaredResources>,
    #[command(flatten)]
    oversubscription: OversubscriptionFlags,
    /// Set attributes for placement constraints, such as `rack:r7;zone:eu` [default: none]
    #[arg(long)]
    attributes: Option<Attributes>,
    /// Set the fault domain. Agents in one zone are assumed to fail together; agents outside the
    /// master's region are offered only to region-aware frameworks [default: none]
    #[arg(long, value_name = "REGION/ZONE")]
    domain: Option<FaultDomain>,
    /// Choose task isolation: auto (all that this machine supports), none (plain processes), or a
    /// list of required isolators such as cgroups,namespaces; auto,cgroups/cpuset,-linux/devices
    /// adds one and removes one
    #[arg(long, default_value = "auto")]
    isolation: Isolation,
    #[command(flatten)]
    isolators: IsolatorFlags,
    /// Limit each task to this many processes and threads [default: 4096]
    #[arg(long, value_name = "N")]
    pids_max: Option<u64>,
    /// Run every task as the agent's own user, ignoring the task's user. Otherwise a secured agent
    /// without root refuses the tasks of other users
    #[arg(long)]
    no_switch_user: bool,
    /// Keep the sandbox of a finished task, and a destroyed volume, for at most this long [default: 1 week]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    gc_delay: Option<Duration>,
    /// Keep this fraction of the disk free; sandboxes are deleted sooner as the disk fills
    /// [default: 0.1]
    #[arg(long, value_name = "PART", value_parser = part)]
    gc_disk_headroom: Option<f64>,
    /// Pause offers while the work directory's disk has less free space, such as 2GB; 0 never
    /// pauses [default: 64 MiB, or 2% of a smaller disk]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    min_free_disk: Option<u64>,
    #[command(flatten)]
    fetching: FetcherFlags,
    #[command(flatten)]
    provisioning: ProvisioningFlags,
    /// Kill all tasks when the agent exits for any reason. Without this flag, tasks keep running
    /// and the next agent with the same work directory recovers them; SIGUSR1 kills them and
    /// removes the agent from the cluster
    #[arg(long)]
    tasks_end_with_agent: bool,
    #[command(flatten)]
    ephemeral: EphemeralFlags,
    /// Rotate a task's stdout or stderr log at this size, such as 10MB; tasks can override it with
    /// CONTAINER_LOGGER_MAX_STDOUT_SIZE [default: no rotation]
    #[arg(long, value_name = "SIZE", value_parser = AgentConfig::log_size)]
    log_size_max: Option<u64>,
    /// Keep this many rotated files per stream [default: 9]
    #[arg(long, value_name = "N", requires = "log_size_max")]
    log_files_max: Option<u32>,
    /// Forward the output of all tasks to this collector: `http://HOST:4318` for OTLP,
    /// `syslog+tcp://HOST:514` or `syslog+udp://HOST:514` [default: none]
    #[arg(long, value_name = "URL")]
    log_forward: Option<allotment_agent::LogDestination>,
    #[command(flatten)]
    executors: ExecutorFlags,
    #[command(flatten)]
    joining: JoinArgs,
    #[command(flatten)]
    common: ComponentFlags,
}

/// How custom executors are dealt with.
#[derive(Debug, clap::Args)]
struct ExecutorFlags {
    /// Wait this long for a new custom executor to subscribe [default: 1m]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    executor_registration_timeout: Option<Duration>,
    /// Wait this long for a custom executor to subscribe again after an agent restart [default: 2s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    executor_reregistration_timeout: Option<Duration>,
    /// Give a custom executor this long to exit on shutdown, unless it sets its own grace period
    /// [default: 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    executor_shutdown_grace_period: Option<Duration>,
    /// Let a custom executor run this long without its agent [default: 15m]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    recovery_timeout: Option<Duration>,
    /// Require custom executors to send their token or to connect from their own container; if
    /// false, anyone who can reach the agent can impersonate an executor
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    authenticate_http_executors: bool,
}

impl ExecutorFlags {
    fn apply(self, config: &mut AgentConfig) {
        set(
            &mut config.executor_registration_timeout,
            self.executor_registration_timeout,
        );
        set(
            &mut config.executor_reregistration_timeout,
            self.executor_reregistration_timeout,
        );
        set(
            &mut config.executor_shutdown_grace,
            self.executor_shutdown_grace_period,
        );
        set(&mut config.recovery_timeout, self.recovery_timeout);
        config.authenticate_http_executors = self.authenticate_http_executors;
    }
}

/// The flags of individual isolators.
#[derive(Debug, clap::Args)]
struct IsolatorFlags {
    /// Enforce each task's CPU request as a hard limit (isolator cgroups/cpu)
    #[arg(long)]
    cgroups_enable_cfs: bool,
    /// Allow tasks to mount host paths under these directories [default: none]
    #[arg(long, value_name = "DIR,...", value_delimiter = ',')]
    host_path_volumes: Vec<String>,
    /// Allow tasks to mount these NFS exports, and the directories below them [default: none]
    #[arg(long, value_name = "SERVER:/PATH,...", value_delimiter = ',', value_parser = nfs_export)]
    nfs_volumes: Vec<String>,
    /// Limit the capabilities that tasks can gain, such as default,NET_RAW [default: Docker's
    /// default set without NET_RAW and MKNOD]
    #[arg(long, value_name = "NAME,...")]
    bounding_capabilities: Option<LinuxCapabilities>,
    /// Start root tasks with these capabilities, unless they request others [default: Docker's
    /// default set without NET_RAW and MKNOD]
    #[arg(long, value_name = "NAME,...")]
    effective_capabilities: Option<LinuxCapabilities>,
    /// Let setuid programs, file capabilities and ping work in images, as under Docker; adds
    /// NET_RAW to the default of --bounding-capabilities
    #[arg(long)]
    allow_privilege_escalation: bool,
    /// Let containers with the Docker parameter pid=host see and signal the host's processes
    #[arg(long)]
    allow_host_pid: bool,
    /// Let tasks of ordinary users create user namespaces and open /dev/fuse outside images, as
    /// Apptainer does
    #[arg(long)]
    allow_user_namespaces: bool,
    /// Give tasks without an image these device files or directories, and let images request them
    /// with the Docker parameter `device`, such as /dev/kvm,/dev/net/tun [default: none]
    #[arg(long, value_name = "PATH,...", value_delimiter = ',')]
    allowed_devices: Vec<PathBuf>,
    /// Read the CDI specifications of GPUs from these directories [default: /etc/cdi,/var/run/cdi]
    #[arg(long, value_name = "DIR,...", value_delimiter = ',')]
    cdi_spec_dirs: Vec<PathBuf>,
    /// Let tasks of different teams have fractions of one GPU, whose memory is not isolated
    #[arg(long)]
    share_gpus_between_teams: bool,
    /// Run this program every 30 s with each GPU's number, and give no tasks to a GPU for which it
    /// fails [default: none]
    #[arg(long, value_name = "PROGRAM", value_parser = program)]
    gpu_check: Option<PathBuf>,
    /// Give each container a private /tmp inside its sandbox
    #[arg(long)]
    own_tmp: bool,
    /// Do not kill tasks whose sandbox exceeds their disk request
    #[arg(long)]
    no_disk_quota: bool,
    /// Measure the disk usage of running tasks this often [default: 15s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    container_disk_watch_interval: Option<Duration>,
}

/// Images and networks of containers.
#[derive(Debug, clap::Args)]
struct ProvisioningFlags {
    #[command(flatten)]
    registries: RegistryFlags,
    /// Limit the image cache, in bytes or as 50GB; the least recently used images are deleted first
    /// [default: 20 GiB]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    images_max: Option<u64>,
    /// Allocate container addresses from this subnet [default: 10.213.0.0/16]
    #[arg(long, value_name = "ADDRESS/LENGTH")]
    network_pool: Option<Subnet>,
    /// Use this address of the host for the tunnel to other agents; 127.0.0.1 serves names without
    /// a tunnel [default: the advertised address]
    #[arg(long, value_name = "ADDRESS")]
    network_address: Option<std::net::Ipv4Addr>,
    /// Stay out of the cluster network: no tunnel, names, virtual IPs or published ports here
    #[arg(long, conflicts_with = "network_address")]
    no_cluster_network: bool,
    /// Keep every endpoint of the cluster while it has at most this many agents; in a larger one,
    /// fetch each service's on first use
    #[arg(long, value_name = "AGENTS", default_value_t = allotment_proto::partial_table::WHOLE_TABLE_MAX, conflicts_with = "no_cluster_network")]
    whole_table_max: u32,
    /// Read CNI network configurations from this directory [default: none]
    #[arg(long, value_name = "DIR")]
    network_cni_config_dir: Option<PathBuf>,
    /// Look for CNI plugins in these directories [default: /opt/cni/bin,/usr/lib/cni]
    #[arg(long, value_name = "DIR,...", value_delimiter = ',')]
    network_cni_plugins_dir: Vec<PathBuf>,
    /// Look for Docker volume plugins (sockets, .spec and .json files) in this directory, for
    /// external volumes (repeatable) [default: none]
    #[arg(long, value_name = "DIR")]
    volume_plugins_dir: Vec<PathBuf>,
    /// Find the mounts of managed volume plugins below this Docker data root [default:
    /// /var/lib/docker]
    #[arg(long, value_name = "DIR", requires = "volume_plugins_dir")]
    docker_data_root: Option<PathBuf>,
}

impl ProvisioningFlags {
    fn apply(self, settings: &mut ProvisionSettings) {
        self.registries.apply(settings);
        set(&mut settings.images_max, self.images_max);
        set(&mut settings.network_pool, self.network_pool);
        settings.network_address = self.network_address;
        allotment_agent::set_whole_table_max(self.whole_table_max);
        settings.cluster_network = !self.no_cluster_network;
        settings.volume_plugins.dirs = self.volume_plugins_dir;
        set(
            &mut settings.volume_plugins.docker_root,
            self.docker_data_root,
        );
        settings.cni_config_dir = self.network_cni_config_dir;
        if !self.network_cni_plugins_dir.is_empty() {
            settings.cni_plugin_dirs = self.network_cni_plugins_dir;
        }
    }
}

/// How files are fetched for tasks.
#[derive(Debug, clap::Args)]
struct FetcherFlags {
    /// Limit the size of a fetched file or unpacked archive, in bytes or as 20GB [default: 10 GiB]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    fetch_size_max: Option<u64>,
    /// Limit the cache of fetched files, in bytes or as 5GB [default: 2 GiB]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    fetcher_cache_size: Option<u64>,
    /// Abort a download after this long without data [default: 1m]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    fetcher_stall_timeout: Option<Duration>,
    /// Trust the CAs in this PEM file in addition to the system's; proxies are read from
    /// http_proxy, https_proxy and no_proxy
    #[arg(long, value_name = "FILE")]
    fetcher_authorities: Option<PathBuf>,
}

impl IsolatorFlags {
    fn apply(self, settings: &mut IsolatorSettings) {
        settings.cgroups_enable_cfs = self.cgroups_enable_cfs;
        settings.host_path_volumes = self.host_path_volumes;
        settings.own_tmp = self.own_tmp;
        settings.allow_privilege_escalation = self.allow_privilege_escalation;
        if self.allow_privilege_escalation {
            settings.bounding_capabilities =
                LinuxCapabilities::DEFAULT.with(LinuxCapabilities::NET_RAW);
        }
        settings.allow_host_pid = self.allow_host_pid;
        settings.shares_gpus_between_teams = self.share_gpus_between_teams;
        settings.allowed_devices = self.allowed_devices;
        if !self.cdi_spec_dirs.is_empty() {
            settings.cdi_spec_dirs = self.cdi_spec_dirs;
        }
        settings.enforce_disk_quota = !self.no_disk_quota;
        set(
            &mut settings.bounding_capabilities,
            self.bounding_capabilities,
        );
        set(
            &mut settings.effective_capabilities,
            self.effective_capabilities,
        );
        set(
            &mut settings.disk_watch_interval,
            self.container_disk_watch_interval,
        );
    }
}

impl FetcherFlags {
    fn apply(self, settings: &mut FetcherSettings) {
        set(&mut settings.size_max, self.fetch_size_max);
        set(&mut settings.cache_size, self.fetcher_cache_size);
        set(&mut settings.stall_timeout, self.fetcher_stall_timeout);
        settings.authorities = self.fetcher_authorities;
    }
}

/// A number of bytes, or a size with its unit.
fn size(text: &str) -> Result<u64, String> {
    let plain = text.trim().parse().ok();
    plain
        .or_else(|| allotment_types::resources::bytes(text))
        .ok_or_else(|| "use a number of bytes, or a size such as 512MB or 20GB".to_owned())
}

fn nfs_export(text: &str) -> Result<String, String> {
    let export = split_export(text.trim()).filter(|(server, _)| !server.is_empty());
    let export = export.map(|_| text.trim().to_owned());
    export.ok_or_else(|| "write SERVER:/PATH, such as 10.0.0.5:/exports".to_owned())
}

/// The path of an executable file.
fn program(text: &str) -> Result<PathBuf, String> {
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    match nix::unistd::access(&path, nix::unistd::AccessFlags::X_OK) {
        Ok(()) if path.is_file() => Ok(path),
        _ => Err("give the path of an executable file, without arguments".to_owned()),
    }
}

/// A fraction: `0.1` or `10%`.
fn part(text: &str) -> Result<f64, String> {
    let (number, scale) = match text.trim().strip_suffix('%') {
        Some(number) => (number, 100.0),
        None => (text, 1.0),
    };
    let number: Result<f64, _> = number.trim().parse();
    number
        .map(|number| number / scale)
        .map_err(|_| "use a fraction, such as 0.1 or 10%".to_owned())
}

/// Reports what each isolator enforces here, or why it is unavailable.
///
/// Without root most isolators are expected to be unavailable, so the list goes to the log and
/// the user sees only the summary that every agent prints.
fn report_isolators(agent: &RunningAgent) {
    let is_root = nix::unistd::geteuid().is_root();
    for (isolator, availability) in agent.isolators() {
        let (mark, clause) = match availability {
            Ok(enforces) => ("yes", enforces),
            Err(reason) => ("NO ", reason),
        };
        if is_root {
            output::note(&format!("{mark} {:22}{clause}", isolator.name()));
        } else {
            tracing::info!(%isolator, available = availability.is_ok(), detail = %clause, "isolator checked");
        }
    }
}

/// Runs the agent.
pub(crate) async fn run(ctx: &CliContext, args: AgentArgs) -> anyhow::Result<ExitCode> {
    let lifecycle = args.ephemeral.lifecycle();
    let mut attributes = args
        .ephemeral
        .with_pool(args.attributes.unwrap_or_default())?;
    if !args.isolators.nfs_volumes.is_empty() {
        attributes.push_text(NFS_ATTRIBUTE, &args.isolators.nfs_volumes.join(","));
    }
    // Dropped last, also after an error.
    let temporary = (args.ephemeral).claim(args.work_dir.as_deref(), &args.common)?;
    let work_dir = temporary
        .as_ref()
        .map(|it| it.path().to_owned())
        .or(args.work_dir);
    let work_dir = work_dir.map_or_else(|| state_directory("agent"), Ok)?;
    let names = [args.advertise.as_deref(), args.hostname.as_deref()];
    let hosts = hosts(&names, args.ip);
    let join = || {
        args.joining
            .clone()
            .join_as_agent(ctx, &work_dir, hosts.clone())
    };
    let Some(joined) = args.ephemeral.join(join).await? else {
        return Ok(ExitCode::SUCCESS);
    };
    let mut config = AgentConfig {
        listen: SocketAddr::new(args.ip, args.port),
        hostname: args.hostname,
        advertise: args.advertise,
        masters: joined.masters,
        credentials: joined.credentials,
        work_dir,
        resources: args.resources.unwrap_or_default(),
        oversubscription: args.oversubscription.settings(),
        attributes,
        domain: args.domain,
        isolation: args.isolation,
        switch_user: !args.no_switch_user,
        tasks_outlive_agent: !args.tasks_end_with_agent && !lifecycle.is_ephemeral,
        lifecycle,
        relay: args.relay,
        log_size_max: args.log_size_max,
        log_destination: args.log_forward,
        min_free_disk: args.min_free_disk,
        ..AgentConfig::default()
    };
    set(&mut config.pids_max, args.pids_max);
    set(&mut config.gc_delay, args.gc_delay);
    set(&mut config.log_files_max, args.log_files_max);
    set(&mut config.gc_disk_headroom, args.gc_disk_headroom);
    let mut options = allotment_agent::AgentOptions::default();
    options.allows_user_namespaces = args.isolators.allow_user_namespaces;
    options.gpu_check.clone_from(&args.isolators.gpu_check);
    args.isolators.apply(&mut config.isolators);
    args.fetching.apply(&mut config.fetcher);
    if config.fetcher.authorities.is_none() && config.credentials.are_there() {
        // For the input files of jobs, which the batch framework serves with its own certificate.
        config.fetcher.authorities = config.credentials.file().map(ToOwned::to_owned);
    }
    args.provisioning.apply(&mut config.provisioning);
    args.executors.apply(&mut config);
    config.validate().map_err(usage)?;
    serve(&args.common, config, async |config| {
        warn_if_plaintext("agent", args.ip, args.port, &config.credentials);
        let agent = allotment_agent::start_with_options(config, options).await?;
        report_isolators(&agent);
        agent.limits().iter().for_each(|limit| output::note(limit));
        Ok::<_, allotment_agent::AgentStartError>(RunningComponent::Agent(agent))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_fractions_accept_common_notations() {
        assert_eq!(size("1048576"), Ok(1 << 20));
        assert_eq!(size("2 GB"), Ok(2 << 30));
        assert!(size("much").unwrap_err().contains("512MB"));
        assert_eq!(part("10%"), Ok(0.1));
        assert_eq!(part("0.25"), Ok(0.25));
        assert!(part("some").unwrap_err().contains("10%"));
    }
}
