//! The controller as a [`Service`] of the SDK's runtime.
//!
//! - `http`: the routes. `command`: running providers.

mod command;
mod http;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Cluster;
use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_framework_sdk::runtime::{
    self, Access, Context, Descriptor, Launch, Metric, Replicated, Routes, Running, Service,
    StartError, Term,
};
use anyhow::Context as _;
use futures_util::future::BoxFuture;

use self::command::ProviderRunner;
use crate::core::{
    AgentFlagsError, PoolsCore, PoolsEffect, PoolsNotice, PoolsSettings, ProviderCallError,
    ProvisioningCallError,
};

/// The default port.
pub const PORT: u16 = 7080;

/// How `allot` ships this framework.
pub const DESCRIPTOR: Descriptor = Descriptor {
    name: PoolsService::NAME,
    about: "Run the autoscaling controller, which starts and stops the agents of pools\n\n\
            Example: `allot pools --master http://master1:5050 --providers /etc/allot/providers`",
    port: PORT,
    is_port_fixed: false,
    unit: include_str!("../../allot-pools.service"),
    start: |launch| Box::pin(start(launch.into())),
};

/// The settings of the controller's process, which must be `allot`.
#[derive(Debug, Clone)]
pub struct PoolsConfig {
    /// The settings of every framework.
    pub launch: Launch,
    /// The directory with the operator's provider commands.
    pub providers: Option<PathBuf>,
    /// An empty data directory copies the providers' files of the running controller.
    pub is_replica: bool,
    /// The settings of the core.
    pub settings: PoolsSettings,
    /// Checks the arguments that a new pool's agents would get.
    pub check_agent_flags: fn(&[String]) -> Result<(), AgentFlagsError>,
}

impl From<Launch> for PoolsConfig {
    fn from(launch: Launch) -> Self {
        Self {
            launch,
            providers: None,
            is_replica: false,
            settings: PoolsSettings::default(),
            check_agent_flags: |_| Ok(()),
        }
    }
}

/// Starts to serve. Until a master is reached, requests are answered with 503.
///
/// # Errors
/// The settings are invalid, or the port is taken.
pub fn start(config: PoolsConfig) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(async move {
        let providers = Arc::new(providers(&config).map_err(StartError::Framework)?);
        let launch = config.launch.clone();
        // It runs no tasks, and a service account may always name itself as the user.
        let account = launch.credentials.material().and_then(|it| it.identity());
        let subscription = allotment_framework_sdk::Config {
            masters: launch.masters,
            name: PoolsService::NAME.to_owned(),
            user: account.map_or(launch.user, |it| it.principal().to_owned()),
            roles: vec![launch.role],
            failover_timeout: Duration::from_secs(3600),
            suppressed: true,
            ..Default::default()
        };
        let process = runtime::Config {
            role_if_new: launch.role_if_new,
            advertised_url: launch.advertised_url,
            credentials: launch.credentials,
            leader_lease: launch.leader_lease,
            alone: launch.is_local,
            ..runtime::Config::new(subscription, launch.listen)
        };
        runtime::serve(PoolsService { config, providers }, (), process).await
    })
}

fn providers(config: &PoolsConfig) -> anyhow::Result<ProviderRunner> {
    let installed = config.providers.as_ref().map(|directory| {
        let found = std::fs::read_dir(directory).and_then(|_| directory.canonicalize());
        found.with_context(|| format!("cannot read the providers in {}", directory.display()))
    });
    Ok(ProviderRunner {
        allot: std::env::current_exe().context("cannot find this program's path")?,
        installed: installed.transpose()?,
        data_dir: ReplicatedDirectory::open(
            &config.launch.data_dir,
            command::LAYOUT,
            config.is_replica,
        )?,
    })
}

#[derive(Debug)]
struct PoolsService {
    config: PoolsConfig,
    providers: Arc<ProviderRunner>,
}

impl Service for PoolsService {
    type Framework = PoolsCore;
    type Storage = Replicated;
    type Edge = Cluster;
    type State = ();

    const NAME: &'static str = "pools";
    const WHY: Access = Access::PerObject;
    const BODY_LEN_MAX: usize = crate::core::SPEC_LEN_MAX;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        http::routes(routes)
    }

    fn directory(&self) -> Option<&ReplicatedDirectory> {
        Some(&self.providers.data_dir)
    }

    async fn lead(&self, term: Term<'_, Self>) -> anyhow::Result<(PoolsSettings, Cluster, ())> {
        Ok((
            self.config.settings.clone(),
            term.process.cluster.clone(),
            (),
        ))
    }

    async fn perform(
        &self,
        cluster: &mut Cluster,
        effect: PoolsEffect,
        context: &mut Context<Self>,
    ) {
        match effect {
            PoolsEffect::Respond(id, outcome) => context.respond(id, outcome),
            call => context.spawn(perform(cluster.clone(), Arc::clone(&self.providers), call)),
        }
    }

    fn metrics(&self, core: Option<&PoolsCore>) -> Vec<Metric> {
        let stats = core.map(PoolsCore::stats).unwrap_or_default();
        vec![
            Metric::gauge(
                "leader",
                "1 while this process is the leader",
                core.is_some(),
            ),
            Metric::gauge("pools", "Pools", stats.pools),
            Metric::gauge(
                "failing",
                "Pools whose provider or master fails",
                stats.failing,
            ),
            Metric::gauge(
                "machines_starting",
                "Machines whose agent has not registered",
                stats.starting,
            ),
            Metric::gauge("machines_running", "Machines with an agent", stats.running),
            Metric::gauge(
                "machines_stopping",
                "Machines that are being stopped",
                stats.stopping,
            ),
            Metric::counter(
                "machines_requested",
                "Machines that the current pools have requested",
                stats.requested,
            ),
            Metric::counter(
                "machines_failed",
                "Machines that failed before they did any work",
                stats.failed,
            ),
        ]
    }
}

async fn perform(
    cluster: Cluster,
    providers: Arc<ProviderRunner>,
    effect: PoolsEffect,
) -> Option<PoolsNotice> {
    let call_failed = |message| ProvisioningCallError { message };
    match effect {
        PoolsEffect::Respond(..) => None,
        PoolsEffect::Sync(request) => {
            let view = cluster.sync_pools(&request).await;
            Some(PoolsNotice::Synced(view.map_err(call_failed)))
        }
        PoolsEffect::Start {
            target,
            number,
            mut machine,
            token_life,
        } => {
            let result = match cluster.admit_machine(&machine.name, token_life).await {
                Ok(token) => {
                    machine.token = token;
                    providers.start(&target, machine).await
                }
                Err(message) => Err(ProviderCallError::JoinToken {
                    error: call_failed(message),
                }),
            };
            Some(PoolsNotice::Started {
                owner: target.owner,
                number,
                result,
            })
        }
        PoolsEffect::List(target) => {
            let result = providers.list(&target).await;
            Some(PoolsNotice::Listed {
                owner: target.owner,
                result,
            })
        }
        PoolsEffect::Stop { target, id } => {
            let result = providers.stop(&target, id.clone()).await;
            Some(PoolsNotice::Stopped {
                owner: target.owner,
                id,
                result,
            })
        }
        PoolsEffect::Release(machines) => {
            let released = cluster.release_machines(&machines).await;
            Some(PoolsNotice::Released {
                machines,
                result: released.map_err(call_failed),
            })
        }
        PoolsEffect::Clean(target) => {
            providers.clean(&target).await;
            None
        }
    }
}
