//! HTTP proxies, configured by the environment as for curl.

mod connector;

use std::fmt;
use std::net::IpAddr;

use axum::http::uri::{InvalidUri, Scheme};
use axum::http::{HeaderValue, Request, Uri, header};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::percent_decode_str;

pub use connector::{ProxyAwareStream, ProxyConnectError, ProxyConnector, error_chain};

/// The proxies for servers outside of the cluster. Requests to localhost always bypass them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Proxies {
    /// For `http://`; `host:port`, with or without `http://` and `user:password@`.
    pub http: Option<String>,
    /// For `https://`, through a tunnel.
    pub https: Option<String>,
    /// Comma-separated hosts that bypass the proxy: domains with their subdomains, addresses,
    /// networks such as `10.0.0.0/8`, or `*`.
    pub no_proxy: String,
}

impl Proxies {
    /// Reads `http_proxy`, `https_proxy`, `all_proxy` and `no_proxy`, in lower or upper case.
    pub fn from_environment() -> Self {
        let get = |name: &str| {
            let names = [name.to_owned(), name.to_ascii_uppercase()];
            let values = names
                .into_iter()
                .filter_map(|name| std::env::var(name).ok());
            values
                .map(|value| value.trim().to_owned())
                .find(|value| !value.is_empty())
        };
        let all_proxy = get("all_proxy");
        Self {
            http: get("http_proxy").or_else(|| all_proxy.clone()),
            https: get("https_proxy").or(all_proxy),
            no_proxy: get("no_proxy").unwrap_or_default(),
        }
    }

    /// Adds the proxy's login to a request that needs it.
    ///
    /// # Errors
    /// The proxy's address is invalid.
    pub fn authorize<B>(&self, request: &mut Request<B>) -> Result<(), ProxyAddressError> {
        // Inside a tunnel the header would reach the server instead of the proxy.
        if let Some(login) = self.for_uri(request.uri())?.and_then(|proxy| proxy.login)
            && !is_tls(request.uri())
        {
            (request.headers_mut()).insert(header::PROXY_AUTHORIZATION, login);
        }
        Ok(())
    }

    /// The proxy for `uri`, or `None` for a direct connection.
    fn for_uri(&self, uri: &Uri) -> Result<Option<Proxy>, ProxyAddressError> {
        self.proxy_address(uri).map(Proxy::parse).transpose()
    }

    fn proxy_address(&self, uri: &Uri) -> Option<&str> {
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
        let mut names = self
            .no_proxy
            .split([',', ' '])
            .filter(|name| !name.is_empty());
        names.any(|name| {
            let (name, required_port) = match name.rsplit_once(':') {
                Some((name, port)) if !name.contains(':') => (name, port.parse().ok()),
                _ => (name, None),
            };
            if required_port.is_some() && required_port != port {
                return false;
            }
            let name = name.trim_matches(['[', ']']).to_ascii_lowercase();
            let domain = name.trim_start_matches('*').trim_start_matches('.');
            name == "*"
                || host == domain
                || ip.is_some_and(|ip| is_in_network(ip, &name))
                || (ip.is_none() && host.ends_with(&format!(".{domain}")))
        })
    }
}

fn is_tls(uri: &Uri) -> bool {
    uri.scheme() == Some(&Scheme::HTTPS)
}

/// Whether an address belongs to a network such as `10.0.0.0/8`.
fn is_in_network(ip: IpAddr, network: &str) -> bool {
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

/// The address of a proxy is invalid.
#[derive(Debug, thiserror::Error)]
#[error("the proxy {address} cannot be used: {cause}; write http://HOST:PORT")]
#[non_exhaustive]
pub struct ProxyAddressError {
    /// Without the user and password.
    address: String,
    cause: ProxyAddressCause,
}

/// The defect in a proxy's address.
#[derive(Debug, thiserror::Error)]
enum ProxyAddressCause {
    #[error("{scheme}:// is not supported")]
    Scheme { scheme: String },
    #[error("its port is invalid")]
    Port,
    #[error(transparent)]
    Uri(#[from] InvalidUri),
}

/// An HTTP proxy.
#[derive(Debug)]
struct Proxy {
    /// `http://host:port`.
    address: Uri,
    /// The value of `Proxy-Authorization`.
    login: Option<HeaderValue>,
}

impl Proxy {
    fn parse(text: &str) -> Result<Self, ProxyAddressError> {
        /// As for curl.
        const DEFAULT_PORT: u16 = 1080;
        let without_password = text.rsplit_once('@').map_or(text, |(_, address)| address);
        let invalid = |cause| ProxyAddressError {
            address: without_password.to_owned(),
            cause,
        };
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        if scheme != "http" {
            let scheme = scheme.to_owned();
            return Err(invalid(ProxyAddressCause::Scheme { scheme }));
        }
        let (login, server) = rest.rsplit_once('@').unwrap_or(("", rest));
        let parse = |text: String| text.parse::<Uri>().map_err(|error| invalid(error.into()));
        let uri = parse(format!("http://{server}"))?;
        let host = uri.host().unwrap_or_default();
        let has_port = uri
            .authority()
            .is_some_and(|it| it.as_str().trim_end_matches(':') != host);
        let port = uri
            .port_u16()
            .or_else(|| (!has_port).then_some(DEFAULT_PORT));
        let port = port.ok_or_else(|| invalid(ProxyAddressCause::Port))?;
        Ok(Self {
            address: parse(format!("http://{host}:{port}"))?,
            login: basic_login(login),
        })
    }
}

/// `USER[:PASSWORD]` from a URL as a header's value.
fn basic_login(login: &str) -> Option<HeaderValue> {
    let mut decoded = Vec::from_iter(percent_decode_str(login));
    decoded.extend((!login.contains(':')).then_some(b':'));
    let value = format!("Basic {}", BASE64_STANDARD.encode(decoded));
    let mut value = HeaderValue::try_from(value)
        .ok()
        .filter(|_| !login.is_empty())?;
    value.set_sensitive(true);
    Some(value)
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.address.to_string().trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_scheme_has_its_proxy_and_some_hosts_have_none() {
        let proxies = Proxies {
            http: Some("one:3128".to_owned()),
            https: Some("http://two".to_owned()),
            no_proxy: "example.com, .corp,*.lan, 10.0.0.0/8,fd00::/16, 192.168.1.7,odd:8080"
                .to_owned(),
        };
        let of = |uri: &str| proxies.proxy_address(&uri.parse().unwrap());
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
            no_proxy: "*".to_owned(),
            ..proxies
        };
        assert_eq!(
            all.proxy_address(&"http://elsewhere/x".parse().unwrap()),
            None
        );
    }

    #[test]
    fn a_proxy_is_read_as_curl_does_and_shown_without_its_password() {
        for (text, shown, login) in [
            ("one", "http://one:1080", None),
            ("http://u:p@two:80/", "http://two:80", Some("Basic dTpw")),
            ("[fd00::1]:3128", "http://[fd00::1]:3128", None),
        ] {
            let proxy = Proxy::parse(text).unwrap();
            assert_eq!(proxy.to_string(), shown);
            assert_eq!(proxy.login, login.map(HeaderValue::from_static));
        }
        assert!(Proxy::parse("one:99999").is_err());
        let error = Proxy::parse("socks5://u:secret@one")
            .unwrap_err()
            .to_string();
        assert!(error.contains("socks5://") && !error.contains("secret"));
    }
}
