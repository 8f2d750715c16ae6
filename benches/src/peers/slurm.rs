//! Slurm's commands on Slurm and on Allotment. Both sites have three nodes on this machine's cores.

use std::path::Path;
use std::time::Duration;

use allotment_benches::sites::{LoginHost, twins};

use super::medians;
use crate::report::{BenchFigure, ms, table};

const PROGRAM: &str = include_str!("../../../cli/tests/slurm/allreduce.c");

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct SlurmBenchArgs {
    /// Rounds; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Cores that each node declares
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=512))]
    cores: u16,
    /// Jobs of the array that runs
    #[arg(long, default_value_t = 1000)]
    jobs: u32,
    /// Jobs that wait while `squeue` is timed
    #[arg(long, default_value_t = 100_000)]
    waiting: u32,
}

/// Runs a script as the site's user, and returns the time that its last line takes.
fn time(host: &LoginHost, script: &str) -> anyhow::Result<Duration> {
    let (setup, timed) = script.rsplit_once('\n').unwrap_or(("", script));
    let script = format!(
        "{setup}\nstart=$(date +%s%N); {timed} > /dev/null; echo $(($(date +%s%N) - start)) > took"
    );
    host.write("timed", &script)?;
    host.user("rm -f took status; setsid -f sh -c 'sh -e ../timed; echo $? > status' > log 2>&1")?;
    // It may take longer than one command of the host is allowed to.
    while std::fs::read(host.path("home/status"))
        .unwrap_or_default()
        .is_empty()
    {
        std::thread::sleep(Duration::from_millis(100));
    }
    let took = host.user("cat log >&2; cat took")?;
    Ok(Duration::from_nanos(took.trim().parse()?))
}

/// Runs the benchmark. Requires root.
pub(crate) fn measure(allot: &Path, args: &SlurmBenchArgs) -> anyhow::Result<()> {
    let own = twins::with_allotment(LoginHost::boot()?, allot, args.cores.into())?;
    let peer = twins::with_slurm(args.cores.into(), false)?;
    let name = peer.user("sbatch --version")?;
    let prepare = |script: &str| {
        [&own, &peer]
            .into_iter()
            .try_for_each(|it| time(it, script).map(drop))
    };
    let compare = |what: &str, script: &str, target: &str, rounds: u16| {
        let [ours, theirs] = medians(
            rounds,
            [
                ("Allotment", &|| time(&own, script)),
                ("Slurm", &|| time(&peer, script)),
            ],
        )?;
        let measured = format!("{}, {:.1} x", ms(ours), theirs.div_duration_f64(ours));
        anyhow::Ok(BenchFigure::new(
            what,
            measured,
            target,
            &format!("{}: {}", name.trim(), ms(theirs)),
        ))
    };
    let idle = "while [ -n \"$(squeue -h)\" ]; do sleep 0.2; done";
    own.write("allreduce.c", PROGRAM)?;
    peer.write("allreduce.c", PROGRAM)?;
    prepare("for kind in mpich openmpi; do mpicc.$kind -o $kind ../allreduce.c; done\ntrue")?;
    let mut figures = Vec::new();
    for kind in ["mpich", "openmpi"] {
        // The nodes have only loopback.
        let script = format!(
            "export UCX_TLS=tcp OMPI_MCA_btl=self,tcp OMPI_MCA_btl_tcp_if_include=lo \
                 OMPI_MCA_oob_tcp_if_include=lo OMPI_MCA_hwloc_base_binding_policy=none; {idle}
             salloc -Q -N3 mpirun.{kind} ./{kind}"
        );
        let what = format!("3-node allreduce with {kind}, from `salloc` to its exit");
        figures.push(compare(&what, &script, ">= 1 x", 3 * args.rounds)?);
    }
    // `sbatch --wait` would add Slurm's polling interval of up to 32 s.
    let array = format!(
        "{idle}\nsbatch -Q -o /dev/null -a 1-{} --wrap true; {idle}",
        args.jobs
    );
    figures.push(compare(
        &format!("an array of {} `true` jobs", args.jobs),
        &array,
        ">= 10 x",
        args.rounds,
    )?);
    let hold = "sbatch -Q -H -o /dev/null --wrap true";
    let list = |what: &str, flags: &str| {
        let what = format!("`squeue{flags}` with {} waiting jobs {what}", args.waiting);
        compare(&what, &format!("squeue{flags}"), ">= 1 x", 3 * args.rounds)
    };
    prepare(&format!("{hold} -a 1-{}", args.waiting))?;
    figures.extend([list("in an array", "")?, list("in an array", " -r")?]);
    prepare(&format!(
        "scancel -u $USER; {idle}\nseq {} | xargs -P4 -I@ {hold}",
        args.waiting
    ))?;
    figures.push(list("submitted one by one", "")?);
    table(&figures);
    Ok(())
}
