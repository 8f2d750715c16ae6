//! Tests of a full cluster: the real master, agents and frameworks in the SDK's test cluster.
//!
//! - `cluster`: services, batch and Spark, without faults. `users`: what users and operators do.
//! - `cases`: fixed situations. `mixes`: generated ones, with the bounds as invariants.
//! - `site`: services, batch, functions and Kubernetes, on agents that crash, reboot and fall
//!   silent.
//! - `shares`: unequal machines and role trees, compared with the papers' algorithm.
//! - `advice`: following `allot why` makes the task start.
//! - `autoscaling`: the same cluster with pools.

mod advice;
mod autoscaling;
mod cases;
mod cluster;
mod mixes;
mod shares;
mod site;
mod users;

/// The seeds of the generated tests; `ALLOT_SHARING_SEEDS=A..B` selects others.
fn seeds() -> std::ops::Range<u64> {
    let text = std::env::var("ALLOT_SHARING_SEEDS").unwrap_or_else(|_| "0..12".to_owned());
    let (first, end) = text
        .split_once("..")
        .expect("write ALLOT_SHARING_SEEDS=A..B");
    first.parse().unwrap()..end.parse().unwrap()
}
