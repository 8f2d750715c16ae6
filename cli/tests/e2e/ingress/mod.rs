//! The ingress on a secured cluster with three hosts, with real clients and a real ACME server.

mod acme_service;
mod certificates;
mod failures;
mod labels;
mod rootless;
mod routes;
mod workloads;

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;

use allotment_benches::clock;
use allotment_benches::hosts::{Requests, Tally, ThreeHostCluster};
use anyhow::ensure;

use crate::common::require_root;

const IMAGES: [&str; 2] = ["nginx:1.27", "nginx:1.28"];
/// Runs `allot` as a member of the team `alpha` or `beta`.
const ALPHA: &str = "env ALLOT_CREDENTIALS=alpha.pem allot";
const BETA: &str = "env ALLOT_CREDENTIALS=beta.pem allot";

/// The nodes are `one` and `two`. The names `*.example` lead to `two`.
struct IngressSite {
    cluster: ThreeHostCluster,
}

type IngressStep = fn(&mut IngressSite) -> anyhow::Result<()>;

#[test]
#[ignore = "needs root, docker-registry, skopeo, nginx, openssl and pebble"]
fn a_team_serves_a_host_through_renewals_updates_and_failures() {
    run(&[
        ("bad input", routes::bad_input),
        ("a first app", routes::first_app),
        ("the example of the manual", routes::example_of_the_manual),
        ("another team", routes::another_team),
        ("explanations", routes::explanations),
        ("a certificate from a secret", certificates::from_a_secret),
        ("ACME", certificates::from_acme),
        (
            "an update, a drain and restarts",
            failures::update_drain_and_restarts,
        ),
        ("a backend's host dies", failures::host_dies),
        ("a reboot", failures::reboot),
    ]);
}

#[test]
#[ignore = "needs root, docker-registry, skopeo, nginx, python3 and Traefik 2"]
fn existing_labels_canaries_pods_and_functions_are_routed() {
    run(&[
        ("Traefik's labels, beside Traefik", labels::traefik),
        ("marathon-lb's labels", labels::marathon_lb),
        ("a slow Compose backend", labels::compose),
        ("canaries", workloads::canaries),
        ("a pod", workloads::pod),
        ("a function", workloads::function),
    ]);
}

/// Each step builds on the earlier ones.
fn run(steps: &[(&str, IngressStep)]) {
    require_root();
    let mut site = IngressSite::start().unwrap();
    for (name, step) in steps {
        let start = clock();
        if let Err(error) = step(&mut site) {
            let state =
                "allot ingress; tail -v */agent/ingress/stderr; allot ingress logs --tail 9";
            let state = site.cluster.outside.run(state).map(|it| it.stdout);
            panic!(
                "the step `{name}` failed: {error:#}\n{}",
                state.unwrap_or_default()
            );
        }
        let _closed = writeln!(
            std::io::stderr(),
            "{:5.1} s  {name}",
            start.elapsed().as_secs_f64()
        );
    }
}

impl IngressSite {
    fn start() -> anyhow::Result<Self> {
        let allot = Path::new(env!("CARGO_BIN_EXE_allot"));
        let site = Self {
            cluster: ThreeHostCluster::start(allot, &IMAGES, 1)?,
        };
        site.ok(
            "echo 10.78.0.2 shop.example secret.example acme.example >> hosts
            sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' admin.pem > ca.pem
            allot login $(allot team add alpha daemon | cut -d ' ' -f 2) --credentials alpha.pem
            allot login $(allot team add beta nobody | cut -d ' ' -f 2) --credentials beta.pem
            allot ingress enable --node one --node two",
        )?;
        Ok(site)
    }

    fn ok(&self, script: &str) -> anyhow::Result<String> {
        Ok(self.cluster.outside.ok(script)?.trim().to_owned())
    }

    fn says(&self, script: &str, expected: &str) -> anyhow::Result<()> {
        self.cluster.outside.says(script, expected)
    }

    fn fails(&self, script: &str, cause: &str) -> anyhow::Result<()> {
        self.cluster.outside.fails(script, cause)
    }

    fn awaits(&self, script: &str, expected: &str) -> anyhow::Result<()> {
        self.cluster.outside.awaits(script, expected)
    }

    fn write(&self, name: &str, content: impl ToString) -> anyhow::Result<()> {
        Ok(std::fs::write(
            self.cluster.path(name),
            content.to_string(),
        )?)
    }

    /// Starts clients that ask both nodes for the host `web`.
    fn start_requests(&self) -> anyhow::Result<Requests> {
        let nodes =
            ["one", "two"].map(|name| SocketAddr::from((self.cluster.host(name).address, 80)));
        for node in nodes {
            self.awaits(&format!("curl -sS -H Host:web {node}"), "Welcome")?;
        }
        Requests::start(&self.cluster.outside, &nodes)
    }
}

/// A command that prints a response from `two`, with its head.
fn get(host: &str, path: &str) -> String {
    format!("curl -sS -i -m 10 -H Host:{host} 'two{path}'")
}

fn ensure_none_failed(tally: &Tally) -> anyhow::Result<()> {
    ensure!(
        tally.failures.is_empty() && tally.n_succeeded > 0,
        "{tally:#?}"
    );
    Ok(())
}
