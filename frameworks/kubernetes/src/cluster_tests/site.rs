//! The core in a test cluster, with models of kube-scheduler and the controllers. The simulator
//! uses this file too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::runtime::RequestId;
use allotment_framework_sdk::{Capability, Config};
use allotment_kubernetes::NAME;
use allotment_kubernetes::core::{ExtenderRequest, ExtenderResponse, KubernetesCore, uid_of};
use allotment_test_cluster::{
    Behavior, FrameworkHandle, KeyValueStore, LaunchedTask, TestAgentSpec, TestCluster,
    TestEdgeContext,
};
use serde_json::{Value, json};

use super::api_server::{ApiServer, is_deleted, is_finished, text};
use super::secs;

/// How often the scheduler and the controllers act.
const POLL: Duration = Duration::from_millis(250);

pub(super) struct KubernetesCoreCluster {
    pub(super) cluster: TestCluster,
    pub(super) kubernetes: FrameworkHandle<ApiServer>,
    /// The size of each namespace's one ReplicaSet.
    replicas: BTreeMap<String, usize>,
    /// The scheduler's bind calls in flight, with their nodes.
    binding: BTreeMap<String, (RequestId, String)>,
    /// The failed calls, each of which kube-scheduler reports as `FailedScheduling`.
    failed_calls: Vec<String>,
    /// The scheduler prefers the emptiest node to the first one, and needs this long to choose it.
    pub(super) scoring_time: Option<Duration>,
    n_pods: usize,
    cores: usize,
}

impl KubernetesCoreCluster {
    /// Agents `a1`, `a2`, … with two cores each, and the namespace `eng`.
    pub(super) fn new(seed: u64, n_agents: usize) -> Self {
        Self::with_cores(seed, n_agents, 2)
    }

    pub(super) fn with_cores(seed: u64, n_agents: usize, cores: usize) -> Self {
        let mut cluster = TestCluster::new(seed);
        let resources = format!(
            "cpus:{cores};mem:{};disk:9000;ports:[31000-31099]",
            cores * 2048
        );
        for n in 1..=n_agents {
            let spec = TestAgentSpec::new(&format!("a{n}"), &resources);
            cluster.add_agent(spec.attributes("isolation:cgroups,namespaces"));
        }
        cluster.set_behavior(|task| match task.variable("EXIT_CODE") {
            Some(code) => Behavior::exits(secs(5), code.parse().unwrap()),
            None => Behavior::runs_until_killed(),
        });
        let config = Config {
            name: NAME.to_owned(),
            roles: vec![NAME.parse().unwrap()],
            failover_timeout: secs(3600),
            capabilities: BTreeSet::from([Capability::Shared, Capability::Gpus]),
            suppressed: true,
            ..Config::default()
        };
        let storage = KeyValueStore::replicated();
        let mut site = Self {
            kubernetes: cluster.add_framework_with(config, ApiServer::default(), storage),
            cluster,
            replicas: BTreeMap::new(),
            binding: BTreeMap::new(),
            failed_calls: Vec::new(),
            scoring_time: None,
            n_pods: 0,
            cores,
        };
        site.add_namespace("eng", json!({}));
        site.run_until(secs(5), |it| it.ready_nodes().len() == n_agents);
        site
    }

    pub(super) fn api(&self) -> &ApiServer {
        self.cluster.edge(self.kubernetes)
    }

    pub(super) fn change(
        &mut self,
        run: impl FnOnce(&mut ApiServer, &mut TestEdgeContext<'_, KubernetesCore>),
    ) {
        self.cluster.with_edge(self.kubernetes, run);
    }

    pub(super) fn add_namespace(&mut self, name: &str, annotations: Value) {
        self.change(|api, context| {
            api.namespaces.insert(name.to_owned(), annotations);
            api.show_namespace(name, context);
        });
    }

    /// Creates a pod of one core, and returns its name.
    pub(super) fn add_pod(&mut self, namespace: &str, adjust: impl FnOnce(&mut Value)) -> String {
        self.n_pods += 1;
        let name = format!("p{:03}", self.n_pods);
        let mut pod = json!({
            "metadata": {
                "name": name, "namespace": namespace, "uid": name,
                "creationTimestamp": self.cluster.now().utc(),
            },
            "spec": {
                "restartPolicy": "Always",
                "schedulerName": "default-scheduler",
                "containers": [{ "name": "c", "image": "app", "resources": { "requests": { "cpu": "1" } } }],
                "tolerations": [{ "key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 20 }],
            },
            "status": { "phase": "Pending" },
        });
        adjust(&mut pod);
        self.change(|api, context| {
            api.pods.insert(name.clone(), pod);
            api.show_pod(&name, context);
        });
        name
    }

    /// A pod that exits with this code after 5 s, and is not restarted.
    pub(super) fn add_job(&mut self, namespace: &str, code: i32) -> String {
        self.add_pod(namespace, |pod| {
            pod["spec"]["restartPolicy"] = json!("Never");
            let variable = json!({ "name": "EXIT_CODE", "value": code.to_string() });
            pod["spec"]["containers"][0]["env"] = json!([variable]);
        })
    }

    pub(super) fn scale(&mut self, namespace: &str, replicas: usize) {
        self.replicas.insert(namespace.to_owned(), replicas);
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.cluster.now() + duration;
        self.run_until(duration + secs(60), |site| site.cluster.now() >= end);
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, limit: Duration, mut holds: impl FnMut(&Self) -> bool) {
        let end = self.cluster.now() + limit;
        while !holds(self) {
            let is_late = self.cluster.now() >= end;
            assert!(!is_late, "not within {limit:?}: {:#?}", self.summary());
            self.step();
        }
    }

    /// Lets a moment pass, and then the scheduler and the controllers act.
    pub(super) fn step(&mut self) {
        self.cluster.run_for(POLL);
        self.check_tasks();
        self.play_controllers();
        self.play_scheduler();
    }

    fn summary(&self) -> Vec<String> {
        let line = |(name, pod): (&String, &Value)| {
            let (node, phase) = (&pod["spec"]["nodeName"], &pod["status"]["phase"]);
            let task = self.tasks().any(|it| uid_of(&it.id) == name);
            let deleted = is_deleted(pod);
            format!("{name} on {node}: {phase}, deleted: {deleted}, has a task: {task}")
        };
        self.api().pods.iter().map(line).collect()
    }

    /// No pod runs twice, or anywhere but on its node.
    fn check_tasks(&self) {
        let mut uids = BTreeSet::new();
        for task in self.tasks() {
            let uid = uid_of(&task.id);
            assert!(uids.insert(uid), "pod {uid} runs twice");
            if let Some(pod) = self.api().pods.get(uid) {
                let node = text(&pod["spec"]["nodeName"]);
                assert_eq!(node.split('-').next(), Some(&*task.hostname), "pod {uid}");
            }
        }
    }

    /// ReplicaSets, and the collector of pods whose node is gone.
    fn play_controllers(&mut self) {
        let is_orphan = |pod: &Value| {
            let node = pod["spec"]["nodeName"].as_str();
            node.is_some_and(|node| !self.api().nodes.contains_key(node))
        };
        for name in self.names(is_orphan) {
            self.change(|api, context| api.delete(&name, true, context));
        }
        for (namespace, wanted) in self.replicas.clone() {
            let active = self.names(|pod| {
                let meta = &pod["metadata"];
                let is_member =
                    meta["namespace"] == *namespace && meta["ownerReferences"].is_array();
                is_member && !is_finished(pod) && !is_deleted(pod)
            });
            for name in active.iter().skip(wanted) {
                self.change(|api, context| api.delete(name, false, context));
            }
            let owner = json!([{
                "apiVersion": "apps/v1", "kind": "ReplicaSet", "controller": true,
                "name": namespace, "uid": namespace,
            }]);
            for _ in active.len()..wanted {
                self.add_pod(&namespace, |pod| {
                    pod["metadata"]["ownerReferences"] = owner.clone()
                });
            }
        }
    }

    /// Filters one pod at a time and binds in the background, as kube-scheduler does.
    fn play_scheduler(&mut self) {
        let (cluster, kubernetes) = (&mut self.cluster, self.kubernetes);
        self.binding.retain(|name, (id, _)| {
            let response = cluster.take_response(kubernetes, *id);
            let failure = response
                .iter()
                .filter(|it| !matches!(it, Ok(ExtenderResponse::Bound)));
            self.failed_calls
                .extend(failure.map(|it| format!("{name}: {it:?}")));
            response.is_none()
        });
        for name in self.names(|pod| pod["spec"]["nodeName"].is_null()) {
            let is_waiting =
                self.binding.contains_key(&name) || self.api().unschedulable.contains(&name);
            if is_waiting || !self.cluster.is_serving(kubernetes) {
                continue;
            }
            // Its own filter counts the bound pods, whether they run or not.
            let mut nodes = self.ready_nodes();
            nodes.retain(|node| self.n_placed(node) < self.cores);
            if nodes.is_empty() {
                continue;
            }
            // A change during the call takes it out again.
            self.change(|api, _| api.unschedulable.push(name.clone()));
            let filter = ExtenderRequest::Filter {
                uid: name.clone(),
                nodes,
            };
            let response = self.cluster.request(kubernetes, filter);
            if !matches!(response, Ok(ExtenderResponse::Nodes(_))) {
                self.failed_calls.push(format!("{name}: {response:?}"));
            }
            match response {
                Ok(ExtenderResponse::Refused(message)) => self.refuse(&name, &message),
                response => {
                    self.change(|api, _| api.unschedulable.retain(|it| *it != name));
                    if let Ok(ExtenderResponse::Nodes(mut nodes)) = response {
                        if let Some(time) = self.scoring_time {
                            nodes.sort_by_key(|node| self.n_placed(node));
                            self.cluster.run_for(time);
                        }
                        let bind = ExtenderRequest::Bind {
                            uid: name.clone(),
                            node: nodes[0].clone(),
                        };
                        let id = self.cluster.send(kubernetes, bind);
                        self.binding.insert(name, (id, nodes[0].clone()));
                    }
                }
            }
        }
    }

    fn n_placed(&self, node: &str) -> usize {
        let is_placed = |(name, pod): &(&String, &Value)| {
            let assumed = self.binding.get(*name).map(|(_, node)| node.as_str());
            pod["spec"]["nodeName"].as_str().or(assumed) == Some(node) && !is_finished(pod)
        };
        self.api().pods.iter().filter(is_placed).count()
    }

    fn refuse(&mut self, name: &str, message: &str) {
        self.change(|api, context| {
            if let Some(pod) = api.pods.get_mut(name) {
                pod["status"]["conditions"] = json!([{
                    "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
                    "message": message,
                }]);
                api.show_pod(name, context);
            }
        });
    }

    /// The `FailedScheduling` warnings of the scheduler and of the core.
    pub(super) fn scheduling_warnings(&self) -> Vec<String> {
        let events = self
            .api()
            .others
            .values()
            .filter(|it| it["reason"] == "FailedScheduling");
        let messages = events.map(|it| text(&it["message"]).to_owned());
        messages.chain(self.failed_calls.clone()).collect()
    }

    pub(super) fn ready_nodes(&self) -> Vec<String> {
        let nodes = self.api().nodes.iter();
        let ready = nodes.filter(|(_, node)| node["status"]["conditions"][0]["status"] == "True");
        ready.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn names(&self, matches: impl Fn(&Value) -> bool) -> Vec<String> {
        let pods = self.api().pods.iter().filter(|(_, pod)| matches(pod));
        pods.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn phase(&self, name: &str) -> &str {
        text(&self.api().pods[name]["status"]["phase"])
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = &LaunchedTask> {
        self.cluster.running_tasks_of(self.kubernetes).into_iter()
    }

    /// The host of each running task, sorted.
    pub(super) fn hosts(&self) -> Vec<&str> {
        let mut hosts: Vec<_> = self.tasks().map(|it| it.hostname.as_str()).collect();
        hosts.sort_unstable();
        hosts
    }

    fn is_converged(&self) -> bool {
        let active = self.names(|pod| !is_finished(pod) || is_deleted(pod));
        let mut running: Vec<_> = self.tasks().map(|it| uid_of(&it.id)).collect();
        running.sort_unstable();
        active.len() == self.replicas.values().sum::<usize>()
            && active == running
            && active.iter().all(|name| self.phase(name) == "Running")
    }

    /// The replicas run, all other pods have finished, and no task, offer or update is left over.
    #[track_caller]
    pub(super) fn assert_converges(&mut self, limit: Duration) {
        self.run_until(limit, Self::is_converged);
        self.run_for(secs(30));
        assert!(self.is_converged(), "{:#?}", self.summary());
        let view = self.cluster.framework_view(self.kubernetes);
        assert_eq!(view.tasks_live as usize, self.hosts().len());
        assert_eq!(view.offers_outstanding, 0);
        assert_eq!(self.cluster.n_unacknowledged(), 0);
    }
}
