//! One route: its construction, its name and its validation.

use std::time::Duration;

use crate::internal::wire::{CertificateSource, PathMatch, Route, RouteView, ServiceDefinition};

/// The group of routes that name none, as in marathon-lb.
pub const DEFAULT_GROUP: &str = "external";
/// The host of a route for every name that no other route has.
pub const ANY_HOST: &str = "*";
/// The most routes of one definition.
pub const ROUTES_MAX: usize = 256;
/// The longest response timeout of one route.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(18 * 3600);
const PATH_LEN_MAX: usize = 1024;
const HOST_LEN_MAX: usize = 253;
const LABEL_LEN_MAX: usize = 63;

/// Why a route is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RouteError {
    #[error(
        "{host:.100?} is not a valid host name; use letters, digits, dashes and dots without a \
         scheme or port, such as shop.example or *.shop.example (xn-- for other alphabets)"
    )]
    Host { host: String },
    #[error(
        "{path:.100?} is not a valid path; start it with a slash, keep it below {PATH_LEN_MAX} \
         bytes, and leave out ?, #, control characters and the segments . and .."
    )]
    Path { path: String },
    #[error("{group:.100?} is not a valid ingress group; use 1 to 63 letters, digits and -_.")]
    Group { group: String },
    #[error("{port} is not a valid port; use a number from 1 to 65535")]
    Port { port: u32 },
    #[error("{name:.100?} is not a valid cookie name; use letters, digits and -_.")]
    Cookie { name: String },
    #[error("{status} is not a status for a redirect; use 301, 302, 307 or 308")]
    Redirect { status: u32 },
    #[error("it names the certificate {name:.100?}, which its definition lacks; add it")]
    Certificate { name: String },
    #[error("it needs either a service or the framework's address; set one")]
    Target,
}

/// A host as routes have it: in lower case, and without a final dot.
///
/// # Errors
/// It is neither a DNS name, nor one with `*.` in front, nor [`ANY_HOST`].
pub fn parse_host(text: &str) -> Result<String, RouteError> {
    let host = text.strip_suffix('.').unwrap_or(text);
    let name = host.strip_prefix("*.").unwrap_or(host);
    let is_label = |label: &str| is_word(label) && label.len() <= LABEL_LEN_MAX;
    if host == ANY_HOST || host.len() <= HOST_LEN_MAX && name.split('.').all(is_label) {
        return Ok(host.to_ascii_lowercase());
    }
    Err(RouteError::Host { host: text.into() })
}

/// A path as routes have it: decoded, and without repeated slashes.
///
/// # Errors
/// No request could have it.
pub fn parse_path(text: &str) -> Result<String, RouteError> {
    let normal = crate::path::normalize(text).filter(|_| !text.contains(['?', '#']));
    let path = normal.and_then(|path| String::from_utf8(path.into_owned()).ok());
    path.filter(|path| is_path(path))
        .ok_or_else(|| RouteError::Path { path: text.into() })
}

/// Checks the name of an ingress group.
///
/// # Errors
/// It has other characters than those of a host name.
pub fn check_group(group: &str) -> Result<(), RouteError> {
    match is_word(group) && group.len() <= LABEL_LEN_MAX {
        true => Ok(()),
        false => Err(RouteError::Group {
            group: group.into(),
        }),
    }
}

/// The wildcard that covers a host.
pub fn wildcard_of(host: &str) -> Option<String> {
    let (first, domain) = host.split_once('.')?;
    (first != "*").then(|| format!("*.{domain}"))
}

fn is_word(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !text.is_empty() && text.bytes().all(is_plain)
}

fn is_path(path: &str) -> bool {
    path.starts_with('/') && path.len() <= PATH_LEN_MAX && !path.contains(char::is_control)
}

fn name_of(host: &str, path: &str, listen_port: u32) -> String {
    match (listen_port, path) {
        (0, "/") => host.to_owned(),
        (0, path) => format!("{host}{path}"),
        (port, _) => format!(":{port}"),
    }
}

impl Route {
    /// A route for all paths of a host, over HTTP and HTTPS. It has no target yet.
    pub fn for_host(host: String) -> Self {
        Self {
            group: DEFAULT_GROUP.to_owned(),
            host,
            path: "/".to_owned(),
            serves_http: true,
            serves_https: true,
            ..Self::default()
        }
    }

    /// A route for `HOST[/PATH]`, as users write it. It has no target yet.
    ///
    /// # Errors
    /// The host or the path is invalid.
    pub fn for_address(text: &str) -> Result<Self, RouteError> {
        if text.contains("://") {
            return Err(RouteError::Host { host: text.into() });
        }
        let (host, path) = text.find('/').map_or((text, "/"), |at| text.split_at(at));
        Ok(Self {
            path: parse_path(path)?,
            ..Self::for_host(parse_host(host)?)
        })
    }

    /// Its name in metrics and messages: `HOST[/PATH]` or `:PORT`.
    pub fn name(&self) -> String {
        name_of(&self.host, &self.path, self.listen_port)
    }

    /// How long its backends may take to start a response, instead of the ingress' setting.
    pub fn response_timeout(&self) -> Option<Duration> {
        let seconds = self.response_timeout_seconds;
        (seconds > 0).then(|| Duration::from_secs(seconds.into()))
    }

    /// Sets [`Self::response_timeout`], rounded up to seconds and limited to [`TIMEOUT_MAX`].
    pub fn set_response_timeout(&mut self, timeout: Duration) {
        let seconds = timeout.min(TIMEOUT_MAX).as_millis().div_ceil(1000);
        self.response_timeout_seconds = u32::try_from(seconds).unwrap_or_default();
    }

    /// Checks everything that does not depend on other routes.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(&self, definition: &ServiceDefinition) -> Result<(), RouteError> {
        check_group(&self.group)?;
        if self.listen_port == 0 && parse_host(&self.host)? != self.host {
            let host = self.host.clone();
            return Err(RouteError::Host { host });
        }
        let mut paths = std::iter::once(&self.path).chain(&self.strip_prefixes);
        let added = Some(&self.add_prefix).filter(|prefix| !prefix.is_empty());
        let is_raw = |path: &str| is_path(path) && path.bytes().all(crate::path::is_raw_byte);
        let invalid = paths.find(|path| !is_path(path));
        if let Some(path) = invalid.or_else(|| added.filter(|path| !is_raw(path))) {
            return Err(RouteError::Path { path: path.clone() });
        }
        if !self.sticky_cookie.is_empty() && !is_word(&self.sticky_cookie) {
            let name = self.sticky_cookie.clone();
            return Err(RouteError::Cookie { name });
        }
        if !matches!(self.redirect_status, 0 | 301 | 302 | 307 | 308) {
            let status = self.redirect_status;
            return Err(RouteError::Redirect { status });
        }
        let mut ports = self
            .task_ports
            .values()
            .chain([&self.port, &self.listen_port]);
        if let Some(&port) = ports.find(|port| **port > u32::from(u16::MAX)) {
            return Err(RouteError::Port { port });
        }
        let mut inline = definition.certificates.iter();
        if self.certificate_source() == CertificateSource::Inline
            && !inline.any(|certificate| certificate.name == self.certificate)
        {
            let name = self.certificate.clone();
            return Err(RouteError::Certificate { name });
        }
        if self.blocked.is_empty() && self.service.is_empty() == self.framework_address.is_empty() {
            return Err(RouteError::Target);
        }
        Ok(())
    }

    /// The view of its own fields.
    pub fn view(&self) -> RouteView {
        let schemes = [
            ("tcp", self.is_tcp),
            ("http", self.serves_http && self.redirect_status == 0),
            ("redirect", self.serves_http && self.redirect_status != 0),
            ("https", self.serves_https),
        ];
        let schemes = schemes.into_iter().filter(|(_, is_served)| *is_served);
        RouteView {
            group: self.group.clone(),
            host: self.host.clone(),
            path: self.path.clone(),
            path_match: self.path_match().name().to_owned(),
            schemes: schemes.map(|(name, _)| name.to_owned()).collect(),
            listen_port: self.listen_port,
            service: self.service.clone(),
            port: self.port,
            problem: self.blocked.clone(),
            is_blocked: !self.blocked.is_empty(),
            ..RouteView::default()
        }
    }
}

impl RouteView {
    /// As [`Route::name`].
    pub fn name(&self) -> String {
        name_of(&self.host, &self.path, self.listen_port)
    }

    /// A route that matches the same requests.
    pub(crate) fn to_route(&self) -> Route {
        let has = |scheme: &str| self.schemes.iter().any(|known| known == scheme);
        let mut matches = [PathMatch::Prefix, PathMatch::Exact].into_iter();
        let path_match = matches.find(|known| known.name() == self.path_match);
        Route {
            path: self.path.clone(),
            path_match: path_match.unwrap_or_default().into(),
            serves_http: has("http") || has("redirect"),
            serves_https: has("https"),
            ..Route::for_host(self.host.clone())
        }
    }
}

impl PathMatch {
    const fn name(self) -> &'static str {
        match self {
            Self::Segments => "segments",
            Self::Prefix => "prefix",
            Self::Exact => "exact",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_users_type_them() {
        for (text, name) in [
            ("Shop.Example.", "shop.example"),
            ("shop.example/", "shop.example"),
            ("*.shop.example//a%20b", "*.shop.example/a b"),
        ] {
            assert_eq!(Route::for_address(text).unwrap().name(), name);
        }
        for text in [
            "",
            "https://shop.example",
            "shop.example:80",
            "a..b",
            "bücher.example",
            "a.*.b",
            "a/b/../c",
            "a/b?c",
            "a/%0a",
        ] {
            assert!(Route::for_address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn text_that_would_reach_a_header_or_a_request_line_is_checked() {
        let valid = Route {
            service: "web.services.allot".to_owned(),
            ..Route::for_host("a.example".to_owned())
        };
        let definition = ServiceDefinition::default();
        assert_eq!(valid.validate(&definition), Ok(()));
        let cookie = Route {
            sticky_cookie: "a; Domain=b".to_owned(),
            ..valid.clone()
        };
        let prefix = Route {
            add_prefix: "/a HTTP/1.1".to_owned(),
            ..valid
        };
        assert!(matches!(
            cookie.validate(&definition),
            Err(RouteError::Cookie { .. })
        ));
        assert!(matches!(
            prefix.validate(&definition),
            Err(RouteError::Path { .. })
        ));
    }
}
