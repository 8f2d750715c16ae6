//! The queue in a test cluster that moves only when the test says so.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use allotment_batch::internal::core::{
    QueueCore, QueueEffect, QueueEffects, QueueInput, QueueRecord, QueueSettings, StoredQueue,
};
use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::store::limits::{Cause, LimitError};
use allotment_framework_sdk::{Call, Capability, Config, Event, Task};
use allotment_test_cluster::{
    Behavior, ContainerEvent, FrameworkHandle, MasterConfig, TestAgentSpec, TestCluster, TestEdge,
    TestEdgeContext, TestStorage,
};
use allotment_types::{Role, TaskId, Timestamp};

use super::{QueueDriver, TestQueue, settings};

const SECOND: Duration = Duration::from_secs(1);
/// No test lasts this long.
const NEVER: Duration = Duration::from_secs(10_000_000);

pub(crate) type ClusterQueue = TestQueue<CoreInCluster>;

struct EdgeState {
    /// The settings and the state of the next start.
    settings: QueueSettings,
    stored: StoredQueue,
    effects: QueueEffects,
}

/// Both the edge and the storage of the queue. It keeps the records and effects for the test.
#[derive(Clone)]
struct RecordingEdge(Rc<RefCell<EdgeState>>);

impl TestStorage<QueueCore> for RecordingEdge {
    fn load(&self) -> StoredQueue {
        self.0.borrow().stored.clone()
    }

    fn commit(&mut self, groups: Vec<Vec<QueueRecord>>, _: Cause) -> Result<(), LimitError> {
        let records = groups.into_iter().flatten();
        self.0.borrow_mut().effects.persist.extend(records);
        Ok(())
    }
}

impl TestEdge for RecordingEdge {
    type Framework = QueueCore;

    fn start(&mut self, _: &mut TestEdgeContext<'_, QueueCore>) -> QueueSettings {
        self.0.borrow().settings.clone()
    }

    fn perform(&mut self, effect: QueueEffect, context: &mut TestEdgeContext<'_, QueueCore>) {
        match &effect {
            QueueEffect::Call(call) => context.call(call.clone()),
            QueueEffect::CallWith(call, extras) => context.call_with(call.clone(), extras.clone()),
            _ => {}
        }
        self.0.borrow_mut().effects.then.push(effect);
    }
}

pub(crate) struct CoreInCluster {
    pub(crate) cluster: TestCluster,
    queue: FrameworkHandle<RecordingEdge>,
    edge: RecordingEdge,
}

impl CoreInCluster {
    /// Delivers the messages in flight, and takes the queue's effects.
    fn deliver(&mut self) -> QueueEffects {
        self.cluster.run_for(Duration::ZERO);
        for event in self.cluster.events(self.queue) {
            let is_invalid = matches!(event, Event::Update(it) if it.state == TaskState::TaskError);
            assert!(
                !is_invalid && !matches!(event, Event::Rejected { .. }),
                "{event:?}"
            );
        }
        std::mem::take(&mut self.edge.0.borrow_mut().effects)
    }
}

impl QueueDriver for CoreInCluster {
    fn core(&self) -> &QueueCore {
        self
    }

    fn drive(&mut self, now: Timestamp, input: QueueInput) -> QueueEffects {
        self.cluster.run_for(now.since(self.cluster.now()));
        self.cluster.notify(self.queue, input);
        self.deliver()
    }
}

impl std::ops::Deref for CoreInCluster {
    type Target = QueueCore;

    fn deref(&self) -> &QueueCore {
        self.cluster.core(self.queue).unwrap()
    }
}

impl ClusterQueue {
    pub(crate) fn start() -> Self {
        Self::start_with(settings())
    }

    pub(crate) fn start_with(settings: QueueSettings) -> Self {
        // The master's timers are mostly paused, so nothing may wait for its heartbeats.
        let master = MasterConfig {
            heartbeat_interval: NEVER,
            agent_ping_interval: NEVER,
            ..MasterConfig::default()
        };
        let mut cluster = TestCluster::with_master(7, master);
        cluster.disable_latency();
        cluster.pause_master_timers();
        cluster.set_behavior(|_| Behavior::scripted());
        let config = Config {
            roles: vec![Role::star()],
            suppressed: true,
            capabilities: [Capability::Gpus].into(),
            ..Config::new("127.0.0.1:5050", "batch")
        };
        let edge = RecordingEdge(Rc::new(RefCell::new(EdgeState {
            settings,
            stored: StoredQueue::default(),
            effects: QueueEffects::none(),
        })));
        let queue = cluster.add_framework_with(config, edge.clone(), edge.clone());
        let mut core = CoreInCluster {
            cluster,
            queue,
            edge,
        };
        let _subscription = core.deliver();
        Self {
            now: core.cluster.now(),
            core,
            effects: QueueEffects::none(),
            offers: 0,
        }
    }

    /// Stores all records so far in `directory`, and restarts the queue from it.
    pub(crate) fn restart(&mut self, directory: &Path, settings: QueueSettings) {
        let stored = self.store_and_load(directory);
        let CoreInCluster {
            cluster,
            queue,
            edge,
        } = &mut self.core;
        edge.0.borrow_mut().stored = stored;
        edge.0.borrow_mut().settings = settings;
        cluster.restart(*queue);
        cluster.run_until(SECOND, |it| it.is_subscribed(*queue));
        self.effects = self.core.deliver();
    }

    /// Adds an agent on the queue's machine, and has it offered once, even if no job waits. Returns
    /// the tasks that are launched on it.
    pub(crate) fn offer(&mut self, resources: &str) -> Vec<Task> {
        self.offer_with(resources, |agent| agent)
    }

    /// Like [`Self::offer`], with changes to the agent.
    pub(crate) fn offer_with(
        &mut self,
        resources: &str,
        change: impl FnOnce(TestAgentSpec) -> TestAgentSpec,
    ) -> Vec<Task> {
        self.step(QueueInput::Tick).offers += 1;
        let (name, CoreInCluster { cluster, queue, .. }) =
            (format!("a{}", self.offers), &mut self.core);
        let agent = cluster.add_agent(change(
            TestAgentSpec::new(&name, resources).registering_as("here"),
        ));
        cluster.with_edge(*queue, |_, context| {
            // The master offers nothing to a role that has stated that no task waits.
            context.call(Call::Demand {
                role: Role::star(),
                demand: None,
            });
            context.call(Call::Revive);
        });
        let has_agent = |event: &Event| matches!(event, Event::Offers(offers) if offers.iter().any(|it| it.agent == agent));
        cluster.resume_master_timers();
        cluster.run_until(SECOND, |it| it.events(*queue).iter().any(has_agent));
        cluster.pause_master_timers();
        self.effects.append(self.core.deliver());
        self.core.cluster.deactivate(&name);
        self.launched()
    }

    pub(crate) fn script(&mut self, task: &TaskId, event: ContainerEvent) -> &mut Self {
        self.step(QueueInput::Tick);
        assert!(
            self.core.cluster.script_task(task, event),
            "{task} has no container"
        );
        self.effects.append(self.core.deliver());
        self
    }

    /// Starts a task's container, and waits for the update, which the agent delays for short jobs.
    pub(crate) fn run(&mut self, task: &TaskId) -> &mut Self {
        self.script(task, ContainerEvent::Started)
            .step(QueueInput::Tick)
    }

    /// Makes a task exit with this code, after starting it if necessary.
    pub(crate) fn exit(&mut self, task: &TaskId, code: i32) -> &mut Self {
        if self.core.cluster.running_tasks().all(|it| it.id != *task) {
            self.run(task);
        }
        self.script(task, ContainerEvent::Exited(code))
    }
}
