//! The persisted state: keys and values in the masters' store.
//!
//! | key | value |
//! |---|---|
//! | `framework` | the framework's id |
//! | `app/<path>` | the app's current version |
//! | `version/<path>@<ms>` | one definition |
//! | `instance/<id>` | one instance that was launched, or has volumes |
//! | `parked/<path>@<id>` | one instance that is scaled away but has volumes |
//! | `data/<path>`, `data/<path>#<i>` | the agents with an app's named volumes and host paths |
//! | `left/<id>` | the agent on which an instance has volumes that must be destroyed |
//! | `group<path>` | the state of a group other than its apps |
//! | `deployment/<n>` | one deployment in progress |
//! | `deployment/<n>#<i>` | its continuation, if one value cannot hold it |
//! | `failure/<path>` | the app's latest failure |
//! | `rollback/<path>` | the app's latest automatic rollback |
//! | `promoted/<path>` | the configuration whose canaries were promoted last |
//! | `policy/<path>` | its autoscaled number, its paused update and its schedule |
//! | `ended/<path>@<task>` | one instance that does not start again |
//! | `away/<agent>` | an agent that is being vacated, and its maintenance window |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::api::{TaskState, Unavailability};
use allotment_types::{AgentId, FrameworkId, Role, TaskId, Timestamp};
use serde::{Deserialize, Serialize};

use super::app::AppDefinition;
use super::check::MarathonCheckResult;
use super::constraint::ConstraintFields;
use super::deployment::{Deployment, DeploymentAction, DeploymentActionKind, DeploymentAppChange};
use super::deployments::holdings::InstanceHoldings;
use super::group::AppGroup;
use super::health::CheckState;
use super::id::{AppId, AppVersion, GroupId, InstanceId};
use super::instance::{AppInstance, InstanceGoal, InstanceTask};
use super::locations::AppDataRecord;
use super::pod::PodContainerTask;
use super::policies::ended::EndedInstance;
use super::resident::{InstanceVolumeLocation, ParkedInstance};
use super::rollback::Rollback;
use super::stale::SecretVersions;
use super::traffic::TaskTrafficState;
use super::{AppState, ServicesCore, ServicesSettings};

/// One write. Of several writes to one key, the last wins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicesRecord {
    /// The key.
    pub key: String,
    /// Its new value; `None` deletes it.
    pub value: Option<Vec<u8>>,
}

/// The stored size in bytes above which new work is rejected. The store allows 64 MiB per namespace
/// and rejects a whole commit beyond that, so this stays well below it.
pub const STORED_MAX: usize = 56 * 1024 * 1024;

/// Nothing is launched above this stored size. Each launch is a record, and a commit that the store
/// rejects would terminate this process.
pub(super) const LAUNCH_STORED_MAX: usize = 60 * 1024 * 1024;

/// Longer values are split into pieces, because a value of the store has at most 1 MiB.
const PIECE_LEN_MAX: usize = 1_000_000;

/// The stored size of one launched instance in bytes: names, numbers and four copies of the app's
/// id.
pub(super) fn instance_len(app: &AppDefinition) -> usize {
    let constraints = 50 * app.constraints.len();
    let addresses = if app.has_own_network() { 80 } else { 0 };
    let constraints = constraints + if app.has_volumes() { 100 } else { 0 };
    let checks = app.health_checks.len() + app.readiness_checks.len();
    let parts = app.containers().len() * (250 + app.id.as_str().len());
    let secrets: usize = app.secrets.values().map(|it| it.source.len() + 24).sum();
    let volumes: usize = app
        .persistent_volumes()
        .map(|(path, _)| path.len() + 48)
        .sum();
    parts
        + secrets
        + volumes
        + 460
        + 4 * app.id.as_str().len()
        + constraints
        + addresses
        + 250 * checks
}

/// Why the stored state cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ServicesLoadError {
    /// A value that this version cannot read.
    #[error(
        "the stored value of {key:?} cannot be read: {reason}; was it written by a later version?"
    )]
    Value {
        /// The key.
        key: String,
        /// The cause.
        reason: String,
    },
}

/// An app's latest task failure.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastTaskFailure {
    /// The app.
    pub app_id: AppId,
    /// The agent's host name.
    pub host: String,
    /// The status message.
    pub message: String,
    /// The task state, such as `TASK_FAILED`.
    pub state: String,
    /// The task.
    pub task_id: String,
    /// The time, in ISO-8601.
    pub timestamp: String,
    /// The app's version at that time.
    pub version: AppVersion,
    /// The agent's id.
    pub slave_id: String,
}

#[derive(Serialize, Deserialize)]
struct StoredTask {
    id: String,
    agent: String,
    host: String,
    address: String,
    /// The agent's fields, as constraints see them.
    place: ConstraintFields,
    ports: Vec<u16>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    own_addresses: Vec<IpAddr>,
    state: i32,
    staged_at: u64,
    started_at: Option<u64>,
    unreachable_since: Option<u64>,
    /// Whether any status update was received.
    heard: bool,
    dying: bool,
    health: Vec<CheckState>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    readiness: Vec<CheckState>,
    /// The tasks of a pod's containers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<PodContainerTask>,
    /// The latest result of the task's check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    found: Option<MarathonCheckResult>,
    #[serde(default, skip_serializing_if = "TaskTrafficState::is_default")]
    traffic: TaskTrafficState,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    secrets: SecretVersions,
}

#[derive(Serialize, Deserialize)]
struct StoredInstance {
    app: AppId,
    version: AppVersion,
    incarnation: u32,
    stop: bool,
    task: Option<StoredTask>,
    /// The location of the instance's volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    home: Option<StoredVolumeLocation>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    restarts: Vec<AppVersion>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    holdings: Option<InstanceHoldings>,
}

#[derive(Serialize, Deserialize)]
struct StoredVolumeLocation {
    agent: String,
    since: u64,
    exists: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    role: Option<String>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum StoredVolumeCleanup {
    Agent(String),
    InRole(StoredCleanupInRole),
}

/// Stored as the array `[agent, role]`, which a struct variant of an untagged enum cannot read.
#[derive(Deserialize)]
struct StoredCleanupInRole {
    agent: String,
    role: String,
}

#[derive(Serialize, Deserialize)]
struct StoredParked {
    incarnation: u32,
    home: StoredVolumeLocation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    holdings: Option<InstanceHoldings>,
}

impl StoredVolumeLocation {
    fn from_location(location: &InstanceVolumeLocation) -> Self {
        Self {
            agent: location.agent.as_str().to_owned(),
            since: location.since.as_nanos(),
            exists: location.exists,
            role: location.role.as_ref().map(Role::to_string),
        }
    }

    fn load(self, key: &str) -> Result<InstanceVolumeLocation, ServicesLoadError> {
        Ok(InstanceVolumeLocation {
            agent: self.agent.parse().map_err(|e| load_error(key, &e))?,
            since: Timestamp::from_nanos(self.since),
            exists: self.exists,
            role: self
                .role
                .map(|role| Role::parse(&role))
                .transpose()
                .map_err(|e| load_error(key, &e))?,
        })
    }
}

#[derive(Serialize, Deserialize)]
struct StoredChange {
    app: AppId,
    from: Option<AppVersion>,
    to: Option<AppVersion>,
    /// The version that the app runs while it waits for its dependencies. Absent if it equals
    /// `from`, and empty if the app runs nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    meanwhile: Option<Vec<AppVersion>>,
}

#[derive(Serialize, Deserialize)]
struct StoredDeployment {
    id: String,
    version: AppVersion,
    step: usize,
    changes: Vec<StoredChange>,
    steps: Vec<Vec<(String, AppId)>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    groups: Vec<(String, Option<AppGroup>)>,
}

#[derive(Serialize, Deserialize)]
struct StoredMaintenanceWindow {
    start: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    millis: Option<u64>,
}

pub(super) fn version_key(app: &AppId, version: AppVersion) -> String {
    format!("version{app}@{}", version.0)
}

fn piece_keys(key: &str) -> impl Iterator<Item = String> {
    std::iter::once(key.to_owned()).chain((1..).map(move |i: u32| format!("{key}#{i}")))
}

impl ServicesCore {
    fn put(&mut self, key: String, value: &impl Serialize) {
        // These types hold string keys and finite numbers only, so they always serialize.
        let Ok(bytes) = serde_json::to_vec(value) else {
            return;
        };
        self.put_bytes(key, bytes);
    }

    /// Writes a value of any length, or deletes it when it is empty.
    fn put_pieces(&mut self, key: &str, bytes: &[u8]) {
        let mut pieces = bytes.chunks(PIECE_LEN_MAX);
        for key in piece_keys(key) {
            match pieces.next() {
                Some(piece) => self.put_bytes(key, piece.to_vec()),
                None if self.stored_len_by_key.contains_key(&key) => self.delete(key),
                None => return,
            }
        }
    }

    fn put_bytes(&mut self, key: String, bytes: Vec<u8>) {
        let len = key.len() + bytes.len();
        self.stored_len += len;
        self.stored_len -= self.stored_len_by_key.insert(key.clone(), len).unwrap_or(0);
        self.out.persist.push(ServicesRecord {
            key,
            value: Some(bytes),
        });
    }

    pub(super) fn delete(&mut self, key: String) {
        if let Some(len) = self.stored_len_by_key.remove(&key) {
            self.stored_len -= len;
            self.out.persist.push(ServicesRecord { key, value: None });
        }
    }

    /// The stored size of an app's instances, in bytes.
    pub(super) fn stored_instances(&self, app: &AppId) -> usize {
        self.instances_of(app)
            .filter_map(|instance| {
                self.stored_len_by_key
                    .get(&format!("instance/{}", instance.id))
            })
            .sum()
    }

    pub(super) fn save_framework(&mut self) {
        let key = "framework".to_owned();
        match self.framework.clone() {
            Some(framework) => self.put(key, &framework.as_str()),
            None => self.delete(key),
        }
    }

    /// Writes a definition and makes it the app's current one.
    pub(super) fn save_app(&mut self, app: &AppDefinition) {
        self.put(version_key(&app.id, app.version), app);
        self.put(format!("app{}", app.id), &app.version);
    }

    pub(super) fn delete_app(&mut self, app: &AppId) {
        self.delete(format!("app{app}"));
        self.delete(format!("failure{app}"));
        self.save_rollback(app, None);
        self.save_promotion(app, None);
        self.delete(format!("policy{app}"));
        let ended = self
            .apps
            .get(app)
            .map(|state| state.policy.ended.keys().cloned());
        for task in Vec::from_iter(ended.into_iter().flatten()) {
            self.save_ended(app, &task, None);
        }
    }

    pub(super) fn save_policy_state(&mut self, app: &AppId) {
        if let Some(stored) = self.apps.get(app).map(|it| it.policy.stored.clone()) {
            self.put(format!("policy{app}"), &stored);
        }
    }

    /// Sets or deletes the record of the instance that ended with this task.
    pub(super) fn save_ended(&mut self, app: &AppId, task: &str, ended: Option<EndedInstance>) {
        let key = format!("ended{app}@{task}");
        match &ended {
            Some(ended) => self.put(key, ended),
            None => self.delete(key),
        }
        if let Some(all) = self.apps.get_mut(app).map(|state| &mut state.policy.ended) {
            match ended {
                Some(ended) => all.insert(task.to_owned(), ended),
                None => all.remove(task),
            };
        }
    }

    pub(super) fn save_promotion(&mut self, app: &AppId, config: Option<AppVersion>) {
        let key = format!("promoted{app}");
        match &config {
            Some(config) => self.put(key, config),
            None => self.delete(key),
        }
        if let Some(state) = self.apps.get_mut(app) {
            state.promoted = config;
        }
    }

    /// Sets or clears an app's latest rollback.
    pub(super) fn save_rollback(&mut self, app: &AppId, rollback: Option<Rollback>) {
        let key = format!("rollback{app}");
        match &rollback {
            Some(rollback) => self.put(key, rollback),
            None => self.delete(key),
        }
        if let Some(state) = self.apps.get_mut(app) {
            state.rollback = rollback;
        }
    }

    pub(super) fn save_failure(&mut self, failure: &LastTaskFailure) {
        self.put(format!("failure{}", failure.app_id), failure);
    }

    pub(super) fn save_instance(&mut self, app: &AppId, id: &InstanceId) {
        let Some(instance) = self
            .instances
            .get(app)
            .and_then(|instances| instances.get(id))
        else {
            self.delete(format!("instance/{id}"));
            return;
        };
        let stored = StoredInstance {
            app: app.clone(),
            version: instance.app.version,
            incarnation: instance.incarnation,
            restarts: instance.restarts.clone(),
            holdings: self.holdings.get(id).cloned(),
            stop: instance.goal == InstanceGoal::Stop,
            home: instance
                .volume_location
                .as_ref()
                .map(StoredVolumeLocation::from_location),
            task: instance.task.as_ref().map(|task| StoredTask {
                id: task.id.as_str().to_owned(),
                agent: task.agent.as_str().to_owned(),
                host: task.host.clone(),
                address: task.address.clone(),
                place: task.agent_fields.clone(),
                ports: task.ports.clone(),
                own_addresses: task.own_addresses.clone(),
                state: task.state.into(),
                staged_at: task.staged_at.as_nanos(),
                started_at: task.started_at.map(Timestamp::as_nanos),
                unreachable_since: task.unreachable_since.map(Timestamp::as_nanos),
                heard: task.has_update,
                dying: task.is_dying(),
                health: task.health.clone(),
                readiness: task.readiness.clone(),
                parts: task.containers.clone(),
                found: task.check_result,
                traffic: task.traffic.clone(),
                secrets: task.secret_versions.clone(),
            }),
        };
        self.put(format!("instance/{id}"), &stored);
    }

    pub(super) fn save_parked(&mut self, app: &AppId, id: &InstanceId) {
        let key = format!("parked{app}@{id}");
        let parked = self.parked.get(app).and_then(|parked| parked.get(id));
        let stored = parked.map(|parked| StoredParked {
            incarnation: parked.incarnation,
            holdings: self.holdings.get(id).cloned(),
            home: StoredVolumeLocation::from_location(&parked.volume_location),
        });
        match stored {
            Some(stored) => self.put(key, &stored),
            None => self.delete(key),
        }
    }

    /// Sets or deletes the record of an app's local data.
    pub(super) fn save_data_record(&mut self, app: &AppId, record: Option<AppDataRecord>) {
        let bytes = record.as_ref().and_then(|it| serde_json::to_vec(it).ok());
        self.put_pieces(&format!("data{app}"), &bytes.unwrap_or_default());
        match record {
            Some(record) => self.data_records.insert(app.clone(), record),
            None => self.data_records.remove(app),
        };
    }

    pub(super) fn save_volume_cleanup(&mut self, id: &InstanceId) {
        let key = format!("left/{id}");
        match self.volumes_to_destroy.get(id).cloned() {
            Some((agent, None)) => self.put(key, &agent.as_str()),
            Some((agent, Some(role))) => self.put(key, &(agent.as_str(), role.as_str())),
            None => self.delete(key),
        }
    }

    pub(super) fn save_group(&mut self, id: &GroupId) {
        let key = format!("group{id}");
        match self.groups.get(id).cloned() {
            Some(group) => self.put(key, &group),
            None => self.delete(key),
        }
    }

    pub(super) fn save_maintenance_window(&mut self, agent: &AgentId) {
        let key = format!("away/{agent}");
        let Some(window) = self.scheduler.vacating(agent) else {
            self.delete(key);
            return;
        };
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let stored = StoredMaintenanceWindow {
            start: window.start.as_nanos(),
            millis: window.duration.map(millis),
        };
        self.put(key, &stored);
    }

    pub(super) fn save_deployment(&mut self, number: u64) {
        let key = format!("deployment/{number}");
        let Some(deployment) = self.deployments.get(&number) else {
            self.put_pieces(&key, &[]);
            return;
        };
        let version = |app: &Option<Arc<AppDefinition>>| app.as_ref().map(|app| app.version);
        let stored = StoredDeployment {
            id: deployment.id.clone(),
            version: deployment.version,
            step: deployment.step,
            groups: deployment
                .groups
                .iter()
                .map(|(id, group)| (id.to_string(), group.clone()))
                .collect(),
            changes: deployment
                .changes
                .iter()
                .map(|c| StoredChange {
                    app: c.app.clone(),
                    from: version(&c.from),
                    to: version(&c.to),
                    meanwhile: (version(&c.interim_definition) != version(&c.from))
                        .then(|| version(&c.interim_definition).into_iter().collect()),
                })
                .collect(),
            steps: deployment
                .steps
                .iter()
                .map(|step| {
                    let action = |a: &DeploymentAction| (a.kind.name().to_owned(), a.app.clone());
                    step.iter().map(action).collect()
                })
                .collect(),
        };
        self.put_pieces(&key, &serde_json::to_vec(&stored).unwrap_or_default());
    }

    /// Recovers a core from the state that an earlier process persisted.
    ///
    /// # Errors
    /// A [`ServicesLoadError`] for the first value that cannot be read.
    pub fn load(
        settings: ServicesSettings,
        seed: u64,
        entries: impl IntoIterator<Item = (String, Vec<u8>)>,
    ) -> Result<Self, ServicesLoadError> {
        let mut core = Self::new(settings, seed);
        let entries: BTreeMap<String, Vec<u8>> = entries.into_iter().collect();
        for (key, value) in &entries {
            core.stored_len_by_key
                .insert(key.clone(), key.len() + value.len());
            core.stored_len += key.len() + value.len();
        }
        core.load_versions(&entries)?;
        core.load_data_records(&entries)?;
        for (key, value) in &entries {
            if key == "framework" {
                let id: String = read(key, value)?;
                core.framework = Some(FrameworkId::parse(&id).map_err(|e| load_error(key, &e))?);
            } else if let Some(path) = key.strip_prefix("app/") {
                let id = AppId::parse(path).map_err(|e| load_error(key, &e))?;
                let version: AppVersion = read(key, value)?;
                let spec = core.definition(key, &id, version)?;
                if let Some(role) = core.own_role(&spec) {
                    core.subscribe_to_role(role);
                }
                core.app_index.add(&spec);
                core.apps.insert(id, AppState::new(spec));
            }
        }
        for (key, value) in &entries {
            if let Some(id) = key.strip_prefix("instance/") {
                core.load_instance(key, id, value)?;
            } else if let Some(parked) = key.strip_prefix("parked") {
                core.load_parked(key, parked, value)?;
            } else if let Some(id) = key.strip_prefix("left/") {
                core.load_volume_cleanup(key, id, value)?;
            } else if let Some(number) = key.strip_prefix("deployment/") {
                if !number.contains('#') {
                    let pieces = piece_keys(key).map_while(|key| entries.get(&key));
                    core.load_deployment(
                        key,
                        number,
                        &pieces.flatten().copied().collect::<Vec<_>>(),
                    )?;
                }
            } else if let Some(path) = key.strip_prefix("group") {
                let id = GroupId::parse(path).map_err(|e| load_error(key, &e))?;
                core.groups.insert(id, read(key, value)?);
            } else if let Some(agent) = key.strip_prefix("away/") {
                let stored: StoredMaintenanceWindow = read(key, value)?;
                let window = Unavailability {
                    start: Timestamp::from_nanos(stored.start),
                    duration: stored.millis.map(Duration::from_millis),
                };
                let agent = agent.parse().map_err(|e| load_error(key, &e))?;
                core.scheduler.resume_vacating(agent, window);
            } else if let Some(app) = key.strip_prefix("rollback") {
                if let Some(state) = core.apps.get_mut(app) {
                    state.rollback = Some(read(key, value)?);
                }
            } else if let Some(app) = key.strip_prefix("promoted") {
                if let Some(state) = core.apps.get_mut(app) {
                    state.promoted = Some(read(key, value)?);
                }
            } else if let Some(app) = key.strip_prefix("policy") {
                if let Some(state) = core.apps.get_mut(app) {
                    state.policy.stored = read(key, value)?;
                    let app = state.spec.id.clone();
                    core.restore_scale(&app);
                }
            } else if let Some((app, task)) =
                key.strip_prefix("ended").and_then(|it| it.split_once('@'))
            {
                if let Some(state) = core.apps.get_mut(app) {
                    state
                        .policy
                        .ended
                        .insert(task.to_owned(), read(key, value)?);
                }
            } else if key.starts_with("failure/") {
                let failure: LastTaskFailure = read(key, value)?;
                if let Some(state) = core.apps.get_mut(&failure.app_id) {
                    state.last_failure = Some(failure);
                }
            }
        }
        core.record_earlier_volumes();
        core.update_held_apps();
        // The previous leader may not have received the result of resolving a tag.
        let changes = core.deployments.values().flat_map(|d| &d.changes);
        core.apps_to_resolve = changes.map(|change| change.app.clone()).collect();
        core.dirty = core
            .apps
            .keys()
            .chain(core.instances.keys())
            .cloned()
            .collect();
        Ok(core)
    }

    fn load_versions(
        &mut self,
        entries: &BTreeMap<String, Vec<u8>>,
    ) -> Result<(), ServicesLoadError> {
        for (key, value) in entries {
            if key.starts_with("version/") {
                let app: AppDefinition = read(key, value)?;
                self.last_version = self.last_version.max(app.version);
                let versions = self.history.entry(app.id.clone()).or_default();
                versions.insert(app.version, Arc::new(app));
            }
        }
        Ok(())
    }

    /// Also migrates the definitions that have none yet, so it precedes their other uses.
    fn load_data_records(
        &mut self,
        entries: &BTreeMap<String, Vec<u8>>,
    ) -> Result<(), ServicesLoadError> {
        for key in entries.keys().filter(|key| !key.contains('#')) {
            if let Some(path) = key.strip_prefix("data/") {
                let id = AppId::parse(path).map_err(|e| load_error(key, &e))?;
                let pieces = piece_keys(key).map_while(|key| entries.get(&key));
                let value = Vec::from_iter(pieces.flatten().copied());
                self.data_records.insert(id, read(key, &value)?);
            }
        }
        for app in self.protect_earlier_imports() {
            self.put(version_key(&app.id, app.version), &*app);
        }
        Ok(())
    }

    fn definition(
        &self,
        key: &str,
        app: &AppId,
        version: AppVersion,
    ) -> Result<Arc<AppDefinition>, ServicesLoadError> {
        let found = self
            .history
            .get(app)
            .and_then(|versions| versions.get(&version));
        found
            .cloned()
            .ok_or_else(|| load_error(key, &format!("version {version} of {app} is missing")))
    }

    fn load_instance(
        &mut self,
        key: &str,
        id: &str,
        value: &[u8],
    ) -> Result<(), ServicesLoadError> {
        let stored: StoredInstance = read(key, value)?;
        let id = InstanceId::parse(id).ok_or_else(|| load_error(key, &"invalid instance id"))?;
        let app = self.definition(key, &stored.app, stored.version)?;
        let task = match stored.task {
            None => None,
            Some(task) => Some(load_task(key, task)?),
        };
        // One step can take several commits, and `ended` is in an earlier one than this deletion.
        let ended = self.apps.get(&stored.app).map(|state| &state.policy.ended);
        if ended
            .zip(task.as_ref())
            .is_some_and(|(all, task)| all.contains_key(task.id.as_str()))
        {
            self.delete(key.to_owned());
            return Ok(());
        }
        self.holdings
            .extend(stored.holdings.map(|it| (id.clone(), it)));
        let instance = AppInstance {
            id: id.clone(),
            app,
            restarts: stored.restarts,
            incarnation: stored.incarnation,
            goal: if stored.stop {
                InstanceGoal::Stop
            } else {
                InstanceGoal::Run
            },
            task,
            volume_location: (stored.home.map(|location| location.load(key))).transpose()?,
        };
        self.instances
            .entry(stored.app)
            .or_default()
            .insert(id, instance);
        Ok(())
    }

    fn load_volume_cleanup(
        &mut self,
        key: &str,
        id: &str,
        value: &[u8],
    ) -> Result<(), ServicesLoadError> {
        let id = InstanceId::parse(id).ok_or_else(|| load_error(key, &"invalid instance id"))?;
        let (agent, role) = match read(key, value)? {
            StoredVolumeCleanup::Agent(agent) => (agent, None),
            StoredVolumeCleanup::InRole(StoredCleanupInRole { agent, role }) => {
                let role = Role::parse(&role).map_err(|e| load_error(key, &e))?;
                self.subscribe_to_role(role.clone());
                (agent, Some(role))
            }
        };
        self.volumes_to_destroy
            .insert(id, (agent.parse().map_err(|e| load_error(key, &e))?, role));
        Ok(())
    }

    fn load_parked(
        &mut self,
        key: &str,
        key_suffix: &str,
        value: &[u8],
    ) -> Result<(), ServicesLoadError> {
        let stored: StoredParked = read(key, value)?;
        let (app, id) = key_suffix.split_once('@').unwrap_or_default();
        let app = AppId::parse(app).map_err(|e| load_error(key, &e))?;
        let id = InstanceId::parse(id).ok_or_else(|| load_error(key, &"invalid instance id"))?;
        self.holdings
            .extend(stored.holdings.map(|it| (id.clone(), it)));
        let parked = ParkedInstance {
            incarnation: stored.incarnation,
            volume_location: stored.home.load(key)?,
        };
        self.parked.entry(app).or_default().insert(id, parked);
        Ok(())
    }

    fn load_deployment(
        &mut self,
        key: &str,
        n: &str,
        value: &[u8],
    ) -> Result<(), ServicesLoadError> {
        let number: u64 = n.parse().map_err(|e| load_error(key, &e))?;
        let stored: StoredDeployment = read(key, value)?;
        let mut changes = Vec::new();
        for change in stored.changes {
            let find = |version: Option<AppVersion>| {
                version
                    .map(|v| self.definition(key, &change.app, v))
                    .transpose()
            };
            let meanwhile = change.meanwhile.map_or(change.from, |mut one| one.pop());
            changes.push(DeploymentAppChange {
                interim_definition: find(meanwhile)?,
                from: find(change.from)?,
                to: find(change.to)?,
                app: change.app,
            });
        }
        changes.sort_by(|a, b| a.app.cmp(&b.app));
        let mut groups = BTreeMap::new();
        for (id, group) in stored.groups {
            groups.insert(GroupId::parse(&id).map_err(|e| load_error(key, &e))?, group);
        }
        let mut steps = Vec::new();
        for step in stored.steps {
            let mut actions = Vec::new();
            for (name, app) in step {
                let kind = DeploymentActionKind::parse(&name)
                    .ok_or_else(|| load_error(key, &format!("the action {name:?} is unknown")))?;
                actions.push(DeploymentAction { kind, app });
            }
            actions.sort_by(|a, b| a.app.cmp(&b.app));
            steps.push(actions);
        }
        self.last_version = self.last_version.max(stored.version);
        self.next_deployment = self.next_deployment.max(number + 1);
        self.deployments.insert(
            number,
            Deployment {
                id: stored.id,
                version: stored.version,
                changes,
                steps,
                step: stored.step,
                groups,
            },
        );
        Ok(())
    }
}

fn load_task(key: &str, task: StoredTask) -> Result<InstanceTask, ServicesLoadError> {
    Ok(InstanceTask {
        id: TaskId::parse(&task.id).map_err(|e| load_error(key, &e))?,
        agent: task.agent.parse().map_err(|e| load_error(key, &e))?,
        host: task.host,
        containers: task.parts,
        check_result: task.found,
        traffic: task.traffic.resumed(),
        secret_versions: task.secrets,
        address: task.address,
        agent_fields: task.place,
        ports: task.ports,
        own_addresses: task.own_addresses,
        // The agent resends this every few seconds.
        starting_message: None,
        state: TaskState::try_from(task.state).map_err(|e| load_error(key, &e))?,
        staged_at: Timestamp::from_nanos(task.staged_at),
        started_at: task.started_at.map(Timestamp::from_nanos),
        has_update: task.heard,
        give_up_at: None,
        // Zero: repeat the kill as soon as the master is reached.
        kill_again_at: task.dying.then_some(Timestamp::ZERO),
        unreachable_since: task.unreachable_since.map(Timestamp::from_nanos),
        inactive: false,
        is_overdue: false,
        health: task
            .health
            .into_iter()
            .map(|mut check| {
                check.due = Some(Timestamp::ZERO);
                check
            })
            .collect(),
        readiness: task
            .readiness
            .into_iter()
            .map(|mut check| {
                check.due = (!check.alive).then_some(Timestamp::ZERO);
                check
            })
            .collect(),
    })
}

fn read<'a, T: Deserialize<'a>>(key: &str, value: &'a [u8]) -> Result<T, ServicesLoadError> {
    serde_json::from_slice(value).map_err(|e| load_error(key, &e))
}

fn load_error(key: &str, reason: &dyn std::fmt::Display) -> ServicesLoadError {
    ServicesLoadError::Value {
        key: key.to_owned(),
        reason: reason.to_string(),
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    LastTaskFailure as Failure, ServicesLoadError as LoadError, ServicesRecord as Record,
};
