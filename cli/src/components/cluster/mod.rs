//! A whole cluster in this process: one master, agents and the frameworks, in one directory.
//!
//! - [`plan`]: the resources that each agent offers.
//! - [`lock`]: one cluster per directory. [`keys`]: certificates, after a secured backup was restored.
//! - [`ports`], [`machine`]: this machine's free ports and resources.
//!
//! Used by `allot local` and `allot demo`, which choose the directory, ports and sizes, and print
//! the output.

pub(crate) mod keys;
pub(crate) mod lock;
pub(crate) mod machine;
pub(crate) mod plan;
pub(crate) mod ports;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use allotment_agent::Attributes;
use allotment_framework_sdk::runtime::{Launch, StartError};
use allotment_operator::host::create_directory;
use allotment_proto::allot::ListFrameworksRequest;
use allotment_proto::allot::operator_client::OperatorClient;
use allotment_security::Credentials;
use allotment_types::{FaultDomain, Resources};
use anyhow::Context as _;
use futures_util::future::{join_all, select_all};

use crate::components::shipped::{self, ShippedFramework};
use crate::components::{self, RunningComponent};
use crate::rpc;
use lock::ClusterDirLock;

/// All components listen on loopback: a local cluster is private to this machine.
const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The configuration of a local cluster.
#[derive(Debug, Clone)]
pub(crate) struct LocalClusterSettings {
    /// The directory for all persistent state; created if missing.
    pub(crate) directory: PathBuf,
    /// The allocator that the master uses.
    pub(crate) allocator: components::allocator::AllocatorChoice,
    /// The master's fault domain.
    pub(crate) domain: Option<FaultDomain>,
    /// How long a framework may hold an offer; `None`: the master's default.
    pub(crate) offer_timeout: Option<Duration>,
    /// The master's virtual IP ranges.
    pub(crate) network: allotment_master::NetworkConfig,
    /// The master's port; 0 picks a free one, as for the others.
    pub(crate) master_port: u16,
    /// The frameworks to run, each with the ports that it tries in order.
    pub(crate) frameworks: Vec<(&'static ShippedFramework, Vec<u16>)>,
    /// The role that the services framework takes offers in.
    pub(crate) services_role: Option<allotment_types::Role>,
    /// The name of the file system that the queue shares with the agents.
    pub(crate) file_system_domain: Option<String>,
    /// The agents, in order.
    pub(crate) agents: Vec<AgentSettings>,
}

/// One agent of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct AgentSettings {
    /// Its port; 0 picks a free one.
    pub(crate) port: u16,
    /// The resources that it offers.
    pub(crate) resources: Resources,
    /// Whether and how it offers unused CPU as revocable.
    pub(crate) oversubscription: Option<allotment_agent::internal::core::Oversubscription>,
    /// The attributes by which frameworks can select it.
    pub(crate) attributes: Attributes,
    /// Its fault domain.
    pub(crate) domain: Option<FaultDomain>,
}

/// How long frameworks may take to subscribe to a master in the same process.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until `n` frameworks are subscribed, so that "ready" means ready for work.
async fn wait_for_subscriptions(master: &str, n: usize) -> anyhow::Result<()> {
    let channel = rpc::connect(rpc::PeerComponent::Master, master).await?;
    let mut operator = OperatorClient::new(channel);
    let polling = async {
        loop {
            let listed = operator.list_frameworks(ListFrameworksRequest {}).await?;
            let frameworks = listed.into_inner().frameworks;
            if frameworks.iter().filter(|f| f.state == "connected").count() >= n {
                return anyhow::Ok(());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let seconds = SUBSCRIBE_TIMEOUT.as_secs();
    tokio::time::timeout(SUBSCRIBE_TIMEOUT, polling)
        .await
        .with_context(|| format!("the frameworks did not subscribe within {seconds} s"))?
}

/// Starts a framework on the first of its ports that is free.
async fn start_framework(
    (shipped, ports): &(&ShippedFramework, Vec<u16>),
    settings: &LocalClusterSettings,
    master: &str,
    credentials: &Credentials,
) -> anyhow::Result<RunningComponent> {
    let descriptor = shipped.descriptor;
    let data_dir = settings.directory.join(descriptor.name);
    create_directory(&data_dir)?;
    let (role, role_if_new) = components::framework::roles(descriptor, None);
    let mut bind_error = None;
    for port in ports {
        let launch = Launch {
            masters: vec![master.to_owned()],
            listen: SocketAddr::new(IP, *port),
            advertised_url: None,
            credentials: credentials.clone(),
            role: role.clone(),
            role_if_new: role_if_new.clone(),
            user: allotment_operator::host::user(),
            leader_lease: Duration::from_secs(10),
            data_dir: data_dir.clone(),
            // The directory's lock guarantees this.
            is_local: true,
        };
        let starting = match shipped.start_local {
            Some(start) => start(launch, settings),
            None => (descriptor.start)(launch),
        };
        match starting.await {
            Err(error @ StartError::Listen(..)) => bind_error = Some(error),
            started => return Ok(RunningComponent::Framework(started?)),
        }
    }
    let error = bind_error.map_or_else(
        || anyhow::anyhow!("no port is configured"),
        anyhow::Error::from,
    );
    Err(error.context(format!("the {} framework cannot start", descriptor.name)))
}

/// A running local cluster.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    /// The components in start order: the master first, frameworks last.
    components: Vec<RunningComponent>,
    _lock: ClusterDirLock,
}

impl LocalCluster {
    /// Starts all components, and calls `on_ready` for each when it is serving.
    ///
    /// # Errors
    /// The error of the first component that cannot start. Those started before it are stopped.
    pub(crate) async fn start(
        settings: &LocalClusterSettings,
        mut on_ready: impl FnMut(&RunningComponent) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        create_directory(&settings.directory)?;
        let lock = ClusterDirLock::acquire(&settings.directory)?;
        let mut cluster = Self {
            components: Vec::new(),
            _lock: lock,
        };
        match cluster.start_components(settings, &mut on_ready).await {
            Ok(()) => Ok(cluster),
            Err(error) => {
                cluster.stop().await;
                Err(error)
            }
        }
    }

    async fn start_components(
        &mut self,
        settings: &LocalClusterSettings,
        on_ready: &mut impl FnMut(&RunningComponent) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut config = allotment_master::MasterConfig {
            listen: SocketAddr::new(IP, settings.master_port),
            domain: settings.domain.clone(),
            data_dir: settings.directory.join("master"),
            network: settings.network.clone(),
            ..Default::default()
        };
        if let Some(timeout) = settings.offer_timeout {
            config.offer_timeout = timeout;
        }
        config.validate().map_err(crate::exit::usage)?;
        let master = components::master::start(config, &settings.allocator, Vec::new()).await?;
        let master_url = master.url().to_owned();
        self.add(RunningComponent::Master(master), on_ready)?;
        let keys = keys::LocalClusterKeys {
            directory: settings.directory.clone(),
            master_url: master_url.clone(),
        };
        let credentials = keys.of_frameworks().await?;
        for (agent, i) in settings.agents.iter().zip(1..) {
            let name = format!("agent-{i}");
            let mut config = allotment_agent::AgentConfig {
                listen: SocketAddr::new(IP, agent.port),
                // A name by which users and health checks can reach tasks' ports.
                hostname: Some("localhost".to_owned()),
                masters: vec![master_url.clone()],
                work_dir: settings.directory.join(&name),
                credentials: keys.of_agent(&name).await?,
                resources: allotment_agent::DeclaredResources::exactly(agent.resources.clone()),
                oversubscription: agent.oversubscription,
                attributes: agent.attributes.clone(),
                domain: agent.domain.clone(),
                // A local cluster is one process, and its tasks end with it even when it is killed:
                // a laptop user would not look for leftover processes.
                tasks_outlive_agent: false,
                ..Default::default()
            };
            // The queue serves its spool with a certificate of the cluster's CA.
            config.fetcher.authorities = config.credentials.file().map(ToOwned::to_owned);
            let agent = allotment_agent::start(config).await;
            let agent = agent.with_context(|| format!("agent {i} cannot start"))?;
            self.add(RunningComponent::Agent(agent), on_ready)?;
        }
        let first_framework = self.components.len();
        for framework in &settings.frameworks {
            // Each is stored before anything else can fail, so that it is stopped on failure.
            self.components
                .push(start_framework(framework, settings, &master_url, &credentials).await?);
        }
        for role in &mut self.components {
            if tokio::time::timeout(SUBSCRIBE_TIMEOUT, role.wait_until_serving()).await == Ok(false)
            {
                let error = role.wait_for_exit().await;
                return Err(error.context(format!("the {} framework cannot start", role.name())));
            }
        }
        wait_for_subscriptions(&master_url, settings.frameworks.len()).await?;
        self.components[first_framework..]
            .iter()
            .try_for_each(on_ready)
    }

    fn add(
        &mut self,
        role: RunningComponent,
        on_ready: &mut impl FnMut(&RunningComponent) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let announced = on_ready(&role);
        self.components.push(role);
        announced
    }

    /// The URL of the component with this name; the first one, if there are several.
    pub(crate) fn url(&self, name: &str) -> &str {
        let found = self.components.iter().find(|role| role.name() == name);
        found.map_or("", RunningComponent::url)
    }

    /// Waits until a component exits unexpectedly, and returns the reason. An agent that is marked
    /// as gone is simply removed.
    pub(crate) async fn wait_for_failure(&mut self) -> anyhow::Error {
        loop {
            let failures = self
                .components
                .iter_mut()
                .map(|role| Box::pin(role.wait_for_exit()));
            let (error, at, others) = select_all(failures).await;
            drop(others);
            if !components::is_removal(&error) {
                let name = self.components[at].name();
                return error.context(format!("the {name} stopped unexpectedly"));
            }
            self.components.remove(at);
            crate::output::note(&error.to_string());
        }
    }

    /// Stops all components, frameworks first and the master last. Agents stop concurrently,
    /// because each waits for its tasks.
    pub(crate) async fn stop(mut self) {
        let frameworks: Vec<&str> = shipped::names().collect();
        for stage in [frameworks.as_slice(), &["agent"], &["master"]] {
            let ending = self
                .components
                .extract_if(.., |role| stage.contains(&role.name()));
            join_all(ending.map(RunningComponent::stop)).await;
        }
    }
}
