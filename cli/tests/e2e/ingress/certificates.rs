//! Certificates from a secret and from pebble, which are replaced while clients send requests.

use allotment_benches::hosts::until;
use anyhow::ensure;
use serde_json::json;

use super::{ALPHA, BETA, IngressSite};

/// A command that writes `NAME.crt` and `NAME.key` for a host.
pub(super) fn self_signed(name: &str, host: &str) -> String {
    format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN={name} \
         -addext subjectAltName=DNS:{host} -addext basicConstraints=CA:FALSE -out {name}.crt -keyout {name}.key"
    )
}

/// The issuer and serial number of a host's certificate, once both nodes serve the same.
pub(super) fn served(site: &IngressSite, host: &str) -> anyhow::Result<String> {
    until(|| {
        let [one, two] = ["one", "two"].map(|node| {
            site.ok(&format!(
                "openssl s_client -connect {node}:443 -servername {host} < /dev/null | openssl x509 -noout -issuer -serial"
            ))
        });
        let (one, two) = (one?, two?);
        ensure!(one == two, "the nodes have {one} and {two}");
        Ok(one)
    })
}

pub(super) fn from_a_secret(site: &mut IngressSite) -> anyhow::Result<()> {
    let store = |name: &str| {
        let create = self_signed(name, "secret.example");
        site.ok(&format!(
            "{create}; cat {name}.key {name}.crt | {ALPHA} secret set /alpha/tls"
        ))
    };
    let request = |name: &str| {
        format!("curl -sS -L --cacert {name}.crt -w %{{scheme}} http://secret.example | tr A-Z a-z")
    };
    store("first")?;
    let run = "--host secret.example --certificate /alpha/tls --https-only nginx:1.27";
    site.fails(
        &format!("{BETA} app run --name beta/thief {run}"),
        "/alpha/tls",
    )?;
    site.ok(&format!("{ALPHA} app run --name alpha/secret {run}"))?;
    site.awaits(&request("first"), "\nhttps")?;
    store("second")?;
    site.awaits(&request("second"), "\nhttps")?;
    site.ok(&format!("echo nonsense | {ALPHA} secret set /alpha/tls"))?;
    site.awaits(
        &format!("{ALPHA} why https://secret.example"),
        "no certificate",
    )?;
    site.says(&request("second"), "\nhttps")?;
    site.ok(&format!("{ALPHA} app rm alpha/secret")).map(drop)
}

fn start_pebble(site: &IngressSite, valid_seconds: u32) -> anyhow::Result<()> {
    let config = json!({"pebble": {
        "listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80, "tlsPort": 443,
        "certificate": "pebble.crt", "privateKey": "pebble.key", "certificateValidityPeriod": valid_seconds,
    }});
    site.write("pebble.json", config)?;
    site.ok("systemctl stop pebble")?;
    let outside = &site.cluster.outside;
    outside.start_unit(
        "pebble",
        "env PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config pebble.json",
    )?;
    outside
        .until("curl -fsS --cacert pebble.crt https://outside:15000/roots/0 > pebble-root.crt")
        .map(drop)
}

pub(super) fn from_acme(site: &mut IngressSite) -> anyhow::Result<()> {
    site.ok(&self_signed("pebble", "outside"))?;
    start_pebble(site, 36)?;
    site.ok("allot ingress enable --acme-email ops@example.org \
             --acme-directory https://outside:14000/dir --acme-ca pebble.crt")?;
    let request = "curl -fsS -o /dev/null --cacert pebble-root.crt https://shop.example";
    site.awaits(request, "")?;
    let first = served(site, "shop.example")?;
    // Each request verifies the certificate, so one that expired would fail it.
    until(
        || match site.ok(&format!("for n in 1 2 3 4 5; do {request}; done")) {
            Ok(_) => {
                ensure!(served(site, "shop.example")? != first, "it is not renewed");
                Ok(Ok(()))
            }
            Err(failure) => Ok(Err(failure)),
        },
    )??;

    // Nothing resolves this name.
    site.ok(&format!(
        "{ALPHA} app run --name alpha/lost --replicas 0 --host lost.example nginx:1.27"
    ))?;
    site.awaits(&format!("{ALPHA} why https://lost.example"), "ACME failed")?;
    site.ok(&format!("{ALPHA} app rm alpha/lost"))?;

    // The new server knows neither the account nor the orders.
    start_pebble(site, 86_400)?;
    site.ok(&format!(
        "{ALPHA} app run --name alpha/acme --replicas 0 --host acme.example nginx:1.27"
    ))?;
    site.awaits(
        "curl -sS --cacert pebble-root.crt https://acme.example",
        "503",
    )
}
