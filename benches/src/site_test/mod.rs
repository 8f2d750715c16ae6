//! The site test: seeded operator actions and failures on three hosts that run every framework.
//!
//! - `actions`: what a seed does. `checks`: what must hold afterwards.
//! - `machines`: the components on each host, and its loss. `disks`: torn writes.
//! - `sick_disks`: seeds of another kind, in which one disk is damaged, reverted or unwritable.
//!   `damage`: wrong bytes. `at-rest.sh`: data that is read only after the fault.
//! - `upgrade`: the rolling upgrade from an older binary.
//! - `deploy.sh` and `deploy-volumes.sh` start the workloads.
//!   `writer.sh` and `client.sh` record each acknowledged write,
//!   job and event in the directory `shared`.

mod actions;
mod checks;
mod damage;
mod disks;
mod machines;
mod sick_disks;
mod upgrade;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::clock;
use crate::hosts::ThreeHostCluster;
pub use damage::DamageKind;
use machines::TestSite;

/// The frameworks besides *services* and Kubernetes. The host `one` has a process of each.
const FRAMEWORKS: [&str; 4] = ["batch", "functions", "pools", "spark"];
const KUBERNETES_UP: &str =
    "allot kubernetes up --node one --binaries $PWD/bin --allot $PWD/bin/allot --timeout 85s";

/// Arguments of `allot-bench site`.
#[derive(Debug, clap::Args)]
#[non_exhaustive]
pub struct SiteTestArgs {
    /// Start with this seed
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Run this many seeds, one after the other on the same cluster
    #[arg(long, default_value_t = 1)]
    pub seeds: u64,
    /// Start the cluster with this older binary, and upgrade it before the first seed
    #[arg(long, value_name = "FILE")]
    pub upgrade_from: Option<PathBuf>,
    /// Make one disk sick in each seed, without Kubernetes; 30 consecutive seeds cover every fault
    /// of every component, and of a whole machine
    #[arg(long)]
    pub sick_disks: bool,
}

impl SiteTestArgs {
    /// Runs `seeds` seeds, starting with `seed`.
    pub const fn new(seed: u64, seeds: u64) -> Self {
        Self {
            seed,
            seeds,
            upgrade_from: None,
            sick_disks: false,
        }
    }
}

/// Stops at the first violation. `report` gets a line for each step.
pub fn run(allot: &Path, args: &SiteTestArgs, report: &dyn Fn(&str)) -> anyhow::Result<()> {
    let started = clock();
    let report = |line: &str| report(&format!("{:4} s  {line}", started.elapsed().as_secs()));
    let old = args
        .upgrade_from
        .as_ref()
        .map(fs::canonicalize)
        .transpose()?;
    // The pauses that sick disks cause are reported, so those seeds have the default lease.
    let lease = if args.sick_disks {
        ""
    } else {
        "--leader-lease 5s"
    };
    let mut site = TestSite::start(old.as_deref().unwrap_or(allot), lease)?;
    let mut steps = || {
        let outside = &site.cluster.outside;
        outside.ok(include_str!("deploy.sh"))?;
        if !args.sick_disks {
            outside.ok(KUBERNETES_UP)?;
            outside.ok(include_str!("deploy-volumes.sh"))?;
        }
        for client in checks::CLIENTS {
            outside.start_unit(
                &format!("client-{client}"),
                &format!("sh client.sh {client}"),
            )?;
        }
        if args.sick_disks {
            let upgrade = old.is_some().then_some(allot);
            return sick_disks::run(
                &mut site,
                upgrade,
                args.seed..args.seed + args.seeds,
                &report,
            );
        }
        if old.is_some() {
            checks::all(&site.cluster)?;
            report("upgrade");
            upgrade::run(&mut site.cluster, allot)?;
        }
        site.replicate()?;
        report(&format!("started: {}", checks::all(&site.cluster)?));
        for seed in args.seed..args.seed + args.seeds {
            let mut random = fastrand::Rng::with_seed(seed);
            for action in actions::draw(&mut random) {
                report(&format!("seed {seed}: {action:?}"));
                action.apply(&mut site, &mut random, &report)?;
            }
            checks::replicas_in_sync(&site.cluster)?;
            let checked = checks::all(&site.cluster)?;
            report(&format!("seed {seed} passed: {checked}"));
        }
        anyhow::Ok(())
    };
    // The state is long, and a truncated report must still have the cause.
    steps()
        .inspect_err(|error| report(&format!("failed: {error:#}")))
        .with_context(|| state(&site.cluster))
}

fn state(cluster: &ThreeHostCluster) -> String {
    let script = "exec 2>&1; set +e
        for view in 'node list' 'app list' 'job list --all' 'volume list' 'pool show spare' 'why /db'; do timeout 9 allot $view | cut -c -200; done
        timeout 9 allot status; kubectl get pods,pvc,pv,events -o wide --request-timeout=5s
        tail -n 12 */*.log | cut -c -400";
    let printed = cluster.outside.ok(script);
    printed.unwrap_or_else(|error| format!("{error:#}"))
}
