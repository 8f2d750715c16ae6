//! The framework as a [`Service`] of the SDK's runtime.
//!
//! - `api`: writes to the API server. `watch`: its objects.
//! - `listener`: the TLS port for the control plane, which serves `extender`, `logs`, `streams`
//!   and `metrics_api`.
//! - `relay`: leads each node's programs to the leader's listener. `api_servers`: checks all nodes.
//! - `login`: tokens for Allotment's users. `volumes`: claims, for `allot volume`.

mod api;
mod api_servers;
mod extender;
mod listener;
mod login;
mod logs;
mod metrics_api;
mod relay;
mod streams;
mod volumes;
mod watch;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::proto::allot::Ipv4Range;
use allotment_framework_sdk::runtime::{
    self, Access, Context, Failure, Input, InputOf, Launch, Leader, Metric, Replicated, Routes,
    Running, Service, StartError, Term,
};
use allotment_framework_sdk::security::{Caller, Right};
use allotment_framework_sdk::{AgentId, Capability, Cluster, Event, Sandboxes, Scheduler, Store};
use anyhow::Context as _;
use axum::routing::{get, post};
use axum::{Extension, Json};
use futures_util::future::BoxFuture;

use self::api_servers::MonitoredApiServer;
pub use self::login::KubernetesLogin;
use self::relay::LeaderRelay;
use crate::NAME;
use crate::core::PodSummary;
use crate::core::{
    AgentAddressError, KubernetesCore, KubernetesEffect, KubernetesNotice, KubernetesSettings,
};
use crate::plane::probe::ApiServerProbe;
use crate::plane::{self, FrameworkFile};

/// How long pods outlive the framework's process.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// The settings of the framework's process, which runs on each node of the control plane.
#[derive(Debug, Clone)]
pub struct KubernetesConfig {
    /// The settings of every framework.
    pub launch: Launch,
    /// The file with the keys and addresses that `allot kubernetes add` has chosen.
    pub file: PathBuf,
    /// The number of this node, if the control plane is replicated.
    pub member: Option<u32>,
}

/// Starts to serve.
///
/// # Errors
/// The settings are invalid, or a port is taken.
pub fn start(config: KubernetesConfig) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(async move {
        let service = Kubernetes::new(&config)
            .await
            .map_err(StartError::Framework)?;
        let launch = config.launch;
        // Pods then run as their teams' accounts, and a service account may always name itself.
        let account = launch.credentials.material().and_then(|it| it.identity());
        let subscription = allotment_framework_sdk::Config {
            masters: launch.masters,
            name: NAME.to_owned(),
            user: account.map_or(launch.user, |it| it.principal().to_owned()),
            roles: vec![launch.role_if_new.unwrap_or(launch.role)],
            failover_timeout: FAILOVER_TIMEOUT,
            capabilities: BTreeSet::from([Capability::Shared, Capability::Gpus]),
            suppressed: true,
            ..Default::default()
        };
        let process = runtime::Config {
            advertised_url: launch.advertised_url,
            credentials: launch.credentials,
            leader_lease: launch.leader_lease,
            // On a single node, its ports exclude a second process.
            alone: config.member.is_none(),
            ..runtime::Config::new(subscription, launch.listen)
        };
        runtime::serve(service, (), process).await
    })
}

struct Kubernetes {
    file: FrameworkFile,
    settings: KubernetesSettings,
    client: kube::Client,
    signer: Arc<login::LoginTokenSigner>,
    sandboxes: Sandboxes,
    relay: LeaderRelay,
    /// Empty unless the control plane is replicated.
    api_servers: Vec<MonitoredApiServer>,
}

impl Kubernetes {
    async fn new(config: &KubernetesConfig) -> anyhow::Result<Self> {
        let read = async {
            anyhow::Ok(serde_json::from_slice(
                &tokio::fs::read(&config.file).await?,
            )?)
        };
        let file: FrameworkFile = read.await.with_context(|| {
            format!(
                "cannot read {}; `allot kubernetes add` writes that file and starts this process",
                config.file.display()
            )
        })?;
        let (plane, range) = (&file.plane, file.plane.service_range);
        let (mut api_servers, mut agents) = (Vec::new(), vec![AgentId::parse(&plane.agent)?]);
        let relay = match config.member {
            None => LeaderRelay::bind((Ipv4Addr::LOCALHOST, plane.node_port()).into()).await?,
            Some(number) => {
                let own = plane.members.iter().find(|it| it.number == number);
                let own = own.with_context(|| {
                    format!("the control plane has no member {number}; run `allot kubernetes add`")
                })?;
                for node in &plane.members {
                    api_servers.push(MonitoredApiServer {
                        agent: AgentId::parse(&node.agent)?,
                        probe: ApiServerProbe::new(&plane.server_on(node), &file.authority).await?,
                        is_own: node == own,
                    });
                }
                agents = api_servers.iter().map(|it| it.agent.clone()).collect();
                let address = (config.launch.listen.ip(), plane.node_port());
                let mut relay = LeaderRelay::bind(address.into()).await?;
                relay.follow(Store::new(&config.launch.masters, NAME)?, own.host.clone());
                relay
            }
        };
        let login_secret = file.login_secret.as_ref().unwrap_or(&file.server_identity);
        let settings = KubernetesSettings {
            api_servers: (agents, plane.port),
            node_port: plane.node_port(),
            service_range: Ipv4Range {
                address: range.network().to_bits(),
                prefix_length: range.prefix_len().into(),
            },
            is_secured: config.launch.credentials.are_there(),
            metrics_authority: (file.has_front_proxy).then(|| file.internal_authority.clone()),
        };
        Ok(Self {
            client: plane::client(&file.kubeconfig).await?,
            signer: Arc::new(login::LoginTokenSigner::new(login_secret)),
            sandboxes: Sandboxes::new(&config.launch.masters)?,
            relay,
            api_servers,
            settings,
            file,
        })
    }
}

async fn list_pods(
    leader: Leader<Kubernetes>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Vec<PodSummary>>, Failure> {
    let pods = leader
        .handle
        .inspect(move |core| core.pod_summaries(&caller));
    Ok(Json(pods.await?))
}

impl Service for Kubernetes {
    type Framework = KubernetesCore;
    type Storage = Replicated;
    type Edge = Cluster;
    type State = ();

    const NAME: &'static str = NAME;
    const WHY: Access = Access::PerObject;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        routes
            .route("/v1/login", Access::PerObject, post(login::issue))
            .route("/v1/pods", Access::PerObject, get(list_pods))
            .route("/v1/volumes", Access::PerObject, get(volumes::list))
            .route(
                "/v1/volumes",
                Access::Cluster(Right::Administer),
                post(volumes::change),
            )
    }

    async fn lead(
        &self,
        term: Term<'_, Self>,
    ) -> anyhow::Result<(KubernetesSettings, Cluster, ())> {
        let site = listener::ControlPlaneHandlerState {
            handle: term.handle.clone(),
            sandboxes: self.sandboxes.clone(),
            signer: Arc::clone(&self.signer),
            client: self.client.clone(),
            readers: logs::OutputReaders::default(),
            samples: metrics_api::UsageSamples::default(),
        };
        term.tasks
            .spawn(listener::serve(&self.file, &self.relay, site).await?);
        for server in &self.api_servers {
            term.tasks
                .spawn(server.clone().monitor(term.handle.clone()));
        }
        watch::start(&self.client, &term.handle, term.tasks);
        Ok((self.settings.clone(), term.process.cluster.clone(), ()))
    }

    async fn perform(
        &self,
        cluster: &mut Cluster,
        effect: KubernetesEffect,
        context: &mut Context<Self>,
    ) {
        match effect {
            KubernetesEffect::Call(call, extras) => context.call_with(call, extras),
            KubernetesEffect::Respond(id, response) => context.respond(id, response),
            KubernetesEffect::Write(slot, write) => {
                let client = self.client.clone();
                context.spawn(async move {
                    Some(KubernetesNotice::Written(
                        slot,
                        api::send(&client, write).await,
                    ))
                });
            }
            KubernetesEffect::Resolve { agent, host } => {
                context.spawn(async move {
                    let address = resolve(&host).await;
                    Some(KubernetesNotice::Resolved { agent, address })
                });
            }
            KubernetesEffect::ListAgents => {
                let cluster = cluster.clone();
                context.spawn(async move {
                    let agents = cluster.agents().await.ok();
                    Some(KubernetesNotice::Agents(
                        agents.map(|all| all.into_iter().map(|it| it.id).collect()),
                    ))
                });
            }
        }
    }

    fn annotate(input: &InputOf<KubernetesCore>, scheduler: &Scheduler) -> Vec<KubernetesNotice> {
        let Input::Event(Event::Update(update)) = input else {
            return Vec::new();
        };
        let progress = scheduler.progress(update).map(Box::new);
        Vec::from_iter(
            progress.map(|progress| KubernetesNotice::Progress(update.task.clone(), progress)),
        )
    }

    fn metrics(&self, core: Option<&KubernetesCore>) -> Vec<Metric> {
        let (waiting, running) = core.map(KubernetesCore::counts).unwrap_or_default();
        let (isolated, unconfirmed) = core
            .map(KubernetesCore::firewall_counts)
            .unwrap_or_default();
        let mut metrics = vec![
            Metric::gauge("pods_waiting", "Pods that are not launched yet", waiting),
            Metric::gauge("pods_running", "Pods that have tasks", running),
            Metric::gauge(
                "pods_isolated",
                "Pods that a NetworkPolicy selects",
                isolated,
            ),
            Metric::gauge(
                "firewalls_unconfirmed",
                "Nodes that have not confirmed their latest firewall",
                unconfirmed,
            ),
        ];
        if let Some(core) = core.filter(|_| !self.api_servers.is_empty()) {
            metrics.extend([
                Metric::gauge(
                    "api_servers",
                    "Nodes of the control plane",
                    self.api_servers.len(),
                ),
                Metric::gauge(
                    "api_servers_ready",
                    "Nodes whose API server and etcd are ready",
                    core.n_ready_api_servers(),
                ),
            ]);
        }
        metrics
    }
}

async fn resolve(host: &str) -> Result<IpAddr, AgentAddressError> {
    let found = tokio::net::lookup_host((host, 0))
        .await
        .map_err(AgentAddressError::Lookup);
    let address = found.and_then(|mut all| {
        all.find(|it| it.is_ipv4())
            .ok_or(AgentAddressError::NoIpv4Address)
    });
    let address = address.inspect_err(|error| {
        tracing::warn!(
            host,
            error = error.to_string(),
            "cannot resolve an agent's host, so it has no node"
        )
    });
    address.map(|address| address.ip())
}
