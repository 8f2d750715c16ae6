//! The guide for a Slurm login node, on real Slurm.

use allotment_benches::sites::slurm;
use serde_json::Value;

use super::{FATAL_FLAG, LoginNodeCluster, SHAPE, SPARE, section};

#[test]
#[ignore = "needs root, slurmctld, slurmd, slurm-client and munge"]
fn an_ordinary_user_runs_a_cluster_from_a_login_node() {
    let cluster = LoginNodeCluster::start(|host| slurm::start(host, 2, 4));
    add_failing_pools(&cluster);

    let add = section("3. Add a pool").replace("--idle 2m", "--idle 2s");
    cluster.ok(&add);
    cluster.submit_job();
    cluster.await_job("hpc");
    let job = cluster.ok("squeue --noheader --states=running --format='%j %u %C %m %l' | grep hpc");
    assert!(job.ends_with("-1 tester 2 2G 4:05:00\n"), "{job}");
    let printed = cluster.ok(&section("4. Submit jobs"));
    assert!(
        printed.ends_with("hello 0\nhello 1\nhello 2\n"),
        "{printed}"
    );
    cluster.finish_job();

    cluster.shows("pending", "queued.*PartitionTimeLimit");
    cluster.shows("denied", "sbatch: .*not available");
    cluster.shows("broken", "is FAILED.*/missing.pem");
    cluster.remove("pending denied broken");
    cluster.await_empty("hpc");
    assert_eq!(cluster.ok("squeue --noheader; ls logs"), "");
    cluster.ok(&section("5. Stop"));

    an_agent_offers_only_its_allocation(&cluster);
}

#[test]
#[ignore = "needs root, slurmctld, slurmd, slurm-client and munge"]
fn a_pool_finds_the_sites_commands_behind_ours_and_runs_scripts_and_dags() {
    let cluster = LoginNodeCluster::start(|host| {
        slurm::start(host, 2, 4)?;
        host.user(
            "allot install-slurm bin; allot install-condor bin; echo 'PATH=~/bin:$PATH' > .profile",
        )
        .map(drop)
    });
    cluster
        .add("hpc --provider slurm --resources 'cpus:2;mem:2g' --max 2 --idle 20s --lifetime 1h");
    cluster.ok("sbatch -N2 -p hpc --mem 200 -o hosts --wrap 'srun echo $SLURM_JOB_NAME $SLURM_CLUSTER_NAME'");
    cluster.until("sacct; allot why 1.0; [ $(grep -c 'wrap allotment' hosts) = 2 ]");
    assert_eq!(cluster.ok("/run/site/bin/squeue -h | grep -c hpc"), "2\n");
    assert_eq!(cluster.ok("srun --mem 200 echo direct"), "direct\n");

    cluster.ok(
        "printf '%s\\n' 'executable = /bin/echo' 'arguments = $(JOB)' 'output = $(JOB).out' queue > node.sub
        printf '%s\\n' 'JOB A node.sub' 'JOB B node.sub' 'PARENT A CHILD B' > two.dag
        condor_submit_dag two.dag",
    );
    cluster.until("cat two.dag.*err; grep 'Normal termination' two.dag.dagman.log");
    assert_eq!(cluster.ok("cat A.out B.out"), "A\nB\n");
}

fn add_failing_pools(cluster: &LoginNodeCluster) {
    let slurm = "--provider slurm --option";
    cluster.rejects(&format!("{slurm} queue=a"), "valid options are partition");
    cluster.rejects(&format!("{slurm} partition=a"), "invalid partition");
    let partitions = "scontrol create PartitionName=short Nodes=ALL MaxTime=10
                      scontrol create PartitionName=closing Nodes=ALL MaxTime=10";
    cluster.host.root(partitions).unwrap();
    cluster.add(&format!(
        "pending {SPARE} --lifetime 1h {slurm} partition=short"
    ));
    cluster.ok("mkdir logs");
    cluster.add(&format!(
        "broken {SPARE} {FATAL_FLAG} {slurm} log-dir=$PWD/logs"
    ));

    cluster.add(&format!(
        "denied {SPARE} --lifetime 1h {slurm} partition=closing"
    ));
    // The pool's replacement for its cancelled job is rejected.
    cluster.until("squeue --partition=closing | grep denied");
    let close = "scontrol update PartitionName=closing State=INACTIVE; scancel --partition=closing";
    cluster.host.root(close).unwrap();
}

fn an_agent_offers_only_its_allocation(cluster: &LoginNodeCluster) {
    cluster.ok(&section("Start an agent without a pool"));
    cluster.until("allot node list | grep registered || { cat allot/slurm-*.out; exit 1; }");
    let nodes: Value = serde_json::from_str(&cluster.ok("allot node list --output json")).unwrap();
    let scalars = nodes[0]["total"]["scalars"].as_array().unwrap();
    let offered = |name: &str| scalars.iter().find(|it| it["name"] == name)?["value"].as_f64();
    assert_eq!(offered("cpus"), Some(1.0), "{nodes:#}");
    let mem = offered("mem").unwrap();
    assert!((250.0..=500.0).contains(&mem), "{nodes:#}");
    cluster.ok("scancel --me");
    cluster.until("[ -z \"$(squeue --noheader; ls /tmp)\" ]");
    cluster.until("! allot node list | grep registered");
}

/// Reads and writes files that it does not declare, and exits with 0 on SIGTERM.
const SUBMIT_ANALYSIS: &str = r#"mkdir plots; echo input > data.txt
    printf '%s\n' '#!/bin/sh' 'trap "exit 0" TERM' 'hostname >> starts' \
        'until [ -e finish ]; do sleep 0.2 & wait; done' 'cp data.txt plots/p' > analyse
    chmod +x analyse
    printf '%s\n' 'executable = analyse' 'request_memory = 64' queue | allot job add -"#;

fn a_cancelled_job_runs_again(cluster: &LoginNodeCluster) {
    cluster.ok(SUBMIT_ANALYSIS);
    cluster.until("test -s starts");
    cluster.ok("scancel --me");
    cluster.until("allot job history; allot pool show hpc; [ $(wc -l < starts) = 2 ]");
    assert_eq!(
        cluster.ok("touch finish; allot job wait 1 > /dev/null; cat plots/p"),
        "input\n"
    );
    cluster.await_empty("hpc");
}

#[test]
#[ignore = "needs root, slurmctld, slurmd, slurm-client and munge"]
fn under_linuxproc_a_cancelled_job_runs_again_and_a_failing_node_is_avoided() {
    let cluster = LoginNodeCluster::start(|host| slurm::start(host, 2, 4));
    cluster.ok("echo 'hostname >> /run/site/home/setups; [ $(hostname) != n1 ]' > setup");
    cluster.add(&format!(
        "hpc {SHAPE} --provider slurm --option setup=$PWD/setup"
    ));
    a_cancelled_job_runs_again(&cluster);
    assert_eq!(cluster.ok("cat setups"), "n1\nn2\nn2\n");
    cluster.shows("hpc", "FAILED.* on node n1");

    cluster.remove("hpc");
    cluster.rejects("--provider slurm --option poll-interval=0", "1s to 60m");
    cluster.ok(": > /run/site/logs/commands");
    cluster.add(&format!(
        "slow {SPARE} --provider slurm --option poll-interval=10m"
    ));
    cluster.until("allot node list | grep registered");
    cluster.ok("allot pool rm slow --no-wait");
    cluster.until("! pgrep --full 'allot [a]gent'");
    assert_eq!(
        cluster.ok("grep -c '^squeue --user' /run/site/logs/commands"),
        "1\n"
    );
}

#[test]
#[ignore = "needs root, cgroup v1, slurmctld, slurmd, slurm-client and munge"]
fn under_cgroups_agents_clean_up_and_a_job_that_outlasts_them_is_held() {
    let cluster = LoginNodeCluster::start(|host| slurm::start_with_tracking(host, 2, 4, "cgroup"));
    cluster.add(&format!("hpc {SHAPE} --provider slurm"));
    a_cancelled_job_runs_again(&cluster);

    cluster.remove("hpc");
    cluster.add(&format!(
        "short {} --provider slurm",
        SHAPE.replace("1h", "10s")
    ));
    cluster.ok("allot job run --mem 64 -- /bin/sleep 999");
    cluster.until("allot why 2.0 | tee /dev/stderr | grep 'held.*lifetime ended'");

    cluster.remove("short");
    cluster.add(&format!("spare {SPARE} --provider slurm"));
    let refusal = cluster
        .until("allot run --cpus 0.1 --mem 32 --host-user daemon -- id 2>&1 | grep 'must run as'");
    assert!(refusal.contains("runs as tester"), "{refusal}");
    cluster.remove("spare");
}
