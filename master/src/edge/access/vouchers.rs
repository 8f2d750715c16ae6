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
const VALID: Duration = Duration::from_secs(120);

/// The valid vouchers, keyed by the value of `Authorization`.
#[derive(Debug)]
pub(in super::super) struct Vouchers {
    salt: uuid::Uuid,
    given: Mutex<BTreeMap<String, Given>>,
}

struct Given {
    visitor: IdentifyRequest,
    audience: String,
    until: Timestamp,
}

impl std::fmt::Debug for Given {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Given(for {})", self.audience)
    }
}

impl Vouchers {
    pub(super) fn new() -> Self {
        Self {
            salt: uuid::Uuid::new_v4(),
            given: Mutex::default(),
        }
    }

    /// Issues a voucher. The same user and audience always get the same one, so the recipient can
    /// cache its identity.
    pub(in super::super) fn give(
        &self,
        now: Timestamp,
        visitor: IdentifyRequest,
        audience: &str,
    ) -> String {
        let hash = sealed::hash(&format!("{visitor:?} {audience:?} {}", self.salt));
        let voucher = format!("Bearer {}", URL_SAFE_NO_PAD.encode(hash));
        let mut given = self.given.lock().unwrap_or_else(PoisonError::into_inner);
        given.retain(|_, given| given.until > now);
        let new = Given {
            visitor,
            audience: audience.to_owned(),
            until: now + VALID,
        };
        given.insert(voucher.clone(), new);
        voucher
    }

    /// Replaces a voucher issued for `requester` with the user's credentials. Any other request is
    /// returned unchanged.
    pub(super) fn redeem(
        &self,
        now: Timestamp,
        asker: &str,
        asked: IdentifyRequest,
    ) -> IdentifyRequest {
        let given = self.given.lock().unwrap_or_else(PoisonError::into_inner);
        let found = asked.authorization.as_ref().and_then(|v| given.get(v));
        match found.filter(|given| given.audience == asker && given.until > now) {
            Some(given) => IdentifyRequest {
                framework_id: asked.framework_id,
                task_id: asked.task_id,
                ..given.visitor.clone()
            },
            None => asked,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voucher_is_good_with_the_one_that_it_was_made_for_and_for_a_while() {
        let showing = |said: &str| IdentifyRequest {
            authorization: Some(said.to_owned()),
            ..IdentifyRequest::default()
        };
        let (vouchers, now) = (Vouchers::new(), Timestamp::ZERO);
        let alice = showing("Basic alice");
        let shown = showing(&vouchers.give(now, alice.clone(), "services"));
        assert_eq!(vouchers.redeem(now, "services", shown.clone()), alice);
        assert_eq!(vouchers.redeem(now, "batch", shown.clone()), shown);
        assert_eq!(
            vouchers.redeem(now + VALID, "services", shown.clone()),
            shown
        );
    }
}
