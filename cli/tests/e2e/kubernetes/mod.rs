//! Real kubectl and helm on a secured cluster with three hosts, three masters and two teams.
//!
//! The cases share one control plane, but each has a namespace of its own and needs no other case.
//! `ALLOT_TEST_CASES=dns,logs` selects some. `files` has the manifests and the chart. `three_nodes`
//! has a control plane of its own.

mod chart;
mod commands;
mod containers;
mod guards;
mod ingress;
mod network;
mod packages;
mod recovery;
mod site;
mod three_nodes;
mod workloads;

use std::io::Write as _;
use std::sync::Mutex;

use allotment_benches::clock;

use self::site::{KubernetesTestCluster, UserShell};

/// The shell is that of a team's member, in the case's namespace.
type KubernetesCase = fn(&KubernetesTestCluster, &UserShell<'_>) -> anyhow::Result<()>;

/// They mostly wait, so several run at a time. The longest come first.
const CONCURRENT: [(&str, KubernetesCase); 22] = [
    ("helm", chart::install_upgrade_and_roll_back),
    ("traefik", packages::traefik),
    ("metrics", commands::top_and_autoscaler),
    ("policy", network::policies),
    ("secrets", containers::secrets_at_restart),
    ("rollout", workloads::rollout_and_scale),
    ("volumes", workloads::volumes_and_token),
    ("ingress", ingress::with_tls),
    ("dns", network::dns),
    ("logs", commands::logs),
    ("exec", commands::exec),
    ("run", commands::run),
    ("port-forward", commands::port_forward),
    ("debug", commands::debug),
    ("exits", containers::termination_messages),
    ("probes", containers::probes_events_and_qos),
    ("nodes", containers::node_labels_and_leases),
    ("node-exporter", packages::node_exporter),
    ("quota", guards::quota),
    ("teams", guards::another_team),
    ("routes", guards::routes),
    ("unsupported", guards::unsupported),
];
const N_THREADS: usize = 3;

/// They disturb the whole cluster, and leave it working.
const EXCLUSIVE: [(&str, KubernetesCase); 9] = [
    ("burst", workloads::burst),
    ("full", workloads::beside_batch_jobs),
    ("drain", workloads::drain),
    ("move-claim", chart::move_the_claim),
    ("kill-framework", recovery::kill_the_framework),
    ("kill-api-server", recovery::kill_the_api_server),
    ("kill-master", recovery::kill_the_leading_master),
    ("restore", recovery::backup_and_restore),
    ("down-up", recovery::down_and_up),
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

/// Runs a case if it is selected, and returns the report of its failure.
fn run_case(name: &str, run: impl FnOnce() -> anyhow::Result<()>) -> Option<Result<(), String>> {
    let selected = std::env::var("ALLOT_TEST_CASES").unwrap_or_else(|_| name.to_owned());
    selected.split(',').find(|it| *it == name)?;
    let mut report = stopwatch();
    let result = run();
    report(name);
    Some(result.map_err(|error| format!("=== the case `{name}` failed: {error:#}")))
}

#[test]
#[ignore = "needs root, docker-registry, skopeo, nginx, PostgreSQL, Kubernetes, helm and Traefik"]
fn a_team_runs_manifests_and_a_chart_through_crashes_and_a_restore() {
    let mut report = stopwatch();
    let mut site = KubernetesTestCluster::start().unwrap();
    report("the cluster");
    let run = |(name, case): (&'static str, KubernetesCase)| {
        run_case(name, || site.in_namespace(name, case))
    };
    let waiting = Mutex::new(CONCURRENT.into_iter());
    let next = || waiting.lock().unwrap().next();
    // It asks for two node ports by number, which the API server may give to any other Service.
    let mut results = Vec::from_iter(run(("endpoints", network::node_ports_and_endpoints)));
    std::thread::scope(|scope| {
        let work = || Vec::from_iter(std::iter::from_fn(next).filter_map(run));
        let threads = [(); N_THREADS].map(|()| scope.spawn(work));
        results.extend(threads.into_iter().flat_map(|it| it.join().unwrap()));
    });
    results.extend(EXCLUSIVE.into_iter().filter_map(run));
    results.extend(run_case("reboot", || recovery::reboot(&mut site)));
    results.extend(run_case("delete", || chart::delete_everything(&site)));
    assert!(!results.is_empty(), "ALLOT_TEST_CASES names no case");
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(
        failures.is_empty(),
        "{}\n{}",
        failures.join("\n"),
        site.state()
    );
}
