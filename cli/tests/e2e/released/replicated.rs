//! The queue and the function database of release `a24cf5cb`, which had no replicas.
//! `cli/tests/fixtures/record-frameworks.sh` wrote them with that release's binary.

use std::process::Command;

use super::{FIXTURES, build_recorded_clock};
use crate::common::{eventually, finish, temp_dir};
use crate::replicas::{lose, wait_for_leader, wait_until_logged};
use crate::site::NamedProcessCluster;

#[test]
#[ignore = "needs python3"]
fn the_queue_and_functions_of_a24cf5cb_convert_in_place_and_replicate() {
    let directory = temp_dir();
    let mut tar = Command::new("tar");
    tar.args(["xzf", &format!("{FIXTURES}/a24cf5cb-frameworks.tar.gz")]);
    finish(tar.current_dir(&directory)).ok();
    let clock = build_recorded_clock(directory.path());
    let mut site = NamedProcessCluster::resume(directory, clock);

    for kind in ["batch", "functions"] {
        let [old, second, third] = ["a", "b", "c"].map(|suffix| format!("{kind}-{suffix}"));
        site.run(&old, &[]);
        wait_for_leader(&site, &[&old]);
        site.run(&second, &["--replica"]);
        site.run(&third, &["--replica"]);
        wait_for_leader(&site, &[&old, &second, &third]);
        lose(&mut site, &old);
        wait_for_leader(&site, &[&second, &third]);
    }

    // Only the replicas have the spooled script, the code and the event.
    site.add("agent-a");
    eventually("the spooled job has run", || {
        (site.rows(&["job", "history", "1"]).first()?["exit_code"] == 7).then_some(())
    });
    wait_until_logged(&site, "kept", "recorded code got the recorded event");
    let held = site.allot(&["job", "show", "2.0"]).ok();
    assert!(held.contains("kept for later"), "{held}");
    let next = site.allot(&["job", "run", "--", "/bin/true"]).ok();
    assert!(next.contains("to cluster 3."), "{next}");
}
