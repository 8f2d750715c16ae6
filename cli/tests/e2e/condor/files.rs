//! Checkpoints, spooling and plugins.

use super::{CondorTestPool, SeparateQueue};

#[test]
fn a_job_resumes_from_its_checkpoint_after_run_and_queue_failures() {
    let (mut apart, pool) = SeparateQueue::start();
    pool.script(
        "count.sh",
        "n=$(($(cat state) + 1)); echo $n > state; echo step $n; echo $n > made$n
         [ $n -lt 3 ] && exit 85
         until [ -e $1 ]; do sleep 0.05; done",
    );
    pool.write("state", "0");
    pool.write(
        "job.sub",
        "executable = count.sh\narguments = $ENV(PWD)/go\ntransfer_input_files = state\n\
         checkpoint_exit_code = 85\noutput = out\nlog = log\nqueue\n",
    );
    pool.run("condor_submit job.sub").ok();
    pool.until("condor_tail 1.0", "step 3");
    assert_eq!(
        pool.run("condor_q -af NumCkpts NumJobStarts; cat state")
            .ok(),
        "2 1\n0"
    );
    pool.run("condor_hold 1").ok();
    apart.restart();
    pool.run("touch go; condor_release 1 && condor_wait log")
        .ok();
    assert_eq!(
        pool.run("cat out made* state").ok(),
        "step 1\nstep 2\nstep 3\n1\n2\n3\n3\n"
    );
    pool.until(
        &format!(
            "echo :$(find {}/batch/files -type f):",
            apart.cluster.directory.path().display()
        ),
        "::",
    );
}

#[test]
fn a_spooled_job_needs_nothing_of_the_machine_that_submitted_it() {
    let (mut apart, pool) = SeparateQueue::start();
    pool.run("mkdir -p far/data/sub far/results; seq 400000 > far/data/sub/big")
        .ok();
    pool.script("far/job.sh", "cp data/sub/big copy; echo done $1");
    pool.write(
        "far/job.sub",
        "executable = job.sh\narguments = $(Process)\ntransfer_input_files = data/sub/big\n\
         preserve_relative_paths = true\noutput = out.$(Process)\nlog = log\nhold = true\n\
         transfer_output_remaps = \"copy = results/$(Process)\"\nqueue 2\n",
    );
    pool.run("(cd far && condor_submit -remote $ALLOT_BATCH job.sub) && mv far away")
        .ok();
    let early = pool.run("condor_transfer_data 1");
    assert!(
        early.code == 1 && early.stderr.contains("no such job has completed"),
        "{early:?}"
    );
    pool.run("condor_release 1").ok();
    pool.until("condor_q -af JobStatus", "4\n4\n");
    assert!(!pool.path("far").exists());
    apart.restart();
    pool.run("mv away far; condor_transfer_data 1.0 && condor_transfer_data -all")
        .ok();
    let came = pool.run("cd far; cmp data/sub/big results/1 && cat out.* && grep -c ^005 log");
    assert_eq!(came.ok(), "done 0\ndone 1\n2\n");
    pool.run("condor_rm 1").ok();
    let kept = std::fs::read_dir(apart.cluster.directory.path().join("batch/files")).unwrap();
    assert_eq!(kept.count(), 0);
}

#[test]
fn plugins_transfer_urls_and_report_failures() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    pool.script(
        "box",
        r#"[ $1 = -classad ] && echo 'MultipleFileSupport = true' && exit
here=$(cut -d'"' -f2 $2) there=$(cut -d'"' -f4 $2 | cut -c7-)
if [ "$5" = -upload ]; then cp "$here" "$there"; else cp "$there" "$here"; fi 2> /dev/null && exit
echo '[ TransferSuccess = false; TransferError = "the box is shut" ]' > $4; exit 1"#,
    );
    pool.script(
        "job.sh",
        "tr a-z A-Z < \"it's\" > loud; echo kept > note; exit 4",
    );
    pool.write("it's", "text\n");
    pool.write(
        "job.sub",
        "executable = job.sh\ntransfer_plugins = box = box\nat = box://$ENV(PWD)\n\
         transfer_input_files = $(at)/$(source)\noutput_destination = $(at)/$(sink)\n\
         transfer_output_remaps = \"note = note.$(Process)\"\n\
         queue source, sink from (\nit's far\nnothing far\nit's nowhere\n)\n",
    );
    pool.run("mkdir far; condor_submit job.sub").ok();
    pool.until("condor_history -af ProcId ExitCode", "0 4\n");
    assert_eq!(
        pool.run("ls far; cat far/loud note.0").ok(),
        "loud\nTEXT\nkept\n"
    );
    pool.until("condor_q -af HoldReasonCode", "13\n12\n");
    let reason = pool.run("condor_q 1.1 -af HoldReason").ok();
    assert!(reason.contains("/nothing: the box is shut"), "{reason}");
}

#[test]
#[ignore = "needs python3"]
fn a_job_can_create_unix_sockets_in_its_temporary_directory() {
    let pool = CondorTestPool::start("cpus:1;mem:512");
    pool.script(
        "job.sh",
        "python3 -c 'import multiprocessing as m; m.Manager()' && echo ${#TMPDIR} > length",
    );
    pool.run("condor_submit executable=job.sh log=log getenv=PATH -queue 1 && condor_wait log")
        .ok();
    pool.run("[ $(cat length) -lt 60 ]").ok();
}
