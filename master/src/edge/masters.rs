//! The `Masters` gRPC service: Raft transport, leader discovery and membership changes.
//!
//! A Raft peer must present the cluster's secret before any of its messages is parsed (see Nomad's
//! CVE-2021-37218, where any certificate was sufficient). In a secured cluster the secret is never
//! sent in plaintext.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allotment_client::disk::DiskMonitor;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::masters_server::{Masters, MastersServer};
use allotment_proto::session::{HAND_OVER, LEADER, NOT_LEADING};
use allotment_proto::{MESSAGE_LEN_MAX, VERSION};
use allotment_raft::member::RaftRole;
use allotment_raft::members::MemberInfo;
use allotment_raft::{ChangeError, MembershipChange, RaftMemberInput};
use allotment_security::authority::hex;
use allotment_security::{Object, Right, sealed};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::access::AccessService;
use super::access::gate::AuthenticatedCall;
use super::backup_files::{self, BackupChunks, CHUNK_LEN};
use super::claims::MembershipClaimChecker;
use super::data_dir::new_id;
use super::handover::LeaderHandover;
use super::replica::frames;
use super::replica::frames::FrameAssembler;
use super::replica::{
    ADDRESS, ANSWERS, CLUSTER, FROM, LeadershipView, MasterCredentials, ReplicaHandle,
    ReplicaOverview, SECRET, TO, ToReplica,
};

/// The longest that a leader lookup may wait here.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(10);
/// The longest that a client may wait here for the masters or the CAs to change.
const REVISION_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long a membership change may take before the caller gets a timeout. The change may still be
/// committed later.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a status or a scrape waits for the size of the disk.
pub(super) const MEASURE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of Raft responses queued for one master. Further ones are dropped, as a
/// network might drop them.
const RAFT_RESPONSES_MAX: usize = 1024;

/// The masters and CAs that a client keeps track of.
struct AdvertisedMembership {
    /// The `host:port` of each master, sorted.
    masters: Vec<String>,
    /// The fingerprints of the CAs.
    authorities: Vec<String>,
    /// A digest of both lists. A client sends it back to wait for a change.
    revision: String,
}

/// The implementation of the `Masters` service.
#[derive(Debug, Clone)]
pub(super) struct MastersService {
    handle: ReplicaHandle,
    credentials: MasterCredentials,
    access: AccessService,
    claims: MembershipClaimChecker,
    handover: LeaderHandover,
    data_dir: Arc<Path>,
    disk: DiskMonitor,
}

/// Waits until this master is the leader, or a leader other than `excluded_leader` is known.
/// Returns the current view, even after a timeout.
///
/// `own_address` is this master's `host:port`. `excluded_leader` is a leader that the caller could
/// not reach, as `host:port` with or without `http://`.
pub(super) async fn wait_for_leader(
    view: &watch::Receiver<LeadershipView>,
    own_address: &str,
    excluded_leader: &str,
    wait: Duration,
) -> LeadershipView {
    let excluded_leader = excluded_leader
        .strip_prefix("http://")
        .unwrap_or(excluded_leader);
    let has_other_leader = |view: &LeadershipView| {
        let leader = view.leader.as_deref();
        leader.is_some_and(|leader| leader != own_address && leader != excluded_leader)
    };
    let mut receiver = view.clone();
    let leader_known = receiver.wait_for(|view| view.leading || has_other_leader(view));
    // An error means that the master is stopping and the view will not change again.
    let _ = tokio::time::timeout(wait, leader_known).await;
    view.borrow().clone()
}

fn stopping() -> Status {
    Status::unavailable("the master is stopping; connect to another")
}

/// The error returned by a master that is not the leader. The request had no effect.
pub(super) fn not_leading(leader: Option<&str>) -> Status {
    let Some(leader) = leader else {
        return Status::failed_precondition(format!(
            "{NOT_LEADING}, and no leader is known right now; try again in a moment"
        ));
    };
    let mut status = Status::failed_precondition(format!("{NOT_LEADING}; the leader is {leader}"));
    if let Ok(url) = format!("http://{leader}").parse() {
        status.metadata_mut().insert(LEADER, url);
    }
    status
}

/// Compares two secrets in a time that does not depend on where they differ.
fn same_secret(presented: &[u8], expected: &[u8]) -> bool {
    let mut differs = u8::from(presented.len() != expected.len());
    for (index, byte) in expected.iter().enumerate() {
        differs |= byte ^ presented.get(index).copied().unwrap_or_default();
    }
    std::hint::black_box(differs) == 0
}

pub(super) fn metadata_text<'a>(metadata: &'a MetadataMap, name: &str) -> &'a str {
    metadata
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

pub(super) fn metadata_hex(metadata: &MetadataMap, name: &str) -> u64 {
    u64::from_str_radix(metadata_text(metadata, name), 16).unwrap_or_default()
}

impl MastersService {
    pub(super) fn new(
        handle: ReplicaHandle,
        (credentials, access): (MasterCredentials, AccessService),
        handover: LeaderHandover,
        (data_dir, disk): (&Path, DiskMonitor),
    ) -> Self {
        Self {
            handle,
            credentials,
            access,
            claims: MembershipClaimChecker::default(),
            handover,
            data_dir: data_dir.into(),
            disk,
        }
    }

    pub(super) fn server(self) -> MastersServer<Self> {
        MastersServer::new(self).max_decoding_message_size(MESSAGE_LEN_MAX)
    }

    fn membership(&self) -> AdvertisedMembership {
        let mut masters = self.handle.view.borrow().masters.clone();
        masters.sort_unstable();
        masters.dedup();
        let published = Arc::clone(&self.handle.table.borrow());
        let authorities = published.fingerprints.clone();
        let digest = sealed::hash(&[masters.join(","), authorities.join(",")].join(" "));
        AdvertisedMembership {
            masters,
            authorities,
            revision: hex(digest.get(..8).unwrap_or_default()),
        }
    }

    /// Returns when the revision differs from `known_revision`, or this master loses leadership.
    async fn wait_for_revision_change(&self, known_revision: &str) {
        let (mut view, mut table) = (self.handle.view.clone(), self.handle.table.clone());
        loop {
            table.mark_unchanged();
            let leads = view.borrow_and_update().leading;
            if !leads || self.membership().revision != known_revision {
                return;
            }
            let changed = tokio::select! {
                changed = view.changed() => changed,
                changed = table.changed() => changed,
                () = self.handover.wait_for_start() => return,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Reports on this master's disk and certificate.
    async fn host_report(&self) -> Option<allot::HostReport> {
        let data_dir = Arc::clone(&self.data_dir);
        let credentials = self.credentials.transport.certificates.clone();
        let measure = move || allotment_client::host::report(&data_dir, &credentials);
        // A stalled disk must not hide the rest of the status.
        let measured = tokio::time::timeout(MEASURE_TIMEOUT, tokio::task::spawn_blocking(measure));
        measured.await.ok()?.ok()
    }

    /// Admits only masters that present the secret.
    fn check_secret(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(secret) = &self.credentials.secret else {
            return Err(Status::permission_denied(
                "this master is standalone; start it with --bootstrap to let others join",
            ));
        };
        if !same_secret(
            metadata_text(metadata, SECRET).as_bytes(),
            secret.as_bytes(),
        ) {
            return Err(Status::permission_denied(
                "the secret does not match this cluster's; pass the `secret` file from a \
                 master's data directory with --secret-file",
            ));
        }
        Ok(())
    }

    async fn send_to_replica(&self, message: ToReplica) -> Result<(), Status> {
        let sent = self.handle.inbox.send(message).await;
        sent.map_err(|_| stopping())
    }

    async fn overview(&self) -> Result<ReplicaOverview, Status> {
        let (reply_sender, reply_receiver) = oneshot::channel();
        self.send_to_replica(ToReplica::Inspect(reply_sender))
            .await?;
        reply_receiver.await.map_err(|_| stopping())
    }

    fn change_error_status(&self, error: &ChangeError) -> Status {
        match error {
            ChangeError::NotLeader => not_leading(self.handle.view.borrow().leader.as_deref()),
            ChangeError::Busy | ChangeError::Behind { .. } => {
                Status::unavailable(error.to_string())
            }
            ChangeError::Unknown(_) => Status::not_found(error.to_string()),
            ChangeError::Known(_) | ChangeError::Voter(_) => {
                Status::already_exists(error.to_string())
            }
            ChangeError::Quorum { .. } => Status::aborted(error.to_string()),
        }
    }

    /// Submits a membership change and waits until it is committed.
    async fn change(&self, change: MembershipChange) -> Result<(), Status> {
        let (reply_sender, reply_receiver) = oneshot::channel();
        self.send_to_replica(ToReplica::Change(change, reply_sender))
            .await?;
        let outcome = tokio::time::timeout(CHANGE_TIMEOUT, reply_receiver).await;
        let outcome = outcome
            .map_err(|_| {
                Status::deadline_exceeded(
                    "timed out waiting for the masters to commit the change; see `allot master \
                     check`",
                )
            })?
            .map_err(|_| stopping())?;
        outcome.map_err(|error| self.change_error_status(&error))
    }

    /// Finds a member by id or address.
    async fn find_member(&self, name: &str) -> Result<(u64, String), Status> {
        let overview = self.overview().await?;
        let number = u64::from_str_radix(name, 16).ok();
        let mut members = overview.addresses.into_iter();
        members
            .find(|(id, address)| number == Some(*id) || address == name)
            .ok_or_else(|| {
                let truncated: String = name.chars().take(100).collect();
                Status::not_found(format!(
                    "master {truncated:?} not found; see `allot master list`"
                ))
            })
    }

    async fn add_learner(&self, add: allot::AddMaster) -> Result<String, Status> {
        let address = checked_address(&add.address)?;
        let overview = self.overview().await?;
        if overview.addresses.values().any(|known| *known == address) {
            let message = format!("master {address} is already a member");
            return Err(Status::already_exists(message));
        }
        let info = MemberInfo {
            address: address.clone(),
            keep_learner: add.keep_learner,
        };
        let id = new_id();
        self.change(MembershipChange::Add { id, info }).await?;
        Ok(format!(
            "master {address} was added as a learner; start it on that host with `allot master \
             --join` and the secret"
        ))
    }

    /// Forwards the Raft messages of a stream until it ends. Call it only after
    /// [`Self::check_secret`].
    async fn receive_raft_frames(
        &self,
        mut frames: Streaming<allot::RaftFrame>,
        from: u64,
    ) -> Result<(), Status> {
        let mut assembler = FrameAssembler::default();
        while let Some(frame) = frames.message().await? {
            let Some(message) = assembler.add(frame)? else {
                continue;
            };
            if message.from != from {
                let text = "the sender of a Raft message does not match its stream";
                return Err(Status::invalid_argument(text));
            }
            // The leader may have stopped sending to a member before that learned of its removal.
            self.check_not_removed(from)?;
            self.send_to_replica(ToReplica::Raft(RaftMemberInput::Message(Box::new(message))))
                .await?;
        }
        Ok(())
    }

    fn check_not_removed(&self, id: u64) -> Result<(), Status> {
        if self.handle.view.borrow().removed.contains(&id) {
            return Err(Status::not_found(
                "that master was removed from the cluster; start it with --join to rejoin",
            ));
        }
        Ok(())
    }
}

fn checked_address(text: &str) -> Result<String, Status> {
    let address = text.strip_prefix("http://").unwrap_or(text);
    let address = address.trim_end_matches('/');
    let is_valid = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && host.len() <= 255
            && port.parse::<u16>().is_ok_and(|port| port > 0)
            && !host.contains(|c: char| c.is_whitespace() || c.is_control() || "/@?#,".contains(c))
    });
    if is_valid {
        return Ok(address.to_owned());
    }
    let truncated: String = text.chars().take(100).collect();
    let message = format!("{truncated:?} is not a valid master address; use host:port");
    Err(Status::invalid_argument(message))
}

#[tonic::async_trait]
impl Masters for MastersService {
    async fn get_leader(
        &self,
        request: Request<allot::GetLeaderRequest>,
    ) -> Result<Response<allot::GetLeaderResponse>, Status> {
        let request = request.into_inner();
        let wait = Duration::from_millis(request.wait_ms.unwrap_or_default().into());
        let unlike = request.unlike.as_deref().unwrap_or_default();
        let own_address = self.credentials.address.as_str();
        let mut view = if let Some(known) = &request.revision {
            // Without a change, the response is the same as before.
            let _ = tokio::time::timeout(
                wait.min(REVISION_WAIT_MAX),
                self.wait_for_revision_change(known),
            )
            .await;
            self.handle.view.borrow().clone()
        } else {
            if self.handover.has_begun() {
                let mut view = self.handle.view.clone();
                let resigned = view.wait_for(|view| !view.leading || view.is_sole_voter);
                let _ = tokio::time::timeout(wait.min(super::RESIGN_GRACE), resigned).await;
            }
            tokio::select! {
                biased;
                view = wait_for_leader(&self.handle.view, own_address, unlike, wait.min(LEADER_WAIT_MAX)) => view,
                () = self.handover.ended() => return Err(stopping()),
            }
        };
        let is_resigning = view.leading && self.handover.has_begun();
        // A waiting caller treats "no leader" as a lost quorum. After an error it tries the other
        // masters.
        if is_resigning && !view.is_sole_voter && !wait.is_zero() && request.revision.is_none() {
            return Err(stopping());
        }
        view.leading &= !is_resigning;
        let leader = view.leader_seen_from(own_address);
        let AdvertisedMembership {
            masters,
            authorities,
            revision,
        } = self.membership();
        Ok(Response::new(allot::GetLeaderResponse {
            leader: leader.map(|leader| format!("http://{leader}")),
            here: view.leading,
            cluster_id: self.credentials.cluster_id.clone(),
            term: view.term,
            spread_seconds: view.spread_seconds(),
            masters,
            authorities,
            revision: Some(revision),
            succeeds: self.credentials.predecessor_clusters.clone(),
        }))
    }

    async fn get_status(
        &self,
        request: Request<allot::GetMasterStatusRequest>,
    ) -> Result<Response<allot::MasterStatus>, Status> {
        let may_view = AuthenticatedCall::from_request(&request)
            .caller
            .can(Right::View, Object::Something);
        let (host, secret_problem) = if may_view {
            let problem = tokio::time::timeout(MEASURE_TIMEOUT, self.access.secret_problem());
            let (host, problem) = tokio::join!(self.host_report(), problem);
            (host, problem.ok().flatten())
        } else {
            (None, None)
        };
        let locked_out = self.handle.table.borrow().access.locked_out().len();
        let ReplicaOverview { status, addresses } = self.overview().await?;
        let own_id = self.credentials.id;
        let address_of = |id: u64| addresses.get(&id).cloned().unwrap_or_default();
        let masters = status.peers.iter().map(|peer| allot::MasterView {
            id: peer.id,
            address: address_of(peer.id),
            role: if peer.voter { "voter" } else { "learner" }.to_owned(),
            leader: status.leader == Some(peer.id),
            matched: peer.progress.map(|(matched, _)| matched),
            active: peer.progress.map(|(_, active)| active),
        });
        let role = match status.role {
            RaftRole::Leader => "leader",
            RaftRole::Follower => "follower",
            RaftRole::Candidate => "candidate",
            RaftRole::Learner => "learner",
        };
        let mut response = Response::new(allot::MasterStatus {
            cluster_id: self.credentials.cluster_id.clone(),
            id: own_id,
            address: address_of(own_id),
            role: role.to_owned(),
            term: status.term,
            leader: status.leader.map(address_of).filter(|a| !a.is_empty()),
            committed: status.committed,
            last: status.last,
            masters: masters.collect(),
            version: VERSION.to_owned(),
            joinable: self.credentials.secret.is_some(),
            locked_out: u32::try_from(locked_out).ok(),
            host,
            secret_problem,
        });
        (self.disk.health()).inspect(|health| health.add_to(response.metadata_mut()));
        Ok(response)
    }

    async fn join(
        &self,
        request: Request<allot::JoinRequest>,
    ) -> Result<Response<allot::JoinResponse>, Status> {
        self.check_secret(request.metadata())?;
        let join = request.into_inner();
        if let Some(joiner_cluster) = &join.cluster_id
            && *joiner_cluster != self.credentials.cluster_id
        {
            return Err(Status::permission_denied(format!(
                "the data directory belongs to cluster {}, but this is cluster {}; move the \
                 directory aside to join this cluster",
                joiner_cluster.chars().take(100).collect::<String>(),
                self.credentials.cluster_id
            )));
        }
        if join.id == 0 {
            return Err(Status::invalid_argument(
                "a master's member id must not be 0",
            ));
        }
        let address = checked_address(&join.address)?;
        let (reply_sender, reply_receiver) = oneshot::channel();
        self.send_to_replica(ToReplica::Join {
            id: join.id,
            address,
            answer: reply_sender,
        })
        .await?;
        let joined = tokio::time::timeout(CHANGE_TIMEOUT, reply_receiver).await;
        let joined = joined
            .map_err(|_| {
                Status::unavailable(
                    "timed out waiting for the masters to commit the change; try again",
                )
            })?
            .map_err(|_| stopping())?
            .map_err(|error| self.change_error_status(&error))?;
        if joined.is_retired {
            return Err(Status::permission_denied(
                "this master was retired with its machine; stop it, or move its data directory \
                 away to join as a new one",
            ));
        }
        Ok(Response::new(allot::JoinResponse {
            cluster_id: self.credentials.cluster_id.clone(),
            id: joined.id,
            members: joined.members.to_wire(),
            removed: joined.removed,
            succeeds: self.credentials.predecessor_clusters.clone(),
        }))
    }

    async fn change(
        &self,
        request: Request<allot::ChangeMastersRequest>,
    ) -> Result<Response<allot::ChangeMastersResponse>, Status> {
        use allot::change_masters_request::Change as ChangeMastersRequestKind;
        {
            let view = self.handle.view.borrow();
            if !view.leading {
                return Err(not_leading(view.leader.as_deref()));
            }
        }
        let hands_over = request.metadata().contains_key(HAND_OVER);
        let message = match request.into_inner().change {
            Some(ChangeMastersRequestKind::Add(add)) => self.add_learner(add).await?,
            Some(ChangeMastersRequestKind::Remove(name)) => {
                let (id, address) = self.find_member(&name).await?;
                if id == self.credentials.id && hands_over {
                    self.send_to_replica(ToReplica::Resign).await?;
                    return Err(Status::unavailable(format!(
                        "master {address} is handing over its leadership; try again"
                    )));
                }
                if id == self.credentials.id {
                    return Err(Status::failed_precondition(format!(
                        "master {address} is the leader; stop it so that another master takes \
                         over, then remove it"
                    )));
                }
                MastersService::change(self, MembershipChange::Remove(id)).await?;
                format!("master {address} is no longer a member")
            }
            Some(ChangeMastersRequestKind::Promote(name)) => {
                let (id, address) = self.find_member(&name).await?;
                MastersService::change(self, MembershipChange::Promote(id)).await?;
                format!("master {address} is now a voter")
            }
            None => {
                return Err(Status::invalid_argument("the request specifies no change"));
            }
        };
        Ok(Response::new(allot::ChangeMastersResponse { message }))
    }

    type DeliverStream = ReceiverStream<Result<allot::RaftFrame, Status>>;

    async fn deliver(
        &self,
        request: Request<Streaming<allot::RaftFrame>>,
    ) -> Result<Response<Self::DeliverStream>, Status> {
        // This precedes the check of the secret, because a master that lost its data directory has
        // a different secret.
        let replica = self.handle.inbox.clone();
        self.claims
            .check_caller(&request, &self.credentials, replica);
        let metadata = request.metadata();
        self.check_secret(metadata)?;
        let (from, to) = (metadata_hex(metadata, FROM), metadata_hex(metadata, TO));
        if metadata_text(metadata, CLUSTER) != self.credentials.cluster_id
            || to != self.credentials.id
        {
            return Err(Status::permission_denied(
                "the request was meant for a different master; check the addresses",
            ));
        }
        self.check_not_removed(from)?;
        let (response_sender, stream) = mpsc::channel(RAFT_RESPONSES_MAX);
        self.send_to_replica(ToReplica::PeerConnected {
            from,
            // An older version does not send its address, so the address in the log is used.
            address: checked_address(metadata_text(metadata, ADDRESS)).ok(),
            answers: metadata
                .contains_key(ANSWERS)
                .then(|| response_sender.downgrade()),
        })
        .await?;
        let (masters, frames) = (self.clone(), request.into_inner());
        tokio::spawn(async move {
            let outcome = masters.receive_raft_frames(frames, from).await;
            // The sender may have disconnected.
            let _ = response_sender.send(outcome.map(|()| frames::end())).await;
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type BackupStream = BackupChunks;

    async fn backup(
        &self,
        request: Request<allot::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let is_secured = self.handle.table.borrow().access.is_secured();
        let security = (&self.access.keys, is_secured);
        if let Some(file) = backup_files::serve(&request, &self.data_dir, security).await? {
            return Ok(file);
        }
        {
            let view = self.handle.view.borrow();
            if !view.leading {
                return Err(not_leading(view.leader.as_deref()));
            }
        }
        let (reply_sender, reply_receiver) = oneshot::channel();
        self.send_to_replica(ToReplica::Backup(reply_sender))
            .await?;
        let mut bytes = Bytes::from(reply_receiver.await.map_err(|_| stopping())?);
        let (chunks, stream) = mpsc::channel(4);
        tokio::spawn(async move {
            while !bytes.is_empty() {
                let data = bytes.split_to(bytes.len().min(CHUNK_LEN));
                // The caller may have disconnected.
                if chunks.send(Ok(allot::BackupChunk { data })).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_secret_matches() {
        let expected = b"0123456789abcdef";
        assert!(same_secret(expected, expected));
        for wrong in [
            &b""[..],
            b"0123456789abcde",
            b"0123456789abcdeg",
            b"0123456789abcdef0",
        ] {
            assert!(!same_secret(wrong, expected));
        }
    }

    #[test]
    fn master_address_requires_host_and_port() {
        assert_eq!(checked_address("http://a:5050/").unwrap(), "a:5050");
        for wrong in ["a", "a:0", ":1", "a b:1", "a:1,b:2", "a:99999"] {
            assert!(checked_address(wrong).is_err(), "{wrong}");
        }
    }
}
