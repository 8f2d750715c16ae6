//! Vouchers let the web UI call an agent or a framework on behalf of a user without forwarding the
//! user's password.
//!
//! A voucher is an opaque token. Only this master can resolve it, and only for the one process that
//! it was issued for. The master then checks the user's own credentials again, so a voucher never
//! grants more than those credentials currently do.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use allotment_proto::allot::IdentifyRequest;
use allotment_security::sealed;
use allotment_types::Timestamp;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// How long a voucher stays valid after the web UI last used it.
const VOUCHER_TTL: Duration = Duration::from_secs(120);

/// The valid vouchers, keyed by the value of `Authorization`.
#[derive(Debug)]
pub(in super::super) struct Vouchers {
    salt: uuid::Uuid,
    issued: Mutex<BTreeMap<String, IssuedVoucher>>,
}

struct IssuedVoucher {
    user: IdentifyRequest,
    audience: String,
    expires_at: Timestamp,
}

impl std::fmt::Debug for IssuedVoucher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Given(for {})", self.audience)
    }
}

impl Vouchers {
    pub(super) fn new() -> Self {
        Self {
            salt: uuid::Uuid::new_v4(),
            issued: Mutex::default(),
        }
    }

    /// Issues a voucher. The same user and audience always get the same one, so the recipient can
    /// cache its identity.
    pub(in super::super) fn issue(
        &self,
        now: Timestamp,
        user: IdentifyRequest,
        audience: &str,
    ) -> String {
        let hash = sealed::hash(&format!("{user:?} {audience:?} {}", self.salt));
        let voucher = format!("Bearer {}", URL_SAFE_NO_PAD.encode(hash));
        let mut issued = self.issued.lock().unwrap_or_else(PoisonError::into_inner);
        issued.retain(|_, issued| issued.expires_at > now);
        let new = IssuedVoucher {
            user,
            audience: audience.to_owned(),
            expires_at: now + VOUCHER_TTL,
        };
        issued.insert(voucher.clone(), new);
        voucher
    }

    /// Replaces a voucher issued for `requester` with the user's credentials. Any other request is
    /// returned unchanged.
    pub(super) fn redeem(
        &self,
        now: Timestamp,
        requester: &str,
        request: IdentifyRequest,
    ) -> IdentifyRequest {
        let issued = self.issued.lock().unwrap_or_else(PoisonError::into_inner);
        let found = request.authorization.as_ref().and_then(|v| issued.get(v));
        match found.filter(|issued| issued.audience == requester && issued.expires_at > now) {
            Some(issued) => IdentifyRequest {
                framework_id: request.framework_id,
                task_id: request.task_id,
                ..issued.user.clone()
            },
            None => request,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voucher_is_valid_only_for_its_audience_and_expires() {
        let showing = |said: &str| IdentifyRequest {
            authorization: Some(said.to_owned()),
            ..IdentifyRequest::default()
        };
        let (vouchers, now) = (Vouchers::new(), Timestamp::ZERO);
        let alice = showing("Basic alice");
        let shown = showing(&vouchers.issue(now, alice.clone(), "services"));
        assert_eq!(vouchers.redeem(now, "services", shown.clone()), alice);
        assert_eq!(vouchers.redeem(now, "batch", shown.clone()), shown);
        assert_eq!(
            vouchers.redeem(now + VOUCHER_TTL, "services", shown.clone()),
            shown
        );
    }
}
