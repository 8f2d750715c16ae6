//! The Spark framework in the simulator: its real core and routes, called by models of Spark's
//! `driver`. Effects wait for their write, as in the real process.

mod driver;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::runtime::{Framework, Input, InputOf, Start};
use allotment_framework_sdk::{Event, Task, TaskState};
use allotment_master::internal::core::registry::MasterRegistry;
use allotment_proto::allot::{StoreCommitRequest, StoreOperation};
use allotment_spark::core::{
    SparkCore, SparkEffect, SparkRecord, SparkRequest, SparkRequestId, SparkResponse, request,
};
use allotment_types::{Effects, FrameworkId, Role, Timestamp};
use fastrand::Rng;
use serde_json::{Value, json};

pub(crate) use self::driver::SimSparkJob;
use self::driver::{SparkDriverModel, SparkDriverRequest};
use super::framework::FrameworkAction;
use crate::error::{BrokenInvariant, broken};
use crate::faults::SimCrashPoint;
use crate::faults::injected_bug::InjectedBug;
use crate::rng;

/// The name of the framework, its role and its namespace in the store.
pub(crate) const NAME: &str = "spark";
const SECOND: Duration = Duration::from_secs(1);

/// The framework and its Spark drivers, which are identified by number.
#[derive(Debug)]
pub(crate) struct SparkActor {
    core: SparkCore,
    role: Role,
    rng: Rng,
    script: VecDeque<SimSparkJob>,
    drivers: BTreeMap<usize, SparkDriverModel>,
    next_second: Timestamp,
    /// The submission and completion times of the finished jobs.
    pub(crate) done: Vec<(Timestamp, Timestamp)>,
    /// The requests to send, the unanswered requests and the open watches.
    outbox: Vec<(usize, SparkDriverRequest)>,
    pending_requests: BTreeMap<SparkRequestId, (usize, SparkDriverRequest)>,
    watches: BTreeMap<SparkRequestId, usize>,
    last_request: SparkRequestId,
    /// The pods whose tasks failed by themselves.
    failed: BTreeSet<String>,
    queued: Effects<SparkRecord, SparkEffect>,
    writing: Option<Vec<SparkEffect>>,
    /// The point at which the process crashes in its next step that writes.
    pub(crate) die_at: Option<SimCrashPoint>,
    bug: InjectedBug,
}

impl SparkActor {
    pub(crate) fn new(seed: u64, mut script: Vec<SimSparkJob>, bug: InjectedBug) -> Self {
        script.sort_by_key(|job| job.at);
        let mut rng = rng::stream(seed, NAME);
        let role = Role::parse(NAME).unwrap_or_else(|_| Role::star());
        Self {
            core: SparkCore::new(role.clone(), rng.u64(..), Timestamp::ZERO),
            role,
            rng,
            script: script.into(),
            drivers: BTreeMap::new(),
            next_second: Timestamp::ZERO,
            done: Vec::new(),
            outbox: Vec::new(),
            pending_requests: BTreeMap::new(),
            watches: BTreeMap::new(),
            last_request: 0,
            failed: BTreeSet::new(),
            queued: Effects::none(),
            writing: None,
            die_at: None,
            bug,
        }
    }

    /// The number of jobs that are scheduled or running.
    pub(crate) fn n_unfinished(&self) -> usize {
        self.script.len() + self.drivers.len()
    }

    /// Executors that wait for resources.
    pub(crate) fn waiting(&self) -> usize {
        self.core.stats().waiting
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let second = (!self.drivers.is_empty()).then_some(self.next_second);
        [
            self.script.front().map(|job| job.at),
            second,
            self.core.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    pub(crate) fn on_tick(
        &mut self,
        now: Timestamp,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        while self.script.front().is_some_and(|job| job.at <= now)
            && let Some(job) = self.script.pop_front()
        {
            let number = self.done.len() + self.drivers.len();
            self.drivers.insert(number, SparkDriverModel::new(job));
            self.outbox.push((number, SparkDriverRequest::Watch));
        }
        if self.next_second <= now {
            self.on_second(now);
        }
        if self.core.next_deadline().is_some_and(|at| at <= now) {
            self.step(now, Input::Tick);
        }
        self.flush(now)
    }

    fn on_second(&mut self, now: Timestamp) {
        self.next_second = now + SECOND;
        self.drivers.retain(|number, driver| {
            let Some(requests) = driver.on_second(now) else {
                self.done.push((driver.job.at, now));
                self.outbox
                    .extend((!driver.job.dies).then_some((*number, SparkDriverRequest::Stop)));
                return false;
            };
            self.outbox
                .extend(requests.into_iter().map(|ask| (*number, ask)));
            true
        });
        self.watches.retain(|id, driver| {
            let is_there = self.drivers.contains_key(driver);
            if !is_there {
                self.queued
                    .append(Framework::step(&mut self.core, now, Input::Closed(*id)));
            }
            is_there
        });
    }

    pub(crate) fn on_plan(&mut self, now: Timestamp, plan: allotment_framework_sdk::Plan) {
        self.step(now, Input::Plan(plan));
    }

    pub(crate) fn on_event(
        &mut self,
        now: Timestamp,
        event: &Event,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        let mut event = event.clone();
        if let Event::Update(update) = &mut event {
            match update.state {
                TaskState::TaskFailed => self
                    .failed
                    .extend(update.task.as_str().split('.').next().map(str::to_owned)),
                TaskState::TaskKilled | TaskState::TaskUnreachable | TaskState::TaskGone
                    if self.bug == InjectedBug::SparkBlamesExecutors =>
                {
                    update.state = TaskState::TaskFailed;
                }
                _ => {}
            }
        }
        self.step(now, Input::Event(event));
        self.flush(now)
    }

    pub(crate) fn on_stored(
        &mut self,
        now: Timestamp,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        if self.die_at == Some(SimCrashPoint::AfterSync) {
            return Ok(vec![FrameworkAction::Die]);
        }
        let written = self.writing.take().unwrap_or_default();
        Ok([self.perform(now, written)?, self.flush(now)?]
            .into_iter()
            .flatten()
            .collect())
    }

    fn step(&mut self, now: Timestamp, input: InputOf<SparkCore>) {
        self.queued
            .append(Framework::step(&mut self.core, now, input));
    }

    /// Submits the drivers' requests, then writes the resulting records or performs the effects.
    fn flush(&mut self, now: Timestamp) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        for (driver, ask) in std::mem::take(&mut self.outbox) {
            self.last_request += 1;
            if ask == SparkDriverRequest::Watch {
                self.watches.insert(self.last_request, driver);
            } else {
                self.pending_requests
                    .insert(self.last_request, (driver, ask));
            }
            self.step(
                now,
                Input::Request(self.last_request, request(driver, ask, &self.role)?),
            );
        }
        let mut actions = Vec::new();
        if self.writing.is_none() {
            let Effects { persist, mut then } = std::mem::take(&mut self.queued);
            if persist.is_empty() || self.bug == InjectedBug::SparkActsEarly {
                actions = self.perform(now, std::mem::take(&mut then))?;
            }
            if !persist.is_empty() {
                self.writing = Some(then);
                actions.push(if self.die_at == Some(SimCrashPoint::BeforeSync) {
                    FrameworkAction::Die
                } else {
                    commit(persist)
                });
            }
        }
        Ok(actions)
    }

    fn perform(
        &mut self,
        now: Timestamp,
        effects: Vec<SparkEffect>,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        let mut actions = Vec::new();
        for effect in effects {
            match effect {
                SparkEffect::CallWith(call, extras) => {
                    actions.push(FrameworkAction::CallWith(call, extras))
                }
                SparkEffect::Call(call) => actions.push(FrameworkAction::Call(call)),
                SparkEffect::Answer(id, answer) => self.on_answer(id, &answer)?,
                SparkEffect::SendWatchEvents(id, lines) => {
                    for event in serde_json::Deserializer::from_slice(&lines).into_iter() {
                        self.on_watch_event(now, id, &event.map_err(|error| broken!("{error}"))?)?;
                    }
                }
                // The simulation sends no `why` requests.
                SparkEffect::Survey => {}
            }
        }
        Ok(actions)
    }

    fn on_answer(
        &mut self,
        id: SparkRequestId,
        answer: &SparkResponse,
    ) -> Result<(), BrokenInvariant> {
        match (self.pending_requests.remove(&id), answer.status) {
            (Some((driver, SparkDriverRequest::List)), 200) => {
                if let Some((driver, pods)) = self
                    .drivers
                    .get_mut(&driver)
                    .zip(answer.body["items"].as_array())
                {
                    driver.on_list(pods);
                }
                Ok(())
            }
            (_, 200 | 201) | (Some((_, SparkDriverRequest::Delete(_))), 404) => Ok(()),
            (request, _) => Err(broken!(
                "Spark's requests succeed: {request:?} got the response {}",
                answer.body
            )),
        }
    }

    fn on_watch_event(
        &mut self,
        now: Timestamp,
        watch: SparkRequestId,
        event: &Value,
    ) -> Result<(), BrokenInvariant> {
        let pod = &event["object"];
        let name = pod["metadata"]["name"].as_str().unwrap_or_default();
        if pod["status"]["phase"] == "Failed" && !self.failed.contains(name) {
            return Err(broken!(
                "executors lost to the cluster do not count as job failures: Spark was notified \
                 that {name} failed ({})",
                pod["status"]["message"]
            ));
        }
        if let Some(driver) = self
            .watches
            .get(&watch)
            .and_then(|driver| self.drivers.get_mut(driver))
        {
            driver.on_pod(now, pod, event["type"] == "DELETED");
        }
        Ok(())
    }

    /// Starts a new process that recovers from the store. Drivers reopen their watches and repeat
    /// unanswered requests.
    pub(crate) fn restart(
        &mut self,
        now: Timestamp,
        registry: &MasterRegistry,
    ) -> Result<Option<FrameworkId>, BrokenInvariant> {
        let entries = registry.store.get(NAME).into_iter().flatten();
        let entries = entries.map(|(key, entry)| (key.to_string(), entry.value.to_vec()));
        let (role, seed) = (self.role.clone(), self.rng.u64(..));
        self.core = Framework::load((), Start { role, seed, now }, entries.collect())
            .map_err(|error| broken!("{error}"))?;
        (self.queued, self.writing, self.die_at) = (Effects::none(), None, None);
        self.outbox.extend(
            std::mem::take(&mut self.watches)
                .into_values()
                .map(|driver| (driver, SparkDriverRequest::Watch)),
        );
        self.outbox
            .extend(std::mem::take(&mut self.pending_requests).into_values());
        Ok(self.core.framework().cloned())
    }

    pub(crate) fn check_settled(&self) -> Result<(), BrokenInvariant> {
        let stats = self.core.stats();
        if self.n_unfinished() + stats.applications + stats.waiting + stats.running == 0 {
            return Ok(());
        }
        Err(broken!(
            "Spark's jobs finish and leave nothing behind: {} are not done, and the status is \
             {stats:?}",
            self.n_unfinished()
        ))
    }
}

fn commit(records: Vec<SparkRecord>) -> FrameworkAction {
    let mut last = BTreeMap::new();
    last.extend(records);
    let operations = last.into_iter().map(|(key, value)| StoreOperation {
        key,
        value: value.map(Into::into),
        ..StoreOperation::default()
    });
    FrameworkAction::Commit(StoreCommitRequest {
        namespace: NAME.to_owned(),
        operations: operations.collect(),
    })
}

/// Checks that every launch is persisted. Otherwise a restarted process would consider the pod
/// waiting and launch it again.
pub(crate) fn check_persisted(
    launched: &[Task],
    registry: &MasterRegistry,
) -> Result<(), BrokenInvariant> {
    for task in launched {
        let key = format!("pod/default/{}", task.name);
        let persisted = registry
            .store
            .get(NAME)
            .and_then(|entries| entries.get(key.as_str()));
        if !persisted
            .is_some_and(|pod| String::from_utf8_lossy(&pod.value).contains(task.id.as_str()))
        {
            return Err(broken!(
                "nothing is sent before it is durable: spark launches task {}, which is not in \
                 the store",
                task.id
            ));
        }
    }
    Ok(())
}

fn request(
    driver: usize,
    ask: SparkDriverRequest,
    role: &Role,
) -> Result<SparkRequest, BrokenInvariant> {
    let app = format!("app{driver}");
    let mut path = "/api/v1/namespaces/default/pods".to_owned();
    let mut body = Value::Null;
    let method = match ask {
        SparkDriverRequest::Watch | SparkDriverRequest::List => "GET",
        SparkDriverRequest::Stop => "DELETE",
        SparkDriverRequest::Delete(executor) => {
            path = format!("{path}/{app}-{executor}");
            "DELETE"
        }
        SparkDriverRequest::Create { executor, mem_mib } => {
            body = json!({
                "metadata": {"name": format!("{app}-{executor}"), "labels": {"spark-app-selector": app, "spark-role": "executor"}},
                // Like real executors, these exit by themselves after losing their driver.
                "spec": {"containers": [{
                    "command": ["sleep", "600"],
                    "resources": {"requests": {"cpu": "1", "memory": format!("{mem_mib}Mi")}},
                }]},
            });
            "POST"
        }
    };
    let query = [
        (
            "labelSelector".to_owned(),
            format!("spark-app-selector={app},spark-role=executor"),
        ),
        (
            "watch".to_owned(),
            (ask == SparkDriverRequest::Watch).to_string(),
        ),
    ];
    let read = request::read(
        (method, &path),
        &query.into(),
        body.to_string().as_bytes(),
        role,
    );
    read.map(|(scope, action)| SparkRequest::Spark(scope, action))
        .map_err(|refused| broken!("{}", refused.body))
}
