//! A busy site: three real masters, *services* and the queue with TLS, on thousands of simulated
//! agents. All of them share this machine.
//!
//! - [`steady`]: a full cluster in which jobs end and services are updated. [`load`]: that activity.
//! - [`placement`]: two million jobs start on an empty cluster.
//! - [`site`]: the processes. [`teams`]: quotas, jobs and apps.
//! - [`agents`]: what runs on the agents. [`table`]: the endpoint table that they receive.

mod agents;
mod load;
mod placement;
mod site;
mod steady;
mod table;
mod teams;

use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_framework_sdk::security::Credentials;
use anyhow::ensure;

use crate::masters::{MastersBenchContext, raise_file_limit};
use crate::report::{self, clock, note};

/// The longest wait for any one stage.
const STAGE_TIMEOUT: Duration = Duration::from_secs(900);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum BusySitePart {
    /// The full cluster at a tenth of its size
    Tenth,
    /// The full cluster: 10,000 agents, 100 teams, 1,000,000 waiting jobs and 5,000 services
    Full,
    /// 2,000,000 jobs start on 6,100 agents
    Placement,
}

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct BusySiteArgs {
    /// Run only these parts [default: all]
    #[arg(value_enum)]
    parts: Vec<BusySitePart>,
    /// Keep the masters' and the queue's data below this directory, which should be on a real disk
    #[arg(long, default_value = ".", value_name = "DIR")]
    folder: PathBuf,
    /// Divide all sizes by this, for a quick look
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    shrink: u16,
    /// Measure CPU time for this many seconds
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=120))]
    seconds: u64,
    /// Then run `allot why` this many times
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=200))]
    whys: u16,
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &BusySiteArgs) -> anyhow::Result<()> {
    raise_file_limit()?;
    // Ignore the environment's credentials: each group of masters installs its own.
    Credentials::none().use_for_process();
    let mut tenth = None;
    for part in [
        BusySitePart::Tenth,
        BusySitePart::Full,
        BusySitePart::Placement,
    ] {
        if !args.parts.is_empty() && !args.parts.contains(&part) {
            continue;
        }
        // A fresh runtime for each part, so that its leftover tasks end with it.
        let runtime = tokio::runtime::Runtime::new()?;
        let _here = runtime.enter();
        let context = MastersBenchContext {
            allot,
            directory: &args.folder,
            runtime: &runtime,
            shrink: usize::from(args.shrink) * if part == BusySitePart::Tenth { 10 } else { 1 },
            is_secured: true,
            has_standby: true,
        };
        if part == BusySitePart::Placement {
            report::table(&placement::measure(&context)?);
        } else {
            let measured = steady::measure(&context, args)?;
            report::table(&measured.figures(tenth.as_ref()));
            tenth = Some(measured);
        }
        runtime.shutdown_background();
    }
    Ok(())
}

/// Waits until a count has reached `goal`, and prints its progress.
fn wait_for(
    what: &str,
    goal: usize,
    mut count: impl FnMut() -> anyhow::Result<usize>,
) -> anyhow::Result<()> {
    let (begun, mut next_note) = (clock(), PROGRESS_INTERVAL);
    loop {
        let (n, waited) = (count()?, begun.elapsed());
        if n >= goal || waited >= next_note {
            note(&format!("{what}: {n} of {goal} after {waited:.1?}"));
            next_note += PROGRESS_INTERVAL;
        }
        if n >= goal {
            return Ok(());
        }
        ensure!(
            waited < STAGE_TIMEOUT,
            "{what}: only {n} of {goal} after {STAGE_TIMEOUT:?}; use --shrink on a slow machine"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}
