//! Helpers for scenarios: a simulated cluster around the pure core.
//!
//! Every step is checked: records reach the store before effects happen, a launch fits its offer
//! and is persisted before it is sent, and task ids are never reused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::api::{
    Attribute, AttributeValue, Call, Event, InverseOffer, Offer, Operation, Reason, Source, Task,
    TaskState, Unavailability, Update,
};
use allotment_framework_sdk::{Extras, Pending};
use allotment_routes::wire::{DefinitionStatus, ServiceDefinition, ServiceDefinitions};
use allotment_services::ServicesConfig;
use allotment_services::core::events::MarathonEvent;
use allotment_services::core::health::HealthProbeOutcome;
use allotment_services::core::id::{AppId, AppVersion};
use allotment_services::core::response::ServicesResponse;
use allotment_services::core::why::AgentCapacity;
use allotment_services::core::{
    InstanceProbe, ServicesCore, ServicesEffect, ServicesInput, ServicesSettings, constraint,
    request,
};
use allotment_types::{AgentId, Lot, OfferId, Resources, Role, TaskId, Timestamp};
use bytes::Bytes;
use serde_json::Value;

pub(crate) struct ScenarioAgent {
    pub(crate) total: Resources,
    pub(crate) free: Resources,
    pub(crate) attributes: Vec<String>,
    /// `region/zone`.
    pub(crate) domain: Option<&'static str>,
    /// None of the agent's resources is offered.
    pub(crate) drained: bool,
    /// The agent's maintenance window.
    pub(crate) maintenance: Option<Unavailability>,
}

pub(crate) struct ScenarioTask {
    pub(crate) task: Task,
    pub(crate) agent: AgentId,
    pub(crate) state: TaskState,
    pub(crate) kill_wanted: bool,
}

pub(crate) struct ServicesScenario {
    pub(crate) core: ServicesCore,
    pub(crate) now: Timestamp,
    pub(crate) store: BTreeMap<String, Vec<u8>>,
    pub(crate) agents: BTreeMap<AgentId, ScenarioAgent>,
    pub(crate) tasks: BTreeMap<TaskId, ScenarioTask>,
    pub(crate) wants_offers: bool,
    /// The instances that the framework reported as waiting.
    pub(crate) pending: Vec<Pending>,
    pub(crate) revives: usize,
    pub(crate) probes: Vec<InstanceProbe>,
    /// The published events.
    pub(crate) events: Vec<MarathonEvent>,
    /// The pending requests to resolve tags.
    pub(crate) tags: Vec<(AppId, AppVersion, String)>,
    pub(crate) reconciled: Vec<TaskId>,
    /// The readiness reports that the master received, in order.
    pub(crate) readiness: Vec<(TaskId, bool)>,
    /// The names and routes that the master has, by app.
    pub(crate) definitions: BTreeMap<String, ServiceDefinition>,
    pub(crate) settings: ServicesSettings,
    /// The master rejects reservations and volumes.
    pub(crate) refuses_operations: bool,
    /// The accepted requests to vacate an agent.
    pub(crate) vacated: Vec<OfferId>,
    /// The largest environment size in one ACCEPT, in bytes.
    pub(crate) largest_accept: usize,
    offers: BTreeMap<String, (AgentId, Resources)>,
    n_offers: u64,
    /// The extras of the latest launch that had any.
    pub(crate) extras: Extras,
    /// The roles that the framework has.
    pub(crate) roles: Vec<Role>,
    used_ids: BTreeSet<TaskId>,
    unacknowledged: BTreeMap<Bytes, TaskId>,
    n_updates: u64,
    n_operations: usize,
    answer: Option<ServicesResponse>,
    seed: u64,
}

impl ServicesScenario {
    /// A cluster without agents and a framework that is subscribed.
    pub(crate) fn new() -> Self {
        Self::with(ServicesConfig::default())
    }

    /// Instances are killed without a shutdown delay.
    pub(crate) fn with(config: ServicesConfig) -> Self {
        Self::with_delay(&ServicesConfig {
            shutdown_delay: Duration::ZERO,
            ..config
        })
    }

    pub(crate) fn with_delay(config: &ServicesConfig) -> Self {
        let settings = ServicesSettings::from(config);
        let mut world = Self {
            core: ServicesCore::new(settings.clone(), 7),
            now: Timestamp::from_secs(1_700_000_000),
            store: BTreeMap::new(),
            agents: BTreeMap::new(),
            tasks: BTreeMap::new(),
            wants_offers: false,
            pending: Vec::new(),
            revives: 0,
            probes: Vec::new(),
            events: Vec::new(),
            tags: Vec::new(),
            reconciled: Vec::new(),
            readiness: Vec::new(),
            definitions: BTreeMap::new(),
            settings,
            refuses_operations: false,
            vacated: Vec::new(),
            largest_accept: 0,
            offers: BTreeMap::new(),
            n_offers: 0,
            extras: Extras::default(),
            roles: Vec::new(),
            used_ids: BTreeSet::new(),
            unacknowledged: BTreeMap::new(),
            n_updates: 0,
            n_operations: 0,
            answer: None,
            seed: 7,
        };
        world.subscribed();
        world
    }

    pub(crate) fn agent(mut self, name: &str, resources: &str) -> Self {
        self.add_agent(name, resources, &[]);
        self
    }

    pub(crate) fn add_agent(&mut self, name: &str, resources: &str, attributes: &[&str]) {
        let total: Resources = resources.parse().unwrap();
        let agent = ScenarioAgent {
            free: total.clone(),
            total,
            attributes: attributes.iter().map(|a| (*a).to_owned()).collect(),
            domain: None,
            drained: false,
            maintenance: None,
        };
        self.agents.insert(name.parse().unwrap(), agent);
    }

    pub(crate) fn subscribed(&mut self) {
        self.roles = vec![self.settings.role.clone()];
        let framework = "F1".parse().unwrap();
        self.event(Event::Subscribed { framework });
        self.report_routes(&DefinitionStatus {
            is_complete: true,
            ..DefinitionStatus::default()
        });
    }

    /// The master's status of the definitions.
    pub(crate) fn report_routes(&mut self, status: &DefinitionStatus) {
        self.event(Event::Executor {
            agent: allotment_routes::MASTER_AGENT_ID.parse().unwrap(),
            executor: allotment_routes::ROUTES_EXECUTOR_ID.parse().unwrap(),
            news: allotment_framework_sdk::api::ExecutorEvent::Message(
                prost::Message::encode_to_vec(status).into(),
            ),
        });
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.step(ServicesInput::Event(event));
    }

    pub(crate) fn step(&mut self, input: ServicesInput) {
        let effects = self.core.step(self.now, input);
        for record in effects.persist {
            match record.value {
                Some(value) => self.store.insert(record.key, value),
                None => self.store.remove(&record.key),
            };
        }
        for effect in effects.then {
            match effect {
                ServicesEffect::Call(call) => self.on_call(call),
                ServicesEffect::CallWith(_, extras) if !extras.readiness().is_empty() => {
                    self.readiness.extend_from_slice(extras.readiness());
                }
                ServicesEffect::CallWith(call, extras) => {
                    if !matches!(call, Call::Pending { .. }) {
                        self.extras = extras;
                    }
                    self.on_call(call);
                }
                ServicesEffect::Respond { answer, .. } => {
                    assert!(self.answer.is_none(), "a request was answered twice");
                    self.answer = Some(answer);
                }
                ServicesEffect::Probe(probe) => self.probes.push(probe),
                ServicesEffect::Publish(told) => self.events.push(told),
                ServicesEffect::ResolveTag {
                    app,
                    version,
                    image,
                } => self.tags.push((app, version, image)),
            }
        }
    }

    fn on_call(&mut self, call: Call) {
        match call {
            Call::Accept {
                agent,
                offers,
                tasks,
                ..
            } => {
                let mut held = Resources::EMPTY;
                for offer in offers {
                    let (on, resources) = self
                        .offers
                        .remove(offer.as_str())
                        .expect("an outstanding offer");
                    assert_eq!(on, agent);
                    held.add(&resources);
                }
                let env = tasks.iter().flat_map(|task| task.env.values());
                self.largest_accept = self.largest_accept.max(env.map(String::len).sum());
                for task in tasks {
                    assert!(held.contains(&task.resources), "{} does not fit", task.id);
                    held.subtract(&task.resources);
                    assert!(self.used_ids.insert(task.id.clone()), "{} again", task.id);
                    let instance = task.id.as_str().rsplitn(3, '.').last().unwrap();
                    let key = format!("instance/{instance}");
                    assert!(self.store.contains_key(&key), "{key} is not durable");
                    let free = &mut self.agents.get_mut(&agent).unwrap().free;
                    free.subtract(&task.resources);
                    let live = ScenarioTask {
                        agent: agent.clone(),
                        state: TaskState::TaskStaging,
                        kill_wanted: false,
                        task,
                    };
                    self.tasks.insert(live.task.id.clone(), live);
                }
            }
            Call::Decline { offers, .. } => {
                for offer in offers {
                    self.offers
                        .remove(offer.as_str())
                        .expect("an outstanding offer");
                }
            }
            Call::Revive => {
                self.wants_offers = true;
                self.revives += 1;
            }
            Call::Suppress => self.wants_offers = false,
            Call::Kill { task, .. } => {
                if let Some(live) = self.tasks.get_mut(&task) {
                    live.kill_wanted = true;
                }
            }
            Call::Acknowledge { uuid, task, .. } => {
                assert_eq!(self.unacknowledged.remove(&uuid), Some(task));
            }
            Call::Reconcile(tasks) => {
                self.reconciled
                    .extend(tasks.into_iter().map(|(task, _)| task));
            }
            Call::AcceptInverse { offers, .. } => self.vacated.extend(offers),
            Call::Update { roles, .. } => self.roles = roles,
            Call::Operate {
                agent,
                offers,
                operations,
                refuse_for,
            } if matches!(
                operations[0],
                Operation::Launch(_) | Operation::LaunchGroup { .. }
            ) =>
            {
                let tasks = operations.into_iter().flat_map(launched).collect();
                self.on_call(Call::Accept {
                    agent,
                    offers,
                    tasks,
                    refuse_for,
                });
            }
            Call::Operate {
                agent,
                offers,
                operations,
                ..
            } => self.on_operations(&agent, &offers, operations),
            Call::Pending { tasks, .. } => self.pending = tasks.unwrap_or_default(),
            Call::Message { data, .. } => {
                let sent: ServiceDefinitions = prost::Message::decode(data).unwrap();
                let is_kept = |key: &String| {
                    sent.only
                        .as_ref()
                        .is_none_or(|only| only.keys.contains(key))
                };
                self.definitions
                    .retain(|key, _| is_kept(key) && !sent.removed.contains(key));
                self.definitions
                    .extend(sent.definitions.into_iter().map(|it| (it.key.clone(), it)));
            }
            unheard @ (Call::Demand { .. }
            | Call::ShutdownExecutor { .. }
            | Call::DeclineInverse { .. }
            | Call::Teardown) => panic!("services never says {unheard:?}"),
        }
    }

    /// Applies operations to an agent's resources, as the master does.
    fn on_operations(&mut self, agent: &AgentId, offers: &[OfferId], operations: Vec<Operation>) {
        for offer in offers {
            let (on, _) = self.offers.remove(offer.as_str()).expect("an offer");
            assert_eq!(on, *agent);
        }
        if self.refuses_operations {
            return;
        }
        let free = &mut self.agents.get_mut(agent).unwrap().free;
        self.n_operations += operations.len();
        for operation in operations {
            let (from, to) = match operation {
                Operation::Reserve(to) => (to.declared(), to),
                Operation::Unreserve(from) => (from.clone(), from.declared()),
                Operation::Create(to) => (to.relotted(Lot::without_volume), to),
                Operation::Destroy(from) => (from.clone(), from.relotted(Lot::without_volume)),
                launch => panic!("launched beside others: {launch:?}"),
            };
            assert!(free.contains(&from), "{from} is not in {free}");
            free.subtract(&from);
            free.add(&to);
        }
    }

    /// Sends a REST request and returns its response.
    pub(crate) fn ask(&mut self, method: &str, target: &str, body: &str) -> ServicesResponse {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        match request::parse_request(method, path, query, body.as_bytes()) {
            Ok(request) => {
                if matches!(
                    request,
                    request::ServicesRequest::Why { .. } | request::ServicesRequest::Attention
                ) {
                    let rooms = self.agent_capacities();
                    self.step(ServicesInput::Agents(rooms));
                }
                self.step(ServicesInput::Request { id: 1, request });
                self.answer.take().expect("an answer")
            }
            Err(answer) => answer,
        }
    }

    pub(crate) fn get(&mut self, target: &str) -> Value {
        let answer = self.ask("GET", target, "");
        assert_eq!(answer.status, 200, "{target}: {answer:?}");
        answer.body.unwrap()
    }

    pub(crate) fn post(&mut self, body: &str) -> ServicesResponse {
        self.ask("POST", "/v2/apps", body)
    }

    fn agent_capacities(&self) -> Vec<AgentCapacity> {
        self.agents
            .iter()
            .map(|(id, agent)| AgentCapacity {
                id: id.to_string(),
                hostname: host(id),
                active: true,
                attributes: constraint::ConstraintFields::from_texts(&host(id), &agent.attributes),
                total: agent.total.clone(),
                free: agent.free.clone(),
            })
            .collect()
    }

    /// Offers the free resources of every agent, as one event.
    pub(crate) fn offer(&mut self) {
        let names: Vec<AgentId> = self.agents.keys().cloned().collect();
        self.offer_of(&names);
    }

    pub(crate) fn offer_of(&mut self, names: &[AgentId]) {
        for role in self.roles.clone() {
            self.offer_in(names, &role);
        }
    }

    fn offer_in(&mut self, names: &[AgentId], role: &Role) {
        let mut offers = Vec::new();
        for name in names {
            let agent = &self.agents[name];
            if agent.free.is_empty() || agent.drained {
                continue;
            }
            self.n_offers += 1;
            let id = format!("O{}", self.n_offers);
            self.offers
                .insert(id.clone(), (name.clone(), agent.free.clone()));
            let attributes = agent.attributes.iter().filter_map(|a| a.split_once(':'));
            offers.push(Offer {
                id: id.parse().unwrap(),
                agent: name.clone(),
                hostname: host(name),
                agent_url: "http://10.0.0.1:5051".to_owned(),
                role: role.clone(),
                resources: agent.free.filter(|_, lot| lot.is_open_to(role)),
                attributes: attributes
                    .map(|(name, value)| Attribute {
                        name: name.to_owned(),
                        value: AttributeValue::Text(value.to_owned()),
                    })
                    .collect(),
                domain: agent.domain.map(|domain| domain.parse().unwrap()),
                unavailability: agent.maintenance,
            });
        }
        self.event(Event::Offers(offers));
        assert!(
            self.offers.is_empty(),
            "offers are answered in the turn they come in"
        );
    }

    /// Schedules a one-hour maintenance window for an agent, starting `after` this time.
    pub(crate) fn schedule_maintenance(&mut self, name: &str, after: Duration) {
        let id: AgentId = name.parse().unwrap();
        let window = Unavailability {
            start: self.now + after,
            duration: Some(Duration::from_secs(3600)),
        };
        self.agents.get_mut(&id).unwrap().maintenance = Some(window);
        self.event(Event::InverseOffers(vec![InverseOffer {
            id: format!("leave-{name}").parse().unwrap(),
            agent: id,
            unavailability: window,
        }]));
    }

    /// An operator drains an agent.
    pub(crate) fn drain(&mut self, name: &str) {
        let id: AgentId = name.parse().unwrap();
        self.agents.get_mut(&id).unwrap().drained = true;
        self.event(Event::InverseOffers(vec![InverseOffer {
            id: format!("leave-{name}").parse().unwrap(),
            agent: id,
            unavailability: Unavailability {
                start: self.now,
                duration: None,
            },
        }]));
    }

    /// The ids of an app's tasks that the REST API shows in this state.
    pub(crate) fn shown(&mut self, app: &str, state: &str) -> Vec<TaskId> {
        let all = self.get(&format!("/v2/apps{app}/tasks"));
        let tasks = all["tasks"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|task| task["state"] == state);
        tasks
            .map(|task| task["id"].as_str().unwrap().parse().unwrap())
            .collect()
    }

    /// Cancels an agent's maintenance window.
    pub(crate) fn cancel_maintenance(&mut self, name: &str) {
        self.agents
            .get_mut(&name.parse().unwrap())
            .unwrap()
            .maintenance = None;
        let request = format!("leave-{name}").parse().unwrap();
        self.event(Event::InverseRescinded(request));
    }

    /// Runs the cluster for this many seconds.
    pub(crate) fn run_for(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.pass(Duration::from_secs(1));
            self.settle();
        }
    }

    /// The number of tasks on each agent, excluding those being killed.
    pub(crate) fn tasks_per_agent(&self) -> BTreeMap<&str, usize> {
        let mut per_agent: BTreeMap<&str, usize> =
            self.agents.keys().map(|id| (id.as_str(), 0)).collect();
        for live in self.tasks.values().filter(|live| !live.kill_wanted) {
            *per_agent.entry(live.agent.as_str()).or_insert(0) += 1;
        }
        per_agent
    }

    /// Sends an update for a live task.
    pub(crate) fn update(&mut self, task: &TaskId, state: TaskState, message: &str) {
        self.update_because(task, state, message, None);
    }

    pub(crate) fn update_because(
        &mut self,
        task: &TaskId,
        state: TaskState,
        message: &str,
        reason: Option<Reason>,
    ) {
        self.send_update(task, state, message, reason, None);
    }

    /// Reports the result of an agent's health check for a running task.
    pub(crate) fn report_health(&mut self, task: &TaskId, healthy: bool, message: &str) {
        let reason = Some(Reason::TaskHealthCheckStatusUpdated);
        self.send_update(task, TaskState::TaskRunning, message, reason, Some(healthy));
    }

    fn send_update(
        &mut self,
        task: &TaskId,
        state: TaskState,
        message: &str,
        reason: Option<Reason>,
        healthy: Option<bool>,
    ) {
        let update = self.build_update(task, state, message, reason, healthy);
        self.event(Event::Update(update));
        self.all_acknowledged();
    }

    fn all_acknowledged(&self) {
        assert!(
            self.unacknowledged.is_empty(),
            "an update was not acknowledged"
        );
    }

    /// Builds the master's update for a task in this new state.
    fn build_update(
        &mut self,
        task: &TaskId,
        state: TaskState,
        message: &str,
        reason: Option<Reason>,
        healthy: Option<bool>,
    ) -> Update {
        let live = self.tasks.get_mut(task).expect("a live task");
        live.state = state;
        let agent = live.agent.clone();
        if allotment_framework_sdk::api::TaskState::TaskUnreachable != state && is_terminal(state) {
            let live = self.tasks.remove(task).unwrap();
            if let Some(agent) = self.agents.get_mut(&agent) {
                agent.free.add(&live.task.resources);
            }
        }
        self.n_updates += 1;
        let uuid = Bytes::from(self.n_updates.to_string());
        self.unacknowledged.insert(uuid.clone(), task.clone());
        Update {
            task: task.clone(),
            agent: Some(agent),
            state,
            message: Some(message.to_owned()),
            reason,
            source: Source::Agent,
            exit: None,
            sandbox: None,
            healthy,
            timestamp: self.now.as_secs_f64(),
            uuid: Some(uuid),
        }
    }

    pub(crate) fn with_state(&self, state: TaskState) -> Vec<TaskId> {
        let tasks = self.tasks.values().filter(|live| live.state == state);
        tasks.map(|live| live.task.id.clone()).collect()
    }

    pub(crate) fn running(&self) -> Vec<TaskId> {
        self.with_state(TaskState::TaskRunning)
    }

    pub(crate) fn staging(&self) -> Vec<TaskId> {
        self.with_state(TaskState::TaskStaging)
    }

    pub(crate) fn kills(&self) -> Vec<TaskId> {
        let wanted = self.tasks.values().filter(|live| live.kill_wanted);
        wanted.map(|live| live.task.id.clone()).collect()
    }

    /// Reports all launched tasks as running.
    pub(crate) fn launches_run(&mut self) {
        let tasks = self.staging().into_iter();
        let updates =
            tasks.map(|task| self.build_update(&task, TaskState::TaskRunning, "", None, None));
        let updates = updates.collect();
        self.step(ServicesInput::Updates(updates));
        self.all_acknowledged();
    }

    /// Completes all requested kills.
    pub(crate) fn kills_end(&mut self) {
        for task in self.kills() {
            self.update(&task, TaskState::TaskKilled, "");
        }
    }

    /// Completes all requested probes with this outcome.
    pub(crate) fn probes_end(&mut self, outcome: &HealthProbeOutcome) {
        for probe in std::mem::take(&mut self.probes) {
            self.step(ServicesInput::Probed {
                task: probe.task,
                check: probe.check,
                outcome: outcome.clone(),
            });
        }
    }

    /// Answers the latest request to resolve a tag.
    pub(crate) fn tag_is(&mut self, digest: Option<&str>) {
        let (app, version, _) = self.tags.pop().expect("a question about a tag");
        self.step(ServicesInput::Tag {
            app,
            version,
            digest: digest.map(str::to_owned),
        });
    }

    /// Advances time, with a tick at every deadline on the way.
    pub(crate) fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        let mut turns = 0;
        while let Some(at) = self.core.next_deadline().filter(|at| *at <= end) {
            turns += 1;
            assert!(turns < 10_000, "a deadline is never met");
            self.now = at.max(self.now);
            self.step(ServicesInput::Tick);
        }
        self.now = end;
    }

    /// Runs offers, launches, kills and successful probes until nothing changes.
    pub(crate) fn settle(&mut self) {
        for _ in 0..200 {
            let before = (self.used_ids.len(), self.tasks.len(), self.n_operations);
            self.step(ServicesInput::Tick);
            if self.wants_offers {
                self.offer();
            }
            self.launches_run();
            self.step(ServicesInput::Tick);
            self.probes_end(&HealthProbeOutcome::Status(200));
            self.kills_end();
            let after = (self.used_ids.len(), self.tasks.len(), self.n_operations);
            if before == after && self.kills().is_empty() {
                return;
            }
        }
        panic!("the cluster never settles");
    }

    /// The process dies and another takes over from the store.
    pub(crate) fn restart(&mut self) {
        self.seed += 1;
        let entries = self.store.clone();
        self.core =
            ServicesCore::load(self.settings.clone(), self.seed, entries).expect("a sound store");
        self.probes.clear();
        self.tags.clear();
        self.reconciled.clear();
        self.subscribed();
    }

    pub(crate) fn deployments(&mut self) -> usize {
        self.get("/v2/deployments").as_array().unwrap().len()
    }

    pub(crate) fn queue(&mut self) -> Value {
        self.get("/v2/queue")["queue"].clone()
    }

    /// `allot why`.
    pub(crate) fn why(&mut self, app: &str) -> Value {
        self.get(&format!("/v2/apps{app}/why"))
    }
}

/// The tasks of a launch. The first task of a group also holds its executor's resources.
fn launched(operation: Operation) -> Vec<Task> {
    match operation {
        Operation::Launch(tasks) => tasks,
        Operation::LaunchGroup {
            executor,
            mut tasks,
        } => {
            tasks[0].resources.add(&executor.resources);
            tasks
        }
        other => panic!("beside launches: {other:?}"),
    }
}

fn host(agent: &AgentId) -> String {
    format!("host-{agent}")
}

fn is_terminal(state: TaskState) -> bool {
    use TaskState as S;
    !matches!(
        state,
        S::TaskStaging
            | S::TaskStarting
            | S::TaskRunning
            | S::TaskKilling
            | S::TaskUnreachable
            | S::TaskUnknown
    )
}

pub(crate) const AGENT: &str = "cpus:4; mem:4096; disk:10000; ports:[31000-31099]";
