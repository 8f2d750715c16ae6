//! A ready-made framework that competes for resources.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::demand::{Demands, RunTime, Shape, Waiting};
use allotment_framework_sdk::runtime::{
    Action, Entries, Explanation, Framework, Input, InputOf, KeyValue, Query, Start, StepOf,
};
use allotment_framework_sdk::{
    Call, Command, Config, Event, FrameworkId, Offer, Resources, Role, Task, TaskId, TaskState,
    Timestamp, Update,
};
use allotment_types::Random;

use crate::{Actions, FrameworkHandle, KeyValueStore, TestCluster, parse};

const ID_KEY: &str = "id";
const COUNT_KEY: &str = "count";
const TASK_PREFIX: &str = "task/";

/// Describes a framework that keeps a number of identical tasks running or waiting.
#[derive(Debug, Clone)]
pub struct CompetingLoad {
    role: Role,
    resources: Resources,
    count: usize,
    run_time: Option<Duration>,
}

impl CompetingLoad {
    /// `count` tasks in this role, each with resources such as `cpus:1;mem:128`. They run until
    /// they are killed.
    #[track_caller]
    pub fn new(role: &str, resources: &str, count: usize) -> Self {
        Self {
            role: parse(role),
            resources: parse(resources),
            count,
            run_time: None,
        }
    }

    /// Each task runs `sleep` for this long, and is then replaced.
    #[must_use]
    pub const fn each_for(mut self, run_time: Duration) -> Self {
        self.run_time = Some(run_time);
        self
    }
}

/// Names a load. Its request is the new number of tasks.
pub type LoadHandle = FrameworkHandle<Actions<LoadCore>>;

impl TestCluster {
    /// Starts a competing framework, and runs until it has subscribed.
    #[track_caller]
    pub fn add_load(&mut self, load: CompetingLoad) -> LoadHandle {
        let config = Config {
            name: format!("load-{}", self.processes.len()),
            roles: vec![load.role.clone()],
            failover_timeout: Duration::from_secs(24 * 3600),
            ..Config::default()
        };
        self.add_framework_with(config, Actions::new(load), KeyValueStore::local())
    }
}

/// The core of a [`CompetingLoad`].
#[derive(Debug)]
pub struct LoadCore {
    load: CompetingLoad,
    id: Option<FrameworkId>,
    tasks: BTreeSet<TaskId>,
    random: Random,
    demands: Demands,
    out: StepOf<Self>,
}

impl LoadCore {
    fn n_waiting(&self) -> usize {
        self.load.count.saturating_sub(self.tasks.len())
    }

    fn put(&mut self, key: &str, value: Option<String>) {
        (self.out.persist).push((key.to_owned(), value.map(String::into_bytes)));
    }

    fn forget(&mut self, task: &TaskId) {
        if self.tasks.remove(task) {
            self.put(&format!("{TASK_PREFIX}{task}"), None);
        }
    }

    fn kill(&mut self, task: TaskId) {
        self.forget(&task);
        let (agent, grace) = (None, None);
        self.out.then.push(Call::Kill { task, agent, grace }.into());
    }

    fn on_subscribed(&mut self, id: FrameworkId) {
        self.put(ID_KEY, Some(id.to_string()));
        self.id = Some(id);
        self.demands.reset();
        let known = self.tasks.iter().map(|task| (task.clone(), None));
        let calls = [known.collect(), Vec::new()].map(Call::Reconcile);
        self.out.then.extend(calls.map(Action::from));
    }

    fn on_offer(&mut self, mut offer: Offer) {
        let mut tasks = Vec::new();
        while self.n_waiting() > 0 && offer.resources.contains(&self.load.resources) {
            offer.resources.subtract(&self.load.resources);
            let id: TaskId = parse(&format!("load.{:016x}", self.random.next_u64()));
            self.put(&format!("{TASK_PREFIX}{id}"), Some(String::new()));
            self.tasks.insert(id.clone());
            self.demands.on_launch(&offer.role);
            let seconds = (self.load.run_time).map_or(f64::INFINITY, |it| it.as_secs_f64());
            let command = Command::Shell(format!("sleep {seconds}"));
            tasks.push(Task::new(id, self.load.resources.clone(), command));
        }
        self.out.then.push(offer.accept(tasks).into());
    }

    fn on_update(&mut self, update: Update) {
        (self.out.then).extend(update.acknowledgement().map(Action::from));
        let is_missing = matches!(
            update.state,
            TaskState::TaskUnknown | TaskState::TaskUnreachable
        );
        if update.is_terminal() || is_missing {
            self.forget(&update.task);
        } else if !self.tasks.contains(&update.task) {
            self.kill(update.task);
        }
    }
}

impl Framework for LoadCore {
    type Settings = CompetingLoad;
    type Stored = Entries;
    type Request = usize;
    type Response = ();
    type Notice = ();
    type Record = KeyValue;
    type Effect = Action<()>;

    fn load(mut load: CompetingLoad, start: Start, stored: Entries) -> anyhow::Result<Self> {
        let (mut id, mut tasks) = (None, BTreeSet::new());
        for (key, value) in stored {
            let value = String::from_utf8(value)?;
            match key.strip_prefix(TASK_PREFIX) {
                Some(task) => drop(tasks.insert(task.parse()?)),
                None if key == COUNT_KEY => load.count = value.parse()?,
                None => id = Some(value.parse()?),
            }
        }
        Ok(Self {
            load,
            id,
            tasks,
            random: Random::new(start.seed),
            demands: Demands::default(),
            out: StepOf::<Self>::none(),
        })
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.id.as_ref()
    }

    fn step(&mut self, _: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        match input {
            Input::Event(Event::Subscribed { framework }) => self.on_subscribed(framework),
            Input::Event(Event::Offers(all)) => all.into_iter().for_each(|it| self.on_offer(it)),
            Input::Event(Event::Update(update)) => self.on_update(update),
            Input::Request(id, count) => {
                self.load.count = count;
                self.put(COUNT_KEY, Some(count.to_string()));
                let excess: Vec<_> = self.tasks.iter().skip(count).cloned().collect();
                excess.into_iter().for_each(|task| self.kill(task));
                self.out.then.push(Action::Respond(id, ()));
            }
            _ => {}
        }
        let shape = Shape::new(self.load.resources.clone());
        let mut waiting = Waiting::new("load", vec![shape], self.n_waiting());
        if self.load.run_time.is_some() {
            waiting.run_time = RunTime::Finite;
        }
        let waiting = Vec::from_iter((waiting.count > 0).then_some(waiting));
        if let Some((call, extras)) = self.demands.state(&self.load.role, waiting) {
            self.out.then.push(Action::Call(call, extras));
        }
        std::mem::take(&mut self.out)
    }

    fn explain(&mut self, _: Timestamp, _: &Query) -> Vec<Explanation> {
        let headline = format!("{} of {} tasks wait", self.n_waiting(), self.load.count);
        let explanation = Explanation::new("load", "load", "waiting", &headline);
        Vec::from_iter((self.n_waiting() > 0).then_some(explanation))
    }
}
