//! The group's record in the masters' store.

use std::time::Duration;

use tokio::sync::watch;

use super::error::ReplicationError;
use super::group::ReplicaGroup;
use crate::ConfigError;
use crate::store::{Expected, Store, StoreError, StoreOp, WatchEvent};

/// The key of the [`ReplicaGroup`] in [`namespace`].
pub const GROUP_KEY: &str = "group";
/// The key of the replica that an operator or the leader wants to lead next.
const SUCCESSOR_KEY: &str = "successor";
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
}

/// Reads and changes a framework's [`ReplicaGroup`].
#[derive(Debug, Clone)]
pub struct GroupRegistry {
    store: Store,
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
        let value = serde_json::json!(group).to_string();
        let expected = version.map_or(Expected::Absent, Expected::Version);
        let write = StoreOp::put(GROUP_KEY, value).expecting(expected);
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
