//! `allot status`: each component's leader and replicas, and how many machines may fail.
//!
//! - `report`: the result, and the rule for machine failures.
//! - `masters`, `frameworks`, `kubernetes`, `agents`: assess one kind of component, purely.
//! - `probe`: finds a framework's processes, and asks them.
//! - `submit_machines`: the machines that jobs wait for.
//!
//! Everything needs only the permission `view`. Requests run concurrently and have short timeouts,
//! because the command matters most while machines are dead.

mod agents;
mod frameworks;
mod kubernetes;
mod masters;
mod probe;
mod report;
mod submit_machines;

use std::time::Duration;

use allotment_proto::allot::{AgentView, FrameworkView};
use futures_util::future::join_all;
use hyper::Method;

pub use self::agents::AgentSummary;
pub use self::report::{
    ClusterState, ClusterStatus, ComponentStatus, LastBackup, ProblemSeverity, ReplicaState,
    ReplicaStatus, StatusProblem,
};
pub(crate) use self::report::{address_of, host_of};
use crate::failure::CliError;
use crate::internal::master::MasterStatusResults;
use crate::rpc::PeerComponent;
use crate::{ClusterClient, base_url, framework, http, node};

/// Long enough for an election of the masters.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// A process that takes longer is out of sync anyway.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const BACKUP_GAUGE: &str = "master_last_backup_timestamp_seconds";

/// Why a part of the status is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum StatusUnavailable {
    #[error("{0}")]
    Request(String),
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
}

async fn within<T>(
    limit: Duration,
    request: impl Future<Output = anyhow::Result<T>>,
) -> Result<T, StatusUnavailable> {
    let answer = tokio::time::timeout(limit, request).await;
    let answer = answer.map_err(|_| StatusUnavailable::Timeout(limit))?;
    answer.map_err(|error| StatusUnavailable::Request(error.to_string()))
}

/// The components that the leading master knows of.
struct RegisteredComponents {
    agents: Vec<AgentView>,
    frameworks: Vec<ComponentStatus>,
    last_backup: LastBackup,
}

/// The status of the whole cluster.
///
/// # Errors
/// [`CliError::Unreachable`] if no master responds.
pub async fn cluster(ctx: &ClusterClient) -> Result<ClusterStatus, CliError> {
    let (answers, registered) = tokio::join!(masters::ask(ctx), registered_components(ctx));
    let (cluster, answers): (String, MasterStatusResults) = answers?;
    let agents = registered.as_ref().map_or(&[][..], |it| &it.agents);
    let disks = crate::internal::master::disks_of(&answers).await;
    let masters = masters::assess(&cluster, (&answers, &disks), agents);
    let (mut components, mut problems) = (vec![masters], Vec::new());
    let (agents, last_backup) = match registered {
        Ok(registered) => {
            components.extend(registered.frameworks);
            problems.extend(agents::problems(&registered.agents));
            let summary = AgentSummary::of(&registered.agents);
            (Some(summary), registered.last_backup)
        }
        Err(reason) => {
            let (reason, fix) = match components[0].is_available {
                true => (
                    reason.to_string(),
                    "log in as a user with the permission `view`, or try again",
                ),
                false => (
                    "only the leading master lists them".to_owned(),
                    "restore the masters' quorum",
                ),
            };
            let message = format!("frameworks and agents are unknown: {reason}");
            problems.push(StatusProblem::error("cluster", message, fix));
            (None, LastBackup::Unknown { reason })
        }
    };
    let now = jiff::Timestamp::now().as_second() as f64;
    problems.extend(last_backup.problem(now));
    Ok(ClusterStatus::new(
        cluster,
        components,
        agents,
        last_backup,
        problems,
    ))
}

/// The frameworks that keep their state in replicas, or only the one with this name.
///
/// # Errors
/// The leading master does not list the frameworks, or has none of this name.
pub async fn replicated_frameworks(
    ctx: &ClusterClient,
    name: Option<&str>,
) -> anyhow::Result<Vec<ComponentStatus>> {
    let (mut views, masters) = tokio::try_join!(
        framework::frameworks(ctx),
        crate::internal::master::masters(ctx)
    )?;
    views.retain(|view| name.is_none_or(|name| view.name == name));
    let masters: Vec<String> = masters.into_iter().map(|it| it.address).collect();
    let mut found = Vec::new();
    for facts in probe::frameworks(ctx, &views, &masters).await {
        if facts.is_replicated() {
            found.push(frameworks::assess(&facts, &[]));
        }
    }
    match name {
        Some(name) if found.is_empty() => Err(crate::replica::no_replicas(name).into()),
        _ => Ok(found),
    }
}

async fn registered_components(
    ctx: &ClusterClient,
) -> Result<RegisteredComponents, StatusUnavailable> {
    let lists = async {
        let masters = crate::internal::master::masters(ctx);
        tokio::try_join!(masters, framework::frameworks(ctx), node::agents(ctx))
    };
    let (masters, views, agents) = within(LEADER_TIMEOUT, lists).await?;
    let addresses: Vec<String> = masters.iter().map(|it| it.address.clone()).collect();
    let leader = masters.iter().find(|it| it.leader);
    let (frameworks, last_backup) = tokio::join!(
        framework_components(ctx, &views, &addresses, &agents),
        last_backup(leader.map_or(&ctx.master, |it| &it.address))
    );
    Ok(RegisteredComponents {
        agents,
        frameworks,
        last_backup,
    })
}

async fn framework_components(
    ctx: &ClusterClient,
    views: &[FrameworkView],
    masters: &[String],
    agents: &[AgentView],
) -> Vec<ComponentStatus> {
    let facts = probe::frameworks(ctx, views, masters).await;
    let named = |name: &str| facts.iter().find(|it| it.name == name);
    let shown = facts
        .iter()
        .filter(|it| it.name != kubernetes::NAME && (it.is_shipped() || it.is_replicated()));
    let mut components: Vec<_> = shown.map(|it| frameworks::assess(it, agents)).collect();
    if let Some(leader) = named("batch").and_then(probe::FrameworkFacts::leader)
        && let Some(batch) = components.iter_mut().find(|it| it.name == "batch")
    {
        batch
            .problems
            .extend(submit_machines::problems(&leader.url).await);
    }
    if let Some(framework) = named(kubernetes::NAME) {
        let services = named("services").and_then(probe::FrameworkFacts::leader);
        let apps = kubernetes::apps(services.map(|it| it.url.as_str())).await;
        components.extend(kubernetes::assess(framework, apps));
    }
    components
}

/// Reads the time from the leader's metrics, because the backup's own record needs `administer`.
async fn last_backup(leader: &str) -> LastBackup {
    let url = format!("{}/metrics", base_url(leader));
    let request = async {
        let response = http::request(PeerComponent::Master, Method::GET, &url, None);
        response.await?.ok()
    };
    match within(PROBE_TIMEOUT, request).await {
        Ok(response) => backup_in_metrics(&String::from_utf8_lossy(&response.body)),
        Err(reason) => LastBackup::Unknown {
            reason: reason.to_string(),
        },
    }
}

fn backup_in_metrics(metrics: &str) -> LastBackup {
    let mut samples = metrics.lines().filter_map(|line| line.split_once(' '));
    let sample = samples.find(|(name, _)| *name == BACKUP_GAUGE);
    match sample.and_then(|(_, value)| value.parse::<f64>().ok()) {
        Some(finished_at) if finished_at > 0.0 => LastBackup::Finished { finished_at },
        Some(_) => LastBackup::Never,
        None => LastBackup::Unknown {
            reason: "the leading master does not report it".to_owned(),
        },
    }
}

/// Sends the same request to all addresses at once.
async fn ask_all<T>(urls: Vec<String>, ask: impl AsyncFn(&str) -> T) -> Vec<(String, T)> {
    let answers = join_all(urls.iter().map(|url| ask(url))).await;
    urls.into_iter().zip(answers).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gauge_tells_no_backup_from_an_older_master() {
        let with = |value: &str| {
            backup_in_metrics(&format!(
                "# HELP {BACKUP_GAUGE} x\n{BACKUP_GAUGE} {value}\n"
            ))
        };
        assert_eq!(with("17.0"), LastBackup::Finished { finished_at: 17.0 });
        assert_eq!(with("0.0"), LastBackup::Never);
        let older = backup_in_metrics("master_elected 1.0\n");
        assert!(matches!(older, LastBackup::Unknown { .. }));
    }
}
