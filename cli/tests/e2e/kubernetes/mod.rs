//! Real kubectl and helm on a secured cluster with three hosts, three masters and two teams.
//!
//! One test runs all steps, because they share a control plane. `files` has the manifests and the chart.
//! `three_nodes` has a control plane of its own.

mod chart;
mod guards;
mod ingress;
mod recovery;
mod site;
mod three_nodes;
mod workloads;

use std::io::Write as _;

use allotment_benches::clock;

use self::site::KubernetesTestCluster;

type KubernetesTestStep = fn(&KubernetesTestCluster) -> anyhow::Result<()>;

/// Each step builds on the objects of the earlier ones.
const STEPS: [(&str, KubernetesTestStep); 21] = [
    ("up and config", KubernetesTestCluster::start_kubernetes),
    ("two tiers beside batch jobs", workloads::two_tiers),
    ("volumes and the token", workloads::volumes_and_token),
    ("an Ingress", ingress::with_tls),
    ("logs and exec", workloads::logs_and_exec),
    ("a Job", workloads::job),
    ("rollout and scale", workloads::rollout_and_scale),
    ("drain", workloads::drain),
    ("quota", guards::quota),
    ("another team", guards::another_team),
    ("the framework's routes", guards::routes),
    ("unsupported fields", guards::unsupported),
    ("helm install", chart::install),
    ("helm upgrade and rollback", chart::upgrade_and_roll_back),
    ("kill the framework", recovery::kill_the_framework),
    ("kill the API server", recovery::kill_the_api_server),
    ("kill the leading master", recovery::kill_the_leading_master),
    ("backup and restore", recovery::backup_and_restore),
    ("down, and up on another node", recovery::down_and_up),
    ("move a claim", chart::move_the_claim),
    ("helm uninstall", chart::uninstall),
];

/// Prints a step's name, and the time since the previous one.
fn stopwatch() -> impl FnMut(&str) {
    let mut start = clock();
    move |name: &str| {
        let seconds = start.elapsed().as_secs_f64();
        let _closed = writeln!(std::io::stderr(), "{seconds:5.1} s  {name}");
        start = clock();
    }
}

#[test]
#[ignore = "needs root, docker-registry, skopeo, nginx, PostgreSQL, Kubernetes and helm"]
fn a_team_runs_manifests_and_a_chart_through_crashes_and_a_restore() {
    let mut report = stopwatch();
    let site = KubernetesTestCluster::start().unwrap();
    report("the cluster");
    for (name, step) in STEPS {
        let result = step(&site);
        report(name);
        if let Err(error) = result {
            panic!("the step `{name}` failed: {error:#}\n{}", site.state());
        }
    }
}
