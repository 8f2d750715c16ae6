//! Orders certificates by ACME (RFC 8555), with the HTTP-01 challenge, which every node answers.
//! The account and the certificates are stored encrypted, so a new leader orders nothing again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_client::channel::innermost;
use allotment_proto::allot::{StoreCommitRequest, StoreListRequest, StoreOperation};
use allotment_routes::ACME_BINDING_SECRET;
use allotment_routes::internal::wire::node_entry::Value;
use allotment_routes::internal::wire::{AcmeChallenge, AcmeSettings};
use allotment_security::authority::hex;
use allotment_security::http::Pool;
use allotment_security::proxy::Proxies;
use allotment_security::sealed;
use allotment_types::Timestamp;
use axum::body::Body;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeType,
    ExternalAccountKey, HttpClient, Identifier, NewAccount, NewOrder, Order, OrderStatus,
    RetryPolicy,
};
use prost::Message;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tonic::Status;

use super::super::access::AccessService;
use super::super::clock::now;
use super::super::grpc::reply_mismatch;
use super::certificates::OrderedCertificate;
use super::pem::{CertificateError, HeldCertificate};
use super::renewal::{self, RenewalAdvice};
use super::{SharedHub, hub};
use crate::internal::core::network::NAMESPACE;
use crate::internal::core::{MasterReply, MasterRequest};

const CERTIFICATE_PREFIX: &str = "ingress-certificate/";
const ACCOUNT_PREFIX: &str = "ingress-account/";
const NO_ACCOUNT: &str = "urn:ietf:params:acme:error:accountDoesNotExist";
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);
const POLLING: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(100))
    .timeout(Duration::from_secs(120));
const RESPONSE_LEN_MAX: usize = 256 * 1024;

/// A certificate in the store, keyed by its host.
#[derive(Clone, PartialEq, Message)]
struct StoredCertificate {
    #[prost(bytes = "bytes", tag = "1")]
    sealed: Bytes,
    /// In nanoseconds since the Unix epoch.
    #[prost(uint64, tag = "2")]
    issued_at: u64,
    #[prost(string, tag = "3")]
    directory_url: String,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum AcmeError {
    #[error("the ACME server's CA is not a certificate in PEM; check --acme-ca")]
    InvalidCa,
    #[error("{:.300}", innermost(.0))]
    Protocol(#[from] instant_acme::Error),
    #[error(
        "the secret {ACME_BINDING_SECRET} is not KEY_ID:HMAC_KEY with a key in base64; see \
         `allot ingress enable --acme-eab-kid`"
    )]
    InvalidBinding,
    #[error("the server offers no HTTP-01 challenge")]
    NoChallenge,
    #[error("the server rejected the order: {0:.300}")]
    Rejected(String),
    #[error("the order took longer than {} s", ORDER_TIMEOUT.as_secs())]
    Timeout,
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("cannot store the result: {0}")]
    Store(String),
}

impl From<Status> for AcmeError {
    fn from(status: Status) -> Self {
        Self::Store(status.message().to_owned())
    }
}

/// A failed order, with the wait that the server has asked for.
#[derive(Debug)]
pub(super) struct OrderFailure {
    pub(super) error: AcmeError,
    pub(super) retry_after: Option<Duration>,
}

/// The client of one order or question.
#[derive(Clone)]
pub(super) struct AcmeHttpClient {
    pool: Pool,
    /// The `Retry-After` of its latest response, if that was an error. instant-acme drops it.
    retry_after: Arc<Mutex<Option<Duration>>>,
}

impl AcmeHttpClient {
    fn retry_after(&self) -> MutexGuard<'_, Option<Duration>> {
        self.retry_after
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads the value of [`ACME_BINDING_SECRET`].
fn account_binding(secret: &[u8]) -> Option<ExternalAccountKey> {
    let (id, key) = str::from_utf8(secret).ok()?.trim().rsplit_once(':')?;
    let key = key
        .trim_end_matches('=')
        .replace('+', "-")
        .replace('/', "_");
    let key = BASE64_URL_SAFE_NO_PAD.decode(key).ok()?;
    Some(ExternalAccountKey::new(id.to_owned(), &key))
}

pub(super) fn http_client(settings: &AcmeSettings) -> Result<AcmeHttpClient, AcmeError> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(settings.ca_pem.as_bytes()) {
        let added = certificate
            .ok()
            .and_then(|certificate| roots.add(certificate).ok());
        added.ok_or(AcmeError::InvalidCa)?;
    }
    if roots.is_empty() && !settings.ca_pem.is_empty() {
        return Err(AcmeError::InvalidCa);
    }
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(|_| AcmeError::InvalidCa)?;
    let config = config.with_root_certificates(roots).with_no_client_auth();
    Ok(AcmeHttpClient {
        pool: Pool::through(Proxies::from_environment(), config),
        retry_after: Arc::default(),
    })
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let mut request = request.map(Body::new);
        request.headers_mut().insert(
            http::header::USER_AGENT,
            http::HeaderValue::from_static("allotment"),
        );
        let (response, client) = (self.pool.request(request), self.clone());
        Box::pin(async move {
            let response = response
                .await
                .map_err(|error| instant_acme::Error::Other(error.into()))?;
            let (parts, body) = response.into_parts();
            let wait = (parts.headers.get(http::header::RETRY_AFTER))
                .filter(|_| !parts.status.is_success())
                .and_then(|value| renewal::retry_after(now(), value.to_str().ok()?));
            *client.retry_after() = wait;
            let body = axum::body::to_bytes(Body::new(body), RESPONSE_LEN_MAX).await;
            let body = body.map_err(|error| instant_acme::Error::Other(error.into()))?;
            Ok(BytesResponse {
                parts,
                body: Box::new(body),
            })
        })
    }
}

#[derive(Debug, Clone)]
pub(super) struct AcmeClient {
    access: AccessService,
    hub: SharedHub,
    /// Keeps concurrent orders from creating an account each.
    account_lock: Arc<tokio::sync::Mutex<()>>,
}

impl AcmeClient {
    pub(super) fn new(access: AccessService, hub: SharedHub) -> Self {
        Self {
            access,
            hub,
            account_lock: Arc::default(),
        }
    }

    /// Gives the hub the stored certificates.
    pub(super) async fn load(&self) -> Result<(), Status> {
        let seal = self.access.keys.seal().ok();
        for (key, value) in self.list(CERTIFICATE_PREFIX).await? {
            if let Ok(stored) = StoredCertificate::decode(value)
                && let Ok(held) = hub::open(seal.as_ref(), &key, &stored.sealed)
            {
                let issued_at = Timestamp::from_nanos(stored.issued_at);
                let ordered = OrderedCertificate {
                    held,
                    issued_at,
                    directory_url: stored.directory_url,
                    advice: None,
                };
                self.hub
                    .lock()
                    .certificates
                    .ordered
                    .insert(key[CERTIFICATE_PREFIX.len()..].to_owned(), ordered);
            }
        }
        Ok(())
    }

    /// Returns the host with its new, stored certificate.
    pub(super) async fn order(
        self,
        settings: AcmeSettings,
        host: String,
    ) -> (String, Result<OrderedCertificate, OrderFailure>) {
        let mut retry_after = None;
        let ordering = async {
            let http = http_client(&settings)?;
            let result = self.obtain((&settings, &http), &host).await;
            retry_after = *http.retry_after();
            result
        };
        let result = tokio::time::timeout(ORDER_TIMEOUT, ordering).await;
        self.hub.lock().feed.set(&challenge_key(&host), None);
        let result = result.unwrap_or(Err(AcmeError::Timeout));
        (
            host,
            result.map_err(|error| OrderFailure { error, retry_after }),
        )
    }

    /// The host's current certificate from this server, as the server names it.
    fn identifier(
        &self,
        settings: &AcmeSettings,
        host: &str,
    ) -> Option<CertificateIdentifier<'static>> {
        let hub = self.hub.lock();
        let current = hub.certificates.ordered.get(host);
        let current = current.filter(|it| it.directory_url == settings.directory_url)?;
        Some(
            CertificateIdentifier::try_from(&current.held.leaf)
                .ok()?
                .into_owned(),
        )
    }

    /// Asks when a host's certificate should be renewed. Returns the host with the answer.
    pub(super) async fn ask_about_renewal(
        self,
        settings: AcmeSettings,
        host: String,
    ) -> (String, RenewalAdvice) {
        let asking = async {
            let (id, http) = (
                self.identifier(&settings, &host)?,
                http_client(&settings).ok()?,
            );
            let account = self.account((&settings, &http), None).await.ok()?;
            let (info, wait) = account.renewal_info(&id).await.ok()?;
            Some((info.suggested_window, wait))
        };
        let answer = tokio::time::timeout(ORDER_TIMEOUT, asking)
            .await
            .ok()
            .flatten();
        let answer = answer.as_ref().map(|(window, wait)| (window, *wait));
        let advice = RenewalAdvice::new(now(), answer, sealed::hash(&host)[0]);
        (host, advice)
    }

    /// Starts an order. One that names the certificate that it replaces is exempt from rate limits,
    /// but a server may lack that feature, or count the certificate as replaced already.
    async fn start_order(
        &self,
        (settings, http): (&AcmeSettings, &AcmeHttpClient),
        host: &str,
    ) -> Result<Order, AcmeError> {
        let identifiers = [Identifier::Dns(host.to_owned())];
        let account = self.account((settings, http), None).await?;
        if let Some(replaced) = self.identifier(settings, host) {
            let order = account
                .new_order(&NewOrder::new(&identifiers).replaces(replaced))
                .await;
            if order.is_ok() || http.retry_after().is_some() {
                return Ok(order?);
            }
        }
        let new_order = NewOrder::new(&identifiers);
        Ok(match account.new_order(&new_order).await {
            Err(instant_acme::Error::Api(problem))
                if problem.r#type.as_deref() == Some(NO_ACCOUNT) =>
            {
                let account = self.account((settings, http), Some(account.id())).await?;
                account.new_order(&new_order).await?
            }
            order => order?,
        })
    }

    async fn obtain(
        &self,
        (settings, http): (&AcmeSettings, &AcmeHttpClient),
        host: &str,
    ) -> Result<OrderedCertificate, AcmeError> {
        let mut order = self.start_order((settings, http), host).await?;
        self.answer_challenges(&mut order, host).await?;
        if order.poll_ready(&POLLING).await? != OrderStatus::Ready {
            return Err(rejection(&mut order).await);
        }
        let key = order.finalize().await?;
        let chain = order.poll_certificate(&POLLING).await?;
        let held = HeldCertificate::read(format!("{chain}{key}").into())?;
        let (key, issued_at) = (format!("{CERTIFICATE_PREFIX}{host}"), now());
        let stored = StoredCertificate {
            sealed: self.seal(&key, &held.pem).await?,
            issued_at: issued_at.as_nanos(),
            directory_url: settings.directory_url.clone(),
        };
        let mut writes = self.take_abandoned(issued_at);
        writes.push((key, Some(stored.encode_to_vec().into())));
        self.commit(writes).await?;
        Ok(OrderedCertificate {
            held,
            issued_at,
            directory_url: stored.directory_url,
            advice: None,
        })
    }

    /// The deletions of some expired certificates whose hosts have no route.
    fn take_abandoned(&self, now: Timestamp) -> Vec<(String, Option<Bytes>)> {
        let certificates = &mut self.hub.lock().certificates;
        let ordered = certificates.ordered.iter();
        let abandoned =
            ordered.filter(|(host, it)| it.held.expires_at <= now && !certificates.has_host(host));
        let hosts = Vec::from_iter(abandoned.map(|(host, _)| host.clone()).take(50));
        certificates.ordered.retain(|host, _| !hosts.contains(host));
        hosts
            .iter()
            .map(|host| (format!("{CERTIFICATE_PREFIX}{host}"), None))
            .collect()
    }

    /// Tells the server to validate, once every node that serves has the answer.
    async fn answer_challenges(&self, order: &mut Order, host: &str) -> Result<(), AcmeError> {
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let mut challenge = authorization
                .challenge(ChallengeType::Http01)
                .ok_or(AcmeError::NoChallenge)?;
            let answer = AcmeChallenge {
                token: challenge.token.clone(),
                key_authorization: challenge.key_authorization().as_str().to_owned(),
            };
            let (revision, mut changes) = {
                let hub = &mut *self.hub.lock();
                hub.feed
                    .set(&challenge_key(host), Some(Value::Challenge(answer)));
                (hub.feed.flush(), hub.changed.subscribe())
            };
            // A node that hangs may not be the one that the server asks.
            let has_reached = || self.hub.lock().feed.has_reached(revision);
            let everywhere = async { while !has_reached() && changes.changed().await.is_ok() {} };
            let _ = tokio::time::timeout(super::WAIT_MAX, everywhere).await;
            challenge.set_ready().await?;
        }
        Ok(())
    }

    /// The stored account, or a new one if there is none or its id is `lost`.
    async fn account(
        &self,
        (settings, http): (&AcmeSettings, &AcmeHttpClient),
        lost: Option<&str>,
    ) -> Result<Account, AcmeError> {
        let _only_one = self.account_lock.lock().await;
        let identity = format!("{} {}", settings.directory_url, settings.email);
        let key = format!("{ACCOUNT_PREFIX}{}", hex(&sealed::hash(&identity)));
        let stored = self.list(&key).await?.pop();
        let stored =
            stored.and_then(|(_, sealed)| self.access.keys.seal().ok()?.open(&key, &sealed));
        let builder = || Account::builder_with_http(Box::new(http.clone()));
        if let Some(credentials) = stored.and_then(|text| serde_json::from_slice(&text).ok()) {
            let account = builder().from_credentials(credentials).await?;
            if Some(account.id()) != lost {
                return Ok(account);
            }
        }
        let contact = format!("mailto:{}", settings.email);
        let new = NewAccount {
            contact: &[&contact],
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let binding = match self.access.reveal(ACME_BINDING_SECRET).await {
            Ok(secret) => Some(account_binding(&secret).ok_or(AcmeError::InvalidBinding)?),
            Err(status) if status.code() == tonic::Code::NotFound => None,
            Err(status) => return Err(status.into()),
        };
        let (account, credentials) = builder()
            .create(&new, settings.directory_url.clone(), binding.as_ref())
            .await?;
        let text = serde_json::to_vec(&credentials)
            .map_err(|error| AcmeError::Store(error.to_string()))?;
        let sealed = self.seal(&key, &text).await?;
        self.commit(vec![(key, Some(sealed))]).await?;
        Ok(account)
    }

    async fn seal(&self, key: &str, value: &[u8]) -> Result<Bytes, AcmeError> {
        let seal = self.access.seal_for_writing().await;
        let sealed = seal
            .map_err(|error| AcmeError::Store(error.to_string()))?
            .close(key, value);
        Ok(sealed
            .map_err(|error| AcmeError::Store(error.to_string()))?
            .into())
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(Arc<str>, Bytes)>, Status> {
        let request = StoreListRequest {
            namespace: NAMESPACE.to_owned(),
            prefix: prefix.to_owned(),
        };
        match self
            .access
            .core
            .request(MasterRequest::StoreList(request))
            .await?
        {
            MasterReply::Entries(entries) => Ok(entries
                .into_iter()
                .map(|(key, entry)| (key, entry.value))
                .collect()),
            _ => Err(reply_mismatch()),
        }
    }

    async fn commit(&self, writes: Vec<(String, Option<Bytes>)>) -> Result<(), Status> {
        let operation = |(key, value)| StoreOperation {
            key,
            value,
            ..StoreOperation::default()
        };
        let operations = writes.into_iter().map(operation).collect();
        let request = StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations,
        };
        self.access
            .core
            .request(MasterRequest::StoreCommit(request))
            .await
            .map(drop)
    }
}

fn challenge_key(host: &str) -> String {
    format!("challenge/{host}")
}

/// The server's reason, which it gives with the challenge.
async fn rejection(order: &mut Order) -> AcmeError {
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        let state = authorization.refresh().await.ok();
        let mut challenges = state.iter().flat_map(|state| &state.challenges);
        if let Some(problem) = challenges.find_map(|challenge| challenge.error.as_ref()) {
            return AcmeError::Rejected(problem.to_string());
        }
    }
    AcmeError::Rejected("it gave no reason".to_owned())
}
