//! `condor_wait`: reads a job event log until its jobs have ended. It does not contact the queue.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use tokio::time::Instant;

use super::args::{CondorArgs, OptionArity};
use super::event_log::{EventLogReader, ParsedLogEvent, code};
use super::log_state::LogState;
use crate::internal::client::{BatchClientError, CommandOutput, parse};

/// The options of `condor_wait`.
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("wait", OptionArity::Words(1)),
    ("num", OptionArity::Words(1)),
    ("status", OptionArity::Nothing),
    ("echo", OptionArity::Nothing),
    ("allevents", OptionArity::Nothing),
];

/// How often the file is checked for new events.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(output: &dyn CommandOutput, args: &CondorArgs) -> anyhow::Result<ExitCode> {
    let Some(file) = args.positional.first() else {
        let text = "specify the event log of the jobs to wait for: condor_wait job.log [12.3]";
        return Err(BatchClientError::Usage(text.to_owned()).into());
    };
    let selected = args.positional.get(1).map(|id| job_id(id)).transpose()?;
    let (n_wanted, timeout) = (args.number("num")?, args.number("wait")?);
    if n_wanted == Some(0) {
        return Err(BatchClientError::Usage("-num must be greater than zero".to_owned()).into());
    }
    let echo = EchoDateFormat::from_args(args)?;
    let timeout = timeout.map(|seconds| Duration::from_secs(seconds as u64));
    let (start, mut reader) = (Instant::now(), EventLogReader::open(Path::new(file))?);
    let mut state = LogState::default();
    loop {
        while let Some(event) = reader.read()? {
            let is_selected = selected.is_none_or(|(cluster, proc)| {
                cluster == event.cluster && proc.zip(event.proc).is_none_or(|(a, b)| a == b)
            });
            if !is_selected {
                continue;
            }
            state.apply(&event);
            if let Some(echo) = echo {
                output.text(&echo.text(&event))?;
            }
            if args.has_option("status")
                && let Some(line) = status_line(&event)
            {
                output.line(&line)?;
            }
            if let Some(n) = n_wanted.filter(|n| state.counts.ended() >= *n) {
                // The spelling is HTCondor's.
                output.line(&format!("Specifed number of jobs ({n}) done."))?;
                return Ok(ExitCode::SUCCESS);
            }
        }
        let is_one_job = matches!(selected, Some((_, Some(_))));
        let expects_jobs = match state.counts.total() {
            0 => state.is_materializing() || reader.is_mid_event(),
            _ => state.is_materializing() && !is_one_job,
        };
        let is_done = state.counts.active() == 0 && !expects_jobs;
        if is_done && n_wanted.is_none() && !args.has_option("allevents") {
            output.line("All jobs done.")?;
            return Ok(ExitCode::SUCCESS);
        }
        if timeout.is_some_and(|timeout| start.elapsed() >= timeout) {
            output.line("Time expired.")?;
            return Ok(ExitCode::FAILURE);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// `12`, `12.3`, or `12.3.0` as the log writes it.
fn job_id(text: &str) -> Result<(u32, Option<u32>), BatchClientError> {
    let short = text.rsplit_once('.').map(|(short, _)| short);
    parse(short.filter(|short| short.contains('.')).unwrap_or(text))
}

/// The line that `-status` prints for an event.
fn status_line(event: &ParsedLogEvent) -> Option<String> {
    let description = match event.code {
        code::SUBMITTED => "submitted".to_owned(),
        code::EXECUTING => format!("executing on host {}", event.after("host: ")?),
        code::TERMINATED => "completed".to_owned(),
        code::ABORTED => "aborted".to_owned(),
        _ => return None,
    };
    Some(format!("{}.{}.0 {description}", event.cluster, event.proc?))
}

/// The date format of `-echo`.
#[derive(Debug, Clone, Copy)]
enum EchoDateFormat {
    MonthAndDay,
    Iso,
}

impl EchoDateFormat {
    fn from_args(args: &CondorArgs) -> Result<Option<Self>, BatchClientError> {
        match args.occurrences("echo").next_back() {
            None => Ok(None),
            Some(("", _)) => Ok(Some(Self::MonthAndDay)),
            Some((format, _)) if format.eq_ignore_ascii_case("ISO_DATE") => Ok(Some(Self::Iso)),
            Some((format, _)) => Err(BatchClientError::Usage(format!(
                "-echo:{format} is not supported; use -echo or -echo:ISO_DATE"
            ))),
        }
    }

    fn text(self, event: &ParsedLogEvent) -> String {
        let date = event.after(") ").and_then(|rest| rest.split(' ').next());
        match (
            self,
            date.and_then(|date| Some((date, date.split_once('-')?))),
        ) {
            (Self::MonthAndDay, Some((date, (_year, day)))) => {
                event.text.replacen(date, &day.replace('-', "/"), 1)
            }
            _ => event.text.clone(),
        }
    }
}
