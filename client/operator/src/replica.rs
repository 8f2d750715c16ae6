//! Changes a framework's replica group: removes a member, or moves the leadership.

use std::time::Duration;

use allotment_framework_sdk::runtime::replication::{
    GroupRegistry, ReplicaGroup, ReplicationError,
};

use crate::failure::{CliError, usage};
use crate::status::{ReplicaState, address_of, host_of, replicated_frameworks};
use crate::{ClusterClient, clock};

/// How long a new leader may take to load its state.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A member of a replica group.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct NamedReplica {
    pub framework: String,
    pub id: String,
    pub address: String,
    pub machine: String,
}

/// The leadership did not move in time.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} did not become the leader of {} within {} s; see `allot replica list {}`, and `journalctl \
     --unit allot-{}` on {}",
    .0.address, .0.framework, HAND_OVER_TIMEOUT.as_secs(), .0.framework, .0.framework, .0.machine
)]
struct HandOverTimeout(NamedReplica);

pub(crate) fn no_replicas(framework: &str) -> CliError {
    CliError::NotFound(format!(
        "no framework named {framework:?} has replicas; see `allot replica list`. Services and \
         Spark keep their state in the masters"
    ))
}

/// Removes a member from its group. It works while the framework is down.
///
/// # Errors
/// `query` names no single member, or it names the leader or the last one that is in sync.
pub async fn remove(
    ctx: &ClusterClient,
    framework: &str,
    query: &str,
) -> anyhow::Result<NamedReplica> {
    let (registry, replica) = find(ctx, framework, query).await?;
    registry.remove(&replica.id).await?;
    Ok(replica)
}

/// Makes a member the leader, and waits until it serves.
///
/// # Errors
/// `query` names no single member, or that member is not in sync or does not take over.
pub async fn lead(
    ctx: &ClusterClient,
    framework: &str,
    query: &str,
) -> anyhow::Result<NamedReplica> {
    let (registry, replica) = find(ctx, framework, query).await?;
    let state = async || {
        let found = replicated_frameworks(ctx, Some(framework)).await.ok()?;
        let component = found.into_iter().next()?;
        let mut replicas = component.replicas.iter();
        let target = replicas.find(|it| it.id.as_ref() == Some(&replica.id))?;
        Some((target.state, component.is_available))
    };
    match state().await {
        Some((ReplicaState::Leader, _)) => return Ok(replica),
        Some((ReplicaState::Unreachable, _)) => {
            return Err(CliError::Unreachable(format!(
                "the replica at {} does not respond; start it, or choose another from `allot \
                 replica list {framework}`",
                replica.address
            ))
            .into());
        }
        _ => registry.hand_over(&replica.id).await?,
    }
    let start = clock::now();
    while state().await != Some((ReplicaState::Leader, true)) {
        if start.elapsed() > HAND_OVER_TIMEOUT {
            return Err(HandOverTimeout(replica).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(replica)
}

async fn find(
    ctx: &ClusterClient,
    framework: &str,
    query: &str,
) -> anyhow::Result<(GroupRegistry, NamedReplica)> {
    // This reports unreachable masters as every other command does.
    ctx.leader().await?;
    let registry = GroupRegistry::new(&ctx.masters, framework).map_err(usage)?;
    let group = registry.read().await.map_err(|error| match error {
        ReplicationError::Store(cause) if !cause.is_temporary() => {
            anyhow::Error::new(cause).context("changing replicas needs the permission `administer`")
        }
        other => other.into(),
    })?;
    let group = group.ok_or_else(|| no_replicas(framework))?;
    let replica = pick(&members(framework, &group), framework, query)?.clone();
    Ok((registry, replica))
}

fn members(framework: &str, group: &ReplicaGroup) -> Vec<NamedReplica> {
    let members = group.members.iter().map(|(id, member)| NamedReplica {
        framework: framework.to_owned(),
        id: id.clone(),
        address: address_of(&member.url).to_owned(),
        machine: member.host.clone(),
    });
    members.collect()
}

/// The one member with this URL or host, or else with this id prefix.
fn pick<'a>(
    members: &'a [NamedReplica],
    framework: &str,
    query: &str,
) -> Result<&'a NamedReplica, CliError> {
    let is_named = |it: &&NamedReplica| {
        it.address == address_of(query) || it.machine == query || host_of(&it.address) == query
    };
    let mut found: Vec<_> = members.iter().filter(is_named).collect();
    if found.is_empty() && !query.is_empty() {
        found.extend(members.iter().filter(|it| it.id.starts_with(query)));
    }
    match found.as_slice() {
        [one] => Ok(one),
        [] => Err(CliError::NotFound(format!(
            "{framework} has no replica {query:?}; use an id, machine or address from `allot \
             replica list {framework}`"
        ))),
        several => {
            let addresses: Vec<_> = several.iter().map(|it| it.address.as_str()).collect();
            Err(CliError::Usage(format!(
                "{query:?} matches several replicas of {framework}; use one of the addresses {}",
                addresses.join(", ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_named_by_url_host_or_id_prefix() {
        let members = [
            ("a1", "b.lab:1", "b"),
            ("b2", "c:1", "c"),
            ("b3", "c:2", "c"),
        ];
        let members = members.map(|(id, address, machine)| NamedReplica {
            framework: "batch".to_owned(),
            id: id.to_owned(),
            address: address.to_owned(),
            machine: machine.to_owned(),
        });
        for (query, expected) in [
            ("b", Ok("a1")),
            ("b.lab", Ok("a1")),
            ("https://c:2/", Ok("b3")),
            ("a", Ok("a1")),
            ("c", Err(2)),
            ("z", Err(3)),
            ("", Err(3)),
        ] {
            let found = pick(&members, "batch", query);
            let found = found.map(|it| it.id.as_str()).map_err(|it| it.code());
            assert_eq!(found, expected, "{query}");
        }
    }
}
