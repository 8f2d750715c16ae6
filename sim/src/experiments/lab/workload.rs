//! Job sources: distributions, predefined workloads, or a trace file.

use std::time::Duration;

use allotment_types::resources::AmountError;
use allotment_types::{Fixed, Resources, Timestamp};
use fastrand::Rng;
use serde::Deserialize;

use super::amount::{Distribution, ScenarioDuration, ScenarioNumber};
use super::file::{FrameworkGroup, OfferPolicy};
use crate::rng;

/// The maximum number of tasks in a job. Larger samples are clamped.
const TASKS_MAX: f64 = 100_000.0;

/// The first line of a trace file.
const COLUMNS: &str = "submit_s,tasks,duration_s,cpus,mem_mib";

/// Why a job trace is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum JobTraceError {
    #[error("line 1 must be the header {COLUMNS:?}, but it is {found:?}")]
    Header { found: String },
    #[error("line {line}: {error}")]
    Row { line: usize, error: TraceRowError },
    #[error("line {line}: submit_s {seconds} comes after {previous}; sort the jobs by submit_s")]
    Unsorted {
        line: usize,
        seconds: f64,
        previous: f64,
    },
    #[error("contains no jobs")]
    Empty,
}

/// Why a row of a job trace is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum TraceRowError {
    #[error("{count} fields instead of the 5 in {COLUMNS:?}: {line:?}")]
    FieldCount { count: usize, line: String },
    #[error("{name} {text:?} is not a non-negative number")]
    InvalidNumber { name: &'static str, text: String },
    #[error("{name} {text} is too long")]
    TooLong { name: &'static str, text: String },
    #[error("{name} {text}: {error}")]
    InvalidAmount {
        name: &'static str,
        text: String,
        error: AmountError,
    },
    #[error("tasks {tasks:?} is not an integer from 1 to 100000")]
    TaskCount { tasks: String },
    #[error("the task requests neither cpus nor mem_mib")]
    NoResources,
}

/// A predefined workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preset {
    /// Batch jobs of the Omega simulator's default generator: every 10 s a job of 100 tasks of
    /// 100 s on ⟨1 CPU, 2 GB⟩, all exponential.
    OmegaBatch,
    /// Service jobs of the same generator: every 20 s a job of 10 tasks of 500 s.
    OmegaService,
    /// A day at Facebook in 2009 (SWIM): gaps and job sizes by their measured quantiles, most jobs
    /// of a single task and the largest of 58,995. Durations are not in the trace: exponential
    /// with a mean of 30 s here.
    #[serde(rename = "facebook-2009")]
    Facebook2009,
}

impl Preset {
    /// The resources of each task.
    pub(super) fn needs(self) -> Resources {
        Resources::cpus_mem(Fixed::units(1), Fixed::units(2048))
    }

    fn load(self) -> WorkloadSource {
        let seconds = |s| ScenarioDuration(Duration::from_secs(s));
        let exponential = |gap, tasks, lasts| WorkloadSource::Drawn {
            gap: Distribution::Exponential(seconds(gap)),
            tasks: Distribution::Exponential(ScenarioNumber(tasks)),
            duration: Distribution::Exponential(seconds(lasts)),
            needs: self.needs(),
        };
        match self {
            Self::OmegaBatch => exponential(10, 100.0, 100),
            Self::OmegaService => exponential(20, 10.0, 500),
            Self::Facebook2009 => WorkloadSource::Drawn {
                gap: Distribution::Quantiles(vec![
                    (0.0, seconds(0)),
                    (0.5, seconds(7)),
                    (0.9, seconds(34)),
                    (0.99, seconds(101)),
                    (1.0, seconds(300)),
                ]),
                tasks: Distribution::Quantiles(vec![
                    (0.876, ScenarioNumber(1.0)),
                    (0.95, ScenarioNumber(61.0)),
                    (0.99, ScenarioNumber(646.0)),
                    (1.0, ScenarioNumber(58_995.0)),
                ]),
                duration: Distribution::Exponential(seconds(30)),
                needs: self.needs(),
            },
        }
    }
}

/// One job of a trace file.
#[derive(Debug, Clone, PartialEq)]
pub struct TracedJob {
    /// The submission time, relative to the start.
    pub at: Duration,
    /// The number of tasks.
    pub tasks: usize,
    /// The duration of each task.
    pub duration: Duration,
    /// The resources of each task.
    pub needs: Resources,
}

/// Parses a trace file.
///
/// # Errors
/// Fails with the line number, the value found and the value expected.
pub(super) fn parse_trace(text: &str) -> Result<Vec<TracedJob>, JobTraceError> {
    let mut lines = text.lines().enumerate();
    match lines.next() {
        Some((_, header)) if header.trim() == COLUMNS => {}
        other => {
            let found = other.map_or("nothing", |(_, header)| header);
            return Err(JobTraceError::Header {
                found: found.to_owned(),
            });
        }
    }
    let mut jobs: Vec<TracedJob> = Vec::new();
    for (i, line) in lines.filter(|(_, line)| !line.trim().is_empty()) {
        let job = parse_job(line).map_err(|error| JobTraceError::Row { line: i + 1, error })?;
        if let Some(before) = jobs.last()
            && job.at < before.at
        {
            return Err(JobTraceError::Unsorted {
                line: i + 1,
                seconds: job.at.as_secs_f64(),
                previous: before.at.as_secs_f64(),
            });
        }
        jobs.push(job);
    }
    if jobs.is_empty() {
        return Err(JobTraceError::Empty);
    }
    Ok(jobs)
}

fn parse_job(line: &str) -> Result<TracedJob, TraceRowError> {
    let fields: Vec<&str> = line.split(',').map(str::trim).collect();
    let [at, tasks, lasts, cpus, mem] = fields.as_slice() else {
        return Err(TraceRowError::FieldCount {
            count: fields.len(),
            line: line.to_owned(),
        });
    };
    let number = |name: &'static str, text: &str| match text.parse::<f64>() {
        Ok(value) if value.is_finite() && value >= 0.0 => Ok(value),
        _ => Err(TraceRowError::InvalidNumber {
            name,
            text: text.to_owned(),
        }),
    };
    let time = |name: &'static str, text: &str| {
        let value = number(name, text)?;
        Duration::try_from_secs_f64(value).map_err(|_| TraceRowError::TooLong {
            name,
            text: text.to_owned(),
        })
    };
    let amount = |name: &'static str, text: &str| {
        Fixed::from_f64(number(name, text)?).map_err(|error| TraceRowError::InvalidAmount {
            name,
            text: text.to_owned(),
            error,
        })
    };
    let count = tasks.parse::<usize>();
    let Some(count) = count.ok().filter(|n| (1..=100_000).contains(n)) else {
        return Err(TraceRowError::TaskCount {
            tasks: (*tasks).to_owned(),
        });
    };
    let needs = Resources::cpus_mem(amount("cpus", cpus)?, amount("mem_mib", mem)?);
    if needs.is_empty() {
        return Err(TraceRowError::NoResources);
    }
    Ok(TracedJob {
        at: time("submit_s", at)?,
        tasks: count,
        duration: time("duration_s", lasts)?,
        needs,
    })
}

/// One job, as submitted to a framework.
#[derive(Debug, Clone)]
pub(super) struct WorkloadJob {
    pub(super) needs: Resources,
    /// How long each task runs.
    pub(super) durations: Vec<Duration>,
}

#[derive(Debug, Clone)]
enum WorkloadSource {
    None,
    Drawn {
        gap: Distribution<ScenarioDuration>,
        tasks: Distribution<ScenarioNumber>,
        duration: Distribution<ScenarioDuration>,
        needs: Resources,
    },
    Traced(std::vec::IntoIter<TracedJob>),
}

/// The sequence of jobs of one framework.
#[derive(Debug, Clone)]
pub(super) struct ScenarioWorkload {
    load: WorkloadSource,
    rng: Rng,
    /// The burst and pause durations. The arrival clock is stopped during pauses.
    burst_cycle: Option<(Duration, Duration)>,
    /// The current time of the arrival clock.
    clock: Duration,
    next: Option<(Timestamp, WorkloadJob)>,
    /// The time from which no more jobs arrive.
    end: Timestamp,
}

impl ScenarioWorkload {
    /// The load of one framework of the group.
    pub(super) fn new(group: &FrameworkGroup, rng: Rng, end: Timestamp) -> Self {
        let drawn = (&group.arrivals, &group.tasks, &group.duration, &group.task);
        let load = if let Some(preset) = group.workload {
            preset.load()
        } else if let (Some(gap), Some(tasks), Some(lasts), Some(needs)) = drawn {
            WorkloadSource::Drawn {
                gap: gap.clone(),
                tasks: tasks.clone(),
                duration: lasts.clone(),
                needs: needs.clone(),
            }
        } else if group.traced.is_empty() {
            WorkloadSource::None
        } else {
            WorkloadSource::Traced(group.traced.clone().into_iter())
        };
        let burst_cycle = match (group.policy, group.burst, group.pause) {
            (OfferPolicy::Bursty, Some(burst), Some(pause)) => Some((burst.0, pause.0)),
            _ => None,
        };
        let mut workload = Self {
            load,
            rng,
            burst_cycle,
            clock: Duration::ZERO,
            next: None,
            end,
        };
        workload.prepare();
        workload
    }

    /// When the next job arrives.
    pub(super) fn next_at(&self) -> Option<Timestamp> {
        self.next.as_ref().map(|(at, _)| *at)
    }

    /// The next job, when it is due.
    pub(super) fn take_due(&mut self, now: Timestamp) -> Option<WorkloadJob> {
        if self.next_at()? > now {
            return None;
        }
        let (_, job) = self.next.take()?;
        self.prepare();
        Some(job)
    }

    fn prepare(&mut self) {
        let rng = &mut self.rng;
        let job = match &mut self.load {
            WorkloadSource::None => None,
            WorkloadSource::Drawn {
                gap,
                tasks,
                duration: durations,
                needs,
            } => {
                self.clock += milliseconds(gap.draw(rng)).max(Duration::from_millis(1));
                let n_tasks = count(tasks.draw(rng));
                let durations = (0..n_tasks)
                    .map(|_| milliseconds(durations.draw(rng)))
                    .collect();
                let needs = needs.clone();
                Some(WorkloadJob { needs, durations })
            }
            WorkloadSource::Traced(jobs) => jobs.next().map(|job| {
                self.clock = job.at;
                WorkloadJob {
                    needs: job.needs,
                    durations: vec![job.duration; job.tasks],
                }
            }),
        };
        let at = Timestamp::ZERO + self.clock + self.pauses();
        self.next = job.map(|job| (at, job)).filter(|_| at < self.end);
    }

    fn pauses(&self) -> Duration {
        let Some((burst, pause)) = self.burst_cycle else {
            return Duration::ZERO;
        };
        let bursts = self.clock.as_nanos() / burst.as_nanos().max(1);
        pause.saturating_mul(u32::try_from(bursts).unwrap_or(u32::MAX))
    }
}

/// Rounds to whole milliseconds and caps at about ten years, so that heavy tails cannot overflow.
fn milliseconds(seconds: f64) -> Duration {
    let bounded = seconds.clamp(0.0, 3.2e8);
    Duration::from_secs_f64((bounded * 1000.0).round() / 1000.0)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "clamped to small positive numbers"
)]
fn count(drawn: f64) -> usize {
    drawn.round().clamp(1.0, TASKS_MAX) as usize
}

/// A separate random generator for each framework of a group.
pub(super) fn stream(seed: u64, group: &str, number: usize) -> Rng {
    rng::stream(seed, &format!("load-{group}-{number}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_is_read_with_all_its_columns() {
        let text = format!("{COLUMNS}\n0,2,30,0.5,512\n\n10.5,1,60,1,1024\n");
        let jobs = parse_trace(&text).unwrap();
        assert_eq!((jobs.len(), jobs[0].tasks), (2, 2));
        assert_eq!(jobs[1].at, Duration::from_millis(10_500));
        assert_eq!(jobs[0].needs.to_string(), "cpus:0.5; mem:512");
    }

    #[test]
    fn a_wrong_trace_names_the_line() {
        let wrong = |rows: &str| {
            parse_trace(&format!("{COLUMNS}\n{rows}"))
                .unwrap_err()
                .to_string()
        };
        assert!(
            parse_trace("at,n\n")
                .unwrap_err()
                .to_string()
                .contains("at,n")
        );
        assert!(wrong("1,1,1,1\n").contains("line 2: 4 fields"));
        assert!(wrong("5,1,1,1,1\n4,1,1,1,1\n").contains("line 3: submit_s 4 comes after 5"));
        assert!(wrong("0,0,1,1,1\n").contains("tasks \"0\""));
        assert!(wrong("0,1,-1,1,1\n").contains("duration_s \"-1\""));
        assert!(wrong("0,1,1,nan,1\n").contains("cpus \"nan\""));
        assert!(wrong("0,1,1,0,0\n").contains("neither"));
        assert!(wrong("").contains("no job"));
    }
}
