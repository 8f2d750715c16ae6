//! `FailedScheduling` warnings. Kubernetes gives none to a pod that fits, however slow it is itself.

use std::time::Duration;

use allotment_test_cluster::{CompetingLoad, seeds};
use serde_json::json;

use super::secs;
use super::site::KubernetesCoreCluster;

const N_PODS: usize = 30;

/// Creates pods that all fit, and returns their warnings once they run.
fn warnings_of_burst(seed: u64) -> Vec<String> {
    let case = usize::try_from(seed).unwrap();
    let n_agents = [3, 2, 5, 1][case % 4];
    let lag_millis = [300, 1500, 700, 100, 4000][case % 5];
    let n_sizes = [4, 1, 2][case % 3];
    let scoring_millis = [30, 5, 80, 0, 150, 10, 400][case % 7];
    let mut site = KubernetesCoreCluster::with_cores(seed, n_agents, N_PODS);
    site.scoring_time = Some(Duration::from_millis(scoring_millis));
    site.change(|api, _| api.lag_millis = lag_millis);
    for number in 0..N_PODS {
        site.add_pod("eng", |pod| {
            if case % 11 > 8 {
                pod["spec"]["restartPolicy"] = json!("Never");
            }
            let sources = json!([{ "serviceAccountToken": { "path": "token" } }]);
            pod["spec"]["volumes"] =
                json!([{ "name": "api", "projected": { "sources": sources } }]);
            let container = &mut pod["spec"]["containers"][0];
            container["volumeMounts"] = json!([{ "name": "api", "mountPath": "/api" }]);
            let cpu = format!("{}m", 20 + number % n_sizes * 10);
            container["resources"]["requests"] = json!({ "cpu": cpu, "memory": "32Mi" });
        });
    }
    site.run_until(secs(60), |it| it.tasks().count() == N_PODS);
    site.run_for(secs(10));
    site.scheduling_warnings()
}

#[test]
fn pods_that_fit_get_no_warning_from_a_slow_control_plane() {
    // With seed 19, Bindings wait behind other writes for longer than an offer is held.
    for seed in seeds(10).chain([19]) {
        assert_eq!(warnings_of_burst(seed), [""; 0], "seed {seed}");
    }
}

#[test]
fn a_pod_that_is_bound_to_a_full_node_is_warned() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    site.cluster
        .add_load(CompetingLoad::new("web", "cpus:1;mem:64", 2));
    site.run_for(secs(2));
    site.add_pod("eng", |pod| pod["spec"]["nodeName"] = json!("a1"));
    site.run_for(secs(2));
    assert_eq!(site.scheduling_warnings().len(), 1);
}
