//! Three masters, five agents and both frameworks on separate hosts, under load, with one fault of
//! every family. The load's ledger must balance afterwards.
//!
//! Requires root, for network namespaces and small disks. `allot-bench faults` runs it for half an
//! hour (`docs/faults.md`).

use std::path::Path;

use allotment_benches::faults::{FaultsBenchArgs, run};

#[test]
#[ignore = "needs root and iproute2"]
fn a_cluster_under_load_survives_one_fault_of_every_family() {
    crate::common::require_root();
    let args = FaultsBenchArgs {
        minutes: 30,
        seed: 1,
        short: true,
        only: Vec::new(),
        rate: 5.0,
    };
    let allot = Path::new(env!("CARGO_BIN_EXE_allot"));
    let told = std::cell::RefCell::new(Vec::new());
    let survived = run(allot, &args, &|line| {
        told.borrow_mut().push(line.to_owned())
    });
    survived.unwrap_or_else(|error| panic!("{error:#}\n{}", told.borrow().join("\n")));
}
