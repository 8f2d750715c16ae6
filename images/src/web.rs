//! The HTTP client of the registry client and the agent's fetcher: headers, timeouts and redirects.
//!
//! Connections, TLS and proxies belong to the function that the agent passes in.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use http_body_util::combinators::BoxBody;
use percent_encoding::{CONTROLS, percent_decode_str, percent_encode};
use url::Url;

/// As many as browsers follow.
const REDIRECTS_MAX: usize = 20;
/// Some servers and web application firewalls reject requests without one.
const USER_AGENT: &str = concat!("allotment/", env!("CARGO_PKG_VERSION"));

/// A streamed response body.
pub type HttpResponseBody = BoxBody<Bytes, WebTransportError>;

/// An error of the function that was passed to [`DownloadClient::new`], or of a
/// [`HttpResponseBody`] that it returned.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct WebTransportError(Box<dyn std::error::Error + Send + Sync>);

impl WebTransportError {
    /// Wraps the transport's own error.
    pub fn new(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self(error.into())
    }
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WebRequestError {
    /// The URL cannot be parsed.
    #[error("the URL is invalid: {0}")]
    InvalidUrl(url::ParseError),
    /// The URL is not a valid HTTP request target.
    #[error("the URL is invalid: {0}")]
    InvalidUri(http::Error),
    /// The transport failed.
    #[error(transparent)]
    Transport(#[from] WebTransportError),
    /// The response's headers did not arrive in time.
    #[error("the server did not respond within {timeout:?}")]
    TimedOut {
        /// The limit.
        timeout: Duration,
    },
    /// A redirect cannot be followed.
    #[error("the server redirected ({status}) to {location:?}, {error}")]
    Redirect {
        /// The response's status.
        status: StatusCode,
        /// Its `Location` header.
        location: String,
        /// The cause.
        error: WebRedirectError,
    },
    /// The redirects do not end.
    #[error("the server redirected more than {REDIRECTS_MAX} times")]
    TooManyRedirects,
}

/// Why a redirect is not followed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WebRedirectError {
    /// The `Location` header is missing or empty.
    #[error("which is empty")]
    Empty,
    /// The target cannot be parsed.
    #[error("which is not a URL: {0}")]
    InvalidUrl(url::ParseError),
    /// It leads from HTTPS to HTTP.
    #[error("which is not encrypted")]
    Unencrypted,
    /// The target is neither HTTP nor HTTPS.
    #[error("and only http:// and https:// are followed")]
    UnsupportedScheme,
}

/// Sends HTTP requests; cheap to clone.
#[derive(Clone)]
pub struct DownloadClient(Arc<Transport>);

type Transport = dyn Fn(
        Request<Full<Bytes>>,
    ) -> BoxFuture<'static, Result<Response<HttpResponseBody>, WebTransportError>>
    + Send
    + Sync;

impl fmt::Debug for DownloadClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Web")
    }
}

impl DownloadClient {
    /// A client over a function that sends one request and follows no redirect.
    pub fn new(
        send: impl Fn(
            Request<Full<Bytes>>,
        )
            -> BoxFuture<'static, Result<Response<HttpResponseBody>, WebTransportError>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self(Arc::new(send))
    }

    /// Sends a GET request and follows redirects, but never from HTTPS to HTTP.
    ///
    /// An `Authorization` header goes only to the first host and port. A user and password in a URL
    /// are sent as basic authentication. `timeout` limits the wait for each response's headers.
    ///
    /// # Errors
    /// Why there is no response.
    pub async fn get(
        &self,
        url: &str,
        headers: &HeaderMap,
        timeout: Duration,
    ) -> Result<Response<HttpResponseBody>, WebRequestError> {
        self.read(&Method::GET, url, headers, timeout).await
    }

    /// As [`Self::get`], with the method GET or HEAD.
    pub(crate) async fn read(
        &self,
        method: &Method,
        url: &str,
        headers: &HeaderMap,
        timeout: Duration,
    ) -> Result<Response<HttpResponseBody>, WebRequestError> {
        let first = Url::parse(url).map_err(WebRequestError::InvalidUrl)?;
        let mut url = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let mut request = request_to(&url, headers)?;
            request.method_mut().clone_from(method);
            if (url.host(), url.port()) != (first.host(), first.port()) {
                request.headers_mut().remove(header::AUTHORIZATION);
            }
            if let Some(login) = login_in(&url) {
                request.headers_mut().insert(header::AUTHORIZATION, login);
            }
            let response = self.send(request, timeout).await?;
            let status = response.status();
            if !status.is_redirection() {
                return Ok(response);
            }
            let to = response.headers().get(header::LOCATION);
            let to = to.map(HeaderValue::as_bytes).unwrap_or_default();
            url = redirected(&url, to).map_err(|error| WebRequestError::Redirect {
                status,
                location: String::from_utf8_lossy(to).into_owned(),
                error,
            })?;
        }
        Err(WebRequestError::TooManyRedirects)
    }

    /// Sends a POST request and follows no redirect. A user and password in the URL are sent as
    /// basic authentication.
    ///
    /// # Errors
    /// Why there is no response.
    pub async fn post(
        &self,
        url: &Url,
        headers: &HeaderMap,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Response<HttpResponseBody>, WebRequestError> {
        let mut request = request_to(url, headers)?;
        (*request.method_mut(), *request.body_mut()) = (Method::POST, Full::new(body));
        let login = login_in(url).map(|login| (header::AUTHORIZATION, login));
        request.headers_mut().extend(login);
        self.send(request, timeout).await
    }

    /// Sends one request and follows no redirect.
    pub(crate) async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<Response<HttpResponseBody>, WebRequestError> {
        let headers = request.headers_mut();
        headers.insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        let anything = HeaderValue::from_static("*/*");
        headers.entry(header::ACCEPT).or_insert(anything);
        let response = tokio::time::timeout(timeout, (self.0)(request)).await;
        Ok(response.map_err(|_| WebRequestError::TimedOut { timeout })??)
    }
}

/// The user and password of a URL as the value of an `Authorization` header.
pub fn login_in(url: &Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let login: Vec<u8> = percent_decode_str(&login).collect();
    let value = format!("Basic {}", BASE64_STANDARD.encode(login));
    let mut value = HeaderValue::try_from(value).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// A GET request without the URL's user, password and fragment.
fn request_to(url: &Url, headers: &HeaderMap) -> Result<Request<Full<Bytes>>, WebRequestError> {
    use url::Position::{AfterQuery, BeforeHost};
    let uri = format!("{}://{}", url.scheme(), &url[BeforeHost..AfterQuery]);
    let request = Request::get(uri).body(Full::default());
    let mut request = request.map_err(WebRequestError::InvalidUri)?;
    request.headers_mut().clone_from(headers);
    Ok(request)
}

/// The target of a redirect with the `Location` header `to`.
fn redirected(from: &Url, to: &[u8]) -> Result<Url, WebRedirectError> {
    if to.trim_ascii().is_empty() {
        return Err(WebRedirectError::Empty);
    }
    let to = from.join(&percent_encode(to, CONTROLS).to_string());
    let to = to.map_err(WebRedirectError::InvalidUrl)?;
    match (from.scheme(), to.scheme()) {
        (_, "https") | ("http", "http") => Ok(to),
        (_, "http") => Err(WebRedirectError::Unencrypted),
        _ => Err(WebRedirectError::UnsupportedScheme),
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{DownloadClient as Web, HttpResponseBody as Body};

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use http_body_util::BodyExt;

    use super::*;

    /// Each request's URL and `Authorization`, when the servers redirect to `locations` in turn.
    async fn follow(
        url: &str,
        token: Option<&'static str>,
        locations: &[&'static str],
    ) -> Result<Vec<String>, WebRequestError> {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let (log, locations) = (Arc::clone(&seen), locations.to_vec());
        let web = DownloadClient::new(move |request| {
            assert_eq!(request.headers()[header::USER_AGENT], USER_AGENT);
            let mut log = log.lock().unwrap();
            let response = match locations.get(log.len()) {
                Some(to) => Response::builder().status(302).header("location", *to),
                None => Response::builder(),
            };
            let who = request.headers().get(header::AUTHORIZATION);
            let who = who.map_or("-", |who| who.to_str().unwrap());
            log.push(format!("{} {who}", request.uri()));
            let body = Full::default().map_err(|never| match never {}).boxed();
            Box::pin(std::future::ready(Ok(response.body(body).unwrap())))
        });
        let token = token.map(|token| (header::AUTHORIZATION, HeaderValue::from_static(token)));
        let headers = token.into_iter().collect();
        web.get(url, &headers, Duration::from_secs(60)).await?;
        Ok(seen.lock().unwrap().clone())
    }

    #[tokio::test]
    async fn a_token_goes_only_to_the_first_host_and_port() {
        let locations = ["../ü x?c d", "//a:8443/y", "https://b/z#top"];
        let seen = follow("https://a/b/c", Some("t"), &locations).await;
        let expected = [
            "https://a/b/c t",
            "https://a/%C3%BC%20x?c%20d t",
            "https://a:8443/y -",
            "https://b/z -",
        ];
        assert_eq!(seen.unwrap(), expected);
    }

    #[tokio::test]
    async fn a_password_in_the_url_is_sent_to_its_host_as_basic_authentication() {
        let seen = follow("http://Aladdin:open%20sesame@a/x", None, &["y", "//b/z"]).await;
        // RFC 7617, section 2.
        let expected = [
            "http://a/x Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==",
            "http://a/y Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==",
            "http://b/z -",
        ];
        assert_eq!(seen.unwrap(), expected);
    }

    #[tokio::test]
    async fn unsafe_and_endless_redirects_are_errors() {
        for (locations, why) in [
            (&["http://a/y"][..], "not encrypted"),
            (&["file:///etc/passwd"], "only http://"),
            (&[""], "empty"),
            (&["/x"; 21], "more than 20 times"),
        ] {
            let error = follow("https://a/x", None, locations)
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
