//! Edits of submitted jobs.

use super::{CondorTestPool, SeparateQueue};

#[test]
fn an_edit_says_so_if_the_name_of_an_option_is_only_a_custom_attribute() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    pool.write("job.sub", "executable = /bin/true\nhold = true\nqueue\n");
    let program = env!("CARGO_BIN_EXE_allot");
    let limited = "job run --time 1h --dependency afterok:1 --workdir . -- /bin/true";
    pool.run(&format!("condor_submit job.sub && {program} {limited}"))
        .ok();
    for (edit, is_custom) in [
        ("1 TimeLimit", true),
        ("1 arraythrottle", true),
        ("1 Dependencies", true),
        ("1 Output", true),
        ("1 initialdir", true),
        ("1 TransferInputFiles", true),
        ("1 JobBatchName", false),
        ("1 Colour", false),
        ("2 TimeLimit", false),
    ] {
        let edited = pool.run(&format!("condor_qedit {edit} 5"));
        assert_eq!(
            edited.stderr.contains("only a custom"),
            is_custom,
            "{edit}: {edited:?}"
        );
        edited.ok();
    }
}

#[test]
fn an_edit_of_files_that_the_job_would_not_get_is_rejected() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    let program = env!("CARGO_BIN_EXE_allot");
    let job = "executable = /bin/true\nhold = true\n";
    pool.write(
        "spooled.sub",
        &format!("{job}transfer_input_files = a, d\nqueue\n"),
    );
    pool.write(
        "plain.sub",
        &format!("{job}should_transfer_files = NO\nqueue\n"),
    );
    pool.write("show.sh", "cat a\n");
    pool.run(
        "mkdir d && touch a b d/c && condor_submit -spool spooled.sub && condor_submit plain.sub",
    )
    .ok();
    let project = pool.run(&format!(
        "{program} job run --dependency afterok:2 -- sh show.sh"
    ));
    assert!(
        project.stderr.contains("does not get the results"),
        "{project:?}"
    );
    let custom = pool.run("condor_submit -append +TimeLimit=2 plain.sub");
    assert!(custom.stderr.contains("only a custom"), "{custom:?}");
    project.ok();
    for (job, name, value) in [
        (1, "TransferInput", "a, b"),
        (1, "In", "b"),
        (1, "Iwd", "/var"),
        (2, "TransferInput", "a"),
        (2, "TransferOutput", "a"),
        (3, "Iwd", "/var"),
    ] {
        let edited = pool.run(&format!("condor_qedit {job} {name} '\"{value}\"'"));
        assert!(
            edited.stderr.contains("would have no effect"),
            "{job} {name}: {edited:?}"
        );
    }
    pool.run(r#"condor_qedit 1 TransferInput '"d/c"' In '"a"' Out '"out"'"#)
        .ok();
}

#[test]
fn a_run_keeps_its_program_and_files_through_an_edit_and_a_restart_of_the_queue() {
    let (mut apart, pool) = SeparateQueue::start();
    let program = env!("CARGO_BIN_EXE_allot");
    pool.script(
        "job.sh",
        "echo $2; until [ -e $1/go ]; do sleep 0.1; done; echo $2 >result",
    );
    let modes = "should_transfer_files = NO\nqueue\nshould_transfer_files = YES\nqueue\n\
                 hold = true\noutput_destination = to\nqueue\n";
    let job = "executable = job.sh\narguments = $ENV(PWD) old\noutput = old.$(Process)\n";
    pool.write("job.sub", &format!("{job}{modes}"));
    pool.run("mkdir -p to new/to && condor_submit job.sub").ok();
    pool.until("condor_q -af JobStatus", "2\n2\n5\n");
    let edit = r#"Args "\"$PWD new\"" Out '"new.out"' Iwd "\"$PWD/new\"""#;
    let edited = pool.run(&format!("condor_qedit 1 {edit}"));
    assert!(edited.stderr.contains("until their next run"), "{edited:?}");
    apart.restart();
    pool.until(&format!("{program} job logs 1.0"), "old\n");
    pool.run(&format!(
        "touch go && condor_release 1.2 && {program} job wait 1"
    ))
    .ok();

    let files = pool.run("grep -r '' old.0 old.1 result to new | sort").ok();
    assert_eq!(
        files,
        "new/new.out:new\nnew/to/result:new\nold.0:old\nold.1:old\nresult:old\n"
    );
    let commands = pool
        .run("condor_history 1 -af ProcId Args | sort | sed \"s|$PWD ||\"")
        .ok();
    assert_eq!(commands, "0 old\n1 old\n2 new\n");
}

#[test]
fn an_edit_warns_if_it_may_lose_a_file_or_leave_an_old_one_in_use() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    let job = "executable = /bin/sleep\narguments = 600\ntransfer_input_files = in\n";
    pool.write(
        "held.sub",
        &format!("{job}hold = true\noutput = out.$(Process)\nqueue 2\n"),
    );
    pool.write(
        "saving.sub",
        &format!("{job}when_to_transfer_output = ON_EXIT_OR_EVICT\nqueue\n"),
    );
    pool.run("touch in && condor_submit held.sub && condor_submit saving.sub")
        .ok();
    pool.until("condor_q 2 -af JobStatus", "2\n");
    let check = |job, name, value, expected: &str| {
        let edited = pool.run(&format!(r#"condor_qedit {job} {name} "\"{value}\"""#));
        let notes = Vec::from_iter(edited.stderr.lines());
        assert_eq!(
            notes.len(),
            usize::from(!expected.is_empty()),
            "{name} {value}: {notes:?}"
        );
        assert!(notes.iter().all(|it| it.contains(expected)), "{notes:?}");
        edited.ok();
    };
    check("1", "Out", "same", "1.0 and 1.1 now both write");
    check("1", "Out", "own.#pRoCiD#", "");
    check("1.1", "Out", "own.0", "now both write");
    check("1.1", "Out", "own.1", "");
    check("1", "TransferOutput", "result", "now both write");
    check("1", "TransferOutput", "result.#pRoCiD#", "");
    check("1.0", "Iwd", "$PWD/apart", "");
    check("1", "Iwd", "$PWD", "now both write into");
    pool.write(
        "late.sub",
        &format!("{job}requirements = false\nmax_materialize = 1\nqueue 3\n"),
    );
    pool.run("condor_submit late.sub").ok();
    pool.until("condor_q 3 -af ProcId", "0\n");
    check("3", "Out", "same", "3.0 and 3.1 now both write");
    check("1", "Iwd", "$PWD/first", "");
    check(
        "1",
        "TransferInput",
        "$(condor_q 1.0 -af TransferInput)",
        "",
    );
    check(
        "1",
        "Iwd",
        "$PWD/second",
        "first/in, which was given as an absolute path",
    );
    check(
        "1",
        "TransferInput",
        "a/x, b/x",
        "several inputs are named x",
    );
    check("1", "Err", "same", "now both write");
    check(
        "1",
        "TransferOutputRemaps",
        "a = remapped",
        "now both write",
    );
    check("2", "TransferInput", "held.sub", "resumes with the files");
    pool.run("condor_hold 2").ok();
    pool.until("condor_q 2 -af NumCkpts", "1\n");
    check("2", "Iwd", "$PWD/first", "resumes with the files");
}

#[test]
fn only_relative_paths_follow_a_new_iwd() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    // So many jobs are sent as a table.
    let submit = "executable = /bin/true\nhold = true\noutput = $(F)\nqueue F from names\n";
    pool.write("job.sub", submit);
    let names = "for n in $(seq 1100); do echo out/$n; echo $PWD/out/$n; done >names";
    pool.run(&format!(
        "mkdir out new && {names} && condor_submit job.sub"
    ))
    .ok();
    let program = env!("CARGO_BIN_EXE_allot");
    let files = "--dependency afterok:1 --workdir . --stdout $PWD/fixed --stderr moved";
    pool.run(&format!("{program} job run {files} -- /bin/true"))
        .ok();
    pool.run(r#"condor_qedit -constraint true Iwd "\"$PWD/new\"""#)
        .ok();

    let listed = |query| {
        pool.run(&format!("condor_q {query} | sed \"s|$PWD/||g\""))
            .ok()
    };
    let expected: Vec<_> = (1..=1100)
        .map(|n| format!("new/out/{n}\nout/{n}\n"))
        .collect();
    assert_eq!(listed("1 -af Out"), expected.concat());
    assert_eq!(listed("2 -af Out Err"), "fixed new/moved\n");
}

#[test]
fn the_jobs_of_an_edited_array_keep_their_own_indices() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    pool.write("gate.sub", "executable = /bin/true\nhold = true\nqueue\n");
    pool.run("condor_submit gate.sub").ok();
    let program = env!("CARGO_BIN_EXE_allot");
    let array = "--array 2-4 --dependency afterok:1 --workdir . --stdout old.%a -- /bin/sh";
    pool.run(&format!("{program} job run {array}")).ok();
    pool.write("show.sh", "echo $1 $ALLOT_ARRAY_INDEX $A\n");
    let environment = r#"Environment '"A=%a ALLOT_ARRAY_INDEX=2"'"#;
    let edit = format!(r#"Out '"new.%a"' Args '"show.sh %a%%a"' {environment} ArrayThrottle 0"#);
    pool.run(&format!("condor_qedit 2 {edit} && condor_release 1"))
        .ok();
    let advice = "condor_qedit 2 ArrayThrottle 4";
    pool.until(
        &format!("{program} why 2 | grep -o '{advice}'"),
        &format!("{advice}\n"),
    );
    pool.run(&format!("{advice} && {program} job wait 2")).ok();
    let outputs = pool.run("cat new.2 new.3 new.4").ok();
    assert_eq!(outputs, "2%a 2 %a\n3%a 3 %a\n4%a 4 %a\n");
}

#[test]
fn a_run_redirects_its_own_output_also_after_its_user_has() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    let program = env!("CARGO_BIN_EXE_allot");
    pool.script(
        "job.sh",
        r#"until [ -e $1/go ]; do sleep 0.1; done; condor_chirp set_job_attr TransferOutput '"b"'
           echo 1 > a; echo 2 > b"#,
    );
    pool.write(
        "job.sub",
        "executable = job.sh\narguments = $ENV(PWD)\ngetenv = PATH\nwant_io_proxy = true\n\
         transfer_output_files = a\nqueue\n",
    );
    pool.run("condor_submit job.sub").ok();
    pool.until("condor_q -af JobStatus", "2\n");
    pool.run(&format!(
        r#"condor_qedit 1 Out '"later"' && touch go && {program} job wait 1"#
    ))
    .ok();
    assert_eq!(pool.run("ls a b later").stdout, "b\n");
}

#[test]
fn the_paths_of_single_nodes_follow_a_new_iwd() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    let program = env!("CARGO_BIN_EXE_allot");
    let nodes = ["first", "second", "$ENV(PWD)/third"]
        .map(|output| format!("output = {output}\nmachine_count = 1\nqueue\n"));
    let job = "universe = parallel\nexecutable = /bin/sleep\narguments = 0\nhold = true\n\
               +ParallelShutdownPolicy = \"WAIT_FOR_ALL\"\n";
    pool.write("job.sub", &format!("{job}{}", nodes.concat()));
    pool.run(&format!(
        r#"mkdir new && condor_submit job.sub && condor_qedit 1 Iwd "\"$PWD/new\"" &&
           condor_release 1 && {program} job wait 1"#
    ))
    .ok();
    let found = pool.run("find . -name first -o -name second -o -name third | sort");
    assert_eq!(found.ok(), "./new/first\n./new/second\n./third\n");
}
