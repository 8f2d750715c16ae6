//! The worker's loop: starts the runtime, enforces the timeout, and reports to the framework.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::calls::WorkerCalls;
use super::output::RuntimeOutput;
use super::{
    INIT_TIME, WorkerClientKind, WorkerProgram, command, job, python, runtime, timeout_message,
};
use crate::executor::REPLY_ID;
use crate::link::{BATCH_LEN, CallItem, CallOutcome, FunctionLink, LinkFrame};

/// How often a busy worker checks its timeout and sends its log.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A batch that takes longer was misjudged, and its rest goes to other workers.
const BATCH_TIME_MAX: Duration = Duration::from_millis(250);
/// The exit code of a shell whose child was killed.
const KILLED: u8 = 137;

struct WorkerSupervisor {
    program: WorkerProgram,
    calls: Arc<WorkerCalls>,
    output: RuntimeOutput,
    runtime: Option<LocalBoxFuture<'static, io::Result<ExitStatus>>>,
    /// When the batch arrived, or the runtime was started, whichever is later.
    since: Instant,
    /// The call whose START line is written, unless the batch belongs to a map.
    logged: Option<CallItem>,
    is_announced: bool,
    is_leaving: bool,
    /// The next report. It is sent when it has changes, or the batch is finished.
    report: LinkFrame,
    exit_code: Option<u8>,
}

pub(super) async fn run(program: WorkerProgram) -> anyhow::Result<u8> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut worker = WorkerSupervisor {
        program,
        calls: Arc::default(),
        output: RuntimeOutput::new()?,
        runtime: None,
        since: Instant::now(),
        logged: None,
        is_announced: false,
        is_leaving: false,
        report: LinkFrame::default(),
        exit_code: None,
    };
    // First, so that the runtime starts while the link is opened.
    worker.start_runtime();
    let settings = &worker.program.settings;
    let credentials = &worker.program.credentials;
    let mut link = FunctionLink::open(credentials, &settings.url, &settings.path).await?;
    let mut look = tokio::time::interval(CHECK_INTERVAL);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut is_periodic_check = false;
    loop {
        if let Some(report) = worker.take_report(is_periodic_check)
            && !link.send(&report).await
        {
            return Ok(0);
        }
        if let Some(code) = worker.exit_code {
            link.close().await;
            return Ok(code);
        }
        is_periodic_check = false;
        let is_busy =
            !worker.is_announced || !worker.calls.lock().is_idle() || worker.output.has_lines();
        let exit = async { Some(worker.runtime.as_mut()?.await) };
        tokio::select! {
            biased;
            _ = terminate.recv() => worker.leave(),
            () = worker.calls.changed.notified() => {}
            frame = link.frames.next() => match frame {
                Some(frame) if frame.may_continue => worker.calls.resume(),
                Some(frame) if frame.is_leaving => worker.leave(),
                Some(frame) if frame.items.first().is_some_and(|it| it.request_id == REPLY_ID) => {
                    frame.items.into_iter().for_each(|it| worker.calls.on_reply(it));
                }
                Some(frame) => worker.on_batch(frame.items),
                None => return Ok(0),
            },
            Some(status) = exit => worker.on_exit(status),
            _ = look.tick(), if is_busy => {
                is_periodic_check = true;
                worker.check_timeout();
            }
            read = worker.output.read() => read?,
        }
    }
}

impl WorkerSupervisor {
    fn timeout(&self) -> Duration {
        Duration::from_secs(self.program.settings.timeout_secs.into())
    }

    fn leave(&mut self) {
        (self.is_leaving, self.report.is_leaving) = (true, true);
        if self.program.settings.client == WorkerClientKind::Executor {
            let _only_a_hint = std::fs::File::create(python::notice_file(&self.program));
        }
    }

    fn fail_to_start(&mut self, message: String) {
        self.output.line(&message);
        (self.report.error, self.exit_code) = (Some(message), Some(1));
    }

    fn start_runtime(&mut self) {
        let mut batch = self.calls.lock();
        (batch.has_polled, batch.has_served, batch.init_error) = (false, false, None);
        drop(batch);
        self.since = Instant::now();
        let started = match self.program.settings.client {
            WorkerClientKind::Command => {
                Ok(command::start(&self.program, &self.calls).boxed_local())
            }
            WorkerClientKind::Job => Ok(job::start(&self.program, &self.calls).boxed_local()),
            WorkerClientKind::Executor => {
                Ok(python::start(&self.program, &self.calls).boxed_local())
            }
            _ => runtime::start(&self.program, &self.calls, &self.output.writer)
                .map(|it| it.boxed_local()),
        };
        match started {
            Ok(runtime) => self.runtime = Some(runtime),
            Err(error) => {
                let name = self.program.argv.first().cloned().unwrap_or_default();
                let fix = match self.program.settings.client {
                    WorkerClientKind::Python | WorkerClientKind::Node => {
                        "install it on the agents, or choose another runtime"
                    }
                    _ => "check that it exists, is executable and suits the agent",
                };
                let message = format!("cannot run {}: {error}; {fix}", name.display());
                self.fail_to_start(message);
            }
        }
    }

    fn on_batch(&mut self, items: Vec<CallItem>) {
        self.since = Instant::now();
        if !self.is_leaving {
            self.logged = items
                .first()
                .filter(|item| !item.request_id.is_empty())
                .cloned();
        }
        if let Some(item) = &self.logged {
            self.output.line(&format!(
                "START RequestId: {} Version: $LATEST",
                item.request_id
            ));
        }
        self.calls.lock().queue.extend(items);
        self.calls.arrived.notify_waiters();
        self.restart_if_needed();
    }

    /// A runtime that has ended is started again only for a call, so a broken one does not loop.
    fn restart_if_needed(&mut self) {
        if self.runtime.is_none() && !self.is_leaving && !self.calls.lock().is_idle() {
            self.start_runtime();
        }
    }

    /// Fails the current call, or the one that the runtime did not get to.
    fn fail(&mut self, kind: &str, message: &str) {
        let message = self
            .logged
            .as_ref()
            .map_or_else(|| message.to_owned(), |item| item.attributed(message));
        self.output.drain();
        self.output.line(&message);
        let mut batch = self.calls.lock();
        let outcome = batch
            .init_error
            .take()
            .unwrap_or_else(|| CallOutcome::error(kind, &message));
        batch.finish(outcome);
    }

    fn on_exit(&mut self, status: io::Result<ExitStatus>) {
        self.runtime = None;
        let (has_call, has_served) = {
            let batch = self.calls.lock();
            (batch.current.is_some(), batch.has_served)
        };
        if let Err(error) = &status
            && !self.is_announced
            && self.program.settings.client.times_itself()
        {
            return self.fail_to_start(error.to_string());
        }
        let signal = status.as_ref().ok().and_then(|status| status.signal());
        if signal == Some(Signal::SIGKILL as i32) || self.is_leaving && signal.is_some() {
            // Only the agent knows whether it was the memory limit, and reports that when the task
            // ends.
            self.output.drain();
            (self.is_leaving, self.exit_code) = (true, Some(KILLED));
            return;
        }
        if has_call || !has_served {
            let message = match status {
                Ok(status) if status.success() => {
                    "Runtime exited without providing a reason".to_owned()
                }
                Ok(status) => format!("Runtime exited with error: {}", runtime::describe(status)),
                Err(error) => format!("Runtime exited with error: {error}"),
            };
            self.fail("Runtime.ExitError", &message);
        }
        self.restart_if_needed();
    }

    fn check_timeout(&mut self) {
        let batch = self.calls.lock();
        let deadline = match &batch.current {
            _ if self.program.settings.client.times_itself() => return,
            // A large result waits for its reader.
            Some(it) if it.sent_len > 0 => return,
            Some(current) => current.started + self.timeout(),
            None if batch.queue.is_empty() && self.is_announced => return,
            None => {
                batch.finished.unwrap_or(self.since).max(self.since) + INIT_TIME + self.timeout()
            }
        };
        drop(batch);
        if Instant::now() >= deadline {
            self.runtime = None;
            self.fail("Sandbox.Timedout", &timeout_message(self.timeout()));
            self.restart_if_needed();
        }
    }

    /// The report that is due now. On a periodic check, that includes the log and a slow batch's
    /// results.
    fn take_report(&mut self, is_periodic_check: bool) -> Option<LinkFrame> {
        let mut batch = self.calls.lock();
        self.output.add(&std::mem::take(&mut batch.log));
        // A runtime that failed to start is ready too: calls then get its error.
        if !self.is_announced
            && self.exit_code.is_none()
            && (batch.has_polled || self.runtime.is_none())
        {
            (self.is_announced, self.report.is_ready) = (true, true);
        }
        let is_slow = is_periodic_check && self.since.elapsed() >= BATCH_TIME_MAX;
        if self.is_leaving || is_slow {
            let n_retained =
                usize::from(!self.is_leaving && batch.current.is_none()).min(batch.queue.len());
            self.report.returned += batch.queue.drain(n_retained..).len() as u64;
        }
        let is_due = batch.is_idle()
            || batch.is_paused
            || is_slow
            || self.is_leaving
            || batch.outcomes_len >= BATCH_LEN;
        if is_due && !batch.outcomes.is_empty() {
            let took = std::mem::take(&mut batch.busy);
            self.report.micros = took.as_micros().try_into().unwrap_or(u64::MAX);
            (self.report.outcomes, batch.outcomes_len) = (std::mem::take(&mut batch.outcomes), 0);
            self.calls.arrived.notify_waiters();
            if let Some((item, outcome)) = self.logged.take().zip(self.report.outcomes.first_mut())
            {
                let (id, memory) = (item.request_id, self.program.settings.memory_mib);
                let millis = took.as_secs_f64() * 1e3;
                self.output.drain();
                self.output.line(&format!(
                    "END RequestId: {id}\nREPORT RequestId: {id}\tDuration: {millis:.2} ms\tMemory Size: {memory} MB"
                ));
                outcome.log = self.output.take_tail();
            }
        }
        if self.is_leaving && batch.is_idle() {
            self.exit_code.get_or_insert(0);
        }
        let has_changes = self.report != LinkFrame::default() || self.exit_code.is_some();
        // The START line of a call that is quick waits for its result.
        let has_log =
            is_periodic_check && self.since.elapsed() >= CHECK_INTERVAL && self.output.has_lines();
        (has_changes || has_log).then(|| LinkFrame {
            log: self.output.take_lines(),
            ..std::mem::take(&mut self.report)
        })
    }
}
