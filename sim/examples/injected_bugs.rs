//! Searches for the first seed that detects each injected bug, and prints the table for
//! `sim/tests/it/injected_bugs.rs`.
//!
//! ```text
//! cargo run --release -p allotment-sim --example injected_bugs [SEEDS] [BUG…]
//! ```
//!
//! SEEDS is the number of seeds to try, 500 by default. The bug `None`, which must be named
//! explicitly, is the unmodified system: no seed may fail for it.

use std::sync::atomic::{AtomicUsize, Ordering};

use allotment_sim::{InjectedBug, Scenario, run_seed};

/// The default number of seeds after which a bug counts as undetected.
const SEEDS: u64 = 500;

fn main() {
    let mut wanted: Vec<String> = std::env::args().skip(1).collect();
    let requested_seeds = wanted.first().and_then(|seeds| seeds.parse().ok());
    if requested_seeds.is_some() {
        wanted.remove(0);
    }
    let seeds = requested_seeds.unwrap_or(SEEDS);
    let bugs: Vec<InjectedBug> = InjectedBug::ALL
        .into_iter()
        .filter(|bug| wanted.is_empty() || wanted.contains(&format!("{bug:?}")))
        .chain(
            wanted
                .iter()
                .any(|name| name == "None")
                .then_some(InjectedBug::None),
        )
        .collect();
    let next = AtomicUsize::new(0);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(bug) = bugs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    search(*bug, seeds);
                }
            });
        }
    });
}

#[expect(clippy::print_stdout, reason = "it is a command")]
fn search(bug: InjectedBug, seeds: u64) {
    let scenario = Scenario {
        bug,
        ..Scenario::default()
    };
    let is_of_spark = matches!(
        bug,
        InjectedBug::SparkActsEarly | InjectedBug::SparkBlamesExecutors
    );
    let first = if is_of_spark {
        allotment_sim::SPARK_SEEDS
    } else {
        0
    };
    for seed in first..first + seeds {
        if let Some(violation) = run_seed(seed, &scenario).violation {
            println!(
                "    (InjectedBug::{bug:?}, {seed}), // {}",
                violation.invariant
            );
            return;
        }
    }
    println!("    // {bug:?} is not found by {seeds} seeds");
}
