//! `http` and `https`: streamed to disk, with an eye on servers that stall or stop half way.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allotment_security::http::{Body, Pool};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use super::place::Partial;
use super::proxy;
use super::proxy::Proxies;
use super::{disk, location, too_large};

/// As many as browsers follow.
const REDIRECTS_MAX: usize = 20;
/// Some servers answer nobody who does not say who he is.
const USER_AGENT: &str = concat!("allotment/", env!("CARGO_PKG_VERSION"));

/// A client that trusts this machine's certificate authorities, and those in a file of the
/// operator's.
#[derive(Debug, Clone)]
pub(super) struct Downloader {
    client: Pool,
    tls: Arc<ClientConfig>,
    proxies: Proxies,
}

impl Downloader {
    /// Reads the machine's certificates, which takes some milliseconds.
    ///
    /// # Errors
    /// A sentence when the operator's file cannot be used.
    pub(super) fn new(more_authorities: Option<&Path>, proxies: Proxies) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        // What of the machine's own store is damaged or empty shows when a server is not trusted.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if let Some(path) = more_authorities {
            let failed = |why: String| format!("{} cannot be used: {why}", path.display());
            let certificates =
                CertificateDer::pem_file_iter(path).map_err(|error| failed(error.to_string()))?;
            for certificate in certificates {
                let certificate = certificate.map_err(|error| failed(error.to_string()))?;
                roots
                    .add(certificate)
                    .map_err(|error| failed(error.to_string()))?;
            }
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            client: Pool::of_web(config.clone()),
            tls: Arc::new(config),
            proxies,
        })
    }

    /// Asks for a file, directly or through a proxy.
    async fn get(&self, location: &Uri) -> Result<Response<Incoming>, String> {
        let mut request = Request::get(location.clone())
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::ACCEPT, "*/*");
        if let Some(authorization) = basic(location) {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request
            .body(Full::default())
            .map_err(|error| error.to_string())?;
        self.ask(request).await
    }

    /// Sends one request, directly or through a proxy, and follows nothing.
    pub(super) async fn ask(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, String> {
        match self.proxies.of(request.uri()) {
            Some(proxy) => proxy::get(proxy, request, &self.tls).await,
            None => {
                let response = self.client.request(request.map(Body::new)).await;
                response.map_err(|error| chain(&error))
            }
        }
    }

    /// Brings a file and returns its length.
    ///
    /// # Errors
    /// Why not, as a clause, with the number of bytes where it stopped half way.
    pub(super) async fn download(
        &self,
        uri: &str,
        mut partial: Partial,
        mode: u32,
        size_max: u64,
        stall_timeout: Duration,
    ) -> Result<u64, String> {
        let mut location = location::parse(uri.as_bytes())?;
        for _ in 0..=REDIRECTS_MAX {
            let response = tokio::time::timeout(stall_timeout, self.get(&location))
                .await
                .map_err(|_| format!("the server said nothing for {stall_timeout:?}"))??;
            let status = response.status();
            if status.is_redirection() {
                let to = response.headers().get(http::header::LOCATION);
                let to = to.map(HeaderValue::as_bytes).unwrap_or_default();
                location = redirected(&location, status, to)?;
                continue;
            }
            if !status.is_success() {
                return Err(format!("the server answered {status}"));
            }
            let body = response.into_body();
            let received = receive(body, &mut partial, size_max, stall_timeout).await?;
            partial.finish(mode)?;
            return Ok(received);
        }
        Err(format!(
            "the server redirected more than {REDIRECTS_MAX} times"
        ))
    }
}

/// Streams a body to disk; its length.
async fn receive(
    mut body: Incoming,
    partial: &mut Partial,
    size_max: u64,
    stall_timeout: Duration,
) -> Result<u64, String> {
    let mut received = 0_u64;
    while let Some(frame) = tokio::time::timeout(stall_timeout, body.frame())
        .await
        .map_err(|_| {
            format!("the server said nothing for {stall_timeout:?} after {received} bytes")
        })?
    {
        let frame = frame.map_err(|error| format!("{} after {received} bytes", chain(&error)))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        received = received.saturating_add(data.len() as u64);
        if received > size_max {
            return Err(too_large(received, size_max));
        }
        // Straight to the page cache: short, and this is no task of the main loop.
        partial
            .file
            .write_all(&data)
            .map_err(|error| format!("{} after {received} bytes", disk(&error)))?;
    }
    Ok(received)
}

/// Where a redirection leads; never from a trusted connection to an open one.
fn redirected(from: &Uri, status: StatusCode, to: &[u8]) -> Result<Uri, String> {
    let shown = String::from_utf8_lossy(to);
    let refuse = |why: &str| format!("the server answered {status} to {shown:?}, {why}");
    let to = location::resolve(from, to).map_err(|why| refuse(&why))?;
    match (from.scheme_str(), to.scheme_str()) {
        (_, Some("https")) | (Some("http"), Some("http")) => Ok(to),
        (Some("https"), Some("http")) => Err(refuse("which is not encrypted any more")),
        _ => Err(refuse("and only http:// and https:// are followed")),
    }
}

/// The user and password that an address holds, as a header.
pub(super) fn basic(location: &Uri) -> Option<HeaderValue> {
    let (user, _) = location.authority()?.as_str().rsplit_once('@')?;
    let user = unescaped(user);
    let user = if user.contains(&b':') {
        user
    } else {
        [&user[..], b":"].concat()
    };
    let value = format!("Basic {}", BASE64_STANDARD.encode(user));
    let mut value = HeaderValue::try_from(value).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// The bytes that `%xx` stand for.
fn unescaped(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).map(|digits| u8::from_str_radix(digits, 16)) {
            Some(Ok(byte)) => {
                bytes.push(byte);
                bytes.extend(part.bytes().skip(2));
            }
            _ => {
                bytes.push(b'%');
                bytes.extend(part.bytes());
            }
        }
    }
    bytes
}

/// An error with its causes.
pub(super) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirection_stays_encrypted() {
        let follow = |from: &str, to: &str| {
            let from = from.parse().unwrap();
            redirected(&from, StatusCode::FOUND, to.as_bytes()).map(|uri| uri.to_string())
        };
        assert_eq!(follow("http://a/x/y", "z?z").unwrap(), "http://a/x/z?z");
        assert_eq!(follow("http://a/x", "https://b/y").unwrap(), "https://b/y");
        assert_eq!(follow("https://a/x", "//b/y").unwrap(), "https://b/y");
        assert!(
            follow("https://a/x", "http://b/y")
                .unwrap_err()
                .contains("encrypted")
        );
        for bad in ["", "ftp://b/y", "file:///etc/passwd", "mailto:a@b"] {
            assert!(follow("http://a/x", bad).is_err(), "{bad} was followed");
        }
    }

    #[test]
    fn a_password_in_an_address_is_sent_as_such() {
        let basic = |uri: &str| basic(&uri.parse().unwrap());
        // RFC 7617, section 2.
        let known = "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==";
        let sent = basic("http://Aladdin:open%20sesame@h/x").unwrap();
        assert_eq!(sent, known);
        assert_eq!(basic("http://h/x"), None);
    }
}
