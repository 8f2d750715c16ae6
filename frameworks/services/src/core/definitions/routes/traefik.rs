//! The labels of Traefik 2 and 3 for HTTP routers, with their services and middlewares.

use std::collections::{BTreeMap, BTreeSet};

use allotment_routes::internal::wire::{CertificateSource, PathMatch, Route};
use allotment_routes::route::{ANY_HOST, DEFAULT_GROUP, check_group, parse_path};

use super::rule::{self, RuleMatch};
use super::{AppRoutes, RouteTarget};
use crate::core::app::AppDefinition;

const PREFIX: &str = "traefik.";
const PLAIN_ENTRY_POINTS: [&str; 3] = ["web", "http", "insecure"];
const TLS_ENTRY_POINTS: [&str; 5] = ["websecure", "web-secure", "web-secured", "https", "secure"];
/// The middlewares that let everyone in. Any other keeps a route from being published.
const OPEN_MIDDLEWARES: [&str; 17] = [
    "addprefix",
    "buffering",
    "chain",
    "circuitbreaker",
    "compress",
    "contenttype",
    "errors",
    "grpcweb",
    "headers",
    "inflightreq",
    "ratelimit",
    "redirectregex",
    "redirectscheme",
    "replacepath",
    "replacepathregex",
    "retry",
    "stripprefix",
];
const MIDDLEWARES_MAX: usize = 64;

pub(super) fn is_label(key: &str) -> bool {
    key.get(..PREFIX.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

struct TraefikLabels<'a> {
    /// By the key in lower case and without [`PREFIX`]: the key as it is written, and the value.
    all: BTreeMap<String, (&'a str, &'a str)>,
    used: BTreeSet<String>,
    routes: &'a mut AppRoutes,
}

pub(super) fn read<'a>(app: &'a AppDefinition, routes: &'a mut AppRoutes) {
    let own = app.labels.iter().filter(|(key, _)| is_label(key));
    let all = own.map(|(key, value)| {
        (
            key[PREFIX.len()..].to_ascii_lowercase(),
            (key.as_str(), value.trim()),
        )
    });
    let mut labels = TraefikLabels {
        all: all.collect(),
        used: BTreeSet::new(),
        routes,
    };
    let is_enabled = labels.flag("enable");
    if is_enabled == Some(false) {
        return;
    }
    let mut routers = labels.names_below("http.routers.");
    // Traefik 1's labels would ask for other routes than the default one.
    if routers.is_empty()
        && is_enabled == Some(true)
        && labels
            .all
            .keys()
            .all(|key| key == "enable" || key.starts_with("http.") || key.starts_with("docker."))
    {
        routers.insert(String::new());
    }
    let first = labels.routes.routes.len();
    let mut must_withdraw = false;
    for router in routers {
        must_withdraw |= !labels.read_router(app, &router);
    }
    // Another router could get the requests of a restricted one whose rule is unknown.
    if must_withdraw {
        labels.routes.routes.truncate(first);
    }
    for (_, (key, _)) in labels
        .all
        .iter()
        .filter(|(key, _)| !labels.used.contains(*key))
    {
        labels
            .routes
            .warn(key, "is not supported, and has no effect");
    }
}

impl<'a> TraefikLabels<'a> {
    fn take(&mut self, key: &str) -> Option<&'a str> {
        let (_, value) = self.all.get(key)?;
        self.used.insert(key.to_owned());
        Some(value)
    }

    fn list(&mut self, key: &str) -> Vec<&'a str> {
        let items = self.take(key).unwrap_or_default().split(',');
        items
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .collect()
    }

    /// As Go's `ParseBool`.
    fn flag(&mut self, key: &str) -> Option<bool> {
        let text = self.take(key)?.to_ascii_lowercase();
        let is_true = matches!(text.as_str(), "true" | "t" | "1");
        if !is_true && !matches!(text.as_str(), "false" | "f" | "0") {
            self.warn(
                key,
                format!("is \"{text:.100}\", which counts as false; use true or false"),
            );
        }
        Some(is_true)
    }

    fn warn(&mut self, key: &str, message: impl Into<String>) {
        let written = self
            .all
            .get(key)
            .map_or_else(|| format!("{PREFIX}{key}"), |(key, _)| (*key).to_owned());
        self.routes.warn(&written, message);
    }

    /// The next parts of the keys that start with `prefix`.
    fn names_below(&self, prefix: &str) -> BTreeSet<String> {
        let rests = self
            .all
            .range(prefix.to_owned()..)
            .map_while(|(key, _)| key.strip_prefix(prefix));
        rests
            .filter_map(|rest| rest.split('.').next())
            .map(str::to_owned)
            .collect()
    }

    /// Returns `false` if it restricts access, and its rule cannot be read.
    fn read_router(&mut self, app: &AppDefinition, name: &str) -> bool {
        let key = |option: &str| format!("http.routers.{name}.{option}");
        let mut common = Route::for_host(String::new());
        let mut pending = self.list(&key("middlewares"));
        let mut n_applied = 0;
        while !pending.is_empty() {
            let middleware = pending.remove(0);
            n_applied += 1;
            if n_applied > MIDDLEWARES_MAX {
                common.blocked =
                    format!("its router has more than {MIDDLEWARES_MAX} middlewares; use fewer");
                break;
            }
            let members = self.apply_middleware(middleware, &mut common);
            pending.splice(..0, members);
        }
        if self
            .take(&key("tls.options"))
            .is_some_and(|options| options.split('@').next() != Some("default"))
        {
            common.blocked = "its TLS options may require client certificates, which the ingress cannot check; remove them".to_owned();
        }
        let is_restricted = !common.blocked.is_empty();
        let target = self.read_service(app, &key("service"), &mut common);
        let is_tls = self
            .flag(&key("tls"))
            .unwrap_or_else(|| !self.names_below(&key("tls.")).is_empty());
        if self.take(&key("tls.certresolver")).is_some() {
            common.set_certificate_source(CertificateSource::Acme);
        }
        let matches = match self
            .take(&key("rule"))
            .map_or_else(|| default_rule(app), rule::parse)
        {
            Ok(matches) => matches,
            Err(error) => {
                let effect = if is_restricted {
                    "none of the app's routers is"
                } else {
                    "the router is not"
                };
                self.warn(
                    &key("rule"),
                    format!("cannot be used, so {effect} published: {error}"),
                );
                return !is_restricted;
            }
        };
        if !common.blocked.is_empty() {
            self.warn(
                &key("rule"),
                format!("is not published: {}", common.blocked),
            );
        }
        for (group, (serves_http, serves_https)) in self.entry_points(&key("entrypoints"), is_tls) {
            for RuleMatch { host, path } in matches.iter().cloned() {
                let (path, path_match) =
                    path.unwrap_or_else(|| ("/".to_owned(), PathMatch::Prefix));
                let route = Route {
                    group: group.clone(),
                    host: host.unwrap_or_else(|| ANY_HOST.to_owned()),
                    path,
                    path_match: path_match.into(),
                    serves_http,
                    serves_https,
                    ..common.clone()
                };
                if !self.routes.push(route, &target) {
                    return true;
                }
            }
        }
        true
    }

    /// Whether each group serves HTTP and HTTPS. An entry point with another name than the usual
    /// ones is a group, so that an internal router never becomes public.
    fn entry_points(&mut self, key: &str, is_tls: bool) -> BTreeMap<String, (bool, bool)> {
        let names = self.list(key);
        if names.is_empty() {
            return BTreeMap::from([(DEFAULT_GROUP.to_owned(), (!is_tls, true))]);
        }
        let mut groups: BTreeMap<String, (bool, bool)> = BTreeMap::new();
        for name in names.into_iter().map(str::to_ascii_lowercase) {
            let (group, is_https) = match name.as_str() {
                name if PLAIN_ENTRY_POINTS.contains(&name) => (DEFAULT_GROUP, is_tls),
                name if TLS_ENTRY_POINTS.contains(&name) => (DEFAULT_GROUP, true),
                name => (name, is_tls),
            };
            if let Err(error) = check_group(group) {
                self.warn(key, error.to_string());
                continue;
            }
            let (http, https) = groups.entry(group.to_owned()).or_default();
            (*http, *https) = (*http || !is_https, *https || is_https);
        }
        groups
    }

    /// Returns the members of a chain.
    fn apply_middleware(&mut self, reference: &str, route: &mut Route) -> Vec<&'a str> {
        let (name, provider) = reference.split_once('@').unwrap_or((reference, "docker"));
        let prefix = format!("http.middlewares.{}.", name.to_ascii_lowercase());
        let kinds = self.names_below(&prefix);
        let fix = "check callers in the app, and remove the middleware";
        if kinds.is_empty() || !matches!(provider, "docker" | "swarm" | "marathon") {
            route.blocked = format!(
                "the middleware {reference:.100} is not defined in the app's labels, and may restrict access; define it there, or remove it"
            );
        } else if let Some(kind) = kinds
            .iter()
            .find(|kind| !OPEN_MIDDLEWARES.contains(&kind.as_str()) && *kind != "stripprefixregex")
        {
            route.blocked = format!(
                "the middleware {name:.100} ({kind:.100}) restricts access, which the ingress cannot do; {fix}"
            );
        }
        let key = |option: &str| format!("{prefix}{option}");
        for prefix in self.list(&key("stripprefix.prefixes")) {
            match parse_path(prefix) {
                Ok(prefix) => route.strip_prefixes.push(prefix),
                Err(error) => self.warn(&key("stripprefix.prefixes"), error.to_string()),
            }
        }
        if let Some(prefix) = self.take(&key("addprefix.prefix")) {
            prefix.clone_into(&mut route.add_prefix);
        }
        if self
            .all
            .get(&key("redirectscheme.scheme"))
            .is_some_and(|(_, scheme)| *scheme == "https")
        {
            self.take(&key("redirectscheme.scheme"));
            let is_permanent = self.flag(&key("redirectscheme.permanent")) == Some(true);
            route.redirect_status = if is_permanent { 308 } else { 307 };
        }
        self.list(&key("chain.middlewares"))
    }

    /// The port of a router's service. `router_key` names the service, unless there is only one.
    fn read_service(
        &mut self,
        app: &AppDefinition,
        router_key: &str,
        route: &mut Route,
    ) -> RouteTarget {
        let mut defined = self.names_below("http.services.");
        let named = self.take(router_key).map(str::to_ascii_lowercase);
        let name = match named
            .as_deref()
            .map(|name| name.split('@').next().unwrap_or(name))
        {
            Some(name) if defined.contains(name) => name.to_owned(),
            // Traefik names the one service after the app.
            Some(name) if defined.is_empty() && !named.as_deref().is_some_and(is_foreign) => {
                name.to_owned()
            }
            Some("noop") if route.redirect_status != 0 => return RouteTarget::First,
            None if defined.len() <= 1 => defined.pop_first().unwrap_or_default(),
            Some(_) | None => {
                route.blocked = "its router does not name one of the services in the app's labels; set its `service`".to_owned();
                return RouteTarget::First;
            }
        };
        let key = |option: &str| format!("http.services.{name}.loadbalancer.{option}");
        match self.take(&key("server.scheme")) {
            None | Some("http") => {}
            Some("h2c") => route.is_h2c = true,
            Some(scheme) => {
                route.blocked =
                    format!("the ingress cannot reach instances by {scheme:.30}; use http or h2c")
            }
        }
        if self
            .all
            .get(&key("passhostheader"))
            .is_some_and(|(_, value)| *value == "true")
        {
            self.take(&key("passhostheader"));
        }
        let cookie = self.take(&key("sticky.cookie.name"));
        if self
            .flag(&key("sticky.cookie"))
            .or_else(|| self.flag(&key("sticky")))
            .unwrap_or_else(|| cookie.is_some())
        {
            cookie
                .unwrap_or("allot_backend")
                .clone_into(&mut route.sticky_cookie);
        }
        let target = match self.take(&key("server.port")) {
            None => RouteTarget::First,
            Some(text) => match text.split_once(':') {
                Some(("index", index)) => RouteTarget::Index(index.parse().unwrap_or(usize::MAX)),
                Some(("name", name)) => RouteTarget::Name(name.to_owned()),
                Some(_) | None => RouteTarget::parse(text),
            },
        };
        if target.common_port(app).is_none() {
            route.blocked = format!(
                "the app has no such TCP port; set {PREFIX}{}",
                key("server.port")
            );
        }
        target
    }
}

/// Whether a service is one of Traefik's own, or from its files.
fn is_foreign(reference: &str) -> bool {
    reference
        .split_once('@')
        .is_some_and(|(_, provider)| !matches!(provider, "docker" | "swarm" | "marathon"))
}

/// The app's id as a host name, as Traefik's default rule has it.
fn default_rule(app: &AppDefinition) -> Result<Vec<RuleMatch>, rule::RuleError> {
    let words = app.id.as_str().split(|c: char| !c.is_ascii_alphanumeric());
    rule::parse(&format!(
        "Host(`{}`)",
        Vec::from_iter(words.filter(|word| !word.is_empty())).join("-")
    ))
}
