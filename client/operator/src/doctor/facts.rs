//! Gathers the facts that `allot doctor` checks. A fact that is unavailable comes with the reason.

use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_proto::allot::{
    AgentView, FrameworkView, HolderView, HostReport, ListFrameworksRequest, NetworkView, TokenView,
};
use allotment_security::Credentials;
use futures_util::{StreamExt as _, stream};
use hyper::Method;

use crate::failure::CliError;
use crate::http;
use crate::internal::master::check::{MastersHealth, assess_with_disks};
use crate::internal::master::{MasterDisks, MasterStatusResults, disks_of, statuses};
use crate::message::without_advice;
use crate::rpc::PeerComponent;
use crate::status::{ComponentStatus, StatusProblem, replicated_frameworks};
use crate::{ClusterClient, base_url};
use crate::{access, network, node};

/// The data directory of the package.
const PACKAGE_DATA: &str = "/var/lib/allot";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBES_AT_ONCE: usize = 128;

/// Why a fact could not be gathered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum FactUnavailable {
    #[error("no leader is elected")]
    NoLeader,
    #[error("{0}")]
    Request(String),
    #[error("no response within {} s", PROBE_TIMEOUT.as_secs())]
    Timeout,
}

/// The machine that the command runs on.
#[derive(Debug, Default)]
pub(super) struct HostFacts {
    /// The directory whose disk `report` describes.
    pub(super) directory: PathBuf,
    pub(super) report: HostReport,
    /// The cgroup version, and its enabled controllers.
    pub(super) cgroups: Option<(u8, Vec<String>)>,
    /// `None` if the firewall cannot be read.
    pub(super) firewall: Option<Vec<String>>,
}

/// The cluster, as seen from this machine.
#[derive(Debug)]
pub(super) struct ClusterFacts {
    pub(super) quorum: MastersHealth,
    pub(super) masters: MasterStatusResults,
    pub(super) master_disks: MasterDisks,
    /// The errors that `allot status` reports for frameworks with replicas.
    pub(super) replica_problems: Vec<StatusProblem>,
    pub(super) agents: Result<Vec<AgentView>, FactUnavailable>,
    pub(super) frameworks: Result<Vec<FrameworkView>, FactUnavailable>,
    pub(super) network: Result<NetworkView, FactUnavailable>,
    pub(super) is_secured: bool,
    pub(super) holders: Result<Vec<HolderView>, FactUnavailable>,
    /// Empty unless the user is an administrator.
    pub(super) tokens: Vec<TokenView>,
    pub(super) probes: Vec<ComponentProbe>,
}

/// An HTTP request to a component.
#[derive(Debug)]
pub(super) struct ComponentProbe {
    pub(super) subject: String,
    pub(super) url: String,
    /// A lower bound on the component's clock skew in seconds, negative if it is behind. `None` if
    /// it sent no date.
    pub(super) outcome: Result<Option<i64>, FactUnavailable>,
}

pub(super) fn host(firewall: Option<Vec<String>>) -> HostFacts {
    let package = Some(PathBuf::from(PACKAGE_DATA)).filter(|directory| directory.exists());
    let data_directory = package
        .or_else(|| crate::host::state_directory("agent").ok())
        .unwrap_or_default();
    let existing = data_directory
        .ancestors()
        .find(|directory| directory.exists());
    let directory = existing.unwrap_or_else(|| Path::new("/")).to_owned();
    let credentials = Credentials::of_process().cloned().unwrap_or_default();
    HostFacts {
        report: allotment_client::host::report(&directory, &credentials),
        directory,
        cgroups: cgroups(),
        firewall,
    }
}

fn cgroups() -> Option<(u8, Vec<String>)> {
    let root = Path::new("/sys/fs/cgroup");
    if let Ok(controllers) = std::fs::read_to_string(root.join("cgroup.controllers")) {
        return Some((
            2,
            controllers.split_whitespace().map(str::to_owned).collect(),
        ));
    }
    let mounts = root.read_dir().ok()?.flatten();
    let mounts = mounts.filter(|entry| entry.path().join("cgroup.procs").exists());
    let names: Vec<String> = mounts
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    let controllers: Vec<_> = names
        .iter()
        .flat_map(|name| name.split(','))
        .map(str::to_owned)
        .collect();
    (!controllers.is_empty()).then_some((1, controllers))
}

/// Queries the masters, and probes every component that should be running.
///
/// # Errors
/// No master responds, or the masters belong to different clusters.
pub(super) async fn cluster(ctx: &ClusterClient) -> Result<ClusterFacts, CliError> {
    let (first, masters) = statuses(ctx).await?;
    let master_disks = disks_of(&masters).await;
    let mut cluster = ClusterFacts {
        quorum: assess_with_disks(&first, &masters, &master_disks),
        masters,
        master_disks,
        replica_problems: Vec::new(),
        agents: Err(FactUnavailable::NoLeader),
        frameworks: Err(FactUnavailable::NoLeader),
        network: Err(FactUnavailable::NoLeader),
        is_secured: Credentials::of_process().is_ok_and(Credentials::are_there),
        holders: Err(FactUnavailable::NoLeader),
        tokens: Vec::new(),
        probes: Vec::new(),
    };
    if cluster.quorum.has_quorum {
        let to_unavailable = |error: anyhow::Error| FactUnavailable::Request(error.to_string());
        cluster.agents = node::agents(ctx).await.map_err(to_unavailable);
        cluster.frameworks = frameworks(ctx).await.map_err(to_unavailable);
        let replicated = replicated_frameworks(ctx, None).await.unwrap_or_default();
        cluster.replica_problems = replicated
            .iter()
            .flat_map(ComponentStatus::errors)
            .collect();
        cluster.network = network::fetch(ctx, None).await.map_err(to_unavailable);
        let access = access::list(ctx).await.map_err(to_unavailable);
        // Without credentials, only an unsecured cluster responds.
        cluster.is_secured |= access.as_ref().map_or(true, |access| access.secured);
        cluster.tokens = access.iter().flat_map(|view| view.tokens.clone()).collect();
        cluster.holders = access.map(|access| access.holders);
    }
    let probes = stream::iter(targets(&cluster)).map(probe);
    cluster.probes = probes.buffered(PROBES_AT_ONCE).collect().await;
    Ok(cluster)
}

async fn frameworks(ctx: &ClusterClient) -> anyhow::Result<Vec<FrameworkView>> {
    let listed = ctx
        .operator()
        .await?
        .list_frameworks(ListFrameworksRequest {})
        .await;
    Ok(listed
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .frameworks)
}

/// The components that should respond. The other checks report those that are known to be down.
fn targets(cluster: &ClusterFacts) -> Vec<(PeerComponent, String, String)> {
    let masters = cluster.masters.iter().filter(|(_, status)| status.is_ok());
    let masters = masters.map(|(m, _)| {
        (
            PeerComponent::Master,
            format!("master {}", m.address),
            base_url(&m.address),
        )
    });
    let agents = cluster
        .agents
        .iter()
        .flatten()
        .filter(|a| a.state == "registered");
    let agents = agents.map(|a| {
        (
            PeerComponent::Agent,
            format!("agent {}", a.hostname),
            a.url.clone(),
        )
    });
    let frameworks = cluster
        .frameworks
        .iter()
        .flatten()
        .filter(|f| f.state == "connected");
    let frameworks = frameworks.filter_map(|f| {
        Some((
            PeerComponent::Services,
            format!("framework {}", f.name),
            base_url(f.webui_url.as_ref()?),
        ))
    });
    masters.chain(agents).chain(frameworks).collect()
}

async fn probe((peer, subject, url): (PeerComponent, String, String)) -> ComponentProbe {
    let before = jiff::Timestamp::now().as_second();
    let health = format!("{url}/health");
    let response =
        tokio::time::timeout(PROBE_TIMEOUT, http::open(peer, Method::GET, &health, None)).await;
    let after = jiff::Timestamp::now().as_second();
    let outcome = match response {
        Ok(Ok(response)) => {
            let date = response.headers().get(hyper::header::DATE);
            let date = date.and_then(|date| jiff::fmt::rfc2822::parse(date.to_str().ok()?).ok());
            let remote_time = date.map(|date| date.timestamp().as_second());
            Ok(remote_time
                .map(|remote_time| remote_time - remote_time.clamp(before, after.max(before))))
        }
        Ok(Err(error)) => Err(FactUnavailable::Request(cause(&error.to_string(), &url))),
        Err(_) => Err(FactUnavailable::Timeout),
    };
    ComponentProbe {
        subject,
        url,
        outcome,
    }
}

/// The cause in a connection error, without the address before it and the advice after it.
pub(super) fn cause(error: &str, url: &str) -> String {
    let cause = error
        .split_once(&format!("{url}: "))
        .map_or(error, |(_, cause)| cause);
    without_advice(cause).to_owned()
}
