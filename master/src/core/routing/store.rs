//! Persists the store's changes, and notifies watchers and the components that depend on them.

use allotment_proto::allot;

use crate::access;
use crate::internal::core::registry::{RegistryRecord, StoreRecord};
use crate::internal::core::{MasterCore, MasterRequestError};

impl MasterCore {
    /// Commits and notifies watchers. Returns the version of the written keys.
    pub(in crate::internal::core) fn on_store_commit(
        &mut self,
        request: allot::StoreCommitRequest,
    ) -> Result<u64, MasterRequestError> {
        let (version, record) = self.store.commit(self.out.now, request)?;
        if let Some(record) = record {
            self.on_store_changed(record);
        }
        Ok(version)
    }

    /// Deletes the keys whose leases were not renewed.
    pub(in crate::internal::core) fn expire_leases(&mut self) {
        for deletion in self.store.expire(self.out.now) {
            self.on_store_changed(deletion);
        }
    }

    fn on_store_changed(&mut self, change: StoreRecord) {
        if change.namespace == access::NAMESPACE
            && change.changes.iter().any(|c| c.key == access::KEY)
        {
            self.demand.on_roles_changed();
            self.offers.request_round();
        }
        self.out.store_changed(change.clone());
        self.out.persist(RegistryRecord::Store(change));
    }
}
