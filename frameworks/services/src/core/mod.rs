//! Everything that the services framework decides, as one pure state machine.
//!
//! [`Core::step`] takes a fact and the time and says what to make durable and what to do.
//! It knows neither sockets nor clocks; randomness comes from a seed.
//!
//! - `definitions/`: what apps, pods and groups are. `deployments/`: how they change and converge.
//! - `placement/`: offers and tasks. [`health`]: checks. `api/`: the REST API without HTTP.
//! - `framework`: the core as the SDK's runtime drives it.
//! - [`record`]: what is durable, and how a core is loaded from it.
//!
//! The public modules of these directories are exported here by their own names.

mod api;
mod definitions;
mod deployments;
mod framework;
pub mod health;
mod placement;
pub mod record;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::api::Update;
use allotment_framework_sdk::scheduling::{OfferScheduler, Workload as _};
use allotment_framework_sdk::{Call, Event, Extras, Plan};
use allotment_types::{AgentId, Effects, FrameworkId, Random, Role, TaskId, Timestamp};

pub use api::{answer, request, told, why};
use api::{authorize, task_stats, view};
pub use definitions::{
    amounts, app, constraint, container, group, history, id, json, label, names, options, parse,
    pod, secret,
};
pub use deployments::{backoff, dependencies, deployment, instance, resident, rolling, traffic};
use deployments::{change, rollback};
pub use health::check;
use health::probes;
pub use placement::{container_info, funnel, place, ports, spread};
use placement::{disks, launch, offers, task_labels, waiting};

use answer::Answer;
use app::App;
use backoff::Backoff;
use deployment::Deployment;
use funnel::Funnel;
use group::Group;
use health::Outcome;
use id::{AppId, GroupId, InstanceId, Version};
use instance::Instance;
use offers::Known;
pub use record::{LoadError, Record};
pub use request::Request;
use resident::Parked;
use spread::Revivals;
use told::Told;
use why::AgentRoom;

/// What a core must know beside its state.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// The framework's name, for answers.
    pub name: String,
    /// The master's address, for answers.
    pub master: String,
    /// The role it takes offers in.
    pub role: Role,
    /// First and last service port.
    pub service_ports: (u16, u16),
    /// How long what fits nothing is refused.
    pub decline_for: Duration,
    /// Until a launch that nothing is heard of is given up.
    pub launch_timeout: Duration,
    /// Between two attempts to kill.
    pub kill_retry: Duration,
    /// Between two reconciliations.
    pub reconcile_interval: Duration,
    /// The most deployments at once.
    pub deployments_max: usize,
    /// How long before an agent's planned absence it is left.
    pub leave_ahead: Duration,
    /// From the withdrawal of an instance to its kill, unless its app sets another time.
    pub shutdown_delay: Duration,
    /// The Unix user of tasks that name none.
    pub user: String,
    /// Whether callers are authenticated.
    pub is_secured: bool,
    /// Whether registries can be asked what tags mean.
    pub asks_tags: bool,
}

impl From<&crate::Config> for Settings {
    fn from(config: &crate::Config) -> Self {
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
            user: config.user.clone(),
            is_secured: config.credentials.are_there(),
            asks_tags: false,
        }
    }
}

/// Names a request until it is answered.
pub type RequestId = u64;

/// What a core is told.
#[derive(Debug)]
pub enum Input {
    /// Somebody asks over REST.
    Request {
        /// Comes back with the answer.
        id: RequestId,
        /// What is asked.
        request: Request,
    },
    /// The master says something.
    Event(Event),
    /// The master tells of several tasks at once, which costs less than one after the other: what
    /// follows is worked out once.
    Updates(Vec<Update>),
    /// A probe ended.
    Probed {
        /// From [`Effect::Probe`].
        task: TaskId,
        /// From [`Effect::Probe`].
        check: usize,
        /// How it ended.
        outcome: Outcome,
    },
    /// An update names the addresses that a task has on a network of its own; told before it.
    Addresses {
        /// Which task.
        task: TaskId,
        /// Its addresses.
        addresses: Vec<IpAddr>,
    },
    /// An update tells what a task's check found.
    Checked {
        /// Which task.
        task: TaskId,
        /// What; `None`: there was no answer.
        found: Option<check::Found>,
    },
    /// The master's region, if it has one; told before a subscription.
    Region(Option<String>),
    /// The master's plan; told before each subscription and each batch of offers.
    Plan(Plan),
    /// A registry was asked.
    Tag {
        /// From [`Effect::AskTag`].
        app: AppId,
        /// From [`Effect::AskTag`].
        version: Version,
        /// What the tag means; `None`: nobody could say.
        digest: Option<String>,
    },
    /// What agents there are and what they have free; asked for before `why` is answered.
    Agents(Vec<AgentRoom>),
    /// The agents that have stopped responding.
    Suspects(Arc<BTreeSet<AgentId>>),
    /// The master removed the framework while no process was there; its tasks are being killed.
    /// The next subscription makes a new one.
    Removed,
    /// A deadline passed.
    Tick,
}

/// What a core asks of the edge.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Say this to the master.
    Call(Call),
    /// The same, with more about what it launches.
    CallWith(Call, Extras),
    /// Answer a request.
    Answer {
        /// Which.
        id: RequestId,
        /// With what.
        answer: Answer,
    },
    /// Ask an instance whether it is alive.
    Probe(Probe),
    /// Tell whoever listens.
    Tell(Told),
    /// Ask a registry for the digest that an image has now.
    AskTag {
        /// Comes back with the answer.
        app: AppId,
        /// Comes back with the answer.
        version: Version,
        /// The image, by its tag.
        image: String,
    },
}

/// One probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// Which task.
    pub task: TaskId,
    /// Which of its checks: those of its health, then those of its readiness.
    pub check: usize,
    /// The agent's address.
    pub address: String,
    /// The port.
    pub port: u16,
    /// HTTP: the path; `None`: only connect.
    pub path: Option<String>,
    /// Over TLS, with whatever certificate.
    pub tls: bool,
    /// The agent's proxy may accept the connection although the instance does not listen.
    pub may_be_proxied: bool,
    /// Longer is a failure.
    pub timeout: Duration,
}

/// What an app that exists needs beside its definition.
#[derive(Debug)]
struct AppState {
    spec: Arc<App>,
    backoff: Backoff,
    funnel: Funnel,
    last_failure: Option<record::Failure>,
    crashes: Option<why::Crashes>,
    /// Of a pod: the instances that ended last, as its status prints them.
    terminations: Vec<serde_json::Value>,
    /// When it was last held against all agents while it waits, and what stood in the way.
    no_room: Option<(Timestamp, Option<why::Brief>)>,
    /// Of which version the image's tag is being asked about; nothing is launched meanwhile.
    asks_tag: Option<Version>,
    /// Some instance is ready.
    has_ready: bool,
    rollback: Option<rollback::Rollback>,
}

impl AppState {
    fn new(spec: Arc<App>) -> Self {
        Self {
            spec,
            backoff: Backoff::default(),
            funnel: Funnel::default(),
            last_failure: None,
            crashes: None,
            terminations: Vec::new(),
            no_room: None,
            asks_tag: None,
            has_ready: false,
            rollback: None,
        }
    }
}

/// The connection to the master, as far as it matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Link {
    Up,
    Away { reason: String },
}

/// Counts for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Apps.
    pub apps: u64,
    /// Deployments under way.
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
    /// Kills asked for since then, repetitions aside.
    pub killed: u64,
    /// Tasks that failed or finished since then.
    pub ended: u64,
    /// 1 while a master is connected.
    pub connected: u64,
}

/// The services framework's state and what follows from it.
#[derive(Debug)]
pub struct Core {
    settings: Settings,
    random: Random,
    /// The time of the latest step, for answers.
    now: Timestamp,
    framework: Option<FrameworkId>,
    link: Link,
    apps: BTreeMap<AppId, AppState>,
    /// Every definition that is still needed, by app and version.
    history: BTreeMap<AppId, BTreeMap<Version, Arc<App>>>,
    fleets: BTreeMap<AppId, BTreeMap<InstanceId, Instance>>,
    /// Instances that are not wanted now and have data.
    parked: BTreeMap<AppId, BTreeMap<InstanceId, Parked>>,
    /// Whose volumes are to be destroyed, and where they are.
    left: BTreeMap<InstanceId, resident::Left>,
    /// There is more of that than when offers were last wanted for it.
    littered: bool,
    clears_until: Option<Timestamp>,
    /// What is kept of groups beside their apps.
    groups: BTreeMap<GroupId, Group>,
    /// In the order of their making.
    deployments: BTreeMap<u64, Deployment>,
    /// A change is only asked about; and whether more than its steps is.
    rehearses: Option<bool>,
    /// Who sent the request that is being handled, on a secured cluster.
    caller: Option<allotment_framework_sdk::security::Caller>,
    /// Apps that wait for others to be deployed, each as it is until then; `None`: not at all.
    held: BTreeMap<AppId, Option<Arc<App>>>,
    /// The updates that are rolled back if they fail.
    watches: BTreeMap<AppId, rollback::Watch>,
    next_deployment: u64,
    last_version: Version,
    scheduler: OfferScheduler,
    app_demands: BTreeMap<AppId, waiting::AppDemand>,
    /// The roles of groups that the framework needs beside its own.
    roles: BTreeSet<Role>,
    /// The master's.
    region: Option<String>,
    agents: BTreeMap<AgentId, Known>,
    revivals: Revivals,
    /// When offers are wanted anew for apps that wait for an evenly spread place.
    revive_at: Option<Timestamp>,
    /// Some agent that we are asked to leave may hold nothing of ours any more.
    may_have_left: bool,
    rooms: Option<Vec<AgentRoom>>,
    /// Only for responses: nothing is replaced before the master gives an agent up.
    suspects: Arc<BTreeSet<AgentId>>,
    dirty: BTreeSet<AppId>,
    /// Apps that changed and whose image may have a tag.
    untagged: BTreeSet<AppId>,
    sizes: BTreeMap<String, usize>,
    stored: usize,
    counters: Stats,
    out: Effects<Record, Effect>,
}

impl Core {
    /// A core without apps. `seed` makes its uuids and its choices of ports.
    pub fn new(settings: Settings, seed: u64) -> Self {
        let reason = "not connected to a master yet".to_owned();
        Self {
            random: Random::new(seed),
            now: Timestamp::ZERO,
            framework: None,
            link: Link::Away { reason },
            apps: BTreeMap::new(),
            history: BTreeMap::new(),
            fleets: BTreeMap::new(),
            parked: BTreeMap::new(),
            left: BTreeMap::new(),
            littered: false,
            clears_until: None,
            groups: BTreeMap::new(),
            deployments: BTreeMap::new(),
            rehearses: None,
            caller: None,
            held: BTreeMap::new(),
            watches: BTreeMap::new(),
            next_deployment: 0,
            last_version: Version::default(),
            scheduler: placement::workload::scheduler(&settings),
            app_demands: BTreeMap::new(),
            roles: BTreeSet::new(),
            region: None,
            agents: BTreeMap::new(),
            revivals: Revivals::default(),
            revive_at: None,
            may_have_left: false,
            rooms: None,
            suspects: Arc::default(),
            dirty: BTreeSet::new(),
            untagged: BTreeSet::new(),
            sizes: BTreeMap::new(),
            stored: 0,
            counters: Stats::default(),
            out: Effects::none(),
            settings,
        }
    }

    /// The framework's id, once the master gave it; subscribe with it.
    pub fn framework(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    /// Takes in a fact.
    pub fn step(&mut self, now: Timestamp, input: Input) -> Effects<Record, Effect> {
        self.step_all(now, [input])
    }

    /// Takes in several; what follows from them is worked out once.
    pub fn step_all(
        &mut self,
        now: Timestamp,
        inputs: impl IntoIterator<Item = Input>,
    ) -> Effects<Record, Effect> {
        self.now = now;
        let mut has_consequences = false;
        for input in inputs {
            has_consequences |= !matches!(
                input,
                Input::Addresses { .. }
                    | Input::Checked { .. }
                    | Input::Plan(_)
                    | Input::Suspects(_)
            );
            self.take_in(now, input);
        }
        if has_consequences {
            self.settle(now);
        }
        let calls = self.scheduler.take_calls();
        self.emit(calls);
        std::mem::take(&mut self.out)
    }

    fn take_in(&mut self, now: Timestamp, input: Input) {
        match input {
            Input::Request { id, request } => {
                let answer = self.on_request(now, request);
                self.out.then.push(Effect::Answer { id, answer });
            }
            Input::Event(event) => {
                self.receive(now, event);
                self.place_offers(now);
            }
            Input::Updates(updates) => {
                for update in updates {
                    self.receive(now, Event::Update(update));
                }
            }
            Input::Probed {
                task,
                check,
                outcome,
            } => self.on_probed(now, &task, check, &outcome),
            Input::Addresses { task, addresses } => self.on_addresses(&task, addresses),
            Input::Tag {
                app,
                version,
                digest,
            } => self.on_tag(&app, version, digest),
            Input::Agents(rooms) => {
                let rooms = rooms.into_iter().map(|room| self.with_domain(room));
                self.rooms = Some(rooms.collect());
            }
            Input::Checked { task, found } => self.on_checked(&task, found),
            Input::Suspects(agents) => self.suspects = agents,
            Input::Region(region) => self.region = region,
            Input::Plan(plan) => self.receive_plan(plan),
            Input::Removed => self.on_removed(),
            Input::Tick => self.on_tick(now),
        }
    }

    /// Counts for metrics.
    pub fn stats(&self) -> Stats {
        use allotment_framework_sdk::api::TaskState as S;
        let mut stats = Stats {
            apps: self.apps.len() as u64,
            deployments: self.deployments.len() as u64,
            connected: u64::from(self.link == Link::Up),
            ..self.counters
        };
        for instance in self.fleets.values().flat_map(BTreeMap::values) {
            match instance.task.as_ref().map(|task| task.state) {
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

    fn fleet(&self, app: &AppId) -> impl Iterator<Item = &Instance> {
        self.fleets.get(app).into_iter().flat_map(BTreeMap::values)
    }

    fn instance_mut(&mut self, app: &AppId, id: &InstanceId) -> Option<&mut Instance> {
        self.fleets.get_mut(app)?.get_mut(id)
    }

    /// The definition that an app's instances are launched with now; `None` when there is no app, or
    /// one that does not start yet.
    fn current(&self, app: &AppId) -> Option<Arc<App>> {
        match self.held.get(app) {
            Some(before) => before.clone(),
            None => self.apps.get(app).map(|state| Arc::clone(&state.spec)),
        }
    }

    /// An agent, with the region and the zone that its offers named.
    fn with_domain(&self, room: AgentRoom) -> AgentRoom {
        let known = room
            .id
            .parse()
            .ok()
            .and_then(|id| self.agents.get::<AgentId>(&id));
        let place = match known {
            Some(known) => room.place.and_domain_of(&known.place),
            None => room.place,
        };
        AgentRoom { place, ..room }
    }

    /// A version later than every one before.
    fn next_version(&mut self, now: Timestamp) -> Version {
        let version = Version(now.as_millis().max(self.last_version.0 + 1));
        self.last_version = version;
        version
    }
}
