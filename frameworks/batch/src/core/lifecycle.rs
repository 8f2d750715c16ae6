//! The lifecycle of runs: status updates, completion and loss.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::api::{Reason, TaskState};
use allotment_framework_sdk::{LaunchStep, Update};
use allotment_proto::internal::allot::{JobSpec, SandboxSummary};
use allotment_types::{FrameworkId, TaskId, Timestamp};

use super::event_log::JobLogEvent;
use super::job::{BatchJob, BatchJobState, JobKey, RunEnding, RunExit};
use super::output_transfer::estimate_bytes;
use super::policies::{ExitPolicyVerdict, may_stay_in_queue};
use super::record::{QueueRecord, StoredEnd};
use super::results::not_resumed_remark;
use super::updates::{RunUpdate, codes, interpret_update, usage_at_limit};
use super::{FinishedJob, OutputTransferError, QueueCore, QueueEffect, checkpoints, shell};
use crate::summary::JobPhase;

/// How long the master may report a run and its agent as unknown before the run is lost. It exceeds
/// the time that an agent needs to reregister with a master that lost its registry.
const UNKNOWN_TASK_TIMEOUT: Duration = Duration::from_secs(120);

/// How a job leaves the queue.
pub(super) struct JobEnd {
    phase: JobPhase,
    reason: Option<String>,
    pub(super) cancelled_by: Option<u32>,
}

impl JobEnd {
    pub(super) const fn new(phase: JobPhase, reason: Option<String>) -> Self {
        Self {
            phase,
            reason,
            cancelled_by: None,
        }
    }
}

impl QueueCore {
    /// Persists a new framework id, and repeats the kills of runs that are being evicted.
    pub(super) fn on_subscribed(&mut self, now: Timestamp, framework: FrameworkId) {
        if self.framework.as_ref() != Some(&framework) {
            // The master has killed the tasks of the previous framework id.
            if self.framework.is_some() {
                self.lose_all_runs(now, "the master assigned the queue a new framework ID");
            }
            self.framework = Some(framework.clone());
            self.out
                .persist
                .push(QueueRecord::Framework(Some(framework)));
        }
        let is_evicted = |key: &JobKey| {
            let running = self.jobs.get(key).and_then(BatchJob::running);
            running.is_some_and(|running| running.eviction.is_some())
        };
        let evicted: BTreeSet<JobKey> = self.tasks.values().copied().filter(is_evicted).collect();
        evicted.into_iter().for_each(|key| self.kill_run(key));
    }

    /// Handles the permanent removal of the framework by the master: all runs are lost and the
    /// framework id is cleared.
    pub(super) fn on_framework_removed(&mut self, now: Timestamp, reason: &str) {
        self.lose_all_runs(now, reason);
        self.framework = None;
        self.out.persist.push(QueueRecord::Framework(None));
    }

    fn lose_all_runs(&mut self, now: Timestamp, reason: &str) {
        for key in self.tasks.values().copied().collect::<BTreeSet<_>>() {
            self.lose_run(now, key, reason);
        }
    }

    /// Performs the work that is due: grace periods, periodic policies, held offers and node kills.
    pub(super) fn on_tick(&mut self, now: Timestamp) {
        self.expire_unreachable(now);
        self.fire_schedules(now);
        self.review_due_start_times(now);
        self.run_policy_round(now);
        self.review_held_offers(now);
        self.advance_rack_searches(now);
        self.advance_layouts(now);
        self.kill_lingering_nodes(now);
    }

    /// Applies a task status update to its job. The end of a run is acknowledged only after its
    /// output is transferred and the result is persisted.
    pub(super) fn on_update(
        &mut self,
        now: Timestamp,
        update: Update,
        failed_step: Option<LaunchStep>,
    ) {
        let acknowledgement = update.acknowledgement();
        let Some(key) = self.tasks.get(&update.task).copied() else {
            self.review_completing(&update);
            return self.scheduler.discard_orphan(&update, None);
        };
        if self.take_back(now, key, &update) {
            return;
        }
        if let Some(reason) = self.node_failure(key, &update.task, update.sandbox.as_ref()) {
            self.fail(now, key, JobPhase::LaunchFailed, reason);
            return self.out.then.extend(acknowledgement.map(QueueEffect::Call));
        }
        let is_slurm = self.is_slurm(key);
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        let size = job.size;
        let BatchJobState::Running(running) = &mut job.state else {
            return;
        };
        if let Some(run) =
            (running.run_of_task(&update.task)).filter(|_| update.state == TaskState::TaskUnknown)
        {
            self.scheduler.ask_again(&run.task, &run.agent);
        }
        if running.run.task != update.task {
            return self.on_node_update(now, key, &update, failed_step);
        }
        if update.state == TaskState::TaskUnknown {
            return self.on_unknown(now, key);
        }
        running.unknown_since = None;
        if running.ending.is_some() && is_agent_lost(update.state) {
            return self.lose_run(
                now,
                key,
                "its agent was lost before its output was transferred",
            );
        }
        if let Some(ending) = &mut running.ending {
            // A retried update while the output is being transferred.
            if acknowledgement.is_some() {
                ending.acknowledgement = acknowledgement;
            }
            return;
        }
        let (is_evicted, has_started) = (running.eviction.is_some(), running.run.started.is_some());
        self.pass_slot_on(key, &update);
        let image = self.clusters.get(&key.cluster);
        let image = image.and_then(|cluster| cluster.image(key.proc));
        let has_files = || update.sandbox.is_some() && self.has_project_results(key);
        let run_update = match interpret_update(&update, failed_step, image) {
            RunUpdate::Hold {
                code: codes::LIMIT,
                subcode,
                reason,
            } if has_files() => {
                self.record_usage_at_limit(now, key, &update, subcode);
                self.results.entry(key).or_default().limit = Some((subcode, reason));
                let running = self.jobs.get(&key).and_then(BatchJob::running);
                let usage = running.and_then(|it| it.usage).unwrap_or_default().0;
                RunUpdate::Exited(usage, None)
            }
            // Every kill has a grace period, in which the job can save its state.
            RunUpdate::Lost(reason)
                if (update.state == TaskState::TaskKilled
                    || update.reason == Some(Reason::ContainerLimitation) && has_files())
                    && (has_started || update.exit.is_some() && has_files())
                    && self.saves_on_eviction(key) =>
            {
                if !is_evicted {
                    self.log_eviction(now, key, &reason);
                    self.mark_evicted(now, key, None, &reason);
                }
                RunUpdate::Exited(RunExit::default(), None)
            }
            RunUpdate::Hold { reason, .. } if is_evicted => RunUpdate::Lost(reason),
            run_update => run_update,
        };
        if let RunUpdate::Hold {
            code: codes::LIMIT,
            subcode,
            ..
        } = run_update
        {
            self.record_usage_at_limit(now, key, &update, subcode);
        }
        let Some(running) = self.jobs.get_mut(&key).and_then(BatchJob::running_mut) else {
            return;
        };
        match run_update {
            RunUpdate::Alive => {}
            // The agent repeats this message, so it is not persisted.
            RunUpdate::Waiting(wait_reason) => running.waits_for = Some(wait_reason.into()),
            RunUpdate::Started => self.on_started(now, key),
            RunUpdate::Exited(exit, remark) => {
                self.ahead.on_exit(size, now.since(running.run.launched));
                let has_timed_out = update.reason == Some(Reason::MaxCompletionTimeReached);
                let of_role = has_timed_out.then(|| self.role_timeout_remark(key));
                let ending = RunEnding {
                    exit,
                    at: now,
                    remark: of_role.flatten().or(remark),
                    has_timed_out,
                    sent: 0,
                    acknowledgement,
                };
                return self.on_exited(now, key, ending, update.sandbox);
            }
            RunUpdate::Hold {
                code,
                subcode,
                reason,
            } if is_slurm => self.fail_instead_of_hold(now, key, (code, subcode), &reason),
            // The input URLs were issued by an earlier process of the queue.
            RunUpdate::Hold {
                code: codes::TRANSFER_INPUT,
                ..
            } if running.is_inherited => {
                self.lose_run(
                    now,
                    key,
                    "the queue was restarted, or lost the submit machine, before its input was fetched",
                );
            }
            RunUpdate::Hold {
                code,
                subcode,
                reason,
            } => {
                self.detach_run(key);
                self.hold_or_retry(now, key, (code, subcode), &reason);
            }
            RunUpdate::Lost(reason) => self.lose_run(now, key, &reason),
        }
        self.out.then.extend(acknowledgement.map(QueueEffect::Call));
    }

    fn record_usage_at_limit(
        &mut self,
        now: Timestamp,
        key: JobKey,
        update: &Update,
        subcode: u32,
    ) {
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        let limit = (subcode == codes::LIMIT_MEMORY).then_some(job.size.memory_mib);
        if let Some(running) = job.running_mut() {
            running.usage = Some((
                usage_at_limit(update, running.usage.map(|it| it.0), limit),
                now,
            ));
        }
    }

    /// Holds a job that no longer has a run, or requeues it as `retry_request_memory` specifies.
    fn hold_or_retry(
        &mut self,
        now: Timestamp,
        key: JobKey,
        (code, subcode): (u32, u32),
        reason: &str,
    ) {
        let is_for_memory = (code, subcode) == (codes::LIMIT, codes::LIMIT_MEMORY);
        let Some(memory_mib) = is_for_memory.then(|| self.retry_memory_mib(key)).flatten() else {
            return self.hold_without_run(now, key, code, subcode, reason);
        };
        let edits = self.jobs.get(&key).and_then(|job| job.edits.as_deref());
        let edits = JobSpec {
            memory_mib: Some(memory_mib),
            ..edits.cloned().unwrap_or_default()
        };
        self.set_edits(key, edits);
        let reason = format!("{reason}; retrying with {memory_mib} MiB");
        self.log(now, key, JobLogEvent::Evicted { reason: &reason });
        self.make_idle(now, key, Some(reason.into()));
    }

    /// Handles a run that is unknown to the master, along with its agent. The agent may be about to
    /// register with a master that lost its registry, so reconciliation is retried for a while.
    pub(super) fn on_unknown(&mut self, now: Timestamp, key: JobKey) {
        let Some(BatchJobState::Running(running)) =
            self.jobs.get_mut(&key).map(|job| &mut job.state)
        else {
            return;
        };
        let since = *running.unknown_since.get_or_insert(now);
        // A run that has ended waits for its output transfer, not for its task.
        if (running.ending.is_none() || running.transferred)
            && now.since(since) >= UNKNOWN_TASK_TIMEOUT
        {
            self.lose_run(now, key, "its task and its agent are unknown to the master");
        }
    }

    /// Records and logs the first time that a run is seen running.
    fn on_started(&mut self, now: Timestamp, key: JobKey) {
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        let BatchJobState::Running(running) = &mut job.state else {
            return;
        };
        if running.run.started.is_some() {
            return;
        }
        // An earlier leader may have seen the start without persisting it.
        running.run.started = Some(match running.is_inherited {
            true => running.run.launched,
            false => now,
        });
        running.waits_for = None;
        let is_evicted = running.eviction.is_some();
        let (host, url) = (running.run.host.clone(), running.run.agent_url.clone());
        let is_parallel = job.size.nodes > 0;
        self.mail_start(now, key);
        // Without an event log the start is not worth a write, because the launch is already
        // persisted.
        if is_evicted {
            self.persist_job(key);
        } else if self.has_log(key) {
            self.persist_job(key);
            if is_parallel {
                self.log(now, key, JobLogEvent::NodeExecuting { node: 0, url: &url });
            }
            let event = JobLogEvent::Executing {
                host: &host,
                url: &url,
            };
            self.log(now, key, event);
        }
    }

    /// Handles the exit of a run: holds the job if its program could not start, and otherwise
    /// transfers its output, if any, before `finish_run`.
    fn on_exited(
        &mut self,
        now: Timestamp,
        key: JobKey,
        ending: RunEnding,
        sandbox: Option<SandboxSummary>,
    ) {
        let failure = sandbox.as_ref().and_then(shell::failure);
        if let Some((failure, (job, cluster))) =
            failure.zip(self.jobs.get(&key).zip(self.clusters.get(&key.cluster)))
            && let Some(running) = job.running().filter(|it| it.eviction.is_none())
        {
            let (code, reason) =
                shell::hold_for(failure, &job.spec_of_run(key, cluster), &running.run.host);
            self.detach_run(key);
            self.hold_without_run(now, key, code, failure.1, &reason);
            return self
                .out
                .then
                .extend(ending.acknowledgement.map(QueueEffect::Call));
        }
        // A short run may end before it was ever seen running.
        self.on_started(now, key);
        let (mut transfers, end) = (VecDeque::new(), (ending.exit, ending.has_timed_out));
        if let Some((job, running)) = self.jobs.get(&key).and_then(|it| Some((it, it.running()?))) {
            let plan = |is_evicted| {
                self.plan_output(key, (&running.run, 0), end, sandbox.as_ref(), is_evicted)
                    .map(|it| *it)
            };
            let has_limit = self.results.get(&key).is_some_and(|it| it.limit.is_some());
            let is_interrupted = running.eviction.is_some() || has_limit;
            if !is_interrupted || self.has_project_results(key) {
                transfers.extend(plan(false));
            }
            if is_interrupted && !job.is_removed {
                transfers.extend(plan(true));
            }
        }
        let summary = sandbox.unwrap_or_default();
        let sent = transfers.front().map_or(0, |it| {
            estimate_bytes(&it.files, it.wanted.as_ref(), &summary)
        });
        if let Some(running) = self.jobs.get_mut(&key).and_then(BatchJob::running_mut) {
            let ending = running.ending.insert(RunEnding { sent, ..ending });
            not_resumed_remark(&summary).inspect(|it| ending.add_remark(it));
        }
        if !self.begin_transfers(key, transfers) {
            self.finish_run(now, key);
        }
    }

    /// Handles the result of an output transfer: finishes the run, holds the job, or requeues it if
    /// the sandbox is gone.
    pub(super) fn on_transferred(
        &mut self,
        now: Timestamp,
        task: &TaskId,
        outcome: Result<(), OutputTransferError>,
    ) {
        let key = self.tasks.get(task).or_else(|| self.remote.kept.get(task));
        let Some(key) = key.copied() else {
            return;
        };
        let is_node = self.node(key, task).is_some();
        match outcome {
            // Only node 0 must produce the files in `transfer_output_files`.
            Ok(()) | Err(OutputTransferError::Missing(_)) if is_node => {
                self.on_node_done(now, key, task)
            }
            Err(OutputTransferError::Plugin { input, error }) => {
                let code = if input {
                    codes::TRANSFER_INPUT
                } else {
                    codes::TRANSFER_OUTPUT
                };
                let reason = format!("cannot transfer {error}; release the job to run it again");
                self.hold_and_acknowledge(now, key, code, 0, &reason);
            }
            Ok(()) if self.continue_transfers(key) => {}
            Ok(()) => self.finish_run(now, key),
            Err(OutputTransferError::Write {
                path,
                error,
                errno,
                standard,
            }) => {
                let directory = self.spec_of_run(key).and_then(|spec| spec.initial_dir);
                let code = if directory.as_deref() == Some(path.as_str()) {
                    codes::INITIAL_DIR
                } else if standard {
                    codes::OUTPUT
                } else {
                    codes::TRANSFER_OUTPUT
                };
                let fix = match errno.cast_signed() {
                    nix::libc::ENOENT => "create its directory",
                    nix::libc::ENOSPC | nix::libc::EDQUOT => "free some space there",
                    _ => "make it writable",
                };
                if self.has_returned_results(key) {
                    let reason = format!(
                        "its files have come back, but cannot be stored for its next run: {error}; \
                         release the job to run it without them"
                    );
                    return self.hold_and_acknowledge(now, key, code, errno, &reason);
                }
                if self.has_results(key) {
                    let problem = format!("cannot write {path}: {error}; {fix}");
                    return self.stall(now, key, (code, errno), &problem);
                }
                let mut reason = format!("cannot write {path}: {error}; {fix} and release the job");
                if code == codes::INITIAL_DIR && errno.cast_signed() == nix::libc::ENOENT {
                    reason += ", or submit it with a spool if the queue does not see your machine";
                }
                self.hold_and_acknowledge(now, key, code, errno, &reason);
            }
            Err(OutputTransferError::Fetch { name, .. })
                if name.contains(char::REPLACEMENT_CHARACTER) =>
            {
                let reason = format!(
                    "cannot transfer {name}, because its name is not UTF-8, so no output was \
                     returned; make the program use another name, or list the other files in \
                     transfer_output_files"
                );
                self.hold_and_acknowledge(now, key, codes::TRANSFER_OUTPUT, 0, &reason);
            }
            Err(OutputTransferError::Fetch { error, .. }) if self.has_results(key) => {
                let problem = format!("cannot transfer its results from the agent: {error}");
                self.stall(now, key, (codes::TRANSFER_OUTPUT, 0), &problem);
            }
            Err(OutputTransferError::Fetch { name, error }) => {
                let reason = format!(
                    "cannot transfer {name} from the agent: {error}; release the job to run \
                     it again"
                );
                self.hold_and_acknowledge(now, key, codes::TRANSFER_OUTPUT, 0, &reason);
            }
            Err(OutputTransferError::Missing(names)) => self.on_missing_output(now, key, &names),
            Err(OutputTransferError::Gone(error)) => {
                let reason = format!("its output was lost before it was transferred: {error}");
                self.lose_run(now, key, &reason);
            }
        }
    }

    /// Handles a run that did not create a file listed in `transfer_output_files`. A failed run is
    /// treated as an ordinary failure, which explains the missing file.
    fn on_missing_output(&mut self, now: Timestamp, key: JobKey, names: &[String]) {
        let names = names.join(", ");
        let (Some(job), Some(cluster)) = (self.jobs.get_mut(&key), self.clusters.get(&key.cluster))
        else {
            return;
        };
        let spec = job.spec(key, cluster);
        let BatchJobState::Running(running) = &mut job.state else {
            return;
        };
        if running.eviction.is_some() {
            return self.finish_run(now, key);
        }
        let Some(ending) = &mut running.ending else {
            return;
        };
        // Output files may be missing at a checkpoint, but the declared checkpoint files must
        // exist.
        let is_incomplete_checkpoint =
            checkpoints::is_requested(&spec, ending.exit) && spec.checkpoint_files.is_some();
        if is_incomplete_checkpoint || is_success(&spec, ending.exit) {
            let kind = if is_incomplete_checkpoint {
                "checkpoint"
            } else {
                "output"
            };
            let reason = format!(
                "{}, but did not create {names}, listed in transfer_{kind}_files; check its \
                 output, and release the job to run it again",
                describe_exit(ending.exit)
            );
            return self.hold_and_acknowledge(now, key, codes::TRANSFER_OUTPUT, 2, &reason);
        }
        ending.add_remark(&format!("it did not create {names}"));
        self.finish_run(now, key);
    }

    /// Notes what the transfer of a run's output is leaving behind.
    pub(crate) fn on_transfer_remark(&mut self, task: &TaskId, remark: &str) {
        let job = self.tasks.get(task).and_then(|key| self.jobs.get_mut(key));
        let running = job.and_then(BatchJob::running_mut);
        if let Some(ending) = running.and_then(|it| it.ending.as_mut()) {
            ending.add_remark(remark);
        }
    }

    /// Holds a job whose run has ended, and acknowledges the end.
    fn hold_and_acknowledge(
        &mut self,
        now: Timestamp,
        key: JobKey,
        code: u32,
        subcode: u32,
        reason: &str,
    ) {
        if self.jobs.get(&key).is_some_and(|it| it.is_removed) {
            return self.lose_run(now, key, reason);
        }
        let ending = self.detach_run(key).and_then(|running| running.ending);
        if let (Some(job), Some(ending)) = (self.jobs.get_mut(&key), &ending) {
            job.exit = Some(ending.exit);
        }
        self.hold_without_run(now, key, code, subcode, reason);
        let acknowledgement = ending.and_then(|ending| ending.acknowledgement);
        self.out.then.extend(acknowledgement.map(QueueEffect::Call));
    }

    /// Holds a job that no longer has a run.
    pub(super) fn hold_without_run(
        &mut self,
        now: Timestamp,
        key: JobKey,
        code: u32,
        subcode: u32,
        reason: &str,
    ) {
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        job.state = BatchJobState::Held { code, subcode };
        job.holds = job.holds.saturating_add(1);
        job.since = now;
        job.reason = Some(reason.into());
        self.persist_job(key);
        let event = JobLogEvent::Held {
            reason,
            code,
            subcode,
        };
        self.log(now, key, event);
    }

    /// Handles a run that has ended and whose output is transferred: the job completes or is
    /// retried.
    pub(super) fn finish_run(&mut self, now: Timestamp, key: JobKey) {
        if self.waits_for_nodes(now, key) || self.awaits_delivery(key) {
            return;
        }
        let limit = self.results.get_mut(&key).and_then(|it| it.limit.take());
        let Some(running) = self.detach_run(key) else {
            return;
        };
        if (running.eviction.is_some() || limit.is_some()) && self.saves_on_eviction(key) {
            self.adopt_checkpoint(key);
        }
        let mut was_evicted = self.end_eviction(now, key, &running);
        if let Some((subcode, reason)) = limit.filter(|_| !was_evicted) {
            self.hold_or_retry(now, key, (codes::LIMIT, subcode), &reason);
            was_evicted = true;
        }
        let Some(mut ending) = running.ending else {
            return;
        };
        if was_evicted {
            return self
                .out
                .then
                .extend(ending.acknowledgement.map(QueueEffect::Call));
        }
        let exit = ending.exit;
        let Some((job, cluster)) = self.jobs.get(&key).zip(self.clusters.get(&key.cluster)) else {
            return;
        };
        let spec = job.spec(key, cluster);
        let is_spooled = cluster.template.spool.is_some();
        if checkpoints::is_requested(&spec, exit) {
            self.on_checkpoint(now, key);
            return self
                .out
                .then
                .extend(ending.acknowledgement.map(QueueEffect::Call));
        }
        if spec.parallel.is_some() {
            self.log(now, key, JobLogEvent::NodeTerminated { node: 0, exit });
        }
        let success = is_success(&spec, exit) && !ending.has_timed_out;
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        job.completions = job.completions.saturating_add(1);
        job.exit = Some(exit);
        let (completions, size) = (job.completions, job.size);
        let n_lost = job
            .starts
            .saturating_sub(completions.saturating_add(job.checkpoints));
        let verdict = self.exit_policy_verdict(now, key, &spec, (exit, success));
        if let ExitPolicyVerdict::Hold {
            code,
            subcode,
            reason,
        } = verdict
        {
            self.hold_without_run(now, key, code, subcode, &reason);
        } else if verdict == ExitPolicyVerdict::Retry {
            let mut reason = match spec.max_retries {
                Some(max) => format!("{}; retry {completions} of {max}", describe_exit(exit)),
                None => format!("{}, and its OnExitRemove is false", describe_exit(exit)),
            };
            if let Some(remark) = &ending.remark {
                reason += &format!("; {remark}");
            }
            let event = JobLogEvent::Requeued {
                exit,
                reason: &reason,
                sent: ending.sent,
            };
            self.log(now, key, event);
            self.make_idle(now, key, Some(reason.into()));
        } else {
            if ending.has_timed_out && is_success(&spec, exit) {
                // The next event would look like a success.
                let text = "The job has failed, because it was stopped at its time limit.";
                self.log(now, key, JobLogEvent::Generic { text });
            }
            let event = JobLogEvent::Terminated {
                size,
                exit,
                sent: ending.sent,
            };
            self.log(now, key, event);
            if is_spooled && completions > 1 && crate::internal::project::is_in(&spec) {
                ending.add_remark(&format!(
                    "it ran {completions} times, and only the last run that changed files returns them"
                ));
            } else if success && is_spooled && completions > 1 && !spec.output_on_success() {
                ending.add_remark(&format!(
                    "it ran {completions} times, and its output may include files that only an \
                     earlier run wrote or changed"
                ));
            } else if completions > 1 && self.has_results(key) {
                ending.add_remark(&format!(
                    "it ran {completions} times to its end, each without the files of a failed run before, and you \
                     also have those that only a failed run wrote"
                ));
            }
            if self.has_results(key) {
                if completions > 1 && (spec.output.is_some() || spec.error.is_some()) {
                    ending
                        .add_remark("its standard output and error lack those of its failed runs");
                }
                if n_lost > 0 {
                    let fix = match self.has_project_results(key) {
                        true => "",
                        false => "; with `--project .`, a held or evicted job keeps them",
                    };
                    ending.add_remark(&format!(
                        "it has started again without the files and the output of {n_lost} run(s){fix}"
                    ));
                }
            }
            let phase = match (success, ending.has_timed_out) {
                (true, _) => JobPhase::Completed,
                (false, true) => JobPhase::TimedOut,
                (false, false) => JobPhase::Failed,
            };
            self.end_job(now, key, JobEnd::new(phase, ending.remark));
        }
        self.out
            .then
            .extend(ending.acknowledgement.map(QueueEffect::Call));
    }

    /// Handles a run that was lost through no fault of its own: the job goes back to idle.
    pub(super) fn lose_run(&mut self, now: Timestamp, key: JobKey, reason: &str) {
        let Some(running) = self.detach_run(key) else {
            return;
        };
        let was_evicted = self.end_eviction(now, key, &running);
        if let Some(ending) = running.ending {
            // The run had ended, but its output and its acknowledgement can no longer be delivered.
            self.out
                .then
                .extend(ending.acknowledgement.map(QueueEffect::Call));
        }
        if was_evicted {
            return;
        }
        self.counts.lost += 1;
        if running.run.started.is_some() {
            self.log(now, key, JobLogEvent::Evicted { reason });
        }
        if (running.run.started.is_some() || running.is_inherited) && !self.may_requeue(key) {
            let reason = format!("{reason}, and the job may not be requeued");
            return self.end_job(now, key, JobEnd::new(JobPhase::NodeFailed, Some(reason)));
        }
        match self.check_lost_run(now, key, &running.run) {
            Some(reason) => {
                self.hold_without_run(now, key, super::lifetimes::HOLD_CODE, 0, &reason)
            }
            None => self.make_idle(now, key, Some(reason.into())),
        }
    }

    /// Inserts a job into the idle queue.
    pub(super) fn make_idle(&mut self, now: Timestamp, key: JobKey, reason: Option<Arc<str>>) {
        self.reevaluate_requests(now, key);
        let Some(submitted) = self.clusters.get(&key.cluster).map(|c| c.submitted) else {
            return;
        };
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        job.state = BatchJobState::Idle;
        job.since = now;
        job.reason = reason;
        self.idle.insert(job.size, job.priority, submitted, key);
        self.scheduler.wake();
        self.review_start_time(key);
        self.persist_job(key);
    }

    /// Records the end of a job and removes it from the queue.
    pub(super) fn end_job(&mut self, now: Timestamp, key: JobKey, end: JobEnd) {
        let (success, removed) = (
            end.phase == JobPhase::Completed,
            end.phase == JobPhase::Cancelled,
        );
        let keeps_output = !removed || self.may_have_project_files(key);
        if self.jobs.get(&key).is_some_and(|job| job.checkpoints > 0) {
            let directory = self.access(key).map(|access| access.checkpoints(key));
            self.out.then.extend(directory.map(QueueEffect::Discard));
        }
        let (Some(job), Some(cluster)) =
            (self.jobs.remove(&key), self.clusters.get_mut(&key.cluster))
        else {
            return;
        };
        let stored = StoredEnd {
            sequence: self.next_sequence,
            left: keeps_output && may_stay_in_queue(&job.spec(key, cluster)),
            removed,
            success,
            at: now.as_nanos(),
            starts: job.starts,
            completions: job.completions,
            reason: end.reason,
            failure: (end.phase > JobPhase::Cancelled).then(|| end.phase.into()),
            cancelled_by: end.cancelled_by,
            exit: job.exit.map(Into::into),
            run: job.last_run.as_deref().map(Into::into),
            edits: job.edits_of_run(),
        };
        self.next_sequence += 1;
        match (removed, success) {
            (true, _) => cluster.removed += 1,
            (false, true) => cluster.completed += 1,
            (false, false) => cluster.failed += 1,
        }
        let code = job.exit.and_then(|exit| exit.code).filter(|_| !removed);
        self.mail_end(
            key,
            (end.phase, code.unwrap_or(0)),
            stored.reason.as_deref(),
        );
        self.out
            .persist
            .push(QueueRecord::Ended(key, Box::new(stored)));
        if removed {
            self.counts.removed += 1;
        } else {
            self.counts.completed += 1;
            self.counts.failed += u64::from(!success);
        }
        self.counts.timed_out += u64::from(end.phase == JobPhase::TimedOut);
        if !success {
            self.note_failures(key.cluster, key.proc..key.proc + 1);
        }
        self.dependencies.on_job_changed(key);
        self.rack_searches.forget(key);
        self.stated_layouts.forget(key);
        self.lifetimes.forget(key);
        self.forget_start_time(key);
        self.note_for_factory(key);
        self.close_if_done(now, key.cluster, (!removed).then_some(key.proc));
        self.out.then.push(QueueEffect::Ended(FinishedJob {
            job: key,
            success,
            removed,
            exit_code: job.exit.and_then(|exit| exit.code),
            exit_signal: job.exit.and_then(|exit| exit.signal),
        }));
    }

    /// Removes a cluster once all its jobs have ended. `last` is the job that has just completed.
    pub(super) fn close_if_done(&mut self, now: Timestamp, id: u32, last: Option<u32>) {
        let cluster = self.clusters.get(&id);
        if cluster.is_some_and(|job_cluster| {
            job_cluster.completed + job_cluster.failed + job_cluster.removed >= job_cluster.total
        }) {
            self.end_factory(now, id, last);
            self.end_scheduled_run(id);
            self.end_dependencies(id);
            self.deferrals.forget_cluster(id);
            self.mails.forget_cluster(id);
            self.clusters.remove(&id);
            self.remote.clusters.remove(&id);
            self.idle.unpark(id);
            self.out.persist.push(QueueRecord::ClusterEnded(id));
        }
    }
}

/// Whether the master reports this state for a finished task after it has declared the task's agent
/// lost.
pub(super) fn is_agent_lost(state: TaskState) -> bool {
    matches!(
        state,
        TaskState::TaskUnreachable
            | TaskState::TaskLost
            | TaskState::TaskGone
            | TaskState::TaskGoneByOperator
    )
}

pub(super) fn is_success(spec: &JobSpec, exit: RunExit) -> bool {
    exit.signal.is_none() && exit.code == Some(spec.success_exit_code.unwrap_or(0))
}

fn describe_exit(exit: RunExit) -> String {
    match (exit.code, exit.signal) {
        (_, Some(signal)) => format!("it was killed by signal {signal}"),
        (code, None) => format!("it exited with code {}", code.unwrap_or(0)),
    }
}
