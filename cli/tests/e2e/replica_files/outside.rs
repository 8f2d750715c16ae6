//! Jobs that are submitted on a machine without a replica.

use super::site::Site;
use crate::common::{eventually, text};

#[test]
#[ignore = "needs root and iproute2"]
fn a_machine_without_a_replica_spools_unless_it_shares_the_directory() {
    let site = Site::start();
    let [a, _, _, login] = &site.machines;
    login.run("allot job run -- /bin/touch empty").ok();
    login.run("allot job run --count 3 -- /bin/true").ok();
    login
        .run("allot job run --name yearly --schedule @yearly --stdout tick -- /bin/echo tick")
        .ok();
    login.run("allot job schedule run yearly").ok();
    // A wait on another machine leaves the output in the queue.
    a.run("allot job wait 1 2 3").ok();
    eventually("only the jobs with output are left", || {
        let left = login.run("condor_q -af ClusterId").ok();
        (left == "1\n3\n").then_some(())
    });
    login.run("condor_transfer_data 1 3").ok();
    assert_eq!(login.read("empty") + &login.read("tick"), "tick\n");

    // So many jobs are first sent as a table, but the upload needs the input of each.
    (0..1000).for_each(|n| login.write(&format!("in{n}"), &n.to_string()));
    let many =
        "executable = /bin/cat\ninput = in$(Process)\noutput = out\nhold = true\nqueue 1000\n";
    login.write("many.sub", many);
    login.run("condor_submit many.sub").ok();
    login.run("allot job release 4.999").ok();
    login.run("allot job wait 4.999").ok();
    assert_eq!(login.read("out"), "999");

    login.write("work.dag", "JOB one many.sub\n");
    for line in [
        "condor_submit_dag work.dag",
        "condor_submit should_transfer_files=NO many.sub",
    ] {
        let rejected = login.run(line);
        let reason = "the queue does not see the files of machine login";
        assert!(
            rejected.code != 0 && rejected.stderr.contains(reason),
            "{rejected:?}"
        );
    }
    assert_eq!(a.file("").read_dir().unwrap().count(), 0);

    let shared = text(&login.root);
    login
        .run(&format!(
            "env -C {shared} allot job run --stdout shared -- /bin/echo"
        ))
        .ok();
    eventually("the output needs no fetch", || {
        login.root.join("shared").exists().then_some(())
    });
    login
        .run("allot job run --wait --workdir /usr -- /bin/ls bin")
        .ok();
}
