//! The headers that backends and clients get. Pure.

use std::net::{IpAddr, SocketAddr};

use http::header::{self, HeaderName};
use http::request::Parts;
use http::{HeaderMap, HeaderValue};
use ipnet::IpNet;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
pub(crate) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// Where a request comes from, with the values of the headers that say so.
#[derive(Debug)]
pub(crate) struct ClientOrigin {
    pub(crate) ip: IpAddr,
    pub(crate) address: HeaderValue,
    pub(crate) is_https: bool,
    port: HeaderValue,
    forwarded: HeaderValue,
    /// A trusted proxy has named this client, and may say more about it.
    is_behind_proxy: bool,
}

impl ClientOrigin {
    pub(crate) fn new(ip: IpAddr, is_https: bool, port: u16) -> Self {
        let ip = ip.to_canonical();
        let scheme = scheme(is_https);
        let forwarded = match ip {
            IpAddr::V4(ip) => format!("for={ip};proto={scheme}"),
            IpAddr::V6(ip) => format!("for=\"[{ip}]\";proto={scheme}"),
        };
        // Addresses are ASCII.
        let value = |text: String| {
            text.try_into()
                .unwrap_or(const { HeaderValue::from_static("") })
        };
        Self {
            ip,
            address: value(ip.to_string()),
            is_https,
            port: port.into(),
            forwarded: value(forwarded),
            is_behind_proxy: false,
        }
    }

    /// The client behind this peer, if the peer is a trusted proxy. That is the last address in
    /// `X-Forwarded-For` that is not one too: earlier ones are the client's own claims.
    pub(crate) fn behind_proxy(&self, headers: &HeaderMap, trusted: &[IpNet]) -> Option<Self> {
        let is_trusted = |ip: IpAddr| trusted.iter().any(|network| network.contains(&ip));
        if !is_trusted(self.ip) {
            return None;
        }
        let mut ip = self.ip;
        for item in items(headers, &X_FORWARDED_FOR).rev() {
            let with_port = || item.parse::<SocketAddr>().ok().map(|address| address.ip());
            match item.parse().ok().or_else(with_port) {
                Some(earlier) if is_trusted(ip) => ip = IpAddr::to_canonical(&earlier),
                Some(_) | None => break,
            }
        }
        let last = |name| items(headers, name).next_back();
        let (proto_name, port_name) = (X_FORWARDED_PROTO, X_FORWARDED_PORT);
        let is_https =
            last(&proto_name).map_or(self.is_https, |it| it.eq_ignore_ascii_case("https"));
        let port = last(&port_name).and_then(|port| port.parse().ok());
        let port = port.unwrap_or(if is_https { 443 } else { 80 });
        Some(Self {
            is_behind_proxy: true,
            ..Self::new(ip, is_https, port)
        })
    }
}

pub(crate) const fn scheme(is_https: bool) -> &'static str {
    if is_https { "https" } else { "http" }
}

/// The comma-separated items of all headers with this name.
fn items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a str> + use<'a> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| line.to_str().unwrap_or_default().split(',').map(str::trim))
}

/// The host and port that a request is for. `None` if it has two, which servers resolve in
/// different ways.
pub(crate) fn authority(head: &Parts) -> Option<HeaderValue> {
    let mut hosts = head.headers.get_all(header::HOST).into_iter();
    let (host, None) = (hosts.next(), hosts.next()) else {
        return None;
    };
    let value = match head.uri.authority() {
        Some(authority) => authority.as_str().try_into().ok()?,
        None => host
            .cloned()
            .unwrap_or(const { HeaderValue::from_static("") }),
    };
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(byte);
    value.as_bytes().iter().all(is_plain).then_some(value)
}

/// An [`authority`] without its port and final dot. `None` if the port is not a number.
pub(crate) fn host_name(authority: &HeaderValue) -> Option<&str> {
    let text = authority.to_str().ok()?;
    let end = match text.starts_with('[') {
        true => text.find(']')? + 1,
        false => text.find(':').unwrap_or(text.len()),
    };
    let (host, port) = text.split_at(end);
    let digits = port.strip_prefix(':').unwrap_or(port);
    let is_valid = digits.bytes().all(|byte| byte.is_ascii_digit());
    is_valid.then(|| host.strip_suffix('.').unwrap_or(host))
}

/// The protocol to which a client asks to switch. HTTP/2 is excluded, because its requests would
/// reach the backend without being routed.
pub(crate) fn requested_upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(header::UPGRADE)?;
    let is_h2c = items(headers, &header::UPGRADE).any(|it| it.eq_ignore_ascii_case("h2c"));
    let mut options = items(headers, &header::CONNECTION);
    (!is_h2c && options.any(|it| it.eq_ignore_ascii_case("upgrade"))).then(|| protocol.clone())
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    let rest = kind.and_then(|kind| kind.strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    let mut pairs = lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(';'));
    pairs.find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection" | "keep-alive" | "proxy-connection" | "transfer-encoding" | "upgrade"
    )
}

/// Whether a header says where a request comes from. CGI and WSGI read `_` as `-`.
fn is_forwarding(name: &str) -> bool {
    let starts_with = |prefix: &str| {
        let is_same = |(a, b): (u8, u8)| a == b || (a, b) == (b'_', b'-');
        name.len() >= prefix.len() && name.bytes().zip(prefix.bytes()).all(is_same)
    };
    name == "forwarded" || starts_with("x-forwarded-") || starts_with("x-real-ip")
}

/// Removes the headers for which `is_dropped` holds, and those that `Connection` names.
fn remove_for_hop(headers: &mut HeaderMap, is_dropped: impl Fn(&str) -> bool) {
    let options = items(headers, &header::CONNECTION);
    let is_usual =
        |it: &str| it.eq_ignore_ascii_case("keep-alive") || it.eq_ignore_ascii_case("close");
    let named = options
        .filter(|it| !is_usual(it))
        .filter_map(|it| it.parse().ok());
    let dropped = headers.keys().filter(|name| is_dropped(name.as_str()));
    for name in Vec::<HeaderName>::from_iter(named.chain(dropped.cloned())) {
        headers.remove(name);
    }
}

/// Turns a client's headers into those for a backend.
pub(crate) fn prepare_request(headers: &mut HeaderMap, origin: &ClientOrigin, host: &HeaderValue) {
    let mut codings = items(headers, &header::TE);
    let wants_trailers = codings.any(|it| it.eq_ignore_ascii_case("trailers"));
    drop(codings);
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    remove_for_hop(headers, |name| {
        // A proxy that sets `X-Forwarded-User` does not remove a client's `X-Forwarded_User`.
        let is_believed =
            || origin.is_behind_proxy && name.starts_with("x-forwarded-") && !name.contains('_');
        // CGI programs would take `Proxy` for the variable HTTP_PROXY.
        is_hop_by_hop(name)
            || (is_forwarding(name) && !is_believed())
            || matches!(name, "te" | "expect" | "proxy" | "proxy-authorization")
    });
    // HTTP/2 sends each cookie by itself.
    if headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        let cookies = headers.get_all(header::COOKIE).into_iter();
        let joined = Vec::from_iter(cookies.map(HeaderValue::as_bytes)).join(&b"; "[..]);
        if let Ok(joined) = joined.try_into() {
            headers.insert(header::COOKIE, joined);
        }
    }
    headers.reserve(8);
    if wants_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    headers.insert(header::HOST, host.clone());
    headers.insert(X_FORWARDED_FOR, origin.address.clone());
    (headers.entry(X_FORWARDED_HOST)).or_insert_with(|| host.clone());
    headers.insert(X_FORWARDED_PORT, origin.port.clone());
    headers.insert(
        X_FORWARDED_PROTO,
        HeaderValue::from_static(scheme(origin.is_https)),
    );
    headers.insert(X_REAL_IP, origin.address.clone());
    headers.insert(header::FORWARDED, origin.forwarded.clone());
}

/// Turns a backend's headers into those for the client.
pub(crate) fn prepare_response(headers: &mut HeaderMap) {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    // A client could not answer this challenge, because its answer is not forwarded.
    remove_for_hop(headers, |name| {
        is_hop_by_hop(name) || name == "proxy-authenticate"
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs = pairs.iter().copied();
        pairs
            .map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .collect()
    }

    #[test]
    fn a_client_cannot_forge_or_remove_forwarding_headers() {
        let mut sent = headers(&[
            ("connection", "x-forwarded-for, x-hop"),
            ("x-hop", "1"),
            ("x-forwarded-for", "192.0.2.9"),
            ("x_forwarded_for", "192.0.2.9"),
            ("x-forwarded-prefix", "/other"),
            ("cookie", "a=1"),
            ("cookie", "b=2"),
        ]);
        let origin = ClientOrigin::new("::ffff:127.0.0.5".parse().unwrap(), true, 443);
        prepare_request(&mut sent, &origin, &HeaderValue::from_static("a.example"));
        let expected = headers(&[
            ("cookie", "a=1; b=2"),
            ("host", "a.example"),
            ("x-forwarded-for", "127.0.0.5"),
            ("x-forwarded-host", "a.example"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-proto", "https"),
            ("x-real-ip", "127.0.0.5"),
            ("forwarded", "for=127.0.0.5;proto=https"),
        ]);
        assert_eq!(sent, expected);
    }

    #[test]
    fn only_what_trusted_proxies_added_is_believed() {
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        let sent = headers(&[
            ("x-forwarded-for", "10.9.9.9, 192.0.2.1"),
            ("x-forwarded-for", "10.0.0.2"),
            ("x-forwarded-proto", "https"),
        ]);
        let behind = |peer: &str| {
            ClientOrigin::new(peer.parse().unwrap(), false, 80).behind_proxy(&sent, &trusted)
        };
        let client = behind("10.0.0.1").unwrap();
        assert_eq!(
            (client.address.to_str().unwrap(), client.is_https),
            ("192.0.2.1", true)
        );
        assert!(behind("192.0.2.7").is_none());
    }

    #[test]
    fn a_host_loses_its_port_and_final_dot() {
        for (authority, host) in [
            ("a.example.:8080", Some("a.example")),
            ("[::1]:80", Some("[::1]")),
            ("a.example:b.example", None),
        ] {
            assert_eq!(host_name(&HeaderValue::from_static(authority)), host);
        }
    }
}
