//! Creates and revokes access keys, and derives signing keys for the frameworks that verify them.
//!
//! A secret leaves the master once, in the response to its creation.

use allotment_proto::allot::{AccessKeyRecord, AccessKeyView, CreatedAccessKey, SigningScope};
use allotment_security::authority::random_hex;
use allotment_security::sigv4::{self, GATEWAY_SERVICE, MISMATCH, SERVICES, Scope, UNKNOWN_KEY};
use allotment_security::{Caller, Object, PeerCertificate, PrincipalKind, Right};
use bytes::Bytes;
use tonic::Status;

use super::super::clock::now;
use super::AccessService;
use super::failed_precondition;
use super::gate::{AuthenticatedCall, denied};
use crate::access::{AccessControl, oidc};

fn sealed_name(id: &str) -> String {
    format!("access-key/{id}")
}

/// The owner of a new key, if the caller may create one for them.
///
/// A key never expires, so it must not be obtainable with a login that does. Administrators can
/// create lasting credentials anyway.
fn new_key_owner(
    caller: &Caller,
    certificate: &PeerCertificate,
    named: Option<String>,
) -> Result<String, Status> {
    let administers = caller.may(Right::Administer, Object::Cluster);
    match named {
        Some(name) if administers.is_ok() => return Ok(name),
        Some(name) if caller.name() != Some(&name) => administers.map_err(denied)?,
        _ => {}
    }
    match certificate {
        PeerCertificate::Somebody(identity) if !identity.name.starts_with(oidc::SESSION) => {
            Ok(identity.principal().to_owned())
        }
        _ => Err(Status::permission_denied(
            "an access key never expires, so you need a certificate from `allot login TOKEN` to \
             create one; an OpenID login or a password is not enough. An administrator can run \
             `allot access-key add --user NAME` for you",
        )),
    }
}

impl AccessService {
    pub(super) async fn create_key(
        &self,
        call: &AuthenticatedCall,
        certificate: &PeerCertificate,
        owner: Option<String>,
    ) -> Result<CreatedAccessKey, Status> {
        self.core.ensure_leader()?;
        if !self.security.published().access.is_secured() {
            return Err(Status::failed_precondition(
                "this cluster is not secured, so it accepts any access key; see `allot secure begin`",
            ));
        }
        let owner = new_key_owner(&call.caller, certificate, owner)?;
        let internal = |error| Status::internal(format!("cannot create an access key: {error}"));
        // 20 and 40 characters, like the keys of AWS.
        let id = format!("AL{}", random_hex(9).map_err(internal)?.to_uppercase());
        let secret = random_hex(20).map_err(internal)?;
        call.set_audit_object(format!("access key {id} of {owner:.128}"));
        let seal = self.seal_for_writing().await.map_err(failed_precondition)?;
        let sealed = seal.close(&sealed_name(&id), secret.as_bytes());
        let record = AccessKeyRecord {
            view: AccessKeyView {
                id: id.clone(),
                owner: owner.clone(),
                created_at: now().as_secs_f64(),
                created_by: call.caller.to_string(),
            },
            secret: sealed.map_err(internal)?.into(),
        };
        let add = |access: &mut AccessControl| {
            // Since authentication, the caller may have been removed and the name reassigned.
            if let PeerCertificate::Somebody(identity) = certificate {
                access.by_certificate(identity).map_err(denied)?;
            }
            let added = access.add_access_key(record.clone());
            Ok((added.map_err(failed_precondition)?, true))
        };
        self.core.update(add).await?;
        Ok(CreatedAccessKey { id, secret, owner })
    }

    pub(super) async fn delete_key(
        &self,
        call: &AuthenticatedCall,
        id: &str,
    ) -> Result<AccessKeyView, Status> {
        call.set_audit_object(format!("access key {id:.40}"));
        let remove = |access: &mut AccessControl| match access.remove_access_key(&call.caller, id) {
            Some(removed) => Ok((removed, true)),
            None => Err(Status::not_found(format!(
                "access key \"{id:.40}\" not found; see `allot access-key list`"
            ))),
        };
        self.core.update(remove).await
    }

    /// Returns the owner of an access key, and the signing key for the requested scope if its date
    /// is current.
    pub(super) fn signer(
        &self,
        access: &AccessControl,
        requester: &PeerCertificate,
        requested: &SigningScope,
    ) -> Result<(Caller, Option<Bytes>), Status> {
        let requester = match requester {
            PeerCertificate::Somebody(identity) => {
                access.by_certificate(identity).map_err(denied)?
            }
            PeerCertificate::Nobody | PeerCertificate::Worthless(_) => access.anonymous(),
        };
        if requester.kind() != Some(PrincipalKind::Program)
            || !requester.can(Right::Run, Object::Cluster)
        {
            return Err(Status::permission_denied(format!(
                "{requester} may not verify access keys; run the framework as a service account with \
                 the permission `run` on the whole cluster"
            )));
        }
        let SigningScope {
            key_id,
            date,
            region,
            service,
        } = requested;
        if !SERVICES.contains(&service.as_str()) && service != GATEWAY_SERVICE {
            return Err(Status::unauthenticated(format!(
                "{MISMATCH} the signature you provided: it is for the service \"{service:.40}\"; \
                 sign for {} or {GATEWAY_SERVICE}",
                SERVICES.join(", ")
            )));
        }
        let (key, owner) = access.by_access_key(key_id).ok_or_else(|| {
            Status::unauthenticated(format!(
                "{UNKNOWN_KEY}: the access key \"{key_id:.40}\" does not exist in this cluster or \
                 was revoked; create one with `allot access-key add`"
            ))
        })?;
        let seal = self.keys.seal().ok();
        let secret = seal.and_then(|seal| seal.open(&sealed_name(key_id), &key.secret));
        let secret = secret.and_then(|secret| String::from_utf8(secret).ok());
        let secret = secret.ok_or_else(|| {
            Status::unauthenticated(format!(
                "{UNKNOWN_KEY}: the access key {key_id} cannot be decrypted with the masters' \
                 `secret` file; restore that file, or create a new key"
            ))
        })?;
        let scope = Scope {
            date,
            region,
            service,
        };
        let derive = || sigv4::signing_key(&secret, scope).into();
        Ok((owner, scope.is_current(now()).then(derive)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use allotment_security::Identity;

    use super::*;

    #[test]
    fn only_a_lasting_login_or_an_administrator_creates_a_key() {
        let owner = |right: &str, certificate: Option<&str>, named: Option<&str>| {
            let caller = Caller::new(PrincipalKind::User, "alice", vec![right.parse().unwrap()]);
            let identity = |name| Identity::parse(&format!("allot://c/user/{name}")).map(Arc::new);
            let shown = certificate
                .and_then(identity)
                .map_or(PeerCertificate::Nobody, PeerCertificate::Somebody);
            new_key_owner(&caller, &shown, named.map(str::to_owned)).ok()
        };
        let (lasting, session) = (Some("alice+gen2"), Some("session+1"));
        assert_eq!(owner("run", lasting, None).unwrap(), "alice");
        assert_eq!(owner("run", lasting, Some("alice")).unwrap(), "alice");
        assert_eq!(owner("administer", session, Some("bob")).unwrap(), "bob");
        assert_eq!(owner("operate", lasting, Some("bob")), None);
        assert_eq!(owner("run", session, None), None);
        assert_eq!(owner("run", session, Some("alice")), None);
        assert_eq!(owner("run", None, None), None);
    }
}
