//! What the core does in place of the kubelet, for pods that already run.

use serde_json::{Value, json};

use super::secs;
use super::site::KubernetesCoreCluster;
use crate::core::{KubernetesNotice, KubernetesObjectChange};
use crate::spec::Data;

impl KubernetesCoreCluster {
    fn show(&mut self, name: &str, change: KubernetesObjectChange) {
        let key = ("eng".to_owned(), name.to_owned());
        self.change(|_, context| context.notify(KubernetesNotice::Changed(key, change)));
    }

    fn set_password(&mut self, password: Option<&'static str>) {
        let data = password.map(|it| Data::from([("password".to_owned(), it.into())]));
        self.show("db", KubernetesObjectChange::Secret(data));
    }

    fn container(&self, pod: &str) -> &Value {
        &self.api().pods[pod]["status"]["containerStatuses"][0]
    }

    fn running_pod(&mut self) -> String {
        let pod = self.add_pod("eng", |_| {});
        self.run_until(secs(5), |it| it.phase(&pod) == "Running");
        pod
    }

    /// The count of the pod's Events with this reason.
    fn n_events(&self, pod: &str, reason: &str) -> u64 {
        let events = self
            .api()
            .others
            .values()
            .filter(|it| it["involvedObject"]["name"] == pod && it["reason"] == reason);
        events.filter_map(|it| it["count"].as_u64()).sum()
    }
}

#[test]
fn a_missing_secret_blocks_only_its_container_and_every_start_reads_it_again() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let pod = site.add_pod("eng", |pod| {
        pod["spec"]["initContainers"] = json!([{ "name": "i", "image": "app", "env": [{ "name": "EXIT_CODE", "value": "0" }] }]);
        pod["spec"]["containers"][0]["envFrom"] = json!([{ "secretRef": { "name": "db" } }]);
    });
    let is_blocked = |site: &KubernetesCoreCluster| {
        site.container(&pod)["state"]["waiting"]["reason"] == "CreateContainerConfigError"
    };
    site.run_until(secs(15), is_blocked);
    assert_eq!(
        site.api().pods[&pod]["status"]["initContainerStatuses"][0]["ready"],
        true
    );

    site.cluster.restart(site.kubernetes);
    site.run_for(secs(5));
    site.set_password(Some("wrong"));
    site.run_until(secs(10), |it| it.phase(&pod) == "Running");
    site.set_password(None);
    site.run_for(secs(5));
    assert_eq!(site.container(&pod)["ready"], true);

    let task = site.tasks().next().unwrap().id.clone();
    site.cluster.exit_task(&task, 1);
    site.run_until(secs(5), is_blocked);
    site.set_password(Some("right"));
    site.run_until(secs(15), |it| it.container(&pod)["restartCount"] == 1);
}

#[test]
fn a_pod_without_a_controller_restarts_after_each_reboot_and_a_job_does_not() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let pod = site.running_pod();
    let once = site.add_pod("eng", |pod| pod["spec"]["restartPolicy"] = json!("Never"));
    site.run_until(secs(5), |it| it.phase(&once) == "Running");
    for n_restarts in 1..=2 {
        site.cluster.power_off_agent("a1");
        site.run_for(secs(5));
        site.cluster.power_on_agent("a1");
        site.run_until(secs(20), |it| {
            it.container(&pod)["restartCount"] == n_restarts
        });
        site.cluster.restart(site.kubernetes);
        site.run_for(secs(5));
        assert_eq!((site.phase(&pod), site.phase(&once)), ("Running", "Failed"));
        assert!(site.container(&pod)["lastState"]["terminated"].is_object());
    }
    assert_eq!(site.cluster.n_unacknowledged(), 0);
}

#[test]
fn an_ephemeral_container_runs_once_on_a_full_node_and_ends_with_its_pod() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let [pod, _] = [site.running_pod(), site.running_pod()];
    site.change(|api, context| {
        api.pods.get_mut(&pod).unwrap()["spec"]["ephemeralContainers"] = json!([
            { "name": "short", "image": "tools", "targetContainerName": "c", "env": [{ "name": "EXIT_CODE", "value": "3" }] },
            { "name": "long", "image": "tools" },
        ]);
        api.show_pod(&pod, context);
    });
    let state = |site: &KubernetesCoreCluster, at: usize| {
        site.api().pods[&pod]["status"]["ephemeralContainerStatuses"][at]["state"].clone()
    };
    site.run_until(secs(15), |it| state(it, 0)["terminated"]["exitCode"] == 3);
    site.cluster.restart(site.kubernetes);
    site.run_for(secs(10));
    assert!(state(&site, 1)["running"].is_object());
    assert_eq!(
        (site.phase(&pod), site.cluster.tasks().len()),
        ("Running", 4)
    );

    site.change(|api, context| api.delete(&pod, false, context));
    site.run_until(secs(40), |it| {
        !it.api().pods.contains_key(&pod) && it.hosts().len() == 1
    });
    site.run_for(secs(5));
    assert_eq!(site.cluster.n_unacknowledged(), 0);
}

#[test]
fn events_count_repetitions_and_stay_current() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let pod = site.running_pod();
    let stuck = site.add_pod("eng", |pod| {
        pod["spec"]["runtimeClassName"] = json!("gvisor")
    });
    let task = site.cluster.tasks()[0].id.clone();
    for _ in 0..2 {
        site.cluster.exit_task(&task, 1);
        site.run_for(secs(65));
    }
    site.change(|api, context| api.delete(&pod, false, context));
    site.run_for(secs(5));
    assert_eq!(
        ["Pulled", "Started", "Killing"].map(|it| site.n_events(&pod, it)),
        [3, 3, 1]
    );
    assert_eq!(site.n_events(&stuck, "Failed"), 3);
}

#[test]
fn a_lease_is_renewed_only_while_the_agent_takes_tasks() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let renewed_within = |site: &mut KubernetesCoreCluster| {
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/a1";
        let before = site.api().others.get(path).cloned();
        site.run_for(secs(11));
        before.as_ref() != site.api().others.get(path)
    };
    assert!(renewed_within(&mut site) && renewed_within(&mut site));
    site.cluster.power_off_agent("a1");
    site.run_until(secs(120), |it| it.ready_nodes().is_empty());
    assert!(!renewed_within(&mut site));
}

#[test]
fn a_firewall_is_repeated_until_its_agent_confirms_it() {
    let mut site = KubernetesCoreCluster::new(1, 1);
    let counts = |site: &KubernetesCoreCluster| {
        site.cluster
            .core(site.kubernetes)
            .unwrap()
            .firewall_counts()
    };
    let policy = json!({ "metadata": { "name": "closed", "namespace": "eng" }, "spec": { "policyTypes": ["Ingress"] } });
    site.show(
        "closed",
        KubernetesObjectChange::Policy(serde_json::from_value(policy).unwrap()),
    );
    site.running_pod();
    assert_eq!(counts(&site), (1, 0));

    site.cluster.partition_agent("a1");
    site.show("closed", KubernetesObjectChange::Policy(None));
    site.run_for(secs(3));
    assert_eq!(counts(&site), (0, 1));
    site.cluster.heal_agent("a1");
    site.run_until(secs(30), |it| counts(it) == (0, 0));
}
