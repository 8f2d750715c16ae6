//! The registry client: the pull half of the OCI distribution API, plus what real registries need:
//! challenges, expiring tokens, redirects, rate limits and mirrors.

mod responses;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use allotment_types::ExponentialBackoff;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};

use crate::clock;
use crate::errors::PullError;
use crate::login::{Logins, RegistryLogin};
use crate::name::ImageReference;
use crate::web::{DownloadClient, HttpResponseBody};
use responses::{Challenge, RegistryToken, retry_after, tags_in};

/// The operator's registry settings.
#[derive(Debug, Clone, Default)]
pub struct RegistrySettings {
    /// Registries that use plaintext HTTP, in addition to those on this machine.
    pub plain_http: Vec<String>,
    /// The mirrors of each registry, as `host[:port]`. They are tried in order before the registry
    /// itself.
    pub mirrors: BTreeMap<String, Vec<String>>,
    /// The source of credentials.
    pub logins: Logins,
}

/// The supported media types of manifests and indexes.
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";
/// The maximum size of a manifest, configuration or token response. Real ones have kilobytes.
pub(crate) const DOCUMENT_LEN_MAX: usize = 4 * 1024 * 1024;
/// The maximum number of tries, and the maximum total wait, for a registry that fails or asks the
/// client to wait.
const TRIES_MAX: u32 = 5;
const WAIT_MAX: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_secs(1);
/// The specification's default token lifetime.
const TOKEN_LIFETIME: Duration = Duration::from_secs(60);
/// A request fails after this long without data.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a mirror has to return a manifest on the first try. Bounds the cost of one that drops
/// packets.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a mirror that failed is tried after its registry instead of before.
const MIRROR_DEMOTION: Duration = Duration::from_secs(60);

/// A registry or mirror from which an image is requested.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RegistryEndpoint {
    /// `https://host[:port]`.
    base: String,
    /// For a mirror, the registry that it mirrors.
    mirrors: Option<String>,
}

/// One request to a registry or its mirrors.
#[derive(Clone, Copy)]
struct RegistryRequest<'a> {
    method: &'a Method,
    name: &'a ImageReference,
    /// Below the repository, such as `manifests/1.27`.
    path: &'a str,
    headers: &'a HeaderMap,
    /// How long to wait for a response's headers.
    timeout: Duration,
}

/// Why one try at one endpoint failed.
enum RegistryAttemptError {
    /// Another try would fail the same way.
    Final(PullError),
    /// A plaintext request got 400, which is how TLS servers answer one.
    WantsTls,
    Temporary(Outage),
}

/// A registry or its token server is unreachable, overloaded or limiting requests.
struct Outage {
    reason: String,
    is_rate_limit: bool,
    retry_after: Option<Duration>,
}

impl RegistryAttemptError {
    fn no_response(reason: String) -> Self {
        Self::Temporary(Outage {
            reason,
            is_rate_limit: false,
            retry_after: None,
        })
    }

    /// The failure for a 429 or 5xx response from `server`.
    fn outage(server: &str, answer: &Response<HttpResponseBody>) -> Option<Self> {
        let status = answer.status();
        let is_rate_limit = status == StatusCode::TOO_MANY_REQUESTS;
        (is_rate_limit || status.is_server_error()).then(|| {
            Self::Temporary(Outage {
                reason: format!("{server} returned {status}"),
                is_rate_limit,
                retry_after: retry_after(answer.headers()),
            })
        })
    }
}

/// A registry client that caches its tokens.
#[derive(Debug)]
pub(crate) struct RegistryClient {
    web: DownloadClient,
    settings: RegistrySettings,
    tokens: Mutex<BTreeMap<(String, String), (HeaderValue, Instant)>>,
    /// Mirrors that failed, by [`RegistryEndpoint::base`], and until when they are tried last.
    demoted: Arc<Mutex<BTreeMap<String, Instant>>>,
}

/// A callback that receives progress messages.
pub(crate) type PullProgressCallback<'a> = &'a (dyn Fn(String) + Send + Sync);

impl RegistryClient {
    pub(crate) fn new(web: DownloadClient, settings: RegistrySettings) -> Self {
        Self {
            web,
            settings,
            tokens: Mutex::default(),
            demoted: Arc::default(),
        }
    }

    /// A client with other credentials and its own token cache.
    pub(crate) fn with_logins(&self, logins: Logins) -> Self {
        let settings = RegistrySettings {
            logins,
            ..self.settings.clone()
        };
        Self {
            demoted: Arc::clone(&self.demoted),
            ..Self::new(self.web.clone(), settings)
        }
    }

    /// The mirrors, the registry itself, and then the mirrors that failed lately.
    fn endpoints(&self, name: &ImageReference) -> Vec<RegistryEndpoint> {
        let registry = name.registry();
        let base = |host: &str| {
            let plain =
                is_loopback(host) || self.settings.plain_http.iter().any(|plain| plain == host);
            format!("{}://{host}", if plain { "http" } else { "https" })
        };
        let mirrors = self.settings.mirrors.get(registry).into_iter().flatten();
        let mirrors = mirrors.map(|host| RegistryEndpoint {
            base: base(host),
            mirrors: Some(registry.to_owned()),
        });
        let origin = RegistryEndpoint {
            base: base(name.host()),
            mirrors: None,
        };
        let mut endpoints: Vec<RegistryEndpoint> = mirrors.chain([origin]).collect();
        let mut demoted = self.demoted.lock().unwrap_or_else(PoisonError::into_inner);
        demoted.retain(|_, until| *until > clock::now());
        endpoints.sort_by_key(|one| one.mirrors.is_some() && demoted.contains_key(&one.base));
        endpoints
    }

    fn demote(&self, mirror: &RegistryEndpoint, reason: &str) {
        let mut demoted = self.demoted.lock().unwrap_or_else(PoisonError::into_inner);
        let until = clock::now() + MIRROR_DEMOTION;
        if demoted.insert(mirror.base.clone(), until).is_none() {
            tracing::warn!(
                mirror = mirror.base,
                why = reason,
                "registry mirror failed; trying it last"
            );
        }
    }

    /// A manifest or index, as its exact bytes.
    pub(crate) async fn manifest(
        &self,
        name: &ImageReference,
        version: &str,
        listener: PullProgressCallback<'_>,
    ) -> Result<Bytes, PullError> {
        let path = format!("manifests/{version}");
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, HeaderValue::from_static(MANIFESTS));
        let answer = match self
            .request(name, (&Method::GET, &path), &headers, listener)
            .await
        {
            Err(PullError::Unknown {
                image, registry, ..
            }) => Err(PullError::Unknown {
                image,
                registry,
                tags: self.tags(name).await,
            }),
            answer => answer,
        }?;
        document(answer)
            .await
            .map_err(|error| self.unreachable(name, error))
    }

    /// The digest that a name has now, by a HEAD request, which Docker Hub does not count as a pull.
    /// `None` if the registry does not say, or does not know the name; [`Self::manifest`] then does.
    pub(crate) async fn current_digest(
        &self,
        name: &ImageReference,
        listener: PullProgressCallback<'_>,
    ) -> Result<Option<String>, PullError> {
        let headers = HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(MANIFESTS))]);
        let path = format!("manifests/{}", name.version());
        let answer = match self
            .request(name, (&Method::HEAD, &path), &headers, listener)
            .await
        {
            Err(PullError::Unknown { .. }) => return Ok(None),
            answer => answer?,
        };
        let digest = answer.headers().get("docker-content-digest");
        let digest = digest.and_then(|it| it.to_str().ok()).filter(|digest| {
            let digits = digest.strip_prefix("sha256:").unwrap_or_default();
            digits.len() == 64 && digits.bytes().all(|it| it.is_ascii_hexdigit())
        });
        Ok(digest.map(str::to_owned))
    }

    /// Requests a blob from byte `from`. The response starts there or, with status 200, at the
    /// beginning.
    pub(crate) async fn blob(
        &self,
        name: &ImageReference,
        digest: &str,
        from: u64,
        listener: PullProgressCallback<'_>,
    ) -> Result<Response<HttpResponseBody>, PullError> {
        let mut headers = HeaderMap::new();
        if from > 0
            && let Ok(range) = HeaderValue::try_from(format!("bytes={from}-"))
        {
            headers.insert(header::RANGE, range);
        }
        self.request(
            name,
            (&Method::GET, &format!("blobs/{digest}")),
            &headers,
            listener,
        )
        .await
    }

    /// Tries each endpoint once per round, and pauses only between rounds. The registry's own
    /// error is the one that is returned, and the rounds end once that is final.
    async fn request(
        &self,
        name: &ImageReference,
        (method, path): (&Method, &str),
        headers: &HeaderMap,
        listener: PullProgressCallback<'_>,
    ) -> Result<Response<HttpResponseBody>, PullError> {
        let (mut n_rounds, mut waited) = (0, Duration::ZERO);
        loop {
            let mut origin_error = RegistryAttemptError::WantsTls;
            for endpoint in self.endpoints(name) {
                let is_mirror = endpoint.mirrors.is_some();
                let is_probe = is_mirror && n_rounds == 0 && path.starts_with("manifests/");
                let query = RegistryRequest {
                    method,
                    name,
                    path,
                    headers,
                    timeout: if is_probe {
                        MIRROR_TIMEOUT
                    } else {
                        STALL_TIMEOUT
                    },
                };
                match self.request_at(&endpoint, query).await {
                    Ok(answer) => return Ok(answer),
                    Err(failure) if !is_mirror => origin_error = failure,
                    Err(RegistryAttemptError::Temporary(outage)) => {
                        self.demote(&endpoint, &outage.reason)
                    }
                    Err(RegistryAttemptError::Final(_) | RegistryAttemptError::WantsTls) => {}
                }
            }
            let outage = match origin_error {
                RegistryAttemptError::Temporary(outage) => outage,
                RegistryAttemptError::Final(error) => return Err(error),
                RegistryAttemptError::WantsTls => {
                    let reason = format!("it returned {}", StatusCode::BAD_REQUEST);
                    return Err(self.unreachable(name, reason));
                }
            };
            let pause = ExponentialBackoff::new(PAUSE, Duration::MAX).delay(n_rounds);
            let wait = outage.retry_after.unwrap_or(pause);
            waited = waited.saturating_add(wait);
            n_rounds += 1;
            if waited > WAIT_MAX || n_rounds >= TRIES_MAX {
                return Err(self.exhausted_error(name, outage, wait));
            }
            let (registry, reason, seconds) = (name.registry(), outage.reason, wait.as_secs());
            listener(format!("{registry}: {reason}; trying again in {seconds} s"));
            tokio::time::sleep(wait).await;
        }
    }

    /// One try, over TLS if the endpoint turns out not to accept plaintext.
    async fn request_at(
        &self,
        endpoint: &RegistryEndpoint,
        query: RegistryRequest<'_>,
    ) -> Result<Response<HttpResponseBody>, RegistryAttemptError> {
        let answer = self.request_authenticated(endpoint, query).await;
        let (Err(RegistryAttemptError::WantsTls), Some(host)) =
            (&answer, endpoint.base.strip_prefix("http://"))
        else {
            return answer;
        };
        let secure = RegistryEndpoint {
            base: format!("https://{host}"),
            mirrors: endpoint.mirrors.clone(),
        };
        self.request_authenticated(&secure, query).await
    }

    /// Sends the request, and once more after answering a challenge.
    async fn request_authenticated(
        &self,
        endpoint: &RegistryEndpoint,
        query: RegistryRequest<'_>,
    ) -> Result<Response<HttpResponseBody>, RegistryAttemptError> {
        let RegistryRequest { name, path, .. } = query;
        let mirrored = endpoint.mirrors.as_ref();
        let ns = mirrored.map_or_else(String::new, |registry| format!("?ns={registry}"));
        let url = format!("{}/v2/{}/{path}{ns}", endpoint.base, name.repository());
        let mut has_logged_in = false;
        loop {
            let mut headers = query.headers.clone();
            if let Some(token) = self.token(endpoint, name) {
                headers.insert(header::AUTHORIZATION, token);
            }
            let answer = self
                .web
                .read(query.method, &url, &headers, query.timeout)
                .await;
            let answer =
                answer.map_err(|error| RegistryAttemptError::no_response(error.to_string()))?;
            // Such an answer has no digest, so a GET follows.
            let lacks_method = [StatusCode::METHOD_NOT_ALLOWED, StatusCode::NOT_IMPLEMENTED]
                .contains(&answer.status());
            if lacks_method && query.method == Method::HEAD {
                return Ok(answer);
            }
            if let Some(outage) = RegistryAttemptError::outage("it", &answer) {
                return Err(outage);
            }
            let status = answer.status();
            let error = match status {
                // The range starts past the end: the caller already has the whole blob, or too
                // much.
                StatusCode::RANGE_NOT_SATISFIABLE => return Ok(answer),
                _ if status.is_success() => return Ok(answer),
                StatusCode::UNAUTHORIZED if !has_logged_in => {
                    has_logged_in = true;
                    self.log_in(endpoint, query, answer.headers()).await?;
                    continue;
                }
                StatusCode::BAD_REQUEST => return Err(RegistryAttemptError::WantsTls),
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                    self.refused(name, format!("it returned {status}"))
                }
                StatusCode::NOT_FOUND => PullError::Unknown {
                    image: name.to_string(),
                    registry: name.registry().to_owned(),
                    tags: Vec::new(),
                },
                _ => self.unreachable(name, format!("it returned {status}")),
            };
            return Err(RegistryAttemptError::Final(error));
        }
    }

    fn exhausted_error(&self, name: &ImageReference, outage: Outage, wait: Duration) -> PullError {
        if outage.is_rate_limit {
            return PullError::RateLimited {
                image: name.to_string(),
                registry: name.registry().to_owned(),
                wait,
            };
        }
        self.unreachable(name, outage.reason)
    }

    fn token(&self, endpoint: &RegistryEndpoint, name: &ImageReference) -> Option<HeaderValue> {
        let tokens = self.tokens.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (endpoint.base.clone(), name.repository().to_owned());
        let (token, until) = tokens.get(&key)?;
        (*until > clock::now()).then(|| token.clone())
    }

    /// Answers a challenge, so that the next request is authenticated.
    async fn log_in(
        &self,
        endpoint: &RegistryEndpoint,
        query: RegistryRequest<'_>,
        headers: &HeaderMap,
    ) -> Result<(), RegistryAttemptError> {
        let name = query.name;
        let refused = |reason: String| RegistryAttemptError::Final(self.refused(name, reason));
        // A mirror is another host, so the original registry's credentials are not sent to it.
        let host = match &endpoint.mirrors {
            Some(_) => endpoint.base.split_once("://").map_or("", |(_, host)| host),
            None => name.registry(),
        };
        let login = self.settings.logins.of(host).await;
        let login = login.map_err(|error| refused(error.to_string()))?;
        let (value, lifetime) = match Challenge::of(headers) {
            Some(Challenge::Basic) => {
                let Some(RegistryLogin::Password { user, password }) = login else {
                    return Err(refused("it requires a user name and password".to_owned()));
                };
                (basic(&user, &password), Duration::MAX)
            }
            Some(Challenge::Bearer {
                realm,
                service,
                scope,
            }) => {
                let scope =
                    scope.unwrap_or_else(|| format!("repository:{}:pull", name.repository()));
                let token = self.fetch_token(query, &realm, service.as_deref(), &scope, login);
                let token = token.await?;
                (
                    format!("Bearer {}", token.value),
                    token.lifetime.unwrap_or(TOKEN_LIFETIME),
                )
            }
            None => {
                return Err(refused(
                    "it requires authentication but offers no supported scheme".to_owned(),
                ));
            }
        };
        let mut value = HeaderValue::try_from(value).map_err(|error| refused(error.to_string()))?;
        value.set_sensitive(true);
        // Treat a token as expired shortly before it really is.
        let until = clock::now() + lifetime.min(Duration::from_secs(3600)) * 9 / 10;
        let key = (endpoint.base.clone(), name.repository().to_owned());
        let mut tokens = self.tokens.lock().unwrap_or_else(PoisonError::into_inner);
        tokens.retain(|_, (_, until)| *until > clock::now());
        tokens.insert(key, (value, until));
        Ok(())
    }

    /// Gets a token from the token server that a registry named.
    async fn fetch_token(
        &self,
        query: RegistryRequest<'_>,
        realm: &str,
        service: Option<&str>,
        scope: &str,
        login: Option<RegistryLogin>,
    ) -> Result<RegistryToken, RegistryAttemptError> {
        let refused =
            |reason: String| RegistryAttemptError::Final(self.refused(query.name, reason));
        let invalid = |error: &dyn std::fmt::Display| {
            refused(format!("its token server {realm:?} is invalid: {error}"))
        };
        let no_response = |reason: &dyn std::fmt::Display| {
            RegistryAttemptError::no_response(format!("its token server failed: {reason}"))
        };
        let mut url = url::Url::parse(realm).map_err(|error| invalid(&error))?;
        let mut fields = vec![("scope", scope)];
        fields.extend(service.map(|service| ("service", service)));
        let answer = if let Some(RegistryLogin::Identity(token)) = &login {
            fields.extend([("grant_type", "refresh_token"), ("client_id", "allotment")]);
            fields.push(("refresh_token", token));
            let request = Request::post(realm)
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
                .body(Full::from(responses::form(&fields)));
            let request = request.map_err(|error| invalid(&error))?;
            self.web.send(request, query.timeout).await
        } else {
            let mut headers = HeaderMap::new();
            if let Some(RegistryLogin::Password { user, password }) = &login
                && let Ok(value) = HeaderValue::try_from(basic(user, password))
            {
                headers.insert(header::AUTHORIZATION, value);
            }
            url.query_pairs_mut().extend_pairs(&fields);
            self.web.get(url.as_str(), &headers, query.timeout).await
        };
        let answer = answer.map_err(|error| no_response(&error))?;
        if let Some(outage) = RegistryAttemptError::outage("its token server", &answer) {
            return Err(outage);
        }
        let status = answer.status();
        if !status.is_success() {
            return Err(refused(format!("its token server returned {status}")));
        }
        let text = document(answer)
            .await
            .map_err(|reason| no_response(&reason))?;
        RegistryToken::read(&text).map_err(|error| refused(error.to_string()))
    }

    /// The repository's tags, for the error message about an unknown tag.
    async fn tags(&self, name: &ImageReference) -> Vec<String> {
        let mut endpoints = self.endpoints(name).into_iter();
        let Some(origin) = endpoints.find(|endpoint| endpoint.mirrors.is_none()) else {
            return Vec::new();
        };
        let query = RegistryRequest {
            method: &Method::GET,
            name,
            path: "tags/list",
            headers: &HeaderMap::new(),
            timeout: STALL_TIMEOUT,
        };
        let Ok(answer) = self.request_at(&origin, query).await else {
            return Vec::new();
        };
        document(answer)
            .await
            .map_or_else(|_| Vec::new(), |text| tags_in(&text))
    }

    pub(crate) fn unreachable(&self, name: &ImageReference, reason: String) -> PullError {
        PullError::Unreachable {
            image: name.to_string(),
            registry: name.registry().to_owned(),
            reason,
        }
    }

    fn refused(&self, name: &ImageReference, reason: String) -> PullError {
        PullError::Refused {
            image: name.to_string(),
            registry: name.registry().to_owned(),
            reason,
        }
    }
}

/// Whether `host[:port]` is this machine.
fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    let name = name.unwrap_or_default();
    matches!(name, "localhost" | "localhost.localdomain")
        || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn basic(user: &str, password: &str) -> String {
    format!(
        "Basic {}",
        BASE64_STANDARD.encode(format!("{user}:{password}"))
    )
}

/// Reads a whole response that is a small document, not a layer.
async fn document(answer: Response<HttpResponseBody>) -> Result<Bytes, String> {
    let body = Limited::new(answer.into_body(), DOCUMENT_LEN_MAX);
    let read = tokio::time::timeout(STALL_TIMEOUT, body.collect()).await;
    let read = read.map_err(|_| "its response stalled".to_owned())?;
    Ok(read.map_err(|error| error.to_string())?.to_bytes())
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::RegistrySettings as Registries;
