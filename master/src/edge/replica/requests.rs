//! Requests to the replica from operators and other masters: join, change the membership, inspect.

use std::collections::BTreeMap;

use allotment_proto::session::RETIRED_MASTERS_NAMESPACE;
use allotment_raft::members::{MemberInfo, RaftMembers};
use allotment_raft::{ChangeError, MemberStatus, MembershipChange};
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::{ReplicaLoop, connect};
use crate::internal::replica::entry;

/// The response to a master that joined.
#[derive(Debug, Clone)]
pub(in super::super) struct JoinOutcome {
    /// Its member id.
    pub(in super::super) id: u64,
    /// All members.
    pub(in super::super) members: RaftMembers,
    /// The id that it presented belongs to a removed member.
    pub(in super::super) removed: bool,
    /// That member's machine was retired, so it must not join as a new one.
    pub(in super::super) is_retired: bool,
}

/// The status of this Raft member.
#[derive(Debug, Clone)]
pub(in super::super) struct ReplicaOverview {
    pub(in super::super) status: MemberStatus,
    /// The address of every member, including this master's own.
    pub(in super::super) addresses: BTreeMap<u64, String>,
}

/// A request that waits for a membership change to take effect.
#[derive(Debug)]
pub(super) enum PendingMembershipRequest {
    Join {
        id: u64,
        answer: oneshot::Sender<Result<JoinOutcome, ChangeError>>,
    },
    Change(MembershipChange, oneshot::Sender<Result<(), ChangeError>>),
}

impl ReplicaLoop {
    pub(super) fn overview(&self) -> ReplicaOverview {
        let members = &self.replica.member().members().members;
        let addresses = members.iter().map(|(id, m)| (*id, m.address.clone()));
        let mut addresses: BTreeMap<u64, String> = addresses.collect();
        addresses.insert(self.credentials.id, self.credentials.address.clone());
        ReplicaOverview {
            status: self.replica.member().status(),
            addresses,
        }
    }

    /// Handles a master that is, or wants to be, member `id` at `address`.
    pub(super) fn on_join(
        &mut self,
        id: u64,
        address: String,
        answer: oneshot::Sender<Result<JoinOutcome, ChangeError>>,
    ) {
        let members = self.replica.member().members().clone();
        let retired = self.replica.registry().store.get(RETIRED_MASTERS_NAMESPACE);
        let is_retired = retired.is_some_and(|it| it.contains_key(format!("{id:x}").as_str()));
        let joined = |id, removed| JoinOutcome {
            id,
            members: members.clone(),
            removed,
            is_retired: removed && is_retired,
        };
        if !self.replica.is_leading() {
            // Here and below, the requester may have disconnected.
            let _ = answer.send(Err(ChangeError::NotLeader));
            return;
        }
        if members.removed.contains(&id) {
            let _ = answer.send(Ok(joined(id, true)));
            return;
        }
        let change = match members.members.get(&id) {
            Some(member) if member.address == address => {
                let _ = answer.send(Ok(joined(id, false)));
                return;
            }
            Some(_) => MembershipChange::Move { id, address },
            None => match members.id_at(&address) {
                // An operator added the address, and no master has connected from it yet.
                Some(waiting) if self.has_never_responded(waiting) => {
                    let _ = answer.send(Ok(joined(waiting, false)));
                    return;
                }
                // Its disk was replaced, so its former member must never vote again.
                Some(old) => {
                    info!(%address, "a master rejoined with an empty data directory");
                    return self.remove_former_member(old, answer);
                }
                None => MembershipChange::Add {
                    id,
                    info: MemberInfo {
                        address,
                        keep_learner: false,
                    },
                },
            },
        };
        match self.replica.change(self.clock.now(), &change) {
            Ok(effects) => {
                self.membership_requests
                    .push(PendingMembershipRequest::Join { id, answer });
                self.perform(effects);
            }
            Err(error) => {
                let _ = answer.send(Err(error));
            }
        }
    }

    /// Removes the former member of a master that lost its disk. The master retries and is then
    /// added.
    fn remove_former_member(
        &mut self,
        old: u64,
        answer: oneshot::Sender<Result<JoinOutcome, ChangeError>>,
    ) {
        let error = match self
            .replica
            .change(self.clock.now(), &MembershipChange::Remove(old))
        {
            Ok(effects) => {
                self.perform(effects);
                ChangeError::Busy
            }
            Err(error) => error,
        };
        // The requester may have disconnected.
        let _ = answer.send(Err(error));
    }

    fn has_never_responded(&self, id: u64) -> bool {
        let peers = self.replica.member().status().peers;
        let mut matching_peers = peers.iter().filter(|peer| peer.id == id);
        matching_peers
            .any(|peer| !peer.voter && peer.progress.is_some_and(|(matched, _)| matched == 0))
    }

    pub(super) fn on_change(
        &mut self,
        change: MembershipChange,
        answer: oneshot::Sender<Result<(), ChangeError>>,
    ) {
        match self.replica.change(self.clock.now(), &change) {
            Ok(effects) => {
                self.membership_requests
                    .push(PendingMembershipRequest::Change(change, answer));
                self.perform(effects);
            }
            Err(error) => {
                // The requester may have disconnected.
                let _ = answer.send(Err(error));
            }
        }
    }

    /// Responds to the requests whose change has taken effect, or to all of them if this master is
    /// no longer the leader.
    pub(super) fn resolve_membership_requests(&mut self) {
        let leading = self.replica.is_leading();
        let members = self.replica.member().members();
        let status = self.replica.member().status();
        let is_voter = |id: u64| status.peers.iter().any(|p| p.id == id && p.voter);
        let mut unresolved = Vec::new();
        for request in std::mem::take(&mut self.membership_requests) {
            match request {
                PendingMembershipRequest::Join { id, answer }
                    if members.members.contains_key(&id) =>
                {
                    // Here and below, the requester may have disconnected.
                    let _ = answer.send(Ok(JoinOutcome {
                        id,
                        members: members.clone(),
                        removed: false,
                        is_retired: false,
                    }));
                }
                PendingMembershipRequest::Change(change, answer)
                    if match &change {
                        MembershipChange::Add { id, .. } => members.members.contains_key(id),
                        MembershipChange::Promote(id) => is_voter(*id),
                        MembershipChange::Remove(id) => !members.members.contains_key(id),
                        MembershipChange::Move { id, address } => {
                            members.id_at(address) == Some(*id)
                        }
                    } =>
                {
                    let _ = answer.send(Ok(()));
                }
                request if leading => unresolved.push(request),
                PendingMembershipRequest::Join { answer, .. } => {
                    let _ = answer.send(Err(ChangeError::NotLeader));
                }
                PendingMembershipRequest::Change(_, answer) => {
                    let _ = answer.send(Err(ChangeError::NotLeader));
                }
            }
        }
        self.membership_requests = unresolved;
    }

    /// If this master's address differs from the one in the log, reports the new address to the
    /// leader, or changes it directly as the leader.
    pub(super) fn announce_address(&mut self, leader: Option<String>) {
        let own_id = self.credentials.id;
        let members = &self.replica.member().members().members;
        let logged = members.get(&own_id).map(|member| &member.address);
        if logged.is_none_or(|logged| *logged == self.credentials.address) {
            self.announced_to = None;
            return;
        }
        // A leader at this master's old or new address is this master itself, whose leadership is
        // about to begin.
        let own_address = &self.credentials.address;
        let leader = leader.filter(|leader| Some(leader) != logged && leader != own_address);
        if self.replica.is_leading() {
            let (id, address) = (own_id, self.credentials.address.clone());
            let change = MembershipChange::Move { id, address };
            // Rejected while another change is in progress. This function runs again when that
            // change ends.
            if self.announced_to.as_ref() != Some(&self.credentials.address)
                && let Ok(effects) = self.replica.change(self.clock.now(), &change)
            {
                self.announced_to = Some(self.credentials.address.clone());
                self.perform(effects);
            }
            return;
        }
        if leader.is_some() && self.announced_to != leader {
            self.announced_to.clone_from(&leader);
            let credentials = self.credentials.clone();
            let (leader, address) = (leader.unwrap_or_default(), self.credentials.address.clone());
            tokio::spawn(async move {
                let request = allotment_proto::allot::JoinRequest {
                    id: own_id,
                    address,
                    cluster_id: Some(credentials.cluster_id.clone()),
                };
                let mut request = tonic::Request::new(request);
                credentials.add_headers(&mut request, None);
                let result = match connect(&leader, &credentials.transport).await {
                    Ok(mut client) => client.join(request).await.map_err(|s| s.to_string()),
                    Err(error) => Err(error.to_string()),
                };
                if let Err(reason) = result {
                    warn!(%leader, %reason, "the leader did not accept this master's new address");
                }
            });
        }
    }

    /// Encodes a backup of the current registry outside the loop.
    pub(super) fn on_backup(&self, answer: oneshot::Sender<Vec<u8>>) {
        let (registry, time) = self.replica.for_backup(self.clock.now());
        let frame = self.replica.member().backup_frame();
        let mut clusters = vec![self.credentials.cluster_id.clone()];
        clusters.extend_from_slice(&self.credentials.predecessor_clusters);
        tokio::task::spawn_blocking(move || {
            let state = entry::encode_registry(registry, time);
            // The requester may have disconnected.
            let _ = answer.send(frame.encode(state, clusters));
        });
    }
}
