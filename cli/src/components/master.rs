//! `allot master`.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use allotment_master::{FailureDetection, IpNet, MasterConfig, MasterDisk, RateLimits};
use allotment_security::{Credentials, Invitation};
use allotment_types::FaultDomain;

use crate::context::CliContext;
use crate::credentials::{keep_repaired, token, warn_if_plaintext};
use crate::{files, output, signals};

use super::{
    ComponentFlags, RunningComponent, allocator, duration, serve, set, state_directory, usage,
};

/// Arguments of `allot master`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct MasterComponentArgs {
    #[command(subcommand)]
    command: Option<crate::master::MasterCommand>,
    #[command(flatten)]
    serve: MasterServeFlags,
}

impl MasterComponentArgs {
    /// Whether it runs a master, rather than a command about masters.
    pub(crate) const fn serves(&self) -> bool {
        self.command.is_none()
    }
}

#[derive(Debug, clap::Args)]
struct MasterServeFlags {
    /// Listen on this port; 0 picks a free one
    #[arg(long, default_value_t = 5050)]
    port: u16,
    /// Listen on this address; 0.0.0.0 listens on all interfaces
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    ip: IpAddr,
    /// Advertise this host name to other components [default: the --ip address]
    #[arg(long, value_name = "NAME", overrides_with = "hostname")]
    hostname: Option<String>,
    /// Allow these additional host names for the web UI without TLS, separated by commas
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    page_host: Vec<String>,
    /// Set the fault domain. All masters must be in one region; agents in other regions are offered
    /// only to region-aware frameworks [default: none]
    #[arg(long, value_name = "REGION/ZONE")]
    domain: Option<FaultDomain>,
    /// Keep the registry in this directory [default: allot/master in $XDG_STATE_HOME, or in
    /// ~/.local/state]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Allow other masters to join, and create their shared secret. With --join, start a new
    /// cluster if none of those masters is running
    #[arg(long)]
    bootstrap: bool,
    /// Enable TLS and authentication: create a CA, and reject plaintext unless the cluster is
    /// already in use
    #[arg(long)]
    secure: bool,
    /// Join the cluster of these masters, separated by commas. For a secured cluster, give a token
    /// from `allot token add master`, or a file that contains it
    #[arg(long, value_name = "HOST:PORT|TOKEN|FILE", value_delimiter = ',')]
    join: Vec<String>,
    /// Accept the agents and frameworks of the cluster with this id, whose registry is permanently
    /// lost
    #[arg(long, value_name = "CLUSTER")]
    succeeds: Option<String>,
    /// Read the masters' shared secret from this file [default: `secret` in the data directory]
    #[arg(long, env = "ALLOT_MASTER_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Wait at least this long for a silent leader before starting an election [default: 600ms]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    election_timeout: Option<Duration>,
    /// Choose how quickly failed agents are given up [default: fast on clusters that this version
    /// created; slow on older ones, and with --agent-timeout or --agent-ping-interval]
    #[arg(long, value_enum, value_name = "MODE")]
    failure_detection: Option<FailureDetectionFlag>,
    /// Mark an agent unreachable after this long without a response [default: 15s with fast
    /// failure detection, 75s with slow]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    agent_timeout: Option<Duration>,
    /// Ping agents this often [default: 1.5s with fast failure detection, 15s with slow]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    agent_ping_interval: Option<Duration>,
    /// Rescind an offer that a framework holds for this long [default: 5m]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    offer_timeout: Option<Duration>,
    /// Preempt tasks once a guaranteed task has waited this long; `allot role preemption`
    /// overrides it [default: never]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    preempt_after: Option<Duration>,
    /// Send heartbeats to frameworks and to subscribers of the operator API this often [default:
    /// 15s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    heartbeat_interval: Option<Duration>,
    /// Limit the calls of frameworks by principal, with Mesos' JSON or a file that contains it
    /// [default: no limits]
    #[arg(long, alias = "rate_limits", value_name = "JSON|FILE")]
    rate_limits: Option<String>,
    /// Accept passwords without TLS for the Mesos HTTP APIs from these networks, separated by
    /// commas [default: only from this machine]
    #[arg(long, value_parser = network, value_name = "CIDR", value_delimiter = ',')]
    mesos_plaintext_from: Vec<IpNet>,
    /// Give agents behind NAT one port each from this range, such as 20000-20999 [default: any
    /// free port]
    #[arg(long, value_parser = port_range, value_name = "FIRST-LAST")]
    relay_ports: Option<RangeInclusive<u16>>,
    #[command(flatten)]
    network: super::network::MasterFlags,
    #[command(flatten)]
    allocator: allocator::AllocatorFlags,
    #[command(flatten)]
    common: ComponentFlags,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum FailureDetectionFlag {
    /// Use short timeouts, and suspend them while many agents are missing
    Fast,
    /// Use the timeouts of Apache Mesos
    Slow,
}

/// Runs the master component, or a subcommand that manages masters.
pub(crate) async fn run(ctx: &CliContext, args: MasterComponentArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        Some(command) => crate::master::run(ctx, command).await,
        None => serve_master(ctx, args.serve).await,
    }
}

/// Starts a master with its web UI, which accepts requests for `hosts` and for the master's own
/// host names.
pub(crate) async fn start(
    config: MasterConfig,
    allocator: &allocator::AllocatorChoice,
    hosts: Vec<String>,
) -> anyhow::Result<allotment_master::RunningMaster> {
    let hosts = hosts.into_iter().chain(config.hostname.clone()).collect();
    start_on(&MasterDisk::new(config), allocator, hosts).await
}

async fn start_on(
    disk: &MasterDisk,
    allocator: &allocator::AllocatorChoice,
    mut hosts: Vec<String>,
) -> anyhow::Result<allotment_master::RunningMaster> {
    hosts.extend(sysinfo::System::host_name());
    let settings = allotment_page::WebUiSettings {
        hosts,
        allocator: allocator.name.clone(),
        allocator_config: allocator.config.clone(),
    };
    let make = allocator.make()?;
    let simulator = crate::parts::simulator();
    let page = move |master| allotment_page::router_with_simulator(master, settings, simulator);
    Ok(disk.start(Box::new(move || make()), page).await?)
}

/// Parses a network. A single IP address is also accepted.
fn network(text: &str) -> Result<IpNet, &'static str> {
    let text = text.trim();
    let parsed = text
        .parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    parsed.map_err(|_| "use a network such as 10.1.0.0/16, or an IP address")
}

fn port_range(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.trim().parse(), last.trim().parse()) {
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err("use a range of ports between 1 and 65535, such as 20000-20999"),
    }
}

fn rate_limits(argument: &str) -> anyhow::Result<RateLimits> {
    let json = if argument.trim_start().starts_with('{') {
        argument.to_owned()
    } else {
        let path = argument.strip_prefix("file://").unwrap_or(argument);
        files::read_text("the rate limits file", Path::new(path))?
    };
    json.parse::<RateLimits>().map_err(usage)
}

/// Whether this is the file in the data directory, which the master repairs before it reads it.
fn is_own_secret(file: &Path, data_dir: &Path) -> bool {
    let directory_of = |file: &Path| {
        std::path::absolute(file)
            .ok()?
            .parent()?
            .canonicalize()
            .ok()
    };
    let spare = data_dir.join("secret.spare");
    file.ends_with("secret") && spare.exists() && directory_of(file) == directory_of(&spare)
}

async fn serve_master(ctx: &CliContext, args: MasterServeFlags) -> anyhow::Result<ExitCode> {
    let data_dir = args.data.map_or_else(|| state_directory("master"), Ok)?;
    let secret = (args.secret_file).filter(|file| !is_own_secret(file, &data_dir));
    let secret = secret.map(|file| files::read_text("the secret file", &file));
    let joined = args.join.join(",");
    // A master address always includes a port, so a value without a colon may be a file.
    let is_file = !joined.contains(':') && Path::new(&joined).is_file();
    let is_token = is_file || Invitation::is_meant(&joined);
    let invitation = is_token.then(|| token(&joined));
    let invitation = invitation.transpose().map_err(usage)?;
    let named = args.join.iter().filter(|_| invitation.is_none());
    let join = named.map(|at| {
        let at = at.trim().trim_end_matches('/');
        at.strip_prefix("http://").unwrap_or(at).to_owned()
    });
    let mut config = MasterConfig {
        listen: SocketAddr::new(args.ip, args.port),
        hostname: args.hostname,
        domain: args.domain.clone(),
        bootstrap: args.bootstrap,
        join: join.collect(),
        secure: args.secure,
        credentials: ctx.credentials.clone(),
        invitation,
        succeeds: args.succeeds,
        secret: secret.transpose()?,
        preempt_after: args.preempt_after,
        mesos_plaintext_from: args.mesos_plaintext_from,
        network: args.network.config(),
        relay_ports: args.relay_ports,
        data_dir,
        ..MasterConfig::default()
    };
    let has_timeouts = args.agent_timeout.or(args.agent_ping_interval).is_some();
    match args.failure_detection {
        Some(FailureDetectionFlag::Fast) => config.detect_fast(),
        None if !has_timeouts => config.failure_detection = FailureDetection::OfCluster,
        Some(FailureDetectionFlag::Slow) | None => {}
    }
    set(&mut config.election_timeout, args.election_timeout);
    set(&mut config.agent_timeout, args.agent_timeout);
    set(&mut config.agent_ping_interval, args.agent_ping_interval);
    set(&mut config.offer_timeout, args.offer_timeout);
    set(&mut config.heartbeat_interval, args.heartbeat_interval);
    if let Some(argument) = &args.rate_limits {
        config.rate_limits = rate_limits(argument)?;
    }
    config.validate().map_err(usage)?;
    let allocator = args.allocator.choice_in(args.domain.as_ref())?;
    if args.common.print_config {
        config.secret = config.secret.map(|_| "(not shown)".to_owned());
    }
    let hosts = Vec::from_iter(args.page_host.into_iter().chain(config.hostname.clone()));
    // The master itself repairs those in its data directory.
    if let Some(file) = config
        .credentials
        .clone()
        .filter(|_| !args.common.print_config)
    {
        keep_repaired(file);
    }
    let disk = MasterDisk::new(config.clone());
    let start = async |config: MasterConfig| {
        let (bootstrap, directory) = (config.bootstrap, config.data_dir.clone());
        let (secure, listen) = (config.secure, config.listen);
        let master = start_on(&disk, &allocator, hosts.clone()).await?;
        if secure {
            output::note(&format!(
                "the administrator's credentials are in {}: add machines with `allot \
                 --credentials FILE token add agent`, and users with `user add`",
                directory.join("admin.pem").display()
            ));
        } else {
            let is_secured = master.learn_if_secured();
            tokio::spawn(async move {
                if is_secured.await == Some(false) {
                    warn_if_plaintext("master", listen.ip(), listen.port(), &Credentials::none());
                }
            });
        }
        if bootstrap && !secure {
            output::note(&format!(
                "other masters join with `allot master --join {} --secret-file FILE`, where FILE \
                 is a copy of {}",
                master.url().trim_start_matches("http://"),
                directory.join("secret").display()
            ));
        }
        Ok::<_, anyhow::Error>(RunningComponent::Master(master))
    };
    // It is created first, so that no signal is lost between two runs.
    let mut stopped = std::pin::pin!(signals::shutdown_requested()?);
    loop {
        let error = match serve(&args.common, config.clone(), &start).await {
            Ok(code) => return Ok(code),
            Err(error) => error,
        };
        // `serve` adds its context to the error of a running master.
        let cause = error
            .chain()
            .find(|it| it.is::<allotment_master::MasterRunError>());
        tokio::select! {
            can_restart = disk.recover(cause.unwrap_or_else(|| error.as_ref())) => {
                if !can_restart {
                    return Err(error);
                }
            }
            () = &mut stopped => return Ok(ExitCode::SUCCESS),
        }
    }
}
