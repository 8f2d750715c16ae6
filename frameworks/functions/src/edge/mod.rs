//! The framework as a [`Service`] of the SDK's runtime.
//!
//! - `api`: the routes under `/v1`. `lambda`: AWS's management API. `invoke`: its Invoke call.
//!   `web`: HTTP triggers and S3 notifications. `access`: what all of them check.
//! - `links`: the streams of workers and maps. `logs`: recent output. `scan`: listings.
//! - `origins`: the port of each HTTP API. `data_dir`, `code`: the data directory.

mod access;
mod api;
mod code;
mod data_dir;
mod invoke;
mod lambda;
mod links;
mod logs;
mod origins;
mod scan;
mod web;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Call;
use allotment_framework_sdk::runtime::replication::{ReplicatedDatabase, ReplicatedDirectory};
use allotment_framework_sdk::runtime::{
    self, Access, Context, Descriptor, Failure, Launch, Metric, Routes, Running, Service,
    StartError, Term,
};
use allotment_framework_sdk::security::Material;
use anyhow::{Context as _, anyhow};
use axum::response::Response;
use futures_util::future::BoxFuture;
use ring::hmac;

use self::code::CodeArchiveStore;
use self::links::OpenLinks;
use self::logs::FunctionLogs;
pub use self::logs::LogPage;
use crate::archive::ARCHIVE_LEN_MAX;
use crate::internal::core::{
    FunctionsCore, FunctionsEffect, FunctionsNotice, FunctionsSettings, WorkerPathSigner,
};
use crate::internal::definition::DEFINITION_LEN_MAX;
use crate::runtimes::Runtimes;

/// The default port.
pub const PORT: u16 = 7090;
/// The default ports of HTTP APIs.
pub const HTTP_PORTS: RangeInclusive<u16> = 7100..=7599;
/// How long a worker stays without work, by default.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How `allot` ships this framework.
pub const DESCRIPTOR: Descriptor = Descriptor {
    name: Functions::NAME,
    about: "Run the functions framework, which serves AWS Lambda's API and `allot map`\n\n\
            Example: `allot functions --master http://master1:5050 --runtime python3.9=python3.11`",
    port: PORT,
    is_port_fixed: false,
    unit: include_str!("../../allot-functions.service"),
    start: |launch| Box::pin(start(launch.into())),
};

/// The settings of the framework's process.
#[derive(Debug, Clone)]
pub struct FunctionsConfig {
    /// The settings of every framework.
    pub launch: Launch,
    /// The operator's runtimes.
    pub runtimes: Runtimes,
    /// How long a worker stays without work.
    pub idle_timeout: Duration,
    /// An empty data directory copies the state of the running framework.
    pub is_replica: bool,
    /// The ports of HTTP APIs. Without them, APIs are served only below `/http/`.
    pub http_ports: Option<RangeInclusive<u16>>,
}

impl From<Launch> for FunctionsConfig {
    fn from(launch: Launch) -> Self {
        Self {
            launch,
            runtimes: Runtimes::default(),
            idle_timeout: IDLE_TIMEOUT,
            is_replica: false,
            http_ports: Some(HTTP_PORTS),
        }
    }
}

/// Starts to serve.
///
/// # Errors
/// The settings are invalid, or the port is taken.
pub fn start(config: FunctionsConfig) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(async move {
        let launch = config.launch.clone();
        let subscription = allotment_framework_sdk::Config {
            masters: launch.masters,
            name: Functions::NAME.to_owned(),
            user: launch.user,
            roles: vec![launch.role],
            failover_timeout: Duration::from_secs(3600),
            suppressed: true,
            // Without it, nothing would run on a cluster whose agents all have GPUs.
            capabilities: [allotment_framework_sdk::Capability::Gpus].into(),
            ..Default::default()
        };
        // This precedes reading the cluster's id, because it discards a damaged one.
        let directory =
            ReplicatedDirectory::open(&launch.data_dir, data_dir::LAYOUT, config.is_replica)
                .map_err(|error| StartError::Framework(error.into()))?;
        let process = runtime::Config {
            role_if_new: launch.role_if_new,
            advertised_url: launch.advertised_url,
            credentials: launch.credentials,
            leader_lease: launch.leader_lease,
            alone: launch.is_local,
            cluster: data_dir::cluster(&launch.data_dir),
            // A call takes as long as its function, and the core limits its wait.
            response_timeout: None,
            ..runtime::Config::new(subscription, launch.listen)
        };
        let location = directory.clone();
        let service = Functions {
            config,
            directory,
            origin_updates: origins::OriginUpdates::new(),
        };
        runtime::serve(service, location, process).await
    })
}

#[derive(Debug)]
struct Functions {
    config: FunctionsConfig,
    directory: ReplicatedDirectory,
    origin_updates: origins::OriginUpdates,
}

impl Functions {
    /// The CA certificates that workers trust.
    fn authorities(&self) -> Option<String> {
        let roots = self.config.launch.credentials.material()?.roots;
        Some(
            Material {
                roots,
                ..Material::default()
            }
            .to_pem(),
        )
    }
}

/// The state shared by the request handlers of one term.
#[derive(Debug)]
struct FunctionsTermState {
    settings: FunctionsSettings,
    links: Arc<OpenLinks>,
    logs: Arc<FunctionLogs>,
    archives: Arc<CodeArchiveStore>,
    repeats: invoke::Repeats,
}

/// The resources that effects act on.
struct FunctionsEdge {
    links: Arc<OpenLinks>,
    logs: Arc<FunctionLogs>,
}

impl Drop for FunctionsEdge {
    /// The term has ended, so workers exit and the clients of maps look for the next leader.
    fn drop(&mut self) {
        self.links.close_all();
    }
}

type FunctionsLeader = runtime::Leader<Functions>;
type FunctionsProcess = runtime::Process<Functions>;

impl Service for Functions {
    type Framework = FunctionsCore;
    type Storage = ReplicatedDatabase;
    type Edge = FunctionsEdge;
    type State = FunctionsTermState;

    const NAME: &'static str = "functions";
    const WHY: Access = Access::PerObject;
    /// An archive in Base64, with its definition.
    const BODY_LEN_MAX: usize = ARCHIVE_LEN_MAX.div_ceil(3) * 4 + DEFINITION_LEN_MAX;
    const SIGV4: bool = true;
    const KEEPS_HEADER_CASE: bool = true;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        web::routes(lambda::routes(api::routes(routes)))
    }

    async fn run_in_background(process: Arc<FunctionsProcess>, router: axum::Router) {
        origins::run(process, router).await;
    }

    fn directory(&self) -> Option<&ReplicatedDirectory> {
        Some(&self.directory)
    }

    async fn lead(
        &self,
        term: Term<'_, Self>,
    ) -> anyhow::Result<(FunctionsSettings, FunctionsEdge, FunctionsTermState)> {
        let root = self.directory.root();
        data_dir::bind(root, term.process.store.cluster())
            .with_context(|| format!("cannot write to {}", root.display()))?;
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &ring::rand::SystemRandom::new());
        let settings = FunctionsSettings {
            url: term.process.url.clone(),
            authorities: self.authorities(),
            signer: WorkerPathSigner(key.map_err(|_| anyhow!("the system has no random numbers"))?),
            runtimes: self.config.runtimes.clone(),
            idle_timeout: self.config.idle_timeout,
        };
        let edge = FunctionsEdge {
            links: Arc::default(),
            logs: Arc::default(),
        };
        let state = FunctionsTermState {
            settings: settings.clone(),
            links: Arc::clone(&edge.links),
            logs: Arc::clone(&edge.logs),
            archives: Arc::new(CodeArchiveStore::new(&self.directory)),
            repeats: invoke::Repeats::default(),
        };
        Ok((settings, edge, state))
    }

    async fn perform(
        &self,
        edge: &mut FunctionsEdge,
        effect: FunctionsEffect,
        context: &mut Context<Self>,
    ) {
        match effect {
            FunctionsEffect::Call(call, extras) => {
                // Before offers are requested, and once a minute.
                if matches!(call, Call::Revive | Call::Reconcile(_)) {
                    context.notify(FunctionsNotice::Trusted(self.authorities()));
                }
                context.call_with(call, extras);
            }
            FunctionsEffect::Respond(id, response) => context.respond(id, response),
            FunctionsEffect::Send(peer, frame) => edge.links.send(&peer, frame),
            FunctionsEffect::Close(peer) => edge.links.close(&peer),
            FunctionsEffect::Forget(function) => edge.logs.forget(function),
            FunctionsEffect::Scan(scan) => {
                let user = self.config.launch.user.clone();
                context.spawn(async move {
                    let result = scan::list(&scan, &user).await;
                    Some(FunctionsNotice::Scanned { scan, result })
                });
            }
        }
    }

    fn metrics(&self, core: Option<&FunctionsCore>) -> Vec<Metric> {
        let stats = core.map(FunctionsCore::stats).unwrap_or_default();
        let counters = stats.counters;
        vec![
            Metric::gauge(
                "leader",
                "1 while this process is the leader",
                core.is_some(),
            ),
            Metric::gauge("functions", "Functions", stats.functions),
            Metric::gauge(
                "executors",
                "Python executors, which also count as functions",
                stats.executors,
            ),
            Metric::gauge(
                "apis_without_port",
                "HTTP APIs whose own port is not open",
                stats.apis_without_port,
            ),
            Metric::gauge(
                "workers",
                "Workers, including those that are starting",
                stats.workers,
            ),
            Metric::gauge(
                "waiting",
                "Calls, events and map items that wait for a worker",
                stats.waiting,
            ),
            Metric::gauge(
                "failed_events",
                "Events that have exhausted their retries",
                stats.failed_events,
            ),
            Metric::counter(
                "calls",
                "Calls, events and map items that have run",
                counters.calls,
            ),
            Metric::counter(
                "errors",
                "Calls, events and map items that have failed",
                counters.errors,
            ),
            Metric::counter(
                "throttles",
                "Calls and events that were rejected with 429",
                counters.throttles,
            ),
            Metric::counter("workers_launched", "Workers launched", counters.launches),
            Metric::counter(
                "workers_yielded",
                "Workers that were asked to make way for waiting work",
                counters.yields,
            ),
        ]
    }

    fn render(failure: Failure) -> Response {
        lambda::render(&failure)
    }
}

/// Locks a mutex whose data stays valid after a panic.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
