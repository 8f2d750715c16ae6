//! The store's gRPC service and its watchers.
//!
//! The core reports changes in order, once they are durable. This module sends them to the watchers
//! of the affected keys. A watcher is registered at the moment its initial reply is produced, so it
//! receives every change exactly once.

use std::sync::Arc;

use allotment_proto::allot;
use allotment_proto::allot::store_server::Store;
use allotment_proto::allot::store_watch_event::Event as StoreWatchEventKind;
use allotment_security::teams::STACKS_NAMESPACE;
use allotment_security::{Object, PrincipalKind, Right};
use futures_util::StreamExt as _;
use tonic::{Request as GrpcRequest, Response, Status};

use super::access::gate::{AuthenticatedCall, denied};
use super::driver::{CoreLoopEvent, CoreReplyResult};
use super::grpc::{BoxStream, CoreService, refusal_status, reply_mismatch, stopping};
use super::outbox::{OutboxLimits, PeerOutbox, outbox};
use crate::access::{AccessControl, NAMESPACE, SECRETS_NAMESPACE};
use crate::internal::core::registry::{StoreRecord, StoredEntry};
use crate::internal::core::{MasterReply, MasterRequest};

/// The maximum number of concurrent watches.
///
/// Each framework standby has one, so normal use is far below the limit. Beyond it new watches are
/// rejected, because existing clients depend on theirs.
const WATCHERS_MAX: usize = 1000;

impl OutboxLimits {
    /// Enough for several seconds of the busiest store. The values share their memory with the
    /// store.
    pub(super) const STORE_WATCHER: Self = Self {
        items: 16_384,
        bytes: 64 * 1024 * 1024,
    };
}

/// An item in a watcher's queue. It is converted to messages when it is read.
#[derive(Debug)]
pub(super) enum StoreWatchUpdate {
    /// The current entries. They are bounded by the size of a namespace and share their memory with
    /// it.
    Snapshot(Vec<(Arc<str>, StoredEntry)>, u64),
    /// A commit that changed some of the watched keys.
    Changed(Arc<StoreRecord>, Arc<str>),
}

/// One watch on a key prefix in a namespace.
#[derive(Debug)]
pub(super) struct StoreKeyWatcher {
    namespace: String,
    prefix: Arc<str>,
    outbox: PeerOutbox<StoreWatchUpdate>,
}

/// All open watches.
#[derive(Debug, Default)]
pub(super) struct StoreKeyWatchers(Vec<StoreKeyWatcher>);

impl StoreKeyWatcher {
    pub(super) fn new(
        request: &allot::StoreWatchRequest,
        outbox: PeerOutbox<StoreWatchUpdate>,
    ) -> Self {
        Self {
            namespace: request.namespace.clone(),
            prefix: request.prefix.as_str().into(),
            outbox,
        }
    }

    /// Ends the watch with an error.
    pub(super) fn end(&self, status: Status) {
        self.outbox.end(Err(status));
    }

    fn is_affected_by(&self, change: &StoreRecord) -> bool {
        let has_prefix = |key: &str| key.starts_with(&*self.prefix);
        self.namespace == change.namespace && change.changes.iter().any(|c| has_prefix(&c.key))
    }
}

impl StoreKeyWatchers {
    /// Registers a watcher, with the core's reply as its initial state.
    pub(super) fn add(&mut self, watcher: StoreKeyWatcher, reply: CoreReplyResult) {
        let (entries, version) = match reply {
            Ok(MasterReply::Watched { entries, version }) => (entries, version),
            Ok(_) => return watcher.end(reply_mismatch()),
            Err(refusal) => return watcher.end(refusal_status(refusal)),
        };
        self.0.retain(|watcher| !watcher.outbox.is_gone());
        if self.0.len() >= WATCHERS_MAX {
            return watcher.end(Status::resource_exhausted(format!(
                "the limit of {WATCHERS_MAX} open watches is reached; close one before opening \
                 another"
            )));
        }
        // An empty queue has room.
        let _ = watcher
            .outbox
            .push(StoreWatchUpdate::Snapshot(entries, version), 0);
        self.0.push(watcher);
    }

    /// Sends a commit to the watchers of the keys that it changes.
    pub(super) fn notify(&mut self, change: &Arc<StoreRecord>) {
        self.0.retain(|watcher| {
            if watcher.outbox.is_gone() {
                return false;
            }
            if !watcher.is_affected_by(change) {
                return true;
            }
            let values = change.changes.iter().flat_map(|change| &change.value);
            let bytes = values.map(|value| value.len()).sum();
            let update = StoreWatchUpdate::Changed(Arc::clone(change), Arc::clone(&watcher.prefix));
            watcher.outbox.push(update, bytes) == Ok(())
        });
    }

    /// Aborts all watches.
    pub(super) fn abort_all(&mut self, status: impl Fn() -> Status) {
        for watcher in self.0.drain(..) {
            watcher.outbox.abort(status());
        }
    }
}

fn entry(key: String, entry: StoredEntry) -> allot::StoreEntry {
    allot::StoreEntry {
        key,
        value: entry.value,
        version: entry.version,
    }
}

/// Converts a queued item to watch events.
fn watch_events(update: StoreWatchUpdate) -> BoxStream<allot::StoreWatchEvent> {
    let message = |event| Ok(allot::StoreWatchEvent { event: Some(event) });
    match update {
        StoreWatchUpdate::Snapshot(entries, version) => {
            let mark = StoreWatchEventKind::Mark(allot::StoreMark { version });
            let entries = entries.into_iter();
            let present = entries
                .map(|(key, stored)| StoreWatchEventKind::Entry(entry(key.to_string(), stored)));
            let messages = present.chain(std::iter::once(mark)).map(message);
            Box::pin(futures_util::stream::iter(messages))
        }
        StoreWatchUpdate::Changed(record, prefix) => {
            let version = record.version;
            let watched = record
                .changes
                .iter()
                .filter(|change| change.key.starts_with(&*prefix));
            let events: Vec<_> = watched
                .map(|change| {
                    let key = change.key.clone();
                    message(match &change.value {
                        Some(value) => StoreWatchEventKind::Entry(allot::StoreEntry {
                            key,
                            value: value.clone(),
                            version,
                        }),
                        None => StoreWatchEventKind::Deleted(allot::StoreDeletion { key, version }),
                    })
                })
                .collect();
            Box::pin(futures_util::stream::iter(events))
        }
    }
}

/// The namespace in which `allot backup` records its last success. Only administrators write it,
/// because a forged record would silence the backup alerts.
pub(super) const BACKUPS_NAMESPACE: &str = "allotment/backups";

/// The namespaces that no client can read or write.
const MASTERS_NAMESPACES: [&str; 6] = [
    NAMESPACE,
    crate::internal::core::LIMITS_NAMESPACE,
    crate::internal::core::KEPT_ROOM_NAMESPACE,
    SECRETS_NAMESPACE,
    crate::internal::core::accounting::NAMESPACE,
    crate::internal::core::network::NAMESPACE,
];

/// The audit log's object for a user's commit: the namespace, and the first keys that it deletes.
fn commit_audit_object(request: &allot::StoreCommitRequest) -> String {
    const KEYS_MAX: usize = 8;
    const KEY_CHARS_MAX: usize = 100;
    let mut object = format!("namespace {}", request.namespace);
    let mut deleted = request.operations.iter().filter(|op| op.value.is_none());
    for (index, op) in deleted.by_ref().take(KEYS_MAX).enumerate() {
        let key: String = op.key.chars().take(KEY_CHARS_MAX).collect();
        let separator = if index == 0 { ", deleting" } else { "," };
        object += &format!("{separator} {key:?}");
    }
    match deleted.count() {
        0 => object,
        n => format!("{object} and {n} more"),
    }
}

/// Checks access to a key or prefix of the stacks namespace. A team's keys need `run:/TEAM`. All
/// others, which have the team `-`, need an administrator.
fn may_use_stacks(call: &AuthenticatedCall, key: &str) -> Result<(), Status> {
    let mut parts = key.splitn(3, '/').skip(1);
    let allowed = match (parts.next(), parts.next()) {
        (Some(team), Some(_)) if team.starts_with(|c: char| c.is_ascii_lowercase()) => {
            let path = format!("/{team}");
            call.caller.may(Right::Run, Object::App(&path))
        }
        _ => call.caller.may(Right::Administer, Object::Cluster),
    };
    allowed.map_err(denied)
}

impl CoreService {
    /// Checks that the caller owns a namespace.
    ///
    /// An unowned namespace is claimed by the first caller who writes to it, or who reads it
    /// without cluster-wide `run`: a watch must not outlive another caller's claim.
    async fn check_namespace_owner(
        &self,
        call: &AuthenticatedCall,
        namespace: &str,
        keys: &[&str],
        is_write: bool,
    ) -> Result<(), Status> {
        // A listing of the empty namespace returns the names of all namespaces.
        if namespace.is_empty() {
            return call.may(Right::Administer, Object::Cluster);
        }
        call.set_audit_object(format!("namespace {namespace}"));
        if namespace == STACKS_NAMESPACE {
            return keys.iter().try_for_each(|key| may_use_stacks(call, key));
        }
        if [
            BACKUPS_NAMESPACE,
            allotment_proto::session::RETIRED_MASTERS_NAMESPACE,
        ]
        .contains(&namespace)
        {
            let right = if is_write {
                Right::Administer
            } else {
                Right::View
            };
            return call.may(right, Object::Cluster);
        }
        if MASTERS_NAMESPACES.contains(&namespace) {
            return Err(Status::permission_denied(format!(
                "namespace {namespace} is reserved for the masters; choose another namespace"
            )));
        }
        if !call.caller.is_limited() {
            return Ok(());
        }
        let access = |table: &AccessControl| {
            table
                .owns_namespace(&call.caller, namespace)
                .map_err(denied)
        };
        let only_reads = !is_write && call.caller.can(Right::Run, Object::Cluster);
        if access(&self.table.borrow().access)? || only_reads {
            return Ok(());
        }
        let check_owner = |table: &mut AccessControl| {
            let is_owner = access(table)?;
            if !is_owner {
                table.claim_namespace(&call.caller, namespace);
            }
            Ok(((), !is_owner))
        };
        self.update(check_owner).await
    }
}

#[tonic::async_trait]
impl Store for CoreService {
    async fn commit(
        &self,
        request: GrpcRequest<allot::StoreCommitRequest>,
    ) -> Result<Response<allot::StoreCommitResponse>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        // Service accounts renew their leases all the time, and so does `allot stack`.
        let is_renewal = request.namespace == STACKS_NAMESPACE
            && matches!(&request.operations[..], [op] if op.key.starts_with("lease/") && op.lease_ms.is_some() && op.expected_version() > 0);
        if call.caller.kind() == Some(PrincipalKind::User) && !is_renewal {
            call.audit();
            if request.namespace != STACKS_NAMESPACE {
                call.set_audit_object(commit_audit_object(&request));
            }
        }
        let keys: Vec<&str> = request.operations.iter().map(|op| &*op.key).collect();
        self.check_namespace_owner(&call, &request.namespace, &keys, true)
            .await?;
        match self.request(MasterRequest::StoreCommit(request)).await? {
            MasterReply::Committed(version) => {
                Ok(Response::new(allot::StoreCommitResponse { version }))
            }
            _ => Err(reply_mismatch()),
        }
    }

    type ListStream = BoxStream<allot::StoreEntry>;

    async fn list(
        &self,
        request: GrpcRequest<allot::StoreListRequest>,
    ) -> Result<Response<Self::ListStream>, Status> {
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        // A framework's values can be confidential, so a user's read is audited. The values of
        // stacks contain only placeholders.
        if call.caller.kind() == Some(PrincipalKind::User) && request.namespace != STACKS_NAMESPACE
        {
            call.audit();
        }
        let lists_namespaces = request.namespace.is_empty();
        self.check_namespace_owner(&call, &request.namespace, &[&request.prefix], false)
            .await?;
        match self.request(MasterRequest::StoreList(request)).await? {
            MasterReply::Entries(mut entries) => {
                entries
                    .retain(|(key, _)| !lists_namespaces || !MASTERS_NAMESPACES.contains(&&**key));
                let entries = entries.into_iter();
                let entries = entries.map(|(key, stored)| Ok(entry(key.to_string(), stored)));
                Ok(Response::new(Box::pin(futures_util::stream::iter(entries))))
            }
            _ => Err(reply_mismatch()),
        }
    }

    type WatchStream = BoxStream<allot::StoreWatchEvent>;

    async fn watch(
        &self,
        request: GrpcRequest<allot::StoreWatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.ensure_leader()?;
        let call = AuthenticatedCall::from_request(&request);
        let request = request.into_inner();
        self.check_namespace_owner(&call, &request.namespace, &[&request.prefix], false)
            .await?;
        let (outbox, outgoing, _) = outbox(OutboxLimits::STORE_WATCHER);
        let watch = CoreLoopEvent::StoreWatch(request, outbox);
        self.events.send(watch).await.map_err(|_| stopping())?;
        let messages = outgoing.flat_map(|update| match update {
            Ok(update) => watch_events(update),
            Err(status) => Box::pin(futures_util::stream::iter([Err(status)])),
        });
        Ok(Response::new(Box::pin(messages)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::core::registry::StoreChange;
    use tonic::Code;

    use super::super::outbox::OutboxStream;

    fn watcher(bound: OutboxLimits) -> (StoreKeyWatcher, OutboxStream<StoreWatchUpdate>) {
        let request = allot::StoreWatchRequest {
            namespace: "web".to_owned(),
            prefix: "a/".to_owned(),
        };
        let (outbox, outgoing, _) = outbox(bound);
        (StoreKeyWatcher::new(&request, outbox), outgoing)
    }

    fn present() -> CoreReplyResult {
        Ok(MasterReply::Watched {
            entries: Vec::new(),
            version: 0,
        })
    }

    fn change(namespace: &str, keys: &[&str]) -> Arc<StoreRecord> {
        let changes = keys.iter().map(|key| StoreChange {
            key: (*key).to_owned(),
            value: None,
            lease_ms: None,
        });
        Arc::new(StoreRecord {
            namespace: namespace.to_owned(),
            version: 1,
            changes: changes.collect(),
        })
    }

    #[tokio::test]
    async fn watcher_receives_only_its_keys_and_slow_watcher_is_closed() {
        let (first, mut outgoing) = watcher(OutboxLimits {
            items: 2,
            bytes: 1024,
        });
        let mut watchers = StoreKeyWatchers::default();
        watchers.add(first, present());
        watchers.notify(&change("other", &["a/1"]));
        watchers.notify(&change("web", &["b/1"]));
        watchers.notify(&change("web", &["b/1", "a/1"]));
        let present = watch_events(outgoing.next().await.unwrap().unwrap());
        assert_eq!(present.count().await, 1, "the mark");
        let changed: Vec<_> = watch_events(outgoing.next().await.unwrap().unwrap())
            .collect()
            .await;
        let deleted = StoreWatchEventKind::Deleted(allot::StoreDeletion {
            key: "a/1".to_owned(),
            version: 1,
        });
        let heard: Vec<_> = changed.into_iter().map(|m| m.unwrap().event).collect();
        assert_eq!(heard, [Some(deleted)]);
        for _ in 0..3 {
            watchers.notify(&change("web", &["a/1"]));
        }
        let end = outgoing.next().await.unwrap().unwrap_err();
        assert_eq!(end.code(), Code::ResourceExhausted);
        assert!(watchers.0.is_empty());
    }

    #[tokio::test]
    async fn watches_are_limited_and_closed_ones_free_their_slot() {
        let mut watchers = StoreKeyWatchers::default();
        let mut open: Vec<_> = (0..WATCHERS_MAX)
            .map(|_| {
                let (watcher, outgoing) = watcher(OutboxLimits::STORE_WATCHER);
                watchers.add(watcher, present());
                outgoing
            })
            .collect();
        let (one_more, mut outgoing) = watcher(OutboxLimits::STORE_WATCHER);
        watchers.add(one_more, present());
        let refused = outgoing.next().await.unwrap().unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        open.pop();
        let (one_more, mut outgoing) = watcher(OutboxLimits::STORE_WATCHER);
        watchers.add(one_more, present());
        assert!(outgoing.next().await.unwrap().is_ok());
    }
}
