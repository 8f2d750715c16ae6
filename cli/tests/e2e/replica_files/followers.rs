//! Jobs that are submitted on the machine of a follower.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use super::site::Site;
use crate::batch::events;
use crate::common::eventually;

const CAT: &str =
    "executable = /bin/cat\ntransfer_executable = false\nshould_transfer_files = YES\n";

#[test]
#[ignore = "needs root and iproute2"]
fn the_leader_stays_and_uses_a_followers_files_as_their_user() {
    let site = Site::start();
    let [a, b, ..] = &site.machines;
    let chmod =
        |path, mode| std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    a.write("data", "of a\n");
    b.write("data", "of b\n");
    let in_place =
        "executable = /bin/cat\narguments = data\nuniverse = local\noutput = out\nqueue\n";
    b.write("1.sub", in_place);
    b.run("allot job add --wait 1.sub").ok();
    assert_eq!(a.run("allot job logs 1.0").ok(), "of b\n");

    std::fs::create_dir(b.file("dir")).unwrap();
    b.write(
        "dir/tool",
        "#!/bin/sh\ncondor_chirp fetch data copy && condor_chirp put copy back\n",
    );
    b.write("run", "#!/bin/sh\ndir/tool\n");
    chmod(b.file("dir/tool"), 0o750);
    b.write("2.sub", "executable = run\ntransfer_input_files = dir\nwant_io_proxy = true\ngetenv = PATH\nlog = log\nqueue\n");
    b.run("allot job add --wait 2.sub").ok();
    assert_eq!(b.read("back"), "of b\n");
    assert_eq!(events(&b.file("log"), "005 ").len(), 1);

    chmod(b.root.clone(), 0o755);
    chmod(b.file(""), 0o1777);
    let as_daemon = |line| {
        b.run(&format!(
            "setpriv --reuid=daemon --regid=daemon --clear-groups {line}"
        ))
    };
    let denied = as_daemon("allot job run --log log -- /bin/true");
    assert!(
        denied.stderr.contains("cannot write the event log"),
        "{denied:?}"
    );
    b.write(
        "3.sub",
        &format!("{CAT}input = data\noutput = own\nhold = true\nqueue\n"),
    );
    let printed = as_daemon("condor_submit -terse 3.sub").ok();
    let job = printed.split(' ').next().unwrap();
    chmod(b.file("data"), 0o600);
    b.run(&format!("allot job release {job}")).ok();
    b.until_why(job, "403");
    chmod(b.file("data"), 0o644);
    b.run(&format!("allot job release {job}")).ok();
    b.run(&format!("allot job wait {job}")).ok();
    assert_eq!(
        (&*b.read("own"), b.file("own").metadata().unwrap().uid()),
        ("of b\n", 1)
    );
    assert_eq!(
        (site.leader(), a.file("").read_dir().unwrap().count()),
        (0, 1)
    );
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_hung_machine_delays_only_its_own_jobs_and_their_relocation_includes_schedules() {
    let mut site = Site::start();
    let [a, b, c, _] = &site.machines;
    for machine in [b, c] {
        machine.write("data", machine.name);
    }
    b.write(
        "1.sub",
        &format!("{CAT}input = data\noutput = moved\nlog = log\nhold = true\nqueue\n"),
    );
    b.run("allot job add 1.sub").ok();
    b.run("allot job run --name yearly --schedule @yearly --stdout tick -- /bin/echo tick")
        .ok();
    site.replicas[1].as_ref().unwrap().signal("STOP");
    a.run("allot job release 1").ok();
    c.run("allot job run --wait --stdout other -- /bin/echo other")
        .ok();
    a.until_why("1.0", "its files are on machine b");
    eventually("the status names the machine", || {
        let status = a.run("allot status").stdout;
        status
            .contains("1 job(s) wait for their files on machine b")
            .then_some(())
    });

    a.run("allot job relocate --from b --to c").ok();
    a.run("allot job wait 1").ok();
    assert_eq!(c.read("moved"), "c");
    assert_eq!(events(&c.file("log"), "013 ").len(), 1);
    site.replicas[1].take().unwrap().kill_9();
    site.replicas[0].take().unwrap().kill_9();
    site.replicas[0] = Some(a.replica());
    site.leader();
    eventually("the schedule starts a run", || {
        (c.run("allot job schedule run yearly").code == 0).then_some(())
    });
    eventually("its output arrives", || {
        c.file("tick").exists().then_some(())
    });
}
