//! The group's record in the masters' store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::watch;

use super::error::ReplicationError;
use super::group::ReplicaGroup;
use super::health::DiskReport;
use super::position::AcknowledgedPosition;
use crate::ConfigError;
use crate::store::{Expected, Store, StoreError, StoreOp, WatchEvent};

/// The key of the [`ReplicaGroup`] in [`namespace`].
pub const GROUP_KEY: &str = "group";
/// The key of the replica that an operator or the leader wants to lead next.
const SUCCESSOR_KEY: &str = "successor";
/// The key of the [`AcknowledgedPosition`].
const POSITION_KEY: &str = "position";
/// With a replica's id, the key of its [`DiskReport`].
const DISK_PREFIX: &str = "disk/";
/// With a replica's id, the key that keeps it from joining again.
const RETIRED_PREFIX: &str = "retired/";
/// How long the others leave the election to the successor.
const SUCCESSOR_LEASE: Duration = Duration::from_secs(5);
/// Commits can wait for these calls, so a master on a lost machine is given up soon.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a failed call is repeated.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The namespace with the record of a framework's replicas. It is not the framework's own, where
/// earlier versions reject unknown keys.
pub fn namespace(framework: &str) -> String {
    format!("{framework}/replicas")
}

/// The contents of the namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct GroupRecord {
    pub(super) group: Option<ReplicaGroup>,
    /// The version of [`GROUP_KEY`].
    pub(super) version: Option<u64>,
    pub(super) successor: Option<String>,
    pub(super) acknowledged: Option<AcknowledgedPosition>,
    /// By replica id.
    pub(super) disks: BTreeMap<String, DiskReport>,
    pub(super) retired: BTreeSet<String>,
}

/// Reads and changes a framework's [`ReplicaGroup`].
#[derive(Debug, Clone)]
pub struct GroupRegistry {
    store: Store,
}

fn replacement(version: Option<u64>, group: &ReplicaGroup) -> StoreOp {
    let expected = version.map_or(Expected::Absent, Expected::Version);
    StoreOp::put(GROUP_KEY, serde_json::json!(group).to_string()).expecting(expected)
}

impl GroupRegistry {
    /// Uses the process's credentials, which need `administer` or must be the framework's own.
    ///
    /// # Errors
    /// No master is given, or an address is malformed.
    pub fn new(masters: &[String], framework: &str) -> Result<Self, ConfigError> {
        Store::new(masters, framework).map(|store| Self::beside(&store))
    }

    /// Shares the connection of the framework's store.
    pub(super) fn beside(store: &Store) -> Self {
        let store = store.with_namespace(namespace(store.namespace()));
        let store = store.with_call_timeout(CALL_TIMEOUT);
        Self { store }
    }

    /// The group, if the framework has ever run.
    ///
    /// # Errors
    /// The masters' store failed, or the record is invalid.
    pub async fn read(&self) -> Result<Option<ReplicaGroup>, ReplicationError> {
        Ok(self.record().await?.group)
    }

    /// Removes a member, so that no commit waits for it. A replica that still runs joins again.
    ///
    /// # Errors
    /// The member is unknown, is the latest leader, or is the only one in sync.
    pub async fn remove(&self, replica_id: &str) -> Result<(), ReplicationError> {
        loop {
            let GroupRecord { group, version, .. } = self.record().await?;
            let group = group.ok_or_else(|| ReplicationError::UnknownReplica(replica_id.into()))?;
            match self.replace(version, &group.without(replica_id)?).await {
                Err(StoreError::Conflict { .. }) => {}
                result => return Ok(result.map(drop)?),
            }
        }
    }

    /// Like [`Self::remove`], but a replica that still runs stops, and does not join again.
    ///
    /// # Errors
    /// As [`Self::remove`].
    pub async fn retire(&self, replica_id: &str) -> Result<(), ReplicationError> {
        loop {
            let GroupRecord { group, version, .. } = self.record().await?;
            let group = group.ok_or_else(|| ReplicationError::UnknownReplica(replica_id.into()))?;
            let marker = StoreOp::put(format!("{RETIRED_PREFIX}{replica_id}"), String::new());
            let writes = [replacement(version, &group.without(replica_id)?), marker];
            match self.store.commit(&writes).await {
                Err(StoreError::Conflict { .. }) => {}
                result => return Ok(result.map(drop)?),
            }
        }
    }

    /// Asks the leader to step down in favour of a replica. It returns before that has happened.
    ///
    /// # Errors
    /// The replica is unknown or not in sync.
    pub async fn hand_over(&self, replica_id: &str) -> Result<(), ReplicationError> {
        let group = self.read().await?;
        match group.as_ref().and_then(|it| it.members.get(replica_id)) {
            None => Err(ReplicationError::UnknownReplica(replica_id.to_owned())),
            Some(member) if !member.in_sync => Err(ReplicationError::NotInSync(member.describe())),
            Some(_) => {
                let request = StoreOp::put(SUCCESSOR_KEY, replica_id.to_owned());
                self.store
                    .commit(&[request.leased(SUCCESSOR_LEASE)])
                    .await?;
                Ok(())
            }
        }
    }

    pub(super) async fn record(&self) -> Result<GroupRecord, ReplicationError> {
        let mut record = GroupRecord::default();
        for entry in self.store.list("").await? {
            if entry.key == GROUP_KEY {
                record.group = Some(ReplicaGroup::decode(&entry.value)?);
                record.version = Some(entry.version);
            } else if entry.key == SUCCESSOR_KEY {
                record.successor = String::from_utf8(entry.value.into()).ok();
            } else if entry.key == POSITION_KEY {
                record.acknowledged = serde_json::from_slice(&entry.value).ok();
            } else if let Some(id) = entry.key.strip_prefix(DISK_PREFIX) {
                let report = serde_json::from_slice(&entry.value).unwrap_or_default();
                record.disks.insert(id.to_owned(), report);
            } else if let Some(id) = entry.key.strip_prefix(RETIRED_PREFIX) {
                record.retired.insert(id.to_owned());
            }
        }
        Ok(record)
    }

    /// Compare-and-swap. Returns the new version.
    pub(super) async fn replace(
        &self,
        version: Option<u64>,
        group: &ReplicaGroup,
    ) -> Result<u64, StoreError> {
        self.store.commit(&[replacement(version, group)]).await
    }

    pub(super) async fn put_position(
        &self,
        position: &AcknowledgedPosition,
    ) -> Result<u64, StoreError> {
        let value = serde_json::json!(position).to_string();
        self.store
            .commit(&[StoreOp::put(POSITION_KEY, value)])
            .await
    }

    /// `None` deletes the report.
    pub(super) async fn put_disk(
        &self,
        id: &str,
        report: Option<&DiskReport>,
    ) -> Result<u64, StoreError> {
        let key = format!("{DISK_PREFIX}{id}");
        let write = match report {
            Some(report) => StoreOp::put(key, serde_json::json!(report).to_string()),
            None => StoreOp::delete(key),
        };
        self.store.commit(&[write]).await
    }

    /// Keeps `latest` current. It can lag, so it only prompts decisions and never justifies them.
    pub(super) async fn publish(self, latest: watch::Sender<GroupRecord>) {
        let mut pause = RETRY_PAUSE;
        loop {
            if let Ok(mut changes) = self.store.watch("").await {
                let mut is_caught_up = false;
                while let Ok(event) = changes.next().await {
                    is_caught_up |= event == WatchEvent::CaughtUp;
                    if !is_caught_up {
                        continue;
                    }
                    let Ok(record) = self.record().await else {
                        break;
                    };
                    latest.send_replace(record);
                    pause = RETRY_PAUSE;
                }
                self.store.disconnect().await;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(1));
        }
    }
}
