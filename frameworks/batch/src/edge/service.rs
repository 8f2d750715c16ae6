//! The queue as a [`Service`] of the SDK's runtime: startup and the execution of effects.

use std::sync::{Arc, Mutex, PoisonError};

use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_framework_sdk::runtime::{
    self, Access, Context, Descriptor, Explanation, Failure, Leader, Metric, Process, Query,
    Routes, Running, Scope, Service, StartError, Term,
};
use allotment_framework_sdk::{self as sdk, Sandboxes, Task};
use allotment_security::accounts;
use anyhow::{Context as _, anyhow};
use futures_util::future::BoxFuture;

use super::chirp::ChirpTokens;
use super::database::{self, QueueDatabase, QueueDatabaseLocation};
use super::permissions::{QueueAccessRules, QueueCaller};
use super::projects::{ProjectCounters, ProjectService};
use super::serve::QueueServer;
use super::spool::InputFileServer;
use super::spool_space::SpoolSpace;
use super::transfer::{OutputTransfers, SandboxAccess};
use super::{routes, spool_dir, submit_machines};
use crate::config::{BatchConfig, FAILOVER_TIMEOUT};
use crate::internal::core::sharing::FileSharing;
use crate::internal::core::submit_machine::SubmitMachine;
use crate::internal::core::{
    OutputTransfer, QueueCore, QueueEffect, QueueInput, QueueReply, QueueSettings,
};
use crate::internal::store::QueueStore;
use crate::local_files::LocalFiles;

/// Describes this framework to the `allot` binary.
pub const DESCRIPTOR: Descriptor = Descriptor {
    name: BatchQueueService::NAME,
    about: "Run the batch framework, a durable job queue for HTCondor submit files\n\n\
            Example: `allot batch --master http://master1:5050 --limit matlab=4`",
    port: 9618,
    is_port_fixed: true,
    unit: include_str!("../../allot-batch.service"),
    start: |launch| Box::pin(start(launch.into())),
};

/// Starts a batch process. Of several with one data directory, one serves and the others stand by.
///
/// # Errors
/// The settings are invalid, the data directory cannot be used, or the port is taken.
pub fn start(config: BatchConfig) -> BoxFuture<'static, Result<Running, StartError>> {
    start_with_spool_limit(config, None)
}

/// Like [`start`], with the bytes that each team may keep in the spool. `None` is half of the room
/// that the smallest replica has for it.
///
/// # Errors
/// As [`start`].
pub fn start_with_spool_limit(
    config: BatchConfig,
    team_spool_limit: Option<u64>,
) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(async move {
        let valid = config.validate();
        valid.map_err(|error| StartError::Framework(error.into()))?;
        // An error shows below. Opening the directory would create it with a stricter mode.
        let _shown_below = std::fs::create_dir_all(&config.data_dir);
        // This comes first, because it discards damaged settings.
        let directory =
            ReplicatedDirectory::open(&config.data_dir, database::LAYOUT, config.is_replica)
                .map_err(|error| StartError::Framework(error.into()))?;
        database::repair_settings(&config.data_dir);
        let name = QueueStore::name(&config.data_dir).map_err(|error| {
            let directory = config.data_dir.display();
            StartError::Framework(anyhow!(
                "cannot use the data directory {directory}: {error}"
            ))
        })?;
        let subscription = sdk::Config {
            masters: config.masters.clone(),
            name: config.name.clone(),
            user: config.user.clone(),
            roles: vec![config.role.clone()],
            failover_timeout: FAILOVER_TIMEOUT,
            suppressed: true,
            // Jobs may request GPUs and allow revocable cores.
            capabilities: [sdk::Capability::Gpus, sdk::Capability::Revocable].into(),
            // One turn can acknowledge and launch thousands of tasks without waiting for channel
            // capacity.
            calls_max: 65_536,
            ..sdk::Config::default()
        };
        let process = runtime::Config {
            role_if_new: config.role_if_new.clone(),
            advertised_url: config.advertised_url.clone(),
            credentials: config.credentials.clone(),
            leader_lease: config.leader_lease,
            alone: config.alone,
            election_key: format!("leader/{name}"),
            cluster: QueueStore::cluster(&config.data_dir),
            // A commit needs no master, and that of a large submission can take long.
            response_timeout: None,
            ..runtime::Config::new(subscription, config.listen)
        };
        let location = QueueDatabaseLocation {
            directory: directory.clone(),
            history_max: config.history_max,
        };
        let service = BatchQueueService {
            project_counters: Arc::default(),
            config,
            team_spool_limit,
            directory,
        };
        runtime::serve(service, location, process).await
    })
}

#[derive(Debug)]
pub(crate) struct BatchQueueService {
    config: BatchConfig,
    project_counters: Arc<ProjectCounters>,
    team_spool_limit: Option<u64>,
    directory: ReplicatedDirectory,
}

impl BatchQueueService {
    /// This machine, unless the leader uses the same data directory.
    pub(super) fn follower_machine(&self) -> Option<SubmitMachine> {
        let (id, group) = (self.directory.replica_id(), self.directory.group()?);
        (group.leader != id && group.members.contains_key(&id))
            .then(|| LocalFiles::new(&self.config.hostname, &id).machine)
    }
}

/// The I/O state that effects act on during one leadership term.
pub(crate) struct QueueIo {
    server: QueueServer,
    transfers: OutputTransfers,
    /// The transfers of the current commit, which start together.
    pending_transfers: Vec<OutputTransfer>,
}

impl Drop for QueueIo {
    /// Ends the streams of waiting callers, even while a request still holds the server.
    fn drop(&mut self) {
        *self.server.waiters() = Default::default();
        self.server.links.close();
    }
}

impl Service for BatchQueueService {
    type Framework = QueueCore;
    type Storage = QueueDatabase;
    type Edge = QueueIo;
    type State = QueueServer;

    const NAME: &'static str = "batch";
    const TRACED: &'static str = "cluster";
    const WHY: Access = Access::PerObject;
    const METRICS: Scope = Scope::Leader;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        routes::declare(routes)
    }

    async fn run_in_background(process: Arc<Process<Self>>, _: axum::Router) {
        super::submit_files::replica::serve_leaders(&process).await;
    }

    fn directory(&self) -> Option<&ReplicatedDirectory> {
        Some(&self.directory)
    }

    fn annotate(
        input: &runtime::InputOf<QueueCore>,
        scheduler: &sdk::Scheduler,
    ) -> Vec<QueueInput> {
        let runtime::Input::Event(sdk::Event::Update(update)) = input else {
            return Vec::new();
        };
        let step = scheduler.failed_step(update);
        Vec::from_iter(step.map(|step| QueueInput::FailedStep(update.task.clone(), step)))
    }

    async fn lead(
        &self,
        term: Term<'_, Self>,
    ) -> anyhow::Result<(QueueSettings, QueueIo, QueueServer)> {
        let (config, process) = (&self.config, term.process);
        let unwritable = || format!("cannot write to {}", config.data_dir.display());
        let spool_dir = spool_dir::make_root(&config.data_dir).with_context(unwritable)?;
        let tokens = ChirpTokens::open(&config.data_dir, &process.url, config.credentials.clone());
        // On a secured cluster, agents fetch input over TLS and verify this process's certificate.
        let spool_url = match config.credentials.are_there() {
            true => process.url.replacen("http://", "https://", 1),
            false => process.url.clone(),
        };
        let agents = SandboxAccess {
            sandboxes: Sandboxes::new(&config.masters)?,
            cluster: Arc::new(process.cluster.clone()),
            framework: Arc::new(Mutex::new(term.stored.framework.clone())),
        };
        // A replica may have caught up before the key existed.
        let key = self.directory.root().join(super::chirp::KEY_FILE);
        if let Err(error) = self.directory.mirror(&key).await {
            tracing::warn!(%error, "cannot replicate the key of condor_chirp");
        }
        let replica = self.directory.replica_id();
        let local = Arc::new(LocalFiles::new(&config.hostname, &replica));
        submit_machines::mark_remote(term.stored, &local);
        let attached = Arc::clone(&local);
        term.storage.write(|store| store.attach(attached)).await?;
        let space = SpoolSpace::new(self.directory.clone(), &spool_dir, self.team_spool_limit);
        let server = QueueServer {
            local,
            space: Arc::new(space),
            links: Arc::default(),
            has_domain: config.file_system_domain.is_some(),
            handle: term.handle.clone(),
            reader: term.storage.reader.clone(),
            agents: agents.clone(),
            credentials: config.credentials.clone(),
            spool: Arc::new(InputFileServer::new(spool_url)),
            tokens: Arc::new(tokens.with_context(unwritable)?),
            projects: Arc::new(ProjectService::new(
                process.url.clone(),
                Arc::clone(&self.project_counters),
            )),
            waiters: Arc::default(),
            default_memory_mib: config.default_memory_mib,
            spool_dir: spool_dir.clone(),
            directory: self.directory.clone(),
            dag_statuses: Arc::default(),
            requeues: Arc::default(),
            undismissed: Arc::default(),
            rules: Arc::new(QueueAccessRules {
                role: process.role().to_string(),
                path: format!("/{}", config.name),
                user: accounts::current_user(),
                as_owners: (config.multi_user || config.as_owners && config.user == "root")
                    && nix::unistd::geteuid().is_root(),
            }),
        };
        server.load_dag_statuses().await;
        let background = server.clone();
        term.tasks.spawn(async move {
            tokio::select! {
                never = background.run_cleanup() => match never {},
                never = background.run_file_checks() => match never {},
                never = background.run_link_reports() => match never {},
                never = background.run_event_forwarding() => match never {},
                never = background.run_dismissal() => match never {},
                never = background.run_usage_polling() => match never {},
                never = background.run_mail() => match never {},
                never = background.run_project_collection() => match never {},
            }
        });
        let settings = QueueSettings {
            spool_dir,
            maps: config.user_maps.clone(),
            hostname: config.hostname.clone(),
            default_memory_mib: config.default_memory_mib,
            queue_max: config.queue_max,
            zone: jiff::tz::TimeZone::system(),
            // The runtime replaces these two when it loads the core.
            seed: 0,
            role: config.role.clone(),
            container_user: numeric_user(&config.user),
            limits: config.limits.clone(),
            unreachable_grace: config.unreachable_grace,
            order: config.order,
            sharing: FileSharing {
                domain: config.file_system_domain.clone(),
                runs_as_queue: config.user == accounts::current_user(),
            },
        };
        let edge = QueueIo {
            server: server.clone(),
            transfers: OutputTransfers::new(
                agents,
                term.handle,
                Arc::clone(&server.space),
                Arc::clone(&server.links),
            ),
            pending_transfers: Vec::new(),
        };
        Ok((settings, edge, server))
    }

    async fn perform(&self, edge: &mut QueueIo, effect: QueueEffect, context: &mut Context<Self>) {
        let server = &edge.server;
        match effect {
            QueueEffect::Call(mut call) => {
                server.complete_call(&mut call, context.core());
                context.call(call);
            }
            QueueEffect::CallWith(mut call, extras) => {
                server.complete_call(&mut call, context.core());
                context.call_with(call, extras);
            }
            QueueEffect::Reply(ticket, answer) => {
                if let QueueReply::Submitted(clusters) = &answer {
                    let received = context.received(ticket);
                    for submitted in clusters {
                        let subject = submitted.cluster.to_string();
                        context
                            .traces
                            .on_submitted(subject, received, runtime::now());
                    }
                }
                context.respond(ticket, answer);
            }
            QueueEffect::Transfer(transfer) => edge.pending_transfers.push(*transfer),
            QueueEffect::Discard(directory) => {
                let replicas = server.directory.clone();
                tokio::spawn(async move {
                    let (local, path) = (replicas.clone(), directory.clone());
                    let discard = move || spool_dir::discard(&local, path.as_ref());
                    let _ = tokio::task::spawn_blocking(discard).await;
                    // A replica that misses this deletes the files when it next catches up.
                    let _ = replicas.mirror(directory.as_ref()).await;
                });
            }
            QueueEffect::Ended(ended) => {
                server.report_if_out_of_memory(ended).await;
                server.waiters().ended(ended);
            }
            QueueEffect::Dropped(cluster, procs) => server.waiters().dropped(cluster, procs),
            QueueEffect::RunEnded(task) => {
                server.spool.revoke(&task);
                edge.transfers.abort(&task);
                edge.pending_transfers
                    .retain(|transfer| transfer.task != task);
            }
        }
    }

    fn flush(&self, edge: &mut QueueIo) {
        edge.server.waiters().flush();
        edge.transfers
            .start(std::mem::take(&mut edge.pending_transfers));
    }

    async fn explain(
        _: &Process<Self>,
        leader: &Leader<Self>,
        query: Query,
    ) -> Result<Vec<Explanation>, Failure> {
        let server = &leader.state;
        QueueCaller::new(query.caller.clone(), None, &server.rules)
            .check_permission(sdk::security::Right::View)?;
        Ok(server.explain(query).await?)
    }

    fn metrics(&self, core: Option<&QueueCore>) -> Vec<Metric> {
        let Some(core) = core else {
            return Vec::new();
        };
        let (counts, (mails_sent, mails_failed)) = (core.counts(), core.mail_counts());
        let held = core.len().saturating_sub(core.idle() + core.running());
        let mut metrics = vec![
            Metric::gauge("jobs_idle", "Idle jobs waiting for an offer", core.idle()),
            Metric::gauge(
                "jobs_running",
                "Running jobs, including those being launched",
                core.running(),
            ),
            Metric::gauge(
                "jobs_waiting_for_files",
                "Idle jobs whose files are on a machine that the leader does not see",
                core.n_parked(),
            ),
            Metric::gauge(
                "jobs_undelivered",
                "Jobs that have run and whose output waits for the machine with their files",
                core.undelivered().len(),
            ),
            Metric::gauge(
                "jobs_waiting_for_dependencies",
                "Idle jobs whose dependencies are not satisfied",
                core.n_waiting_for_dependencies(),
            ),
            Metric::gauge("schedules", "Schedules", core.n_schedules()),
            Metric::counter(
                "schedule_runs",
                "Runs that schedules have started",
                counts.scheduled_runs,
            ),
            Metric::counter(
                "schedule_runs_skipped",
                "Runs that schedules have skipped, for overlap, an outage or a full queue",
                counts.skipped_runs,
            ),
            Metric::gauge(
                "jobs_over_limit",
                "Idle jobs that exceed their user's limit or their role's longest run time",
                core.n_over_usage_limit(),
            ),
            Metric::gauge("jobs_held", "Held jobs waiting to be released", held),
            Metric::gauge(
                "connected",
                "1 while connected to a master",
                core.connected(),
            ),
            Metric::counter(
                "jobs_submitted",
                "Jobs submitted since the process started",
                counts.submitted,
            ),
            Metric::counter(
                "runs_launched",
                "Runs launched since the process started",
                counts.launched,
            ),
            Metric::counter(
                "runs_sent_ahead",
                "Launched runs that waited in the master for the slot of a short job",
                counts.sent_ahead,
            ),
            Metric::counter(
                "runs_returned",
                "Runs sent ahead that the master returned without starting them",
                counts.returned,
            ),
            Metric::counter(
                "jobs_completed",
                "Jobs completed since the process started",
                counts.completed,
            ),
            Metric::counter(
                "jobs_failed",
                "Jobs completed unsuccessfully since the process started",
                counts.failed,
            ),
            Metric::counter(
                "jobs_timed_out",
                "Jobs that reached their time limit since the process started",
                counts.timed_out,
            ),
            Metric::counter(
                "jobs_removed",
                "Jobs removed since the process started",
                counts.removed,
            ),
            Metric::counter(
                "mails_sent",
                "Mails of jobs that sendmail has accepted",
                mails_sent,
            ),
            Metric::counter(
                "mails_failed",
                "Mails of jobs that were dropped, because sendmail is missing, slow or failing",
                mails_failed,
            ),
            Metric::counter(
                "runs_lost",
                "Runs lost since the process started",
                counts.lost,
            ),
        ];
        metrics.extend(self.project_counters.metrics());
        metrics
    }

    /// A task's id starts with its job's cluster.
    fn submission_of(task: &Task) -> Option<String> {
        Some(task.id.as_str().split_once('.')?.0.to_owned())
    }
}

impl QueueServer {
    /// Adds the input URLs and tokens to the tasks that a call launches.
    fn complete_call(&self, call: &mut sdk::Call, core: &QueueCore) {
        self.agents.set_framework_id(core.framework());
        self.spool.publish_inputs(call, core);
        self.tokens.add_to_launch(call, &self.directory);
        self.grant_projects(call, core);
    }
}

impl SandboxAccess {
    /// Updates the framework id that is used to read sandboxes. It is called for each call to the
    /// master, since a call always follows a new id.
    fn set_framework_id(&self, framework: Option<&sdk::FrameworkId>) {
        let mut known = self
            .framework
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if known.as_ref() != framework {
            *known = framework.cloned();
        }
    }
}

/// The `uid:gid` of a local user, or the uid if `user` is a number. `None` if there is no such
/// user.
fn numeric_user(user: &str) -> Option<String> {
    match accounts::by_name(user).ok().flatten() {
        Some(known) => Some(format!("{}:{}", known.uid, known.gid)),
        None => user.parse().ok().map(|uid: u32| uid.to_string()),
    }
}
