//! The lease that lets a single process change a stack, and that fences its commits.

use std::cell::Cell;
use std::time::{Duration, Instant};

use allotment_framework_sdk::{Expected, Store, StoreError, StoreKeyEntry, StoreOp};
use allotment_operator::{ClusterClient, clock};
use anyhow::bail;
use tokio::sync::Mutex;

use crate::StackName;
use crate::engine::{Op, StackFault, lease_key};

/// The lease duration, which is how long a killed command blocks the next one.
const LEASE: Duration = Duration::from_secs(6);
/// The renewal interval. A second command needs this long to see that the holder is alive.
const RENEWAL: Duration = Duration::from_millis(1500);
/// How long to retry while the masters are unavailable. A new leader restarts every lease.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct StackLease {
    store: Store,
    key: String,
    /// Identifies this process, both in messages and to recognize its own lease.
    holder: String,
    /// The lease key's version. Commits are serialized, because each one changes it.
    version: Mutex<u64>,
    renewed: Cell<Instant>,
}

/// The lease of a stack, if a command holds it.
pub async fn holder(store: &Store, key: &str) -> Result<Option<StoreKeyEntry>, StoreError> {
    Ok(store
        .list(key)
        .await?
        .into_iter()
        .find(|entry| entry.key == key))
}

impl StackLease {
    /// Fails if another command renews the lease, and waits if it only has to expire.
    pub async fn acquire(
        ctx: &ClusterClient,
        name: &StackName,
        user: &str,
    ) -> anyhow::Result<Self> {
        let store = super::session::store(ctx)?;
        let host = nix::unistd::gethostname().unwrap_or_default();
        let since = jiff::Timestamp::now().strftime("%FT%T%.3fZ");
        let holder_label = format!(
            "{user} on {} (process {}, since {since})",
            host.to_string_lossy(),
            std::process::id()
        );
        let (key, started_at, mut seen) = (lease_key(name), clock::now(), None);
        loop {
            let (claim, renewed) = (
                StoreOp::put(&key, holder_label.clone()).leased(LEASE),
                clock::now().into(),
            );
            match store.commit(&[claim.expecting(Expected::Absent)]).await {
                Ok(version) => {
                    return Ok(Self {
                        store,
                        key,
                        holder: holder_label,
                        version: version.into(),
                        renewed,
                    });
                }
                Err(StoreError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            while let Some(entry) = holder(&store, &key).await? {
                let other = String::from_utf8_lossy(&entry.value);
                match seen.replace(entry.version) {
                    None => ctx.note(&format!(
                        "stack {name} is locked by {other:.300}; checking whether that command still runs"
                    )),
                    Some(version) if version == entry.version && started_at.elapsed() < 2 * LEASE => {}
                    Some(_) => bail!(
                        "stack {name} is being changed by {other:.300}; nothing was changed here, so run the command again when that one has ended"
                    ),
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Stores `ops` and renews the lease, unless it was lost.
    pub async fn commit(&self, ops: Vec<Op>) -> Result<(), StackFault> {
        let mut version = self.version.lock().await;
        let op = |(key, value): Op| match value {
            Some(value) => StoreOp::put(key, value),
            None => StoreOp::delete(key),
        };
        let (mut ops, started_at): (Vec<_>, _) = (ops.into_iter().map(op).collect(), clock::now());
        let lost = |reason: &dyn std::fmt::Display| {
            StackFault::Aborted(format!("{reason}; run the command again to resume"))
        };
        loop {
            let sent = clock::now();
            ops.push(
                StoreOp::put(&self.key, self.holder.clone())
                    .leased(LEASE)
                    .expecting(Expected::Version(*version)),
            );
            match self.store.commit(&ops).await {
                Ok(new) => {
                    *version = new;
                    self.renewed.set(sent);
                    return Ok(());
                }
                // An earlier attempt may have succeeded. Writing the same values again is harmless.
                Err(StoreError::Conflict { .. }) => match holder(&self.store, &self.key).await {
                    Ok(Some(entry)) if entry.value == self.holder => *version = entry.version,
                    Ok(_) => {
                        return Err(lost(
                            &"this command has lost the stack's lock, because it was suspended or cut off",
                        ));
                    }
                    Err(error) => return Err(lost(&error)),
                },
                Err(error) if error.is_temporary() && started_at.elapsed() < RETRY_TIMEOUT => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                Err(error) => return Err(lost(&error)),
            }
            ops.pop();
        }
    }

    /// Ensures that the lease outlasts a request that is about to be sent.
    pub async fn check(&self) -> Result<(), StackFault> {
        match self.renewed.get().elapsed() < LEASE / 2 {
            true => Ok(()),
            false => self.commit(Vec::new()).await,
        }
    }

    /// Renews the lease until that fails.
    pub async fn keep_renewing(&self) -> StackFault {
        loop {
            tokio::time::sleep(RENEWAL).await;
            if let Err(fault) = self.commit(Vec::new()).await {
                return fault;
            }
        }
    }

    /// Releases the lease. If that fails, the lease expires.
    pub async fn release(&self) {
        let release = async {
            // A renewal may have been cancelled after it was sent, so the version is read.
            let entry = holder(&self.store, &self.key)
                .await
                .ok()?
                .filter(|entry| entry.value == self.holder)?;
            self.store
                .commit(&[StoreOp::delete(&self.key).expecting(Expected::Version(entry.version))])
                .await
                .ok()
        };
        let _expires = tokio::time::timeout(RENEWAL, release).await;
    }
}
