//! Fenced writes to the store: among the processes of one framework, only the one that took over
//! last can write.
//!
//! Every commit rewrites the key `epoch` and expects the version that the process itself
//! wrote last. A replaced process finds out at its next commit. An election on the key `leader`
//! decides which process takes over, and this fence makes that safe. Records must not use these two
//! keys, unless they go through [`crate::runtime::Replicated`].

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::ExponentialBackoff;
use tracing::warn;

use super::limits::wire_len;
use super::{Expected, Store, StoreError, StoreKeyEntry, StoreOp};

/// The key of the fence.
pub const EPOCH: &str = "epoch";
/// The key of the election.
pub const LEADER: &str = "leader";

/// The size in bytes at which a new commit is started. It is well below the largest message.
pub const COMMIT_LEN_MAX: usize = 8 * 1024 * 1024;

const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The reason why this process can no longer persist anything.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// Another process has taken over this namespace.
    #[error("another process took over the state stored under this name")]
    Replaced,
    /// The store rejected the write permanently.
    #[error("the masters' store rejected a required write")]
    Store(#[source] StoreError),
}

/// This process' exclusive permission to write.
#[derive(Debug)]
pub struct Fence {
    store: Store,
    process: String,
    count: u64,
    version: u64,
}

impl Fence {
    /// Reads all entries and takes over the fence. Retries until a master responds, and passes the
    /// reason for waiting to `on_wait`.
    ///
    /// # Errors
    /// The store rejects the request permanently.
    pub async fn open(
        store: Store,
        on_wait: impl Fn(&str),
    ) -> Result<(Self, Vec<(String, Vec<u8>)>), FenceError> {
        let process = uuid::Uuid::new_v4().to_string();
        let mut pause = RETRY.first;
        loop {
            let attempt = take_over(&store, &process).await;
            match attempt {
                Ok((version, entries)) => {
                    let state = Self {
                        store,
                        process,
                        count: 0,
                        version,
                    };
                    return Ok((state, entries));
                }
                // Another process took over between the read and the write, so read again.
                Err(StoreError::Conflict { .. }) => {}
                Err(error) if error.is_temporary() => on_wait(&error.to_string()),
                Err(error) => return Err(FenceError::Store(error)),
            }
            tokio::time::sleep(pause).await;
            pause = RETRY.after(pause);
        }
    }

    /// Persists records. The last record of each key wins, and a key without a value is deleted.
    ///
    /// Retries forever while no master responds, because the effects of these records must not
    /// happen before they are durable.
    ///
    /// # Errors
    /// Another process took over, or the store rejects the write permanently.
    pub async fn write(
        mut self,
        records: Vec<(String, Option<Vec<u8>>)>,
    ) -> Result<Self, FenceError> {
        let merged = BTreeMap::from_iter(records).into_iter();
        self.write_groups(merged.map(|record| vec![record]).collect())
            .await?;
        Ok(self)
    }

    /// Writes groups of records in order, in as few commits as their size allows. No group is split.
    ///
    /// # Errors
    /// As [`Self::write`]. The store rejects a group that is larger than a message.
    pub async fn write_groups(
        &mut self,
        groups: Vec<Vec<(String, Option<Vec<u8>>)>>,
    ) -> Result<(), FenceError> {
        for ops in pack_commits(groups) {
            self.commit(ops).await?;
        }
        Ok(())
    }

    async fn commit(&mut self, ops: Vec<StoreOp>) -> Result<(), FenceError> {
        self.count += 1;
        let own_epoch = epoch_value(&self.process, self.count);
        let mut ops = ops;
        ops.push(StoreOp::put(EPOCH, own_epoch.clone()));
        let mut pause = RETRY.first;
        loop {
            if let Some(last) = ops.last_mut() {
                last.expected = Expected::Version(self.version);
            }
            match self.store.commit(&ops).await {
                Ok(version) => {
                    self.version = version;
                    return Ok(());
                }
                Err(StoreError::Conflict { .. }) => {
                    // A lost response also causes a conflict. In that case this process still holds
                    // the fence.
                    match self.store.list(EPOCH).await {
                        Ok(entries) => {
                            let epoch_entry = entries.into_iter().find(|e| e.key == EPOCH);
                            let epoch_entry = epoch_entry.filter(|e| self.is_own_epoch(e));
                            let Some(epoch_entry) = epoch_entry else {
                                return Err(FenceError::Replaced);
                            };
                            self.version = epoch_entry.version;
                            if epoch_entry.value == own_epoch {
                                return Ok(());
                            }
                        }
                        Err(error) if error.is_temporary() => {}
                        Err(error) => return Err(FenceError::Store(error)),
                    }
                }
                Err(error) if error.is_temporary() => {
                    warn!(%error, "cannot write the state; retrying");
                }
                Err(error) => return Err(FenceError::Store(error)),
            }
            tokio::time::sleep(pause).await;
            pause = RETRY.after(pause);
        }
    }

    fn is_own_epoch(&self, entry: &StoreKeyEntry) -> bool {
        entry.value.starts_with(self.process.as_bytes())
    }
}

/// The operations of each commit. Within one, the last record of a key counts.
fn pack_commits(groups: Vec<Vec<(String, Option<Vec<u8>>)>>) -> Vec<Vec<StoreOp>> {
    let mut commits: Vec<BTreeMap<String, Option<Vec<u8>>>> = Vec::new();
    let mut len = 0;
    for group in groups.into_iter().filter(|group| !group.is_empty()) {
        let added = wire_len(&group);
        match commits.last_mut() {
            Some(commit) if len + added <= COMMIT_LEN_MAX => {
                commit.extend(group);
                len += added;
            }
            _ => {
                commits.push(group.into_iter().collect());
                len = added;
            }
        }
    }
    let op = |(key, value): (String, Option<Vec<u8>>)| match value {
        Some(value) => StoreOp::put(key, value),
        None => StoreOp::delete(key),
    };
    let commits = commits.into_iter();
    commits
        .map(|all| all.into_iter().map(op).collect())
        .collect()
}

/// The operations that make a fenced framework load its state again. Commit them together with a
/// change from outside, which its leader would otherwise not see: the leader can then write nothing
/// more, and a new election follows. Empty for a namespace without [`EPOCH`] among its `entries`.
pub fn reload_ops(entries: &[StoreKeyEntry]) -> Vec<StoreOp> {
    if entries.iter().all(|entry| entry.key != EPOCH) {
        return Vec::new();
    }
    let fence = StoreOp::put(EPOCH, epoch_value("outside", 0));
    vec![fence, StoreOp::delete(LEADER)]
}

/// The bytes of keys and values in these records.
pub fn len_of(records: &[(String, Option<Vec<u8>>)]) -> usize {
    let len =
        |(key, value): &(String, Option<Vec<u8>>)| key.len() + value.as_ref().map_or(0, Vec::len);
    records.iter().map(len).sum()
}

fn epoch_value(process: &str, count: u64) -> String {
    format!("{process} {count}")
}

async fn take_over(
    store: &Store,
    process: &str,
) -> Result<(u64, Vec<(String, Vec<u8>)>), StoreError> {
    let entries = store.list("").await?;
    let fence = entries.iter().find(|entry| entry.key == EPOCH);
    let expected = fence.map_or(Expected::Absent, |entry| Expected::Version(entry.version));
    let op = StoreOp::put(EPOCH, epoch_value(process, 0)).expecting(expected);
    let version = store.commit(&[op]).await?;
    let entries = entries
        .into_iter()
        .filter(|entry| entry.key != EPOCH && entry.key != LEADER);
    let entries = entries.map(|entry| (entry.key, entry.value.to_vec()));
    Ok((version, entries.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_keep_the_order_of_groups_and_split_none() {
        let put = |key: &str, mib: usize| (key.to_owned(), Some(vec![0; mib << 20]));
        let groups = vec![
            vec![put("z", 3)],
            vec![put("y", 1), ("z".to_owned(), None)],
            Vec::new(),
            vec![put("b", 3), put("a", 3)],
            vec![put("c", 1)],
        ];
        let commits = pack_commits(groups);
        let keys = |ops: &Vec<StoreOp>| ops.iter().map(|op| op.key.clone()).collect::<String>();
        assert_eq!(commits.iter().map(keys).collect::<Vec<_>>(), ["yz", "abc"]);
        assert_eq!(commits[0][1], StoreOp::delete("z"));
    }
}
