//! marathon-lb's labels: `HAPROXY_GROUP`, and `HAPROXY_{n}_…` for the port with the index `n`.

use std::collections::BTreeMap;

use allotment_routes::internal::wire::{PathMatch, Route};
use allotment_routes::route::{DEFAULT_GROUP, check_group, parse_host, parse_path};

use super::{AppRoutes, RouteTarget};
use crate::core::app::AppDefinition;

pub(super) const PREFIX: &str = "HAPROXY_";
const GROUP: &str = "HAPROXY_GROUP";
const STICKY_COOKIE: &str = "mesosphere_server_id";
const STRIPPED_PATH: &str = "HTTP_BACKEND_PROXYPASS_PATH";
const SUPPORTED: [&str; 9] = [
    "ENABLED",
    "GROUP",
    "MODE",
    "PATH",
    "PORT",
    "REDIRECT_TO_HTTPS",
    "STICKY",
    "VHOST",
    STRIPPED_PATH,
];
/// In raw HAProxy configuration, these words restrict access.
const RESTRICTING_WORDS: [&str; 7] = [
    "auth",
    "deny",
    "reject",
    "block",
    "tarpit",
    "silent-drop",
    "userlist",
];

/// The labels of one port, by the name after its index.
struct PortLabels<'a> {
    index: usize,
    values: BTreeMap<&'a str, &'a str>,
}

pub(super) fn read(app: &AppDefinition, routes: &mut AppRoutes) {
    let service_ports = app.service_ports();
    let mut ports = Vec::from_iter((0..service_ports.len()).map(|index| PortLabels {
        index,
        values: BTreeMap::new(),
    }));
    for (key, value) in app.labels.iter().filter(|(key, _)| *key != GROUP) {
        let Some(rest) = key.strip_prefix(PREFIX) else {
            continue;
        };
        let indexed = rest
            .split_once('_')
            .and_then(|(index, name)| Some((index.parse::<usize>().ok()?, name)));
        match indexed.map(|(index, name)| (ports.get_mut(index), name)) {
            Some((Some(port), name)) => drop(port.values.insert(name, value.trim())),
            Some((None, _)) => routes.warn(
                key,
                format!(
                    "is ignored, because the app has {} ports",
                    service_ports.len()
                ),
            ),
            None => routes.warn(key, "is not supported, and has no effect"),
        }
    }
    if ports.is_empty() && app.labels.contains_key(GROUP) {
        routes.warn(GROUP, "is ignored, because the app has no ports");
    }
    for (port, service_port) in ports.iter().zip(service_ports) {
        port.read(app, service_port, routes);
    }
}

impl PortLabels<'_> {
    fn label(&self, name: &str) -> String {
        format!("{PREFIX}{}_{name}", self.index)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).copied()
    }

    /// As marathon-lb reads it: every other text is false.
    fn flag(&self, name: &str, routes: &mut AppRoutes) -> Option<bool> {
        let text = self.get(name)?.to_ascii_lowercase();
        let is_true = matches!(text.as_str(), "true" | "t" | "yes" | "y");
        if !is_true && !matches!(text.as_str(), "false" | "f" | "no" | "n") {
            routes.warn(
                &self.label(name),
                format!("is \"{text:.100}\", which counts as false; use true or false"),
            );
        }
        Some(is_true)
    }

    fn groups(&self, app: &AppDefinition, routes: &mut AppRoutes) -> Vec<String> {
        let (label, list) = match (self.get("GROUP"), app.labels.get(GROUP)) {
            (Some(list), _) => (self.label("GROUP"), list),
            (None, Some(list)) => (GROUP.to_owned(), list.as_str()),
            (None, None) => {
                for name in self.values.keys() {
                    routes.warn(
                        &self.label(name),
                        format!("is ignored without {GROUP}, as in marathon-lb"),
                    );
                }
                return Vec::new();
            }
        };
        let names = list.split(',').map(|name| {
            if name.trim() == "*" {
                DEFAULT_GROUP
            } else {
                name.trim()
            }
        });
        let valid = names.filter(|name| {
            check_group(name)
                .map_err(|error| routes.warn(&label, error.to_string()))
                .is_ok()
        });
        valid.map(str::to_owned).collect()
    }

    /// Warns about the unsupported labels. Returns why the port must not be published, if one of them
    /// restricts access.
    fn check_unsupported(&self, routes: &mut AppRoutes) -> String {
        let mut blocked = String::new();
        for (name, value) in self
            .values
            .iter()
            .filter(|(name, _)| !SUPPORTED.contains(name))
        {
            let (label, value) = (self.label(name), value.to_ascii_lowercase());
            let mut words = value.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
            let restricts = name.contains("AUTH")
                || name.contains("ALLOWED")
                || value.contains("ssl_c_")
                || words.any(|word| RESTRICTING_WORDS.contains(&word));
            if restricts {
                let cause = "restricts access, which the ingress cannot do";
                let fix = "check callers in the app, and remove the label";
                routes.warn(
                    &label,
                    format!("{cause}, so port {} is not published; {fix}", self.index),
                );
                blocked = format!("the label {label:.200} {cause}; {fix}");
            } else {
                routes.warn(&label, "is not supported, and has no effect");
            }
        }
        blocked
    }

    /// The valid items of a list, with a warning for each other.
    fn items<E: ToString>(
        &self,
        name: &str,
        items: Vec<&str>,
        parse: fn(&str) -> Result<String, E>,
        routes: &mut AppRoutes,
    ) -> Vec<String> {
        let label = self.label(name);
        let parsed = items.into_iter().filter(|item| !item.is_empty()).map(parse);
        parsed
            .filter_map(|item| {
                item.map_err(|error| routes.warn(&label, error.to_string()))
                    .ok()
            })
            .collect()
    }

    fn read(&self, app: &AppDefinition, service_port: u16, routes: &mut AppRoutes) {
        let (groups, target) = (self.groups(app, routes), RouteTarget::Index(self.index));
        if groups.is_empty() || self.flag("ENABLED", routes) == Some(false) {
            return;
        }
        if target.common_port(app).is_none() {
            return routes.warn(
                GROUP,
                format!(
                    "does not publish port {}, which is not a TCP port",
                    self.index
                ),
            );
        }
        let words =
            |name: &str| Vec::from_iter(self.get(name).unwrap_or_default().split_whitespace());
        let vhosts = self
            .get("VHOST")
            .unwrap_or_default()
            .split(',')
            .map(str::trim);
        let hosts = self.items("VHOST", vhosts.collect(), parse_host, routes);
        let paths = match words("PATH") {
            words if words.is_empty() => vec!["/".to_owned()],
            words => self.items("PATH", words, parse_path, routes),
        };
        let is_tcp = match self.get("MODE") {
            Some("http") => false,
            Some("tcp") => true,
            other => {
                if let Some(mode) = other {
                    routes.warn(
                        &self.label("MODE"),
                        format!("is \"{mode:.100}\", and is ignored; use http or tcp"),
                    );
                }
                hosts.is_empty()
            }
        };
        let redirects = self.flag("REDIRECT_TO_HTTPS", routes) == Some(true);
        let is_sticky = self.flag("STICKY", routes) == Some(true);
        for (name, is_used) in [
            ("PATH", !hosts.is_empty()),
            ("REDIRECT_TO_HTTPS", !hosts.is_empty()),
            ("STICKY", !hosts.is_empty() || !is_tcp),
        ] {
            if !is_used && self.get(name).is_some_and(|value| value != "false") {
                routes.warn(
                    &self.label(name),
                    format!("is ignored without {}", self.label("VHOST")),
                );
            }
        }
        let listen_port = match self.get("PORT").map(str::parse::<u16>) {
            None => service_port,
            Some(Ok(port)) => port,
            Some(Err(_)) => {
                routes.warn(
                    &self.label("PORT"),
                    "is not a port, so the app has none on the ingress; use 1 to 65535",
                );
                0
            }
        };
        let common = Route {
            blocked: self.check_unsupported(routes),
            sticky_cookie: if is_sticky { STICKY_COOKIE } else { "" }.to_owned(),
            strip_prefixes: self.items(STRIPPED_PATH, words(STRIPPED_PATH), parse_path, routes),
            path_match: PathMatch::Prefix.into(),
            ..Route::for_host(String::new())
        };
        for group in groups {
            let common = Route {
                group,
                ..common.clone()
            };
            if listen_port != 0 {
                let on_port = Route {
                    listen_port: listen_port.into(),
                    is_tcp,
                    serves_http: !is_tcp,
                    serves_https: false,
                    ..common.clone()
                };
                routes.push(on_port, &target);
            }
            for (host, path) in hosts
                .iter()
                .flat_map(|host| paths.iter().map(move |path| (host, path)))
            {
                let redirect_status = if redirects { 301 } else { 0 };
                let route = Route {
                    host: host.clone(),
                    path: path.clone(),
                    redirect_status,
                    ..common.clone()
                };
                if !routes.push(route, &target) {
                    return;
                }
            }
        }
    }
}
