//! Takes one machine out of the masters and every replica group, unless that would lose data or quorum.

use std::time::Duration;

use allotment_framework_sdk::runtime::replication::{GroupRegistry, ReplicationError};
use allotment_proto::allot::change_masters_request::Change;
use allotment_proto::allot::store_client::StoreClient;
use allotment_proto::allot::{ChangeMastersRequest, StoreCommitRequest, StoreOperation};
use allotment_proto::session::{HAND_OVER, RETIRED_MASTERS_NAMESPACE};
use serde::Serialize;
use tonic::metadata::MetadataValue;

use crate::status::{ComponentStatus, ReplicaState, ReplicaStatus, host_of};
use crate::{ClusterClient, clock, replica};

/// The name of the masters among the components.
const MASTER: &str = "master";
/// How long a group may take to elect another leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// A master or a replica on the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RetiredMember {
    pub component: String,
    pub id: String,
    pub address: String,
    /// The replica that takes over first, if this one leads.
    #[serde(skip)]
    successor: Option<String>,
}

/// Why a machine must stay.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RetireRefusal {
    #[error(
        "no other machine has a current copy of {component}, so its data would be lost; set up \
         another machine, or repair the ones that `allot status` names"
    )]
    LastCopy { component: String },
    #[error(
        "{component} would be left with {n_ready} healthy of {n_left} members, and needs \
         {n_needed}; repair the ones that `allot status` names"
    )]
    Quorum {
        component: String,
        n_ready: usize,
        n_left: usize,
        n_needed: usize,
    },
}

/// The members on a machine, with the masters last, because they record the other changes. Pure.
///
/// # Errors
/// A group cannot do without them.
pub fn plan(
    components: &[ComponentStatus],
    machine: &str,
) -> Result<Vec<RetiredMember>, RetireRefusal> {
    let is_there = |it: &&ReplicaStatus| it.machine == machine || host_of(&it.address) == machine;
    let mut members = Vec::new();
    for group in components.iter().rev() {
        let (there, left): (Vec<_>, Vec<_>) = group
            .replicas
            .iter()
            .filter(|it| it.id.is_some())
            .partition(is_there);
        if there.is_empty() {
            continue;
        }
        let ready = Vec::from_iter(
            left.iter()
                .filter(|it| it.state.is_ready() && it.in_sync == Some(true)),
        );
        let (component, n_ready, n_left) = (group.name.clone(), ready.len(), left.len());
        let n_needed = if component == MASTER {
            n_left / 2 + 1
        } else {
            n_left.min(2)
        };
        let Some(successor) = ready.first() else {
            return Err(RetireRefusal::LastCopy { component });
        };
        if n_ready < n_needed {
            return Err(RetireRefusal::Quorum {
                component,
                n_ready,
                n_left,
                n_needed,
            });
        }
        members.extend(there.into_iter().map(|it| {
            RetiredMember {
                component: component.clone(),
                id: it.id.clone().unwrap_or_default(),
                address: it.address.clone(),
                successor: successor
                    .id
                    .clone()
                    .filter(|_| it.state == ReplicaState::Leader),
            }
        }));
    }
    Ok(members)
}

/// Hands over a member's leadership and removes it. If it still runs, it stops and stays out.
///
/// # Errors
/// The caller is no administrator, or no other member takes over.
pub async fn remove(ctx: &ClusterClient, member: &RetiredMember) -> anyhow::Result<()> {
    if member.component == MASTER {
        return remove_master(ctx, &member.id).await;
    }
    if let Some(successor) = &member.successor {
        replica::lead(ctx, &member.component, successor).await?;
    }
    let (registry, start) = (
        GroupRegistry::new(&ctx.masters, &member.component)?,
        clock::now(),
    );
    loop {
        match registry.retire(&member.id).await {
            // It was the last leader, and its successor has yet to claim a term.
            Err(ReplicationError::Indispensable(_)) if start.elapsed() < ELECTION_TIMEOUT => {}
            Ok(()) | Err(ReplicationError::UnknownReplica(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn remove_master(ctx: &ClusterClient, id: &str) -> anyhow::Result<()> {
    let marker = StoreCommitRequest {
        namespace: RETIRED_MASTERS_NAMESPACE.to_owned(),
        operations: vec![StoreOperation {
            key: id.to_owned(),
            value: Some(Vec::new().into()),
            ..StoreOperation::default()
        }],
    };
    let committed = StoreClient::new(ctx.leader().await?).commit(marker).await;
    committed.map_err(|status| ctx.refused(&status))?;
    let start = clock::now();
    loop {
        let change = Some(Change::Remove(id.to_owned()));
        let mut request = tonic::Request::new(ChangeMastersRequest { change });
        (request.metadata_mut()).insert(HAND_OVER, MetadataValue::from_static("1"));
        let Err(status) = ctx.leading_master().await?.change(request).await else {
            return Ok(());
        };
        match status.code() {
            tonic::Code::NotFound => return Ok(()),
            // A new leader has yet to hear from the others.
            tonic::Code::Unavailable | tonic::Code::Aborted | tonic::Code::FailedPrecondition
                if start.elapsed() < ELECTION_TIMEOUT => {}
            _ => return Err(ctx.refused(&status)),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a`, `b` and so on. `+` is healthy, and `-` is dead.
    fn group(name: &str, states: &str) -> ComponentStatus {
        let replicas = states
            .chars()
            .zip('a'..)
            .map(|(state, machine)| ReplicaStatus {
                id: Some(machine.to_string()),
                address: format!("{machine}:1"),
                machine: machine.to_string(),
                state: if state == '+' {
                    ReplicaState::Follower
                } else {
                    ReplicaState::Unreachable
                },
                in_sync: Some(true),
                version: None,
            });
        ComponentStatus::of_replicas(name, replicas.collect())
    }

    #[test]
    fn a_machine_stays_if_the_others_lack_the_data_or_a_quorum() {
        for (name, states, is_allowed) in [
            ("master", "+++", true),
            ("master", "-++", true),
            ("master", "++-", false),
            ("master", "++++-", true),
            ("master", "+++--", false),
            ("master", "+", false),
            ("batch", "++", true),
            ("batch", "+-", false),
            ("batch", "++-", false),
            ("batch", "+++--", true),
        ] {
            let planned = plan(&[group(name, states)], "a");
            assert_eq!(
                planned.is_ok_and(|it| it.len() == 1),
                is_allowed,
                "{name} {states}"
            );
        }
        assert_eq!(plan(&[group("batch", "+")], "z"), Ok(Vec::new()));
    }
}
