//! The core against the real master and agents, in the SDK's test cluster.

mod api_server;
mod bursts;
mod kubelet;
mod site;

use std::time::Duration;

use allotment_test_cluster::{CompetingLoad, Faults, FrameworkCrashPoint, TestAgentSpec, seeds};
use serde_json::json;

use self::site::KubernetesCoreCluster;
use crate::spec::access::ROLE;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Two agents and two replicas. Returns a host that has one, and the other host.
fn serving_site() -> (KubernetesCoreCluster, &'static str, &'static str) {
    let mut site = KubernetesCoreCluster::new(1, 2);
    site.scale("eng", 2);
    site.assert_converges(secs(10));
    match site.hosts()[0] {
        "a1" => (site, "a1", "a2"),
        _ => (site, "a2", "a1"),
    }
}

#[test]
fn only_agents_that_can_run_pods_become_nodes() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let rootless = TestAgentSpec::new("a2", "cpus:2;mem:4096").attributes("isolation:none");
    let zoned = TestAgentSpec::new("a3", "cpus:2;mem:4096").attributes("isolation:namespaces");
    site.cluster.add_agent(rootless);
    site.cluster.add_agent(zoned.domain("eu/b"));
    site.run_for(secs(5));
    assert_eq!(site.ready_nodes(), ["a1", "a3"]);
    let labels = &site.api().nodes["a3"]["metadata"]["labels"];
    assert_eq!(labels["topology.kubernetes.io/zone"], "b");
}

#[test]
fn more_jobs_than_cores_run_once_each_and_report_their_exit() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let jobs = [0, 3, 0, 0, 0].map(|code| site.add_job("eng", code));
    site.assert_converges(secs(30));
    let phases = jobs.each_ref().map(|job| site.phase(job));
    assert_eq!(
        phases,
        ["Succeeded", "Failed", "Succeeded", "Succeeded", "Succeeded"]
    );
    let container = &site.api().pods[&jobs[1]]["status"]["containerStatuses"][0];
    assert_eq!(container["state"]["terminated"]["exitCode"], 3);
    assert_eq!(site.cluster.tasks().len(), 5);
}

#[test]
fn a_container_restarts_in_its_pod_and_scaling_down_frees_everything() {
    let (mut site, ..) = serving_site();
    let task = site.cluster.tasks()[0].id.clone();
    site.cluster.exit_task(&task, 1);
    site.assert_converges(secs(30));
    let restarted = site.names(|pod| pod["status"]["containerStatuses"][0]["restartCount"] == 1);
    assert_eq!((restarted.len(), site.cluster.tasks().len()), (1, 2));
    site.scale("eng", 0);
    site.assert_converges(secs(10));
    assert!(site.api().pods.is_empty());
}

#[test]
fn a_pod_is_ready_while_its_probe_succeeds() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let pod = site.add_pod("eng", |pod| {
        let probe = json!({ "httpGet": { "port": 80, "path": "/" }, "periodSeconds": 1 });
        pod["spec"]["containers"][0]["readinessProbe"] = probe;
    });
    let is_ready = |site: &KubernetesCoreCluster| {
        site.api().pods[&pod]["status"]["containerStatuses"][0]["ready"] == true
    };
    site.run_until(secs(10), is_ready);
    let task = site.cluster.tasks()[0].id.clone();
    site.cluster.set_healthy(&task, false);
    site.run_until(secs(10), |it| !is_ready(it));
    assert_eq!(site.phase(&pod), "Running");
}

#[test]
fn a_namespace_runs_in_its_teams_role_and_within_its_quota() {
    let mut site = KubernetesCoreCluster::new(1, 3);
    site.cluster.set_quota("ops/web", "", "cpus:2");
    site.add_namespace("shop", json!({ ROLE: "ops/web" }));
    site.scale("shop", 3);
    site.scale("eng", 3);
    site.run_for(secs(20));
    let count = |role| site.tasks().filter(|it| it.role() == role).count();
    assert_eq!((count("ops/web"), count("eng")), (2, 3));
    let waiting = site.cluster.explain(site.kubernetes, None);
    assert!(matches!(&waiting[..], [it] if it.id.starts_with("shop/") && it.state == "waiting"));
    site.cluster.set_quota("ops/web", "", "");
    site.assert_converges(secs(15));
}

#[test]
fn a_pod_that_a_full_cluster_refused_starts_when_there_is_room() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let load = site
        .cluster
        .add_load(CompetingLoad::new("web", "cpus:1;mem:64", 2));
    site.run_for(secs(2));
    site.scale("eng", 1);
    site.run_for(secs(20));
    site.cluster.restart(site.kubernetes);
    site.run_for(secs(20));
    assert_eq!((site.hosts().len(), site.api().unschedulable.len()), (0, 1));
    site.cluster.request(load, 1).unwrap();
    site.assert_converges(secs(10));
}

#[test]
fn a_replaced_pod_keeps_its_room_on_a_full_cluster() {
    for is_reboot in [true, false] {
        let mut site = KubernetesCoreCluster::new(1, 1);
        site.scale("eng", 2);
        site.assert_converges(secs(10));
        // The new process has not seen the launches.
        site.cluster.restart(site.kubernetes);
        let load = CompetingLoad::new("web", "cpus:1;mem:64", 2);
        let load = site.cluster.add_load(load);
        site.run_for(secs(2));
        if is_reboot {
            site.cluster.power_off_agent("a1");
            site.run_for(secs(5));
            site.cluster.power_on_agent("a1");
        } else {
            site.change(|api, context| api.delete("p001", false, context));
        }
        site.run_for(secs(10));
        site.assert_converges(secs(0));
        site.scale("eng", 1);
        site.run_until(secs(6), |it| it.cluster.running_tasks_of(load).len() == 1);
    }
}

#[test]
fn a_guarantee_preempts_other_work_for_pods() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    site.cluster.set_preemption(Some(secs(5)));
    let load = site
        .cluster
        .add_load(CompetingLoad::new("web", "cpus:1;mem:64", 2));
    site.run_for(secs(2));
    site.cluster.set_quota("eng", "cpus:1;mem:1024", "");
    site.scale("eng", 1);
    site.assert_converges(secs(60));
    assert_eq!(site.cluster.running_tasks_of(load).len(), 1);
}

#[test]
fn pods_survive_failovers_of_the_master_and_the_framework() {
    let (mut site, ..) = serving_site();
    site.cluster.fail_over_master(secs(5));
    site.cluster
        .crash(site.kubernetes, FrameworkCrashPoint::Now, secs(1));
    site.run_for(secs(10));
    site.assert_converges(secs(0));
    assert_eq!(site.cluster.tasks().len(), 2);
}

#[test]
fn an_exit_is_not_lost_while_the_api_server_is_down_and_the_framework_crashes() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let job = site.add_job("eng", 0);
    site.run_until(secs(5), |it| it.phase(&job) == "Running");
    site.change(|api, _| api.is_down = true);
    site.run_for(secs(10));
    assert_eq!(site.cluster.n_unacknowledged(), 1);
    site.cluster.restart(site.kubernetes);
    site.change(|api, _| api.is_down = false);
    site.assert_converges(secs(30));
    assert_eq!(
        (site.phase(&job), site.cluster.tasks().len()),
        ("Succeeded", 1)
    );
}

#[test]
fn a_pod_that_is_deleted_while_the_framework_is_down_is_killed() {
    let (mut site, ..) = serving_site();
    site.cluster
        .crash(site.kubernetes, FrameworkCrashPoint::Now, secs(5));
    site.scale("eng", 1);
    site.change(|api, context| api.delete("p001", true, context));
    site.assert_converges(secs(15));
}

#[test]
fn a_drain_moves_the_pods_and_marks_the_node() {
    let (mut site, used, other) = serving_site();
    site.cluster.drain(used, Some(secs(30)));
    site.run_until(secs(45), |it| it.hosts() == [other, other]);
    site.assert_converges(secs(10));
    assert_eq!(site.ready_nodes(), [other]);
    site.cluster.activate(used);
    site.run_until(secs(10), |it| it.ready_nodes().len() == 2);
}

#[test]
fn pods_are_evicted_only_before_a_near_maintenance() {
    let (mut site, used, other) = serving_site();
    let now = site.cluster.now();
    site.cluster
        .schedule_maintenance(used, now + secs(7200), None);
    site.run_for(secs(30));
    assert_eq!(site.cluster.tasks().len(), 2);
    site.cluster
        .schedule_maintenance(used, now + secs(90), None);
    site.run_until(secs(45), |it| it.hosts() == [other, other]);
    site.assert_converges(secs(10));
}

#[test]
fn the_pods_of_a_partitioned_agent_are_replaced_and_killed_on_its_return() {
    let (mut site, used, other) = serving_site();
    site.cluster.partition_agent(used);
    site.run_until(secs(120), |it| {
        it.hosts().iter().filter(|it| **it == other).count() == 2
    });
    assert!(site.hosts().contains(&used));
    site.cluster.heal_agent(used);
    site.assert_converges(secs(60));
}

#[test]
fn the_node_of_a_removed_agent_is_deleted() {
    let (mut site, used, other) = serving_site();
    site.cluster.power_off_agent(used);
    site.run_for(secs(60));
    site.cluster.remove_agent(used);
    site.assert_converges(secs(30));
    assert_eq!(Vec::from_iter(site.api().nodes.keys()), [other]);
}

#[test]
fn no_pod_runs_twice_and_nothing_leaks_under_random_faults() {
    for seed in seeds(4) {
        let mut site = KubernetesCoreCluster::new(seed, 3);
        site.add_namespace("ops", json!({}));
        site.cluster.set_quota("ops", "", "cpus:2");
        let mut faults = Faults::all();
        faults.interval = secs(6);
        site.cluster.start_faults(faults);
        for round in 0..12 {
            site.scale("eng", [2, 4, 1, 3][round % 4]);
            site.add_job("ops", 0);
            site.change(|api, _| api.is_down = round % 5 == 3);
            site.run_for(secs(10));
        }
        site.cluster.stop_faults();
        site.assert_converges(secs(180));
    }
}

#[test]
fn a_pod_is_told_which_host_port_no_agent_offers() {
    let mut site = KubernetesCoreCluster::new(1, 2);
    let pod = site.add_pod("eng", |pod| {
        let ports = [31000, 8080].map(|port| json!({ "containerPort": port, "hostPort": port }));
        pod["spec"]["containers"][0]["ports"] = json!(ports);
    });
    site.run_for(secs(2));
    let message = site.api().pods[&pod]["status"]["conditions"][0]["message"].to_string();
    assert!(
        message.contains("host port 8080, which no agent") && !message.contains("less"),
        "{message}"
    );
}
