//! The site test: seeded operator actions and failures on three hosts that run every framework.
//!
//! - `actions`: what a seed does. `checks`: what must hold afterwards.
//! - `deploy.sh` starts the workloads. `writer.sh` and `client.sh` record each acknowledged write,
//!   job and event in the directory `shared`.

mod actions;
mod checks;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::clock;
use crate::hosts::{TOOLS, ThreeHostCluster};

/// The frameworks besides *services* and Kubernetes, and their ports on the host `one`.
const FRAMEWORKS: [(&str, u16); 4] = [
    ("batch", 9618),
    ("functions", 7090),
    ("pools", 7091),
    ("spark", 7092),
];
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
}

impl SiteTestArgs {
    /// Runs `seeds` seeds, starting with `seed`.
    pub const fn new(seed: u64, seeds: u64) -> Self {
        Self {
            seed,
            seeds,
            upgrade_from: None,
        }
    }
}

fn start(allot: &Path) -> anyhow::Result<ThreeHostCluster> {
    let cluster = ThreeHostCluster::start(allot, &[TOOLS], 3)?;
    cluster.add_kubernetes_programs()?;
    for (name, port) in FRAMEWORKS {
        let command = format!(
            "allot {name} --ip 0.0.0.0 --port {port} --advertise http://marathon:{port} --leader-lease 5s"
        );
        cluster.join(
            cluster.host("one"),
            &format!("allot-{name}"),
            &command,
            &format!("program {name}"),
        )?;
    }
    fs::write(cluster.path("shared/writer.sh"), include_str!("writer.sh"))?;
    fs::write(cluster.path("client.sh"), include_str!("client.sh"))?;
    Ok(cluster)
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
    let mut cluster = start(old.as_deref().unwrap_or(allot))?;
    let mut steps = || {
        cluster.outside.ok(KUBERNETES_UP)?;
        cluster.outside.ok(include_str!("deploy.sh"))?;
        cluster.outside.start_unit("client", "sh client.sh")?;
        checks::all(&cluster)?;
        if old.is_some() {
            report("upgrade");
            actions::upgrade(&mut cluster, allot)?;
            checks::all(&cluster)?;
        }
        for seed in args.seed..args.seed + args.seeds {
            for action in actions::of_seed(seed) {
                report(&format!("seed {seed}: {action:?}"));
                action.apply(&mut cluster)?;
            }
            report(&format!("seed {seed} passed: {}", checks::all(&cluster)?));
        }
        anyhow::Ok(())
    };
    steps().with_context(|| state(&cluster))
}

fn state(cluster: &ThreeHostCluster) -> String {
    let script = "exec 2>&1; set +e
        for view in 'node list' 'app list' 'job list' 'volume list' 'pool show spare' 'why /db'; do timeout 9 allot $view | cut -c -200; done
        kubectl get pods,pvc,pv,events -o wide --request-timeout=5s
        tail -n 8 */*.log";
    let printed = cluster.outside.ok(script);
    printed.unwrap_or_else(|error| format!("{error:#}"))
}
