//! Members of teams use a secured cluster of three hosts, which share one directory.

use std::io::Write as _;
use std::path::Path;

use allotment_benches::clock;
use allotment_benches::hosts::{NAMES, ReplicatedFramework, ThreeHostCluster};
use anyhow::Result;

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/slurm/allreduce.c");
const ALLREDUCE: &str =
    "from mpi4py import MPI; c = MPI.COMM_WORLD; print(c.allreduce(c.rank + 1))";

type ClusterStep = fn(&mut ThreeHostCluster) -> Result<()>;

/// A script of `daemon`, who is in the team `alpha`, in the shared directory.
fn alpha(script: &str) -> String {
    member("alpha", "daemon", script)
}

fn member(team: &str, user: &str, script: &str) -> String {
    format!(
        "cat > script <<'SCRIPT'\n{script}\nSCRIPT
        exec setpriv --reuid={user} --regid=$(id -g {user}) --clear-groups env USER={user} \
            ALLOT_CREDENTIALS=$PWD/{team}.pem HOME=$PWD/work sh -ec \"cd work; $(cat script)\""
    )
}

#[test]
#[ignore = "needs root, docker-registry, skopeo, Open MPI, MPICH and mpi4py"]
fn jobs_of_several_hosts_start_and_end_together() {
    run(&[
        ("MPI", mpi),
        ("racks", racks),
        ("a lost rank", lost_rank),
        ("a full cluster", full_cluster),
        ("a reboot", reboot),
    ]);
}

#[test]
#[ignore = "needs root, docker-registry and skopeo"]
fn interactive_and_direct_use_on_a_secured_cluster() {
    run(&[
        ("terminals", terminals),
        ("one queue", one_queue),
        ("another team", another_team),
        ("shared flags", shared_flags),
        ("arrays and dependencies", arrays),
        ("images and steps", images),
        ("bad input", bad_input),
    ]);
}

fn start() -> Result<ThreeHostCluster> {
    let cluster = ThreeHostCluster::boot(Path::new(super::ALLOT), &["nicolaka/netshoot:latest"])?;
    cluster.start_masters(1)?;
    for (name, rack) in NAMES.into_iter().zip(["a", "b", "a"]) {
        cluster.start_agent(
            name,
            &format!("--attributes 'rack:{rack};FileSystemDomain:site'"),
        )?;
    }
    cluster.start_framework(
        "one",
        ReplicatedFramework::Batch,
        "--file-system-domain site",
    )?;
    cluster.outside.ok(
        "allot login $(allot team add alpha daemon | cut -d ' ' -f 2) --credentials alpha.pem
        allot login $(allot team add beta nobody | cut -d ' ' -f 2) --credentials beta.pem
        chown daemon alpha.pem; chown nobody beta.pem; mkdir -m 777 work
        allot install-slurm bin; allot install-condor bin",
    )?;
    cluster
        .outside
        .awaits(&alpha("sinfo -h -o '%D %t'"), "3 idle")?;
    Ok(cluster)
}

/// Each step builds on the earlier ones.
fn run(steps: &[(&str, ClusterStep)]) {
    crate::common::require_root();
    let mut cluster = start().unwrap();
    for (name, step) in steps {
        let start = clock();
        if let Err(error) = step(&mut cluster) {
            let state = "tail -n 40 work/*.out || true; sacct -X -o jobid,state,exitcode,nodelist";
            let state = cluster.outside.run(state).map(|it| it.stdout);
            panic!(
                "the step `{name}` failed: {error:#}\n{}",
                state.unwrap_or_default()
            );
        }
        let seconds = start.elapsed().as_secs_f64();
        let _closed = writeln!(std::io::stderr(), "{seconds:5.1} s  {name}");
    }
}

fn mpi(cluster: &mut ThreeHostCluster) -> Result<()> {
    let user = &cluster.outside;
    user.ok(&format!(
        "for kind in mpich openmpi; do mpicc.$kind -o work/$kind {SOURCE}; done
        echo '{ALLREDUCE}' > work/allreduce.py"
    ))?;
    let ranks = "rank 0 of 4 on one: 10\nrank 1 of 4 on one: 10\nrank 2 of 4 on two: 10\n\
                 rank 3 of 4 on three: 10\n";
    for (command, expected) in [
        ("srun ./mpich", ranks),
        ("srun ./openmpi", ranks),
        ("mpirun.mpich ./mpich", ranks),
        ("mpirun.openmpi ./openmpi", ranks),
        (
            "mpirun.openmpi /usr/bin/python3 allreduce.py",
            "10\n10\n10\n10\n",
        ),
        (
            "srun --mpi=pmix /usr/bin/python3 allreduce.py",
            "10\n10\n10\n10\n",
        ),
    ] {
        let job = format!("sbatch -W -Q -N3 -n4 -o mpi.out --wrap '{command}'; sort mpi.out");
        user.says(&alpha(&job), expected)?;
    }
    user.says(&alpha("srun -N3 -n4 ./mpich | sort"), ranks)?;
    user.says(&alpha("srun -N3 -n4 ./openmpi | sort"), ranks)
}

fn racks(cluster: &mut ThreeHostCluster) -> Result<()> {
    for _ in 0..4 {
        cluster.outside.awaits("sinfo -h -o '%D %t'", "3 idle")?;
        cluster
            .outside
            .says(&alpha("srun -N2 hostname | sort | xargs"), "one three\n")?;
    }
    Ok(())
}

/// Submits ranks that never end, and waits until they run.
fn start_ranks(cluster: &ThreeHostCluster, launcher: &str) -> Result<String> {
    let submit =
        format!("rm -f ranks.out; sbatch --parsable -N3 -o ranks.out --wrap '{launcher} forever'");
    let job = cluster.outside.ok(&alpha(&submit))?;
    cluster
        .outside
        .awaits("grep -c ^rank work/ranks.out", "3")?;
    Ok(job.trim().to_owned())
}

fn await_no_ranks(cluster: &ThreeHostCluster) -> Result<()> {
    let none = "! pgrep -a 'mpi|orted|hydra|srun'";
    cluster
        .hosts
        .iter()
        .try_for_each(|host| host.until(none).map(drop))
}

fn lost_rank(cluster: &mut ThreeHostCluster) -> Result<()> {
    for launcher in ["srun ./mpich", "srun ./openmpi", "mpirun.openmpi ./openmpi"] {
        let job = start_ranks(cluster, launcher)?;
        cluster.host("two").ok("pkill -KILL -x 'mpich|openmpi'")?;
        cluster
            .outside
            .awaits(&format!("sacct -X -j {job}"), "FAILED")?;
        await_no_ranks(cluster)?;
    }
    // A lost host requeues the job.
    let job = start_ranks(cluster, "srun ./mpich")?;
    cluster.reboot_host("two")?;
    let show =
        format!("scontrol show job {job} | grep -E 'JobState=|Restarts=' | xargs | grep RUNNING");
    cluster.outside.awaits(&show, "Restarts=1")?;
    cluster.host("two").until("pgrep -x mpich")?;
    cluster.host("one").says("pgrep -cx mpich", "1")?;
    cluster.outside.ok(&alpha(&format!("scancel {job}")))?;
    await_no_ranks(cluster)
}

fn full_cluster(cluster: &mut ThreeHostCluster) -> Result<()> {
    let user = &cluster.outside;
    user.ok(&alpha("sbatch -J blocker -w two -c 4 --wrap 'sleep 999'"))?;
    user.awaits("squeue -n blocker", " R ")?;
    user.ok(&alpha(
        "sbatch --parsable -J wide -N3 -o wide.out --wrap 'srun hostname' > wide",
    ))?;
    user.awaits("squeue -n wide", "(Resources)")?;
    user.says(&alpha("allot why $(cat wide).0"), "3 nodes")?;
    user.fails(&alpha("srun --immediate=1 -N3 true"), "Unable to allocate")?;
    user.ok("test ! -e work/wide.out")?;
    user.ok(&alpha("scancel -n blocker"))?;
    user.awaits("sort work/wide.out | xargs", "one three two")
}

fn reboot(cluster: &mut ThreeHostCluster) -> Result<()> {
    cluster.outside.ok(&alpha(
        "failed=$(sbatch --parsable -W --wrap false) || true
        held=$(sbatch --parsable -H -J held --wrap true)
        sbatch -J never -d afterok:$failed --wrap true
        sbatch -a 2-8:3%1 -d afterok:$held,afternotok:$failed -o 'late.%a' --wrap 'echo $SLURM_ARRAY_TASK_ID'
        sbatch -J again -N2 --wrap 'echo > runs.${SLURM_RESTART_COUNT-0}; [ -e runs.1 ] || sleep 999'",
    ))?;
    cluster.outside.until("test -e work/runs.0")?;
    cluster.reboot()?;
    let user = &cluster.outside;
    user.awaits("sacct -X --name again", "COMPLETED")?;
    user.says("squeue -n never", "(DependencyNeverSatisfied)")?;
    user.ok("test -e work/runs.1; test ! -e work/late.2")?;
    user.ok(&alpha("scontrol release $(squeue -h -n held -o %i)"))?;
    user.awaits("cat work/late.*", "2\n5\n8\n")
}

fn terminals(cluster: &mut ThreeHostCluster) -> Result<()> {
    let user = &cluster.outside;
    user.ok("printf 'request_memory = 64\\nqueue\\n' > work/shell.sub")?;
    for command in [
        "srun --pty sh",
        "salloc",
        "condor_submit -i",
        "condor_submit -i shell.sub",
    ] {
        let keys = "echo 'test -t 0 && echo $MINE:$(id -un):$(basename $PWD); exit'";
        user.says(
            &alpha(&format!(
                "rm -f keys; mkfifo keys; exec 3<> keys; {keys} >&3
                MINE=mine SHELL=/bin/sh script -qec '{command}' /dev/null < keys"
            )),
            "mine:daemon:work",
        )?;
        user.until("[ -z \"$(squeue -h)\" ]")?;
    }
    // An allocation does not outlive its client.
    user.ok(&alpha("srun -N2 sleep 999 > /dev/null 2>&1 &"))?;
    cluster.host("one").until("pgrep -x sleep")?;
    user.ok("pkill -KILL -x srun")?;
    user.until("[ -z \"$(squeue -h)\" ]").map(drop)
}

fn one_queue(cluster: &mut ThreeHostCluster) -> Result<()> {
    let user = &cluster.outside;
    user.ok(&alpha(
        "sbatch --parsable -H -J mixed -A alpha --wrap 'sleep 999' > id",
    ))?;
    user.says(&alpha("condor_q $(cat id) -af JobStatus Owner"), "5 daemon")?;
    user.says(&alpha("allot why $(cat id).0"), "held")?;
    user.ok(&alpha("condor_release $(cat id)"))?;
    user.awaits(&alpha("squeue -h -n mixed -o '%T %a'"), "RUNNING alpha")?;
    user.ok(&alpha("allot job run --name native --mem 64 -- sleep 999"))?;
    user.awaits(&alpha("squeue -h -n native -o '%T %u'"), "RUNNING daemon")?;
    user.ok(&alpha("scancel -n native"))?;
    user.says(&alpha("squeue --json"), "\"mixed\"")
}

fn another_team(cluster: &mut ThreeHostCluster) -> Result<()> {
    let (user, beta) = (&cluster.outside, |script| member("beta", "nobody", script));
    for script in [
        "scancel $(cat id)",
        "scancel -s USR1 -b $(cat id)",
        "scontrol hold $(cat id)",
        "srun --jobid $(cat id) id",
        "sbatch -A alpha --wrap true",
    ] {
        anyhow::ensure!(user.run(&beta(script))?.code != 0, "{script} is allowed");
    }
    user.says(&alpha("srun --overlap --jobid $(cat id) id -un"), "daemon")?;
    user.ok(&alpha("allot job rm $(cat id)")).map(drop)
}

fn shared_flags(cluster: &mut ThreeHostCluster) -> Result<()> {
    let user = &cluster.outside;
    for (run, output) in [
        ("allot run", ""),
        ("allot job run --wait --stdout flags.out", "; cat flags.out"),
    ] {
        let script =
            |flags: &str, command: &str| alpha(&format!("{run} {flags} -- {command}{output}"));
        let flags = "--role alpha --constraint rack=a --constraint hostname!=one -e A=1 --workdir . --time 1m";
        user.says(
            &script(flags, "sh -c 'echo $A $(hostname) $(basename $PWD)'"),
            "1 three work",
        )?;
        let image = "--image nicolaka/netshoot --workdir /etc";
        user.says(&script(image, "sh -c 'echo in $PWD'"), "in /etc")?;
        anyhow::ensure!(user.run(&script("--time 1s", "sleep 999"))?.code < 200);
        user.fails(&script("--time 90", "true"), "with its unit")?;
        user.fails(&script("--constraint 'a b'", "true"), "NAME=VALUE")?;
    }
    user.says(&alpha("sacct -X -n -o State | tail -n 1"), "TIMEOUT")?;
    // The queue tells the agent with its own credentials.
    user.ok(&alpha(
        "sbatch --parsable -t 60 --wrap 'touch limited; sleep 999' > id; until [ -e limited ]; do sleep 0.1; done",
    ))?;
    user.fails(
        &alpha("scontrol update JobId=$(cat id) TimeLimit=90"),
        "only an operator",
    )?;
    let shorten = "condor_qedit $(cat id) TimeLimit 1; while squeue -h | grep -qw $(cat id); do sleep 0.1; done";
    user.says(
        &alpha(&format!("{shorten}; sacct -X -n -j $(cat id) -o State")),
        "TIMEOUT",
    )?;
    user.fails(&alpha("allot run --time 1s -- sleep 999"), "time limit")?;
    user.fails(
        &alpha("timeout 5 allot run --constraint rack=z -- true"),
        "no agent meets",
    )?;
    user.fails(
        &alpha("timeout 5 allot run --gpus 1 -- true"),
        "lacks gpus 1",
    )
}

fn arrays(cluster: &mut ThreeHostCluster) -> Result<()> {
    let user = &cluster.outside;
    let run = "allot job run --workdir . -o json";
    let id = "grep -o 'cluster\": *[0-9]*' | tr -dc 0-9";
    user.says(
        &alpha(&format!(
            "first=$({run} --array 1-5:2%2 --stdout part.%a -- sh -c 'sleep 1; echo %a $ALLOT_ARRAY_INDEX' | {id})
            {run} --dependency afternotok:$first --name unwanted -- touch unwanted
            {run} --dependency afterok:$first --wait --stdout parts -- sh -c 'cat part.*'
            cat parts"
        )),
        "1 1\n3 3\n5 5\n",
    )?;
    user.awaits(
        "test ! -e work/unwanted; sacct -X --name unwanted",
        "CANCELLED",
    )
}

fn images(cluster: &mut ThreeHostCluster) -> Result<()> {
    let (user, image) = (&cluster.outside, "nicolaka/netshoot");
    let step = format!("srun --container-image={image} --container-mounts=.:/work sh /work/rank");
    user.ok("echo 'echo $(id -un) $(hostname) >> /work/ranks; [ -e /work/fixed ]' > work/rank")?;
    user.says(
        &alpha(&format!(
            "! sbatch --parsable -W -N3 --wrap '{step}' > id; sort ranks"
        )),
        "daemon one\ndaemon three\ndaemon two\n",
    )?;
    user.says(
        &alpha("sacct -nP -j $(cat id).0 -o JobName,NNodes,State"),
        "sh|3|FAILED",
    )?;
    let by_another = user.run(&member("beta", "nobody", "scontrol requeue $(cat id)"))?;
    anyhow::ensure!(by_another.code != 0, "another team may requeue the job");
    user.ok(&alpha("touch fixed; scontrol requeue $(cat id)"))?;
    user.awaits(&alpha("sacct -nP -j $(cat id).0 -o State"), "COMPLETED")?;
    user.fails(
        &alpha("srun --container-image=missing true"),
        "cannot start the image missing",
    )?;
    let doctor = alpha(&format!(
        "allot doctor --test-nodes --test-image {image} | tr -s ' '"
    ));
    user.says(&doctor, "ok connection two and one").map(drop)
}

fn bad_input(cluster: &mut ThreeHostCluster) -> Result<()> {
    let user = &cluster.outside;
    for (script, cause) in [
        (
            "printf '#!/bin/sh\\r\\ntrue\\r\\n' | sbatch",
            "DOS line breaks",
        ),
        (
            "printf '#!/bin/sh\\n#SBATCH --nodez=2\\n' | sbatch",
            "--nodez",
        ),
        ("sbatch --reservation=x --wrap true", "--reservation"),
        ("sbatch -a 1-99999999 --wrap true", "split it"),
        ("sbatch -p nowhere --wrap true", "nowhere"),
        ("srun -D /nowhere true", "/nowhere"),
        ("allot job run --dependency afterok:99999 -- true", "99999"),
        ("allot job run --role nowhere -- true", "nowhere"),
    ] {
        user.fails(&alpha(script), cause)?;
    }
    user.says(&alpha("sbatch -H --qos=high --wrap true 2>&1"), "warning")?;
    // Only this host has the directory.
    user.ok("mkdir -m 777 work/local; mount -t tmpfs -o mode=777 tmpfs work/local")?;
    user.ok(&alpha(
        "mkdir local/mine; cd local/mine; ! sbatch -W -J misplaced --wrap 'touch ran'",
    ))?;
    user.says(
        &alpha("allot why $(sacct -X -n -P --name misplaced -o JobID).0"),
        "work/local/mine",
    )
}
