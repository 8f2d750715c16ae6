//! Slurm's commands, MPI, and interactive and direct use of the batch queue.

mod containers;
mod hardware;
mod hosts;
mod oracle;
mod starter;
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

#[test]
#[ignore = "needs root"]
fn a_requeued_job_outlasts_the_queue_and_runs_once() {
    let host = site(&[]);
    let restart = || {
        host.root(
            "pkill -9 -f '^allot batch'; while pgrep -f '^allot batch'; do sleep 0.1; done
            setsid --fork allot batch --data batch >> logs/batch 2>&1",
        )
        .unwrap();
        host.until("squeue").unwrap();
    };
    let states = || host.user("sacct -nXP -j 1 -o JobID,State").unwrap();
    host.user("sbatch -WQ -a 1-3 --wrap 'echo $SLURM_ARRAY_TASK_ID >> runs; [ -e fixed ]' || true; touch fixed")
        .unwrap();
    host.user("scontrol requeuehold 1_3 1_1").unwrap();
    restart();
    assert_eq!(states(), "1_1|PENDING\n1_2|FAILED\n1_3|PENDING\n");
    host.user("scontrol requeue 1_2; scontrol release 1_1 1_3")
        .unwrap();
    host.until("[ -z \"$(squeue -h)\" ]").unwrap();
    restart();
    assert_eq!(states(), "1_1|COMPLETED\n1_2|COMPLETED\n1_3|COMPLETED\n");
    assert_eq!(host.user("sort runs | xargs").unwrap(), "1 1 2 2 3 3\n");
}

#[test]
#[ignore = "needs root"]
fn steps_are_measured_on_every_node_and_mail_warns_of_the_time_limit() {
    let host = site(&[]);
    let task = "import os, time; held = b'x' * (int(os.environ['SLURM_PROCID']) * 100 << 20)
while time.process_time() < 1: pass";
    host.write("home/task.py", task).unwrap();
    host.user("sbatch -WQ -N2 --wrap 'srun /usr/bin/python3 task.py'")
        .unwrap();
    let step = host.user("sacct -nP -j 1.0 -o MaxRSS,TotalCPU").unwrap();
    let (peak, cpu) = step.trim().split_once("K|00:").unwrap();
    assert!(
        (102_400..204_800).contains(&peak.parse::<u32>().unwrap()),
        "{step}"
    );
    assert!((1.99..4.0).contains(&cpu.parse::<f32>().unwrap()), "{step}");
    let json: serde_json::Value =
        serde_json::from_str(&host.user("sacct --json").unwrap()).unwrap();
    assert_eq!(json["jobs"][0]["steps"][0]["max_rss_kib"].to_string(), peak);
    let report = host.user("seff 1").unwrap();
    assert!(report.contains("Memory Utilized: 2"), "{report}");

    host.user(
        "sbatch -Q -t 1 --mail-type TIME_LIMIT_50,TIME_LIMIT --wrap 'touch began; sleep 999'",
    )
    .unwrap();
    host.until("test -e began").unwrap();
    host.user("condor_qedit 2.0 TimeLimit 20").unwrap();
    let mails = host.until("grep 'Reached time limit' ../logs/mail > /dev/null; cat ../logs/mail");
    assert!(
        mails
            .unwrap()
            .starts_with("tester: Slurm Job_id=2 Name=wrap Reached 50% of time limit")
    );
    host.until("curl -s 127.0.0.1:9618/metrics | grep 'mails_sent_total 2'")
        .unwrap();
    assert!(
        host.user("sbatch --mail-type END --mail-user=-C/etc/x --wrap true")
            .is_err()
    );
}
