//! Slurm's commands, MPI, and interactive and direct use of the batch queue.

mod hardware;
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

#[test]
#[ignore = "needs root"]
fn a_new_time_limit_reaches_a_running_job() {
    let host = site(&[]);
    host.user(
        "sbatch -t 60 --signal B:USR1@60 --wrap 'trap \"echo warned\" USR1; sleep 999 & wait; wait'
        allot job run --time 20s --mem 32 -- /bin/sh -c 'sleep 21' > /dev/null",
    )
    .unwrap();
    host.until("[ $(squeue -h -t R | wc -l) = 2 ] && test -e slurm-1.out")
        .unwrap();
    let refused = host
        .user("condor_qedit 2.0 TimeLimit 600 2>&1 || echo failed")
        .unwrap();
    assert!(
        refused.contains("only an operator") && refused.ends_with("failed\n"),
        "{refused}"
    );
    host.root("condor_qedit 2.0 TimeLimit 600").unwrap();
    for edit in ["1.0 SlurmJob 1", "1.0 TimeLimit '\"soon\"'"] {
        assert!(
            host.user(&format!("condor_qedit {edit}")).is_err(),
            "{edit}"
        );
    }
    host.user("scontrol update job 1 TimeLimit-=59").unwrap();
    host.until("grep warned slurm-1.out").unwrap();
    host.user("condor_qedit 1.0 TimeLimit 1").unwrap();
    host.until("[ -z \"$(squeue -h)\" ]").unwrap();
    let states = host.user("sacct -n -X -P -o State,Timelimit").unwrap();
    assert_eq!(states, "TIMEOUT|00:00:01\nCOMPLETED|00:10:00\n");
}

#[test]
#[ignore = "needs root"]
fn a_job_that_is_killed_for_its_memory_says_so() {
    let host = site(&[]);
    host.user("sbatch -W --mem 64 --wrap 'tail /dev/zero' || true")
        .unwrap();
    host.until("grep 'oom-kill event(s) in StepId=1.batch' slurm-1.out")
        .unwrap();
    let printed = host
        .user("sacct -n -P -j 1.batch -o State,MaxRSS; seff 1")
        .unwrap();
    let (step, report) = printed.split_once('\n').unwrap();
    let peak = step
        .strip_prefix("OUT_OF_MEMORY|")
        .unwrap()
        .trim_end_matches('K');
    assert!(peak.parse::<u32>().unwrap() >= 65_536, "{step}");
    assert!(
        report.contains("State: OUT_OF_MEMORY") && report.contains("% of 64.00 MB"),
        "{report}"
    );
    assert!(host.user("seff 99").is_err());

    host.user("sbatch -w n1 -c3 --wrap 'sleep 999'; sbatch -w n2 -c4 --wrap 'sleep 999'")
        .unwrap();
    host.until("[ $(squeue -h -t R | wc -l) = 2 ]").unwrap();
    let free = host
        .user("condor_status -avail -af Machine Cpus | sort")
        .unwrap();
    assert_eq!(free, "n1 1\nn3 4\n");
}
