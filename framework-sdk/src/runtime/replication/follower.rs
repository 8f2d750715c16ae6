//! Receives a leader's changes, as a replica or for a backup.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_client::channel::innermost;
use allotment_client::disk::DiskFaultKind;
use allotment_proto::allot::follower_message::Message;
use allotment_proto::allot::replication_client::ReplicationClient;
use allotment_proto::allot::{
    FollowerHello, FollowerMessage, ReplicaIdentity, ReplicaInventory, ReplicationBatch,
};
use allotment_types::ExponentialBackoff;
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tracing::{info, warn};

use super::directory::{ProcessMembership, ReplicatedDirectory};
use super::error::{ReplicationError, blocking};
use super::group::{Admission, LocalReplica, ReplicaGroup};
use super::health::{FAULT_POLL_INTERVAL, LACKS_CHANGES};
use super::lock;
use super::position::FollowerCopy;
use super::registry::GroupRecord;
use super::server::{COPY_HEADER, DATABASE_HEADER};
use super::tree::DataTree;
use super::writer::ReplicaWriter;
use crate::channel;
use crate::security::{Credentials, PrincipalKind};

/// The delays between attempts to follow the same leader.
const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// A leader that sends no barrier for this long may be lost.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The entries or digests in one message. With the longest paths, it stays below gRPC's limit.
const INVENTORY_CHUNK: usize = 512;

/// A call of `Follow`.
struct LeaderConnection {
    url: String,
    requests: mpsc::Sender<FollowerMessage>,
    batches: Streaming<ReplicationBatch>,
    /// The name of the leader's database file.
    database: Option<String>,
}

/// The permit moves with the writer, because a blocking thread outlives a cancelled task.
type PermittedWriter = (ReplicaWriter, Option<OwnedMutexGuard<()>>);

fn leader_error(url: &str, reason: impl ToString) -> ReplicationError {
    let (url, reason) = (url.to_owned(), reason.to_string());
    ReplicationError::Leader { url, reason }
}

impl LeaderConnection {
    async fn open(
        url: &str,
        credentials: &Credentials,
        copy: FollowerCopy,
    ) -> Result<Self, ReplicationError> {
        let endpoint = channel::endpoint(url).map_err(|error| leader_error(url, error))?;
        let connected = credentials.connect(&endpoint, PrincipalKind::Program).await;
        let connected = connected.map_err(|error| leader_error(url, innermost(&error)))?;
        // The follower waits while the leader does not read its acknowledgements.
        let (requests, outgoing) = mpsc::channel(16);
        let mut request = tonic::Request::new(ReceiverStream::new(outgoing));
        if let Ok(copy) = serde_json::json!(copy).to_string().parse() {
            request.metadata_mut().insert(COPY_HEADER, copy);
        }
        let response = ReplicationClient::new(connected).follow(request).await;
        let response =
            response.map_err(|status| leader_error(url, channel::status_text(&status)))?;
        let database = response.metadata().get(DATABASE_HEADER);
        let database = database
            .and_then(|name| name.to_str().ok())
            .map(str::to_owned);
        Ok(Self {
            url: url.to_owned(),
            requests,
            batches: response.into_inner(),
            database,
        })
    }

    /// A closed stream is reported by [`Self::receive`], with the leader's reason.
    async fn send(&mut self, message: Message) {
        let message = Some(message);
        let _closed = self.requests.send(FollowerMessage { message }).await;
    }

    /// Describes the local copy, and receives the differences. Returns the first barrier.
    async fn catch_up(
        &mut self,
        tree: DataTree,
        permit: Option<OwnedMutexGuard<()>>,
        hello: FollowerHello,
    ) -> Result<(PermittedWriter, u64), ReplicationError> {
        let (writer, (listing, digests)) = blocking(move || {
            let in_use = || {
                ReplicationError::io("lock", &tree.root)(std::io::ErrorKind::ResourceBusy.into())
            };
            let mut writer = ReplicaWriter::open(&tree)?.ok_or_else(in_use)?;
            let inventory = writer.inventory()?;
            Ok::<_, ReplicationError>(((writer, permit), inventory))
        })
        .await?;
        let entries: Vec<_> = listing
            .into_iter()
            .map(|(path, stamp)| stamp.to_entry(&path))
            .collect();
        for chunk in entries.chunks(INVENTORY_CHUNK) {
            let (entries, block_digests) = (chunk.to_vec(), Vec::new());
            self.send(Message::Inventory(ReplicaInventory {
                entries,
                block_digests,
            }))
            .await;
        }
        for chunk in digests.chunks(INVENTORY_CHUNK) {
            let (entries, block_digests) = (Vec::new(), chunk.to_vec());
            self.send(Message::Inventory(ReplicaInventory {
                entries,
                block_digests,
            }))
            .await;
        }
        self.send(Message::Hello(hello)).await;
        self.receive(writer).await
    }

    /// Applies changes until a barrier is durable, and returns it.
    async fn receive(
        &mut self,
        mut writer: PermittedWriter,
    ) -> Result<(PermittedWriter, u64), ReplicationError> {
        loop {
            let batch = self.batches.message().await;
            let batch =
                batch.map_err(|status| leader_error(&self.url, channel::status_text(&status)))?;
            let batch = batch.ok_or_else(|| leader_error(&self.url, "it ended the stream"))?;
            let barrier;
            (barrier, writer) = blocking(move || (writer.0.apply(batch), writer)).await;
            if let Some(barrier) = barrier? {
                return Ok((writer, barrier));
            }
        }
    }
}

/// Copies the data directory of the leader at `leader_url`, while it serves, into a directory that
/// is empty or missing. The copy is the state at one instant. It needs the permission `administer`.
///
/// # Errors
/// The process there is not the leader or denies access, or the copy cannot be written.
pub fn download<'a>(
    leader_url: &'a str,
    credentials: &'a Credentials,
    destination: &'a Path,
) -> BoxFuture<'a, Result<(), ReplicationError>> {
    Box::pin(async move {
        let no_copy = FollowerCopy::default();
        let mut connection = LeaderConnection::open(leader_url, credentials, no_copy).await?;
        let mut tree = DataTree::new(destination.to_owned(), None, |_| true);
        let database = connection.database.take();
        if database
            .as_ref()
            .is_some_and(|name| !tree.contains(name.as_ref()))
        {
            return Err(leader_error(leader_url, "its database has an invalid name"));
        }
        tree.database = database;
        if std::fs::read_dir(destination).is_ok_and(|mut entries| entries.next().is_some()) {
            let error = std::io::ErrorKind::DirectoryNotEmpty.into();
            return Err(ReplicationError::io("copy into", destination)(error));
        }
        tree.initialize()?;
        let private = tree.private("");
        connection
            .catch_up(tree, None, FollowerHello::default())
            .await?;
        std::fs::remove_dir_all(&private).map_err(ReplicationError::io("remove", &private))
    })
}

impl ReplicatedDirectory {
    /// Follows each leader while this process does not lead. Returns why the process must stop.
    pub(super) async fn follow_leaders(self) -> ReplicationError {
        let mut term = self.0.term.subscribe();
        loop {
            drop(term.wait_for(Option::is_none).await);
            tokio::select! {
                biased;
                _ = term.wait_for(Option::is_some) => {}
                result = self.follow_until_error() => {
                    let Err(error) = result;
                    return error;
                }
            }
        }
    }

    async fn follow_until_error(&self) -> Result<std::convert::Infallible, ReplicationError> {
        let membership = self.0.membership.get().ok_or(ReplicationError::NotLeader)?;
        let mut changes = self.0.record.subscribe();
        let (mut pause, mut last_problem) = (RETRY.first, String::new());
        loop {
            while self.0.tree.disk.device_fault().is_some() {
                tokio::time::sleep(FAULT_POLL_INTERVAL).await;
            }
            changes.mark_unchanged();
            // A record from the watch could be outdated, and name a leader that was replaced.
            let Ok(record) = membership.registry.record().await else {
                tokio::time::sleep(pause).await;
                pause = RETRY.after(pause);
                continue;
            };
            let local = match self.load().await {
                Err(_) if self.0.tree.disk.device_fault().is_some() => continue,
                loaded => loaded?,
            };
            if record.retired.contains(&local.id) {
                return Err(ReplicationError::Retired(self.root().to_owned()));
            }
            let group = match (
                local.admission(record.group.as_ref(), self.0.policy),
                record.group.clone(),
            ) {
                (Admission::Refuse, group) => {
                    return Err(self.refusal(&membership.framework, &local, group.as_ref()));
                }
                (Admission::Candidate | Admission::Follow, Some(group))
                    if group.leader != local.id =>
                {
                    group
                }
                _ => {
                    let _never_closed = changes.changed().await;
                    continue;
                }
            };
            if group.election_key != membership.election_key {
                return Err(ReplicationError::GroupReplaced);
            }
            let is_replaced = |latest: &GroupRecord| {
                let is_same = |it: &ReplicaGroup| (&it.id, it.term) == (&group.id, group.term);
                let is_over = !latest.group.as_ref().is_some_and(is_same)
                    || latest.retired.contains(&local.id);
                latest.version > record.version && is_over
            };
            // The watch takes up to ten seconds to notice a master that was lost with the leader,
            // so a silent leader also prompts reads of the record.
            let is_heard = AtomicBool::new(false);
            let poll_until_replaced = async {
                loop {
                    tokio::time::sleep(SILENCE_MAX).await;
                    if !is_heard.swap(false, Ordering::Relaxed)
                        && (membership.registry.record().await).is_ok_and(|it| is_replaced(&it))
                    {
                        return;
                    }
                }
            };
            let follow_and_pause = async {
                let Err(error) = self
                    .follow(
                        membership,
                        &local,
                        (&record, &group),
                        (&mut pause, &is_heard),
                    )
                    .await;
                self.0.tree.report(&error);
                if error.to_string() != last_problem {
                    last_problem = error.to_string();
                    warn!(%error, "not following the leader");
                }
                tokio::time::sleep(pause).await;
            };
            let is_new_term = tokio::select! {
                () = follow_and_pause => false,
                _ = changes.wait_for(is_replaced) => true,
                () = poll_until_replaced => true,
            };
            pause = if is_new_term {
                RETRY.first
            } else {
                RETRY.after(pause)
            };
        }
    }

    /// Follows the leader of `group` until the stream ends. Resets `pause` once it has caught up,
    /// and sets `is_heard` at every later barrier.
    async fn follow(
        &self,
        membership: &ProcessMembership,
        local: &LocalReplica,
        (record, group): (&GroupRecord, &ReplicaGroup),
        (pause, is_heard): (&mut Duration, &AtomicBool),
    ) -> Result<std::convert::Infallible, ReplicationError> {
        let leader = group.members.get(&group.leader);
        let url = leader.map_or("", |leader| leader.url.as_str());
        let is_member = local.group.as_ref() == Some(&group.id);
        if is_member && local.term > group.term {
            let reason =
                "its state is older than this replica's; stop it, so that this one can lead";
            return Err(leader_error(url, reason));
        }
        let permit = Arc::clone(&self.0.write_permit).lock_owned().await;
        if !is_member {
            self.save(&group.id, 0, true).await?;
        }
        let (tree, disk) = (&self.0.tree, &self.0.tree.disk);
        let read_position =
            |tree: &DataTree| tree.complete_journal().map(|_| (tree.hint(), permit));
        let (position, permit) = tree.run(read_position).await?;
        let is_behind =
            (record.acknowledged.as_ref()).is_some_and(|it| it.is_beyond(group, position));
        if is_behind && group.is_in_sync(&local.id) && disk.content_fault().is_none() {
            disk.report(DiskFaultKind::Reverted, LACKS_CHANGES);
        }
        let (n_faults, is_damaged) = (disk.n_faults(), disk.content_fault().is_some());
        let copy = FollowerCopy {
            position,
            is_damaged,
        };
        let mut connection = LeaderConnection::open(url, &membership.credentials, copy).await?;
        let hello = FollowerHello {
            replica: Some(ReplicaIdentity {
                id: local.id.clone(),
                url: membership.member.url.clone(),
                host: membership.member.host.clone(),
            }),
            group: Some(group.id.clone()),
            term: Some(group.term),
        };
        let (mut writer, mut barrier) = connection
            .catch_up(self.0.tree.clone(), Some(permit), hello)
            .await?;
        self.save(&group.id, group.term, true).await?;
        let start_following = |tree: &DataTree| {
            tree.set_following(true);
            Ok(tree.has_damaged_files())
        };
        let has_damaged_files = tree.run(start_following).await?;
        if disk.n_faults() == n_faults && !has_damaged_files {
            disk.on_repaired();
        }
        *lock(&self.0.scrubbed) = writer
            .0
            .checked_file()
            .map(Arc::downgrade)
            .unwrap_or_default();
        *pause = RETRY.first;
        info!(
            leader = url,
            term = group.term,
            "this replica has caught up"
        );
        let stream = async {
            loop {
                *lock(&self.0.acknowledged) = Some(writer.0.position());
                connection.send(Message::Acknowledged(barrier)).await;
                (writer, barrier) = connection.receive(writer).await?;
                is_heard.store(true, Ordering::Relaxed);
            }
        };
        // Connecting again compares the copies, and so repairs this one.
        tokio::select! {
            ended = stream => ended,
            fault = self.wait_for_fault() => Err(leader_error(url, fault)),
        }
    }
}
