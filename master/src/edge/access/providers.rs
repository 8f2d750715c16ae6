//! Requests to OpenID providers: discovery, and signing keys that follow their rotation.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use allotment_client::channel::innermost;
use allotment_proto::allot::{IssuerOptions, IssuerRecord};
use allotment_security::http::{Body, Pool};
use allotment_security::proxy::Proxies;
use futures_util::future::BoxFuture;
use oauth2::{AsyncHttpClient, HttpRequest, HttpResponse};
use serde::Deserialize;
use tokio::time::Instant;
use tracing::warn;

use super::super::clock::now;
use crate::access::jwt::{self, OidcClaims, OidcTokenError, OidcTokenPurpose};
use crate::access::oidc::{ProviderUrlError, check_url};

const TIMEOUT: Duration = Duration::from_secs(4);
/// After this time keys are fetched again, so that a withdrawn key stops working.
const KEYS_MAX_AGE: Duration = Duration::from_secs(600);
/// Anyone can send a token with an unknown key. That causes at most one fetch in this time.
const FETCH_INTERVAL: Duration = Duration::from_secs(5);

/// Why a request to an OpenID provider failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProviderRequestError {
    #[error("the provider's CA certificate is invalid: {error}")]
    InvalidCa { error: rustls::Error },
    #[error("the master cannot reach {url}: {cause}")]
    Unreachable { url: String, cause: String },
    #[error("{url} responds with HTTP {status}")]
    HttpStatus {
        url: String,
        status: http::StatusCode,
    },
    #[error("{url} is not a discovery document: {error}")]
    InvalidDiscovery {
        url: String,
        error: serde_json::Error,
    },
    #[error("the provider at {issuer} reports its issuer as {reported:.200}; use exactly that URL")]
    WrongIssuer { issuer: String, reported: String },
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Url(#[from] ProviderUrlError),
    #[error(transparent)]
    KeySet(#[from] jwt::KeySetError),
}

/// An HTTP client that follows no redirects and bounds its responses.
#[derive(Debug, Clone)]
pub(super) struct ProviderHttpClient(Pool);

impl ProviderHttpClient {
    pub(super) fn new(options: &IssuerOptions) -> Result<Self, ProviderRequestError> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        for certificate in &options.ca_certificates {
            let added = roots.add(certificate.to_vec().into());
            added.map_err(|error| ProviderRequestError::InvalidCa { error })?;
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions();
        let config = config?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        Ok(Self(Pool::through(Proxies::from_environment(), config)))
    }

    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, ProviderRequestError> {
        let url = request.uri().to_string();
        check_url(&url)?;
        let agent = http::HeaderValue::from_static("allotment");
        request
            .headers_mut()
            .insert(http::header::USER_AGENT, agent);
        let exchange = async {
            let response = self.0.request(request.map(Body::from)).await;
            let (head, body) = response.map_err(|error| innermost(&error))?.into_parts();
            let body = axum::body::to_bytes(Body::new(body), jwt::KEYS_MAX).await;
            let body = body.map_err(|error| innermost(&error))?;
            Ok(HttpResponse::from_parts(head, body.into()))
        };
        let answer = tokio::time::timeout(TIMEOUT, exchange).await;
        let answer = answer.unwrap_or_else(|_| Err("timed out".to_owned()));
        answer.map_err(|cause| ProviderRequestError::Unreachable { url, cause })
    }

    async fn get(&self, url: &str) -> Result<String, ProviderRequestError> {
        check_url(url)?;
        let request = http::Request::get(url).body(Vec::new());
        let response = self.send(request?).await?;
        if !response.status().is_success() {
            return Err(ProviderRequestError::HttpStatus {
                url: url.to_owned(),
                status: response.status(),
            });
        }
        Ok(String::from_utf8_lossy(response.body()).into_owned())
    }

    /// Reads a provider's discovery document.
    pub(super) async fn discover(
        &self,
        issuer: &str,
    ) -> Result<DiscoveryDocument, ProviderRequestError> {
        let base = issuer.trim_end_matches('/');
        let url = format!("{base}/.well-known/openid-configuration");
        let metadata: DiscoveryDocument = serde_json::from_str(&self.get(&url).await?)
            .map_err(|error| ProviderRequestError::InvalidDiscovery { url, error })?;
        if metadata.issuer != issuer {
            return Err(ProviderRequestError::WrongIssuer {
                issuer: issuer.to_owned(),
                reported: metadata.issuer,
            });
        }
        Ok(metadata)
    }

    /// Fetches a provider's current signing keys.
    pub(super) async fn keys(&self, issuer: &str) -> Result<String, ProviderRequestError> {
        let keys = self.get(&self.discover(issuer).await?.jwks_uri).await?;
        jwt::check_keys(&keys)?;
        Ok(keys)
    }
}

impl<'c> AsyncHttpClient<'c> for ProviderHttpClient {
    type Error = io::Error;
    type Future = BoxFuture<'c, io::Result<HttpResponse>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async { self.send(request).await.map_err(io::Error::other) })
    }
}

/// The parts of a discovery document that are used.
#[derive(Debug, Deserialize)]
pub(super) struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
    pub(super) authorization_endpoint: Option<String>,
    pub(super) device_authorization_endpoint: Option<String>,
    pub(super) token_endpoint: Option<String>,
}

#[derive(Debug)]
struct CachedProviderKeys {
    /// The provider as it was trusted when these keys were fetched.
    record: IssuerRecord,
    keys: Arc<str>,
    /// When the last fetch ended, also if it failed.
    fetched: Option<Instant>,
}

/// The current keys of each provider.
#[derive(Debug, Default)]
pub(super) struct ProviderKeyCache(
    Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Option<CachedProviderKeys>>>>>,
);

impl ProviderKeyCache {
    /// Validates a token, and fetches the provider's keys if it was signed with an unknown one.
    pub(super) async fn validate(
        &self,
        token: &str,
        issuer: &IssuerRecord,
        purpose: OidcTokenPurpose<'_>,
    ) -> Result<OidcClaims, OidcTokenError> {
        let keys = self.keys(issuer, KEYS_MAX_AGE).await;
        match jwt::validate(token, (issuer, &keys), purpose, now()) {
            Err(OidcTokenError::Signature) => {
                let keys = self.keys(issuer, FETCH_INTERVAL).await;
                jwt::validate(token, (issuer, &keys), purpose, now())
            }
            validated => validated,
        }
    }

    /// Returns a provider's keys, and fetches them again if they are older than `max_age`. While
    /// the provider is unreachable, the last known keys stay valid.
    async fn keys(&self, issuer: &IssuerRecord, max_age: Duration) -> Arc<str> {
        let options = jwt::options(issuer);
        if !options.discovery() {
            return issuer.keys.as_str().into();
        }
        let slot = {
            let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(all.entry(issuer.issuer.clone()).or_default())
        };
        let mut slot = slot.lock().await;
        slot.take_if(|cached| cached.record != *issuer);
        let cached = slot.get_or_insert_with(|| CachedProviderKeys {
            record: issuer.clone(),
            keys: issuer.keys.as_str().into(),
            fetched: None,
        });
        if cached.fetched.is_none_or(|at| at.elapsed() >= max_age) {
            match async { ProviderHttpClient::new(options)?.keys(&issuer.issuer).await }.await {
                Ok(keys) => cached.keys = keys.into(),
                Err(reason) => warn!(%reason, "cannot refresh the keys of an OpenID provider"),
            }
            cached.fetched = Some(Instant::now());
        }
        Arc::clone(&cached.keys)
    }
}
