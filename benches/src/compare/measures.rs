//! The headline measures: the figures of each, and how one binary is sampled.
//!
//! They use only the flags, routes and messages of the first release.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::Uid;
use serde::Serialize;

use super::pairs::Better::{self, Higher, Lower};
use crate::cluster::BenchCluster;
use crate::idle::{IdleCost, IdleLocalCluster};
use crate::images::LocalRegistry;
use crate::masters::headline::{self, IdleLeader};
use crate::report::percentile;
use crate::{allocator, jobs, run};

/// The default isolation, but the agent fails to start if cgroups or namespaces are unavailable.
const ISOLATED: &str = "auto,cgroups,namespaces";
const SLOTS: usize = 64;
/// Jobs of each kind that run before the first sample. They also pull the image.
const WARM_UP_JOBS: usize = 2 * SLOTS;
const RUNS: usize = 30;
const RATE_SECONDS: u64 = 4;

/// The measures, in the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Measure {
    /// An allocation cycle of 10,000 agents and 1,000 frameworks; needs `allot-bench` beside each binary
    Allocator,
    /// `allot run -- true`, p50
    Run,
    /// Short jobs without isolation
    PlainJobs,
    /// Short jobs in cgroups and namespaces; needs root
    IsolatedJobs,
    /// Short jobs from a cached image, beside isolated jobs without one; needs root
    ImageJobs,
    /// The CPU time and wake-ups of `allot local` with 1,000 sleeping tasks
    IdleLocal,
    /// The CPU time and wake-ups of a leader with 10,000 simulated agents and 100,000 tasks
    IdleLeader,
    /// Tasks through the leader, with simulated agents
    Rate,
    /// A failover with 40,000 simulated agents and 400,000 tasks
    Failover,
}

/// The name of one number in a sample.
#[derive(Debug, Clone, Serialize)]
pub(super) struct FigureLabel {
    pub(super) what: String,
    pub(super) unit: &'static str,
    pub(super) better: Better,
}

/// The settings that all measures share.
#[derive(Debug)]
pub(super) struct MeasureSettings<'a> {
    /// Holds every cluster's files until the end, because deleting them slows file creation down.
    pub(super) directory: &'a Path,
    pub(super) shrink: usize,
    pub(super) idle_window: Duration,
}

/// Takes one sample of one binary: a number for each of the measure's labels.
pub(super) type Sampler<'a> = Box<dyn FnMut() -> anyhow::Result<Vec<f64>> + 'a>;

impl Measure {
    /// The default number of pairs. With these, all measures take under ten minutes on two cores.
    pub(super) fn n_pairs(self) -> usize {
        match self {
            Self::Allocator | Self::Run => 9,
            Self::PlainJobs | Self::IsolatedJobs => 5,
            Self::ImageJobs | Self::Rate => 3,
            Self::IdleLocal | Self::IdleLeader | Self::Failover => 2,
        }
    }

    /// The number of jobs, tasks or agents.
    fn size(self, settings: &MeasureSettings<'_>) -> usize {
        let full = match self {
            Self::Allocator => return 10_000,
            Self::Run => RUNS,
            Self::PlainJobs | Self::IsolatedJobs => 2_000,
            Self::ImageJobs => 500,
            Self::IdleLocal => 1_000,
            Self::IdleLeader => 10_000,
            Self::Rate => headline::RATE_AGENTS,
            Self::Failover => 40_000,
        };
        (full / settings.shrink).max(1)
    }

    /// The reason that this binary cannot be measured here, if any.
    pub(super) fn skip_reason(self, allot: &Path) -> Option<String> {
        if self == Self::Allocator && !driver_beside(allot).is_file() {
            return Some(format!(
                "the allocator runs inside allot-bench; put the one of the same commit at {}",
                driver_beside(allot).display()
            ));
        }
        let needs_root = matches!(self, Self::IsolatedJobs | Self::ImageJobs);
        (needs_root && !Uid::effective().is_root()).then(|| "isolation needs root".to_owned())
    }

    pub(super) fn labels(self, settings: &MeasureSettings<'_>) -> Vec<FigureLabel> {
        let n = self.size(settings);
        let label = |what: &str, unit, better| FigureLabel {
            what: what.to_owned(),
            unit,
            better,
        };
        let jobs = |kind: &str| label(&format!("{n} `true` jobs, {kind}"), "/s", Higher);
        let idle = |what: String| {
            vec![
                label(&format!("{what}: CPU"), "% of a core", Lower),
                label(&format!("{what}: wake-ups"), "/s", Lower),
            ]
        };
        match self {
            Self::Allocator => vec![label("cycle, 10000 agents x 1000 frameworks", "ms", Lower)],
            Self::Run => vec![label(
                &format!("`allot run -- true`, p50 of {n}"),
                "ms",
                Lower,
            )],
            Self::PlainJobs => vec![jobs("no isolation")],
            Self::IsolatedJobs => vec![jobs("cgroups and namespaces")],
            Self::ImageJobs => vec![
                jobs("cached image, host network"),
                label(
                    "the same, relative to isolated jobs without an image",
                    "x",
                    Higher,
                ),
                jobs("cached image, private network"),
            ],
            Self::IdleLocal => idle(format!("`allot local`, {n} sleeping tasks")),
            Self::IdleLeader => idle(format!("leader of {n} simulated agents")),
            Self::Rate => vec![
                label(&format!("tasks on {n} simulated agents"), "/s", Higher),
                label("the leader's CPU per task", "us", Lower),
            ],
            Self::Failover => vec![
                label(&format!("until {n} simulated agents are known"), "s", Lower),
                label("the next leader's CPU", "s", Lower),
            ],
        }
    }

    /// Starts what the samples of one binary share. An idle cluster stays up while the other binary
    /// is sampled; a busy one is started for each sample.
    pub(super) fn sampler<'a>(
        self,
        allot: &'a Path,
        settings: &'a MeasureSettings<'a>,
    ) -> anyhow::Result<Sampler<'a>> {
        let (n, directory, window) = (
            self.size(settings),
            settings.directory,
            settings.idle_window,
        );
        let cluster = |isolation| {
            let resources = format!("cpus:{SLOTS};mem:65536;disk:1000000");
            BenchCluster::start_in(directory, allot, &resources, isolation)
        };
        let millis = |took: Duration| vec![took.as_secs_f64() * 1e3];
        let idle = |cost: IdleCost| vec![cost.cpu_percent, cost.wakeups_per_second];
        Ok(match self {
            Self::Allocator => {
                let driver = driver_beside(allot);
                Box::new(move || allocator::steady_cycle_of(&driver).map(millis))
            }
            Self::Run => {
                let cluster = cluster("auto")?;
                Box::new(move || Ok(millis(percentile(&mut run::times(&cluster, n)?, 50))))
            }
            Self::PlainJobs | Self::IsolatedJobs => {
                let cluster = cluster(if self == Self::PlainJobs {
                    "none"
                } else {
                    ISOLATED
                })?;
                job_rate(&cluster, WARM_UP_JOBS, "")?;
                Box::new(move || Ok(vec![job_rate(&cluster, n, "")?]))
            }
            Self::ImageJobs => image_sampler(cluster(ISOLATED)?, n)?,
            Self::IdleLocal => {
                let local = IdleLocalCluster::start(allot, directory, n)?;
                Box::new(move || local.watch(window).map(idle))
            }
            Self::IdleLeader => {
                let leader = IdleLeader::start(allot, directory, n)?;
                Box::new(move || leader.watch(window).map(idle))
            }
            Self::Rate => Box::new(move || {
                let (rate, cpu) =
                    headline::task_rate(allot, directory, settings.shrink, RATE_SECONDS)?;
                Ok(vec![rate, cpu * 1e6])
            }),
            Self::Failover => Box::new(move || {
                let (took, cpu) = headline::failover(allot, directory, n)?;
                Ok(vec![took.as_secs_f64(), cpu.as_secs_f64()])
            }),
        })
    }
}

fn image_sampler(cluster: BenchCluster, n_jobs: usize) -> anyhow::Result<Sampler<'static>> {
    let registry = LocalRegistry::start()?;
    let image = registry.serve(0)?;
    let [host, private] = ["host", "nat"]
        .map(|network| format!("docker_image = {image}\ndocker_network_type = {network}\n"));
    for commands in ["", &host, &private] {
        job_rate(&cluster, WARM_UP_JOBS, commands)?;
    }
    // Without the registry, a job that does not use the cache fails.
    drop(registry);
    Ok(Box::new(move || {
        let without = job_rate(&cluster, n_jobs, "")?;
        let with = job_rate(&cluster, n_jobs, &host)?;
        Ok(vec![
            with,
            with / without,
            job_rate(&cluster, n_jobs, &private)?,
        ])
    }))
}

/// Jobs per second. Afterwards the agent has no idle containers, whose removal would count against
/// the next sample.
fn job_rate(cluster: &BenchCluster, n_jobs: usize, commands: &str) -> anyhow::Result<f64> {
    Ok(n_jobs as f64 / jobs::time_with(cluster, n_jobs, commands)?.as_secs_f64())
}

/// The `allot-bench` that belongs to a binary: `allot-bench-1.0` for `allot-1.0`.
fn driver_beside(allot: &Path) -> PathBuf {
    let name = allot.file_name().unwrap_or_default().to_string_lossy();
    allot.with_file_name(match name.strip_prefix("allot") {
        Some(suffix) => format!("allot-bench{suffix}"),
        None => format!("{name}-bench"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binaries_in_one_directory_have_different_drivers() {
        for (allot, driver) in [
            ("/a/allot", "/a/allot-bench"),
            ("/a/allot-1.0", "/a/allot-bench-1.0"),
            ("/a/old", "/a/old-bench"),
        ] {
            assert_eq!(driver_beside(Path::new(allot)), Path::new(driver));
        }
        let reason = Measure::Allocator.skip_reason(Path::new("/missing/allot"));
        assert!(reason.unwrap().ends_with("/missing/allot-bench"));
    }
}
