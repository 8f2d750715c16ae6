//! Starts an agent: opens the work directory, recovers containers and the core, then serves.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allotment_client::guard::Guard;
use allotment_containerizer::internal::{DestroyedVolume, VolumeSnapshot, allow_nfs_exports};
use allotment_containerizer::supervisor::handle::{Containerizer, ContainerizerSettings};
use allotment_containerizer::supervisor::provision::Provisioner;
use allotment_containerizer::{Fetcher, OutcomeCounters, clock};
use allotment_images::internal::NFS_ATTRIBUTE;
use allotment_proto::allot::HostReport;
use allotment_security::Incoming;
use allotment_types::{ResourceName, Timestamp};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::master::{cluster_membership, leader, relay};
use super::query::AgentQuery;
use super::settings::{advertised_host, settings, total_resources};
use super::store::{self, WorkDirError, cgroup_name};
use super::{
    AgentStartError, RunningAgent, address, cancellation, checkpoint, container_events,
    copy_marker, cpu_sampler, detect, driver, ephemeral, exec, executors, files, gpus, guard,
    host_sampler, http, images, log_forwarding, mesos, nested, sampler, streams, sync_barrier,
};
use crate::allocation;
use crate::config::{AgentConfig, AgentOptions};
use crate::internal::core::{AgentCore, AgentCoreSettings, AgentInput, Checkpoint, ExitPolicy};

/// The capacity of the event loop's input queue. Senders block when it is full.
const INPUT_QUEUE_LEN: usize = 4096;
const QUERY_QUEUE_LEN: usize = 64;

/// The state that the steps of a start share.
struct AgentStartup {
    config: AgentConfig,
    options: AgentOptions,
    work_dir: PathBuf,
    address: SocketAddr,
    /// The host's IP address, if it is known.
    ip: Option<IpAddr>,
    batch_job: BatchJobContext,
    inputs: mpsc::Sender<AgentInput>,
    queries: mpsc::Sender<AgentQuery>,
}

/// The limits and the deadline that the enclosing cgroup or batch job imposes on the agent.
struct BatchJobContext {
    is_slurm_job: bool,
    /// When the agent must leave, and why.
    end: Option<(Timestamp, String)>,
    limits: allocation::AllocationLimits,
}

/// The running port, and the parts of it that the driver uses too.
struct AgentServer {
    task: JoinHandle<()>,
    relay: Arc<relay::AgentRelay>,
    nested: nested::NestedService,
    executors: executors::ExecutorService,
}

/// Locks the work directory, recovers the checkpoint and the containers, and starts the server and
/// the event loop.
pub(super) async fn start_agent(
    mut config: AgentConfig,
    options: AgentOptions,
) -> Result<RunningAgent, AgentStartError> {
    let started = clock::now();
    config.validate().map_err(AgentStartError::Config)?;
    config.resources.count_gpus(&config.isolators);
    let store = open_work_dir(&config).await?;
    let work_dir = store.directory().to_owned();
    let batch_job = BatchJobContext::detect(&mut config, started).await;
    let mut found = read_checkpoint(&store)?;
    let previous_checkpoint = std::mem::take(&mut found.checkpoint);
    let (listener, address) = bind(config.listen).await?;
    let (inputs, input_queue) = mpsc::channel(INPUT_QUEUE_LEN);
    let (queries, query_queue) = mpsc::channel(QUERY_QUEUE_LEN);
    let fetcher = Fetcher::new(
        config.fetcher.clone(),
        config.credentials.clone(),
        &work_dir,
    )
    .map_err(unusable(&work_dir))?;
    let ip = address::host_address(&advertised_host(&config, address), address.ip()).await;
    let startup = AgentStartup {
        config,
        options,
        work_dir,
        address,
        ip,
        batch_job,
        inputs,
        queries,
    };

    let (containerizer, provisioner) = startup
        .start_containerizer(&previous_checkpoint, &fetcher)
        .await?;
    let settings = startup.core_settings(&containerizer, &previous_checkpoint);
    let flags = mesos::flags::mesos_flags(&startup.config, &settings, &containerizer.isolation);
    let seed = uuid::Uuid::new_v4().as_u64_pair().0;
    let (mut core, mut recovery) =
        match AgentCore::recover(settings.clone(), previous_checkpoint, seed, clock::now()) {
            Ok(recovered) => recovered,
            Err(shrunk) => {
                containerizer.stop().await;
                return Err(shrunk.into());
            }
        };
    core.recover_addresses(|container| containerizer.own_address(container));
    let withdrawn = gpus::load(&startup.work_dir);
    (recovery.then).extend(core.recover_withdrawn_gpus(clock::now(), withdrawn).then);
    let log = checkpoint::CheckpointLog::create(&startup.work_dir, &found, &core.snapshot())
        .map_err(unusable(&startup.work_dir))?;

    let (garbage, garbage_queue) = mpsc::unbounded_channel();
    let sandbox_removals = OutcomeCounters::default();
    let collector = tokio::spawn(driver::collect_sandboxes(
        startup.work_dir.clone(),
        garbage_queue,
        sandbox_removals.clone(),
    ));
    let log_counters = log_forwarding::ForwardingCounters::default();
    let log_forwarder = startup.config.log_destination.clone().map(|destination| {
        log_forwarding::LogForwarder::start(
            (destination, fetcher.web()),
            (startup.work_dir.clone(), settings.hostname.clone()),
            startup.queries.clone(),
            log_counters.clone(),
        )
    });
    for snapshot in VolumeSnapshot::recover(&startup.work_dir) {
        tokio::task::spawn_blocking(move || allotment_images::remove::remove_all(&snapshot));
    }
    let process = mesos::AgentProcessInfo {
        work_dir: startup.work_dir.clone(),
        flags,
        endpoint: endpoint(&settings),
        started,
        recovery_time: clock::now().since(started),
        recovery_errors: found.damage.len(),
        fetcher,
        sandbox_removals,
        log_counters,
        root_removals: provisioner.root_removals(),
    };
    let server = startup.serve(listener, &settings, &containerizer, &provisioner, process);
    let (host, disk_watch) = startup.start_samplers(&containerizer).await;

    let AgentStartup {
        config,
        work_dir,
        batch_job,
        inputs,
        ..
    } = startup;
    let isolators = containerizer.probes.clone();
    let driver = driver::AgentEventLoop {
        core,
        containerizer,
        masters: config.masters,
        fence: leader::LeaderFence::new(
            cluster_membership::ClusterMembership::read(&work_dir),
            config.credentials,
        ),
        work_dir,
        boot_id: settings.boot_id.clone(),
        log,
        inputs: inputs.clone(),
        garbage,
        link: None,
        relay: server.relay,
        host,
        provisioner: provisioner.clone(),
        log_forwarder,
        waiting: BTreeMap::new(),
        watchers: Vec::new(),
        sync_barrier: sync_barrier::SyncBarrier::default(),
        is_checkpoint_behind: false,
        nested: server.nested,
        executors: server.executors,
    };
    let (found, networks) = (inputs.clone(), provisioner.clone());
    let driver = tokio::spawn(async move {
        let sandbox_scan = report_sandboxes(store, found);
        // The changes made by recovery are in the snapshot at the start of the log.
        let ended = driver.run(recovery.then, input_queue, query_queue).await;
        if let Ok(Some(_left)) = &ended {
            networks.shut_down().await;
        }
        // The lock on the work directory is released last.
        drop(sandbox_scan.await);
        ended
    });
    Ok(RunningAgent {
        url: settings.url(),
        tasks_outlive_agent: config.tasks_outlive_agent,
        isolators,
        limits: batch_job.describe(),
        provisioner,
        inputs,
        driver,
        server: server.task,
        collector,
        disk_watch,
    })
}

impl BatchJobContext {
    /// Detects the context and adds its GPUs and attributes to `config`.
    async fn detect(config: &mut AgentConfig, started: Timestamp) -> Self {
        let lifecycle = config.lifecycle;
        if lifecycle.is_ephemeral {
            (config.attributes).push_text(AgentConfig::EPHEMERAL_ATTRIBUTE, "true");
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
            (config.attributes).push_text(AgentConfig::ENDS_AT_ATTRIBUTE, &at.utc());
        }
        Self {
            is_slurm_job: submit_host.is_some(),
            end,
            limits: allocation::limits(lifecycle.follows_batch_job),
        }
    }

    /// One sentence for each limit.
    fn describe(&self) -> Vec<String> {
        let mut limits = self.limits.describe();
        limits.extend(
            self.end.iter().map(|(at, reason)| {
                format!("this agent leaves at {}, because of {reason}", at.utc())
            }),
        );
        limits
    }
}

impl AgentStartup {
    /// Opens the image store and the networks, and recovers the containers in
    /// `previous_checkpoint`.
    async fn start_containerizer(
        &self,
        previous_checkpoint: &Checkpoint,
        fetcher: &Fetcher,
    ) -> Result<(Containerizer, Provisioner), AgentStartError> {
        let Self {
            config,
            work_dir,
            inputs,
            queries,
            ..
        } = self;
        let earlier_containers = if config.tasks_outlive_agent {
            previous_checkpoint.containers()
        } else {
            Vec::new()
        };
        let mut held_networks = previous_checkpoint.held_networks();
        held_networks.retain(|_| config.tasks_outlive_agent);
        let provisioner = {
            let live = earlier_containers.iter();
            let live = live.map(|c| &c.container).chain(&held_networks);
            let live = live.map(|id| id.as_str().to_owned()).collect();
            let (directory, settings, web) =
                (work_dir.clone(), config.provisioning.clone(), fetcher.web());
            let unpacker = config.launcher.unpacker();
            let cluster = config.cluster_network(self.ip);
            let ingress = config.ingress(&directory);
            let opened = tokio::task::spawn_blocking(move || {
                Provisioner::open(
                    &directory,
                    (&settings, unpacker),
                    (cluster, ingress),
                    web,
                    live,
                )
            });
            let opened = opened
                .await
                .unwrap_or_else(|join_error| Err(io::Error::other(join_error)));
            opened.map_err(unusable(work_dir))?
        };
        let mut attributes = config.attributes.to_wire().into_iter();
        if let Some(exports) = attributes
            .find(|it| it.name == NFS_ATTRIBUTE)
            .and_then(|it| it.text)
        {
            allow_nfs_exports(&provisioner, exports.value);
        }
        if self.options.allows_user_namespaces {
            warn_if_user_namespaces_are_restricted();
        }
        let container_settings = ContainerizerSettings {
            launcher: config.launcher.clone(),
            isolation: config.isolation.clone(),
            cgroup: cgroup_name(work_dir),
            work_dir: work_dir.clone(),
            switch_user: config.switch_user,
            pids_max: config.pids_max,
            isolators: config.isolators.clone(),
            allows_user_namespaces: self.options.allows_user_namespaces,
            fetches_max: config.fetches_max,
            fetcher: fetcher.clone(),
            provisioner: provisioner.clone(),
            tasks_outlive_agent: config.tasks_outlive_agent,
        };
        provisioner.shared_networks().recover_held(&held_networks);
        provisioner.clean_up_earlier_run().await;
        let mut events = inputs.clone();
        if self.batch_job.is_slurm_job && !config.tasks_outlive_agent {
            events = cancellation::hold_exits(events).map_err(unusable(work_dir))?;
        }
        let containerizer = Containerizer::start(
            container_settings,
            earlier_containers,
            container_events::sender(events),
        )
        .await?;
        if config.oversubscription.is_some() {
            if let Err(error) = cpu_sampler::require_cpu_isolator(&containerizer.probes) {
                containerizer.stop().await;
                return Err(error);
            }
            tokio::spawn(cpu_sampler::run(queries.clone(), inputs.clone()));
        }
        Ok((containerizer, provisioner))
    }

    /// Derives the core's settings and logs what the agent offers.
    fn core_settings(
        &self,
        containerizer: &Containerizer,
        previous_checkpoint: &Checkpoint,
    ) -> AgentCoreSettings {
        let Self {
            config,
            work_dir,
            batch_job,
            ..
        } = self;
        let total = total_resources(config, work_dir, &batch_job.limits, previous_checkpoint);
        if config.lifecycle.follows_batch_job {
            allocation::warn_of_excess(&batch_job.limits, &total);
        }
        let mut settings = settings(config, self.address, containerizer, work_dir, total);
        settings.ip = self.ip;
        settings.exit.ends_at = batch_job.end.as_ref().map(|(at, _)| *at);
        tracing::info!(
            url = %settings.url(),
            resources = %settings.resources,
            work_dir = %work_dir.display(),
            "the agent is listening"
        );
        let totals = [
            (ResourceName::CPUS, settings.resources.cpus()),
            (ResourceName::MEM, settings.resources.mem()),
        ];
        for (name, _) in totals.iter().filter(|(_, total)| total.is_zero()) {
            tracing::warn!(
                "this agent offers no {name}, so almost no task can run here; add it to its resources"
            );
        }
        settings
    }

    /// Serves the agent's APIs on `listener` and prepares the relay through the master.
    fn serve(
        &self,
        listener: TcpListener,
        settings: &AgentCoreSettings,
        containerizer: &Containerizer,
        provisioner: &Provisioner,
        process: mesos::AgentProcessInfo,
    ) -> AgentServer {
        let Self {
            config,
            work_dir,
            inputs,
            queries,
            ..
        } = self;
        let executors =
            executors::ExecutorService::new(inputs.clone(), config.authenticate_http_executors);
        let files = files::SandboxService {
            work_dir: work_dir.clone(),
            queries: queries.clone(),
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
        let instance = uuid::Uuid::new_v4().to_string();
        let volumes =
            super::volumes::VolumeService::new(&files.work_dir, config, files.queries.clone());
        let mut routes = http::router(
            files,
            exec,
            executors.clone(),
            (images, volumes),
            process,
            &instance,
            config.credentials.clone(),
        );
        if settings.exit != ExitPolicy::default() {
            let streams = streams::OpenStreamCounter::report_to(inputs.clone());
            routes = routes.layer(axum::middleware::from_fn_with_state(
                streams,
                streams::count,
            ));
        }
        let guard = Guard::new(config.credentials.clone());
        // A layer on `routes` itself would run after routing, too late to normalize the path.
        let router = axum::Router::new().fallback_service(routes);
        let router = router.layer(axum::middleware::from_fn_with_state(
            guard,
            guard::authorize_request,
        ));
        let relay = relay::AgentRelay::new(
            config.relay_mode(),
            (settings.url(), instance),
            router.clone(),
            config.credentials.clone(),
        );
        let incoming = Incoming::new(listener, config.credentials.clone());
        let task = tokio::spawn(async move {
            // Ends with the task; accept errors are retried inside.
            let _ = incoming.serve_with_sockets(router).await;
        });
        AgentServer {
            task,
            relay,
            nested,
            executors,
        }
    }

    /// Starts the periodic measurements. Returns the host's samples and the task that watches the disk.
    async fn start_samplers(
        &self,
        containerizer: &Containerizer,
    ) -> (watch::Receiver<HostReport>, JoinHandle<()>) {
        let Self {
            config,
            work_dir,
            inputs,
            queries,
            ..
        } = self;
        let disk_watch = tokio::spawn(watch_disk(
            work_dir.clone(),
            (config.disk_watch_interval, config.gc_delay),
            inputs.clone(),
        ));
        tokio::spawn(sampler::run(queries.clone(), inputs.clone()));
        tokio::spawn(gpus::run_checks(
            self.options.gpu_check.clone(),
            queries.clone(),
        ));
        let host = host_sampler::HostSampler {
            work_dir: work_dir.clone(),
            min_free_disk: config.min_free_disk,
            credentials: config.credentials.clone(),
            isolators: containerizer.probes.clone(),
        };
        (host.start().await, disk_watch)
    }
}

fn unusable(work_dir: &Path) -> impl Fn(io::Error) -> WorkDirError {
    |source| WorkDirError::Directory {
        directory: work_dir.to_owned(),
        source,
    }
}

/// Locks the work directory and checks that it is not a copy of another agent's.
async fn open_work_dir(config: &AgentConfig) -> Result<store::AgentWorkDir, WorkDirError> {
    if nix::unistd::geteuid().is_root() {
        // Tasks of other users must read images, sandboxes and fetched files. The directories above
        // those have explicit modes.
        nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    }
    let directory = config.work_dir.clone();
    let opened = tokio::task::spawn_blocking(move || store::AgentWorkDir::open(&directory)).await;
    let store = opened
        .map_err(io::Error::other)
        .map_err(unusable(&config.work_dir))??;
    let work_dir = store.directory();
    copy_marker::check(work_dir)
        .map_err(|reason| unusable(work_dir)(io::Error::new(io::ErrorKind::InvalidData, reason)))?;
    if !config.lifecycle.is_ephemeral {
        ephemeral::unmark(work_dir).map_err(unusable(work_dir))?;
    }
    Ok(store)
}

fn read_checkpoint(
    store: &store::AgentWorkDir,
) -> Result<checkpoint::RecoveredCheckpoint, WorkDirError> {
    let work_dir = store.directory();
    let mut recovered = checkpoint::read(work_dir).map_err(unusable(work_dir))?;
    match store.agent_id() {
        Ok(agent) => recovered.checkpoint.or_agent(agent),
        Err(damage) => {
            recovered.damage.push(damage.to_string());
            if let Some(agent) = recovered.checkpoint.agent() {
                // No reader uses the boot id in that file.
                let _reported_again = store::write_agent_id(work_dir, agent, "");
            }
        }
    }
    log_recovery(&recovered, work_dir);
    Ok(recovered)
}

/// Sends the sandboxes on disk to the core in the background. The result holds the store's lock.
fn report_sandboxes(
    store: store::AgentWorkDir,
    inputs: mpsc::Sender<AgentInput>,
) -> JoinHandle<store::AgentWorkDir> {
    tokio::task::spawn_blocking(move || {
        for input in store.sandboxes() {
            if inputs.blocking_send(input).is_err() {
                break;
            }
        }
        store
    })
}

/// A task learns only that the operation is not permitted, exactly as it would without the flag.
fn warn_if_user_namespaces_are_restricted() {
    if let Some(setting) = detect::user_namespace_restriction(Path::new("/proc/sys")) {
        tracing::warn!(
            "--allow-user-namespaces is set, but the kernel setting {setting} restricts user \
             namespaces: change it with sysctl if tasks need them"
        );
    }
}

/// The agent's `host:port` in the Mesos APIs.
fn endpoint(settings: &AgentCoreSettings) -> String {
    let (host, port) = &settings.address;
    match settings.ip {
        Some(ip) => SocketAddr::new(ip, *port).to_string(),
        None => format!("{host}:{port}"),
    }
}

/// Returns the listener and its address, which differs from `address` for port 0.
async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), AgentStartError> {
    let listen_error = |source| AgentStartError::Listen { address, source };
    let listener = listen(address).await.map_err(listen_error)?;
    let bound = listener.local_addr().map_err(listen_error)?;
    Ok((listener, bound))
}

/// Binds the port, retrying while a previous agent exits: after `kill -9` the kernel is slow to
/// close the files of a large process.
async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    const ATTEMPTS_MAX: u32 = 40;
    const PAUSE: Duration = Duration::from_millis(50);
    for _ in 0..ATTEMPTS_MAX {
        match TcpListener::bind(address).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                tokio::time::sleep(PAUSE).await;
            }
            other => return other,
        }
    }
    TcpListener::bind(address).await
}

/// Logs the parts of the previous checkpoint that are lost. The master sends terminal updates for
/// any lost tasks, because they are missing from the registration.
fn log_recovery(recovered: &checkpoint::RecoveredCheckpoint, work_dir: &Path) {
    for damage in &recovered.damage {
        tracing::error!(what = %damage, "part of this agent's checkpoint is lost");
    }
    let (held, n) = (
        recovered.checkpoint.held(),
        recovered.checkpoint.containers().len(),
    );
    if n > 0 {
        tracing::info!(work_dir = %work_dir.display(), tasks = n, %held, "recovering");
    }
}

/// Reports disk usage to the core periodically, after it has deleted expired volumes.
async fn watch_disk(
    work_dir: PathBuf,
    (interval, gc_delay): (Duration, Duration),
    inputs: mpsc::Sender<AgentInput>,
) {
    loop {
        let directory = work_dir.clone();
        let used = tokio::task::spawn_blocking(move || {
            DestroyedVolume::collect(&directory, gc_delay, detect::disk_used_permille);
            detect::disk_used_permille(&directory)
        })
        .await;
        if let Ok(Some(used_permille)) = used
            && inputs
                .send(AgentInput::DiskUsage { used_permille })
                .await
                .is_err()
        {
            return;
        }
        tokio::time::sleep(interval).await;
    }
}
