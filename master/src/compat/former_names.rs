//! The names that methods had in release 0.1.0. Each one stands for its successor.

use allotment_proto::allot::AuthorityRecord;
use allotment_security::{Caller, Denied, Identity, PrincipalKind};
use allotment_types::Timestamp;

use crate::access::AccessControl;
use crate::access::rotation::IssuedCertificate;

#[doc(hidden)]
impl IssuedCertificate {
    pub fn unplaced(&self) -> Self {
        self.without_machine()
    }
}

#[doc(hidden)]
impl AccessControl {
    pub fn begin(authority: AuthorityRecord, allow_anonymous: bool) -> Self {
        Self::with_first_ca(authority, allow_anonymous)
    }

    pub fn certified(&self, identity: &Identity) -> Result<Caller, Denied> {
        self.by_certificate(identity)
    }

    pub fn named(&self, name: &str) -> Option<Caller> {
        self.by_name(name)
    }

    pub fn own(&mut self, caller: &Caller, namespace: &str) {
        self.claim_namespace(caller, namespace);
    }

    pub fn owns(&self, caller: &Caller, namespace: &str) -> Result<bool, Denied> {
        self.owns_namespace(caller, namespace)
    }

    pub fn takes_anybody(&self) -> bool {
        self.allows_anonymous_admin()
    }

    pub fn with_master(
        &mut self,
        token_kind: PrincipalKind,
        kind: PrincipalKind,
        name: Option<&str>,
        now: Timestamp,
    ) -> Result<bool, String> {
        self.enroll_with_master_token(token_kind, kind, name, now)
            .map_err(|error| error.to_string())
    }
}
