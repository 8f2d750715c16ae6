//! Everything around the core that touches the world: sockets, disk, processes and clock.
//!
//! - [`start`] and [`Running`]: an agent's life in this process.
//! - `driver`: the loop that owns the core. `held`: what may not be told before it is durable.
//! - `master`: the connection to the master.
//! - `exec`: programs beside tasks; `attach`: tasks' own terminals; `nested`: containers in
//!   containers; `probe`: checks of tasks.
//! - `images`: what an agent has of them. `sampler`: CPU and memory samples for accounting.
//! - `volumes`: their export and import. `copy_marker`: a work directory that is a copy of another.
//! - `cpu_sampler`: measures containers for oversubscription. `host_sampler`: measures the disk.
//! - `executors`: connections of custom executors; `executor_grpc`: how they come over gRPC.
//! - `guard`: who may use the port. `http`: the port, with `files`, `follow`, `usage` and `mesos`, the APIs that Mesos' clients know.
//! - `store`: the work folder. `checkpoint`: what is written down there. `detect`: the machine.
//! - `platform`: the attribute that describes the host. `address`: the host's IP address.
//! - `allocation`: the limits and the end of the agent's cgroup or batch job. `ephemeral`: a work
//!   directory that is deleted on exit. `streams`: open output streams, which delay an exit.

mod address;
mod allocation;
mod attach;
mod checkpoint;
mod copy_marker;
mod cpu_sampler;
mod detect;
mod driver;
mod ephemeral;
mod exec;
mod executor_grpc;
mod executors;
mod files;
mod follow;
mod guard;
mod held;
mod host_sampler;
mod http;
mod images;
mod master;
mod mesos;
mod nested;
mod platform;
mod probe;
mod probe_request;
mod query;
mod sampler;
mod store;
mod streams;
mod usage;
mod volumes;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

use allotment_client::guard::Guard;
use allotment_security::Incoming;
use allotment_types::{Name, Resources};
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::clock;
use super::config::{Config, ConfigError, Isolator, address_v6};
use super::containerizer::LauncherError;
use super::containerizer::supervisor::handle::{Containerizer, Settings as ContainerSettings};
use super::containerizer::supervisor::provision::Provisioner;
use super::core::{
    Checkpoint, Core, Departure, ExecutorSettings, ExitPolicy, Input, LogBound, Settings, Shrunk,
};
use super::fetcher::Fetcher;
use super::outcomes::Outcomes;
pub(crate) use allocation::gpus as job_gpus;
pub use allocation::within_allocation;
pub use ephemeral::EphemeralDir;
use master::{home, leader, relay};
pub use platform::assumed_attributes;
pub use store::{StoreError, cgroup_name};

/// Facts that may wait for the loop; whoever brings more waits.
const INPUTS_WAITING: usize = 4096;
const QUERIES_WAITING: usize = 64;

/// Why an agent did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings contradict each other.
    #[error("the agent's configuration is invalid")]
    Config(#[source] ConfigError),
    /// The work folder cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The port cannot be served on.
    #[error("the agent cannot listen on {address}; choose a free port with --port, or 0 for any")]
    Listen {
        /// What was asked.
        address: SocketAddr,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Nothing can be started on this machine.
    #[error(transparent)]
    Launcher(#[from] LauncherError),
    /// Live tasks hold more than the settings offer.
    #[error(transparent)]
    Shrunk(#[from] Shrunk),
    /// Revocable tasks cannot be given a lower priority on this machine.
    #[error(
        "--oversubscribe requires the cgroups/cpu isolator, which is unavailable: {reason}; run \
         the agent as root with that isolator, or remove --oversubscribe"
    )]
    Oversubscription {
        /// Why the isolator is unavailable.
        reason: String,
    },
}

/// Why a running agent ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// It cannot go on.
    #[error("the agent exited: {0}")]
    Failed(String),
    /// An operator marked it as gone. This holds the master's explanation.
    #[error(
        "the agent left the cluster: {0}. It killed its tasks and forgot its id; start it again to \
         register as a new agent with the same persistent volumes"
    )]
    Removed(String),
    /// Its lifetime ended, it was idle, or it is ephemeral and was removed.
    #[error("the agent left the cluster: {0}")]
    Retired(String),
    /// It gave up on its masters.
    #[error("the agent killed its tasks and exited: {0}")]
    Orphaned(String),
}

impl From<&Departure> for RunError {
    fn from(departure: &Departure) -> Self {
        match departure {
            Departure::Expired => Self::Retired("its lifetime ended".to_owned()),
            Departure::Idle(time) => Self::Retired(format!("it was idle for {time:?}")),
            Departure::Orphaned(time) => Self::Orphaned(format!(
                "it had no master for {time:?}; check --master, and that this machine can reach it"
            )),
            Departure::Unauthenticated(message) => Self::Orphaned(message.clone()),
        }
    }
}

/// An agent that serves. Dropping it is as [`Running::leave`], at once.
#[derive(Debug)]
pub struct Running {
    url: String,
    tasks_outlive_agent: bool,
    isolators: Vec<(Isolator, Result<String, String>)>,
    limits: Vec<String>,
    provisioner: Provisioner,
    inputs: mpsc::Sender<Input>,
    driver: JoinHandle<Result<Option<RunError>, String>>,
    server: JoinHandle<()>,
    collector: JoinHandle<()>,
    disk_watch: JoinHandle<()>,
}

/// Starts an agent; returns once it serves. It registers with a master by itself, as soon as one
/// answers.
///
/// # Errors
/// [`StartError`] when the settings contradict each other, the port is taken, the work folder
/// cannot be used or a wanted isolation cannot be given.
pub fn start(config: Config) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(start_agent(config))
}

async fn start_agent(mut config: Config) -> Result<Running, StartError> {
    let started = clock::now();
    config.validate().map_err(StartError::Config)?;
    if nix::unistd::geteuid().is_root() {
        // Tasks of other users must read images, sandboxes and fetched files. The directories above
        // those have explicit modes.
        nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    }
    let folder = config.work_dir.clone();
    let opened = tokio::task::spawn_blocking(move || store::Store::open(&folder)).await;
    let store = opened.map_err(|died| StoreError::Folder {
        folder: config.work_dir.clone(),
        source: io::Error::other(died),
    })??;
    let work_dir = store.folder().to_owned();
    let unusable = |source| StoreError::Folder {
        folder: work_dir.clone(),
        source,
    };
    copy_marker::check(&work_dir)
        .map_err(|why| unusable(io::Error::new(io::ErrorKind::InvalidData, why)))?;
    let lifecycle = config.lifecycle;
    if lifecycle.is_ephemeral {
        (config.attributes).push_text(Config::EPHEMERAL_ATTRIBUTE, "true");
    } else {
        ephemeral::unmark(&work_dir).map_err(unusable)?;
    }
    if lifecycle.follows_batch_job {
        config.isolators.job_gpus = allocation::gpus().unwrap_or_default();
    }
    let submit_host = allocation::slurm_submit_host(lifecycle.follows_batch_job);
    if let Some(host) = submit_host.as_ref().filter(|host| !host.is_empty()) {
        (config.attributes).push_text(allotment_proto::pools::SUBMIT_HOST, host);
    }
    let end = allocation::end(&lifecycle, started).await;
    if let Some((at, _)) = &end {
        (config.attributes).push_text(Config::ENDS_AT_ATTRIBUTE, &at.utc());
    }
    let limits = allocation::limits(lifecycle.follows_batch_job);
    let mut found = checkpoint::read(&work_dir).map_err(unusable)?;
    match store.agent_id() {
        Ok(agent) => found.checkpoint.or_agent(agent),
        Err(damage) => found.damage.push(damage),
    }
    report(&found, &work_dir);
    let earlier = std::mem::take(&mut found.checkpoint);
    let listen_error = |source| StartError::Listen {
        address: config.listen,
        source,
    };
    let listener = listen(config.listen).await.map_err(listen_error)?;
    let address = listener.local_addr().map_err(listen_error)?;
    let (inputs, input_queue) = mpsc::channel(INPUTS_WAITING);
    let (queries, query_queue) = mpsc::channel(QUERIES_WAITING);
    let earlier_containers = if config.tasks_outlive_agent {
        earlier.containers()
    } else {
        Vec::new()
    };
    let mut held_networks = earlier.held_networks();
    held_networks.retain(|_| config.tasks_outlive_agent);
    let fetcher = Fetcher::new(
        config.fetcher.clone(),
        config.credentials.clone(),
        &work_dir,
    )
    .map_err(unusable)?;
    let ip = address::of_host(&advertised(&config, address), address.ip()).await;
    let provisioner = {
        let live = earlier_containers.iter();
        let live = live.map(|c| &c.container).chain(&held_networks);
        let live = live.map(|id| id.as_str().to_owned()).collect();
        let (folder, settings, web) =
            (work_dir.clone(), config.provisioning.clone(), fetcher.web());
        let unpacker = config.launcher.unpacker();
        let cluster = config.cluster_network(ip);
        let opened = tokio::task::spawn_blocking(move || {
            Provisioner::open(&folder, (&settings, unpacker, cluster), web, live)
        });
        let opened = opened
            .await
            .unwrap_or_else(|died| Err(io::Error::other(died)));
        opened.map_err(unusable)?
    };
    let container_settings = ContainerSettings {
        launcher: config.launcher.clone(),
        isolation: config.isolation.clone(),
        cgroup: cgroup_name(&work_dir),
        work_dir: work_dir.clone(),
        switch_user: config.switch_user,
        pids_max: config.pids_max,
        isolators: config.isolators.clone(),
        fetches_max: config.fetches_max,
        fetcher: fetcher.clone(),
        provisioner: provisioner.clone(),
        tasks_outlive_agent: config.tasks_outlive_agent,
    };
    provisioner.shared_networks().recover_held(&held_networks);
    provisioner.tidy().await;
    let mut events = inputs.clone();
    if submit_host.is_some() && !config.tasks_outlive_agent {
        events = allocation::cancellation::hold_exits(events).map_err(unusable)?;
    }
    let containerizer =
        Containerizer::start(container_settings, earlier_containers, events).await?;
    if config.oversubscription.is_some() {
        if let Err(error) = cpu_sampler::require_cpu_isolator(&containerizer.found) {
            containerizer.stop().await;
            return Err(error);
        }
        tokio::spawn(cpu_sampler::run(queries.clone(), inputs.clone()));
    }
    let total = total(&config, &work_dir, &limits, &earlier);
    if lifecycle.follows_batch_job {
        allocation::warn_of_excess(&limits, &total);
    }
    let mut settings = settings(&config, address, &containerizer, &work_dir, total);
    settings.ip = ip;
    settings.exit.ends_at = end.as_ref().map(|(at, _)| *at);
    let mut limits = limits.describe();
    limits.extend(
        end.map(|(at, why)| format!("this agent leaves at {}, because of {why}", at.utc())),
    );
    let flags = mesos::flags::of(&config, &settings, &containerizer.isolation);
    let endpoint = match settings.ip {
        Some(ip) => SocketAddr::new(ip, address.port()).to_string(),
        None => format!("{}:{}", settings.address.0, address.port()),
    };
    tracing::info!(
        url = %settings.url(),
        resources = %settings.resources,
        work_dir = %work_dir.display(),
        "the agent is listening"
    );
    let totals = [
        (Name::CPUS, settings.resources.cpus()),
        (Name::MEM, settings.resources.mem()),
    ];
    for (name, _) in totals.iter().filter(|(_, total)| total.is_zero()) {
        tracing::warn!(
            "this agent offers no {name}, so almost no task can run here; add it to its resources"
        );
    }
    let isolators = containerizer.found.clone();
    let (url, boot_id) = (settings.url(), settings.boot_id.clone());
    let has_exit_policy = settings.exit != ExitPolicy::default();
    let seed = uuid::Uuid::new_v4().as_u64_pair().0;
    let (mut core, recovery) = match Core::recover(settings, earlier, seed, clock::now()) {
        Ok(recovered) => recovered,
        Err(shrunk) => {
            containerizer.stop().await;
            return Err(shrunk.into());
        }
    };
    core.recover_addresses(|container| containerizer.own_address(container));
    let log = checkpoint::Log::begin(&work_dir, &found, &core.snapshot()).map_err(unusable)?;
    let (garbage, garbage_queue) = mpsc::unbounded_channel();
    let sandbox_removals = Outcomes::default();
    let collector = tokio::spawn(driver::collect(
        work_dir.clone(),
        garbage_queue,
        sandbox_removals.clone(),
    ));
    let disk_watch = tokio::spawn(watch_disk(
        work_dir.clone(),
        config.disk_watch_interval,
        inputs.clone(),
    ));
    let executors =
        executors::ExecutorService::new(inputs.clone(), config.authenticate_http_executors);
    tokio::spawn(sampler::run(queries.clone(), inputs.clone()));
    let files = files::Files {
        work_dir: work_dir.clone(),
        queries,
    };
    let nested =
        nested::NestedService::new(files.queries.clone(), inputs.clone(), work_dir.clone());
    let exec = exec::ExecService {
        sessions: containerizer.sessions(),
        files: files.clone(),
        nested: nested.clone(),
    };
    let images = images::ImageService {
        images: provisioner.images().clone(),
    };
    let process = mesos::Process {
        work_dir: work_dir.clone(),
        flags,
        endpoint,
        started,
        recovery_time: clock::now().since(started),
        recovery_errors: found.damage.len(),
        fetcher,
        sandbox_removals,
        root_removals: provisioner.root_removals(),
    };
    let instance = uuid::Uuid::new_v4().to_string();
    let mut routes = http::router(files, exec, executors.clone(), images, process, &instance);
    if has_exit_policy {
        let streams = streams::Streams::report_to(inputs.clone());
        routes = routes.layer(axum::middleware::from_fn_with_state(
            streams,
            streams::count,
        ));
    }
    let asked = Guard::new(config.credentials.clone());
    // A layer on `routes` itself would run after routing, too late to normalize the path.
    let router = axum::Router::new().fallback_service(routes);
    let router = router.layer(axum::middleware::from_fn_with_state(asked, guard::gate));
    let relay = relay::Relay::new(
        config.relay_mode(),
        (url.clone(), instance),
        router.clone(),
        config.credentials.clone(),
    );
    let incoming = Incoming::new(listener, config.credentials.clone());
    let server = tokio::spawn(async move {
        // Ends with the task; accept errors are retried inside.
        let _ = incoming.serve_with_sockets(router).await;
    });
    let host = host_sampler::Sampler {
        work_dir: work_dir.clone(),
        min_free_disk: config.min_free_disk,
        credentials: config.credentials.clone(),
        isolators: isolators.clone(),
    };
    let host = host.start().await;
    let fence = leader::Fence::new(home::Home::read(&work_dir), config.credentials);
    let driver = driver::Driver {
        core,
        containerizer,
        masters: config.masters,
        work_dir,
        boot_id,
        log,
        inputs: inputs.clone(),
        garbage,
        link: None,
        fence,
        relay,
        host,
        provisioner: provisioner.clone(),
        waiting: BTreeMap::new(),
        watchers: Vec::new(),
        held: held::Held::default(),
        nested,
        executors,
    };
    let (found, networks) = (inputs.clone(), provisioner.clone());
    let driver = tokio::spawn(async move {
        let looking = tokio::task::spawn_blocking(move || {
            for input in store.sandboxes() {
                if found.blocking_send(input).is_err() {
                    break;
                }
            }
            store
        });
        // What recovery changed is in the snapshot that the log begins with.
        let ended = driver.run(recovery.then, input_queue, query_queue).await;
        if let Ok(Some(_left)) = &ended {
            networks.leave().await;
        }
        // The lock on the work folder goes last.
        drop(looking.await);
        ended
    });
    Ok(Running {
        url,
        tasks_outlive_agent: config.tasks_outlive_agent,
        isolators,
        limits,
        provisioner,
        inputs,
        driver,
        server,
        collector,
        disk_watch,
    })
}

/// Takes the port, also from an agent that is just ending: after `kill -9` the kernel takes its time
/// to close the files of a large process.
async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    const LOOKS: u32 = 40;
    const PAUSE: Duration = Duration::from_millis(50);
    for _ in 0..LOOKS {
        match TcpListener::bind(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                tokio::time::sleep(PAUSE).await;
            }
            other => return other,
        }
    }
    TcpListener::bind(address).await
}

/// Says what of an earlier run is lost. Tasks among it come to a terminal update through the
/// master, which finds them missing in the registration.
fn report(found: &checkpoint::Found, work_dir: &Path) {
    for what in &found.damage {
        tracing::error!(%what, "part of this agent's checkpoint is lost");
    }
    let (held, n) = (found.checkpoint.held(), found.checkpoint.containers().len());
    if n > 0 {
        tracing::info!(work_dir = %work_dir.display(), tasks = n, %held, "recovering");
    }
}

/// The host in the agent's URL.
fn advertised(config: &Config, address: SocketAddr) -> String {
    match &config.advertise {
        Some(host) => address_v6(host).map_or_else(|| host.clone(), |ip| format!("[{ip}]")),
        None if address.ip().is_unspecified() => {
            config.hostname.clone().unwrap_or_else(detect::hostname)
        }
        None if address.is_ipv6() => format!("[{}]", address.ip()),
        None => address.ip().to_string(),
    }
}

fn settings(
    config: &Config,
    address: SocketAddr,
    containerizer: &Containerizer,
    work_dir: &Path,
    resources: Resources,
) -> Settings {
    let hostname = config.hostname.clone().unwrap_or_else(detect::hostname);
    let isolation = Isolator::summary(&containerizer.isolation.iter().copied().collect());
    let mut attributes = config.attributes.clone();
    attributes.push_text(Config::ISOLATION_ATTRIBUTE, &isolation);
    let uid = nix::unistd::geteuid();
    if config.credentials.are_there() && config.switch_user && !uid.is_root() {
        let name = allotment_security::accounts::current_user();
        attributes.push_text(
            allotment_proto::single_user::ATTRIBUTE,
            &format!("{name}/{uid}"),
        );
    }
    let environment = detect::environment();
    if !attributes.has(Config::PLATFORM_ATTRIBUTE) {
        let path = environment.iter().find(|(name, _)| name == "PATH");
        let runs_images = if nix::unistd::geteuid().is_root() {
            containerizer.isolation.contains(&Isolator::FilesystemLinux)
        } else {
            config.launcher.gives_images().is_ok()
        };
        let platform = platform::describe(path.map_or("", |(_, path)| path), runs_images);
        attributes.push_text(Config::PLATFORM_ATTRIBUTE, &platform);
    }
    Settings {
        hostname,
        address: (advertised(config, address), address.port()),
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
        log_bound: LogBound {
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

/// 244 bits that nobody can guess, from the kernel.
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

/// The declared resources and the detected rest.
fn total(
    config: &Config,
    work_dir: &Path,
    limits: &allocation::Limits,
    earlier: &Checkpoint,
) -> Resources {
    let detected = limits.apply(&detect::resources(work_dir));
    match earlier.resources() {
        Some(before) => config.resources.resumed(&detected, before, &earlier.held()),
        None => config.resources.completed(&detected),
    }
}

/// A part of a whole, checked before, in thousandths.
fn permille(part: f64) -> u32 {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "between 0 and 1000"
    )]
    let thousandths = (part * 1000.0).round() as u32;
    thousandths
}

/// Tells the core how full the disk is, now and then.
async fn watch_disk(work_dir: PathBuf, interval: Duration, inputs: mpsc::Sender<Input>) {
    loop {
        let folder = work_dir.clone();
        let used = tokio::task::spawn_blocking(move || detect::disk_used_permille(&folder)).await;
        if let Ok(Some(used_permille)) = used
            && inputs
                .send(Input::DiskUsage { used_permille })
                .await
                .is_err()
        {
            return;
        }
        tokio::time::sleep(interval).await;
    }
}

impl Running {
    /// Where it serves, `http://host:port`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The limits on its resources and its lifetime, with their origins, in one sentence each.
    pub fn limits(&self) -> &[String] {
        &self.limits
    }

    /// Every isolator that was wanted: what it enforces, or why this machine cannot give it.
    pub fn isolators(&self) -> &[(Isolator, Result<String, String>)] {
        &self.isolators
    }

    /// The essential isolators that tasks do without because this machine cannot give them, and
    /// why. Empty when all were given that were wanted.
    pub fn missing_isolators(&self) -> Vec<(Isolator, &str)> {
        let missing = self.isolators.iter().filter_map(|(isolator, said)| {
            let reason = said.as_ref().err()?;
            isolator
                .is_essential()
                .then_some((*isolator, reason.as_str()))
        });
        missing.collect()
    }

    /// Ends this agent for good: every task is killed and reported, the master is told that it
    /// leaves, and nothing is left but sandboxes and what is not acknowledged.
    pub async fn stop(mut self) {
        self.end(Input::Stop).await;
        self.provisioner.leave().await;
    }

    /// Ends this process and leaves the tasks to the next agent on the same work folder, which
    /// finds them again; where tasks do not outlive their agent, the same as [`Self::stop`].
    pub async fn leave(mut self) {
        if !self.tasks_outlive_agent {
            return self.stop().await;
        }
        self.end(Input::Leave).await;
    }

    async fn end(&mut self, how: Input) {
        let _ = self.inputs.send(how).await;
        // `wait` may have taken the result, which cannot be awaited twice.
        if !self.driver.is_finished() {
            let _ = (&mut self.driver).await;
        }
    }

    /// Returns only when the agent ends by itself, with the reason.
    pub async fn wait(&mut self) -> RunError {
        match (&mut self.driver).await {
            Ok(Ok(Some(left))) => left,
            Ok(Ok(None)) => RunError::Failed("it was stopped".to_owned()),
            Ok(Err(reason)) => RunError::Failed(reason),
            Err(error) => RunError::Failed(error.to_string()),
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.server.abort();
        self.collector.abort();
        self.disk_watch.abort();
        self.driver.abort();
    }
}
