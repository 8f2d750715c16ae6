//! Records what the core and the master tell each other, and checks every step: a launch is
//! persisted before it is sent, task ids are never reused, the master rejects nothing, and every
//! update is acknowledged at once.

use allotment_framework_sdk::api::{Call, Event, Operation, Task, TaskState, Update};
use allotment_routes::internal::wire::ServiceDefinitions;
use allotment_services::core::ServicesEffect;
use allotment_types::AgentId;

use super::edge::CoreOutput;
use super::{CallFault, ScenarioTask, ServicesScenario};

impl ServicesScenario {
    pub(super) fn observe(&mut self) {
        let mut updates = Vec::new();
        for event in &self.cluster.events(self.services)[self.n_events_seen..] {
            self.n_events_seen += 1;
            match event {
                Event::Update(update) => {
                    self.unacknowledged.extend(update.uuid.clone());
                    updates.push(update.clone());
                }
                Event::Offers(offers) => self
                    .unanswered
                    .extend(offers.iter().map(|it| it.id.clone())),
                Event::Rejected { .. } | Event::Error(_) => panic!("unexpected {event:?}"),
                _ => {}
            }
        }
        let outputs = std::mem::take(&mut self.edge.0.borrow_mut().outputs);
        for output in outputs {
            match output {
                CoreOutput::Record(record) => {
                    match record.value {
                        Some(value) => self.store.insert(record.key, value),
                        None => self.store.remove(&record.key),
                    };
                }
                CoreOutput::Effect(effect) => self.on_effect(*effect),
            }
        }
        updates.into_iter().for_each(|it| self.on_update(it));
        assert!(
            self.unacknowledged.is_empty() || self.scenario_core().held_updates.is_some(),
            "an update was not acknowledged"
        );
        assert!(self.unanswered.is_empty(), "an offer was not answered");
    }

    fn on_update(&mut self, update: Update) {
        use TaskState as S;
        if update.state == S::TaskError {
            let fault = self.edge.0.borrow().fault;
            assert!(
                matches!(fault, Some(CallFault::OversizeTasks)),
                "{update:?}"
            );
            self.rejection = update.message;
        }
        if !matches!(
            update.state,
            S::TaskStaging | S::TaskStarting | S::TaskRunning | S::TaskKilling | S::TaskUnreachable
        ) {
            self.tasks.remove(&update.task);
        } else if let Some(live) = self.tasks.get_mut(&update.task)
            && update.state != S::TaskKilling
        {
            live.state = update.state;
        }
    }

    fn on_effect(&mut self, effect: ServicesEffect) {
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
            ServicesEffect::Respond { .. } => {}
            ServicesEffect::Probe(probe) => self.probes.push(probe),
            ServicesEffect::Publish(told) => self.events.push(told),
            ServicesEffect::ResolveTag {
                app,
                version,
                image,
            } => self.tags.push((app, version, image)),
        }
    }

    fn on_call(&mut self, call: Call) {
        if let Call::Accept { offers, .. }
        | Call::Operate { offers, .. }
        | Call::Decline { offers, .. } = &call
        {
            assert!(
                offers.iter().all(|it| self.unanswered.remove(it)),
                "not outstanding: {offers:?}"
            );
        }
        match call {
            Call::Accept { agent, tasks, .. } => self.on_launch(&agent, tasks),
            Call::Operate {
                agent, operations, ..
            } => {
                let tasks = operations
                    .into_iter()
                    .flat_map(|operation| match operation {
                        Operation::Launch(tasks) => tasks,
                        // The first task of a group is recorded with its executor's resources.
                        Operation::LaunchGroup {
                            executor,
                            mut tasks,
                        } => {
                            tasks[0].resources.add(&executor.resources);
                            tasks
                        }
                        _ => Vec::new(),
                    });
                self.on_launch(&agent, tasks.collect());
            }
            Call::Revive => {
                self.wants_offers = true;
                self.revives += 1;
            }
            Call::Suppress => self.wants_offers = false,
            Call::Kill { task, grace, .. } => {
                self.last_kill_grace = grace;
                if let Some(live) = self.tasks.get_mut(&task) {
                    live.kill_wanted = true;
                }
            }
            Call::Acknowledge { uuid, .. } => {
                self.unacknowledged.remove(&uuid);
            }
            Call::Reconcile(tasks) => {
                self.reconciled
                    .extend(tasks.into_iter().map(|(task, _)| task));
            }
            Call::AcceptInverse { offers, .. } => self.vacated.extend(offers),
            Call::Update { roles, .. } => self.roles = roles,
            Call::Decline { .. } | Call::Pending { .. } => {}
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

    fn on_launch(&mut self, agent: &AgentId, tasks: Vec<Task>) {
        let (name, _) = self.agents.iter().find(|(_, id)| *id == agent).unwrap();
        let env = tasks.iter().flat_map(|task| task.env.values());
        self.largest_accept = self.largest_accept.max(env.map(String::len).sum());
        for task in tasks {
            assert!(self.used_ids.insert(task.id.clone()), "{} again", task.id);
            let instance = task.id.as_str().rsplitn(3, '.').last().unwrap();
            let key = format!("instance/{instance}");
            assert!(self.store.contains_key(&key), "{key} is not durable");
            let live = ScenarioTask {
                agent: name.clone(),
                state: TaskState::TaskStaging,
                kill_wanted: false,
                task,
            };
            self.tasks.insert(live.task.id.clone(), live);
        }
    }
}
