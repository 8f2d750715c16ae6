//! Canaries, pods and functions behind the ingress.

use allotment_benches::hosts::ReplicatedFramework;
use anyhow::ensure;
use serde_json::{Value, json};

use super::{IngressSite, get};

/// Prints how many of 100 requests get the new image.
const COUNT_NEW: &str = "echo =$(curl -sS -H Host:canary 'two/?[1-100]' | grep -c ^nginx:1.28)=";

pub(super) fn canaries(site: &mut IngressSite) -> anyhow::Result<()> {
    site.ok(
        "allot app run --name canary --instances 2 --shutdown-delay 1s --host canary nginx:1.27",
    )?;
    let update = "allot app update canary --image nginx:1.28 --canary-traffic 10 --wait";
    site.says(update, "allot app promote /canary")?;
    site.awaits(COUNT_NEW, "=10=")?;
    site.says("allot ingress", "canary 10%")?;
    site.ok("allot app rollback canary --wait")?;
    site.says(COUNT_NEW, "=0=")?;
    site.ok(update)?;
    site.ok("allot app promote canary --wait")?;
    site.says(COUNT_NEW, "=100=")?;

    // This version is healthy, and answers every request with an error.
    let mut failing = super::labels::mirror("canary", &json!({}));
    let config = failing["env"]["CONFIG"]
        .take()
        .as_str()
        .unwrap_or_default()
        .replace("return 200", "return 500");
    let labels = json!({"ALLOT_INGRESS_HOSTS": "canary", "ALLOT_CANARY_TRAFFIC": "50%", "ALLOT_CANARY_DURATION": "1h", "ALLOT_SHUTDOWN_DELAY": "1s"});
    site.write(
        "failing.json",
        json!({"cmd": failing["cmd"], "env": {"CONFIG": config}, "labels": labels}),
    )?;
    site.ok("curl -fsS --cacert ca.pem --cert admin.pem -X PUT --json @failing.json https://marathon:8080/v2/apps/canary")?;
    site.awaits(
        &format!("{COUNT_NEW}; allot why /canary"),
        "requests to its canaries failed",
    )?;
    site.awaits(COUNT_NEW, "=100=")
}

pub(super) fn pod(site: &mut IngressSite) -> anyhow::Result<()> {
    let container = |name: &str| json!({"name": name, "resources": {"cpus": 0.1, "mem": 64}, "image": {"kind": "DOCKER", "id": "nginx:1.27"}});
    let (mut helper, mut server) = (container("helper"), container("server"));
    helper["exec"] = json!({"command": {"shell": "sleep 1000"}});
    server["endpoints"] = json!([{"name": "http", "containerPort": 80, "protocol": ["tcp"]}]);
    site.write(
        "pod.json",
        json!({
            "id": "/pod", "labels": {"ALLOT_INGRESS_HOSTS": "pod.example"},
            "networks": [{"mode": "container/bridge"}], "containers": [helper, server],
        }),
    )?;
    site.ok(
        "curl -fsS --cacert ca.pem --cert admin.pem --json @pod.json https://marathon:8080/v2/pods",
    )?;
    site.awaits(&get("pod.example", "/"), "nginx:1.27")
}

pub(super) fn function(site: &mut IngressSite) -> anyhow::Result<()> {
    site.cluster
        .start_framework("three", ReplicatedFramework::Functions, "")?;
    site.write("echo.py", "def handler(event, context): return event")?;
    site.awaits(
        "allot function add echo.py --http --public --host api.example",
        "",
    )?;
    let request = "curl -fsS -k -H Host:api.example -H X-Forwarded-For:192.0.2.1 -D head 'https://two/items/7?a=b'";
    let event: Value = serde_json::from_str(&site.cluster.outside.until(request)?)?;
    let context = &event["requestContext"];
    let seen = json!([
        event["rawPath"],
        event["rawQueryString"],
        context["domainName"],
        context["http"]["sourceIp"]
    ]);
    ensure!(
        seen == json!(["/items/7", "a=b", "api.example", "10.78.0.254"]),
        "{event}"
    );
    site.ok("! grep -i content-security-policy head")?;

    site.ok("allot ingress enable --functions-domain fn.example")?;
    site.awaits(&get("echo.fn.example", "/"), " 200 ")?;
    site.ok("cp echo.py private.py; allot function add private.py --http")?;
    site.awaits(
        "curl -sS -i -k -H Host:private.fn.example https://two",
        " 401 ",
    )
}
