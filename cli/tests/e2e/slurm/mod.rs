//! Slurm's commands, MPI, and interactive and direct use of the batch queue.

mod hosts;
mod oracle;
mod tools;

use std::path::Path;

use allotment_benches::sites::{LoginHost, twins};

const ALLOT: &str = env!("CARGO_BIN_EXE_allot");

/// Three agents of four cores that share an ordinary user's home.
fn site(mounts: &[(&Path, &str)]) -> LoginHost {
    crate::common::require_root();
    let host = LoginHost::boot().unwrap();
    for (source, name) in mounts {
        host.mount(source, name).unwrap();
    }
    twins::with_allotment(host, Path::new(ALLOT), 4).unwrap()
}

#[test]
#[ignore = "needs root"]
fn a_job_does_not_run_in_another_directory_of_the_same_name() {
    let host = site(&[]);
    let printed = host.root(
        "mkdir own; unshare --mount sh -c 'mount -t tmpfs tmpfs own; cd own
            sbatch --wait --wrap \"touch ran\" 2>&1; sbatch -WQ --chdir . --wrap \"touch chosen\"'
        ls own",
    );
    let printed = printed.unwrap();
    assert!(
        printed.contains("is not the directory that the job was submitted in"),
        "{printed}"
    );
    assert!(
        printed.contains("\nchosen\n") && !printed.contains("\nran\n"),
        "{printed}"
    );
}
