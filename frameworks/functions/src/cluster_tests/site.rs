//! A test cluster that runs only functions.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::runtime::RequestId;
use allotment_test_cluster::{FrameworkHandle, TestAgentSpec, TestCluster};
use bytes::Bytes;

use super::model::{FunctionsModel, IDLE_TIMEOUT, Workers};
use super::secs;
use crate::internal::definition::Definition;

/// How often workers connect and report.
const POLL: Duration = Duration::from_millis(100);

pub(super) struct FunctionsTestCluster {
    pub(super) cluster: TestCluster,
    pub(super) functions: FrameworkHandle<Workers>,
    pub(super) model: FunctionsModel,
}

impl FunctionsTestCluster {
    /// Agents `a1`, `a2`, … with two cores each.
    pub(super) fn new(seed: u64, n_agents: usize) -> Self {
        let mut cluster = TestCluster::new(seed);
        for n in 1..=n_agents {
            cluster.add_agent(TestAgentSpec::new(
                &format!("a{n}"),
                "cpus:2;mem:4096;disk:9000",
            ));
        }
        let model = FunctionsModel::new(&mut cluster);
        Self {
            cluster,
            functions: model.functions,
            model,
        }
    }

    pub(super) fn define(&mut self, name: &str, role: &str, change: impl FnOnce(&mut Definition)) {
        self.model.define(&mut self.cluster, name, role, change);
    }

    pub(super) fn enqueue(&mut self, name: &str, n_events: usize) {
        self.model.enqueue(&mut self.cluster, name, n_events);
    }

    pub(super) fn call(&mut self, name: &str) -> RequestId {
        self.model.call(&mut self.cluster, name)
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.cluster.now() + duration;
        self.run_until(duration + secs(60), |site| site.cluster.now() >= end);
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, limit: Duration, mut holds: impl FnMut(&Self) -> bool) {
        let end = self.cluster.now() + limit;
        while !holds(self) {
            assert!(self.cluster.now() < end, "not within {limit:?}");
            self.cluster.run_for(POLL);
            self.model.play_workers(&mut self.cluster);
        }
    }

    /// The host of each running worker.
    pub(super) fn hosts(&self) -> Vec<&str> {
        let tasks = self.cluster.running_tasks_of(self.functions).into_iter();
        tasks.map(|it| it.hostname.as_str()).collect()
    }

    pub(super) fn n_workers_in(&self, role: &str) -> usize {
        let tasks = self.cluster.running_tasks_of(self.functions).into_iter();
        tasks.filter(|it| it.role() == role).count()
    }

    pub(super) fn done(&self) -> &[Bytes] {
        &self.cluster.edge(self.functions).done
    }

    /// Every accepted event runs, and then nothing is left: no event, task, offer or update.
    #[track_caller]
    pub(super) fn assert_converges(&mut self, limit: Duration) {
        self.run_until(limit, |site| {
            let done: BTreeSet<_> = site.done().iter().collect();
            site.model
                .accepted
                .iter()
                .all(|payload| done.contains(payload))
        });
        // A task on an agent that has returned is found by the next reconciliation.
        self.run_until(IDLE_TIMEOUT + secs(90), |site| site.hosts().is_empty());
        self.run_for(secs(30));
        let view = self.cluster.framework_view(self.functions);
        assert_eq!((view.tasks_live, view.offers_outstanding), (0, 0));
        assert_eq!(self.cluster.n_unacknowledged(), 0);
        let stored = self.cluster.stored(self.functions).into_iter();
        let events = stored
            .map(|(key, _)| key)
            .filter(|it| it.contains("/event/"));
        assert_eq!(events.collect::<Vec<_>>(), [""; 0]);
    }
}
