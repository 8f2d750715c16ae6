//! An Ingress as routes.

use allotment_framework_sdk::proto::allot::DeclaredService;
use allotment_routes::explain::covers;
use allotment_routes::internal::wire::{
    CertificateSource, InlineCertificate, PathMatch, Route, ServiceDefinition,
};
use allotment_routes::route::{ANY_HOST, DEFAULT_GROUP, parse_path};
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend};

use super::{Data, annotation, list, service, text};

/// The classes of the default group. Any other names a group, so an internal Ingress stays internal.
const PUBLIC_CLASSES: [&str; 4] = ["allotment", "haproxy", "nginx", "traefik"];
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// The annotations of other controllers and of cert-manager have one of these in their prefix.
const CONTROLLERS: [&str; 7] = [
    "ingress",
    "nginx",
    "traefik",
    "haproxy",
    "konghq",
    "contour",
    "cert-manager",
];
/// An annotation with one of these in its name restricts access, or may do so.
const RESTRICTING_WORDS: [&str; 10] = [
    "auth",
    "whitelist",
    "allowlist",
    "allow-list",
    "denylist",
    "deny-list",
    "snippet",
    "middlewares",
    "plugins",
    "tls.options",
];

/// The other objects of its namespace, by name.
pub(crate) struct IngressContext<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) service: &'a dyn Fn(&str) -> Option<&'a DeclaredService>,
    /// Whether this port of a Service speaks HTTP/2.
    pub(crate) is_h2c: &'a dyn Fn(&str, u32) -> bool,
    pub(crate) secret: &'a dyn Fn(&str) -> Option<&'a Data>,
}

pub(crate) fn class(ingress: &Ingress) -> Option<&str> {
    let named = ingress
        .spec
        .as_ref()
        .and_then(|spec| spec.ingress_class_name.as_deref());
    named
        .or_else(|| annotation(&ingress.metadata, CLASS_ANNOTATION))
        .filter(|class| !class.is_empty())
}

pub(crate) fn group(ingress: &Ingress) -> &str {
    class(ingress)
        .filter(|class| !PUBLIC_CLASSES.contains(class))
        .unwrap_or(DEFAULT_GROUP)
}

/// Each host, path, path type and backend. The default backend takes the rest of every host.
fn rules(ingress: &Ingress) -> Vec<(&str, &str, &str, &IngressBackend)> {
    let Some(spec) = &ingress.spec else {
        return Vec::new();
    };
    let (mut rules, mut hosts) = (Vec::new(), vec![ANY_HOST]);
    for rule in list(&spec.rules) {
        let host = rule
            .host
            .as_deref()
            .filter(|host| !host.is_empty())
            .unwrap_or(ANY_HOST);
        hosts.push(host);
        for it in rule.http.iter().flat_map(|http| &http.paths) {
            let path = it
                .path
                .as_deref()
                .filter(|path| !path.is_empty())
                .unwrap_or("/");
            rules.push((host, path, it.path_type.as_str(), &it.backend));
        }
    }
    // With rules for some hosts only, it would take the names of all other teams' missing routes.
    let hosts = &hosts[usize::from(hosts.len() > 1)..];
    for (host, backend) in hosts
        .iter()
        .filter_map(|host| Some((*host, spec.default_backend.as_ref()?)))
    {
        if !rules
            .iter()
            .any(|rule| (rule.0, rule.1) == (host, "/") && rule.2 != "Exact")
        {
            rules.push((host, "/", "Prefix", backend));
        }
    }
    rules
}

/// The names of the Services that it leads to.
pub(crate) fn services(ingress: &Ingress) -> impl Iterator<Item = &String> {
    rules(ingress)
        .into_iter()
        .filter_map(|(.., backend)| Some(&backend.service.as_ref()?.name))
}

/// Its routes, without a key and a role.
pub(crate) fn definition(ingress: &Ingress, context: &IngressContext<'_>) -> ServiceDefinition {
    let mut definition = ServiceDefinition {
        kind: "Ingress".to_owned(),
        ..ServiceDefinition::default()
    };
    let mut common = Route {
        group: group(ingress).to_owned(),
        ..Route::for_host(String::new())
    };
    let strips_prefix = read_annotations(ingress, &mut common, &mut definition.warnings);
    for (host, path, path_type, backend) in rules(ingress) {
        let path_match = match path_type {
            "Exact" => PathMatch::Exact,
            "Prefix" => PathMatch::Segments,
            _ => PathMatch::Prefix,
        };
        let pattern_at = path
            .find(['(', '[', '*', '$', '^', '|'])
            .filter(|_| path_match == PathMatch::Prefix);
        // A restricted pattern blocks all that it could match, or another route would get that.
        let plain = match pattern_at {
            None => Some(path),
            Some(at) => (!common.blocked.is_empty()).then(|| path[..at].trim_end_matches('.')),
        };
        let Some(path) = plain.and_then(|path| parse_path(path).ok()) else {
            definition.warnings.push(format!("the path {path:.100?} is a pattern or invalid, and is not published; use a plain prefix"));
            continue;
        };
        let strip_prefixes = Vec::from_iter(strips_prefix.then(|| path.clone()));
        let mut route = Route {
            host: host.to_owned(),
            path,
            path_match: path_match.into(),
            strip_prefixes,
            ..common.clone()
        };
        if let Err(problem) = set_backend(&mut route, backend, context) {
            definition.warnings.push(format!(
                "the route {} gets no requests: {problem}",
                route.name()
            ));
        }
        set_certificate(&mut route, ingress, context, &mut definition);
        definition.routes.push(route);
    }
    definition.warnings.dedup();
    definition
}

/// Returns whether each route's path is removed.
fn read_annotations(ingress: &Ingress, route: &mut Route, warnings: &mut Vec<String>) -> bool {
    let mut strips_prefix = false;
    for (key, value) in ingress
        .metadata
        .annotations
        .iter()
        .flatten()
        .filter(|(key, _)| *key != CLASS_ANNOTATION)
    {
        let (prefix, name) = key.split_once('/').unwrap_or(("", key));
        if !CONTROLLERS.iter().any(|word| prefix.contains(word)) && key != "kubernetes.io/tls-acme"
        {
            continue;
        }
        match (name, value.as_str()) {
            ("ssl-redirect" | "force-ssl-redirect", "true") => route.redirect_status = 308,
            ("ssl-redirect" | "force-ssl-redirect", "false") | ("backend-protocol", "HTTP") => {}
            ("backend-protocol", "GRPC") => route.is_h2c = true,
            ("affinity", "cookie") if route.sticky_cookie.is_empty() => {
                "INGRESSCOOKIE".clone_into(&mut route.sticky_cookie)
            }
            ("session-cookie-name", name) => name.clone_into(&mut route.sticky_cookie),
            ("strip-path", "true") => strips_prefix = true,
            _ if RESTRICTING_WORDS.iter().any(|word| name.contains(word)) => {
                route.blocked = format!(
                    "the annotation {key} may restrict access, which the ingress cannot do; check callers in the pods, and remove it"
                );
                warnings.push(format!("no route is published: {}", route.blocked));
            }
            _ => warnings.push(format!(
                "the annotation {key} is not supported, and has no effect"
            )),
        }
    }
    strips_prefix
}

/// Why a backend cannot be used. Its route then answers 503, as in other controllers.
#[derive(Debug, thiserror::Error)]
enum BackendError {
    #[error("only a Service can be a backend")]
    Resource,
    #[error("the Service {0} does not exist, or is an ExternalName")]
    NoService(String),
    #[error("the Service {0} has no such TCP port")]
    NoPort(String),
}

fn set_backend(
    route: &mut Route,
    backend: &IngressBackend,
    context: &IngressContext<'_>,
) -> Result<(), BackendError> {
    let name = backend.service.as_ref().map_or("none", |it| &it.name);
    route.service = service::dns_name(&(context.namespace.to_owned(), name.to_owned()));
    let wanted = backend
        .service
        .as_ref()
        .ok_or(BackendError::Resource)?
        .port
        .clone()
        .unwrap_or_default();
    let declared = (context.service)(name).filter(|it| it.alias_of.is_none());
    let declared = declared.ok_or_else(|| BackendError::NoService(name.to_owned()))?;
    let mut ports = declared
        .ports
        .iter()
        .enumerate()
        .filter(|(_, port)| !port.is_udp());
    let found = ports.find(|(_, port)| match wanted.number {
        Some(number) => number.unsigned_abs() == port.port,
        None => port.name() == text(&wanted.name),
    });
    let (index, port) = found.ok_or_else(|| BackendError::NoPort(name.to_owned()))?;
    route.is_h2c |= (context.is_h2c)(name, port.port);
    route.port = port.port;
    // Without a virtual IP, the table does not have the pods' ports.
    if declared.vip.is_none() {
        let targets = declared
            .endpoints
            .iter()
            .filter_map(|it| Some((it.task_id(), *it.target_ports.get(index)?)));
        route.port = targets.clone().next().map_or(0, |(_, port)| port);
        route.task_ports.extend(
            targets
                .filter(|(_, port)| *port != route.port)
                .map(|(task, port)| (task.to_owned(), port)),
        );
    }
    Ok(())
}

/// Until its Secret exists, a host has the cluster's automatic certificate.
fn set_certificate(
    route: &mut Route,
    ingress: &Ingress,
    context: &IngressContext<'_>,
    definition: &mut ServiceDefinition,
) {
    let mut entries = ingress.spec.iter().flat_map(|spec| list(&spec.tls));
    let entry = entries.find(|it| {
        list(&it.hosts).is_empty() || list(&it.hosts).iter().any(|host| covers(host, &route.host))
    });
    let Some(name) = entry
        .and_then(|it| it.secret_name.as_deref())
        .filter(|name| !name.is_empty())
    else {
        return;
    };
    let parts =
        (context.secret)(name).and_then(|data| data.get("tls.crt").zip(data.get("tls.key")));
    let Some((chain, key)) = parts else {
        return definition.warnings.push(format!("the Secret {name} is missing, or lacks tls.crt or tls.key; its hosts get an automatic certificate"));
    };
    route.set_certificate_source(CertificateSource::Inline);
    name.clone_into(&mut route.certificate);
    if definition.certificates.iter().all(|it| it.name != name) {
        let pem = [&chain[..], &key[..]].join(&b'\n').into();
        definition.certificates.push(InlineCertificate {
            name: name.to_owned(),
            pem,
        });
    }
}

#[cfg(test)]
mod tests {
    use allotment_framework_sdk::proto::allot::{DeclaredEndpoint, DeclaredPort};
    use serde_json::{Value, json};

    use super::*;

    fn convert(annotations: Value, spec: Value, vip: Option<u32>) -> ServiceDefinition {
        let ingress = serde_json::from_value(
            json!({ "metadata": { "annotations": annotations }, "spec": spec }),
        )
        .unwrap();
        let endpoint = |task: &str, port| DeclaredEndpoint {
            task_id: Some(task.into()),
            target_ports: vec![port],
            ..Default::default()
        };
        let web = DeclaredService {
            vip,
            ports: vec![DeclaredPort {
                name: Some("http".into()),
                port: 80,
                ..Default::default()
            }],
            endpoints: vec![endpoint("old", 8000), endpoint("new", 9000)],
            ..Default::default()
        };
        let tls = Data::from([
            ("tls.crt".into(), "chain".into()),
            ("tls.key".into(), "key".into()),
        ]);
        let context = IngressContext {
            namespace: "shop",
            service: &|name| (name == "web").then_some(&web),
            is_h2c: &|_, _| false,
            secret: &|name| (name == "tls").then_some(&tls),
        };
        definition(&ingress, &context)
    }

    fn backend(name: &str) -> Value {
        json!({ "service": { "name": name, "port": { "name": "http" } } })
    }

    #[test]
    fn rules_the_default_backend_and_tls_become_routes() {
        let paths = json!([
            { "path": "/api", "pathType": "Prefix", "backend": backend("gone") },
            { "path": "/v(1|2)", "pathType": "ImplementationSpecific", "backend": backend("web") },
        ]);
        let spec = json!({
            "ingressClassName": "nginx",
            "defaultBackend": backend("web"),
            "tls": [{ "hosts": ["*.example"], "secretName": "tls" }],
            "rules": [{ "host": "a.example", "http": { "paths": paths } }],
        });
        let found = convert(json!({ "meta.helm.sh/release-name": "a" }), spec, Some(1));
        let routes = Vec::from_iter(
            found
                .routes
                .iter()
                .map(|it| (it.name(), it.port, it.group.as_str())),
        );
        assert_eq!(
            routes,
            [
                ("a.example/api".into(), 0, "external"),
                ("a.example".into(), 80, "external")
            ]
        );
        assert_eq!(found.routes[1].service, "web.shop.svc.cluster.local");
        assert_eq!(found.certificates[0].pem, "chain\nkey");
        assert_eq!(found.warnings.len(), 2, "{:?}", found.warnings);
        assert!(found.routes.iter().all(|it| it.validate(&found).is_ok()));
    }

    #[test]
    fn a_headless_service_gives_each_pods_port_and_authentication_blocks() {
        let spec = json!({ "ingressClassName": "internal", "defaultBackend": backend("web") });
        let found = convert(
            json!({ "nginx.ingress.kubernetes.io/auth-type": "basic" }),
            spec,
            None,
        );
        let [route] = &found.routes[..] else {
            panic!("{found:?}")
        };
        assert_eq!(
            (route.host.as_str(), route.group.as_str(), route.port),
            ("*", "internal", 8000)
        );
        assert_eq!(route.task_ports, [("new".to_owned(), 9000)].into());
        assert!(route.blocked.contains("auth-type"));
    }
}
