//! Access keys for AWS Signature Version 4. A key has its owner's current permissions, and is
//! removed with its owner. Secrets are sealed at the edge.

use allotment_proto::allot::{AccessKeyRecord, AccessKeyView};
use allotment_security::{Caller, Object, Right};

use super::AccessControl;

/// Enough for several machines and a rotation.
const KEYS_PER_OWNER_MAX: usize = 10;
/// The table is one value of the store, and a key takes about 150 bytes of it.
const KEYS_MAX: usize = 2000;

/// Why an access key was not added.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AddAccessKeyError {
    #[error("\"{owner:.100}\" is not a user or service account; see `allot user list`")]
    UnknownOwner { owner: String },
    #[error(
        "{owner} has reached the limit of {KEYS_PER_OWNER_MAX} access keys; remove one with \
         `allot access-key rm`"
    )]
    OwnerLimit { owner: String },
    #[error(
        "the cluster has reached the limit of {KEYS_MAX} access keys; remove some with `allot \
         access-key rm`"
    )]
    ClusterLimit,
}

fn manages(caller: &Caller, key: &AccessKeyView) -> bool {
    caller.name() == Some(&key.owner) || caller.can(Right::Administer, Object::Cluster)
}

impl AccessControl {
    /// Adds a key.
    ///
    /// # Errors
    /// Its owner is no user or service account, or a limit is reached.
    pub fn add_access_key(&mut self, key: AccessKeyRecord) -> Result<(), AddAccessKeyError> {
        let owner = &key.view.owner;
        if self.by_name(owner).is_none() {
            return Err(AddAccessKeyError::UnknownOwner {
                owner: owner.clone(),
            });
        }
        let keys = &mut self.table.access_keys;
        let owner_keys = keys.iter().filter(|known| known.view.owner == *owner);
        if owner_keys.count() >= KEYS_PER_OWNER_MAX {
            return Err(AddAccessKeyError::OwnerLimit {
                owner: owner.clone(),
            });
        }
        if keys.len() >= KEYS_MAX {
            return Err(AddAccessKeyError::ClusterLimit);
        }
        keys.push(key);
        Ok(())
    }

    /// The keys that `caller` may manage, oldest first.
    pub fn access_keys(&self, caller: &Caller) -> Vec<AccessKeyView> {
        let views = self.table.access_keys.iter().map(|key| &key.view);
        views.filter(|key| manages(caller, key)).cloned().collect()
    }

    /// Removes a key. `None` if it does not exist or `caller` may not manage it.
    pub fn remove_access_key(&mut self, caller: &Caller, id: &str) -> Option<AccessKeyView> {
        let keys = &mut self.table.access_keys;
        let is_match = |key: &AccessKeyRecord| key.view.id == id && manages(caller, &key.view);
        let at = keys.iter().position(is_match)?;
        Some(keys.remove(at).view)
    }

    /// A key and its owner.
    pub fn by_access_key(&self, id: &str) -> Option<(&AccessKeyRecord, Caller)> {
        let key = self
            .table
            .access_keys
            .iter()
            .find(|key| key.view.id == id)?;
        Some((key, self.by_name(&key.view.owner)?))
    }
}
