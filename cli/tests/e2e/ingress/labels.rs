//! Definitions that were written for Traefik and marathon-lb.

use allotment_benches::hosts::start_traefik;
use anyhow::ensure;
use serde_json::{Value, json};

use super::{IngressSite, ensure_none_failed, get};

/// An nginx that answers with its app's name, the target and the forwarding headers.
pub(super) fn mirror(name: &str, labels: &Value) -> Value {
    let config = format!(
        "user root; pid /tmp/pid; events {{}} http {{ access_log off; server {{ listen 80; return 200 \
         \"{name} $request_uri $http_host $http_x_forwarded_for $http_x_real_ip $http_x_forwarded_proto $http_x_forwarded_prefix\\n\"; }} }}"
    );
    json!({
        "id": format!("/{name}"), "cpus": 0.1, "mem": 64, "labels": labels, "env": {"CONFIG": config},
        "cmd": "echo \"$CONFIG\" > /tmp/conf; exec nginx -c /tmp/conf -g 'daemon off;'",
        "networks": [{"mode": "container/bridge"}],
        "container": {"type": "DOCKER", "docker": {"image": "nginx:1.27"}, "portMappings": [{"containerPort": 80, "hostPort": 0}]},
    })
}

/// Returns what the command prints.
pub(super) fn deploy(site: &IngressSite, app: &Value) -> anyhow::Result<String> {
    site.write("app.json", app)?;
    site.ok("allot app add app.json --wait 2>&1")
}

pub(super) fn traefik(site: &mut IngressSite) -> anyhow::Result<()> {
    let router = |option: &str| format!("traefik.http.routers.{option}");
    deploy(
        site,
        &mirror(
            "site",
            &json!({
                "traefik.enable": "true",
                router("site.rule"): "Host(`a.example`) || Host(`b.example`, `outside`)",
                router("site.entrypoints"): "web",
            }),
        ),
    )?;
    deploy(
        site,
        &mirror(
            "api",
            &json!({
                router("api.rule"): "Host(`a.example`) && (PathPrefix(`/api`) || Path(`/status`))",
                router("api.middlewares"): "strip",
                router("tls.rule"): "Host(`tls.example`)",
                router("tls.tls"): "true",
                "traefik.http.middlewares.strip.stripprefix.prefixes": "/api",
            }),
        ),
    )?;
    deploy(
        site,
        &mirror(
            "off",
            &json!({"traefik.enable": "false", router("off.rule"): "Host(`off.example`)"}),
        ),
    )?;
    let traefik = start_traefik(&site.cluster)?;
    let mut answers = Vec::new();
    for host in [
        "a.example",
        "A.Example:80",
        "b.example",
        "tls.example",
        "off.example",
        "c.example",
    ] {
        for path in [
            "/",
            "/api",
            "/api/",
            "/api/v1?q=%2F",
            "/apiary",
            "/API",
            "/status",
            "/status/",
            "/a%20b",
        ] {
            let [ours, theirs] = ["two".to_owned(), traefik.to_string()].map(|server| {
                let forged = "-H X-Forwarded-For:192.0.2.1 -H X-Real-Ip:192.0.2.1";
                site.ok(&format!(
                    "curl -sf -w %{{http_code}} {forged} -H Host:{host} '{server}{path}' || true"
                ))
            });
            let (ours, theirs) = (ours?, theirs?);
            ensure!(
                ours == theirs,
                "{host}{path} is {ours:?}, but {theirs:?} with Traefik"
            );
            answers.push(ours);
        }
    }
    ensure!(
        answers.iter().filter(|it| it.ends_with("200")).count() == 27,
        "{answers:?}"
    );
    site.says(
        "curl -sS -k -H Host:tls.example https://two",
        "api / tls.example",
    )?;
    site.ok("systemctl stop traefik").map(drop)
}

pub(super) fn marathon_lb(site: &mut IngressSite) -> anyhow::Result<()> {
    let mut app = mirror(
        "lb",
        &json!({
            "HAPROXY_GROUP": "external", "HAPROXY_0_VHOST": "lb.example,www.lb.example", "HAPROXY_0_PATH": "/a /b",
            "HAPROXY_0_STICKY": "true", "HAPROXY_0_BACKEND_HEAD": "backend {backend}\n  balance leastconn",
        }),
    );
    app["container"]["portMappings"][0]["servicePort"] = 10_101.into();
    let printed = deploy(site, &app)?;
    ensure!(printed.contains("HAPROXY_0_BACKEND_HEAD"), "{printed}");
    site.awaits(
        &get("www.lb.example", "/b/c"),
        "lb /b/c www.lb.example 10.78.0.254",
    )?;
    site.says(
        &get("lb.example", "/a"),
        "Set-Cookie: mesosphere_server_id=",
    )?;
    site.says(&get("lb.example", "/c"), " 404 ")?;
    site.awaits("curl -sS one:10101/any", "lb /any")?;

    // Its requests must not reach the app with the shorter path either.
    let locked = json!({"HAPROXY_GROUP": "external", "HAPROXY_0_VHOST": "lb.example", "HAPROXY_0_PATH": "/a/admin", "HAPROXY_0_AUTH": "user:hash"});
    let printed = deploy(site, &mirror("locked", &locked))?;
    ensure!(printed.contains("HAPROXY_0_AUTH"), "{printed}");
    site.awaits(&get("lb.example", "/a/admin"), " 404 ")?;
    site.says("allot why http://lb.example/a/admin", "HAPROXY_0_AUTH")
}

/// `front` reaches `back` by its name, and `back` listens only after three seconds.
const PROJECT: &str = r#"
name: project
services:
  front:
    image: nginx:1.27
    command: [sh, -c, "echo 'user root; pid /tmp/pid; events {} http { access_log off; server { listen 8080; location / { proxy_pass http://back; } } }' > /tmp/conf; exec nginx -c /tmp/conf -g 'daemon off;'"]
    deploy:
      labels:
        - traefik.http.routers.front.rule=Host(`web`)
        - traefik.http.services.front.loadbalancer.server.port=8080
  back:
    image: nginx:1.27
    command: [sh, -c, "sleep 3; exec nginx -g 'daemon off;'"]
    expose: ["80"]
"#;

pub(super) fn compose(site: &mut IngressSite) -> anyhow::Result<()> {
    site.write("compose.yml", PROJECT)?;
    site.ok("allot app import compose.yml --wait")?;
    let requests = site.start_requests()?;
    site.ok("allot app update project/back --image nginx:1.28 --wait")?;
    ensure_none_failed(&requests.after(10)?)?;
    let afterwards = requests.after(10)?;
    ensure_none_failed(&afterwards)?;
    ensure!(
        afterwards
            .servers
            .iter()
            .all(|it| it.starts_with("nginx:1.28 ")),
        "{afterwards:?}"
    );
    Ok(())
}
