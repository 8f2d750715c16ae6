//! The queue as a pure state machine: facts in, durable records and effects out.
//!
//! - [`job`]: a cluster, a job and what is true in each of its states.
//! - [`idle`]: which jobs wait, in their order, by what they ask.
//! - [`record`]: what must be durable, and the queue rebuilt from it.
//! - [`event_log`]: HTCondor's event-log text.
//! - [`view`]: jobs as the API shows them.
//! - [`accounts`]: who comes first.
//! - [`job_ad`]: a job in HTCondor's words; `policies`: what submitters let happen to theirs, `limits`:
//!   what jobs share beside machines, `machine_macros`: what only the machine can fill in.
//! - `workload`: the connection to the SDK's scheduler; `autoclusters`: which machines jobs want.
//! - `submit`, `actions`, `matching`, `life`, `absence`: the handlers, one file per kind of input;
//!   `launch` makes a task of a job, `container` its container and `ads` its notes, `meaning` reads
//!   status updates.
//! - [`sharing`]: initial directory or sandbox; `shell`: the script around a job; `java`: its universe.
//! - [`factory`]: late materialization; `edits`: changes to submitted jobs; [`chirp`]: by the job itself.
//! - [`eviction`]: runs whose end is waited for; [`usage`]: what running jobs use.
//! - `demand`: idle jobs as the master is told of them; `teams`: the role of an accounting group.
//! - `unreachable`: the grace period of runs on unreachable agents.
//! - `error`: why a job description is invalid.
//! - [`framework`]: the queue as the SDK's runtime drives it.
//! - `jobs`: all unfinished ones; `room`: what is left of an offer.
//! - `gathering`: offers for a parallel job; `nodes`: how its nodes go and end.
//! - [`outcome`]: which output is transferred; [`plugins`]: URLs; [`checkpoints`]; [`kept`]: files in the
//!   queue's own folder, and with whose rights the others are touched.
//!
//! It knows neither clock, socket, file nor database. What it promises:
//! - a job is recorded complete once, and its event-log text is part of the same durable step;
//! - every run of a job has a task id of its own, durable before the launch is said;
//! - an update is acknowledged after what it means is durable.

mod absence;
pub mod accounts;
mod actions;
mod ads;
mod autoclusters;
pub mod checkpoints;
pub mod chirp;
pub(crate) mod container;
mod demand;
pub(crate) mod edits;
mod error;
pub mod event_log;
pub mod eviction;
pub mod factory;
pub mod framework;
mod gathering;
pub mod idle;
pub(crate) mod java;
pub mod job;
pub mod job_ad;
mod jobs;
pub mod kept;
mod launch;
mod life;
mod lifetimes;
mod limits;
mod machine_macros;
mod matching;
mod meaning;
mod nodes;
pub mod outcome;
pub mod plugins;
mod policies;
pub mod record;
mod room;
pub mod sharing;
mod shell;
mod startup;
mod submit;
mod teams;
mod unreachable;
pub mod usage;
pub mod view;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use std::time::Duration;

use allotment_framework_sdk::scheduling::{OfferScheduler, Workload as _};
use allotment_framework_sdk::{Call, Event, Extras, InverseOffer, LaunchStep, Offer, Plan, Update};
use allotment_proto::allot::{
    JobSelection, JobSpec, SetAccountRequest, SubmitJobsRequest, SubmittedCluster,
};
use allotment_types::{AgentId, FrameworkId, OfferId, Random, Role, TaskId, Timestamp};

use autoclusters::Autoclusters;
use gathering::Gathering;
use idle::Idle;
use job::{Cluster, JobKey};
use jobs::Jobs;
use limits::Limits;
use policies::Rounds;

pub use autoclusters::{machine, scalar};
pub use container::JobContainerError;
pub use error::{InvalidQueueRequest, JobSpecError};
pub(crate) use launch::is_of_run;
pub use launch::{ARCHIVE, SPOOL_SCHEME};
pub use record::{Durable, Record};
pub use submit::NODES_MAX;

/// Names a caller that waits for an answer.
pub type Ticket = u64;

/// One step's outcome.
pub type Effects = allotment_types::Effects<Record, Effect>;

/// What the queue needs to know of its surroundings.
#[derive(Debug, Clone)]
pub struct Settings {
    /// What this machine is called.
    pub hostname: String,
    /// Memory of a job that asks for none, in MiB.
    pub default_memory_mib: u64,
    /// How many unfinished jobs the queue takes.
    pub queue_max: u64,
    /// The time zone of event logs.
    pub zone: jiff::tz::TimeZone,
    /// Makes task ids differ from those of an earlier database.
    pub seed: u64,
    /// The role that offers are taken in.
    pub role: Role,
    /// Who jobs run as under an image, `uid:gid`: the names there are others. `None`: whom the image
    /// names.
    pub container_user: Option<String>,
    /// How much there is of what jobs share (`concurrency_limits`), in thousandths, by name in lower
    /// case.
    pub limits: BTreeMap<String, u64>,
    /// The folder of checkpoints and spooled files, absolute.
    pub kept: String,
    /// For `userMap`.
    pub maps: allotment_classads::UserMaps,
    /// How long a run on an unreachable agent is kept before its job runs again.
    pub unreachable_grace: Duration,
    /// Which agents see the queue's files.
    pub sharing: sharing::Sharing,
}

/// What happens to the queue.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// The clock moved; due at [`Core::next_deadline`].
    Tick,
    /// Somebody is about to submit and wants cluster ids.
    Reserve {
        /// Who.
        ticket: Ticket,
        /// How many.
        count: u32,
    },
    /// Jobs come in.
    Submit {
        /// Who waits for the answer.
        ticket: Ticket,
        /// The jobs.
        request: SubmitJobsRequest,
    },
    /// A user acts on jobs.
    Act {
        /// Who waits for the answer.
        ticket: Ticket,
        /// What to do.
        action: Action,
        /// To which jobs.
        selection: JobSelection,
        /// In words, when given.
        reason: Option<String>,
    },
    /// An operator changes somebody's share.
    SetAccount {
        /// Who waits for the answer.
        ticket: Ticket,
        /// What.
        request: SetAccountRequest,
    },
    /// A user changes what jobs ask for.
    Edit {
        /// Who waits for the answer.
        ticket: Ticket,
        /// Which jobs.
        selection: JobSelection,
        /// The fields that are set.
        changes: Box<JobSpec>,
    },
    /// A running job asks for a change.
    Chirp {
        /// Who waits for the answer.
        ticket: Ticket,
        /// Its run.
        task: TaskId,
        /// The change.
        chirp: chirp::Chirp,
    },
    /// Runs were measured.
    Measured(Vec<usage::Sample>),
    /// Completed jobs are to be left in the queue no longer.
    Dismiss {
        /// Who waits for the answer.
        ticket: Ticket,
        /// Each with the sequence number of its end.
        jobs: Vec<(JobKey, u64)>,
    },
    /// The subscription stands.
    Subscribed(FrameworkId),
    /// The connection broke; offers are void.
    Disconnected,
    /// The master ended the framework for good.
    FrameworkEnded(String),
    /// The master's plan; comes before each subscription and each batch of offers.
    Plan(Plan),
    /// The master rejected a change of roles.
    RolesRefused,
    /// Resources to use.
    Offers(Vec<Offer>),
    /// An offer is void.
    Rescinded(OfferId),
    /// Agents that are to go away, and the question whether we will have left them by then.
    InverseOffers(Vec<InverseOffer>),
    /// The master has given an agent up.
    AgentLost(AgentId),
    /// The step at which a launch failed. It comes directly before the task's [`Input::Update`].
    FailedStep(TaskId, LaunchStep),
    /// A task changed.
    Update(Update),
    /// The output of a job was transferred, or not.
    Transferred {
        /// The run.
        task: TaskId,
        /// What came of it.
        outcome: Result<(), TransferProblem>,
    },
}

/// What a user does to jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// End for good.
    Remove,
    /// Stop and keep.
    Hold,
    /// Let run again.
    Release,
    /// End the run, and let it run again.
    Vacate,
    /// Hold, with this HoldReasonSubCode.
    HoldWith(u32),
    /// Vacate without a grace period, and keep none of the run's files.
    VacateFast,
}

/// Why output was not transferred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransferProblem {
    /// A file here cannot be written.
    Write {
        /// Which.
        path: String,
        /// What the system says.
        error: String,
        /// The system's error number.
        errno: u32,
        /// The standard output or error rather than another file.
        standard: bool,
    },
    /// A file cannot be had from the agent.
    Fetch {
        /// Which, in the sandbox.
        name: String,
        /// Why.
        error: String,
    },
    /// All that is there was transferred; these were to come, too, and the run did not leave them.
    Missing(Vec<String>),
    /// A plugin failed on the agent.
    Plugin {
        /// Before the program ran.
        input: bool,
        /// The URL, and what the plugin says.
        error: String,
    },
    /// The sandbox is gone for good; why.
    Gone(String),
}

/// What the edge is to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Say this to the master.
    Call(Call),
    /// The same with extras.
    CallWith(Call, Extras),
    /// Answer whoever waits.
    Reply(Ticket, Answer),
    /// Transfer the output of a run, then say [`Input::Transferred`].
    Transfer(Box<Transfer>),
    /// A job left the queue.
    Ended(Ended),
    /// These jobs of a cluster were removed before they were materialized.
    Dropped(u32, std::ops::Range<u32>),
    /// A run is over; nobody fetches its input any more.
    RunOver(TaskId),
    /// Nobody needs this folder of kept files any more.
    Discard(String),
}

/// A job that left the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ended {
    /// Which.
    pub job: JobKey,
    /// Ended by itself and with success.
    pub success: bool,
    /// Removed rather than completed.
    pub removed: bool,
    /// The exit code of its last run.
    pub exit_code: Option<i32>,
    /// The signal that ended its last run.
    pub exit_signal: Option<i32>,
}

/// The answer to a caller.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// The first of the reserved ids.
    Reserved(u32),
    /// The clusters and their sizes.
    Submitted(Vec<SubmittedCluster>),
    /// How many jobs changed and how many did not.
    Acted {
        /// Changed.
        changed: u32,
        /// Were so already or cannot.
        unchanged: u32,
    },
    /// No.
    Refused(Refusal),
}

/// Why a caller's request was refused.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Refusal {
    /// The request makes no sense.
    #[error(transparent)]
    Invalid(InvalidQueueRequest),
    /// The cluster is there already.
    #[error("cluster {0} was already submitted; see `allot job list {0}`")]
    Exists(u32),
    /// No such job.
    #[error("unfinished job {0} not found; see `allot job list` and `allot job history`")]
    NoJob(String),
    /// The queue is full.
    #[error(
        "the queue has {held} unfinished jobs and the limit is {max}, so {asked} more do not \
         fit; wait for some to finish, or raise the batch framework's queue_max"
    )]
    Full {
        /// Unfinished jobs now.
        held: u64,
        /// The bound.
        max: u64,
        /// What was to come.
        asked: u64,
    },
}

/// What to transfer of one run, and where to.
#[derive(Debug, Clone, PartialEq)]
pub struct Transfer {
    /// Whose.
    pub job: JobKey,
    /// The run.
    pub task: TaskId,
    /// Who has its sandbox.
    pub agent: AgentId,
    /// Its standard output and error.
    pub files: Vec<TransferFile>,
    /// What else is transferred; the sandbox must be looked at to know it.
    pub wanted: Option<outcome::Wanted>,
    /// The folder of the checkpoint that all this becomes.
    pub checkpoint: Option<String>,
    /// The folder of the checkpoint that the run began with: what that has is output of this run, too.
    pub resumed: Option<String>,
    /// The sandbox says whether plugins failed.
    pub has_plugins: bool,
    /// With whose rights it is written.
    pub access: kept::Access,
}

/// One file to transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferFile {
    /// Its path in the sandbox.
    pub name: String,
    /// Its size, when known; an empty one need not be read.
    pub size: Option<u64>,
    /// Where it goes, absolute.
    pub to: String,
    /// Behind what is there: standard error into the file of standard output.
    pub append: bool,
    /// The standard output or error.
    pub standard: bool,
    /// Its permission bits; `None`: those of new files here.
    pub mode: Option<u32>,
}

/// Counts for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Jobs submitted in this run of the process.
    pub submitted: u64,
    /// Runs launched.
    pub launched: u64,
    /// Jobs recorded complete.
    pub completed: u64,
    /// Of these, without success.
    pub failed: u64,
    /// Jobs removed.
    pub removed: u64,
    /// Runs that were lost and go back to idle.
    pub lost: u64,
}

/// The queue.
#[derive(Debug)]
pub struct Core {
    settings: Settings,
    framework: Option<FrameworkId>,
    scheduler: OfferScheduler,
    /// The size of each demand entry, and the change of the idle jobs that it reflects.
    stated: BTreeMap<String, job::Size>,
    stated_as_of: u64,
    eligibility: demand::Eligibility,
    lifetimes: lifetimes::Lifetimes,
    next_cluster: u32,
    /// Ids that were given out and not used yet.
    reserved: BTreeSet<u32>,
    next_sequence: u64,
    nonces: Random,
    clusters: BTreeMap<u32, Cluster>,
    jobs: Jobs,
    factories: factory::Factories,
    /// The job of every current run.
    tasks: BTreeMap<TaskId, JobKey>,
    idle: Idle,
    autoclusters: Autoclusters,
    limits: Limits,
    rounds: Rounds,
    /// When the present step was taken.
    now: Timestamp,
    /// When this process took the queue over: addresses of input that were given out before are
    /// void.
    began: Timestamp,
    /// The largest offer of each agent, for what it says of its machine.
    hosts: BTreeMap<AgentId, Offer>,
    gathering: Gathering,
    /// When the nodes that outlive node 0 are ended.
    lingering: BTreeMap<JobKey, Timestamp>,
    /// `TASK_UNREACHABLE` updates, and when they take effect.
    unreachable: BTreeMap<TaskId, (Timestamp, Update)>,
    /// From [`Input::FailedStep`], until the next update.
    failed_step: Option<(TaskId, LaunchStep)>,
    counts: Counts,
    out: Effects,
}

impl Core {
    /// The queue as the records left it.
    pub fn recover(settings: Settings, durable: Durable, now: Timestamp) -> Self {
        let mut core = Self {
            nonces: Random::new(settings.seed),
            limits: Limits::new(settings.limits.clone()),
            rounds: Rounds::default(),
            now,
            scheduler: workload::scheduler(settings.role.clone()),
            settings,
            framework: durable.framework.clone(),
            stated: BTreeMap::new(),
            stated_as_of: 0,
            eligibility: demand::Eligibility::default(),
            lifetimes: lifetimes::Lifetimes::default(),
            next_cluster: durable.next_cluster.max(1),
            reserved: BTreeSet::new(),
            next_sequence: durable.next_sequence,
            clusters: BTreeMap::new(),
            jobs: Jobs::default(),
            factories: factory::Factories::default(),
            gathering: Gathering::default(),
            lingering: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            failed_step: None,
            tasks: BTreeMap::new(),
            idle: Idle::default(),
            autoclusters: Autoclusters::default(),
            began: now,
            hosts: BTreeMap::new(),
            counts: Counts::default(),
            out: Effects::none(),
        };
        (core.autoclusters.domain).clone_from(&core.settings.sharing.domain);
        core.restore(durable);
        core
    }

    /// Takes one input and says what follows.
    pub fn step(&mut self, now: Timestamp, input: Input) -> Effects {
        self.now = now;
        match input {
            Input::Tick => self.on_tick(now),
            Input::Reserve { ticket, count } => self.on_reserve(ticket, count),
            Input::Submit { ticket, request } => self.on_submit(now, ticket, request),
            Input::Act {
                ticket,
                action,
                selection,
                reason,
            } => self.on_act(now, ticket, action, &selection, reason),
            Input::Edit {
                ticket,
                selection,
                changes,
            } => self.on_edit(ticket, &selection, *changes),
            Input::Chirp {
                ticket,
                task,
                chirp,
            } => {
                let answer = self.on_chirp(now, &task, &chirp);
                self.reply(ticket, answer.unwrap_or_else(Answer::Refused));
            }
            Input::Measured(samples) => samples.iter().for_each(|it| self.on_measured(now, it)),
            Input::SetAccount { ticket, request } => self.on_set_account(ticket, &request),
            Input::Subscribed(framework) => self.receive(now, Event::Subscribed { framework }),
            Input::Dismiss { ticket, jobs } => self.on_dismiss(ticket, jobs),
            Input::Disconnected => {
                let reason = String::new();
                self.receive(now, Event::Disconnected { reason });
            }
            Input::FrameworkEnded(reason) => {
                self.receive(now, Event::Error(reason.clone()));
                self.on_ended(now, &reason);
            }
            Input::Plan(plan) => {
                self.receive_plan(plan);
                return Effects::none();
            }
            Input::RolesRefused => {
                let (call, message) = (framework::UPDATE_ROLES.to_owned(), String::new());
                self.receive(now, Event::Rejected { call, message });
            }
            Input::Offers(offers) => {
                self.receive(now, Event::Offers(offers));
                self.place_offers(now);
            }
            Input::Rescinded(id) => self.receive(now, Event::Rescinded(id)),
            Input::InverseOffers(asked) => self.receive(now, Event::InverseOffers(asked)),
            Input::AgentLost(agent) => self.receive(now, Event::AgentLost(agent)),
            Input::FailedStep(task, step) => self.failed_step = Some((task, step)),
            Input::Update(update) => self.receive(now, Event::Update(update)),
            Input::Transferred { task, outcome } => self.on_transferred(now, &task, outcome),
        }
        self.materialize(now);
        self.report_to_master(now);
        std::mem::take(&mut self.out)
    }

    /// When [`Input::Tick`] is due next.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let lingers = self.lingering.values().min().copied();
        [
            self.scheduler.next_deadline(),
            lingers,
            self.unreachable.values().map(|(at, _)| *at).min(),
            self.next_round(),
            self.gathering.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The framework's id, once a master gave it.
    pub fn framework(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    /// Unfinished jobs.
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    /// Whether every job has ended.
    pub fn is_empty(&self) -> bool {
        self.clusters.is_empty()
    }

    /// Unfinished jobs that wait for an offer.
    pub fn idle(&self) -> usize {
        self.idle.len()
    }

    /// Runs that were launched and have not ended.
    pub fn running(&self) -> usize {
        self.tasks.len()
    }

    /// Which machines a job wants, as an ad with its `Requirements`.
    pub(crate) fn wants(&self, key: JobKey) -> Option<&allotment_classads::Ad> {
        self.autoclusters.get(self.jobs.get(&key)?.size.autocluster)
    }

    /// What a job asks of an agent, but ports.
    pub(crate) fn asks(&self, job: &job::Job) -> allotment_types::Resources {
        self.autoclusters.resources(job.size)
    }

    /// What happened since the process started.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Whether a master is connected.
    pub fn connected(&self) -> bool {
        self.scheduler.is_connected()
    }

    fn call(&mut self, call: Call) {
        self.scheduler.send(call);
    }

    fn reply(&mut self, ticket: Ticket, answer: Answer) {
        self.out.then.push(Effect::Reply(ticket, answer));
    }
}
