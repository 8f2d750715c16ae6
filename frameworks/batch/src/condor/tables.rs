//! The tables of `condor_q` and `condor_history` that have one line for each job.

use std::fmt::Write as _;

use allotment_proto::internal::allot::JobView;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::internal::client::CommandOutput;
use crate::internal::client::files::base_name;

/// `6/21 22:51`, in local time.
pub(super) fn date(seconds: f64) -> String {
    #[expect(clippy::cast_possible_truncation, reason = "seconds")]
    let then = Timestamp::from_second(seconds as i64).unwrap_or_default();
    let then = then.to_zoned(TimeZone::system());
    let (month, day) = (then.month(), then.day());
    format!("{month}/{day:<2} {:02}:{:02}", then.hour(), then.minute())
}

/// Caches the most recently formatted date, because the jobs of a cluster share it.
#[derive(Debug, Default)]
pub(super) struct DateCache(Option<f64>, String);

impl DateCache {
    fn of(&mut self, seconds: f64) -> &str {
        if self.0.replace(seconds) != Some(seconds) {
            self.1 = date(seconds);
        }
        &self.1
    }
}

/// Formats a duration, such as `0+00:03:47`.
pub(super) fn format_duration(seconds: i64) -> String {
    let seconds = seconds.max(0);
    let (days, rest) = (seconds / 86_400, seconds % 86_400);
    format!(
        "{days}+{:02}:{:02}:{:02}",
        rest / 3600,
        rest / 60 % 60,
        rest % 60
    )
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobListing {
    Jobs,
    Held,
    Running,
    Idle,
    History,
}

impl JobListing {
    pub(super) const fn header(self) -> &'static str {
        match self {
            Self::Jobs => " ID      OWNER            SUBMITTED     RUN_TIME ST PRI SIZE CMD",
            Self::Held => " ID      OWNER          HELD_SINCE  HOLD_REASON",
            Self::Running => " ID      OWNER            SUBMITTED     RUN_TIME HOST(S)",
            Self::Idle => " ID      OWNER          UNIVERSE  CPUS MEMORY STARTS LAST_HOST",
            Self::History => " ID     OWNER          SUBMITTED   RUN_TIME     ST COMPLETED   CMD",
        }
    }

    pub(super) fn row(
        self,
        out: &mut String,
        job: &JobView,
        now: i64,
        dates: &mut DateCache,
        output: &dyn CommandOutput,
    ) {
        self.labelled_row(out, job, &job.owner, now, dates, output);
    }

    /// A row with `label` in the owner's column.
    #[expect(clippy::cast_possible_truncation, reason = "seconds")]
    pub(super) fn labelled_row(
        self,
        out: &mut String,
        job: &JobView,
        label: &str,
        now: i64,
        dates: &mut DateCache,
        output: &dyn CommandOutput,
    ) {
        let _infallible = match self {
            Self::History => write!(out, "{:>3}.{:<3} ", job.cluster, job.proc),
            _ => write!(out, "{:>4}.{:<3} ", job.cluster, job.proc),
        };
        let owner = output.sanitize(label);
        let until = match job.state.as_str() {
            "running" => now,
            _ => job.ended_at.unwrap_or(job.since) as i64,
        };
        let ran = format_duration(job.started_at.map_or(0, |began| until - began as i64));
        let submitted = dates.of(job.submitted_at);
        let status = match job.state.as_str() {
            "idle" => "I",
            "running" => "R",
            "held" => "H",
            "removed" => "X",
            _ => "C",
        };
        let program = match self {
            Self::History => job.executable.as_str(),
            _ => base_name(&job.executable),
        };
        let command = std::iter::once(program).chain(job.arguments.iter().map(String::as_str));
        let command = output.sanitize(&command.collect::<Vec<_>>().join(" "));
        let tenths = (job.max_rss_bytes.unwrap_or(0) + 50_000) / 100_000;
        let size = format!("{}.{}", tenths / 10, tenths % 10);
        let reason = output.sanitize(job.reason.as_deref().unwrap_or_default());
        let host = job.host.as_deref().unwrap_or_default();
        let _infallible = match self {
            Self::Jobs => writeln!(
                out,
                "{owner:<14} {submitted:>11} {ran:>12} {status:<2} {:<3} {size:>4} {command}",
                job.priority
            ),
            Self::Held => writeln!(out, "{owner:<14} {:>11} {reason}", date(job.since)),
            Self::Running => writeln!(out, "{owner:<14} {submitted:>11} {ran:>12} slot1@{host}"),
            Self::Idle => writeln!(
                out,
                "{owner:<14} {:<8} {:>5} {:>6} {:>6} {}",
                if job.image.is_some() {
                    "Container"
                } else {
                    "Vanilla"
                },
                job.cpus.ceil(),
                job.memory_mib,
                job.starts,
                job.host.as_deref().unwrap_or("undefined"),
            ),
            Self::History => writeln!(
                out,
                "{owner:<14} {submitted:>11} {ran:>12} {status:<2} {:>11} {command}",
                job.ended_at.map_or_else(|| "???".to_owned(), date)
            ),
        };
    }
}
