//! A new user's first host, and what the commands say about it.

use anyhow::ensure;
use serde_json::Value;

use super::{ALPHA, BETA, IngressSite, get};

pub(super) fn bad_input(site: &mut IngressSite) -> anyhow::Result<()> {
    for (flags, cause) in [
        ("--agent four", "\"four\" not found"),
        ("--trusted-proxy 10.0.0.0/33", "is not a network"),
        ("--https-port 80", "both 80"),
        ("--certificate /absent", "/absent"),
        (
            "--acme-email ops@example.org --acme-directory outside",
            "https URL",
        ),
    ] {
        site.fails(&format!("allot ingress enable {flags}"), cause)?;
    }
    site.fails(&format!("{ALPHA} ingress disable"), "operate")?;
    let run = format!("{ALPHA} app run --name alpha/bad --host http://shop.example nginx:1.27");
    site.fails(&run, "http://shop.example")
}

pub(super) fn first_app(site: &mut IngressSite) -> anyhow::Result<()> {
    let run = "app run --name alpha/web --replicas 3 --host shop.example --host web nginx:1.27";
    site.says(&format!("{ALPHA} {run}"), "url: https://shop.example/")?;
    site.awaits("curl -sS -H Host:shop.example one", "nginx:1.27")?;
    for (flag, version) in [("--http1.1", "HTTP/1.1 200"), ("--http2", "HTTP/2 200")] {
        site.awaits(
            &format!("curl -sS -i {flag} --cacert ca.pem https://shop.example"),
            version,
        )?;
    }
    site.awaits(
        "curl -sS 'http://shop.example/?[1-9]' | grep ^nginx | sort -u | wc -l",
        "3",
    )?;
    site.fails("curl -sS -H Host:shop.example three", "connect")?;
    let account = site
        .cluster
        .host("two")
        .ok("ps -o user= -p $(pgrep -f 'launcher [-]-ingress')")?;
    ensure!(account.trim() == "nobody", "the proxy runs as {account}");

    site.says(&format!("{ALPHA} network"), "shop.example")?;
    site.awaits(&format!("{ALPHA} ingress logs shop.example"), "10.78.0.254")?;
    let view: Value = serde_json::from_str(&site.ok(&format!("{ALPHA} ingress -o json"))?)?;
    ensure!(view["routes"][0]["host"] == "shop.example", "{view}");
    let metrics = "curl -sS --cacert ca.pem --cert admin.pem https://one:5050/metrics";
    site.awaits(
        &format!("{metrics} | grep ingress_requests_total"),
        "route=\"shop.example\"",
    )
}

pub(super) fn example_of_the_manual(site: &mut IngressSite) -> anyhow::Result<()> {
    let page = include_str!("../../../../docs/ingress.md");
    let example = page
        .split("```json")
        .nth(1)
        .and_then(|it| it.split("```").next());
    let mut app: Value = serde_json::from_str(example.unwrap_or_default())?;
    app["labels"]["ALLOT_INGRESS_HOSTS"] = "manual.example".into();
    app["constraints"] = serde_json::json!([["hostname", "IS", "three"]]);
    // A task does not have the test's PATH.
    app["env"]["PATH"] = format!("{}:/bin", site.cluster.path("bin").display()).into();
    site.write("manual.json", app)?;
    site.ok("allot app add manual.json --wait")?;
    site.awaits(
        &get("manual.example", "/?filter={\"a\":1}").replace("curl", "curl -g"),
        "hello",
    )?;
    site.ok("allot app rm /web").map(drop)
}

pub(super) fn another_team(site: &mut IngressSite) -> anyhow::Result<()> {
    let run = "app run --name beta/web --replicas 0 --host shop.example/login nginx:1.28";
    site.fails(&format!("{BETA} {run}"), "belongs to team alpha")?;
    site.says(&get("shop.example", "/login"), "nginx:1.27")?;
    for view in ["ingress", "ingress logs", "network"] {
        let seen = site.ok(&format!("{BETA} {view} -o json"))?;
        ensure!(
            !seen.contains("/alpha/web") && !seen.contains("10.78.0.254\""),
            "{seen}"
        );
    }
    Ok(())
}

pub(super) fn explanations(site: &mut IngressSite) -> anyhow::Result<()> {
    // No agent has room for it.
    site.ok(&format!("{BETA} app rm beta/web --wait"))?;
    let app = r#"{"id": "/beta/big", "cmd": "true", "cpus": 64, "labels": {"ALLOT_INGRESS_HOSTS": "big.example/a"}}"#;
    site.write("big.json", app)?;
    site.ok(&format!("{BETA} app add big.json"))?;
    for (host, path, status, cause) in [
        ("big.example", "/a", 503, "allot why /beta/big"),
        ("big.example", "/b", 404, "its routes include big.example/a"),
        ("absent.example", "/", 404, "no route has the host"),
    ] {
        site.awaits(&get(host, path), &format!("HTTP/1.1 {status} "))?;
        let why = format!("{BETA} why http://{host}{path}");
        site.awaits(&why, &format!("{status}: "))?;
        site.says(&why, cause)?;
    }
    site.ok(&format!("{BETA} app rm beta/big --wait")).map(drop)
}
