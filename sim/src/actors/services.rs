//! The services framework in the simulator: its real core and a scripted user. Records go to the
//! masters' store as in the real driver, so effects wait for their write.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::runtime::{Framework, Input, InputOf, Start};
use allotment_framework_sdk::{Event, Task};
use allotment_master::internal::core::registry::MasterRegistry;
use allotment_proto::allot;
use allotment_services::core::health::HealthProbeOutcome;
use allotment_services::core::{
    ServicesCore, ServicesEffect, ServicesInput, ServicesRecord, ServicesRequest, ServicesSettings,
};
use allotment_types::{Effects, FrameworkId, Role, TaskId, Timestamp};
use bytes::Bytes;
use fastrand::Rng;
use serde_json::{Value, json};

use super::framework::FrameworkAction;
use crate::error::{BrokenInvariant, broken};
use crate::faults::SimCrashPoint;
use crate::faults::injected_bug::InjectedBug;
use crate::rng;

const NAMESPACE: &str = "services";
/// Each app depends on the one before it.
const N_APPS: usize = 3;

/// A change that the user requests.
#[derive(Debug, Clone)]
enum AppChange {
    Create {
        app: usize,
        instances: usize,
    },
    Scale {
        app: usize,
        instances: usize,
    },
    Restart {
        app: usize,
    },
    Delete {
        app: usize,
    },
    /// A new command for all apps. If it `is_stuck`, the first app fits no agent.
    Release {
        number: usize,
        instances: usize,
        is_stuck: bool,
    },
    /// Makes the first app fit again, without touching the others.
    Fix,
}

/// The framework and its user.
#[derive(Debug)]
pub(crate) struct ServicesActor {
    core: ServicesCore,
    settings: ServicesSettings,
    rng: Rng,
    script: VecDeque<(Timestamp, AppChange)>,
    /// The desired instance count of each app. Deleted and uncreated apps have no entry.
    wanted: BTreeMap<usize, usize>,
    /// The unanswered requests, with the change that each makes if it succeeds.
    pending_requests: BTreeMap<u64, AppChange>,
    next_request: u64,
    /// The output of steps that has not been written yet.
    queued: Effects<ServicesRecord, ServicesEffect>,
    /// The contents of the store, including the write in progress.
    stored: BTreeMap<String, Value>,
    /// Effects whose records are being written.
    writing: Option<Vec<ServicesEffect>>,
    probes: BTreeMap<(Timestamp, u64), (TaskId, usize)>,
    next_probe: u64,
    /// The point at which the process crashes in its next step that writes.
    die_at: Option<SimCrashPoint>,
    bug: InjectedBug,
}

impl ServicesActor {
    /// A user with a few apps who makes `changes` changes within `busy`.
    pub(crate) fn new(seed: u64, changes: usize, busy: Duration, bug: InjectedBug) -> Self {
        let mut rng = rng::stream(seed, "services");
        let settings = ServicesSettings {
            role: Role::parse("services").unwrap_or_else(|_| Role::star()),
            ..ServicesSettings::from(&allotment_services::ServicesConfig::default())
        };
        let mut script: Vec<(Timestamp, AppChange)> = Vec::new();
        for app in 0..N_APPS {
            let at = Timestamp::ZERO + rng::between(&mut rng, Duration::ZERO, busy / 4);
            let instances = rng.usize(1..=3);
            script.push((at, AppChange::Create { app, instances }));
        }
        for _ in 0..changes {
            let at = Timestamp::ZERO + rng::between(&mut rng, busy / 4, busy);
            let app = rng.usize(0..N_APPS);
            let instances = rng.usize(0..=4);
            let change = match rng.u8(0..6) {
                0 => AppChange::Restart { app },
                1 => AppChange::Delete { app },
                2 => AppChange::Create { app, instances },
                _ => AppChange::Scale { app, instances },
            };
            script.push((at, change));
        }
        let mut releases = rng::stream(seed, "releases");
        for number in 0..changes.min(2) {
            let at = Timestamp::ZERO + rng::between(&mut releases, busy / 4, busy);
            let release = AppChange::Release {
                number,
                instances: releases.usize(1..=2),
                is_stuck: releases.bool(),
            };
            script.push((at, release));
        }
        script.sort_by_key(|(at, _)| *at);
        Self {
            core: ServicesCore::new(settings.clone(), rng.u64(..)),
            settings,
            rng,
            script: script.into(),
            wanted: BTreeMap::new(),
            pending_requests: BTreeMap::new(),
            next_request: 0,
            queued: Effects::none(),
            stored: BTreeMap::new(),
            writing: None,
            probes: BTreeMap::new(),
            next_probe: 0,
            die_at: None,
            bug,
        }
    }

    pub(crate) fn die_at(&mut self, at: SimCrashPoint) {
        self.die_at = Some(at);
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let script = self.script.front().map(|(at, _)| *at);
        let probe = self.probes.keys().next().map(|(at, _)| *at);
        script
            .into_iter()
            .chain(probe)
            .chain(self.core.next_deadline())
            .min()
    }

    pub(crate) fn on_tick(
        &mut self,
        now: Timestamp,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        while let Some((at, _)) = self.script.front()
            && *at <= now
            && let Some((_, change)) = self.script.pop_front()
        {
            let id = self.next_request;
            self.next_request += 1;
            let request = request(&change);
            self.pending_requests.insert(id, change);
            self.step(now, Input::Request(id, request));
        }
        while let Some(entry) = self.probes.first_entry()
            && entry.key().0 <= now
        {
            let (task, check) = entry.remove();
            let outcome = if self.rng.f64() < 0.97 {
                HealthProbeOutcome::Status(200)
            } else {
                HealthProbeOutcome::Failed("timed out".to_owned())
            };
            let probed = ServicesInput::Probed {
                task,
                check,
                outcome,
            };
            self.step(now, Input::Notice(probed));
        }
        if self.core.next_deadline().is_some_and(|at| at <= now) {
            self.step(now, Input::Tick);
        }
        self.flush(now)
    }

    pub(crate) fn on_plan(&mut self, now: Timestamp, plan: allotment_framework_sdk::Plan) {
        self.step(now, Input::Plan(plan));
    }

    pub(crate) fn on_event(
        &mut self,
        now: Timestamp,
        event: &Event,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        self.step(now, Input::Event(event.clone()));
        self.flush(now)
    }

    pub(crate) fn on_stored(
        &mut self,
        now: Timestamp,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        if self.die_at == Some(SimCrashPoint::AfterSync) {
            return Ok(vec![FrameworkAction::Die]);
        }
        let effects = self.writing.take().unwrap_or_default();
        let mut actions = self.perform(now, effects)?;
        actions.extend(self.flush(now)?);
        Ok(actions)
    }

    fn step(&mut self, now: Timestamp, input: InputOf<ServicesCore>) {
        let effects = Framework::step(&mut self.core, now, input);
        self.queued.append(effects);
    }

    /// Starts writing the queued records, or performs the queued effects if there is nothing to
    /// write.
    fn flush(&mut self, now: Timestamp) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        if self.writing.is_some() {
            return Ok(Vec::new());
        }
        let Effects { persist, then } = std::mem::take(&mut self.queued);
        if persist.is_empty() {
            return self.perform(now, then);
        }
        let (early, then) = if self.bug == InjectedBug::ServicesActEarly {
            (self.perform(now, then)?, Vec::new())
        } else {
            (Vec::new(), then)
        };
        if self.die_at == Some(SimCrashPoint::BeforeSync) {
            return Ok(early.into_iter().chain([FrameworkAction::Die]).collect());
        }
        self.writing = Some(then);
        let mut merged: BTreeMap<String, Option<Vec<u8>>> = BTreeMap::new();
        for record in persist {
            merged.insert(record.key, record.value);
        }
        for (key, value) in &merged {
            match value {
                Some(value) => self.stored.insert(key.clone(), parsed(value)),
                None => self.stored.remove(key),
            };
        }
        check_current(&self.stored)?;
        let operations = merged
            .into_iter()
            .map(|(key, value)| allot::StoreOperation {
                key,
                value: value.map(Bytes::from),
                expected_version: None,
                lease_ms: None,
            });
        let commit = FrameworkAction::Commit(allot::StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations: operations.collect(),
        });
        Ok(early.into_iter().chain([commit]).collect())
    }

    fn perform(
        &mut self,
        now: Timestamp,
        effects: Vec<ServicesEffect>,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        let mut actions = Vec::new();
        for effect in effects {
            match effect {
                ServicesEffect::CallWith(call, extras) => {
                    actions.push(FrameworkAction::CallWith(call, extras))
                }
                ServicesEffect::Call(call) => actions.push(FrameworkAction::Call(call)),
                ServicesEffect::Respond { id, answer } => {
                    let change = self.pending_requests.remove(&id);
                    if answer.status == 503 {
                        // No master is reachable: the user tries again.
                        if let Some(change) = change {
                            self.schedule_change(now + Duration::from_secs(5), change);
                        }
                        continue;
                    }
                    if answer.status >= 500 {
                        return Err(broken!("services responded with {answer:?}"));
                    }
                    // A missing app counts as deleted, regardless of which request deleted it.
                    let gone =
                        matches!(change, Some(AppChange::Delete { .. })) && answer.status == 404;
                    if let Some(change) = change
                        && (answer.status < 300 || gone)
                    {
                        self.on_accepted(now, &change);
                    }
                }
                // There are no registries and no listeners here.
                ServicesEffect::ResolveTag { .. } | ServicesEffect::Publish(_) => {}
                ServicesEffect::Probe(probe) => {
                    let max = Duration::from_millis(200);
                    let at = now + rng::between(&mut self.rng, Duration::from_millis(1), max);
                    self.next_probe += 1;
                    self.probes
                        .insert((at, self.next_probe), (probe.task, probe.check));
                }
            }
        }
        Ok(actions)
    }

    fn schedule_change(&mut self, at: Timestamp, change: AppChange) {
        self.script.push_back((at, change));
        self.script.make_contiguous().sort_by_key(|(at, _)| *at);
    }

    fn on_accepted(&mut self, now: Timestamp, change: &AppChange) {
        match *change {
            AppChange::Create { app, instances } | AppChange::Scale { app, instances } => {
                self.wanted.insert(app, instances);
            }
            AppChange::Release {
                instances,
                is_stuck,
                ..
            } => {
                self.wanted = (0..N_APPS).map(|app| (app, instances)).collect();
                if is_stuck {
                    let delay =
                        rng::between(&mut self.rng, Duration::ZERO, Duration::from_secs(20));
                    self.schedule_change(now + delay, AppChange::Fix);
                }
            }
            AppChange::Restart { .. } | AppChange::Fix => {}
            AppChange::Delete { app } => {
                self.wanted.remove(&app);
            }
        }
    }

    /// Starts a new process that recovers from the store. Requests in flight are never answered,
    /// and may or may not have been applied.
    pub(crate) fn restart(
        &mut self,
        now: Timestamp,
        registry: &MasterRegistry,
    ) -> Result<Option<FrameworkId>, BrokenInvariant> {
        let namespace = registry.store.get(NAMESPACE);
        let entries = namespace
            .into_iter()
            .flatten()
            .map(|(key, entry)| (key.to_string(), entry.value.to_vec()));
        self.stored = entries
            .clone()
            .map(|(key, value)| (key, parsed(&value)))
            .collect();
        let (role, seed) = (self.settings.role.clone(), self.rng.u64(..));
        let start = Start { role, seed, now };
        self.core = Framework::load(self.settings.clone(), start, entries.collect())
            .map_err(|error| broken!("services cannot read its stored state: {error}"))?;
        self.queued = Effects::none();
        self.writing = None;
        self.die_at = None;
        self.probes.clear();
        // Unanswered requests are repeated, as a user would repeat them.
        for (_, change) in std::mem::take(&mut self.pending_requests).into_iter().rev() {
            self.script.push_front((Timestamp::ZERO, change));
        }
        Ok(self.core.framework().cloned())
    }

    pub(crate) fn check_settled(&self) -> Result<(), BrokenInvariant> {
        let stats = self.core.stats();
        let wanted: usize = self.wanted.values().sum();
        if stats.deployments != 0
            || stats.waiting != 0
            || stats.staged != 0
            || stats.unreachable != 0
            || usize::try_from(stats.running).ok() != Some(wanted)
        {
            return Err(broken!(
                "services converge: {wanted} instances are desired ({:?}), but the status is \
                 {stats:?}",
                self.wanted
            ));
        }
        Ok(())
    }
}

/// Checks that every launched task is persisted, so that a restarted process would know it.
pub(crate) fn check_persisted(
    launched: &[Task],
    registry: &MasterRegistry,
) -> Result<(), BrokenInvariant> {
    let entries = registry.store.get(NAMESPACE).into_iter().flatten();
    let instances = entries.filter(|(key, _)| key.starts_with("instance/"));
    let persisted: BTreeSet<String> = instances
        .filter_map(|(_, entry)| {
            let instance: Value = serde_json::from_slice(&entry.value).ok()?;
            Some(instance["task"]["id"].as_str()?.to_owned())
        })
        .collect();
    match launched
        .iter()
        .find(|task| !persisted.contains(task.id.as_str()))
    {
        Some(task) => Err(broken!(
            "nothing is sent before it is durable: services launches task {}, which has no \
             instance in the store",
            task.id
        )),
        None => Ok(()),
    }
}

fn parsed(value: &[u8]) -> Value {
    serde_json::from_slice(value).unwrap_or_default()
}

/// Unless a deployment names its app, every instance runs the app's current definition.
fn check_current(stored: &BTreeMap<String, Value>) -> Result<(), BrokenInvariant> {
    let with_prefix = |prefix: &'static str| {
        stored
            .iter()
            .filter(move |(key, _)| key.starts_with(prefix))
    };
    let deployed: BTreeSet<&str> = with_prefix("deployment/")
        .filter_map(|(_, deployment)| deployment["changes"].as_array())
        .flatten()
        .filter_map(|change| change["app"].as_str())
        .collect();
    for (key, instance) in with_prefix("instance/") {
        let (app, task) = (
            instance["app"].as_str().unwrap_or_default(),
            &instance["task"],
        );
        if deployed.contains(app) || task.is_null() || task["dying"] == true {
            continue;
        }
        // The users change nothing else that needs a restart.
        let settings = |version: &Value| {
            let mut versions = with_prefix("version/").map(|(_, definition)| definition);
            let found = versions.find(|it| it["id"] == app && it["version"] == *version)?;
            Some((&found["cmd"], &found["mem"]))
        };
        let runs = settings(&instance["version"]);
        let current = stored.get(&format!("app{app}")).and_then(settings);
        if runs.is_none() || runs != current {
            return Err(broken!(
                "with no deployment open, every instance runs its app's current definition: {key} \
                 runs {runs:?}, but {app} is defined as {current:?}"
            ));
        }
    }
    Ok(())
}

fn id(app: &usize) -> String {
    format!("/app{app}")
}

fn definition(app: usize, instances: usize) -> Value {
    let mut body = json!({
        "id": id(&app),
        "cmd": "sleep infinity",
        "cpus": 0.2,
        "mem": 64,
        "instances": instances,
        "dependencies": Vec::from_iter(app.checked_sub(1).as_ref().map(id)),
    });
    if app == 2 {
        body["portDefinitions"] = json!([{ "port": 0 }]);
        body["healthChecks"] = json!([{
            "protocol": "HTTP",
            "path": "/",
            "gracePeriodSeconds": 5,
            "intervalSeconds": 10,
            "maxConsecutiveFailures": 3,
        }]);
    }
    body
}

fn request(change: &AppChange) -> ServicesRequest {
    match change {
        // PUT is idempotent, so the request can be repeated.
        AppChange::Create { app, instances } => ServicesRequest::PutApp {
            id: id(app),
            body: definition(*app, *instances),
            force: true,
            partial: true,
            must_exist: false,
        },
        AppChange::Release {
            number,
            instances,
            is_stuck,
        } => {
            let apps = (0..N_APPS).map(|app| {
                let mut body = definition(app, *instances);
                body["cmd"] = json!(format!("serve --release {number}"));
                if app == 0 && *is_stuck {
                    body["mem"] = json!(100_000_000);
                }
                body
            });
            ServicesRequest::PutApps {
                body: apps.collect(),
                force: true,
                partial: true,
                must_exist: false,
            }
        }
        AppChange::Fix => ServicesRequest::PutApp {
            id: id(&0),
            body: json!({ "mem": 64 }),
            force: true,
            partial: true,
            must_exist: true,
        },
        AppChange::Scale { app, instances } => ServicesRequest::PutApp {
            id: id(app),
            body: json!({ "instances": instances }),
            force: true,
            partial: true,
            must_exist: true,
        },
        AppChange::Restart { app } => ServicesRequest::Restart {
            id: id(app),
            force: true,
        },
        AppChange::Delete { app } => ServicesRequest::DeleteApp {
            id: id(app),
            force: true,
        },
    }
}
