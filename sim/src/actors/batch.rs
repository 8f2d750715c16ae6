//! The batch framework in the simulator: its real core, a scripted user, and an in-memory database.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_batch::internal::core::framework::QueueRequest;
use allotment_batch::internal::core::job::JobKey;
use allotment_batch::internal::core::{
    JobAction, OutputTransferError, QueueCore, QueueEffect, QueueEffects, QueueInput, QueueRecord,
    QueueSettings, StoredQueue,
};
use allotment_framework_sdk::runtime::{Framework, Input, InputOf, Start};
use allotment_framework_sdk::{Call, Event, Update};
use allotment_proto::internal::allot;
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_types::{FrameworkId, Role, TaskId, Timestamp};
use fastrand::Rng;

use super::framework::FrameworkAction;
use crate::error::{BrokenInvariant, broken};
use crate::faults::SimCrashPoint;
use crate::faults::injected_bug::InjectedBug;
use crate::rng;

/// The framework and its user.
#[derive(Debug)]
pub(crate) struct BatchActor {
    core: QueueCore,
    rng: Rng,
    durable: StoredQueue,
    /// The launched runs that have not been reported as terminal, by job, from the user's point of
    /// view.
    runs: BTreeMap<String, TaskId>,
    /// Every job whose completion was ever recorded.
    recorded: BTreeSet<JobKey>,
    /// Future submissions: the time, the number of jobs and the run time of each.
    script: VecDeque<(Timestamp, u32, Duration)>,
    submitted: u32,
    /// The CPU request of each job, in thousandths of a core.
    job_cpus_milli: u64,
    /// Whether the submitted jobs produce output.
    pub(crate) has_output: bool,
    /// When the user next checks for held jobs to release.
    held_check_at: Timestamp,
    /// The point at which the process crashes in its next step that writes.
    die_at: Option<SimCrashPoint>,
    /// Whether the process has crashed in a step and not yet restarted.
    dead: bool,
    bug: InjectedBug,
}

/// How often the user checks for jobs that are held because their container could not be started.
const HELD_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// HTCondor's `JobStatus` and `HoldReasonCode` for a job whose container could not be started.
const HELD: u32 = 5;
const CANNOT_START: u32 = 6;

impl BatchActor {
    /// A user who submits `clusters` clusters of jobs within `busy`.
    pub(crate) fn new(seed: u64, clusters: usize, busy: Duration, bug: InjectedBug) -> Self {
        let mut rng = rng::stream(seed, "jobs");
        let mut script: Vec<(Timestamp, u32, Duration)> = (0..clusters)
            .map(|_| {
                let at = Timestamp::ZERO + rng::between(&mut rng, Duration::ZERO, busy);
                let runs = rng::exponential(&mut rng, Duration::from_secs(15));
                (at, rng.u32(1..=8), runs)
            })
            .collect();
        script.sort_by_key(|(at, ..)| *at);
        let durable = StoredQueue::default();
        Self {
            core: QueueCore::recover(settings(&mut rng), durable.clone(), Timestamp::ZERO),
            rng,
            durable,
            runs: BTreeMap::new(),
            recorded: BTreeSet::new(),
            script: script.into(),
            submitted: 0,
            job_cpus_milli: 400,
            has_output: false,
            held_check_at: Timestamp::ZERO + HELD_CHECK_INTERVAL,
            die_at: None,
            dead: false,
            bug,
        }
    }

    /// A user who submits one job of that size at that time.
    #[cfg(test)]
    pub(crate) fn with_one_job(seed: u64, at: Timestamp, cpus_milli: u64) -> Self {
        let mut batch = Self::new(seed, 0, Duration::ZERO, InjectedBug::None);
        batch.script.push_back((at, 1, Duration::from_secs(30)));
        batch.job_cpus_milli = cpus_milli;
        batch
    }

    /// How many runs of jobs were launched.
    #[cfg(test)]
    pub(crate) fn n_launched(&self) -> u64 {
        self.core.counts().launched
    }

    pub(crate) fn die_at(&mut self, at: SimCrashPoint) {
        self.die_at = Some(at);
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let script = self.script.front().map(|(at, ..)| *at);
        script
            .into_iter()
            .chain([self.held_check_at])
            .chain(self.core.next_deadline())
            .min()
    }

    pub(crate) fn on_tick(
        &mut self,
        now: Timestamp,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        let mut actions = Vec::new();
        while let Some((at, jobs, runs)) = self.script.front().copied()
            && at <= now
        {
            self.script.pop_front();
            let next_cluster = self.durable.next_cluster;
            let request = submission(jobs, runs, self.job_cpus_milli, self.has_output);
            let input = Input::Request(0, QueueRequest::Submit(request));
            actions.extend(self.step(now, input)?);
            if self.dead && self.durable.next_cluster == next_cluster {
                // There was no response and the jobs are not in the queue, so the user resubmits.
                self.script.push_front((at, jobs, runs));
            } else {
                self.submitted += jobs;
            }
            if self.dead {
                return Ok(actions);
            }
        }
        if self.held_check_at <= now {
            self.held_check_at = now + HELD_CHECK_INTERVAL;
            if self.core.len() > self.core.idle() + self.core.running() {
                actions.extend(self.step(now, release_all())?);
            }
        }
        if self.core.next_deadline().is_some_and(|at| at <= now) {
            actions.extend(self.step(now, Input::Tick)?);
        }
        Ok(actions)
    }

    pub(crate) fn on_plan(&mut self, now: Timestamp, plan: allotment_framework_sdk::Plan) {
        let _none = Framework::step(&mut self.core, now, Input::Plan(plan));
    }

    pub(crate) fn on_event(
        &mut self,
        now: Timestamp,
        event: &Event,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        if let Event::Update(update) = event
            && !self.dead
        {
            self.on_update(update);
        }
        let input = match event.clone() {
            Event::Update(mut update) => {
                if self.bug == InjectedBug::KillBlamed && update.state == TaskState::TaskKilled {
                    update.state = TaskState::TaskFailed;
                    update.reason = Some(Reason::ContainerLimitationMemory);
                }
                Input::Event(Event::Update(update))
            }
            Event::Error(reason) => Input::Removed(reason),
            event => Input::Event(event),
        };
        self.step(now, input)
    }

    /// Handles the end of an output transfer: the output has arrived, or was lost with its agent.
    pub(crate) fn on_fetched(
        &mut self,
        now: Timestamp,
        task: TaskId,
        gone: bool,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        let outcome = if gone {
            let reason = "its machine was reinstalled".to_owned();
            Err(OutputTransferError::Gone(reason))
        } else {
            Ok(())
        };
        self.step(
            now,
            Input::Notice(QueueInput::Transferred { task, outcome }),
        )
    }

    fn step(
        &mut self,
        now: Timestamp,
        input: InputOf<QueueCore>,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        if self.dead {
            return Ok(Vec::new());
        }
        let QueueEffects { persist, mut then } = Framework::step(&mut self.core, now, input);
        let mut actions = Vec::new();
        if self.bug == InjectedBug::BatchActsEarly {
            let (calls, others) = then
                .into_iter()
                .partition(|e| matches!(e, QueueEffect::Call(_)));
            actions = self.perform(calls)?;
            then = others;
        }
        let dies = self.die_at.filter(|_| !persist.is_empty());
        if dies != Some(SimCrashPoint::BeforeSync) {
            for record in persist {
                self.write(record)?;
            }
        }
        if dies.is_some() {
            self.dead = true;
            actions.push(FrameworkAction::Die);
            return Ok(actions);
        }
        actions.extend(self.perform(then)?);
        Ok(actions)
    }

    fn perform(
        &mut self,
        effects: Vec<QueueEffect>,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        let mut actions = Vec::new();
        for effect in effects {
            match effect {
                QueueEffect::CallWith(call, extras) => {
                    actions.push(FrameworkAction::CallWith(call, extras))
                }
                QueueEffect::Call(call) => {
                    self.on_launch(&call)?;
                    actions.push(FrameworkAction::Call(call));
                }
                QueueEffect::Transfer(transfer) => {
                    let max = Duration::from_secs(20);
                    let takes = rng::between(&mut self.rng, Duration::from_millis(1), max);
                    actions.push(FrameworkAction::Fetch {
                        run: (transfer.agent, transfer.task),
                        takes,
                    });
                }
                QueueEffect::Reply(_, answer) => {
                    if let allotment_batch::internal::core::QueueReply::Refused(refusal) = answer {
                        return Err(broken!("the queue accepts a valid submission: {refusal}"));
                    }
                }
                QueueEffect::Ended(_)
                | QueueEffect::Dropped(..)
                | QueueEffect::RunEnded(_)
                | QueueEffect::Discard(_) => {}
            }
        }
        Ok(actions)
    }

    /// Checks that every launched task is persisted, and that a running job is not relaunched
    /// before its run is reported as terminal or unreachable.
    fn on_launch(&mut self, call: &Call) -> Result<(), BrokenInvariant> {
        let Call::Accept { tasks, .. } = call else {
            return Ok(());
        };
        for task in tasks {
            let mut runs = self
                .durable
                .jobs
                .values()
                .filter_map(|job| job.run.as_ref());
            if !runs.any(|run| run.task == task.id.as_str()) {
                return Err(broken!(
                    "nothing is sent before it is durable: batch launches task {}, which has no \
                     run in its database",
                    task.id
                ));
            }
            let job = job_of(&task.id).to_owned();
            if let Some(before) = self.runs.insert(job, task.id.clone()) {
                return Err(broken!(
                    "a batch job has one run at a time: {} is launched although {before} was not \
                     reported as terminated",
                    task.id
                ));
            }
        }
        Ok(())
    }

    fn on_update(&mut self, update: &Update) {
        let is_unreachable = matches!(
            update.state,
            TaskState::TaskUnreachable | TaskState::TaskUnknown
        );
        let job = job_of(&update.task);
        if (update.is_terminal() || is_unreachable) && self.runs.get(job) == Some(&update.task) {
            self.runs.remove(job);
        }
    }

    /// Applies a record to the database, as `allotment_batch::internal::store` does.
    fn write(&mut self, record: QueueRecord) -> Result<(), BrokenInvariant> {
        match record {
            QueueRecord::Job(..) if self.bug == InjectedBug::BatchForgetsJobs => {}
            QueueRecord::Framework(_) if self.bug == InjectedBug::IdForgotten => {}
            QueueRecord::NextCluster(next) => self.durable.next_cluster = next,
            QueueRecord::Framework(id) => self.durable.framework = id,
            QueueRecord::Cluster(id, stored) => {
                self.durable.clusters.retain(|(known, _)| *known != id);
                self.durable.clusters.push((id, *stored));
            }
            QueueRecord::Schedule(name, _) => {
                return Err(broken!("only a user creates a schedule: {name} was stored"));
            }
            QueueRecord::Failure(key) | QueueRecord::FailureForgotten(key) => {
                return Err(broken!(
                    "no job has dependencies: the end of {key} was kept"
                ));
            }
            QueueRecord::Factory(id, stored) => {
                self.durable.factories.insert(id, *stored);
            }
            QueueRecord::Job(key, stored) => {
                // A container that cannot start is the only failure here that a retry would not
                // fix.
                if stored.status == HELD && stored.hold_code != CANNOT_START {
                    return Err(broken!(
                        "a job is held only for failures that a retry cannot fix: {key} is held \
                         with {}",
                        stored.reason.unwrap_or_default()
                    ));
                }
                self.durable.jobs.insert(key, *stored);
            }
            QueueRecord::Ended(key, end) => {
                if !self.recorded.insert(key) {
                    return Err(broken!(
                        "a batch job is recorded as complete once: {key} completed twice"
                    ));
                }
                self.durable.jobs.remove(&key);
                self.durable.ended.insert(key, end.outcome());
                self.durable.next_sequence = end.sequence + 1;
            }
            QueueRecord::ClusterEnded(id) => {
                self.durable.clusters.retain(|(known, _)| *known != id);
                self.durable.ended.retain(|key, _| key.cluster != id);
            }
            QueueRecord::Account(name, stored) => {
                self.durable.accounts.insert(name, *stored);
            }
            QueueRecord::Log { .. } | QueueRecord::Dismissed(..) => {}
        }
        Ok(())
    }

    /// Starts a new process that recovers from the database.
    pub(crate) fn restart(
        &mut self,
        now: Timestamp,
    ) -> Result<Option<FrameworkId>, BrokenInvariant> {
        let settings = settings(&mut self.rng);
        let (role, seed) = (settings.role.clone(), settings.seed);
        self.core = Framework::load(settings, Start { role, seed, now }, self.durable.clone())
            .map_err(|error| broken!("{error}"))?;
        self.die_at = None;
        self.dead = false;
        Ok(self.core.framework().cloned())
    }

    pub(crate) fn check_settled(&self) -> Result<(), BrokenInvariant> {
        let recorded = u32::try_from(self.recorded.len()).unwrap_or(u32::MAX);
        if recorded != self.submitted || !self.core.is_empty() {
            return Err(broken!(
                "every job completes: of {} jobs, {recorded} are recorded as complete and {} are \
                 in the queue, {} of them idle",
                self.submitted,
                self.core.len(),
                self.core.idle()
            ));
        }
        Ok(())
    }
}

/// The job that a run's task ID, `CLUSTER.PROC.START-NONCE`, belongs to.
fn job_of(task: &TaskId) -> &str {
    let task = task.as_str();
    task.rsplit_once('.').map_or(task, |(job, _)| job)
}

fn release_all() -> InputOf<QueueCore> {
    let all = allot::JobSelection {
        all: Some(true),
        ..allot::JobSelection::default()
    };
    Input::Request(
        0,
        QueueRequest::Act {
            action: JobAction::Release,
            selection: all,
            reason: None,
        },
    )
}

pub(crate) fn settings(rng: &mut Rng) -> QueueSettings {
    QueueSettings {
        spool_dir: "/kept".to_owned(),
        maps: Default::default(),
        hostname: "submit".to_owned(),
        default_memory_mib: 64,
        queue_max: 1_000_000,
        zone: jiff::tz::TimeZone::UTC,
        seed: rng.u64(..),
        role: Role::parse("batch").unwrap_or_else(|_| Role::star()),
        container_user: None,
        limits: std::collections::BTreeMap::new(),
        unreachable_grace: std::time::Duration::ZERO,
        order: allotment_batch::internal::core::JobOrder::default(),
        sharing: allotment_batch::internal::core::sharing::FileSharing::default(),
    }
}

pub(crate) fn submission(
    jobs: u32,
    runs: Duration,
    cpus_milli: u64,
    has_output: bool,
) -> allot::SubmitJobsRequest {
    let template = allot::JobSpec {
        executable: Some("/bin/sleep".to_owned()),
        transfer_executable: Some(false),
        arguments: Some(allot::StringList {
            items: vec![runs.as_secs_f64().to_string()],
        }),
        initial_dir: Some("/jobs".to_owned()),
        log: Some("/jobs/log".to_owned()),
        output: has_output.then(|| "/jobs/out".to_owned()),
        cpus_milli: Some(cpus_milli),
        memory_mib: Some(128),
        max_retries: Some(3),
        ..allot::JobSpec::default()
    };
    allot::SubmitJobsRequest {
        clusters: vec![allot::ClusterSubmission {
            owner: "sim".to_owned(),
            batch_name: String::new(),
            template,
            tables: Vec::new(),
            procs: vec![allot::ProcRun {
                count: jobs,
                changes: None,
            }],
            cluster: None,
        }],
    }
}
