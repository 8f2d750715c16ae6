//! Who asks, and whether he may: *view* in a role to look at its applications, *run* for all else.

use std::sync::Arc;

use allotment_framework_sdk::Role;
use allotment_framework_sdk::security::{
    Caller, Certified, Denied, Door, Identity, Material, Object, Peer, Right,
};
use http::{HeaderMap, header};

use super::http::Service;
use super::token::{PREFIX, Signer};
use crate::clock;
use crate::core::Answer;

/// Somebody who asks.
pub(super) struct Visitor {
    pub(super) door: Door,
    pub(super) caller: Caller,
    /// What a driver shows in his name: a new token if he has a certificate, else the one he came with.
    pub(super) token: Option<String>,
}

async fn caller(door: &Door) -> Result<Caller, Answer> {
    door.caller().await.map_err(|status| {
        let is_unknown = status.code() == tonic::Code::Unauthenticated;
        Answer::refuse(if is_unknown { 401 } else { 503 }, status.message())
    })
}

impl Service {
    /// `audited` starts as the door of the request's headers, and becomes that of Spark's token if
    /// the request has one.
    pub(super) async fn visitor(
        &self,
        (peer, audited): (&Peer, &mut Door),
        headers: &HeaderMap,
        signer: Option<&Signer>,
    ) -> Result<Visitor, Answer> {
        let door = audited.clone();
        // A standby shows its own certificate, also for those who showed it none.
        let is_certified = door.is_certified();
        let bearer = headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let door = match (bearer, signer, self.identity()) {
            (Some(token), Some(signer), Some(own))
                if token.starts_with(PREFIX) && !is_certified =>
            {
                let stale = || {
                    Answer::refuse(
                        401,
                        "the token is too old, or of another cluster; run `allot spark conf` again",
                    )
                };
                let (kind, name) = signer.verify(token, clock::now()).ok_or_else(stale)?;
                self.door_of(peer, Identity { kind, name, ..own })
            }
            _ => door,
        };
        audited.clone_from(&door);
        let caller = caller(&door).await?;
        // The name in the certificate, so that the token is revoked with it.
        let token = match (signer, door.identity()) {
            (Some(signer), Some(identity)) if is_certified => {
                Some(signer.sign(identity.kind, &identity.name, clock::now()))
            }
            (Some(_), _) => bearer.map(str::to_owned),
            (None, _) => None,
        };
        Ok(Visitor {
            door,
            caller,
            token,
        })
    }

    fn identity(&self) -> Option<Identity> {
        self.config.credentials.material()?.identity()
    }

    fn door_of(&self, peer: &Peer, identity: Identity) -> Door {
        let certified = Certified::Somebody(Arc::new(identity));
        self.guard.door(
            Some(&Peer {
                certified,
                ..peer.clone()
            }),
            None,
        )
    }

    /// Whether the framework itself may work in a role: the master would refuse it all roles with that one.
    pub(super) async fn may_serve(&self, peer: &Peer, role: &Role) -> Result<(), Answer> {
        let Some(own) = self.identity() else {
            return Ok(());
        };
        let own = caller(&self.door_of(peer, own)).await?;
        own.may(Right::Run, Object::Role(role.as_str()))
            .map_err(|why| Answer::refuse(403, why.to_string()))
    }

    /// The cluster's authorities, in PEM.
    pub(super) fn authorities(&self) -> Option<String> {
        let roots = self.config.credentials.material()?.roots;
        let text = Material {
            roots,
            ..Material::default()
        }
        .to_pem();
        Some(text[text.find("-----BEGIN")?..].trim_end().to_owned())
    }
}

impl Visitor {
    pub(super) fn may(&self, right: Right, object: Object<'_>) -> Result<(), Answer> {
        self.caller
            .may(right, object)
            .map_err(|why| self.refusal(&why))
    }

    pub(super) fn may_run_as(&self, user: &str) -> Result<(), Answer> {
        self.caller
            .may_run_as(user)
            .map_err(|why| self.refusal(&why))
    }

    fn refusal(&self, why: &Denied) -> Answer {
        Answer::refuse(
            if self.caller.name().is_some() {
                403
            } else {
                401
            },
            why.to_string(),
        )
    }
}
