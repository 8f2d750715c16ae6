//! A test cluster with two batch queues, whose jobs run until the test ends them.

use std::time::Duration;

use allotment_allocator::{Allocator, Drf};
use allotment_batch::internal::core::framework::QueueRequest;
use allotment_batch::internal::core::job::JobKey;
use allotment_batch::internal::core::{QueueRecord, QueueReply, StoredQueue};
use allotment_batch::internal::submit::spec;
use allotment_framework_sdk::plan::WaitReason;
use allotment_framework_sdk::{Capability, Config};
use allotment_proto::internal::allot::SubmitJobsRequest;
use allotment_test_cluster::{
    Behavior, Fold, FrameworkHandle, LaunchedTask, MasterConfig, TestAgentSpec, TestCluster,
};
use allotment_types::{Fixed, ResourceName};

use super::reference::Amounts;
use crate::contention::site::edges::BatchEdge;
use crate::contention::site::secs;

pub(super) struct ShareSite {
    pub(super) cluster: TestCluster,
    queues: [FrameworkHandle<BatchEdge>; 2],
    /// The index of the queue that gets the next submissions.
    pub(super) queue: usize,
    /// The size of the agents `m0`, `m1`, …; zero once one has left.
    pub(super) machines: Vec<Amounts>,
}

/// A job, and the index of its queue.
pub(super) type QueuedJob = (JobKey, usize);

pub(super) fn drf() -> Box<dyn Allocator> {
    Box::new(Drf::default())
}

pub(super) fn amounts(task: &LaunchedTask) -> Amounts {
    let resources = task.resources();
    [
        resources.cpus().thousandths(),
        resources.mem().whole(),
        resources.scalar(&ResourceName::GPUS).whole(),
    ]
}

impl ShareSite {
    pub(super) fn new(seed: u64, module: fn() -> Box<dyn Allocator>) -> Self {
        let mut cluster = TestCluster::with_allocator(seed, MasterConfig::default(), module);
        cluster.set_behavior(|_| Behavior::runs_until_killed());
        let queues = ["batch", "second"].map(|name| {
            let config = Config {
                roles: vec!["batch".parse().unwrap()],
                failover_timeout: secs(3600),
                capabilities: [Capability::Gpus].into(),
                suppressed: true,
                ..Config::new("127.0.0.1:5050", name)
            };
            let no_store = Fold::new(StoredQueue::default(), |_, _: QueueRecord| {});
            cluster.add_framework_with(config, BatchEdge::default(), no_store)
        });
        Self {
            queues,
            queue: 0,
            cluster,
            machines: Vec::new(),
        }
    }

    pub(super) fn add_machine(&mut self, size @ [cpus, mem, gpus]: Amounts) {
        let resources = format!("cpus:{};mem:{mem};gpus:{gpus}", cpus / 1000);
        let name = format!("m{}", self.machines.len());
        self.cluster
            .add_agent(TestAgentSpec::new(&name, &resources));
        self.machines.push(size);
    }

    /// Gives a role a weight, and makes it one that jobs can name.
    pub(super) fn add_role(&mut self, role: &str, weight: f64) {
        // The queue does not know a role with the default weight, so all weights are doubled.
        self.cluster.set_weight(role, 2.0 * weight);
        self.cluster.run_for(Duration::from_millis(50));
    }

    /// Submits jobs of these sizes and numbers for `USER` or `ROLE.USER`, and returns the last.
    pub(super) fn submit(
        &mut self,
        account: &str,
        jobs: impl IntoIterator<Item = (Amounts, u32)>,
    ) -> QueuedJob {
        let clusters = jobs.into_iter().map(|([cpus, mem, gpus], count)| {
            let mut cluster = crate::actors::batch::submission(count, secs(1), cpus, false)
                .clusters
                .remove(0);
            account.clone_into(&mut cluster.batch_name);
            let job = &mut cluster.template;
            (job.log, job.memory_mib) = (None, Some(mem));
            job.accounting_group = Some(account.replace('/', "."));
            if gpus > 0 {
                spec::set_gpus(job, Fixed::units(gpus));
            }
            cluster
        });
        let mut last = None;
        for clusters in Vec::from_iter(clusters).chunks(1000) {
            let request = QueueRequest::Submit(SubmitJobsRequest {
                clusters: clusters.to_vec(),
            });
            let reply = self.cluster.request(self.queues[self.queue], request);
            let Ok(QueueReply::Submitted(all)) = reply else {
                panic!("{reply:?}")
            };
            let proc = clusters.last().unwrap().procs[0].count - 1;
            last = all.last().map(|it| JobKey {
                cluster: it.cluster,
                proc,
            });
        }
        (last.unwrap(), self.queue)
    }

    /// The running jobs of the accounts with this prefix, oldest first.
    pub(super) fn running<'a>(
        &'a self,
        account: &'a str,
    ) -> impl Iterator<Item = &'a LaunchedTask> {
        self.cluster
            .running_tasks()
            .filter(move |task| task.info.name.starts_with(account))
    }

    pub(super) fn counts<const N: usize>(&self, accounts: [&str; N]) -> [usize; N] {
        accounts.map(|account| self.running(account).count())
    }

    /// Ends the oldest job that `selects` accepts, and lets the cluster settle.
    pub(super) fn end_oldest(&mut self, selects: impl Fn(&LaunchedTask) -> bool) {
        let id = self
            .running("")
            .find(|task| selects(task))
            .unwrap()
            .id
            .clone();
        self.cluster.exit_task(&id, 0);
        self.settle();
    }

    /// Runs until nothing has started for half a second, which is below the planner's timeouts.
    pub(super) fn settle(&mut self) {
        let mut n_tasks = None;
        while n_tasks.replace(self.cluster.tasks().len()) != Some(self.cluster.tasks().len()) {
            self.cluster.run_for(Duration::from_millis(500));
        }
    }

    pub(super) fn why(&self, (job, queue): QueuedJob) -> Option<WaitReason> {
        self.cluster
            .core(self.queues[queue])
            .unwrap()
            .wait_reason(job)
    }

    /// Whether `allot why` names reserved room.
    pub(super) fn has_reservations(&mut self) -> bool {
        let demand = self
            .cluster
            .with_edge(self.queues[0], |_, it| it.demand())
            .unwrap();
        demand
            .waiting
            .iter()
            .any(|it| it.cause().contains("is reserved for"))
    }
}
