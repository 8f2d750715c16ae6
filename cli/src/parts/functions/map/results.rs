//! Takes a map's results: writes their files, records them, and prints them in order.
//!
//! A result is in the job log before it is printed, and is marked as printed afterwards.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_functions::internal::result_files::{LOST_ATTEMPT, ResultFiles};
use allotment_functions::job::JobExit;
use allotment_functions::link::{CallOutcome, LinkError, MapFunctionStatus};
use allotment_functions::map::body::{ResultBody, Spool};
use allotment_functions::map::halt::HaltPolicy;
use allotment_functions::map::joblog::{FinishedItems, JobLog, JobLogEntry, PrintMark, StoredAt};
use allotment_functions::map::{Consumer, MapFlow, MapResult, WINDOW_MAX};
use allotment_projects::internal::ResultNote;
use anyhow::{Context as _, ensure};
use tokio::time::Instant;

use super::MapArgs;
use super::inputs::{MapInputs, MapItem};
use super::print::{ItemOutput, ResultPrinter};
use super::progress::{LimitedNotes, MapProgress};
use super::resume::EarlierRun;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, OutputFormat};
use crate::parts::functions::client::api::FunctionsApi;
use crate::queue::project::{SentProject, absolute_path_note};

const DEFAULT_RETRIES: u32 = 2;
/// Further results that wait for an earlier one go to a temporary file.
const WAITING_LEN_MAX: usize = 32 * 1024 * 1024;
/// A power failure costs the results of this long.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Why a map has ended.
pub(super) enum MapEnd {
    Complete,
    Interrupted,
    Failed(anyhow::Error),
}

struct Unprinted {
    output: ItemOutput,
    mark: Option<PrintMark>,
    /// The memory that it takes while it waits.
    len: usize,
}

pub(super) struct MapResults {
    ctx: CliContext,
    pub(super) progress: MapProgress,
    printer: ResultPrinter,
    files: ResultFiles,
    notes: LimitedNotes<ResultNote>,
    joblog: Option<JobLog>,
    /// Set until the user has heard that a file has changed since then.
    earlier: Option<EarlierRun>,
    /// Since when the job log has had changes that are not on disk.
    unsynced_since: Option<Instant>,
    retries: Option<u32>,
    success_codes: Vec<u8>,
    halt: HaltPolicy,
    /// How the policy ends the map, and the exit code of the item that has caused that.
    halted: Option<(MapFlow, u8)>,
    is_ordered: bool,
    replays: bool,
    returns_files: bool,
    has_project: bool,
    is_serial: bool,
    /// Whether a command has ended without its files, for example for its memory.
    has_lost_files: bool,
    /// Whether a command has run again, which discards the files of its earlier run.
    has_repeated: AtomicBool,
    /// If the first result cannot start, no other can.
    checks_start: bool,
    /// By number. `None` was printed by an earlier run.
    waiting: BTreeMap<u64, Option<Unprinted>>,
    waiting_len: usize,
    spool: Spool,
    next_number: u64,
    n_succeeded: u64,
    n_failed: u64,
    n_earlier: u64,
}

impl MapResults {
    /// Also returns the items that need not run.
    pub(super) fn new(
        ctx: &CliContext,
        args: &MapArgs,
        inputs: &MapInputs,
        project: Option<&SentProject>,
    ) -> anyhow::Result<(Self, FinishedItems)> {
        let (mut joblog, mut earlier, mut finished) = (None, None, FinishedItems::default());
        if let Some(path) = &args.joblog {
            let appended = path.as_os_str().as_bytes().strip_prefix(b"+");
            let path = appended.map_or(path.as_path(), |it| {
                Path::new(std::ffi::OsStr::from_bytes(it))
            });
            let resumes = args.resume || args.replay;
            let is_success =
                |code| resumes && args.success_codes.iter().any(|it| i32::from(*it) == code);
            earlier = EarlierRun::of(path).filter(|_| resumes);
            let note = (earlier.as_ref().zip(project)).and_then(|(run, it)| run.project_note(it));
            if let Some(note) = note {
                output::note(&note);
                earlier = None;
            }
            let (log, done) = JobLog::open(path, resumes || appended.is_some(), is_success)?;
            (joblog, finished) = (Some(log), done);
        }
        let progress = MapProgress::new(args.eta);
        let results = Self {
            ctx: ctx.clone(),
            notes: LimitedNotes::new(progress.bar()),
            progress,
            printer: ResultPrinter::new(args.is_function(), ctx.output == OutputFormat::Json),
            files: inputs.result_files(project, joblog.is_some()),
            joblog,
            earlier,
            unsynced_since: None,
            retries: args.retries,
            success_codes: args.success_codes.clone(),
            halt: args.halt,
            halted: None,
            is_ordered: !args.unordered,
            replays: args.replay,
            returns_files: !args.is_function() && !args.shared,
            has_project: project.is_some(),
            is_serial: args.jobs() == Some(1),
            has_lost_files: false,
            has_repeated: AtomicBool::new(false),
            checks_start: inputs
                .command
                .as_ref()
                .is_none_or(|it| it.has_fixed_program()),
            waiting: BTreeMap::new(),
            waiting_len: 0,
            spool: Spool::default(),
            next_number: 1,
            n_succeeded: 0,
            n_failed: 0,
            n_earlier: 0,
        };
        Ok((results, finished))
    }

    fn failure(&self, outcome: &CallOutcome) -> Option<String> {
        let is_success = |it: &JobExit| {
            !it.is_timed_out
                && it.signal == 0
                && self
                    .success_codes
                    .iter()
                    .any(|code| i32::from(*code) == it.code)
        };
        match outcome.exit.as_deref() {
            Some(exit) => {
                (!is_success(exit)).then(|| format!("Command.Failed: {}", exit.describe()))
            }
            None => outcome.is_error.then(|| outcome.summary()),
        }
    }

    fn accept(&mut self, item: MapItem, result: MapResult) -> anyhow::Result<Unprinted> {
        let MapResult {
            outcome, mut body, ..
        } = result;
        if std::mem::take(&mut self.checks_start) {
            ensure!(
                !outcome.is_start_failure(),
                "the map cannot start: {}",
                outcome.summary()
            );
        }
        let failure = self.failure(&outcome);
        if !self.printer.is_function {
            let end = (item.number, failure.is_none());
            let rest = self.files.extract(body, end, !outcome.is_error);
            (self.files.notes.drain(..)).for_each(|note| self.notes.add(&note));
            body = rest?;
            self.has_lost_files |= outcome.is_error && !outcome.is_start_failure();
            if failure.is_some() && self.n_failed == 0 && self.returns_files && !self.has_project {
                let note = absolute_path_note(&[item.label.to_string()], true);
                note.inspect(|it| self.progress.bar().suspend(|| output::note(it)));
            }
        } else if outcome.is_error {
            body = ResultBody::default();
            body.push(outcome.payload.clone());
        }
        let code = outcome
            .exit
            .as_ref()
            .filter(|it| it.signal == 0)
            .map(|it| it.code);
        let mut mark = None;
        if let Some(log) = &mut self.joblog {
            // A call has no exit code, and an error of the worker none of the command's.
            let exit = outcome
                .exit
                .map_or_else(|| JobExit::unmeasured(outcome.is_error), |it| *it);
            let entry = JobLogEntry {
                number: item.number,
                command: &item.command,
                sent_len: item.sent_len,
                exit: &exit,
            };
            mark = log.add(&entry, &body, failure.is_none())?;
        }
        self.n_succeeded += u64::from(failure.is_none());
        self.n_failed += u64::from(failure.is_some());
        if self.halted.is_none() && self.halt.is_set() {
            let total = self.progress.bar().length().unwrap_or(u64::MAX);
            let status = failure.as_ref().map_or(0, |_| {
                code.and_then(|it| u8::try_from(it).ok())
                    .unwrap_or(1)
                    .max(1)
            });
            self.halted = self
                .halt
                .check(self.n_succeeded, self.n_failed, total)
                .map(|flow| (flow, status));
        }
        let output = ItemOutput {
            item,
            body,
            code,
            failure,
        };
        Ok(Unprinted {
            output,
            mark,
            len: 0,
        })
    }

    /// The result of an earlier run, if this run prints it.
    fn restore(
        &mut self,
        item: MapItem,
        at: Option<StoredAt>,
    ) -> anyhow::Result<Option<Unprinted>> {
        let stored = self.joblog.as_ref().zip(at).map(|(log, at)| log.stored(at));
        let stored = stored
            .transpose()
            .context("cannot read the results of the job log")?;
        if let Some((earlier, stored)) = self.earlier.as_ref().zip(stored.as_ref())
            && let Some(note) = earlier.item_note(&item, self.files.first_missing(&stored.body))
        {
            self.progress.bar().suspend(|| output::note(&note));
            self.earlier = None;
        }
        let stored = stored.filter(|it| self.replays || it.unprinted.is_some());
        self.n_earlier += u64::from(stored.is_none());
        Ok(stored.map(|it| Unprinted {
            mark: it.unprinted,
            output: ItemOutput {
                item,
                body: it.body,
                code: Some(it.code),
                failure: None,
            },
            len: 0,
        }))
    }

    /// Adds a result, and those that have waited for it, to `ready`. Or it waits itself.
    fn order(
        &mut self,
        number: u64,
        mut result: Option<Unprinted>,
        ready: &mut Vec<Unprinted>,
    ) -> anyhow::Result<()> {
        if self.is_ordered && number != self.next_number {
            if let Some(Unprinted { output, len, .. }) = &mut result {
                *len = output
                    .body
                    .detach((self.waiting_len > WAITING_LEN_MAX).then_some(&mut self.spool))?;
                self.waiting_len += *len;
            }
            self.waiting.insert(number, result);
            return Ok(());
        }
        ready.extend(result);
        self.next_number += 1;
        while let Some(next) = self
            .waiting
            .first_entry()
            .filter(|it| *it.key() == self.next_number)
        {
            let result = next.remove();
            self.waiting_len -= result.as_ref().map_or(0, |it| it.len);
            ready.extend(result);
            self.next_number += 1;
        }
        Ok(())
    }

    fn print(&mut self, ready: &[Unprinted]) -> anyhow::Result<()> {
        if let Some(log) = &mut self.joblog {
            log.flush()?;
            self.unsynced_since.get_or_insert_with(Instant::now);
        }
        let (bar, printer) = (self.progress.bar(), &mut self.printer);
        let mut print = || {
            ready
                .iter()
                .try_for_each(|it| printer.print(&it.output))
                .and_then(|()| printer.flush())
        };
        let is_silent = |it: &Unprinted| it.output.body.is_empty() && it.output.failure.is_none();
        let is_hidden =
            bar.is_hidden() || ready.iter().all(is_silent) && !std::io::stdout().is_terminal();
        if is_hidden {
            print()
        } else {
            bar.suspend(print)
        }
        .context("cannot write to stdout")?;
        let mut marks = ready.iter().filter_map(|it| it.mark);
        self.joblog
            .iter()
            .try_for_each(|log| marks.try_for_each(|mark| log.mark_printed(mark)))
    }

    fn sync(&mut self, after: Duration) -> anyhow::Result<()> {
        let is_due = self
            .unsynced_since
            .take_if(|since| since.elapsed() >= after)
            .is_some();
        let Some(log) = self.joblog.as_mut().filter(|_| is_due) else {
            return Ok(());
        };
        let _not_a_file = nix::unistd::fdatasync(std::io::stdout());
        log.sync()
    }

    /// Prints or keeps the results that still wait, and returns the exit code.
    pub(super) fn finish(mut self, end: MapEnd) -> anyhow::Result<ExitCode> {
        self.progress.finish();
        let waiting = Vec::from_iter(std::mem::take(&mut self.waiting).into_values().flatten());
        let is_kept = self.joblog.is_some() && !matches!(end, MapEnd::Complete);
        let printed = self.print(if is_kept { &[] } else { &waiting });
        self.sync(Duration::ZERO)?;
        let (n_waiting, first_missing) = (waiting.len(), self.next_number);
        if self.n_earlier > 0 {
            output::note(&format!(
                "results that earlier runs have printed: {}; --replay prints them again",
                self.n_earlier
            ));
        }
        if is_kept && n_waiting == 0 {
            output::note("--resume continues the map");
        } else if is_kept {
            output::note(&format!(
                "finished results that wait for an earlier one: {n_waiting}; --resume continues the map and prints them"
            ));
        } else if n_waiting > 0 && printed.is_ok() {
            output::note(&format!(
                "item {first_missing} has not finished, so the output has gaps before its last {n_waiting} results; with --joblog a map can resume"
            ));
        }
        let is_cut_short = match &end {
            MapEnd::Interrupted => true,
            MapEnd::Failed(error) => crate::exit::is_closed_pipe(error) && self.has_project,
            MapEnd::Complete => matches!(self.halted, Some((MapFlow::Stop, _))),
        };
        if self.returns_files && (self.has_lost_files || is_cut_short) {
            output::note("the files of unfinished commands do not come back");
        }
        if self.returns_files && *self.has_repeated.get_mut() {
            output::note(
                "a command ran more than once, and only its last run returns files and output",
            );
        }
        if self.is_serial && self.files.n_writers > 1 {
            output::note(
                "although the commands ran one at a time, none got the files of those before it; if it needs them, use a loop in `allot run`",
            );
        }
        match end {
            MapEnd::Failed(error) => return Err(error),
            MapEnd::Interrupted => return Ok(ExitCode::from(super::INTERRUPTED)),
            MapEnd::Complete => printed?,
        }
        let (n_failed, n_all) = (self.n_failed, self.n_failed + self.n_succeeded);
        if let Some((_, code)) = self.halted {
            output::note(&format!(
                "the map has halted after {n_all} inputs, of which {n_failed} failed"
            ));
            if self.halt.waits_for_success() || self.halt.is_for_one() {
                return Ok(code.into());
            }
        }
        ensure!(n_failed == 0, "{n_failed} of {n_all} inputs failed");
        Ok(ExitCode::SUCCESS)
    }
}

impl Consumer<MapItem> for MapResults {
    async fn url(&mut self) -> anyhow::Result<String> {
        let found = FunctionsApi::find(&self.ctx).await;
        found
            .map(|api| api.url)
            .map_err(|error| match error.downcast() {
                Ok(CliError::Denied(message)) => LinkError::Rejected {
                    status: hyper::StatusCode::FORBIDDEN,
                    message,
                }
                .into(),
                Ok(other) => other.into(),
                Err(error) => error,
            })
    }

    fn repeats(&self, outcome: &CallOutcome, n_repeats: u32) -> bool {
        // An exit code is the command's own answer.
        let has_exited = outcome
            .exit
            .as_ref()
            .is_some_and(|it| it.signal == 0 && !it.is_timed_out);
        let retries = self
            .retries
            .unwrap_or(if has_exited { 0 } else { DEFAULT_RETRIES });
        let repeats = n_repeats < retries && self.failure(outcome).is_some();
        (self.has_repeated).fetch_or(repeats && !outcome.is_start_failure(), Ordering::Relaxed);
        repeats
    }

    fn on_results(
        &mut self,
        results: Vec<(MapItem, Option<MapResult>)>,
    ) -> anyhow::Result<MapFlow> {
        let (mut ready, mut n_earlier, n_all) = (Vec::new(), 0, results.len() as u64);
        let taken = results.into_iter().try_for_each(|(item, result)| {
            let (number, stored) = (item.number, item.stored);
            n_earlier += u64::from(result.is_none());
            let result = match result {
                Some(result) => Some(self.accept(item, result)?),
                None => self.restore(item, stored)?,
            };
            self.order(number, result, &mut ready)
        });
        self.print(&ready).and(taken)?;
        self.progress.advance(n_all - n_earlier, n_earlier);
        self.sync(SYNC_INTERVAL)?;
        Ok(match self.halted {
            Some((flow, _)) => flow,
            None if self.waiting.len() >= WINDOW_MAX => MapFlow::Pause,
            None => MapFlow::Continue,
        })
    }

    fn on_status(&mut self, status: &MapFunctionStatus) {
        match status.problem.as_deref() {
            Some(LOST_ATTEMPT) => *self.has_repeated.get_mut() = true,
            _ => self.progress.on_status(status),
        }
        // The next result, or the end of the map, tries again and reports the error.
        if self.sync(SYNC_INTERVAL).is_err() {
            self.unsynced_since = Some(Instant::now());
        }
    }
}
