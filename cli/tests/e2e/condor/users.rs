//! Several users of one queue that runs as root: `daemon` and `nobody`, which exist on every
//! machine.

use super::CondorTestPool;
use crate::common::{FinishedCommand, require_root, temp_dir, text};
use crate::secured::SecuredTestCluster;

const JOB: &str = "executable = /usr/bin/id\narguments = -un\noutput = out\nlog = log\nqueue\n";

fn assert_rejected(ended: &FinishedCommand, why: &str) {
    assert!(ended.code != 0 && ended.stderr.contains(why), "{ended:?}");
}

/// Runs a command line as `who`, in that user's home directory.
fn by(pool: &CondorTestPool, who: &str, line: &str) -> FinishedCommand {
    pool.run(&format!("cd {who}; export HOME=$PWD XDG_CONFIG_HOME=$PWD; [ ! -e pem ] || export ALLOT_CREDENTIALS=$PWD/pem
         setpriv --reuid={who} --regid=$(id -g {who}) --init-groups sh -c '{line}'"))
}

fn set_up_users(pool: &CondorTestPool) {
    // These users may not have access to the build directory.
    let built = env!("CARGO_BIN_EXE_allot");
    pool.write("job.sub", JOB);
    pool.run(&format!(
        "chmod 755 . && (ln {built} bin || cp {built} bin) && allot install-condor bin &&
         for who in daemon nobody; do install -d -m 700 -o $who $who; done"
    ))
    .ok();
}

fn assert_users_are_isolated(pool: &CondorTestPool, refusal: &str) {
    for who in ["daemon", "nobody"] {
        by(
            pool,
            who,
            "condor_submit ../job.sub && condor_wait -wait 50 log",
        )
        .ok();
        assert_eq!(
            by(pool, who, "cat out; stat -c %U out log").ok(),
            format!("{who}\n").repeat(3)
        );
    }
    by(
        pool,
        "daemon",
        "condor_submit hold=true environment=KEY=secret ../job.sub",
    )
    .ok();
    for line in [
        "condor_rm 3",
        "condor_release 3.0",
        "condor_qedit 3 A 1",
        "condor_tail 1.0",
    ] {
        assert_rejected(&by(pool, "nobody", line), refusal);
    }
    let seen = "condor_rm -all > /dev/null; condor_history 3 -af Environment; condor_q 3 -af Owner Environment";
    assert_eq!(by(pool, "nobody", seen).ok(), "daemon \n");
    assert_eq!(by(pool, "daemon", seen).ok(), "KEY=secret\n");
}

#[test]
#[ignore = "needs root"]
fn jobs_run_as_their_owners_and_reach_only_their_files() {
    require_root();
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    set_up_users(&pool);
    assert_users_are_isolated(&pool, "only on their own jobs");
    pool.run("mkdir roots; echo secret > roots/file; chmod 660 roots/file; ln -s ../roots/file nobody/link").ok();
    let submit = |more: &str| {
        by(
            &pool,
            "nobody",
            &format!("condor_submit -append {more} ../job.sub"),
        )
    };
    assert_rejected(&submit("log=link"), "Permission denied");
    for more in [
        "output=link",
        "transfer_input_files=link",
        "transfer_input_files=../roots",
    ] {
        submit(more).ok();
    }
    pool.until("condor_q -allusers -af HoldReasonCode", "7\n13\n13\n");
    assert_eq!(pool.run("cat roots/*").ok(), "secret\n");
    by(
        &pool,
        "nobody",
        "condor_submit executable=/bin/true initialdir=../daemon -queue 1 < /dev/null",
    )
    .ok();
    pool.until("condor_q -allusers -af HoldReasonCode", "13\n14\n");
    // The queue spools the user's files in a directory that the user cannot access.
    submit("output=far -spool -append should_transfer_files=YES").ok();
    pool.until("condor_q -allusers -af JobStatus", "4\n");
    assert_rejected(
        &pool.run("condor_transfer_data nobody"),
        "only the owner, nobody,",
    );
    assert!(
        by(&pool, "nobody", "condor_transfer_data -all; cat far")
            .ok()
            .ends_with("\nnobody\n")
    );
}

#[test]
#[ignore = "needs root"]
fn in_a_secured_cluster_the_queue_alone_is_open_to_its_users() {
    require_root();
    let mut cluster = SecuredTestCluster::start();
    let (work, data) = (cluster.path("agent"), cluster.path("batch"));
    let token = cluster.token(&["token", "add", "agent"]);
    cluster.start_component(
        "agent",
        &[
            "--join",
            &token,
            "--work-dir",
            text(&work),
            "--hostname=localhost",
            "--tasks-end-with-agent",
        ],
    );
    let token = cluster.token(&["token", "add", "program", "batch"]);
    let batch = cluster.start_component("batch", &["--join", &token, "--data", text(&data)]);
    let pool = CondorTestPool::around(temp_dir(), cluster.url(), batch, None);
    set_up_users(&pool);
    for who in ["daemon", "nobody"] {
        let file = cluster.add_user(who, &["view", "run:/batch"]);
        pool.run(&format!(
            "install -m 600 -o {who} {} {who}/pem",
            file.display()
        ))
        .ok();
    }
    assert_users_are_isolated(&pool, "lacks the permission operate");
    by(&pool, "daemon", "allot job run -- sleep 1000").ok();
    let task = crate::common::eventually("it runs", || {
        by(&pool, "nobody", "allot job show 4.0 -o json").json()["task_id"]
            .as_str()
            .map(str::to_owned)
    });
    for verb in ["kill", "logs"] {
        assert_rejected(
            &by(&pool, "nobody", &format!("allot task {verb} {task}")),
            "lacks the permission",
        );
    }
    by(&pool, "daemon", "condor_rm 4").ok();
    jobs_talk_to_the_queue_as_their_owner(&pool);
}

fn jobs_talk_to_the_queue_as_their_owner(pool: &CondorTestPool) {
    let script = format!(
        "PATH={}:/usr/bin:/bin
         head -c 2500000 /dev/urandom > big
         condor_chirp put big copy && condor_chirp fetch copy - | cmp - big && echo copied
         condor_chirp fetch ../daemon/pem - || echo denied
         _CONDOR_CHIRP_QUEUE=${{_CONDOR_CHIRP_QUEUE}}AAAA condor_chirp ulog forged || echo rejected
         condor_chirp set_job_attr Stage 2
         sleep 1000",
        text(&pool.path("bin"))
    );
    pool.script("chirp.sh", &script);
    let file = "executable = ../chirp.sh\noutput = said\nwant_io_proxy = true\nrequest_memory = 500\n\
                periodic_hold = Stage == 2 && MemoryUsage > 0\nqueue\n";
    pool.write("chirp.sub", file);
    by(pool, "nobody", "condor_submit ../chirp.sub").ok();
    crate::common::eventually("its memory is measured", || {
        let code = by(pool, "nobody", "condor_q 5 -af HoldReasonCode").ok();
        (code == "3\n").then_some(())
    });
    let said = by(pool, "nobody", "cat said; stat -c %U copy").ok();
    assert_eq!(said, "copied\ndenied\nrejected\nnobody\n");
}
