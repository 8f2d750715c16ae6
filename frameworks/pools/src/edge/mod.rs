//! The controller as a [`Service`] of the SDK's runtime.
//!
//! - `http`: the routes. `command`: running providers.

mod command;
mod http;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Cluster;
use allotment_framework_sdk::runtime::{
    self, Access, Context, Descriptor, Launch, Metric, Replicated, Routes, Running, Service,
    StartError, Term,
};
use anyhow::Context as _;
use futures_util::future::BoxFuture;

use self::command::Providers;
use crate::core::{
    AgentFlagsError, Core, Effect, Notice, ProviderCallError, ProvisioningCallError, Settings,
};

/// The default port.
pub const PORT: u16 = 7080;

/// How `allot` ships this framework.
pub const DESCRIPTOR: Descriptor = Descriptor {
    name: Pools::NAME,
    about: "Run the autoscaling controller, which starts and stops the agents of pools\n\n\
            Example: `allot pools --master http://master1:5050 --providers /etc/allot/providers`",
    port: PORT,
    is_port_fixed: false,
    unit: include_str!("../../allot-pools.service"),
    start: |launch| Box::pin(start(launch.into())),
};

/// The settings of the controller's process, which must be `allot`.
#[derive(Debug, Clone)]
pub struct Config {
    /// The settings of every framework.
    pub launch: Launch,
    /// The directory with the operator's provider commands.
    pub providers: Option<PathBuf>,
    /// The settings of the core.
    pub settings: Settings,
    /// Checks the arguments that a new pool's agents would get.
    pub check_agent_flags: fn(&[String]) -> Result<(), AgentFlagsError>,
}

impl From<Launch> for Config {
    fn from(launch: Launch) -> Self {
        Self {
            launch,
            providers: None,
            settings: Settings::default(),
            check_agent_flags: |_| Ok(()),
        }
    }
}

/// Starts to serve. Until a master is reached, requests are answered with 503.
///
/// # Errors
/// The settings are invalid, or the port is taken.
pub fn start(config: Config) -> BoxFuture<'static, Result<Running, StartError>> {
    Box::pin(async move {
        let providers = Arc::new(providers(&config).map_err(StartError::Framework)?);
        let launch = config.launch.clone();
        // It runs no tasks, and a service account may always name itself as the user.
        let account = launch.credentials.material().and_then(|it| it.identity());
        let subscription = allotment_framework_sdk::Config {
            masters: launch.masters,
            name: Pools::NAME.to_owned(),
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
        runtime::serve(Pools { config, providers }, (), process).await
    })
}

fn providers(config: &Config) -> anyhow::Result<Providers> {
    let installed = config.providers.as_ref().map(|directory| {
        let found = std::fs::read_dir(directory).and_then(|_| directory.canonicalize());
        found.with_context(|| format!("cannot read the providers in {}", directory.display()))
    });
    Ok(Providers {
        allot: std::env::current_exe().context("cannot find this program's path")?,
        installed: installed.transpose()?,
        data_dir: std::path::absolute(&config.launch.data_dir)?,
    })
}

#[derive(Debug)]
struct Pools {
    config: Config,
    providers: Arc<Providers>,
}

impl Service for Pools {
    type Framework = Core;
    type Storage = Replicated;
    type Edge = Cluster;
    type State = ();

    const NAME: &'static str = "pools";
    const WHY: Access = Access::PerObject;
    const BODY_LEN_MAX: usize = crate::core::SPEC_LEN_MAX;

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        http::routes(routes)
    }

    async fn lead(&self, term: Term<'_, Self>) -> anyhow::Result<(Settings, Cluster, ())> {
        Ok((
            self.config.settings.clone(),
            term.process.cluster.clone(),
            (),
        ))
    }

    async fn perform(&self, cluster: &mut Cluster, effect: Effect, context: &mut Context<Self>) {
        match effect {
            Effect::Respond(id, outcome) => context.respond(id, outcome),
            call => context.spawn(perform(cluster.clone(), Arc::clone(&self.providers), call)),
        }
    }

    fn metrics(&self, core: Option<&Core>) -> Vec<Metric> {
        let stats = core.map(Core::stats).unwrap_or_default();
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

async fn perform(cluster: Cluster, providers: Arc<Providers>, effect: Effect) -> Option<Notice> {
    let call_failed = |message| ProvisioningCallError { message };
    match effect {
        Effect::Respond(..) => None,
        Effect::Sync(request) => {
            let view = cluster.sync_pools(&request).await;
            Some(Notice::Synced(view.map_err(call_failed)))
        }
        Effect::Start {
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
            Some(Notice::Started {
                owner: target.owner,
                number,
                result,
            })
        }
        Effect::List(target) => {
            let result = providers.list(&target).await;
            Some(Notice::Listed {
                owner: target.owner,
                result,
            })
        }
        Effect::Stop { target, id } => {
            let result = providers.stop(&target, id.clone()).await;
            Some(Notice::Stopped {
                owner: target.owner,
                id,
                result,
            })
        }
        Effect::Release(machines) => {
            let released = cluster.release_machines(&machines).await;
            Some(Notice::Released {
                machines,
                result: released.map_err(call_failed),
            })
        }
        Effect::Clean(target) => {
            providers.clean(&target).await;
            None
        }
    }
}
