//! Allotment beside its peers in one run, in alternating rounds.
//!
//! - [`hyperqueue`], [`nomad`]: start, measure and stop one peer each.
//! - [`slurm`]: Slurm's commands on both systems.
//! - [`loopback`]: the network namespace that everything runs in.

mod hyperqueue;
mod loopback;
mod nomad;
pub(crate) mod slurm;

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::BenchCluster;
use crate::report::{BenchFigure, ms, note, percentile, table};
use crate::{app, jobs};
use hyperqueue::HyperQueue;
use loopback::Loopback;
use nomad::{Nomad, NomadLogMode};

/// The default isolation, but the agent fails to start if cgroups or namespaces are unavailable.
const ISOLATION: &str = "auto,cgroups,namespaces";
/// Jobs that each scheduler runs before the first round.
const WARM_UP_JOBS: usize = 200;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct PeersBenchArgs {
    /// Run only this comparison
    #[arg(value_enum)]
    only: Option<Comparison>,
    /// Rounds; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Jobs per round
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..))]
    jobs: u32,
    /// Jobs that Allotment and HyperQueue may run at once
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..))]
    slots: u16,
    /// Instances per round
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    instances: u16,
    /// A Python interpreter that has the package `hyperqueue`
    #[arg(long, default_value = "python3", value_name = "PROGRAM")]
    python: PathBuf,
    /// The Nomad binary
    #[arg(long, default_value = "nomad", value_name = "PROGRAM")]
    nomad: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Comparison {
    /// Isolated `true` jobs beside `xargs -P2` and HyperQueue
    Jobs,
    /// The time until all instances run, beside Nomad's `raw_exec`
    Instances,
}

/// Runs the benchmark. Requires root.
pub(crate) fn measure(allot: &Path, args: &PeersBenchArgs) -> anyhow::Result<()> {
    let loopback = Loopback::enter()?;
    // Both are looked up first, so that a missing one is reported at once.
    let hyperqueue = (args.only != Some(Comparison::Instances))
        .then(|| HyperQueue::find(&loopback, &args.python))
        .transpose()?;
    let nomad = (args.only != Some(Comparison::Jobs))
        .then(|| Nomad::find(&loopback, &args.nomad))
        .transpose()?;
    // Nothing is deleted before the end, because that would slow down file creation.
    let resources = format!("cpus:{};mem:65536;disk:1000000", args.slots);
    let cluster = BenchCluster::start(allot, &resources, ISOLATION)?;
    let per_file = jobs::inodes(cluster.directory())?.as_secs_f64() * 1e6;
    let what = "baseline: make a directory with a file";
    let mut numbers = vec![BenchFigure::new(what, format!("{per_file:.0} us"), "", "")];
    if let Some(hyperqueue) = &hyperqueue {
        numbers.extend(compare_jobs(&cluster, hyperqueue, args)?);
    }
    if let Some(nomad) = &nomad {
        numbers.extend(compare_instances(&cluster, nomad, args)?);
    }
    table(&numbers);
    Ok(())
}

fn compare_jobs(
    cluster: &BenchCluster,
    hyperqueue: &HyperQueue,
    args: &PeersBenchArgs,
) -> anyhow::Result<[BenchFigure; 2]> {
    let n_jobs = usize::try_from(args.jobs)?;
    let embedded = hyperqueue.start(args.slots)?;
    jobs::time(cluster, WARM_UP_JOBS)?;
    embedded.time(WARM_UP_JOBS)?;
    let [own, xargs, peer] = medians(
        args.rounds,
        [
            ("Allotment", &|| jobs::time(cluster, n_jobs)),
            ("xargs", &|| jobs::xargs(n_jobs)),
            ("HyperQueue", &|| embedded.time(n_jobs)),
        ],
    )?;
    let rate = |took: Duration| format!("{:.0} jobs/s", f64::from(args.jobs) / took.as_secs_f64());
    let what = format!("{n_jobs} isolated `true` jobs, {} slots", args.slots);
    let row = |name: &str, theirs: Duration, target| {
        let measured = format!("{}, {:.2} x", rate(own), theirs.div_duration_f64(own));
        BenchFigure::new(
            &what,
            measured,
            target,
            &format!("{name}: {}", rate(theirs)),
        )
    };
    Ok([
        row("xargs -P2", xargs, ">= 0.85 x"),
        row(&hyperqueue.name, peer, ">= 3 x"),
    ])
}

fn compare_instances(
    cluster: &BenchCluster,
    nomad: &Nomad,
    args: &PeersBenchArgs,
) -> anyhow::Result<[BenchFigure; 2]> {
    let count = usize::from(args.instances);
    let time = |count| {
        let took = app::start_sleepers(cluster, count)?;
        app::stop_sleepers(cluster)?;
        anyhow::Ok(took)
    };
    time(1)?;
    let [own, with_logs, without_logs] = medians(
        args.rounds,
        [
            ("Allotment", &|| time(count)),
            ("Nomad", &|| nomad.time(count, NomadLogMode::Collected)),
            ("Nomad without logs", &|| {
                nomad.time(count, NomadLogMode::Discarded)
            }),
        ],
    )?;
    let what = format!("{count} instances running");
    let row = |setting: &str, theirs: Duration, target| {
        let measured = format!("{}, {:.1} x", ms(own), theirs.div_duration_f64(own));
        let peer = format!("{} {setting}: {}", nomad.name, ms(theirs));
        BenchFigure::new(&what, measured, target, &peer)
    };
    Ok([
        row("raw_exec", with_logs, ">= 40 x"),
        row("raw_exec, output discarded", without_logs, ""),
    ])
}

/// A name and its measurement.
type Contender<'a> = (&'a str, &'a dyn Fn() -> anyhow::Result<Duration>);

/// The median time of each contender. Each round starts with the next one.
fn medians<const N: usize>(
    rounds: u16,
    contenders: [Contender<'_>; N],
) -> anyhow::Result<[Duration; N]> {
    let mut samples = [const { Vec::new() }; N];
    for round in 0..usize::from(rounds) {
        for turn in (round..round + N).map(|turn| turn % N) {
            let (name, time) = contenders[turn];
            let took = time()?;
            note(&format!(
                "round {} of {rounds}, {name}: {}",
                round + 1,
                ms(took)
            ));
            samples[turn].push(took);
        }
    }
    Ok(samples.map(|mut samples| percentile(&mut samples, 50)))
}

/// Makes a relative path independent of the working directory. A bare name is left for `PATH`.
fn program(given: &Path) -> anyhow::Result<PathBuf> {
    if given.components().count() > 1 {
        return Ok(std::path::absolute(given)?);
    }
    Ok(given.to_owned())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn contenders_take_turns_and_each_gets_its_own_median() {
        let order = RefCell::new(String::new());
        let time = |name| {
            order.borrow_mut().push(name);
            Ok(Duration::from_secs(order.borrow().len() as u64))
        };
        let found = medians(3, [("a", &|| time('a')), ("b", &|| time('b'))]).unwrap();
        assert_eq!(*order.borrow(), "abbaab");
        assert_eq!(found.map(|median| median.as_secs()), [4, 3]);
    }
}
