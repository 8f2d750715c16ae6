//! Prints the output of tasks, merged by the time at which it was written.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use allotment_framework_sdk::sandbox::{LogEvent, Sandbox, SandboxError};
use allotment_proto::allot::TaskView;
use allotment_proto::timed_logs::LogStart;
use allotment_types::{FrameworkId, TaskId, Timestamp};
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, SelectAll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;
use tokio::sync::mpsc;

use crate::output::{self, OutputFormat};
use crate::values;

/// A longer line is split, so that memory stays bounded.
pub(super) const LINE_LEN_MAX: usize = 1024 * 1024;
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Covers the restart of an agent.
const RECONNECTS_MAX: u32 = 60;

/// Which output to print, and how.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct LogArgs {
    /// Stream new output
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Print only stderr, on stdout
    #[arg(long)]
    pub(crate) stderr: bool,
    /// Print only stdout [default: stdout on stdout, and stderr on stderr]
    #[arg(long, conflicts_with = "stderr")]
    pub(crate) stdout: bool,
    /// Whether this is the stderr that is printed beside stdout.
    #[arg(skip)]
    pub(super) is_additional: bool,
    /// Start at this UTC date (2026-11-01), time (2026-11-01T08:00+01:00) or age (10m, 7d)
    #[arg(long, value_name = "TIME", value_parser = |text: &str| values::time(text, jiff::Timestamp::now()))]
    pub(super) since: Option<u64>,
    /// Start with the last N lines of each task
    #[arg(long, short = 'n', value_name = "N")]
    pub(super) tail: Option<u64>,
    /// Begin each line with the UTC time at which it was written
    #[arg(long, short)]
    pub(super) timestamps: bool,
}

impl LogArgs {
    /// A whole log, without times.
    pub(crate) const fn new(follow: bool, stderr: bool) -> Self {
        Self {
            follow,
            stderr,
            stdout: false,
            is_additional: false,
            since: None,
            tail: None,
            timestamps: false,
        }
    }

    /// Sets `--stdout`.
    pub(crate) const fn with_stdout(self, stdout: bool) -> Self {
        Self { stdout, ..self }
    }

    /// The arguments for stderr, if both streams are printed.
    fn additional(self) -> Option<Self> {
        (!self.stdout && !self.stderr).then_some(Self {
            stderr: true,
            is_additional: true,
            ..self
        })
    }

    /// Calls `print` for each selected stream: concurrently to follow them, and otherwise with
    /// stderr last, where an error message is seen. If only stderr is missing, that is noted.
    pub(crate) async fn for_each_stream(
        self,
        print: impl AsyncFn(Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let first = Box::pin(print(self));
        let Some(second) = self.additional().map(|args| Box::pin(print(args))) else {
            return first.await;
        };
        let second = if self.follow {
            tokio::try_join!(first, async { Ok(second.await) })?.1
        } else {
            first.await?;
            second.await
        };
        if let Err(error) = second {
            output::note(&format!("stderr is missing: {error:#}"));
        }
        Ok(())
    }

    /// Writes a piece of the log to the stream of this program where it belongs.
    pub(crate) fn write(self, bytes: &[u8]) -> anyhow::Result<()> {
        if self.is_additional {
            output::error_bytes(bytes);
            return Ok(());
        }
        output::bytes(bytes)
    }

    pub(super) fn stream(self) -> &'static str {
        if self.stderr { "stderr" } else { "stdout" }
    }

    fn start(self) -> LogStart {
        let mut start = LogStart::default();
        (start.since, start.tail) = (self.since.map(Timestamp::from_secs), self.tail);
        start
    }

    /// Whether a task that ended at this Unix time may have output to print.
    pub(crate) fn covers(self, ended: f64) -> bool {
        let since = self.since.map(Timestamp::from_secs);
        since.is_none_or(|since| since.as_secs_f64() <= ended)
    }
}

/// Output with the same time. It has only whole lines, except at the end of a log.
type TimedLines = (Option<Timestamp>, Vec<u8>);

enum ReaderEvent {
    Lines(TimedLines),
    CaughtUp,
    Failed(anyhow::Error),
}

/// Turns pieces of output into whole lines, each with the time at which it began.
#[derive(Debug, Default)]
struct LineAssembler {
    partial: TimedLines,
}

impl LineAssembler {
    fn push(&mut self, time: Option<Timestamp>, mut bytes: &[u8]) -> Vec<TimedLines> {
        let mut complete = Vec::new();
        if !self.partial.1.is_empty() {
            let end = bytes.iter().position(|byte| *byte == b'\n');
            let (rest_of_line, later) = bytes.split_at(end.map_or(bytes.len(), |at| at + 1));
            self.partial.1.extend_from_slice(rest_of_line);
            if end.is_none() && self.partial.1.len() <= LINE_LEN_MAX {
                return complete;
            }
            complete.push(std::mem::take(&mut self.partial));
            bytes = later;
        }
        let end = bytes.iter().rposition(|byte| *byte == b'\n');
        let (lines, rest) = bytes.split_at(end.map_or(0, |at| at + 1));
        complete.extend((!lines.is_empty()).then(|| (time, lines.to_vec())));
        self.partial = (time, rest.to_vec());
        complete
    }
}

/// Reads one task's log, on a connection of its own: streams that wait for their turn would
/// otherwise use up the flow control window of the others.
struct LogReader {
    task: TaskView,
    args: LogArgs,
    /// `None` passes output on as it comes.
    assembler: Option<LineAssembler>,
    events: mpsc::Sender<ReaderEvent>,
}

impl LogReader {
    fn spawn(task: TaskView, args: LogArgs, in_lines: bool) -> mpsc::Receiver<ReaderEvent> {
        let (events, received) = mpsc::channel(4);
        let assembler = in_lines.then(LineAssembler::default);
        let mut reader = Self {
            task,
            args,
            assembler,
            events,
        };
        tokio::spawn(async move {
            let result = reader.read().await;
            let partial = reader.assembler.take().map(|it| it.partial);
            let partial = partial.filter(|(_, bytes)| !bytes.is_empty());
            for event in partial
                .map(ReaderEvent::Lines)
                .into_iter()
                .chain(result.err().map(ReaderEvent::Failed))
            {
                let _printer_gone = reader.events.send(event).await;
            }
        });
        received
    }

    /// A follower continues after a broken connection, at the last line that it knows to be whole.
    async fn read(&mut self) -> anyhow::Result<()> {
        let ids: (FrameworkId, TaskId) = (self.task.framework_id.parse()?, self.task.id.parse()?);
        let mut resume = ResumePoint::default();
        let mut failures = 0;
        loop {
            match self.read_once(&ids, &mut resume, &mut failures).await {
                Err(SandboxError::Unavailable(_))
                    if resume.is_connected && failures < RECONNECTS_MAX =>
                {
                    failures += 1;
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
                result => return Ok(result?),
            }
        }
    }

    async fn read_once(
        &mut self,
        ids: &(FrameworkId, TaskId),
        resume: &mut ResumePoint,
        failures: &mut u32,
    ) -> Result<(), SandboxError> {
        let start = resume.restart().unwrap_or_else(|| self.args.start());
        let sandbox = Sandbox::connect(&self.task.agent_url).await?;
        let mut log = sandbox
            .log(
                (&ids.0, &ids.1),
                self.args.stream(),
                start,
                self.args.follow,
            )
            .await?;
        *failures = 0;
        while let Some(event) = log.next().await {
            let events = match event? {
                LogEvent::Output(time, bytes) => {
                    let bytes = resume.advance(time, &bytes);
                    let pieces = match &mut self.assembler {
                        Some(assembler) => assembler.push(time, bytes),
                        None => vec![(time, bytes.to_vec())],
                    };
                    Vec::from_iter(pieces.into_iter().map(ReaderEvent::Lines))
                }
                LogEvent::CaughtUp => {
                    resume.is_connected = self.args.follow;
                    vec![ReaderEvent::CaughtUp]
                }
                _ => {
                    output::print_error(&format!(
                        "earlier output may be missing: {} was rotated and deleted faster than it could be read",
                        self.args.stream()
                    ));
                    Vec::new()
                }
            };
            for event in events {
                let _printer_gone = self.events.send(event).await;
            }
        }
        Ok(())
    }
}

/// Where a follower continues. An agent can start at the first line that began at a time, so the
/// bytes from there on are counted, and skipped when they come again.
#[derive(Debug, Default)]
struct ResumePoint {
    /// Whether a broken connection is worth another attempt.
    is_connected: bool,
    since: Option<Timestamp>,
    is_within_line: bool,
    n_delivered: usize,
    n_to_skip: usize,
}

impl ResumePoint {
    fn restart(&mut self) -> Option<LogStart> {
        let mut start = LogStart::default();
        start.since = Some(self.since?);
        self.n_to_skip = self.n_delivered;
        Some(start)
    }

    /// The part of some output that was not delivered before.
    fn advance<'a>(&mut self, time: Option<Timestamp>, bytes: &'a [u8]) -> &'a [u8] {
        let (repeated, new) = bytes.split_at(self.n_to_skip.min(bytes.len()));
        self.n_to_skip -= repeated.len();
        // An older agent sends no times, and could only start again.
        self.is_connected &= time.is_some();
        let Some(last) = new.last() else {
            return new;
        };
        if time > self.since && !self.is_within_line {
            (self.since, self.n_delivered) = (time, 0);
        }
        self.n_delivered += new.len();
        self.is_within_line = *last != b'\n';
        new
    }
}

/// A task's index, and whether the log is its additional stderr.
type LogSource = (usize, bool);

/// Prints the logs of several tasks.
pub(crate) struct LogMerger {
    args: LogArgs,
    format: OutputFormat,
    /// Whether stderr is printed too, on this program's stderr.
    has_both_streams: bool,
    tasks: Vec<TaskView>,
    following: SelectAll<BoxStream<'static, (LogSource, ReaderEvent)>>,
    n_failed: usize,
}

impl LogMerger {
    pub(crate) fn new(args: LogArgs, format: OutputFormat) -> Self {
        // Each task takes a connection. If this fails, the tasks beyond the limit are reported.
        if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
            let _unchanged = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
        }
        Self {
            args,
            format,
            has_both_streams: false,
            tasks: Vec::new(),
            following: SelectAll::new(),
            n_failed: 0,
        }
    }

    /// As `docker logs`, unless the arguments ask for one stream.
    pub(crate) fn with_both_streams(mut self) -> Self {
        self.has_both_streams = self.args.additional().is_some();
        self
    }

    fn args_of(&self, (_, is_additional): LogSource) -> LogArgs {
        LogArgs {
            stderr: self.args.stderr || is_additional,
            is_additional,
            ..self.args
        }
    }

    /// Prints what these tasks have written so far, oldest first. [`Self::follow`] prints the rest.
    pub(crate) async fn add(&mut self, tasks: Vec<TaskView>) -> anyhow::Result<()> {
        let first = self.tasks.len();
        self.tasks.extend(tasks);
        let sources = (first..self.tasks.len()).flat_map(|index| [(index, false), (index, true)]);
        let sources = Vec::from_iter(
            sources.filter(|(_, is_additional)| self.has_both_streams || !is_additional),
        );
        let spawn =
            |it: &LogSource| LogReader::spawn(self.tasks[it.0].clone(), self.args_of(*it), true);
        let mut readers = Vec::from_iter(sources.iter().map(spawn));
        // All output of later tasks is new.
        self.args.tail = None;
        if self.tasks.len() > 1 && self.format == OutputFormat::Table {
            let unnamed = if first == 1 { 0 } else { first };
            for (index, task) in self.tasks.iter().enumerate().skip(unnamed) {
                output::status_line(&format!("{index}| {} on {}", task.id, task.hostname));
            }
        }
        // Each task has at most one piece in the heap, so memory does not grow with the logs.
        let (mut next, mut unread) = (BinaryHeap::new(), Vec::from_iter(0..readers.len()));
        loop {
            for at in unread.drain(..) {
                match readers[at].recv().await {
                    Some(ReaderEvent::Lines((time, bytes))) => {
                        next.push(Reverse((time, at, bytes)))
                    }
                    Some(ReaderEvent::Failed(error)) => self.report(sources[at], &error),
                    Some(ReaderEvent::CaughtUp) | None => {}
                }
            }
            let Some(Reverse((time, at, bytes))) = next.pop() else {
                break;
            };
            self.print(sources[at], time, &bytes)?;
            unread.push(at);
        }
        for (index, mut reader) in sources.into_iter().zip(readers) {
            let events = futures_util::stream::poll_fn(move |cx| reader.poll_recv(cx));
            self.following
                .push(events.map(move |event| (index, event)).boxed());
        }
        Ok(())
    }

    /// Prints new output until all tasks have ended. It can be cancelled without loss.
    pub(crate) async fn follow(&mut self) -> anyhow::Result<()> {
        while let Some((index, event)) = self.following.next().await {
            match event {
                ReaderEvent::Lines((time, bytes)) => self.print(index, time, &bytes)?,
                ReaderEvent::Failed(error) => self.report(index, &error),
                ReaderEvent::CaughtUp => {}
            }
        }
        Ok(())
    }

    /// Whether any log could be read.
    pub(crate) fn has_read_any(&self) -> bool {
        self.n_failed < self.tasks.len()
    }

    fn report(&mut self, (index, is_additional): LogSource, error: &anyhow::Error) {
        // The same cause has been reported for stdout.
        if is_additional {
            return;
        }
        self.n_failed += 1;
        output::note(&format!(
            "the output of {} is missing: {error:#}",
            self.tasks[index].id
        ));
    }

    fn print(
        &self,
        source: LogSource,
        time: Option<Timestamp>,
        bytes: &[u8],
    ) -> anyhow::Result<()> {
        let (index, _) = source;
        let prefix = (self.tasks.len() > 1).then(|| format!("{index}| "));
        let lines = format_lines(
            &self.tasks[index],
            (self.args_of(source), self.format),
            prefix,
            (time, bytes),
        )?;
        self.args_of(source).write(&lines)
    }
}

/// The last `count` lines of a task's two streams together. Those that cannot be read are left out.
pub(crate) async fn last_lines(task: TaskView, count: u64) -> Vec<String> {
    let readers = [false, true].map(|stderr| {
        let args = LogArgs {
            tail: Some(count),
            ..LogArgs::new(false, stderr)
        };
        LogReader::spawn(task.clone(), args, true)
    });
    let mut pieces = Vec::new();
    for mut reader in readers {
        while let Some(event) = reader.recv().await {
            if let ReaderEvent::Lines((time, bytes)) = event {
                pieces.push((time, String::from_utf8_lossy(&bytes).into_owned()));
            }
        }
    }
    pieces.sort_by_key(|(time, _)| *time);
    let mut lines = Vec::from_iter(
        pieces
            .iter()
            .flat_map(|(_, text)| text.lines())
            .map(str::to_owned),
    );
    lines.split_off(
        lines
            .len()
            .saturating_sub(usize::try_from(count).unwrap_or(usize::MAX)),
    )
}

fn format_lines<'a>(
    task: &TaskView,
    (args, format): (LogArgs, OutputFormat),
    prefix: Option<String>,
    (time, bytes): (Option<Timestamp>, &'a [u8]),
) -> anyhow::Result<Cow<'a, [u8]>> {
    if format == OutputFormat::Table && prefix.is_none() && !args.timestamps {
        return Ok(bytes.into());
    }
    let time = time.and_then(|time| jiff::Timestamp::from_nanosecond(time.as_nanos().into()).ok());
    let time = time.map(|time| format!("{time:.3}"));
    let mut prefix = prefix.unwrap_or_default();
    if args.timestamps {
        prefix = format!("{} {prefix}", time.as_deref().unwrap_or("-"));
    }
    let mut printed = Vec::new();
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        if format == OutputFormat::Table {
            printed.extend([prefix.as_bytes(), line].concat());
        } else {
            let text = String::from_utf8_lossy(line);
            let record = json!({ "time": time, "task": task.id, "host": task.hostname, "stream": args.stream(), "text": text });
            write_record(&mut printed, format, &record)?;
        }
        printed.push(b'\n');
    }
    Ok(printed.into())
}

/// Appends one line of a log for programs, without the line break.
pub(super) fn write_record(
    out: &mut Vec<u8>,
    format: OutputFormat,
    record: &serde_json::Value,
) -> anyhow::Result<()> {
    // A JSON object is also an item of a YAML list.
    if format == OutputFormat::Yaml {
        out.extend(b"- ");
    }
    Ok(serde_json::to_writer(out, record)?)
}

/// Prints the merged logs of these tasks. Fails if none can be read.
pub(crate) async fn print_task_logs(
    tasks: Vec<TaskView>,
    args: LogArgs,
    format: OutputFormat,
) -> anyhow::Result<()> {
    let mut merger = LogMerger::new(args, format).with_both_streams();
    merger.add(tasks).await?;
    merger.follow().await?;
    anyhow::ensure!(
        merger.has_read_any(),
        "no output could be read; see `allot task list --all`"
    );
    Ok(())
}

/// Prints one task's log.
pub(crate) async fn print_task_log(
    task: &TaskView,
    args: LogArgs,
    format: OutputFormat,
) -> anyhow::Result<()> {
    args.for_each_stream(async |args| print_stream(task, args, format).await)
        .await
}

async fn print_stream(task: &TaskView, args: LogArgs, format: OutputFormat) -> anyhow::Result<()> {
    if format == OutputFormat::Table && !args.timestamps && args.start() == LogStart::default() {
        return super::copy_log(task, args).await;
    }
    let in_lines = format != OutputFormat::Table || args.timestamps;
    let mut reader = LogReader::spawn(task.clone(), args, in_lines);
    while let Some(event) = reader.recv().await {
        match event {
            ReaderEvent::Lines((time, bytes)) => {
                args.write(&format_lines(task, (args, format), None, (time, &bytes))?)?
            }
            ReaderEvent::Failed(error) => return Err(error),
            ReaderEvent::CaughtUp => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: u64) -> Option<Timestamp> {
        Some(Timestamp::from_secs(secs))
    }

    #[test]
    fn a_line_has_the_time_at_which_it_began() {
        let mut lines = LineAssembler::default();
        assert_eq!(
            lines.push(at(1), b"a\nb\nhal"),
            [(at(1), b"a\nb\n".to_vec())]
        );
        assert_eq!(lines.push(at(2), b"f"), []);
        assert_eq!(
            lines.push(at(3), b"\nc\n"),
            [(at(1), b"half\n".to_vec()), (at(3), b"c\n".to_vec())]
        );
    }

    #[test]
    fn a_follower_repeats_nothing_after_a_reconnection() {
        let mut resume = ResumePoint::default();
        for (time, bytes) in [(1, &b"a\n"[..]), (2, b"b\nc"), (3, b"c")] {
            assert_eq!(resume.advance(at(time), bytes), bytes);
        }
        assert_eq!(resume.restart().unwrap().since, at(2));
        assert_eq!(resume.advance(at(2), b"b\nc"), b"");
        assert_eq!(resume.advance(at(3), b"c\nd\n"), b"\nd\n");
    }
}
