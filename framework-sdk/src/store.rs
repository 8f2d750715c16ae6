//! A framework's state, stored by the masters so that it outlives the framework's machine.
//!
//! [`StoreOp`]s are plain values, so that a pure core can emit them, and [`Store`] performs them.
//! The framework defines the meaning of keys and values. [`watch`](mod@watch) has the events that a
//! watcher receives. [`crate::election`] uses such keys to elect a leader among several processes.
//! [`table`] provides typed records, and [`limits`] checks whether they fit.

use std::sync::Arc;
use std::time::Duration;

use allotment_proto::allot::store_client::StoreClient;
use allotment_proto::{MESSAGE_LEN_MAX, allot};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use indexmap::IndexMap;
use prost::Message;
use tokio::sync::Mutex;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::channel;
use crate::cluster_binding::ClusterBinding;
use crate::config::{ConfigError, master_url};
use crate::leader::{self, Leader};

pub mod fence;
pub(crate) mod keys;
pub mod limits;
pub mod table;
pub mod watch;

pub use table::{Singleton, Table, TableError};
pub use watch::{Watch, WatchEvent};

/// The largest value, in bytes.
pub const VALUE_LEN_MAX: usize = 1024 * 1024;
/// The maximum size of one namespace, in bytes.
pub const NAMESPACE_LEN_MAX: usize = 64 * 1024 * 1024;
/// How long a commit or a listing may take; a registry write takes milliseconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The wire size of one operation in addition to its key and value.
const OP_OVERHEAD: usize = 32;

/// The precondition on a key for a commit to succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Expected {
    /// No precondition.
    #[default]
    Any,
    /// The key must not exist.
    Absent,
    /// The key must have this version.
    Version(u64),
}

impl std::fmt::Display for Expected {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Any => f.write_str("in any state"),
            Self::Absent => f.write_str("not to exist"),
            Self::Version(version) => write!(f, "at version {version}"),
        }
    }
}

/// One write of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreOp {
    /// The key to write.
    pub key: String,
    /// Its new value; `None` deletes the key.
    pub value: Option<Bytes>,
    /// The precondition on the key.
    pub expected: Expected,
    /// The key is deleted unless it is written again within this time. `None` keeps it
    /// indefinitely.
    pub lease: Option<Duration>,
}

impl StoreOp {
    /// Writes `value` unconditionally.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            value: Some(value.into()),
            expected: Expected::Any,
            lease: None,
        }
    }

    /// Deletes the key unconditionally.
    pub fn delete(key: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            value: None,
            expected: Expected::Any,
            lease: None,
        }
    }

    /// Adds a precondition on the key to this write.
    #[must_use]
    pub fn expecting(mut self, expected: Expected) -> Self {
        self.expected = expected;
        self
    }

    /// Adds a lease: the masters delete the key unless it is written again within `lease`, which is
    /// 100 ms to a day, in whole milliseconds. A new leading master restarts every lease.
    #[must_use]
    pub fn leased(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    fn len(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + OP_OVERHEAD
    }

    fn to_wire(&self) -> allot::StoreOperation {
        allot::StoreOperation {
            key: self.key.clone(),
            value: self.value.clone(),
            expected_version: match self.expected {
                Expected::Any => None,
                Expected::Absent => Some(0),
                Expected::Version(version) => Some(version),
            },
            // A lease that overflows the field is also too long for the masters, which reject it.
            lease_ms: self
                .lease
                .map(|lease| u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)),
        }
    }
}

/// Merges the operations of a commit so that each key appears once, as the masters require.
fn merge_by_key(ops: &[StoreOp]) -> Result<Vec<StoreOp>, StoreError> {
    let mut merged: IndexMap<&str, StoreOp> = IndexMap::with_capacity(ops.len());
    for op in ops {
        let Some(earlier) = merged.get_mut(op.key.as_str()) else {
            merged.insert(&op.key, op.clone());
            continue;
        };
        let expected = match (earlier.expected, op.expected) {
            (Expected::Any, expected) | (expected, Expected::Any) => expected,
            (one, other) if one == other => one,
            (one, other) => {
                return Err(StoreError::Refused(format!(
                    "one commit expects key {:?} both {one} and {other}, which conflict; set the \
                     precondition once, on the first write",
                    op.key
                )));
            }
        };
        *earlier = op.clone().expecting(expected);
    }
    Ok(merged.into_values().collect())
}

/// One key of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreKeyEntry {
    /// The key.
    pub key: String,
    /// Its value.
    pub value: Bytes,
    /// Its version, for [`Expected::Version`].
    pub version: u64,
}

/// The former name of [`StoreKeyEntry`].
pub use self::StoreKeyEntry as Entry;

impl From<allot::StoreEntry> for StoreKeyEntry {
    fn from(entry: allot::StoreEntry) -> Self {
        Self {
            key: entry.key,
            value: entry.value,
            version: entry.version,
        }
    }
}

/// The reason why a store operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// Another client wrote the key. Read it again and retry.
    #[error(
        "key {key:?} was expected {} but {}; read it again and retry",
        VersionText("at", *expected, "not to exist"), VersionText("is at", *found, "does not exist")
    )]
    Conflict {
        /// The key.
        key: String,
        /// The expected version. 0 means that the key was expected not to exist.
        expected: u64,
        /// The actual version. 0 means that the key does not exist.
        found: u64,
    },
    /// A limit was exceeded. Nothing was written.
    #[error("{0}")]
    TooLarge(String),
    /// No master responded. Retry. If `maybe_applied`, the commit may have happened, so list first
    /// or expect a version.
    #[error("the masters' store cannot be reached: {reason}; retry")]
    Unavailable {
        /// The reason, with the address and what to check.
        reason: String,
        /// Whether the request may have reached a master anyway.
        maybe_applied: bool,
    },
    /// The masters rejected the request, and a retry will not help.
    #[error("the masters' store rejected the request: {0}")]
    Refused(String),
}

impl StoreError {
    /// Whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }
}

/// Formats a version after a prefix, or a separate text for version 0.
struct VersionText(&'static str, u64, &'static str);

impl std::fmt::Display for VersionText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.1 {
            0 => f.write_str(self.2),
            version => write!(f, "{} version {version}", self.0),
        }
    }
}

/// A namespace of the masters' store; cheap to clone.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use allotment_framework_sdk::{Expected, Store, StoreOp};
///
/// let store = Store::new(&["127.0.0.1:5050".to_owned()], "counter")?;
/// let first = StoreOp::put("n", "1").expecting(Expected::Absent);
/// let version = store.commit(&[first]).await?;
/// let second = StoreOp::put("n", "2").expecting(Expected::Version(version));
/// store.commit(&[second]).await?;
/// assert_eq!(store.list("").await?[0].value, "2");
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Store {
    namespace: String,
    pub(crate) runtime_keys: keys::RuntimeKeys,
    call_timeout: Duration,
    shared: Arc<StoreConnection>,
}

#[derive(Debug)]
struct StoreConnection {
    masters: Vec<String>,
    binding: ClusterBinding,
    current: Mutex<CurrentMaster>,
}

#[derive(Debug, Default)]
struct CurrentMaster {
    master: usize,
    channel: Option<Channel>,
}

impl Store {
    /// The store of `namespace` (one per framework: its name) at `masters`, which are tried in
    /// turn. Connects when it is first used.
    ///
    /// # Errors
    /// [`ConfigError`] when no master is given or an address is malformed.
    pub fn new(masters: &[String], namespace: &str) -> Result<Self, ConfigError> {
        Self::within(None, masters, namespace)
    }

    /// Like `new`, but only in the cluster with this id, from an earlier [`Self::cluster`]. Masters
    /// of other clusters are rejected. With `None`, it binds to the first cluster that it reaches.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn within(
        cluster: Option<String>,
        masters: &[String],
        namespace: &str,
    ) -> Result<Self, ConfigError> {
        if masters.is_empty() {
            return Err(ConfigError::NoMaster);
        }
        let masters: Result<Vec<_>, _> = masters.iter().map(|m| master_url(m)).collect();
        Ok(Self {
            namespace: namespace.to_owned(),
            runtime_keys: keys::RuntimeKeys::default(),
            call_timeout: CALL_TIMEOUT,
            shared: Arc::new(StoreConnection {
                masters: masters?,
                binding: ClusterBinding::new(cluster),
                current: Mutex::default(),
            }),
        })
    }

    /// The id of the cluster that holds this store, once it is given or reached. A framework that
    /// passes it to [`crate::Scheduler::within`] subscribes only in the cluster that has its state.
    pub fn cluster(&self) -> Option<String> {
        self.shared.binding.cluster()
    }

    /// Another namespace, over the same connection.
    pub(crate) fn with_namespace(&self, namespace: String) -> Self {
        Self {
            namespace,
            ..self.clone()
        }
    }

    /// The same namespace of the same cluster, over a connection that no other user shares.
    pub(crate) fn with_own_connection(&self) -> Self {
        let shared = Arc::new(StoreConnection {
            masters: self.shared.masters.clone(),
            binding: self.shared.binding.clone(),
            current: Mutex::default(),
        });
        Self {
            shared,
            ..self.clone()
        }
    }

    /// Makes the next call look for the leading master. After a watch has broken, the connection
    /// may lead to a lost machine, where a call would wait for its timeout.
    pub(crate) async fn disconnect(&self) {
        self.shared.current.lock().await.channel = None;
    }

    /// Gives up a silent master sooner than by default.
    pub(crate) fn with_call_timeout(mut self, timeout: Duration) -> Self {
        self.call_timeout = timeout.min(CALL_TIMEOUT);
        self
    }

    /// The namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Performs `ops` atomically, and returns the new version of every written key once the masters
    /// have persisted the commit.
    ///
    /// A key may appear several times. The last write wins, and every precondition refers to the
    /// state before the commit.
    ///
    /// # Errors
    /// [`StoreError`]. Nothing was written unless it has `maybe_applied`.
    pub fn commit(&self, ops: &[StoreOp]) -> BoxFuture<'_, Result<u64, StoreError>> {
        // The future borrows only one argument, so that this function is an `AsyncFn`.
        let request = self.commit_request(ops);
        Box::pin(async move {
            let request = request?;
            self.call_with_failover(false, |mut client| {
                let request = request.clone();
                async move {
                    let response = client.commit(request).await?;
                    Ok(response.into_inner().version)
                }
            })
            .await
        })
    }

    /// Checks the limits of a commit, and builds its request.
    fn commit_request(&self, ops: &[StoreOp]) -> Result<allot::StoreCommitRequest, StoreError> {
        if let Some(op) = ops
            .iter()
            .find(|op| op.value.as_ref().is_some_and(|v| v.len() > VALUE_LEN_MAX))
        {
            return Err(StoreError::TooLarge(format!(
                "the value of key {:?} is {} bytes and the limit is {VALUE_LEN_MAX}; split it",
                op.key,
                op.value.as_ref().map_or(0, Bytes::len)
            )));
        }
        let len = self.namespace.len() + ops.iter().map(StoreOp::len).sum::<usize>();
        if len > MESSAGE_LEN_MAX {
            return Err(StoreError::TooLarge(format!(
                "the commit is {len} bytes and the limit is {MESSAGE_LEN_MAX}; split it into \
                 several"
            )));
        }
        Ok(allot::StoreCommitRequest {
            namespace: self.namespace.clone(),
            operations: merge_by_key(ops)?.iter().map(StoreOp::to_wire).collect(),
        })
    }

    /// The entries whose keys begin with `prefix`, in key order.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn list(&self, prefix: &str) -> BoxFuture<'_, Result<Vec<StoreKeyEntry>, StoreError>> {
        // The future borrows only one argument, so that this function is an `AsyncFn`.
        let request = allot::StoreListRequest {
            namespace: self.namespace.clone(),
            prefix: prefix.to_owned(),
        };
        Box::pin(async move {
            self.call_with_failover(true, |client| list(client, request.clone()))
                .await
        })
    }

    /// Streams the entries whose keys begin with `prefix`, and then every change to them, in
    /// version order and as soon as it is durable.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn watch(&self, prefix: &str) -> Result<Watch, StoreError> {
        let request = allot::StoreWatchRequest {
            namespace: self.namespace.clone(),
            prefix: prefix.to_owned(),
        };
        self.call_with_failover(true, |client| watch::open(client, request.clone()))
            .await
    }

    /// Performs `request` on the master used last. Tries the next ones as long as the request has
    /// certainly not been performed, or is `is_idempotent` to repeat.
    // Not `AsyncFn`: the compiler could not prove that its future is `Send`.
    async fn call_with_failover<T, F>(
        &self,
        is_idempotent: bool,
        request: impl Fn(StoreClient<Channel>) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut reasons: Vec<String> = Vec::new();
        // One attempt more than there are masters: the one used last may no longer be the leader.
        for _ in 0..=self.shared.masters.len() {
            let (master, channel) = match self.channel().await {
                Ok(found) => found,
                Err((master, reason)) => {
                    reasons.push(reason);
                    self.next_master(master).await;
                    continue;
                }
            };
            let client = StoreClient::new(channel)
                .max_decoding_message_size(MESSAGE_LEN_MAX)
                .max_encoding_message_size(MESSAGE_LEN_MAX);
            let status = match tokio::time::timeout(self.call_timeout, request(client)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!(
                    "no response within {} s",
                    self.call_timeout.as_secs()
                )),
            };
            let address = self.master_address(master);
            match classify(&status, &address) {
                // Not the leader, so the request was certainly not performed.
                StoreFailureKind::NotLeader(reason) => reasons.push(reason),
                StoreFailureKind::Indeterminate(reason) => {
                    self.next_master(master).await;
                    if !is_idempotent {
                        return Err(StoreError::Unavailable {
                            reason,
                            maybe_applied: true,
                        });
                    }
                    reasons.push(reason);
                    continue;
                }
                StoreFailureKind::Failed(error) => return Err(error),
            }
            self.next_master(master).await;
        }
        reasons.dedup();
        Err(StoreError::Unavailable {
            reason: reasons.join("; "),
            maybe_applied: false,
        })
    }

    fn master_address(&self, master: usize) -> String {
        let url = self.shared.masters.get(master).map_or("", String::as_str);
        url.strip_prefix("http://").unwrap_or(url).to_owned()
    }

    async fn channel(&self) -> Result<(usize, Channel), (usize, String)> {
        let mut current = self.shared.current.lock().await;
        let master = current.master;
        if let Some(channel) = &current.channel {
            return Ok((master, channel.clone()));
        }
        let url = self.shared.masters.get(master).map_or("", String::as_str);
        let leader =
            leader::connect_in_cluster(url, &self.shared.masters, &self.shared.binding).await;
        let (Leader { channel, .. }, _) = leader.map_err(|error| (master, error.to_string()))?;
        current.channel = Some(channel.clone());
        Ok((master, channel))
    }

    /// Switches to the next master, unless another call already did.
    async fn next_master(&self, failed: usize) {
        let mut current = self.shared.current.lock().await;
        if current.master == failed {
            current.master = (failed + 1) % self.shared.masters.len();
            current.channel = None;
        }
    }
}

async fn list(
    mut client: StoreClient<Channel>,
    request: allot::StoreListRequest,
) -> Result<Vec<StoreKeyEntry>, Status> {
    let namespace = request.namespace.clone();
    let mut stream = client.list(request).await?.into_inner();
    let (mut entries, mut len) = (Vec::new(), 0);
    while let Some(entry) = stream.message().await? {
        len += entry.key.len() + entry.value.len();
        if len > NAMESPACE_LEN_MAX {
            return Err(Status::resource_exhausted(format!(
                "namespace {namespace:?} exceeds the limit of {NAMESPACE_LEN_MAX} bytes"
            )));
        }
        entries.push(entry.into());
    }
    Ok(entries)
}

enum StoreFailureKind {
    NotLeader(String),
    Indeterminate(String),
    Failed(StoreError),
}

fn classify(status: &Status, address: &str) -> StoreFailureKind {
    let text = || format!("master {address}: {}", channel::status_text(status));
    match status.code() {
        Code::FailedPrecondition => StoreFailureKind::NotLeader(text()),
        Code::Aborted => {
            StoreFailureKind::Failed(match allot::StoreConflict::decode(status.details()) {
                Ok(conflict) if !status.details().is_empty() => StoreError::Conflict {
                    key: conflict.key,
                    expected: conflict.expected_version,
                    found: conflict.found_version,
                },
                _ => StoreError::Refused(text()),
            })
        }
        Code::ResourceExhausted => StoreFailureKind::Failed(StoreError::TooLarge(text())),
        Code::Unavailable
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Unknown
        | Code::Internal => StoreFailureKind::Indeterminate(text()),
        _ => StoreFailureKind::Failed(StoreError::Refused(text())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_may_be_named_twice_and_the_last_write_counts() {
        let create = StoreOp::put("a", "1").expecting(Expected::Absent);
        let ops = [
            create.clone(),
            StoreOp::put("b", "2"),
            StoreOp::put("a", "3"),
        ];
        let merged = merge_by_key(&ops).unwrap();
        let last = StoreOp::put("a", "3").expecting(Expected::Absent);
        assert_eq!(merged, [last, StoreOp::put("b", "2")]);

        let contradiction = StoreOp::delete("a").expecting(Expected::Version(7));
        let error = merge_by_key(&[create, contradiction])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("\"a\" both not to exist and at version 7"),
            "{error}"
        );
    }

    #[test]
    fn a_conflict_reports_both_versions() {
        let conflict = allot::StoreConflict {
            key: "/app".to_owned(),
            expected_version: 0,
            found_version: 7,
        };
        let details = conflict.encode_to_vec().into();
        let status = Status::with_details(Code::Aborted, "conflict", details);
        let StoreFailureKind::Failed(error) = classify(&status, "m:1") else {
            panic!("an ABORTED commit is a failure");
        };
        assert_eq!(
            error.to_string(),
            "key \"/app\" was expected not to exist but is at version 7; read it again and retry"
        );
        assert!(!error.is_temporary());
    }

    #[test]
    fn a_commit_with_a_lost_response_is_reported_as_maybe_applied() {
        let status = Status::unavailable("connection reset");
        assert!(matches!(
            classify(&status, "m:1"),
            StoreFailureKind::Indeterminate(_)
        ));
    }
}
