//! The demo, judged by its exit code, which is 0 only if every check passed.

use crate::common::{allot, temp_dir, text};

#[test]
#[ignore = "slow"]
fn the_demo_checks_its_own_answers_and_leaves_nothing_behind() {
    let data = temp_dir();
    let ended = allot(&["demo", "--exit", "--verbose", "--data", text(data.path())]);
    let told = ended.stdout.clone();
    assert_eq!(ended.code, 0, "{told}{}", ended.stderr);
    for part in [
        "3 agents are registered",
        "offer-sent",
        "offer-accepted",
        "returns 200",
        "the merged count matches a direct count",
        "jobs are still waiting",
    ] {
        assert!(told.contains(part), "no {part:?} in {told}");
    }
    assert!(!told.contains('\x1b'), "colours in a pipe: {told}");
    let left = crate::common::processes_in(data.path());
    assert!(left.is_empty(), "processes are left: {left:?}");
}
