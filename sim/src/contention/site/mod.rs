//! The real master and agents with the real cores of apps, jobs, functions and Kubernetes, in the
//! SDK's test cluster. Functions and Kubernetes come with the models of their own tests.

#[path = "../../../../frameworks/kubernetes/src/cluster_tests/api_server.rs"]
mod api_server;
pub(super) mod edges;
#[expect(dead_code, reason = "the framework's own tests use the rest")]
#[path = "../../../../frameworks/functions/src/cluster_tests/model.rs"]
mod functions;
#[expect(dead_code, reason = "the framework's own tests use the rest")]
#[path = "../../../../frameworks/kubernetes/src/cluster_tests/site.rs"]
mod kubernetes;

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_batch::internal::core::framework::QueueRequest;
use allotment_batch::internal::core::{QueueRecord, QueueReply, StoredQueue};
use allotment_framework_sdk::runtime::RequestId;
use allotment_framework_sdk::{Capability, Config};
use allotment_services::core::ServicesStats;
use allotment_services::core::request::parse_request;
use allotment_test_cluster::{
    Behavior, Fold, FrameworkHandle, KeyValueStore, LaunchedTask, TestAgentSpec, TestCluster,
};
use serde_json::{Value, json};

use self::edges::{BatchEdge, ServicesEdge};
use self::functions::FunctionsModel;
use self::kubernetes::KubernetesCoreCluster;
use crate::actors::agent_setup::lifetime;

/// The team whose role all work may share. It is also the namespace of the Kubernetes pods.
pub(super) const TEAM: &str = "eng";
/// Selects the tasks of Kubernetes pods where a name is expected.
pub(super) const KUBERNETES: &str = "kubernetes";

pub(super) const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A task whose command ends with `sleep SECONDS` succeeds after that time.
pub(super) fn behavior(task: &LaunchedTask) -> Behavior {
    match lifetime(&[task.command()]) {
        Some(time) => Behavior::exits(time, 0),
        None => Behavior::runs_until_killed(),
    }
}

/// Something that happens to a running service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mishap {
    Crash,
    /// It fails its health check until it is killed.
    Unhealthy,
    /// Its machine is off for this many seconds.
    Reboot(u64),
    /// Its machine is cut off for this many seconds.
    Silence(u64),
}

pub(super) struct ContentionSite {
    kubernetes: KubernetesCoreCluster,
    functions: FunctionsModel,
    services: FrameworkHandle<ServicesEdge>,
    batch: FrameworkHandle<BatchEdge>,
    calls: Vec<RequestId>,
}

impl ContentionSite {
    /// Agents `a1`, `a2`, … with this many cores each.
    pub(super) fn new(seed: u64, n_agents: usize, cores: usize) -> Self {
        let mut kubernetes = KubernetesCoreCluster::with_cores(seed, n_agents, cores);
        let cluster = &mut kubernetes.cluster;
        cluster.set_behavior(behavior);
        // It fits no work. The master would wait five minutes if its only agent fell silent.
        cluster.add_agent(TestAgentSpec::new("witness", "cpus:0.5;mem:64"));
        let config = |name: &str| Config {
            name: name.to_owned(),
            roles: vec![name.parse().unwrap()],
            failover_timeout: secs(3600),
            capabilities: [Capability::Gpus].into(),
            suppressed: true,
            ..Config::default()
        };
        let (edge, store) = (ServicesEdge::default(), KeyValueStore::replicated());
        // The queue never restarts here.
        let no_store = Fold::new(StoredQueue::default(), |_, _: QueueRecord| {});
        Self {
            services: cluster.add_framework_with(config("services"), edge, store),
            batch: cluster.add_framework_with(config("batch"), BatchEdge::default(), no_store),
            functions: FunctionsModel::new(cluster),
            kubernetes,
            calls: Vec::new(),
        }
    }

    pub(super) const fn cluster(&mut self) -> &mut TestCluster {
        &mut self.kubernetes.cluster
    }

    pub(super) fn limit_team(&mut self, cores: usize) {
        self.cluster().set_quota(TEAM, "", &format!("cpus:{cores}"));
        self.run_for(1);
    }

    pub(super) fn rest(&mut self, method: &str, path: &str, body: &Value) -> Value {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = parse_request(method, path, "", body.as_bytes()).unwrap();
        let response = self
            .kubernetes
            .cluster
            .request(self.services, request)
            .unwrap();
        assert!(response.status < 300, "{response:?}");
        response.body.unwrap_or_default()
    }

    /// Creates or changes an app of the team, with these further fields.
    pub(super) fn app(&mut self, name: &str, instances: usize, cpus: usize, fields: &Value) {
        let mut app = json!({ "cmd": "serve", "cpus": cpus, "instances": instances, "role": TEAM });
        let fields = fields.as_object().cloned().unwrap_or_default();
        app.as_object_mut().unwrap().extend(fields);
        self.rest("PUT", &format!("/v2/apps/{TEAM}/{name}"), &app);
    }

    pub(super) fn why(&mut self, app: &str) -> Value {
        self.rest("GET", &format!("/v2/apps/{TEAM}/{app}/why"), &Value::Null)
    }

    pub(super) fn services_stats(&self) -> ServicesStats {
        self.kubernetes.cluster.core(self.services).unwrap().stats()
    }

    pub(super) fn restart_services(&mut self, rebalance: bool) {
        let cluster = &mut self.kubernetes.cluster;
        cluster.with_edge(self.services, |edge, _| edge.config.rebalance = rebalance);
        cluster.restart(self.services);
    }

    /// Scales the team's ReplicaSet of one-core pods.
    pub(super) fn replica_set(&mut self, replicas: usize) {
        self.kubernetes.scale(TEAM, replicas);
    }

    /// Submits jobs of one user. They run in the team's role once it has a quota.
    pub(super) fn jobs(
        &mut self,
        name: &str,
        count: u32,
        cpus: usize,
        seconds: u64,
        is_declared: bool,
    ) {
        let millicores = cpus as u64 * 1000;
        let mut request = crate::actors::batch::submission(count, secs(seconds), millicores, false);
        let cluster = &mut request.clusters[0];
        (cluster.owner, cluster.batch_name) = ("user".to_owned(), name.to_owned());
        cluster.template.log = None;
        cluster.template.accounting_group = Some(format!("{TEAM}.user"));
        cluster.template.runtime_seconds = is_declared.then_some(seconds);
        let reply = (self.kubernetes.cluster).request(self.batch, QueueRequest::Submit(request));
        assert!(matches!(reply, Ok(QueueReply::Submitted(_))), "{reply:?}");
    }

    /// Defines the team's function `f`, whose workers take one core and whose calls take 2 s.
    pub(super) fn function(&mut self) {
        (self.functions).define(&mut self.kubernetes.cluster, "f", TEAM, |_| {});
    }

    pub(super) fn call(&mut self) {
        let call = self.functions.call(&mut self.kubernetes.cluster, "f");
        self.calls.push(call);
    }

    #[track_caller]
    pub(super) fn assert_calls_succeeded(&mut self) {
        for call in std::mem::take(&mut self.calls) {
            let response = (self.kubernetes.cluster).take_response(self.functions.functions, call);
            assert!(
                matches!(&response, Some(Ok(Ok(it))) if !it.is_error),
                "{response:?}"
            );
        }
    }

    pub(super) fn map(&mut self, n_items: u64) {
        self.functions
            .map(&mut self.kubernetes.cluster, "f", n_items);
    }

    /// How many results of the map have arrived, and how many items have run.
    pub(super) fn map_progress(&self) -> (usize, usize) {
        let workers = self.kubernetes.cluster.edge(self.functions.functions);
        (workers.mapped.len(), workers.done.len())
    }

    /// The running tasks whose names have this prefix.
    pub(super) fn running(&self, name: &str) -> Vec<&LaunchedTask> {
        if name == KUBERNETES {
            return self.kubernetes.tasks().collect();
        }
        let tasks = self.kubernetes.cluster.running_tasks();
        tasks.filter(|it| it.info.name.starts_with(name)).collect()
    }

    pub(super) fn hosts(&self, name: &str) -> BTreeSet<String> {
        self.running(name)
            .iter()
            .map(|it| it.hostname.clone())
            .collect()
    }

    /// Returns when the task has ended, or its machine is back.
    pub(super) fn inflict(&mut self, mishap: Mishap, task: &LaunchedTask) {
        let host = &task.hostname;
        match mishap {
            Mishap::Crash => self.cluster().exit_task(&task.id, 1),
            Mishap::Unhealthy => {
                self.cluster().set_healthy(&task.id, false);
                self.run_until(40, |it| it.running("").iter().all(|it| it.id != task.id));
            }
            Mishap::Reboot(seconds) => {
                self.cluster().power_off_agent(host);
                self.run_for(seconds);
                self.cluster().power_on_agent(host);
            }
            Mishap::Silence(seconds) => {
                let services = self.services;
                self.cluster().partition_agent(host);
                self.cluster()
                    .with_edge(services, |it, _| it.silent.insert(host.clone()));
                self.run_for(seconds);
                self.cluster().heal_agent(host);
                self.cluster()
                    .with_edge(services, |it, _| it.silent.clear());
            }
        }
        self.step();
    }

    fn step(&mut self) {
        self.kubernetes.step();
        self.functions.play_workers(&mut self.kubernetes.cluster);
    }

    pub(super) fn run_for(&mut self, seconds: u64) {
        self.run_checking(seconds, |_| {});
    }

    /// Lets time pass, and checks an invariant four times a second.
    pub(super) fn run_checking(&mut self, seconds: u64, mut check: impl FnMut(&Self)) {
        let end = self.cluster().now() + secs(seconds);
        while self.cluster().now() < end {
            self.step();
            check(self);
        }
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, seconds: u64, mut holds: impl FnMut(&Self) -> bool) {
        let end = self.cluster().now() + secs(seconds);
        while !holds(self) {
            if self.cluster().now() >= end {
                let services = self.services;
                let demand = self.cluster().with_edge(services, |_, it| it.demand());
                let tasks = self.running("").into_iter();
                let tasks: Vec<_> = tasks.map(|it| (&it.info.name, &it.hostname)).collect();
                panic!("not within {seconds} s; running: {tasks:?}\n{demand:?}");
            }
            self.step();
        }
    }

    #[track_caller]
    pub(super) fn expect_running(&mut self, name: &str, count: usize, seconds: u64) {
        self.run_until(seconds, |it| it.running(name).len() == count);
    }
}

/// The fields of an app with a health check of this protocol, which kills within 12 s.
pub(super) fn checked(protocol: &str) -> Value {
    let mut check = json!({
        "protocol": protocol, "intervalSeconds": 4, "timeoutSeconds": 1, "delaySeconds": 0,
        "gracePeriodSeconds": 0, "maxConsecutiveFailures": 3,
    });
    if protocol == "COMMAND" {
        check["command"] = json!({ "value": "check" });
    }
    json!({ "healthChecks": [check] })
}
