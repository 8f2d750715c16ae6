//! All decisions of the services framework, as one pure state machine.
//!
//! [`ServicesCore::step`] takes an input and the time, and returns the records to persist and the
//! effects to perform. It uses neither sockets nor clocks, and randomness comes from a seed.
//!
//! - `definitions/`: apps, pods and groups. `deployments/`: how they change and converge.
//! - `placement/`: offers and tasks. [`health`]: checks. `api/`: the REST API without HTTP.
//! - `policies/`: steps, global apps, autoscaling, paced updates and stale secrets.
//! - `framework`: the core as the SDK's runtime drives it.
//! - [`record`]: the persisted state, and how a core is loaded from it.
//!
//! The public modules of these directories are re-exported here by their own names.

mod agenda;
mod api;
mod definitions;
mod deployments;
mod framework;
pub mod health;
mod placement;
mod policies;
pub mod record;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::api::Update;
use allotment_framework_sdk::scheduling::{OfferScheduler, Workload as _};
use allotment_framework_sdk::{Call, Event, Extras, Offer, Plan};
use allotment_routes::internal::publisher::RoutePublisher;
use allotment_types::{AgentId, Effects, FrameworkId, OfferId, Random, Role, TaskId, Timestamp};

use api::{authorize, task_stats, view};
pub(crate) use api::{authorize::denied_response, storage};
pub use api::{events, request, response, why};
pub use definitions::{
    amounts, app, constraint, container, group, history, id, json, label, names, options, parse,
    pod, secret,
};
pub(crate) use definitions::{data, templates};
pub use deployments::{backoff, dependencies, deployment, instance, resident, rolling, traffic};
use deployments::{change, rebalance, rollback};
pub use health::check;
use health::probes;
pub(crate) use placement::locations;
use placement::{concentration, disks, launch, offers, task_labels, waiting};
pub use placement::{container_info, funnel, place, ports, spread};
pub use policies::status::STATUS_FIELD;
pub use policies::{autoscale, stale};

use app::AppDefinition;
use backoff::LaunchBackoff;
use deployment::Deployment;
use events::MarathonEvent;
use funnel::OfferFunnel;
use group::AppGroup;
use health::HealthProbeOutcome;
use id::{AppId, AppVersion, GroupId, InstanceId};
use instance::AppInstance;
use offers::LastAgentOffer;
pub use record::{ServicesLoadError, ServicesRecord};
pub use request::ServicesRequest;
use resident::ParkedInstance;
use response::ServicesResponse;
use spread::Revivals;
use why::AgentCapacity;

/// The core's settings.
#[derive(Debug, Clone, PartialEq)]
pub struct ServicesSettings {
    /// The framework's name, for API responses.
    pub name: String,
    /// The master's address, for API responses.
    pub master: String,
    /// The role in which the framework accepts offers.
    pub role: Role,
    /// First and last service port.
    pub service_ports: (u16, u16),
    /// How long offers that fit nothing are declined.
    pub decline_for: Duration,
    /// How long a launch may go without a status update before it is abandoned.
    pub launch_timeout: Duration,
    /// The interval between two attempts to kill a task.
    pub kill_retry: Duration,
    /// The interval between two reconciliations.
    pub reconcile_interval: Duration,
    /// The maximum number of concurrent deployments.
    pub deployments_max: usize,
    /// How long before an agent's maintenance window its instances are moved.
    pub leave_ahead: Duration,
    /// The delay from the withdrawal of an instance to its kill, unless its app sets another.
    pub shutdown_delay: Duration,
    /// Whether instances that are concentrated on one agent are moved.
    pub rebalance: bool,
    /// The Unix user of tasks that name none.
    pub user: String,
    /// Whether callers are authenticated.
    pub is_secured: bool,
    /// Whether image tags can be resolved to digests.
    pub resolves_tags: bool,
}

impl From<&crate::ServicesConfig> for ServicesSettings {
    fn from(config: &crate::ServicesConfig) -> Self {
        Self {
            name: config.name.clone(),
            master: config.master.clone(),
            role: config.role.clone(),
            service_ports: (config.service_port_min, config.service_port_max),
            decline_for: config.decline_for,
            launch_timeout: config.launch_timeout,
            kill_retry: config.kill_retry,
            reconcile_interval: config.reconcile_interval,
            deployments_max: config.deployments_max,
            leave_ahead: config.leave_ahead,
            shutdown_delay: config.shutdown_delay,
            rebalance: config.rebalance,
            user: config.user.clone(),
            is_secured: config.credentials.are_there(),
            resolves_tags: false,
        }
    }
}

/// Identifies a request until it is answered.
pub type ServicesRequestId = u64;

/// An input of the core.
#[derive(Debug)]
pub enum ServicesInput {
    /// A REST request.
    Request {
        /// Returned with the response.
        id: ServicesRequestId,
        /// The request.
        request: ServicesRequest,
    },
    /// An event from the master.
    Event(Event),
    /// Several status updates at once. This is cheaper than one at a time, because their
    /// consequences are computed once.
    Updates(Vec<Update>),
    /// A probe has completed.
    Probed {
        /// From [`ServicesEffect::Probe`].
        task: TaskId,
        /// From [`ServicesEffect::Probe`].
        check: usize,
        /// The probe's result.
        outcome: HealthProbeOutcome,
    },
    /// The addresses that an update reports for a task with its own network. Delivered before that
    /// update.
    Addresses {
        /// The task.
        task: TaskId,
        /// Its addresses.
        addresses: Vec<IpAddr>,
    },
    /// The result of a task's check, as an update reports it.
    Checked {
        /// The task.
        task: TaskId,
        /// The result, or `None` if the check got no response.
        found: Option<check::MarathonCheckResult>,
    },
    /// The master's region, if it has one. Delivered before a subscription.
    Region(Option<String>),
    /// The master's plan. Delivered before each subscription and each batch of offers.
    Plan(Plan),
    /// The result of resolving an image tag.
    Tag {
        /// From [`ServicesEffect::ResolveTag`].
        app: AppId,
        /// From [`ServicesEffect::ResolveTag`].
        version: AppVersion,
        /// The tag's digest, or `None` if it could not be resolved.
        digest: Option<String>,
    },
    /// All agents with their free resources. Fetched before a `why` request is answered.
    Agents(Vec<AgentCapacity>),
    /// Readings of the tasks in [`ServicesCore::tasks_to_measure`].
    Usage(Vec<(TaskId, autoscale::UsageReading)>),
    /// The current versions of secrets.
    SecretVersions {
        /// The versions.
        versions: stale::SecretVersions,
        /// The tasks that are being launched with them.
        launched: Vec<TaskId>,
    },
    /// The agents that have stopped responding.
    Suspects(Arc<BTreeSet<AgentId>>),
    /// The master removed the framework while no process was connected, and is killing its tasks.
    /// The next subscription creates a new framework.
    Removed,
    /// A deadline passed.
    Tick,
}

/// An effect that the core asks the I/O layer to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum ServicesEffect {
    /// Sends this call to the master.
    Call(Call),
    /// Sends this call to the master, with extra data about the tasks that it launches.
    CallWith(Call, Extras),
    /// Responds to a request.
    Respond {
        /// The request's id.
        id: ServicesRequestId,
        /// The response.
        answer: ServicesResponse,
    },
    /// Probes an instance.
    Probe(InstanceProbe),
    /// Publishes an event to subscribers.
    Publish(MarathonEvent),
    /// Asks a registry for an image's current digest.
    ResolveTag {
        /// Returned with the result.
        app: AppId,
        /// Returned with the result.
        version: AppVersion,
        /// The image, by its tag.
        image: String,
    },
}

/// One probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceProbe {
    /// The task to probe.
    pub task: TaskId,
    /// The index of the check: health checks first, then readiness checks.
    pub check: usize,
    /// The agent's address.
    pub address: String,
    /// The port.
    pub port: u16,
    /// The path of an HTTP probe, or `None` for a TCP probe.
    pub path: Option<String>,
    /// Use TLS, without verifying the certificate.
    pub tls: bool,
    /// The agent's proxy may accept the connection although the instance does not listen.
    pub may_be_proxied: bool,
    /// The probe fails after this time.
    pub timeout: Duration,
}

/// The runtime state of an existing app.
#[derive(Debug)]
struct AppState {
    spec: Arc<AppDefinition>,
    backoff: LaunchBackoff,
    offer_stats: OfferFunnel,
    last_failure: Option<record::LastTaskFailure>,
    crashes: Option<why::CrashStreak>,
    /// The latest crashes, of any version.
    exits: VecDeque<deployments::progress::InstanceExit>,
    /// For a pod, the most recently terminated instances, as its status shows them.
    terminations: Vec<serde_json::Value>,
    /// For a waiting app, when it was last checked against all agents, and the reason why it did
    /// not fit.
    fit_explanation: Option<(Timestamp, Option<why::BriefExplanation>)>,
    /// The version whose image tag is being resolved. Nothing is launched meanwhile.
    resolving_tag: Option<AppVersion>,
    /// Some instance is ready.
    has_ready: bool,
    /// The container port on which the agent of a ready instance has seen it listen.
    listens_on: Option<u16>,
    /// The configuration whose canaries were promoted last.
    promoted: Option<AppVersion>,
    rollback: Option<rollback::Rollback>,
    balance: rebalance::AppBalance,
    policy: policies::PolicyState,
}

impl AppState {
    fn new(spec: Arc<AppDefinition>) -> Self {
        Self {
            spec,
            backoff: LaunchBackoff::default(),
            offer_stats: OfferFunnel::default(),
            last_failure: None,
            crashes: None,
            exits: VecDeque::new(),
            terminations: Vec::new(),
            fit_explanation: None,
            resolving_tag: None,
            has_ready: false,
            listens_on: None,
            promoted: None,
            rollback: None,
            balance: rebalance::AppBalance::default(),
            policy: policies::PolicyState::default(),
        }
    }
}

/// The contents of a dry run's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DryRunDetail {
    /// Only the deployment's steps.
    Steps,
    /// Also the changed fields, and the effect on each instance.
    StepsAndChanges,
}

/// The state of an app while it waits for its dependencies.
#[derive(Debug)]
enum HeldApp {
    /// The app has no earlier definition to run.
    NotStarted,
    /// The app keeps running this earlier definition.
    Runs(Arc<AppDefinition>),
}

impl HeldApp {
    const fn is_started(&self) -> bool {
        matches!(self, Self::Runs(_))
    }
}

/// The state of the connection to the master.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MasterConnectionState {
    Connected,
    Disconnected { reason: String },
}

/// Counts for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServicesStats {
    /// Apps.
    pub apps: u64,
    /// Deployments in progress.
    pub deployments: u64,
    /// Instances that wait for an offer.
    pub waiting: u64,
    /// Tasks launched and not yet running.
    pub staged: u64,
    /// Tasks running.
    pub running: u64,
    /// Tasks on agents that cannot be reached.
    pub unreachable: u64,
    /// Launches since the start of this process.
    pub launched: u64,
    /// Kills requested since the start of this process, excluding retries.
    pub killed: u64,
    /// Tasks that failed or finished since the start of this process.
    pub ended: u64,
    /// Apps with too many instances on one agent.
    pub concentrated: u64,
    /// Instances moved by rebalancing since the start of this process.
    pub moved: u64,
    /// Instances that have an old value of a secret.
    pub stale: u64,
    /// Deployments that wait for a user after a failure.
    pub stopped: u64,
    /// Changes by autoscaling since the start of this process.
    pub autoscaled: u64,
    /// 1 while a master is connected.
    pub connected: u64,
}

/// The state machine of the services framework.
#[derive(Debug)]
pub struct ServicesCore {
    settings: ServicesSettings,
    random: Random,
    /// The time of the latest step, for API responses.
    now: Timestamp,
    framework: Option<FrameworkId>,
    connection: MasterConnectionState,
    apps: agenda::TrackedApps<AppState>,
    agenda: agenda::Agenda,
    /// Every definition that is still needed, by app and version.
    history: BTreeMap<AppId, BTreeMap<AppVersion, Arc<AppDefinition>>>,
    instances: agenda::TrackedApps<BTreeMap<InstanceId, AppInstance>>,
    /// Instances that are scaled away but still have persistent data.
    parked: BTreeMap<AppId, BTreeMap<InstanceId, ParkedInstance>>,
    /// What instances keep from task to task, also while they are parked.
    holdings: BTreeMap<InstanceId, deployments::holdings::InstanceHoldings>,
    /// The locations of local data, also of some deleted apps.
    data_records: BTreeMap<AppId, locations::AppDataRecord>,
    /// Instances whose volumes must be destroyed, with their location.
    volumes_to_destroy: BTreeMap<InstanceId, resident::AbandonedVolumeLocation>,
    /// More volumes must be destroyed than when offers were last requested for that.
    has_new_volumes_to_destroy: bool,
    cleanup_offers_until: Option<Timestamp>,
    /// The state of groups other than their apps.
    groups: BTreeMap<GroupId, AppGroup>,
    /// The deployments in progress, numbered in order of creation.
    deployments: BTreeMap<u64, Deployment>,
    /// Set while the current request is a dry run.
    dry_run: Option<DryRunDetail>,
    /// During a request, the data that it destroys or leaves behind.
    data_warnings: Option<Vec<response::Warning>>,
    /// The caller of the current request, on a secured cluster.
    caller: Option<allotment_framework_sdk::security::Caller>,
    /// Apps that wait for their dependencies to be deployed.
    held_apps: BTreeMap<AppId, HeldApp>,
    /// The offers of the current round that only global apps may use.
    left_to_global_apps: BTreeSet<OfferId>,
    /// The updates that are rolled back if they fail.
    rollback_watches: BTreeMap<AppId, rollback::RollbackWatch>,
    next_deployment: u64,
    last_version: AppVersion,
    scheduler: OfferScheduler,
    app_demands: BTreeMap<AppId, waiting::AppDemand>,
    /// The agents of the plan that some app without constraints cannot use.
    restricted_agents: Vec<Arc<Offer>>,
    /// The roles of groups that the framework needs beside its own.
    roles: BTreeSet<Role>,
    /// The master's region.
    region: Option<String>,
    agents: BTreeMap<AgentId, LastAgentOffer>,
    revivals: Revivals,
    /// When offers are revived for apps that wait for an evenly spread placement.
    revive_at: Option<Timestamp>,
    /// An agent that the framework was asked to vacate may have none of its tasks left.
    may_have_vacated: bool,
    agent_capacities: Option<Vec<AgentCapacity>>,
    /// The agents that have stopped responding. No instance on them is killed as unhealthy, or
    /// replaced before the master marks its agent unreachable.
    suspects: Arc<BTreeSet<AgentId>>,
    secret_versions: stale::SecretVersions,
    /// The apps that must be converged at the end of this step.
    dirty: BTreeSet<AppId>,
    /// Apps that changed and whose image may have a tag.
    apps_to_resolve: BTreeSet<AppId>,
    app_index: deployments::app_index::AppIndex,
    /// The apps' names and routes, as the master gets them.
    publisher: RoutePublisher,
    /// The apps for which those may have changed in this step.
    apps_to_publish: BTreeSet<AppId>,
    /// The stored size of each key with its value, in bytes.
    stored_len_by_key: BTreeMap<String, usize>,
    /// The total stored size in bytes.
    stored_len: usize,
    counters: ServicesStats,
    /// The records and effects of the current step.
    out: Effects<ServicesRecord, ServicesEffect>,
}

impl ServicesCore {
    /// A core without apps. `seed` makes its uuids and its choices of ports.
    pub fn new(settings: ServicesSettings, seed: u64) -> Self {
        let reason = "not connected to a master yet".to_owned();
        Self {
            random: Random::new(seed),
            now: Timestamp::ZERO,
            framework: None,
            connection: MasterConnectionState::Disconnected { reason },
            apps: agenda::TrackedApps::new(),
            agenda: agenda::Agenda::default(),
            history: BTreeMap::new(),
            instances: agenda::TrackedApps::new(),
            parked: BTreeMap::new(),
            holdings: BTreeMap::new(),
            data_records: BTreeMap::new(),
            volumes_to_destroy: BTreeMap::new(),
            has_new_volumes_to_destroy: false,
            cleanup_offers_until: None,
            groups: BTreeMap::new(),
            deployments: BTreeMap::new(),
            dry_run: None,
            data_warnings: None,
            caller: None,
            held_apps: BTreeMap::new(),
            left_to_global_apps: BTreeSet::new(),
            rollback_watches: BTreeMap::new(),
            next_deployment: 0,
            last_version: AppVersion::default(),
            scheduler: placement::workload::scheduler(&settings),
            app_demands: BTreeMap::new(),
            restricted_agents: Vec::new(),
            roles: BTreeSet::new(),
            region: None,
            agents: BTreeMap::new(),
            revivals: Revivals::default(),
            revive_at: None,
            may_have_vacated: false,
            agent_capacities: None,
            suspects: Arc::default(),
            secret_versions: BTreeMap::new(),
            dirty: BTreeSet::new(),
            apps_to_resolve: BTreeSet::new(),
            app_index: deployments::app_index::AppIndex::default(),
            publisher: RoutePublisher::default(),
            apps_to_publish: BTreeSet::new(),
            stored_len_by_key: BTreeMap::new(),
            stored_len: 0,
            counters: ServicesStats::default(),
            out: Effects::none(),
            settings,
        }
    }

    /// The framework id to subscribe with, once the master has assigned it.
    pub fn framework(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    /// Processes one input.
    pub fn step(
        &mut self,
        now: Timestamp,
        input: ServicesInput,
    ) -> Effects<ServicesRecord, ServicesEffect> {
        self.step_all(now, [input])
    }

    /// Processes several inputs, and computes their consequences once.
    pub fn step_all(
        &mut self,
        now: Timestamp,
        inputs: impl IntoIterator<Item = ServicesInput>,
    ) -> Effects<ServicesRecord, ServicesEffect> {
        self.now = now;
        let mut has_consequences = false;
        for input in inputs {
            has_consequences |= !matches!(
                input,
                ServicesInput::Addresses { .. }
                    | ServicesInput::Checked { .. }
                    | ServicesInput::Plan(_)
                    | ServicesInput::Suspects(_)
                    | ServicesInput::Usage(_)
            );
            self.handle_input(now, input);
        }
        if has_consequences {
            self.converge_changed_apps(now);
        }
        self.publish_routes();
        let calls = self.scheduler.take_calls();
        self.emit(calls);
        self.update_agenda();
        std::mem::take(&mut self.out)
    }

    fn handle_input(&mut self, now: Timestamp, input: ServicesInput) {
        match input {
            ServicesInput::Request { id, request } => {
                let answer = self.on_request(now, request);
                self.out.then.push(ServicesEffect::Respond { id, answer });
            }
            ServicesInput::Event(event) => {
                self.receive(now, event);
                self.place_offers(now);
            }
            ServicesInput::Updates(updates) => {
                for update in updates {
                    self.receive(now, Event::Update(update));
                }
            }
            ServicesInput::Probed {
                task,
                check,
                outcome,
            } => self.on_probed(now, &task, check, &outcome),
            ServicesInput::Addresses { task, addresses } => self.on_addresses(&task, addresses),
            ServicesInput::Tag {
                app,
                version,
                digest,
            } => self.on_tag(&app, version, digest),
            ServicesInput::Agents(capacities) => {
                let capacities = capacities
                    .into_iter()
                    .map(|capacity| self.with_domain(capacity));
                self.agent_capacities = Some(capacities.collect());
            }
            ServicesInput::Checked { task, found } => self.on_checked(&task, found),
            ServicesInput::Suspects(agents) => self.suspects = agents,
            ServicesInput::Usage(readings) => {
                for (task, reading) in readings {
                    self.on_usage(now, task, reading);
                }
            }
            ServicesInput::SecretVersions { versions, launched } => {
                self.on_secret_versions(versions, &launched)
            }
            ServicesInput::Region(region) => self.region = region,
            ServicesInput::Plan(plan) => self.receive_plan(plan),
            ServicesInput::Removed => self.on_removed(),
            ServicesInput::Tick => self.on_tick(now),
        }
    }

    /// Counts for metrics.
    pub fn stats(&self) -> ServicesStats {
        use allotment_framework_sdk::api::TaskState as S;
        let mut stats = ServicesStats {
            apps: self.apps.len() as u64,
            deployments: self.deployments.len() as u64,
            connected: u64::from(self.connection == MasterConnectionState::Connected),
            ..self.counters
        };
        let concentrated = |state: &&AppState| state.balance.concentration.is_some();
        stats.concentrated = self.apps.values().filter(concentrated).count() as u64;
        let deployments = self.deployments.values();
        stats.stopped = deployments
            .filter(|it| self.stop_message(it).is_some())
            .count() as u64;
        for instance in self.instances.values().flat_map(BTreeMap::values) {
            stats.stale += u64::from(self.stale_secrets(instance).next().is_some());
            match instance.task.as_ref().map(|task| task.state) {
                // Its app is complete without it.
                None if self.move_targets(&instance.app.id).is_some() => {}
                None => stats.waiting += 1,
                Some(S::TaskStaging | S::TaskStarting) => stats.staged += 1,
                Some(S::TaskRunning) => stats.running += 1,
                Some(S::TaskUnreachable) => stats.unreachable += 1,
                Some(_) => {}
            }
        }
        stats
    }

    fn call(&mut self, call: Call) {
        self.scheduler.send(call);
    }

    fn instances_of(&self, app: &AppId) -> impl Iterator<Item = &AppInstance> {
        self.instances
            .get(app)
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    fn instance_mut(&mut self, app: &AppId, id: &InstanceId) -> Option<&mut AppInstance> {
        self.instances.get_mut(app)?.get_mut(id)
    }

    /// The definition with which an app's instances are launched now. `None` if the app does not
    /// exist or does not start yet.
    fn current_definition(&self, app: &AppId) -> Option<Arc<AppDefinition>> {
        match self.held_apps.get(app) {
            Some(HeldApp::NotStarted) => None,
            Some(HeldApp::Runs(definition)) => Some(Arc::clone(definition)),
            None => match self.trial(app) {
                Some((watch, trial)) if trial.launches_previous => {
                    Some(Arc::clone(&watch.previous))
                }
                Some(_) | None => self.apps.get(app).map(|state| Arc::clone(&state.spec)),
            },
        }
    }

    /// Adds the region and zone from an agent's offers to its entry.
    fn with_domain(&self, capacity: AgentCapacity) -> AgentCapacity {
        let last_offer = capacity
            .id
            .parse()
            .ok()
            .and_then(|id| self.agents.get::<AgentId>(&id));
        let attributes = match last_offer {
            Some(last_offer) => capacity.attributes.and_domain_of(&last_offer.fields),
            None => capacity.attributes,
        };
        AgentCapacity {
            attributes,
            ..capacity
        }
    }

    /// A version later than all earlier ones.
    fn next_version(&mut self, now: Timestamp) -> AppVersion {
        let version = AppVersion(now.as_millis().max(self.last_version.0 + 1));
        self.last_version = version;
        version
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    InstanceProbe as Probe, ServicesCore as Core, ServicesEffect as Effect, ServicesInput as Input,
    ServicesLoadError as LoadError, ServicesRecord as Record, ServicesRequest as Request,
    ServicesRequestId as RequestId, ServicesSettings as Settings, ServicesStats as Stats,
    events as told, response as answer,
};
