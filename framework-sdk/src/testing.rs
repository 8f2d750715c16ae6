//! Drive a framework's core without a cluster.
//!
//! [`Harness`] acts as the master and its agents for a closure that takes events and returns calls.
//! It enforces the rules: every offer is answered and used once, tasks are valid and fit into their
//! offers, and ids are unique among live tasks. Unacknowledged updates are sent again. It offers in
//! one role and has no filters: offers are made when the test requests them.
//!
//! To test a [`Framework`](crate::runtime::Framework) against the real master, with its plan,
//! quotas, durable state and faults, use the crate `allotment-test-cluster`.
//!
//! ```
//! use allotment_framework_sdk::testing::Harness;
//! use allotment_framework_sdk::{Command, Event, Task};
//!
//! // A framework that runs one task on the first offer it gets, and declines all others.
//! let (id, resources) = ("t1".parse().unwrap(), "cpus:1; mem:32".parse().unwrap());
//! let mut waiting = vec![Task::new(id, resources, Command::Shell("true".to_owned()))];
//! let mut cluster = Harness::new(|_now, event| match event {
//!     Event::Offers(offers) => {
//!         let answers = offers.into_iter().map(|offer| offer.accept(std::mem::take(&mut waiting)));
//!         answers.collect()
//!     }
//!     Event::Update(update) => update.acknowledgement().into_iter().collect(),
//!     _ => Vec::new(),
//! });
//! cluster.agent("a1", "cpus:4; mem:1024");
//! cluster.agent("a2", "cpus:4; mem:1024");
//! cluster.subscribed();
//! cluster.offer();
//! assert_eq!(cluster.launched(), ["t1"]);
//! cluster.finished("t1");
//! assert!(cluster.live().is_empty() && cluster.unacknowledged().is_empty());
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_proto::allot::TaskExit;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_types::{AgentId, FrameworkId, Lot, OfferId, Resources, Role, TaskId, Timestamp};
use bytes::Bytes;

use crate::api::{
    Call, Event, InverseOffer, Offer, Operation, Task, TaskState, Unavailability, Update,
};
use crate::wants::{Demand, OfferRequirements, Pending};
use crate::wire;

mod executors;
mod launch;
mod offers;
mod rules;
mod updates;

use executors::HarnessExecutors;
use launch::HarnessLaunchMode;
use offers::HarnessOffers;
use updates::HarnessUpdates;

/// A cluster of fake agents around a framework. Its methods panic with an explanation if the
/// framework breaks a rule or the test names something that does not exist.
#[derive(Debug)]
pub struct Harness<F> {
    framework: F,
    now: Timestamp,
    id: FrameworkId,
    role: Role,
    agents: BTreeMap<AgentId, HarnessAgent>,
    offers: HarnessOffers,
    tasks: BTreeMap<TaskId, HarnessTask>,
    executors: HarnessExecutors,
    updates: HarnessUpdates,
    events: VecDeque<Event>,
    calls: Vec<Call>,
    suppressed: bool,
    demands: BTreeMap<Role, Demand>,
    pending: BTreeMap<Role, Vec<Pending>>,
    wants: OfferRequirements,
    inverse_offers: BTreeMap<OfferId, AgentId>,
    /// For each agent whose inverse offer was answered, whether the framework accepted it.
    inverse_offer_responses: BTreeMap<AgentId, bool>,
    torn_down: bool,
    /// The source of offer ids and update uuids.
    counter: u64,
}

#[derive(Debug)]
struct HarnessAgent {
    free: Resources,
}

#[derive(Debug)]
struct HarnessTask {
    agent: AgentId,
    task: Task,
    state: TaskState,
}

impl<F: FnMut(Timestamp, Event) -> Vec<Call>> Harness<F> {
    /// A cluster without agents.
    pub fn new(framework: F) -> Self {
        Self {
            framework,
            now: Timestamp::from_secs(1_000_000),
            id: parse("F1"),
            role: Role::star(),
            agents: BTreeMap::new(),
            offers: HarnessOffers::default(),
            tasks: BTreeMap::new(),
            executors: HarnessExecutors::default(),
            updates: HarnessUpdates::default(),
            events: VecDeque::new(),
            calls: Vec::new(),
            suppressed: false,
            demands: BTreeMap::new(),
            pending: BTreeMap::new(),
            wants: OfferRequirements::default(),
            inverse_offers: BTreeMap::new(),
            inverse_offer_responses: BTreeMap::new(),
            torn_down: false,
            counter: 0,
        }
    }

    /// Makes offers in this role instead of `*`.
    #[must_use]
    pub fn in_role(mut self, role: &str) -> Self {
        self.role = parse(role);
        self
    }

    /// The current virtual time.
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Advances time. Unacknowledged updates are sent again after 10 s, and then with backoff.
    /// Nothing else happens.
    pub fn advance(&mut self, time: Duration) {
        self.now = self.now + time;
        self.repeat_updates(false);
    }

    fn repeat_updates(&mut self, include_not_due: bool) {
        for update in self.updates.retries(self.now, include_not_due) {
            self.deliver(Event::Update(update));
        }
    }

    /// Adds an agent that has `resources`, such as "cpus:4; mem:1024; ports:[31000-31009]".
    pub fn agent(&mut self, name: &str, resources: &str) {
        let free = parse(resources);
        self.agents.insert(parse(name), HarnessAgent { free });
    }

    /// Delivers the subscription event, and then every unacknowledged update again.
    pub fn subscribed(&mut self) {
        let framework = self.id.clone();
        self.deliver(Event::Subscribed { framework });
        self.repeat_updates(true);
    }

    /// Disconnects the framework from its master. Its offers become invalid.
    pub fn disconnected(&mut self) {
        for (_, (agent, resources)) in self.offers.take_all() {
            self.release(&agent, &resources);
        }
        let reason = "disconnected by the test".to_owned();
        self.deliver(Event::Disconnected { reason });
    }

    /// Offers all free resources, in one offer for each agent. Does nothing while the framework
    /// suppresses offers.
    pub fn offer(&mut self) {
        if self.suppressed {
            return;
        }
        let mut offers = Vec::new();
        for (agent, state) in &mut self.agents {
            if state.free.is_empty() {
                continue;
            }
            self.counter += 1;
            let id: OfferId = parse(&format!("O{}", self.counter));
            let resources = std::mem::take(&mut state.free);
            self.offers
                .add(id.clone(), agent.clone(), resources.clone());
            offers.push(Offer {
                id,
                agent: agent.clone(),
                hostname: agent.to_string(),
                agent_url: format!("http://{agent}:5051"),
                role: self.role.clone(),
                resources,
                attributes: Vec::new(),
                domain: None,
                unavailability: None,
            });
        }
        if !offers.is_empty() {
            self.deliver(Event::Offers(offers));
        }
    }

    /// Sends an inverse offer for an agent that becomes permanently unavailable after `after`.
    pub fn ask_to_leave(&mut self, name: &str, after: Duration) {
        let agent: AgentId = parse(name);
        assert!(self.agents.contains_key(&agent), "agent {agent} not found");
        self.counter += 1;
        let id: OfferId = parse(&format!("O{}", self.counter));
        self.inverse_offers.insert(id.clone(), agent.clone());
        let unavailability = Unavailability {
            start: self.now + after,
            duration: None,
        };
        self.deliver(Event::InverseOffers(vec![InverseOffer {
            id,
            agent,
            unavailability,
        }]));
    }

    /// The framework's response to the inverse offer for this agent: whether it will vacate the
    /// agent.
    pub fn is_leaving(&self, name: &str) -> Option<bool> {
        self.inverse_offer_responses
            .get(&parse::<AgentId>(name))
            .copied()
    }

    /// The framework's latest demand in the role of the harness.
    pub fn demand(&self) -> Option<&Demand> {
        self.demands.get(&self.role)
    }

    /// The pending tasks that the framework stated in the role of the harness.
    pub fn pending(&self) -> Option<&[Pending]> {
        self.pending.get(&self.role).map(Vec::as_slice)
    }

    /// The framework's latest requirements for offers.
    pub fn wants(&self) -> &OfferRequirements {
        &self.wants
    }

    /// Rescinds every outstanding offer.
    pub fn rescind(&mut self) {
        for (offer, (agent, resources)) in self.offers.take_all() {
            self.release(&agent, &resources);
            self.deliver(Event::Rescinded(offer));
        }
    }

    /// The task's agent reports TASK_RUNNING.
    pub fn running(&mut self, task: &str) {
        self.update(task, TaskState::TaskRunning);
    }

    /// The task ends with exit code 0.
    pub fn finished(&mut self, task: &str) {
        self.report_state(task, TaskState::TaskFinished, Some(0), None);
    }

    /// The task ends with `code`.
    pub fn failed(&mut self, task: &str, code: i32) {
        self.report_state(task, TaskState::TaskFailed, Some(code), None);
    }

    /// The task ends because it was killed.
    pub fn killed(&mut self, task: &str) {
        self.report_state(task, TaskState::TaskKilled, None, None);
    }

    /// Removes the agent and its tasks.
    pub fn agent_lost(&mut self, name: &str) {
        let agent: AgentId = parse(name);
        assert!(
            self.agents.remove(&agent).is_some(),
            "agent {agent} not found"
        );
        self.offers.forget_agent(&agent);
        self.executors.forget_agent(&agent);
        self.deliver(Event::AgentLost(agent.clone()));
        let on_agent = self.tasks.iter().filter(|(_, t)| t.agent == agent);
        for task in on_agent.map(|(id, _)| id.to_string()).collect::<Vec<_>>() {
            self.report_state(&task, TaskState::TaskGone, None, Some(Reason::AgentRemoved));
        }
    }

    /// The task's agent reports `state`.
    pub fn update(&mut self, task: &str, state: TaskState) {
        self.report_state(task, state, None, None);
    }

    fn report_state(
        &mut self,
        task: &str,
        state: TaskState,
        code: Option<i32>,
        reason: Option<Reason>,
    ) {
        let task: TaskId = parse(task);
        let Some(launched) = self.tasks.get_mut(&task) else {
            panic!("task {task} is not live, so it cannot become {state:?}");
        };
        launched.state = state;
        let agent = launched.agent.clone();
        if allotment_proto::convert::is_terminal(state)
            && let Some(launched) = self.tasks.remove(&task)
        {
            self.release(&agent, &launched.task.resources);
            if let Some(executor_resources) = self.executors.remove_task(&agent, &task) {
                self.release(&agent, &executor_resources);
            }
        }
        self.counter += 1;
        let mut uuid = [0; 16];
        uuid[..8].copy_from_slice(&self.counter.to_be_bytes());
        let uuid = Bytes::copy_from_slice(&uuid);
        let update = Update {
            task,
            agent: Some(agent),
            state,
            message: None,
            reason,
            source: Source::Agent,
            exit: code.map(|code| TaskExit {
                code: Some(code),
                ..TaskExit::default()
            }),
            sandbox: None,
            healthy: None,
            timestamp: self.now.as_secs_f64(),
            uuid: Some(uuid.clone()),
        };
        self.updates.add(self.now, uuid, &update);
        self.deliver(Event::Update(update));
    }

    /// Delivers any event to the framework and performs its calls.
    pub fn deliver(&mut self, event: Event) {
        self.events.push_back(event);
        while let Some(event) = self.events.pop_front() {
            let calls = (self.framework)(self.now, event);
            self.perform(calls);
        }
    }

    /// Performs calls that the framework made on its own, for example on a timer.
    pub fn perform(&mut self, calls: Vec<Call>) {
        for call in calls {
            assert!(
                !self.torn_down,
                "{} was called after the teardown",
                wire::call_name(&call)
            );
            self.calls.push(call.clone());
            match call {
                Call::Accept {
                    agent,
                    offers,
                    tasks,
                    ..
                } => {
                    let mut pool = self.take_offered_resources(&agent, &offers);
                    self.launch(&agent, &mut pool, tasks, HarnessLaunchMode::Carved);
                    self.release(&agent, &pool);
                }
                Call::Operate {
                    agent,
                    offers,
                    operations,
                    ..
                } => self.operate(&agent, &offers, operations),
                Call::Demand { role, demand } => {
                    match demand {
                        Some(demand) => self.demands.insert(role, demand),
                        None => self.demands.remove(&role),
                    };
                }
                Call::Pending { role, tasks } => {
                    match tasks {
                        Some(tasks) => self.pending.insert(role, tasks),
                        None => self.pending.remove(&role),
                    };
                }
                Call::Update { wants, .. } => self.wants = wants,
                Call::AcceptInverse { offers, .. } => self.on_inverse_offer_response(offers, true),
                Call::DeclineInverse { offers, .. } => {
                    self.on_inverse_offer_response(offers, false)
                }
                Call::Decline { offers, .. } => {
                    for offer in offers {
                        let (agent, resources) = self.offers.take(&offer);
                        self.release(&agent, &resources);
                    }
                }
                Call::Acknowledge { uuid, task, .. } => {
                    self.updates.acknowledge(&uuid, &task);
                }
                Call::Reconcile(tasks) => self.reconcile(tasks),
                Call::Revive => self.suppressed = false,
                Call::Suppress => self.suppressed = true,
                Call::Teardown => {
                    self.torn_down = true;
                    self.offers.take_all();
                }
                Call::ShutdownExecutor { agent, executor } => {
                    if let Some(executor_resources) = self.executors.shut_down(&agent, &executor) {
                        self.release(&agent, &executor_resources);
                    }
                }
                Call::Kill { .. } | Call::Message { .. } => {}
            }
        }
    }

    fn on_inverse_offer_response(&mut self, offers: Vec<OfferId>, leaving: bool) {
        for offer in offers {
            match self.inverse_offers.remove(&offer) {
                Some(agent) => self.inverse_offer_responses.insert(agent, leaving),
                None => panic!("inverse offer {offer} not found"),
            };
        }
    }

    /// Consumes these offers and returns the sum of their resources.
    fn take_offered_resources(&mut self, agent: &AgentId, offers: &[OfferId]) -> Resources {
        let mut pool = Resources::EMPTY;
        for offer in offers {
            let (offer_agent, resources) = self.offers.take(offer);
            assert_eq!(
                offer_agent, *agent,
                "offer {offer} belongs to another agent"
            );
            pool.add(&resources);
        }
        pool
    }

    fn operate(&mut self, agent: &AgentId, offers: &[OfferId], operations: Vec<Operation>) {
        let mut pool = self.take_offered_resources(agent, offers);
        for operation in operations {
            let (from, to) = match operation {
                Operation::Launch(tasks) => {
                    self.launch(agent, &mut pool, tasks, HarnessLaunchMode::Exact);
                    continue;
                }
                Operation::LaunchGroup { executor, tasks } => {
                    assert!(
                        !tasks.is_empty(),
                        "a task group is empty; add at least one task"
                    );
                    self.launch(agent, &mut pool, tasks, HarnessLaunchMode::Group(&executor));
                    continue;
                }
                Operation::Reserve(to) => (unreserved(&to), to),
                Operation::Unreserve(from) => {
                    let to = unreserved(&from);
                    (from, to)
                }
                Operation::Create(to) => (to.relotted(Lot::without_volume), to),
                Operation::Destroy(from) => {
                    let to = from.relotted(Lot::without_volume);
                    (from, to)
                }
            };
            assert!(
                pool.contains(&from),
                "cannot convert {from} to {to}: the offers contain only {pool}"
            );
            pool.subtract(&from);
            pool.add(&to);
        }
        self.release(agent, &pool);
    }

    fn reconcile(&mut self, requested: Vec<(TaskId, Option<AgentId>)>) {
        let requested = if requested.is_empty() {
            self.tasks.keys().cloned().collect()
        } else {
            requested
                .into_iter()
                .map(|(task, _)| task)
                .collect::<Vec<_>>()
        };
        for task in requested {
            let live_task = self.tasks.get(&task);
            self.events.push_back(Event::Update(Update {
                agent: live_task.map(|launched| launched.agent.clone()),
                state: live_task.map_or(TaskState::TaskUnknown, |launched| launched.state),
                task,
                message: None,
                reason: Some(Reason::Reconciliation),
                source: Source::Master,
                exit: None,
                sandbox: None,
                healthy: None,
                timestamp: self.now.as_secs_f64(),
                uuid: None,
            }));
        }
    }

    fn release(&mut self, agent: &AgentId, resources: &Resources) {
        if let Some(agent) = self.agents.get_mut(agent) {
            agent.free.add(resources);
        }
    }

    /// Takes the calls made since they were last taken, in order.
    pub fn calls(&mut self) -> Vec<Call> {
        std::mem::take(&mut self.calls)
    }

    /// Takes the calls made since they were last taken, and returns the ids of the tasks that they
    /// launched, in order.
    pub fn launched(&mut self) -> Vec<String> {
        let calls = self.calls().into_iter();
        calls
            .flat_map(|call| match call {
                Call::Accept { tasks, .. } => tasks,
                Call::Operate { operations, .. } => {
                    let tasks = operations
                        .into_iter()
                        .filter_map(|operation| match operation {
                            Operation::Launch(tasks) | Operation::LaunchGroup { tasks, .. } => {
                                Some(tasks)
                            }
                            _ => None,
                        });
                    tasks.flatten().collect()
                }
                _ => Vec::new(),
            })
            .map(|task| task.id.to_string())
            .collect()
    }

    /// A live task as it was launched.
    pub fn task(&self, task: &str) -> &Task {
        match self.tasks.get(&parse::<TaskId>(task)) {
            Some(launched) => &launched.task,
            None => panic!("task {task} is not live"),
        }
    }

    /// The ids of live tasks, sorted.
    pub fn live(&self) -> Vec<String> {
        self.tasks.keys().map(ToString::to_string).collect()
    }

    /// The tasks with updates that were not acknowledged yet.
    pub fn unacknowledged(&self) -> Vec<String> {
        self.updates.tasks().map(ToString::to_string).collect()
    }

    /// How many offers the framework neither used nor declined.
    pub fn held_offers(&self) -> usize {
        self.offers.len()
    }

    /// Whether the framework has suppressed offers.
    pub fn is_suppressed(&self) -> bool {
        self.suppressed
    }

    /// Whether the framework was torn down.
    pub fn is_torn_down(&self) -> bool {
        self.torn_down
    }
}

/// The resources without the innermost reservation of each.
fn unreserved(resources: &Resources) -> Resources {
    resources.relotted(|lot| {
        lot.with(|info| {
            info.reservations.pop();
        })
    })
}

fn parse<T: std::str::FromStr>(text: &str) -> T
where
    T::Err: std::fmt::Display,
{
    match text.parse() {
        Ok(value) => value,
        Err(error) => panic!("{text:?}: {error}"),
    }
}
