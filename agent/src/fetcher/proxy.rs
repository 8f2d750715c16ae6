//! Proxies between this machine and the web, named by the agent's environment as for curl.

use std::net::IpAddr;
use std::sync::Arc;

use allotment_security::http::{self as client, Body};
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::download::{basic, chain};

/// Which proxies to ask for files. This machine itself is always asked directly.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Proxies {
    /// For `http://`; `host:port`, with or without `http://` and `user:password@`.
    pub http: Option<String>,
    /// For `https://`, through a tunnel.
    pub https: Option<String>,
    /// Who is asked directly, separated by commas: names with all below them, addresses, networks
    /// such as `10.0.0.0/8`, or `*`.
    pub none: String,
}

impl Proxies {
    /// Those of `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy`, in small letters or
    /// capitals.
    pub(super) fn from_environment() -> Self {
        let get = |name: &str| {
            let names = [name.to_owned(), name.to_ascii_uppercase()];
            let values = names
                .into_iter()
                .filter_map(|name| std::env::var(name).ok());
            values
                .map(|value| value.trim().to_owned())
                .find(|value| !value.is_empty())
        };
        let all = get("all_proxy");
        Self {
            http: get("http_proxy").or_else(|| all.clone()),
            https: get("https_proxy").or(all),
            none: get("no_proxy").unwrap_or_default(),
        }
    }

    /// The proxy to ask for `uri`; `None`: nobody stands between.
    pub(super) fn of(&self, uri: &Uri) -> Option<&str> {
        let proxy = match uri.scheme_str() {
            Some("https") => self.https.as_deref(),
            _ => self.http.as_deref(),
        };
        proxy.filter(|_| !self.is_direct(uri.host().unwrap_or_default(), uri.port_u16()))
    }

    fn is_direct(&self, host: &str, port: Option<u16>) -> bool {
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        let ip: Option<IpAddr> = host.parse().ok();
        if host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
            return true;
        }
        let mut names = self.none.split([',', ' ']).filter(|name| !name.is_empty());
        names.any(|name| {
            let (name, only) = match name.rsplit_once(':') {
                Some((name, port)) if !name.contains(':') => (name, port.parse().ok()),
                _ => (name, None),
            };
            if only.is_some() && only != port {
                return false;
            }
            let name = name.trim_matches(['[', ']']).to_ascii_lowercase();
            let domain = name.trim_start_matches('*').trim_start_matches('.');
            name == "*"
                || host == domain
                || ip.is_some_and(|ip| is_in(ip, &name))
                || (ip.is_none() && host.ends_with(&format!(".{domain}")))
        })
    }
}

/// Whether an address is of a network such as `10.0.0.0/8`.
fn is_in(ip: IpAddr, network: &str) -> bool {
    let Some((base, length)) = network.split_once('/') else {
        return false;
    };
    let bits = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96, 32),
        IpAddr::V6(ip) => (ip.to_bits(), 128),
    };
    let (Ok(base), Ok(length)) = (base.parse::<IpAddr>(), length.parse::<u32>()) else {
        return false;
    };
    let ((ip_bits, ip_len), (base_bits, base_len)) = (bits(ip), bits(base));
    let differ = (ip_bits ^ base_bits).checked_shr(128 - length.min(128));
    ip_len == base_len && length <= ip_len && differ.unwrap_or(0) == 0
}

/// Asks `proxy` for what `request` names.
///
/// # Errors
/// Why it could not be had, as a clause that names the proxy.
pub(super) async fn get(
    proxy: &str,
    request: Request<Full<Bytes>>,
    tls: &Arc<ClientConfig>,
) -> Result<Response<Incoming>, String> {
    let failed = |why: String| format!("the proxy {} {why}", without_password(proxy));
    let address = match proxy.split_once("://") {
        Some(("http", address)) => address,
        Some((scheme, _)) => {
            let why =
                format!("is reached by {scheme}://, which is not supported; name one by http://");
            return Err(failed(why));
        }
        None => proxy,
    };
    let address: Uri = format!("http://{}", address.trim_end_matches('/'))
        .parse()
        .map_err(|error| failed(format!("has no address: {error}")))?;
    let host = address.host().unwrap_or_default().trim_matches(['[', ']']);
    // curl's default.
    let port = address.port_u16().unwrap_or(1080);
    let stream = TcpStream::connect((host, port)).await;
    let stream = stream.map_err(|error| failed(format!("cannot be reached: {error}")))?;
    let authorization = basic(&address);
    let target = request.uri().clone();
    if target.scheme_str() == Some("https") {
        let stream = tunnel(stream, &target, authorization)
            .await
            .map_err(failed)?;
        let name = target.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(name.to_owned()).map_err(|error| error.to_string())?;
        let stream = TlsConnector::from(Arc::clone(tls))
            .connect(name, stream)
            .await;
        return ask(stream.map_err(|error| chain(&error))?, request, false).await;
    }
    let mut request = request;
    if let Some(authorization) = authorization {
        let headers = request.headers_mut();
        headers.insert(header::PROXY_AUTHORIZATION, authorization);
    }
    ask(stream, request, true).await.map_err(failed)
}

/// A connection through the proxy to the host of `target`.
async fn tunnel(
    stream: TcpStream,
    target: &Uri,
    authorization: Option<HeaderValue>,
) -> Result<TokioIo<hyper::upgrade::Upgraded>, String> {
    let host = target.host().unwrap_or_default();
    let authority = format!("{host}:{}", target.port_u16().unwrap_or(443));
    let mut request = Request::builder()
        .method(Method::CONNECT)
        .uri(&authority)
        .header(header::HOST, &authority);
    if let Some(authorization) = authorization {
        request = request.header(header::PROXY_AUTHORIZATION, authorization);
    }
    let request = request
        .body(Body::empty())
        .map_err(|error| error.to_string())?;
    let response = client::ask(Box::pin(stream), request).await;
    let response = response.map_err(|error| chain(&error))?;
    if !response.status().is_success() {
        return Err(format!(
            "answered {} when asked for a way to {authority}",
            response.status()
        ));
    }
    let upgraded = hyper::upgrade::on(response).await;
    upgraded.map(TokioIo::new).map_err(|error| chain(&error))
}

/// Sends a request on a connection of its own; to a proxy with the whole address in its first line.
async fn ask<S>(
    stream: S,
    mut request: Request<Full<Bytes>>,
    of_proxy: bool,
) -> Result<Response<Incoming>, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let target = request.uri().clone();
    let host = target.host().unwrap_or_default();
    let authority = match target.port_u16() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    };
    let path = target.path_and_query().map_or("/", |path| path.as_str());
    let line = if of_proxy {
        format!("http://{authority}{path}")
    } else {
        path.to_owned()
    };
    *request.uri_mut() = line
        .parse()
        .map_err(|_| format!("cannot be asked for {line}"))?;
    let host = HeaderValue::try_from(authority).map_err(|error| error.to_string())?;
    request.headers_mut().insert(header::HOST, host);
    let response = client::ask(Box::pin(stream), request.map(Body::new)).await;
    response.map_err(|error| chain(&error))
}

/// A proxy's address as it may be shown.
fn without_password(proxy: &str) -> &str {
    proxy.rsplit_once('@').map_or(proxy, |(_, address)| address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_scheme_has_its_proxy_and_some_hosts_have_none() {
        let proxies = Proxies {
            http: Some("one:3128".to_owned()),
            https: Some("http://two".to_owned()),
            none: "example.com, .corp,*.lan, 10.0.0.0/8,fd00::/16, 192.168.1.7,odd:8080".to_owned(),
        };
        let of = |uri: &str| proxies.of(&uri.parse().unwrap());
        assert_eq!(of("http://elsewhere/x"), Some("one:3128"));
        assert_eq!(of("https://elsewhere/x"), Some("http://two"));
        for direct in [
            "http://localhost:1/x",
            "http://127.0.0.9/x",
            "http://[::1]/x",
            "http://example.com/x",
            "http://a.EXAMPLE.com/x",
            "http://a.corp/x",
            "http://a.lan/x",
            "http://10.255.0.1/x",
            "http://[fd00::9]/x",
            "https://192.168.1.7/x",
            "http://odd:8080/x",
        ] {
            assert_eq!(of(direct), None, "{direct}");
        }
        for asked in [
            "http://badexample.com/x",
            "http://11.0.0.1/x",
            "http://[fd01::9]/x",
            "http://odd:8081/x",
        ] {
            assert_eq!(of(asked), Some("one:3128"), "{asked}");
        }
        let all = Proxies {
            none: "*".to_owned(),
            ..proxies
        };
        assert_eq!(all.of(&"http://elsewhere/x".parse().unwrap()), None);
    }
}
