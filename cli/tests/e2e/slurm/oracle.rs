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

/// Slurm's answer, with the listed differences. Each must occur.
fn expected(case: &str) -> String {
    let mut text = std::fs::read_to_string(format!("{CASES}/{case}.out")).unwrap();
    let listed = include_str!("../../slurm/differences.txt").split("\n\n");
    for entry in listed.filter(|it| it.starts_with(&format!("{case}:"))) {
        let [slurms, ours] = ["< ", "> "].map(|mark| {
            let lines = entry.lines().filter_map(|line| line.strip_prefix(mark));
            Vec::from_iter(lines).join("\n")
        });
        assert!(text.contains(&slurms), "{entry}");
        text = text.replace(&slurms, &ours);
    }
    text
}

fn equal_slurm() -> anyhow::Result<LoginHost> {
    twins::with_slurm(4, true)
}

fn compare(cases: &[&str]) {
    compare_on(equal_slurm, || super::site(&[]), cases);
}

fn compare_on(slurm: fn() -> anyhow::Result<LoginHost>, ours: fn() -> LoginHost, cases: &[&str]) {
    let asks_slurm = std::env::var_os("ALLOT_ASK_SLURM").is_some();
    let host = if asks_slurm {
        slurm().unwrap()
    } else {
        let host = ours();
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
            host.write(case, &expected(case)).unwrap();
            differences += &host
                .root(&format!("diff -u {case} actual 2>&1 || true"))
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

#[test]
#[ignore = "needs root"]
fn step_records_requeues_estimates_and_mail_match_slurm() {
    compare(&["history"]);
}

#[test]
#[ignore = "needs root and Open MPI"]
fn layouts_and_gpu_binding_on_unequal_nodes_match_slurm() {
    let ours = || {
        crate::common::require_root();
        twins::with_unequal_allotment(LoginHost::boot().unwrap(), Path::new(super::ALLOT)).unwrap()
    };
    let cases = ["unequal", "combinations", "binding", "habits"];
    compare_on(twins::with_unequal_slurm, ours, &cases);
}
