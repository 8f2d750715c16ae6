//! Groups failed jobs by cause. Pure; [`super::failures`] gathers the facts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use allotment_proto::allot::JobId;
use serde::Serialize;

use crate::output::is_terminal_control;

/// The stderr of at most this many jobs is read. It covers a typical sweep of 100 variants.
const SAMPLE_MAX: usize = 128;
/// Enough for the innermost three frames of a Python traceback.
const LINES_MAX: usize = 10;
const LINE_CHARS_MAX: usize = 300;
const CAUSES_MAX: usize = 10;
const NAMED_JOBS_MAX: usize = 5;

/// How a job ended, or why it is held.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct JobOutcome {
    /// `completed`, `removed` or `held`.
    pub(super) state: &'static str,
    pub(super) exit_code: Option<i32>,
    pub(super) exit_signal: Option<i32>,
    pub(super) reason: Option<String>,
}

#[derive(Debug, Clone)]
pub(super) struct FailedJob {
    pub(super) id: JobId,
    pub(super) outcome: JobOutcome,
    /// Where it ran, if its stderr may explain the outcome.
    pub(super) host: Option<String>,
    /// The last lines, or why they are missing. `None` if they were not requested.
    pub(super) stderr: Option<Result<Vec<String>, String>>,
}

/// Jobs that failed alike. The outcome and stderr are those of the first one.
#[derive(Debug, Serialize)]
struct FailureCause {
    count: usize,
    jobs: Vec<String>,
    #[serde(flatten)]
    outcome: JobOutcome,
    stderr: Option<Vec<String>>,
    stderr_error: Option<String>,
}

/// The most frequent causes.
#[derive(Debug, Default, Serialize)]
pub(crate) struct FailureReport {
    causes: Vec<FailureCause>,
    /// The number of jobs with rarer causes.
    others: usize,
    /// Whether only some jobs were examined.
    pub(super) sampled: bool,
}

impl JobOutcome {
    fn normalized(&self) -> Self {
        let reason = self.reason.as_deref().map(normalize);
        Self { reason, ..*self }
    }

    fn describe(&self) -> String {
        let signal = self.exit_signal.map(|signal| format!("signal {signal}"));
        let exit = signal.or_else(|| self.exit_code.map(|code| format!("exit {code}")));
        let state = (self.state != "completed" || exit.is_none()).then(|| self.state.to_owned());
        Vec::from_iter([state, exit, self.reason.clone()].into_iter().flatten()).join(": ")
    }
}

/// The words of a text without numbers, hexadecimal ids and the directories of absolute paths.
fn normalize(text: &str) -> String {
    let words = text.split(|c: char| !c.is_alphanumeric() && !"/.-+_".contains(c));
    let words = words.map(|word| {
        let name = word.rsplit('/').next().filter(|_| word.starts_with('/'));
        let word = name.unwrap_or(word);
        let is_number = word.contains(|c: char| c.is_ascii_digit())
            && (word.chars()).all(|c| c.is_ascii_hexdigit() || "x.-+".contains(c));
        word.replace(|c: char| is_number || !c.is_alphabetic(), "")
    });
    Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ")
}

/// The part of stderr that identifies a cause: from the last line that names an error, or else the
/// last line, with the indented stack frames before it. Earlier lines are usually progress.
fn signature(lines: &[String]) -> String {
    let names_error = |line: &String| {
        let line = line.to_lowercase();
        let words = ["error", "exception", "panic", "fatal"];
        !line.starts_with(' ') && words.iter().any(|word| line.contains(word))
    };
    let last = lines.len().saturating_sub(1);
    let message = lines.iter().rposition(names_error).unwrap_or(last);
    let earlier = lines[..message].iter().rev();
    let n_frames = earlier.take_while(|line| line.starts_with(' ')).count();
    normalize(&lines[message - n_frames..].join("\n"))
}

/// The last lines of a log that are not blank, shortened and without control characters.
pub(super) fn last_lines(log: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(log);
    let lines = text.lines().rev().filter_map(|line| {
        // A progress bar overwrites its line.
        let line = console::strip_ansi_codes(line.trim_end().rsplit('\r').next()?);
        let mut line = line.replace(is_terminal_control, " ");
        if let Some((end, _)) = line.char_indices().nth(LINE_CHARS_MAX) {
            line.replace_range(end.., "…");
        }
        (!line.trim().is_empty()).then_some(line)
    });
    let mut lines = Vec::from_iter(lines.take(LINES_MAX));
    lines.reverse();
    lines
}

/// The positions of the jobs whose stderr is read. Exit codes take turns, so that a rare one is
/// included. Jobs are taken in a scattered order, because failures often follow the index.
pub(super) fn sample(jobs: &[FailedJob]) -> Vec<usize> {
    const GOLDEN_RATIO: u32 = 0x9e37_79b9;
    let mut positions = Vec::from_iter((0..jobs.len()).filter(|at| jobs[*at].host.is_some()));
    positions.sort_by_key(|at| jobs[*at].id.proc.wrapping_mul(GOLDEN_RATIO));
    let mut counts = BTreeMap::new();
    let mut ranked = Vec::from_iter(positions.into_iter().map(|at| {
        let it = &jobs[at].outcome;
        let count = counts.entry((it.state, it.exit_code, it.exit_signal));
        (*count.and_modify(|n| *n += 1).or_insert(0_usize), at)
    }));
    ranked.sort_unstable();
    Vec::from_iter(ranked.into_iter().take(SAMPLE_MAX).map(|(_, at)| at))
}

impl FailureReport {
    pub(super) fn group(mut jobs: Vec<FailedJob>) -> Self {
        jobs.sort_by_key(|job| (job.id.cluster, job.id.proc));
        let (mut causes, mut sampled) = (BTreeMap::new(), false);
        for job in jobs {
            let is_skipped = job.host.is_some() && job.stderr.is_none();
            sampled |= is_skipped;
            let (stderr, stderr_error) = match job.stderr {
                Some(Ok(lines)) => (Some(lines), None),
                Some(Err(error)) => (None, Some(error)),
                None => (None, is_skipped.then(|| "not in the sample".to_owned())),
            };
            let key = (
                job.outcome.normalized(),
                is_skipped,
                stderr.as_deref().map(signature),
            );
            let cause = causes.entry(key).or_insert_with(|| FailureCause {
                count: 0,
                jobs: Vec::new(),
                outcome: job.outcome,
                stderr,
                stderr_error,
            });
            cause.count += 1;
            if cause.jobs.len() < SAMPLE_MAX {
                cause
                    .jobs
                    .push(format!("{}.{}", job.id.cluster, job.id.proc));
            }
        }
        let mut causes = Vec::from_iter(causes.into_values());
        // Held jobs need the user, and groups without stderr must not displace those with it.
        causes.sort_by_key(|it| {
            (
                it.outcome.state != "held",
                it.stderr_error.is_some(),
                Reverse(it.count),
            )
        });
        let rare = causes.split_off(causes.len().min(CAUSES_MAX));
        let others = rare.iter().map(|it| it.count).sum();
        Self {
            causes,
            others,
            sampled,
        }
    }

    /// Each cause with its jobs and an example of their stderr.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for cause in &self.causes {
            let named = cause.jobs[..cause.count.min(NAMED_JOBS_MAX)].join(", ");
            let more = if cause.count > NAMED_JOBS_MAX {
                ", …"
            } else {
                ""
            };
            let outcome = cause.outcome.describe();
            lines.push(format!("{} job(s) ({named}{more}): {outcome}", cause.count));
            lines.extend(cause.stderr_lines().iter().map(|line| format!("  {line}")));
        }
        if self.others > 0 {
            lines.push(format!(
                "{} more job(s) are not shown; see `allot job history`",
                self.others
            ));
        }
        if self.sampled {
            lines.push("only a sample of the jobs was examined; `allot why CLUSTER.PROC` explains any other".to_owned());
        }
        lines
    }

    /// The stderr alone, for one job whose outcome is already described.
    pub(crate) fn stderr_lines(&self) -> Vec<String> {
        Vec::from_iter(self.causes.iter().flat_map(FailureCause::stderr_lines))
    }
}

impl FailureCause {
    fn stderr_lines(&self) -> Vec<String> {
        match (&self.stderr, &self.stderr_error) {
            (Some(lines), _) if lines.is_empty() => vec!["stderr is empty".to_owned()],
            (Some(lines), _) => {
                let title = format!(
                    "last lines of stderr (`allot logs {}` prints all):",
                    self.jobs[0]
                );
                let quoted = lines.iter().map(|line| format!("| {line}"));
                [title].into_iter().chain(quoted).collect()
            }
            (None, Some(error)) => vec![format!("stderr was not read: {error}")],
            (None, None) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_the_error_and_its_frames_without_numbers_or_directories() {
        for (a, b, is_same) in [
            ("cat\nValueError: 0.1", "dog\nValueError: -1e-05", true),
            (
                " File \"/a/runs/3f/t.py\"\nE",
                " File \"/b/runs/ac/t.py\"\nE",
                true,
            ),
            ("crash at 0x7ffe", "crash at 0x1abc", true),
            (" in load\nKeyError", " in save\nKeyError", false),
            (
                "TypeError: a\nNode.js v20",
                "RangeError: a\nNode.js v20",
                false,
            ),
            ("", "no space", false),
        ] {
            let [x, y] = [a, b].map(|text| signature(&last_lines(text.as_bytes())));
            assert_eq!(x == y, is_same, "{a:?} {b:?}");
        }
    }

    #[test]
    fn the_last_lines_are_short_and_safe() {
        let log = b"1%\r99%\r\n\n\x1b[31mred\x1b[0m\x07\xff";
        assert_eq!(last_lines(log), ["99%", "red \u{fffd}"]);
        let long = last_lines(("é".repeat(1000) + "\n").repeat(20).as_bytes());
        assert_eq!(long, vec!["é".repeat(LINE_CHARS_MAX) + "…"; LINES_MAX]);
    }

    #[test]
    fn a_sample_of_many_jobs_has_rare_exit_codes_and_periodic_causes() {
        let mut jobs = Vec::from_iter((0..100_000).map(|proc| FailedJob {
            id: JobId { cluster: 1, proc },
            outcome: JobOutcome {
                exit_code: Some(1 + i32::from(proc == 777)),
                ..JobOutcome::default()
            },
            host: Some(String::new()),
            stderr: None,
        }));
        for at in sample(&jobs) {
            jobs[at].stderr = Some(Ok(vec![["even", "odd"][at % 2].to_owned()]));
        }
        let report = FailureReport::group(jobs);
        assert!(report.sampled);
        let counts = Vec::from_iter(report.causes.iter().map(|it| it.count));
        assert_eq!(counts[2..], [1, 100_000 - SAMPLE_MAX]);
    }
}
