//! A [`TestCluster`] with services, batch and Spark, and its tasks in cores and seconds.

use std::time::Duration;

use allotment_batch::internal::core::{QueueRecord, StoredQueue};
use allotment_framework_sdk::api::Reason;
use allotment_framework_sdk::runtime::Framework;
use allotment_framework_sdk::{Config, Event};
use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_test_cluster::{
    Fold, FrameworkHandle, KeyValueStore, MasterConfig, TestAgentSpec, TestCluster, TestEdge,
};
use allotment_types::{Fixed, ResourceName, Resources, Timestamp};

use super::site::behavior;
use super::site::edges::{BatchEdge, ServicesEdge, SparkEdge};
use crate::actors::agent_setup::{lifetime, machine_resources};

/// One task. Times are in seconds.
#[derive(Debug, Clone)]
pub(super) struct ContentionTaskRun {
    pub(super) name: String,
    pub(super) role: String,
    pub(super) agent: usize,
    pub(super) cpus: u64,
    pub(super) start: f64,
    /// When the task ends by itself; infinite for a service.
    pub(super) due: f64,
    pub(super) end: Option<f64>,
    pub(super) preempted_at: Option<f64>,
}

pub(super) struct ContentionAgent {
    pub(super) total: Resources,
    stopped_at: Option<Timestamp>,
}

/// Checks the response to one request. Returns false while there is none.
type ResponseCheck = Box<dyn Fn(&mut TestCluster) -> bool>;

pub(super) struct ContentionCluster {
    pub(super) inner: TestCluster,
    pub(super) services: FrameworkHandle<ServicesEdge>,
    pub(super) batch: FrameworkHandle<BatchEdge>,
    pub(super) spark: FrameworkHandle<SparkEdge>,
    /// The agents `m0`, `m1`, …, including those that were stopped.
    pub(super) agents: Vec<ContentionAgent>,
    /// The tasks of [`TestCluster::tasks`], as of the last [`Self::advance`].
    pub(super) runs: Vec<ContentionTaskRun>,
    pub(super) n_job_clusters: u32,
    started_at: Timestamp,
    unanswered: Vec<ResponseCheck>,
    /// The indices of the runs that have not ended.
    open_runs: Vec<usize>,
    /// How many events of each framework have been examined.
    n_events_seen: [usize; 3],
}

impl ContentionCluster {
    /// Agents `m0`, `m1`, … with these numbers of cores.
    pub(super) fn new(seed: u64, cores: &[u64]) -> Self {
        let mut inner = TestCluster::with_master(seed, MasterConfig::default());
        inner.set_behavior(behavior);
        let config = |name: &str| Config {
            roles: vec![name.parse().unwrap()],
            suppressed: true,
            ..Config::new("127.0.0.1:5050", name)
        };
        let mut services = ServicesEdge::default();
        // No load balancer follows the instances here.
        services.config.shutdown_delay = Duration::ZERO;
        let store = KeyValueStore::local;
        // The queue never restarts here.
        let no_store = Fold::new(StoredQueue::default(), |_, _: QueueRecord| {});
        let mut cluster = Self {
            started_at: inner.now(),
            services: inner.add_framework_with(config("services"), services, store()),
            batch: inner.add_framework_with(config("batch"), BatchEdge::default(), no_store),
            spark: inner.add_framework_with(config("spark"), SparkEdge, store()),
            inner,
            agents: Vec::new(),
            runs: Vec::new(),
            n_job_clusters: 0,
            unanswered: Vec::new(),
            open_runs: Vec::new(),
            n_events_seen: [0; 3],
        };
        cores.iter().for_each(|cores| cluster.add_agent(*cores));
        cluster.advance(1.0);
        cluster
    }

    pub(super) fn add_agent(&mut self, cores: u64) {
        let total = machine_resources(cores).with_scalar(ResourceName::DISK, Fixed::units(10_000));
        self.start_agent(total, |spec| spec);
    }

    /// Returns the agent's index.
    pub(super) fn start_agent(
        &mut self,
        total: Resources,
        configure: impl FnOnce(TestAgentSpec) -> TestAgentSpec,
    ) -> usize {
        let agent = self.agents.len();
        let spec = TestAgentSpec::new(&format!("m{agent}"), &total.to_string());
        self.inner.start_agent(configure(spec));
        self.agents.push(ContentionAgent {
            total,
            stopped_at: None,
        });
        agent
    }

    /// Stops an agent and its tasks. With `unregisters`, it notifies the master first.
    pub(super) fn stop_agent(&mut self, agent: usize, unregisters: bool) {
        match unregisters {
            true => self.inner.stop_agent(&format!("m{agent}")),
            false => self.inner.kill_agent(&format!("m{agent}")),
        }
        self.agents[agent].stopped_at = Some(self.timestamp());
        self.record_runs();
    }

    pub(super) const fn timestamp(&self) -> Timestamp {
        self.inner.now()
    }

    pub(super) fn now(&self) -> f64 {
        self.timestamp().since(self.started_at).as_secs_f64()
    }

    pub(super) fn advance(&mut self, seconds: f64) {
        self.inner.run_for(Duration::from_secs_f64(seconds));
        self.unanswered.retain(|check| !check(&mut self.inner));
        self.record_runs();
        self.examine_events();
    }

    #[track_caller]
    pub(super) fn request(&mut self, request: MasterRequest) -> MasterReply {
        self.inner.operate(request)
    }

    /// Sends a request without waiting, so that several can arrive in the same instant.
    pub(super) fn send<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
        request: <E::Framework as Framework>::Request,
        check: impl Fn(<E::Framework as Framework>::Response) + 'static,
    ) {
        let id = self.inner.send(framework, request);
        self.unanswered.push(Box::new(move |cluster| {
            let Some(outcome) = cluster.take_response(framework, id) else {
                return false;
            };
            check(outcome.unwrap());
            true
        }));
    }

    fn record_runs(&mut self) {
        let seconds = |at: Timestamp| at.since(self.started_at).as_secs_f64();
        let tasks = self.inner.tasks();
        for task in &tasks[self.runs.len()..] {
            let due = lifetime(&[task.command()]).map(|time| task.launched_at + time);
            self.open_runs.push(self.runs.len());
            self.runs.push(ContentionTaskRun {
                name: task.info.name.clone(),
                role: task.role().to_owned(),
                agent: task.hostname[1..].parse().unwrap(),
                cpus: task.resources().cpus().whole(),
                start: seconds(task.launched_at),
                due: due.map_or(f64::INFINITY, seconds),
                end: None,
                preempted_at: None,
            });
        }
        self.open_runs.retain(|index| {
            let run = &mut self.runs[*index];
            // A task that reaches a stopping agent gets no container, so no end is recorded for it.
            let end = tasks[*index].ended_at.or(self.agents[run.agent].stopped_at);
            run.end = end.map(seconds);
            end.is_none()
        });
    }

    /// Marks the victims of preemption, and fails if the master rejected or dropped a framework.
    fn examine_events(&mut self) {
        let (cluster, tasks) = (&self.inner, self.inner.tasks());
        let logs = [
            cluster.events(self.services),
            cluster.events(self.batch),
            cluster.events(self.spark),
        ];
        for (log, n_seen) in logs.into_iter().zip(&mut self.n_events_seen) {
            for event in &log[std::mem::replace(n_seen, log.len())..] {
                match event {
                    Event::Update(update) if update.reason == Some(Reason::ContainerPreempted) => {
                        let index = tasks.iter().rposition(|it| it.id == update.task).unwrap();
                        let at = tasks[index].kill_received_at().unwrap();
                        self.runs[index].preempted_at =
                            Some(at.since(self.started_at).as_secs_f64());
                    }
                    Event::Rejected { .. } | Event::Error(_) | Event::Disconnected { .. } => {
                        panic!("unexpected {event:?}")
                    }
                    _ => {}
                }
            }
        }
    }
}
