//! Short-lived tokens that carry an Allotment user's roles as Kubernetes groups.

use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::runtime::{self, Failure, Leader, Process};
use allotment_framework_sdk::security::Caller;
use allotment_framework_sdk::{Role, Timestamp};
use axum::extract::State;
use axum::{Extension, Json};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::listener::ControlPlaneHandlerState;
use super::{Kubernetes, api};
use crate::core::{ApiServerWrite, ApiWriteVerb};
use crate::spec::access;

/// How long a revoked permission can still be used. kubectl gets a new token for each command.
const TOKEN_LIFE: Duration = Duration::from_secs(300);
const PREFIX: &str = "allot~";

/// The response to `POST /v1/login`.
#[derive(Debug, Serialize, Deserialize)]
pub struct KubernetesLogin {
    /// A bearer token for the API server.
    pub token: String,
    /// When it expires, in RFC 3339.
    pub expires: String,
    /// The API server's URL.
    pub server: String,
    /// The URLs of all API servers. Older frameworks send none.
    #[serde(default)]
    pub servers: Vec<String>,
    /// The certificate of its CA, in PEM.
    pub authority: String,
    /// The namespace of the caller's first role, or `default`.
    pub namespace: String,
}

#[derive(Serialize, Deserialize)]
struct LoginTokenClaims {
    user: String,
    groups: Vec<String>,
    expires_ms: u64,
}

pub(super) struct LoginTokenSigner(hmac::Key);

impl LoginTokenSigner {
    /// Derives the key from a secret that outlives the process.
    pub(super) fn new(secret: &str) -> Self {
        let key = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()),
            b"login tokens",
        );
        Self(hmac::Key::new(hmac::HMAC_SHA256, key.as_ref()))
    }

    fn sign(&self, claims: &LoginTokenClaims) -> String {
        let payload = URL_SAFE_NO_PAD.encode(json!(claims).to_string());
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&self.0, payload.as_bytes()));
        format!("{PREFIX}{payload}~{signature}")
    }

    fn verify(&self, token: &str, now: Timestamp) -> Option<LoginTokenClaims> {
        let (payload, signature) = token.strip_prefix(PREFIX)?.split_once('~')?;
        hmac::verify(
            &self.0,
            payload.as_bytes(),
            &URL_SAFE_NO_PAD.decode(signature).ok()?,
        )
        .ok()?;
        let claims: LoginTokenClaims =
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?;
        (now.as_millis() < claims.expires_ms).then_some(claims)
    }
}

/// Issues a token, and creates the namespaces of the caller's roles.
pub(super) async fn issue(
    State(process): State<Arc<Process<Kubernetes>>>,
    leader: Leader<Kubernetes>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<KubernetesLogin>, Failure> {
    let groups = access::groups(&caller);
    if groups.is_empty() {
        let message = format!(
            "{caller} may not run tasks in any role; ask an administrator to run `allot team add TEAM USER`"
        );
        return Err(Failure::new(StatusCode::FORBIDDEN, message));
    }
    let service = &process.service;
    let mut first_namespace = None;
    for role in caller.roles().filter_map(|role| Role::parse(role).ok()) {
        let Some(name) = access::namespace_of(role.as_str()) else {
            continue;
        };
        let queried_name = name.clone();
        let known = leader
            .handle
            .peek(move |core| core.role_of(&queried_name).cloned())
            .await?;
        let is_theirs = match known {
            Some(known) => known.as_ref() == Ok(&role),
            None => create_namespace(&service.client, &name, &role).await?,
        };
        first_namespace = first_namespace.or_else(|| is_theirs.then_some(name));
    }
    let expires = runtime::now() + TOKEN_LIFE;
    let claims = LoginTokenClaims {
        user: format!("allot:{}", caller.name().unwrap_or("anonymous")),
        groups,
        expires_ms: expires.as_millis(),
    };
    Ok(Json(KubernetesLogin {
        token: service.signer.sign(&claims),
        expires: expires.utc(),
        server: service.file.plane.server(),
        servers: service.file.plane.servers(),
        authority: service.file.authority.clone(),
        namespace: first_namespace.unwrap_or_else(|| "default".to_owned()),
    }))
}

/// Returns `false` if the namespace exists already, because it may be another role's.
async fn create_namespace(client: &kube::Client, name: &str, role: &Role) -> Result<bool, Failure> {
    let failure = |message: String| {
        Failure::unavailable(format!("cannot create the namespace {name}: {message}"))
    };
    let namespace = ApiServerWrite::new(
        ApiWriteVerb::Create,
        "/api/v1/namespaces",
        &access::namespace(name, role.as_str()),
    );
    match api::send(client, namespace).await {
        Ok(_) => {}
        Err(failed) if failed.code == 409 => return Ok(false),
        Err(failed) => return Err(failure(failed.message)),
    }
    // The core writes it too, but the caller's next request needs it.
    let (path, binding) = access::binding(name, role);
    let applied = api::send(
        client,
        ApiServerWrite::new(ApiWriteVerb::Apply, path, &binding),
    )
    .await;
    applied
        .map(|_| true)
        .map_err(|failed| failure(failed.message))
}

/// The API server's token webhook.
pub(super) async fn review(
    State(site): State<ControlPlaneHandlerState>,
    Json(review): Json<Value>,
) -> Json<Value> {
    let token = review["spec"]["token"].as_str().unwrap_or_default();
    let status = match site.signer.verify(token, runtime::now()) {
        Some(claims) => {
            json!({ "authenticated": true, "user": { "username": claims.user, "groups": claims.groups } })
        }
        None => json!({ "authenticated": false }),
    };
    Json(
        json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "status": status }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_only_unchanged_in_time_and_in_its_cluster() {
        let claims = |user: &str| LoginTokenClaims {
            user: user.to_owned(),
            groups: Vec::new(),
            expires_ms: 2000,
        };
        let (signer, early) = (LoginTokenSigner::new("one"), Timestamp::from_secs(1));
        let token = signer.sign(&claims("user1"));
        assert_eq!(signer.verify(&token, early).unwrap().user, "user1");
        assert!(signer.verify(&token, Timestamp::from_secs(2)).is_none());
        assert!(LoginTokenSigner::new("two").verify(&token, early).is_none());
        let other = signer.sign(&claims("user2"));
        let mixed = format!(
            "{}~{}",
            other.rsplit_once('~').unwrap().0,
            token.rsplit_once('~').unwrap().1
        );
        assert!(signer.verify(&mixed, early).is_none());
    }
}
