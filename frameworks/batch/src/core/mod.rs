//! The queue as a pure state machine: it takes inputs and returns durable records and effects.
//!
//! - [`job`]: clusters, jobs and the data of each job state.
//! - [`idle`]: idle jobs in scheduling order, grouped by resource request.
//! - [`record`]: the persisted records, and recovery from them.
//! - [`event_log`]: HTCondor's event-log text.
//! - [`view`]: jobs as the API shows them.
//! - [`accounts`]: fair-share priorities.
//! - `usage_limits`: the limits of users and roles; `owners`: the usage of each user; `charges`: what
//!   running jobs count for.
//! - [`job_ad`]: a job's ClassAd; `policies`: job policy expressions; `limits`: concurrency limits;
//!   `machine_macros`: macros that are expanded from the matched machine.
//! - `workload`: the connection to the SDK's scheduler; `autoclusters`: jobs grouped by machine
//!   requirements.
//! - `submit`, `actions`, `matching`, `lifecycle`, `agent_unavailability`: the handlers, one file
//!   per kind of input. `launch` builds a job's task, `container` its container and `ads` its ad
//!   files. `updates` interprets status updates.
//! - [`sharing`]: initial directory or sandbox; `shell`: the wrapper script of a job; `java`: the
//!   Java universe.
//! - [`factory`]: late materialization; `edits`: changes to submitted jobs; [`chirp`]: changes by
//!   the job itself; `time_limits`: changes that reach a run; `edit_effect`: changes that a job
//!   would ignore; `edit_notes`: changes that need a warning.
//! - [`eviction`]: evictions that wait for the run to end; [`usage`]: resource usage of running
//!   jobs.
//! - `stated_lines`: the summary of a deep queue; `eligibility`: the agents that jobs may use.
//! - `demand`: idle jobs as demand reported to the master; `teams`: the role of an accounting
//!   group.
//! - [`schedules`]: recurring jobs; `deferral`: jobs with a start time.
//! - `dependencies`: clusters that wait for other jobs; `slurm`: the jobs of Slurm's commands;
//!   [`summary`]: jobs in long lists; `mail`: their mails; `rerun`: finished jobs that run again.
//! - `completing`: cancelled Slurm jobs whose processes are still ending.
//! - `launch_window`: the limit on launches that have no status update yet.
//! - `unreachable`: the grace period of runs on unreachable agents.
//! - `error`: the errors of an invalid job description.
//! - [`framework`]: the queue as the SDK's runtime drives it.
//! - `jobs`: all unfinished jobs; `offer_remainder`: the remaining resources of an offer.
//! - `gang`: collecting offers for a parallel job; `racks`: where its nodes go; `layouts`: their
//!   sizes; `nodes`: their lifecycle.
//! - `file_names`: warnings of files that would replace each other; `removal`: whether a finished
//!   job keeps its output.
//! - [`output_transfer`]: which output is transferred; [`plugins`]: URLs; [`checkpoints`];
//!   [`spool`]: files in the queue's own directory, and the permissions used for other files.
//! - [`submit_machine`]: the machine with a cluster's files; [`remote_files`]: jobs that wait for it;
//!   `outside_machine`: submissions from a machine without a replica.
//!
//! It uses no clock, socket, file or database. Its invariants:
//! - a job is recorded complete once, and its event-log text is part of the same durable step;
//! - every run of a job has its own task id, which is persisted before the launch is sent;
//! - an update is acknowledged only after its consequences are persisted.

pub mod accounts;
mod actions;
mod ads;
mod agent_unavailability;
mod ahead;
mod autoclusters;
mod charges;
pub mod checkpoints;
pub mod chirp;
mod completing;
pub(crate) mod container;
pub(crate) mod deferral;
mod demand;
mod dependencies;
mod edit_effect;
mod edit_notes;
pub(crate) mod edits;
mod eligibility;
mod error;
pub mod event_log;
pub mod eviction;
pub mod factory;
pub(crate) mod file_names;
pub mod framework;
mod gang;
pub mod handover;
pub mod idle;
pub(crate) mod java;
pub mod job;
pub mod job_ad;
mod jobs;
mod launch;
mod launch_window;
mod layouts;
mod lifecycle;
mod lifetimes;
pub(crate) mod limits;
mod machine_macros;
pub(crate) mod mail;
mod matching;
mod nodes;
mod offer_remainder;
mod order;
pub mod output_transfer;
pub(crate) mod outside_machine;
mod owners;
mod packing;
pub mod plugins;
mod policies;
mod projects;
mod racks;
pub mod record;
pub mod remote_files;
pub(crate) mod removal;
pub(crate) mod rerun;
mod results;
pub mod schedules;
pub mod sharing;
mod shell;
mod slurm;
pub mod spool;
mod startup;
mod stated_lines;
pub(crate) mod submit;
pub mod submit_machine;
pub mod summary;
mod teams;
pub(crate) mod time_limits;
mod unreachable;
mod updates;
pub mod usage;
mod usage_limits;
pub mod view;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::scheduling::{OfferScheduler, Workload as _};
use allotment_framework_sdk::{Call, Event, Extras, InverseOffer, LaunchStep, Offer, Plan, Update};
use allotment_proto::internal::allot::{
    JobSelection, JobSpec, SetAccountRequest, SubmitJobsRequest, SubmittedCluster,
};
use allotment_types::{AgentId, FrameworkId, OfferId, Random, Role, TaskId, Timestamp};

use autoclusters::Autoclusters;
use gang::GangOffers;
use idle::IdleJobs;
use job::{JobCluster, JobKey};
use jobs::UnfinishedJobs;
use limits::ConcurrencyLimits;
use policies::PolicyRounds;
use remote_files::{FileLocation, RemoteFiles};
use submit_machine::SubmitMachine;

pub use autoclusters::{machine, scalar};
pub use container::JobContainerError;
pub use error::{InvalidQueueRequest, JobSpecError};
pub(crate) use launch::is_run_variable;
pub use launch::{ARCHIVE_PREFIX, SPOOL_SCHEME};
pub use order::{JobOrder, UnknownJobOrder};
pub use record::{QueueRecord, StoredQueue};
pub(crate) use shell::FAILURE_PREFIX;
pub use submit::NODES_MAX;

/// Identifies a request that waits for a reply.
pub type QueueTicket = u64;

/// The records and effects of one step.
pub type QueueEffects = allotment_types::Effects<QueueRecord, QueueEffect>;

/// The queue's configuration and environment.
#[derive(Debug, Clone)]
pub struct QueueSettings {
    /// This machine's hostname.
    pub hostname: String,
    /// The memory of a job without a memory request, in MiB.
    pub default_memory_mib: u64,
    /// The maximum number of unfinished jobs.
    pub queue_max: u64,
    /// The time zone of event logs.
    pub zone: jiff::tz::TimeZone,
    /// Makes task ids differ from those of an earlier database.
    pub seed: u64,
    /// The role in which the framework receives offers.
    pub role: Role,
    /// The `uid:gid` that jobs run as in an image. It is numeric because an image has its own user
    /// names. `None` means the image's user.
    pub container_user: Option<String>,
    /// The capacity of each concurrency limit (`concurrency_limits`) in thousandths, keyed by
    /// lowercase name.
    pub limits: BTreeMap<String, u64>,
    /// The absolute path of the directory for checkpoints and spooled files.
    pub spool_dir: String,
    /// For `userMap`.
    pub maps: allotment_classads::UserMaps,
    /// How long a run on an unreachable agent is kept before its job runs again.
    pub unreachable_grace: Duration,
    /// Determines which agents share the queue's file system.
    pub sharing: sharing::FileSharing,
    /// The order in which jobs start.
    pub order: JobOrder,
}

/// An input to the queue's state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum QueueInput {
    /// Time has advanced. Due at [`QueueCore::next_deadline`].
    Tick,
    /// A client reserves cluster ids before it submits.
    Reserve {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The number of ids.
        count: u32,
    },
    /// A client reserves a cluster id, and one for each further job of its Slurm array.
    ReserveArray {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The number of jobs.
        n_jobs: u32,
    },
    /// A client submits jobs.
    Submit {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The jobs.
        request: SubmitJobsRequest,
    },
    /// As [`Self::Submit`], for jobs whose submit machine is known.
    SubmitFrom {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The jobs.
        request: SubmitJobsRequest,
        /// The location of each cluster's files.
        locations: Vec<FileLocation>,
        /// The unsuccessful jobs in the history that the clusters depend on.
        failures: Vec<JobKey>,
    },
    /// The files of clusters are now on another machine.
    Relocate {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The clusters and their new locations.
        moves: Vec<(u32, FileLocation)>,
    },
    /// The leader sees the files that these clusters have on another machine.
    FilesFound(Vec<(u32, Arc<SubmitMachine>)>),
    /// It has no effect. Release 0.2.0 has it.
    #[doc(hidden)]
    Drain(bool),
    /// A transfer with [`OutputRoute::Keep`] has stored this task's output in the spool.
    OutputKept(TaskId),
    /// A user acts on jobs.
    Act {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The action.
        action: JobAction,
        /// The jobs to act on.
        selection: JobSelection,
        /// The user's reason, if given.
        reason: Option<String>,
    },
    /// A user changes a schedule.
    Schedule {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The change.
        request: schedules::ScheduleRequest,
    },
    /// An operator changes a fair-share account.
    SetAccount {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The change.
        request: SetAccountRequest,
    },
    /// A user edits jobs.
    Edit {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The jobs to edit.
        selection: JobSelection,
        /// The fields that are set.
        changes: Box<JobSpec>,
    },
    /// A running job asks for a change.
    Chirp {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The task of the job's current run.
        task: TaskId,
        /// The change.
        chirp: chirp::Chirp,
    },
    /// Resource usage samples of running jobs.
    Measured(Vec<usage::RunUsageSample>),
    /// Removes completed jobs that were left in the queue.
    Dismiss {
        /// The request to reply to.
        ticket: QueueTicket,
        /// The jobs, each with the sequence number of its history entry.
        jobs: Vec<(JobKey, u64)>,
    },
    /// The framework has subscribed.
    Subscribed(FrameworkId),
    /// The connection to the master was lost. Outstanding offers are invalid.
    Disconnected,
    /// The master removed the framework permanently.
    FrameworkEnded(String),
    /// The master's plan. It arrives before each subscription and each batch of offers.
    Plan(Plan),
    /// The master rejected a change of roles.
    RolesRefused,
    /// New resource offers.
    Offers(Vec<Offer>),
    /// An offer was rescinded.
    Rescinded(OfferId),
    /// Inverse offers: the master asks whether the framework will vacate agents before they become
    /// unavailable.
    InverseOffers(Vec<InverseOffer>),
    /// The master has declared an agent lost.
    AgentLost(AgentId),
    /// The step at which a launch failed. It comes directly before the task's
    /// [`QueueInput::Update`].
    FailedStep(TaskId, LaunchStep),
    /// A task status update.
    Update(Update),
    /// The output transfer of a run has finished or failed.
    Transferred {
        /// The run.
        task: TaskId,
        /// The result of the transfer.
        outcome: Result<(), OutputTransferError>,
    },
}

/// A user's action on jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobAction {
    /// Remove the job permanently.
    Remove,
    /// Remove the job, on behalf of the user who states this uid.
    RemoveAs(u32),
    /// Stop the job and keep it in the queue.
    Hold,
    /// Make a held job runnable again.
    Release,
    /// End the current run and requeue the job.
    Vacate,
    /// Hold, with this HoldReasonSubCode.
    HoldWith(u32),
    /// Vacate without a grace period, and keep none of the run's files.
    VacateFast,
}

/// Why output was not transferred.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum OutputTransferError {
    /// A destination cannot be written.
    Write {
        /// The file's path.
        path: String,
        /// The system's error message.
        error: String,
        /// The system's error number.
        errno: u32,
        /// Whether the file is the standard output or error.
        standard: bool,
    },
    /// A file cannot be fetched from the agent.
    Fetch {
        /// The file's path in the sandbox.
        name: String,
        /// The error message.
        error: String,
    },
    /// The run did not produce these expected files. All existing files were transferred.
    Missing(Vec<String>),
    /// A plugin failed on the agent.
    Plugin {
        /// Whether it failed on input, before the program ran.
        input: bool,
        /// The URL and the plugin's error message.
        error: String,
    },
    /// The sandbox is permanently unavailable, for the given reason.
    Gone(String),
}

/// An action for the I/O layer to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum QueueEffect {
    /// Send this call to the master.
    Call(Call),
    /// Send this call to the master, with extras.
    CallWith(Call, Extras),
    /// Reply to a waiting request.
    Reply(QueueTicket, QueueReply),
    /// Transfer the output of a run, then report [`QueueInput::Transferred`].
    Transfer(Box<OutputTransfer>),
    /// A job left the queue.
    Ended(FinishedJob),
    /// These jobs of a cluster were removed before they were materialized.
    Dropped(u32, std::ops::Range<u32>),
    /// A run has ended, so its input files need no longer be served.
    RunEnded(TaskId),
    /// Delete this directory of spooled or checkpoint files.
    Discard(String),
}

/// A job that left the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FinishedJob {
    /// The job's id.
    pub job: JobKey,
    /// Whether the job exited successfully on its own.
    pub success: bool,
    /// Removed rather than completed.
    pub removed: bool,
    /// The exit code of its last run.
    pub exit_code: Option<i32>,
    /// The signal that ended its last run.
    pub exit_signal: Option<i32>,
}

/// The reply to a client request.
#[derive(Debug, Clone, PartialEq)]
pub enum QueueReply {
    /// The first of the reserved ids.
    Reserved(u32),
    /// The clusters and their sizes.
    Submitted(Vec<SubmittedCluster>),
    /// How many jobs changed and how many did not.
    Acted {
        /// The number of changed jobs.
        changed: u32,
        /// The number of jobs that were already in the target state or cannot change.
        unchanged: u32,
    },
    /// The schedule after a change.
    Schedule(Box<crate::schedule_api::ScheduleView>),
    /// The request was rejected.
    Refused(QueueRejection),
}

/// The reason why a client request was rejected.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum QueueRejection {
    /// The request is invalid.
    #[error(transparent)]
    Invalid(InvalidQueueRequest),
    /// A change of a schedule was rejected.
    #[error(transparent)]
    Schedule(schedules::ScheduleRejection),
    /// The cluster already exists.
    #[error("cluster {0} was already submitted; see `allot job list {0}`")]
    Exists(u32),
    /// No such job. Other advice than the usual follows its name after a semicolon.
    #[error("{}", actions::not_found(.0))]
    NoJob(String),
    /// The queue is full.
    #[error(
        "the queue has {unfinished} unfinished jobs and the limit is {max}, so {requested} more do not \
         fit; wait for some to finish, or raise `allot batch --queue-max`"
    )]
    Full {
        /// The current number of unfinished jobs.
        unfinished: u64,
        /// The limit.
        max: u64,
        /// The number of jobs in the submission.
        requested: u64,
    },
}

/// The files to transfer from one run, and their destinations.
#[derive(Debug, Clone, PartialEq)]
pub struct OutputTransfer {
    /// The job.
    pub job: JobKey,
    /// The run.
    pub task: TaskId,
    /// The agent that holds the sandbox.
    pub agent: AgentId,
    /// Its standard output and error.
    pub files: Vec<TransferFile>,
    /// The other files to transfer. Resolving them requires listing the sandbox.
    pub wanted: Option<output_transfer::WantedOutput>,
    /// The checkpoint directory that receives the files, if this transfer is a checkpoint.
    pub checkpoint: Option<String>,
    /// The directory of the checkpoint that the run resumed from. Its files also count as output of
    /// this run.
    pub resumed: Option<String>,
    /// Whether the job uses transfer plugins, whose failures are recorded in the sandbox.
    pub has_plugins: bool,
    /// The permissions with which the files are written.
    pub access: spool::JobFileAccess,
    /// Whether the spool is involved.
    pub route: OutputRoute,
}

/// The way that output takes. Each path is a directory in the spool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutputRoute {
    /// From the agent to the user's files.
    Direct,
    /// From the agent to destinations in this directory.
    Spool(String),
    /// From the agent to another machine, or into this directory if that is disconnected.
    Keep(String),
    /// From the kept output in this directory to the user's files.
    Deliver(String),
}

/// One file to transfer.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct TransferFile {
    /// Its path in the sandbox.
    pub name: String,
    /// Its size, when known; an empty one need not be read.
    pub size: Option<u64>,
    /// The absolute destination path.
    pub to: String,
    /// Whether to append, as when standard error goes to the same file as standard output.
    pub append: bool,
    /// Whether this is the standard output or error.
    pub standard: bool,
    /// The permission bits. `None` means the local default for new files.
    pub mode: Option<u32>,
}

/// Counts for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueCounters {
    /// Jobs submitted since the process started.
    pub submitted: u64,
    /// Runs launched.
    pub launched: u64,
    /// Jobs recorded complete.
    pub completed: u64,
    /// Completed jobs that did not succeed.
    pub failed: u64,
    /// Failed jobs that reached their time limit.
    pub timed_out: u64,
    /// Jobs removed.
    pub removed: u64,
    /// Runs that were lost and go back to idle.
    pub lost: u64,
    /// Runs that were sent ahead. They also count as launched.
    pub sent_ahead: u64,
    /// Those of them that the master returned.
    pub returned: u64,
    /// Runs that schedules started.
    pub scheduled_runs: u64,
    /// Runs that schedules skipped.
    pub skipped_runs: u64,
}

/// The queue's state machine.
#[derive(Debug)]
pub struct QueueCore {
    settings: QueueSettings,
    framework: Option<FrameworkId>,
    scheduler: OfferScheduler,
    /// The job size of each reported demand entry, by role and key.
    reported_demand: BTreeMap<Role, BTreeMap<String, job::JobSize>>,
    /// What each run is charged, by the task of its first node.
    charges: BTreeMap<TaskId, charges::JobCharge>,
    /// The lines that the master reports as stuck.
    stuck_lines: BTreeSet<job::JobSize>,
    /// The lines for which the master reserves room.
    reserved_lines: BTreeSet<job::JobSize>,
    account_teams: teams::AccountTeams,
    launch_window: launch_window::LaunchWindow,
    eligibility: eligibility::Eligibility,
    ahead: ahead::JobsAhead,
    lifetimes: lifetimes::AgentLifetimes,
    next_cluster: u32,
    /// Cluster ids that are reserved and not yet used.
    reserved: BTreeSet<u32>,
    next_sequence: u64,
    nonces: Random,
    clusters: BTreeMap<u32, JobCluster>,
    jobs: UnfinishedJobs,
    factories: factory::Factories,
    /// The job of every current run.
    tasks: BTreeMap<TaskId, JobKey>,
    idle: IdleJobs,
    autoclusters: Autoclusters,
    limits: ConcurrencyLimits,
    policy_rounds: PolicyRounds,
    schedules: schedules::JobSchedules,
    deferrals: deferral::JobDeferrals,
    dependencies: dependencies::JobDependencies,
    rack_searches: racks::RackSearches,
    completing: BTreeMap<TaskId, crate::summary::ClusterSummary>,
    /// The commands whose runs have ended, and whose files are on their way.
    results: BTreeMap<JobKey, results::PendingResults>,
    stated_layouts: layouts::StatedLayouts,
    mails: mail::JobMails,
    /// The time of the current step.
    now: Timestamp,
    remote: RemoteFiles,
    /// The largest offer of each agent, used as the description of its machine.
    largest_offers: BTreeMap<AgentId, Offer>,
    /// The offers that are held for a parallel job.
    gang_offers: GangOffers,
    /// When to kill the nodes of a parallel job that outlive node 0.
    node_kill_deadlines: BTreeMap<JobKey, Timestamp>,
    /// `TASK_UNREACHABLE` updates, and when they take effect.
    unreachable: BTreeMap<TaskId, (Timestamp, Update)>,
    /// From [`QueueInput::FailedStep`], until the next update.
    failed_step: Option<(TaskId, LaunchStep)>,
    counts: QueueCounters,
    out: QueueEffects,
}

impl QueueCore {
    /// Rebuilds the queue from its persisted records.
    pub fn recover(settings: QueueSettings, durable: StoredQueue, now: Timestamp) -> Self {
        let mut core = Self {
            nonces: Random::new(settings.seed),
            limits: ConcurrencyLimits::new(settings.limits.clone()),
            policy_rounds: PolicyRounds::default(),
            schedules: schedules::JobSchedules::default(),
            deferrals: deferral::JobDeferrals::default(),
            dependencies: dependencies::JobDependencies::default(),
            rack_searches: racks::RackSearches::default(),
            completing: BTreeMap::new(),
            results: BTreeMap::new(),
            stated_layouts: layouts::StatedLayouts::default(),
            mails: mail::JobMails::new(now),
            now,
            scheduler: workload::scheduler(settings.role.clone()),
            idle: IdleJobs::new(settings.order),
            settings,
            framework: durable.framework.clone(),
            reported_demand: BTreeMap::new(),
            charges: BTreeMap::new(),
            stuck_lines: BTreeSet::new(),
            reserved_lines: BTreeSet::new(),
            account_teams: teams::AccountTeams::default(),
            launch_window: launch_window::LaunchWindow::default(),
            eligibility: eligibility::Eligibility::default(),
            ahead: ahead::JobsAhead::default(),
            lifetimes: lifetimes::AgentLifetimes::default(),
            next_cluster: durable.next_cluster.max(1),
            reserved: BTreeSet::new(),
            next_sequence: durable.next_sequence,
            clusters: BTreeMap::new(),
            jobs: UnfinishedJobs::default(),
            factories: factory::Factories::default(),
            gang_offers: GangOffers::default(),
            node_kill_deadlines: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            failed_step: None,
            tasks: BTreeMap::new(),
            autoclusters: Autoclusters::default(),
            remote: RemoteFiles::default(),
            largest_offers: BTreeMap::new(),
            counts: QueueCounters::default(),
            out: QueueEffects::none(),
        };
        (core.autoclusters.domain).clone_from(&core.settings.sharing.domain);
        core.restore(durable);
        core
    }

    /// Handles one input and returns the resulting records and effects.
    pub fn step(&mut self, now: Timestamp, input: QueueInput) -> QueueEffects {
        self.now = now;
        let Some(input) = self.merge_results(now, input) else {
            return QueueEffects::none();
        };
        match input {
            QueueInput::Tick => self.on_tick(now),
            QueueInput::Reserve { ticket, count } => self.on_reserve(ticket, count),
            QueueInput::Submit { ticket, request } => {
                self.on_submit(now, ticket, request, Vec::new())
            }
            QueueInput::SubmitFrom {
                ticket,
                request,
                locations,
                failures,
            } => {
                self.on_submit(now, ticket, request, locations);
                self.learn_failures(&failures);
            }
            QueueInput::ReserveArray { ticket, n_jobs } => self.on_reserve_array(ticket, n_jobs),
            QueueInput::Relocate { ticket, moves } => self.on_relocate(ticket, moves),
            QueueInput::FilesFound(found) => self.on_files_found(&found),
            QueueInput::Drain(_) => {}
            QueueInput::OutputKept(task) => self.on_output_kept(now, &task),
            QueueInput::Act {
                ticket,
                action,
                selection,
                reason,
            } => self.on_job_action(now, ticket, action, &selection, reason),
            QueueInput::Edit {
                ticket,
                selection,
                changes,
            } => self.on_edit(ticket, &selection, *changes),
            QueueInput::Chirp {
                ticket,
                task,
                chirp,
            } => {
                let answer = self.on_chirp(now, &task, &chirp);
                self.reply(ticket, answer.unwrap_or_else(QueueReply::Refused));
            }
            QueueInput::Measured(samples) => {
                samples.iter().for_each(|it| self.on_measured(now, it))
            }
            QueueInput::Schedule { ticket, request } => {
                let answer = self.on_schedule_request(now, request);
                self.reply(ticket, answer.unwrap_or_else(QueueReply::Refused));
            }
            QueueInput::SetAccount { ticket, request } => self.on_set_account(ticket, &request),
            QueueInput::Subscribed(framework) => self.receive(now, Event::Subscribed { framework }),
            QueueInput::Dismiss { ticket, jobs } => self.on_dismiss(ticket, jobs),
            QueueInput::Disconnected => {
                let reason = String::new();
                self.receive(now, Event::Disconnected { reason });
            }
            QueueInput::FrameworkEnded(reason) => {
                self.receive(now, Event::Error(reason.clone()));
                self.on_framework_removed(now, &reason);
            }
            QueueInput::Plan(plan) => {
                self.receive_plan(plan);
                return QueueEffects::none();
            }
            QueueInput::RolesRefused => {
                let (call, message) = (framework::UPDATE_ROLES.to_owned(), String::new());
                self.receive(now, Event::Rejected { call, message });
            }
            QueueInput::Offers(offers) => {
                self.receive(now, Event::Offers(offers));
                self.place_offers(now);
            }
            QueueInput::Rescinded(id) => self.receive(now, Event::Rescinded(id)),
            QueueInput::InverseOffers(inverse_offers) => {
                self.receive(now, Event::InverseOffers(inverse_offers))
            }
            QueueInput::AgentLost(agent) => self.receive(now, Event::AgentLost(agent)),
            QueueInput::FailedStep(task, step) => self.failed_step = Some((task, step)),
            QueueInput::Update(update) => self.receive(now, Event::Update(update)),
            QueueInput::Transferred { task, outcome } => self.on_transferred(now, &task, outcome),
        }
        self.settle_dependencies(now);
        self.materialize(now);
        self.recall_if_contended();
        self.report_to_master(now);
        std::mem::take(&mut self.out)
    }

    /// When [`QueueInput::Tick`] is due next.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let next_node_kill = self.node_kill_deadlines.values().min().copied();
        [
            self.scheduler.next_deadline(),
            next_node_kill,
            self.unreachable.values().map(|(at, _)| *at).min(),
            self.next_policy_round(),
            self.schedules.next_deadline(),
            self.deferrals.next_deadline(),
            self.dependencies.is_due().then_some(self.now),
            self.rack_searches.next_deadline(),
            self.stated_layouts.next_deadline(),
            self.gang_offers.next_deadline(),
            self.ahead.next_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The framework's id, once a master has assigned it.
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

    /// Unfinished jobs that wait for an offer, their files, their start time or other jobs.
    pub fn idle(&self) -> usize {
        self.idle.len() + self.idle.n_parked() + self.idle.n_deferred()
    }

    /// Runs that were launched and whose output has not arrived.
    pub fn running(&self) -> usize {
        self.tasks.len() + self.remote.kept.len()
    }

    /// A job's machine requirements, as an ad with its `Requirements`.
    pub(crate) fn requirements_ad(&self, key: JobKey) -> Option<&allotment_classads::ClassAd> {
        self.autoclusters.get(self.jobs.get(&key)?.size.autocluster)
    }

    /// The resources that a job requests from an agent, excluding ports.
    pub(crate) fn requested_resources(&self, job: &job::BatchJob) -> allotment_types::Resources {
        self.autoclusters.resources(job.size)
    }

    /// The changes to an unfinished job since its submission. `None` if there is no such job.
    pub(crate) fn edits_of(&self, key: JobKey) -> Option<Option<&JobSpec>> {
        self.jobs.get(&key).map(|job| job.edits.as_deref())
    }

    /// The counters since the process started.
    pub fn counts(&self) -> QueueCounters {
        self.counts
    }

    /// Whether a master is connected.
    pub fn connected(&self) -> bool {
        self.scheduler.is_connected()
    }

    fn call(&mut self, call: Call) {
        self.scheduler.send(call);
    }

    fn reply(&mut self, ticket: QueueTicket, answer: QueueReply) {
        self.out.then.push(QueueEffect::Reply(ticket, answer));
    }
}
