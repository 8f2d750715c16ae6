//! Fine-grained sharing in the simulator, at a scale beyond any single machine.
//!
//! The load and the measurements are described in `allotment_sim`. The run is deterministic.

use std::path::PathBuf;

use crate::report::clock;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct SimulatedBenchArgs {
    /// Machines
    #[arg(long, default_value_t = Self::default().agents)]
    agents: usize,
    /// The root seed of the load and the cluster
    #[arg(long, default_value_t = Self::default().seed)]
    seed: u64,
    /// Write the plot here
    #[arg(
        long,
        default_value = "target/sharing-simulated.svg",
        value_name = "FILE"
    )]
    svg: PathBuf,
}

impl Default for SimulatedBenchArgs {
    fn default() -> Self {
        Self {
            agents: 1000,
            seed: 1,
            svg: "target/sharing-simulated.svg".into(),
        }
    }
}

/// Runs the benchmark.
pub(crate) fn measure(args: &SimulatedBenchArgs) -> anyhow::Result<()> {
    println!("fine-grained sharing, simulated, seed {}", args.seed);
    let start = clock();
    let report = allotment_sim::sharing::sharing_experiment(args.seed, args.agents)
        .map_err(anyhow::Error::msg)?;
    let took = start.elapsed().as_secs_f64();
    println!("{}", report.table());
    if let Some(directory) = args.svg.parent() {
        std::fs::create_dir_all(directory)?;
    }
    std::fs::write(&args.svg, report.svg())?;
    println!("plot: {} (simulated in {took:.0} s)\n", args.svg.display());
    Ok(())
}
