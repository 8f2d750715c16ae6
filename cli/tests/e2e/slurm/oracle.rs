//! Each script in `tests/slurm` prints what it printed on Debian's Slurm.
//!
//! With `ALLOT_ASK_SLURM=1`, the scripts run on Slurm and their `.out` files are rewritten.

use std::path::Path;

use allotment_benches::sites::{LoginHost, ROOT, twins};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/slurm");

/// What a case prints, with every job id replaced.
fn run(host: &LoginHost, case: &str) -> String {
    let script = format!("cat {ROOT}/cases/prelude.sh {ROOT}/cases/{case}.sh > {case}.sh");
    host.user(&format!("{script}; setsid -f sh -c 'bash {case}.sh > {case}.part; mv {case}.part {case}.out' > /dev/null 2>&1"))
        .unwrap();
    let output = (0..5).find_map(|_| host.until(&format!("cat {case}.out")).ok());
    let output = output.unwrap_or_else(|| host.user(&format!("cat {case}.part")).unwrap());
    let ids = regex::Regex::new(r"(^|[^0-9])7[0-9]{3}").unwrap();
    ids.replace_all(&output, "${1}7___").into_owned()
}

fn compare(cases: &[&str]) {
    let asks_slurm = std::env::var_os("ALLOT_ASK_SLURM").is_some();
    let host = if asks_slurm {
        twins::with_slurm(4, true).unwrap()
    } else {
        let host = super::site(&[]);
        // The ids must have the width of Slurm's.
        host.user("scancel $(sbatch --parsable -H -a 1-7000 --wrap true)")
            .unwrap();
        host
    };
    host.mount(Path::new(CASES), "cases").unwrap();
    let mut differences = String::new();
    for case in cases {
        let (output, file) = (run(&host, case), format!("{CASES}/{case}.out"));
        if asks_slurm {
            std::fs::write(&file, output).unwrap();
        } else {
            host.write("actual", &output).unwrap();
            differences += &host
                .root(&format!("diff -u cases/{case}.out actual 2>&1 || true"))
                .unwrap();
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

#[test]
#[ignore = "needs root"]
fn scripts_arrays_and_listings_match_slurm() {
    compare(&["scripts", "arrays", "listings"]);
}

#[test]
#[ignore = "needs root, Open MPI and MPICH"]
fn steps_signals_and_mpi_match_slurm() {
    compare(&["steps", "signals", "mpi"]);
}
