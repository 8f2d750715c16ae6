//! The queue as a [`Service`] of the SDK's runtime: startup and the execution of effects.

use std::sync::{Arc, Mutex, PoisonError};

use allotment_framework_sdk::runtime::{
    self, Access, Context, Descriptor, Explanation, Failure, Leader, Metric, Process, Query,
    Routes, Running, Scope, Service, StartError, Term,
};
use allotment_framework_sdk::{self as sdk, Sandboxes, Task};
use allotment_security::accounts;
use anyhow::{Context as _, anyhow};
use futures_util::future::BoxFuture;

use super::chirp::Tokens;
use super::database::{Database, Directory};
use super::rights::{Asker, Rules};
use super::serve::Server;
use super::spool::Spool;
use super::transfer::{Agents, Transfers};
use super::{kept, routes};
use crate::config::{Config, FAILOVER_TIMEOUT};
use crate::core::sharing::Sharing;
use crate::core::{Answer, Core, Effect, Input, Settings, Transfer};
use crate::store::Store;

/// Describes this framework to the `allot` binary.
pub const DESCRIPTOR: Descriptor = Descriptor {
    name: Queue::NAME,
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
pub fn start(config: Config) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(async move {
        let valid = config.validate();
        valid.map_err(|error| StartError::Framework(error.into()))?;
        let name = Store::name(&config.data_dir).map_err(|error| {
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
            cluster: Store::cluster(&config.data_dir),
            // A commit needs no master, and that of a large submission can take long.
            response_timeout: None,
            ..runtime::Config::new(subscription, config.listen)
        };
        let directory = Directory {
            path: config.data_dir.clone(),
            history_max: config.history_max,
        };
        runtime::serve(Queue { config }, directory, process).await
    })
}

#[derive(Debug)]
pub(crate) struct Queue {
    config: Config,
}

/// The I/O state that effects act on during one leadership term.
pub(crate) struct Edge {
    server: Server,
    transfers: Transfers,
    /// The transfers of the current commit, which start together.
    orders: Vec<Transfer>,
}

impl Drop for Edge {
    /// Ends the streams of waiting callers, even while a request still holds the server.
    fn drop(&mut self) {
        *self.server.waiters() = Default::default();
    }
}

impl Service for Queue {
    type Framework = Core;
    type Storage = Database;
    type Edge = Edge;
    type State = Server;

    const NAME: &'static str = "batch";
    const TRACED: &'static str = "cluster";
    const WHY: Access = Access::PerObject;
    const METRICS: Scope = Scope::Leader;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        routes::declare(routes)
    }

    fn annotate(input: &runtime::InputOf<Core>, scheduler: &sdk::Scheduler) -> Vec<Input> {
        let runtime::Input::Event(sdk::Event::Update(update)) = input else {
            return Vec::new();
        };
        let step = scheduler.failed_step(update);
        Vec::from_iter(step.map(|step| Input::FailedStep(update.task.clone(), step)))
    }

    async fn lead(&self, term: Term<'_, Self>) -> anyhow::Result<(Settings, Edge, Server)> {
        let (config, process) = (&self.config, term.process);
        let unwritable = || format!("cannot write to {}", config.data_dir.display());
        let kept = kept::make_root(&config.data_dir).with_context(unwritable)?;
        let tokens = Tokens::open(&config.data_dir, &process.url, config.credentials.clone());
        // On a secured cluster, agents fetch input over TLS and verify this process's certificate.
        let spool_url = match config.credentials.are_there() {
            true => process.url.replacen("http://", "https://", 1),
            false => process.url.clone(),
        };
        let agents = Agents {
            sandboxes: Sandboxes::new(&config.masters)?,
            cluster: Arc::new(process.cluster.clone()),
            framework: Arc::new(Mutex::new(term.stored.framework.clone())),
        };
        let server = Server {
            handle: term.handle.clone(),
            reader: term.storage.reader.clone(),
            agents: agents.clone(),
            spool: Arc::new(Spool::new(spool_url)),
            tokens: Arc::new(tokens.with_context(unwritable)?),
            waiters: Arc::default(),
            default_memory_mib: config.default_memory_mib,
            kept: kept.clone(),
            graphs: Arc::default(),
            rules: Arc::new(Rules {
                role: process.role().to_string(),
                path: format!("/{}", config.name),
                user: accounts::current_user(),
                as_owners: (config.multi_user || config.as_owners && config.user == "root")
                    && nix::unistd::geteuid().is_root(),
            }),
        };
        let (background, credentials) = (server.clone(), config.credentials.clone());
        term.tasks.spawn(async move {
            tokio::select! {
                never = background.keep_tidy() => match never {},
                never = background.keep_measuring(&credentials) => match never {},
            }
        });
        let settings = Settings {
            kept,
            maps: config.user_maps.clone(),
            hostname: config.hostname.clone(),
            default_memory_mib: config.default_memory_mib,
            queue_max: config.queue_max,
            zone: jiff::tz::TimeZone::system(),
            // The runtime replaces these two when it loads the core.
            seed: 0,
            role: config.role.clone(),
            container_user: numbers_of(&config.user),
            limits: config.limits.clone(),
            unreachable_grace: config.unreachable_grace,
            sharing: Sharing {
                domain: config.file_system_domain.clone(),
                runs_as_queue: config.user == accounts::current_user(),
            },
        };
        let edge = Edge {
            server: server.clone(),
            transfers: Transfers::new(agents, term.handle),
            orders: Vec::new(),
        };
        Ok((settings, edge, server))
    }

    async fn perform(&self, edge: &mut Edge, effect: Effect, context: &mut Context<Self>) {
        let server = &edge.server;
        match effect {
            Effect::Call(mut call) => {
                server.agents.follow(context.core().framework());
                server
                    .spool
                    .grant(&mut call, |task| context.core().access_of(task));
                server.tokens.grant(&mut call);
                context.call(call);
            }
            Effect::CallWith(call, extras) => context.call_with(call, extras),
            Effect::Reply(ticket, answer) => {
                if let Answer::Submitted(clusters) = &answer {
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
            Effect::Transfer(order) => edge.orders.push(*order),
            Effect::Discard(folder) => {
                tokio::task::spawn_blocking(move || kept::discard(folder.as_ref()));
            }
            Effect::Ended(ended) => server.waiters().ended(ended),
            Effect::Dropped(cluster, procs) => server.waiters().dropped(cluster, procs),
            Effect::RunOver(task) => {
                server.spool.revoke(&task);
                edge.transfers.forget(&task);
                edge.orders.retain(|order| order.task != task);
            }
        }
    }

    fn flush(&self, edge: &mut Edge) {
        edge.server.waiters().flush();
        edge.transfers.start(std::mem::take(&mut edge.orders));
    }

    async fn explain(
        _: &Process<Self>,
        leader: &Leader<Self>,
        query: Query,
    ) -> Result<Vec<Explanation>, Failure> {
        let server = &leader.state;
        Asker::of(query.caller.clone(), &server.rules).may(sdk::security::Right::View)?;
        Ok(server.explain(query).await?)
    }

    fn metrics(&self, core: Option<&Core>) -> Vec<Metric> {
        let Some(core) = core else {
            return Vec::new();
        };
        let counts = core.counts();
        let held = core.len().saturating_sub(core.idle() + core.running());
        vec![
            Metric::gauge("jobs_idle", "Idle jobs waiting for an offer", core.idle()),
            Metric::gauge(
                "jobs_running",
                "Running jobs, including those being launched",
                core.running(),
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
                "jobs_removed",
                "Jobs removed since the process started",
                counts.removed,
            ),
            Metric::counter(
                "runs_lost",
                "Runs lost since the process started",
                counts.lost,
            ),
        ]
    }

    /// A task's id starts with its job's cluster.
    fn submission_of(task: &Task) -> Option<String> {
        Some(task.id.as_str().split_once('.')?.0.to_owned())
    }
}

impl Agents {
    /// Updates the framework id that is used to read sandboxes. It is called for each call to the
    /// master, since a call always follows a new id.
    fn follow(&self, framework: Option<&sdk::FrameworkId>) {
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
fn numbers_of(user: &str) -> Option<String> {
    match accounts::by_name(user).ok().flatten() {
        Some(known) => Some(format!("{}:{}", known.uid, known.gid)),
        None => user.parse().ok().map(|uid: u32| uid.to_string()),
    }
}
