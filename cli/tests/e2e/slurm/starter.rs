//! A script runs without its supervisor until that is needed, and cannot tell the difference.

use super::site;

/// This option needs the supervisor from the start, and changes nothing else within a minute.
const SUPERVISED: &str = "--signal USR2@1";

#[test]
#[ignore = "needs root"]
fn the_supervisor_starts_with_the_first_step() {
    let host = site(&[]);
    let script = "cat /proc/$PPID/comm; srun -n1 echo step & srun -n1 echo step; wait
        cat /proc/$PPID/comm; srun -n1 echo step; exit 3";
    // Without the commands in its PATH, a job gets links to its agent's program.
    for path in ["$PATH", "/usr/bin:/bin"] {
        let submit =
            format!("PATH={path} $(command -v sbatch) -WQ -n2 -N1 -o out --wrap '{script}'");
        let printed = host
            .user(&format!("{submit} > /dev/null || echo $?; cat out"))
            .unwrap();
        assert_eq!(printed, "3\nallot-starter\nstep\nstep\nallot\nstep\n");
    }
    let steps = host.user("sacct -n -P -j 2 -o JobID").unwrap();
    assert!(steps.ends_with("2.0\n2.1\n2.2\n"), "{steps}");
}

#[test]
#[ignore = "needs root"]
fn scripts_see_and_end_the_same_with_and_without_the_starter() {
    let host = site(&[]);
    let observe = "id; pwd; umask; ulimit -a; ls /proc/self/fd; grep -E \"^(Sig[BI]|Cap|NoNew|Seccomp:)\" /proc/self/status
        env | grep -vE \"^(ALLOT_JOB_(SOCKET|PROGRAM)|SLURM_JOB_?ID)=\" | sort; cat";
    let endings = [
        "exit 0",
        "exit 200",
        "kill -KILL $$",
        "kill -PIPE $$",
        "kill -TERM $$",
        "(sleep 0.05 &); sleep 0.2; sleep 999 &",
        "trap \"echo warned; exit 4\" USR1; scancel -b -s USR1 $SLURM_JOB_ID; sleep 999 & wait",
        "trap \"echo cancelled; exit\" TERM; scancel $SLURM_JOB_ID & while :; do :; done",
    ];
    for ending in endings {
        let [lazy, eager] = ["", SUPERVISED].map(|flag| {
            let script = format!(
                "umask 027; echo input > in; export LD_ODD='a b' TMPDIR=/missing
                job=$(sbatch -W --parsable -w n2 -t 9 -i in -o out {flag} --wrap '{observe}\n{ending}' || true)
                while [ -n \"$(squeue -h)\" ]; do sleep 0.1; done
                sed 's/JOB [0-9]* ON n2 CANCELLED AT.*//' out; sacct -nXP -j $job -o State,ExitCode"
            );
            host.user(&script).unwrap()
        });
        assert!(
            lazy.contains("\nLD_ODD=a b\n") && lazy.contains("\ninput\n"),
            "{lazy}"
        );
        assert_eq!(lazy, eager, "{ending}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_cancelled_job_is_completing_until_its_script_has_ended() {
    let host = site(&[]);
    let script = "trap \"until [ -e go ]; do sleep 0.1; done; echo saved; exit\" TERM
        touch started.$SLURM_ARRAY_TASK_ID; sleep 999 & wait";
    host.user(&format!("sbatch -a 1-2 -o out.%a --wrap '{script}'"))
        .unwrap();
    host.until("test -e started.1 -a -e started.2").unwrap();
    host.user("scancel 1_1; scancel 1_1").unwrap();
    for (selection, states) in [
        ("", "1_1 CG\n1_2 R\n"),
        ("-j 1 -t all", "1_1 CG\n1_2 R\n"),
        ("-j 1_2", "1_2 R\n"),
        ("-n other", ""),
    ] {
        let listed = host.user(&format!("squeue -h -S i -o '%i %t' {selection}"));
        assert_eq!(listed.unwrap(), states, "{selection}");
    }
    host.user("scancel 1; touch go").unwrap();
    host.until("[ -z \"$(squeue -h)\" ]").unwrap();
    assert_eq!(host.user("grep -h saved out.*").unwrap(), "saved\nsaved\n");
}
