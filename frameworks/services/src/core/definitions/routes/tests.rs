use serde_json::{Value, json};

use crate::core::app::AppDefinition;
use crate::core::testing::app as parsed;

fn app(labels: Value) -> AppDefinition {
    parsed(
        &json!({
            "id": "/shop/web",
            "labels": labels,
            "networks": [{ "mode": "container/bridge" }],
            "container": { "type": "DOCKER", "docker": { "image": "web" }, "portMappings": [
                { "containerPort": 8000, "servicePort": 10_001 },
                { "containerPort": 9000, "servicePort": 10_002, "name": "admin" },
            ] },
        })
        .to_string(),
    )
}

/// Each route as `GROUP NAME SCHEMES -> PORT`, and then the labels with warnings.
fn summary(labels: Value) -> Vec<String> {
    let app = app(labels);
    let all = app.routes();
    let routes = all.routes.iter().map(|it| {
        let (view, port) = (it.route.view(), it.target.common_port(&app).unwrap());
        let to = if view.is_blocked {
            "blocked".to_owned()
        } else {
            port.to_string()
        };
        format!(
            "{} {} {} -> {to}",
            view.group,
            view.name(),
            view.schemes.join("+")
        )
    });
    routes
        .chain(
            all.warnings
                .iter()
                .map(|(label, _)| format!("warning {label}")),
        )
        .collect()
}

#[test]
fn marathon_lb_publishes_every_port_of_an_app_in_a_group() {
    assert_eq!(
        summary(json!({
            "HAPROXY_GROUP": "external",
            "HAPROXY_0_VHOST": "a.example, B.example",
            "HAPROXY_0_PATH": "/x /y",
            "HAPROXY_0_REDIRECT_TO_HTTPS": "True",
            "HAPROXY_0_BACKEND_HEAD": "backend {backend}\n  balance leastconn\n",
            "HAPROXY_1_GROUP": "internal",
            "HAPROXY_1_PORT": "9999",
            "HAPROXY_2_VHOST": "c.example",
        })),
        [
            "external :10001 http -> 8000",
            "external a.example/x redirect+https -> 8000",
            "external a.example/y redirect+https -> 8000",
            "external b.example/x redirect+https -> 8000",
            "external b.example/y redirect+https -> 8000",
            "internal :9999 tcp -> 9000",
            "warning HAPROXY_2_VHOST",
            "warning HAPROXY_0_BACKEND_HEAD",
        ]
    );
    assert_eq!(
        summary(json!({ "HAPROXY_0_VHOST": "a.example" })),
        ["warning HAPROXY_0_VHOST"]
    );
    let disabled = json!({ "HAPROXY_GROUP": "external", "HAPROXY_0_ENABLED": "false", "HAPROXY_1_MODE": "http" });
    assert_eq!(summary(disabled), ["external :10002 http -> 9000"]);
}

#[test]
fn a_label_that_restricts_access_blocks_its_port() {
    for (name, value) in [
        ("AUTH", "realm:user:hash"),
        ("BACKEND_NETWORK_ALLOWED_ACL", "10.0.0.0/8"),
        (
            "BACKEND_HTTP_OPTIONS",
            "  http-request deny unless { src 10.0.0.1 }",
        ),
    ] {
        let label = format!("HAPROXY_0_{name}");
        let labels =
            json!({ "HAPROXY_0_GROUP": "external", "HAPROXY_0_VHOST": "a.example", &label: value });
        let warning = format!("warning {label}");
        assert_eq!(
            summary(labels),
            [
                "external :10001 http -> blocked",
                "external a.example http+https -> blocked",
                &warning
            ]
        );
    }
}

#[test]
fn traefik_routers_follow_their_rules_entry_points_and_services() {
    assert_eq!(
        summary(json!({
            "traefik.enable": "true",
            "traefik.http.routers.api.rule": "(Host(`a.example`) || Host(\"b.example\")) && PathPrefix(`/api`)",
            "traefik.http.routers.api.entryPoints": "websecure",
            "traefik.http.routers.api.service": "admin",
            "traefik.http.routers.api.middlewares": "strip@docker",
            "traefik.http.routers.api.priority": "5",
            "traefik.http.middlewares.strip.stripPrefix.prefixes": "/api",
            "traefik.http.routers.inner.rule": "Path(`/metrics`, `/ping`)",
            "traefik.http.routers.inner.entrypoints": "internal",
            "traefik.http.routers.inner.service": "web",
            "traefik.http.services.admin.loadbalancer.server.port": "name:admin",
            "traefik.http.services.web.loadbalancer.server.port": "81",
        })),
        [
            "external a.example/api https -> 9000",
            "external b.example/api https -> 9000",
            "internal */metrics http -> 81",
            "internal */ping http -> 81",
            "warning traefik.http.routers.api.priority",
        ]
    );
    assert_eq!(
        summary(json!({ "traefik.enable": "true" })),
        ["external shop-web http+https -> 8000"]
    );
    let off =
        json!({ "traefik.enable": "false", "traefik.http.routers.a.rule": "Host(`a.example`)" });
    assert_eq!(summary(off), [""; 0]);
    let first_version =
        json!({ "traefik.enable": "true", "traefik.frontend.auth.basic": "user:hash" });
    assert_eq!(
        summary(first_version),
        ["warning traefik.frontend.auth.basic"]
    );
}

#[test]
fn no_router_takes_the_requests_of_one_that_asks_for_authentication() {
    let labels = |rule: &str, middleware: &str| {
        json!({
            "traefik.http.routers.all.rule": "Host(`a.example`)",
            "traefik.http.routers.admin.rule": rule,
            "traefik.http.routers.admin.middlewares": middleware,
            "traefik.http.middlewares.both.chain.middlewares": "both,login",
            "traefik.http.middlewares.login.basicauth.users": "user:hash",
        })
    };
    let routes = |labels| {
        Vec::from_iter(
            summary(labels)
                .into_iter()
                .filter(|line| line.contains("->")),
        )
    };
    for middleware in ["login", "sso@file", "both"] {
        assert_eq!(
            routes(labels(
                "Host(`a.example`) && PathPrefix(`/admin`)",
                middleware
            )),
            [
                "external a.example/admin http+https -> blocked",
                "external a.example http+https -> 8000"
            ]
        );
    }
    assert_eq!(routes(labels("PathRegexp(`^/admin`)", "login")), [""; 0]);
}

#[test]
fn rules_that_cannot_be_followed_are_not_guessed() {
    let deep = format!("{}Host(`a`){}", "(".repeat(100_000), ")".repeat(100_000));
    for rule in [
        "",
        "Host(a)",
        "Host(`a`) &&",
        "Host(`a`) && Host(`b`)",
        "!Host(`a`)",
        "Method(`GET`)",
        "Path(`/{id}`)",
        &deep,
    ] {
        assert!(super::rule::parse(rule).is_err(), "{rule:.50}");
    }
}

#[test]
fn own_labels_choose_a_port_by_name_and_are_checked() {
    let labels =
        json!({ "ALLOT_INGRESS_HOSTS": "a.example,*.a.example/v1", "ALLOT_INGRESS_PORT": "admin" });
    assert_eq!(
        summary(labels),
        [
            "external a.example http+https -> 9000",
            "external *.a.example/v1 http+https -> 9000"
        ]
    );
    for (label, value) in [
        ("HOSTS", "http://a.example"),
        ("PORT", "other"),
        ("CERTIFICATE", "tls"),
        ("REDIRECT", "yes"),
        ("HOST", "a"),
    ] {
        let (mut app, label) = (
            app(json!({ "ALLOT_INGRESS_HOSTS": "a.example" })),
            format!("ALLOT_INGRESS_{label}"),
        );
        app.labels.insert(label.clone(), value.to_owned());
        assert_eq!(app.routes().errors[0].0, label);
    }
}
