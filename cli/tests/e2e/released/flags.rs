//! Every command and long flag of a release is still accepted. The recording scripts in
//! `cli/tests/fixtures` wrote the lists from each release's help.

use crate::common::allot;

#[test]
fn the_commands_and_flags_of_0a7d05c_are_accepted() {
    assert_accepted(include_str!("../../fixtures/0a7d05c-flags.txt"));
}

#[test]
fn the_commands_and_flags_of_d03e755d_are_accepted() {
    assert_accepted(include_str!("../../fixtures/d03e755d-flags.txt"));
}

#[test]
fn the_commands_and_flags_of_9139f939_are_accepted() {
    assert_accepted(include_str!("../../fixtures/9139f939-flags.txt"));
}

#[track_caller]
fn assert_accepted(recorded: &str) {
    assert!(recorded.lines().count() > 50, "the recording is incomplete");
    let mut rejected = Vec::new();
    for line in recorded.lines() {
        let (command, flags) = line.split_once(':').unwrap();
        let words: Vec<_> = command.split_whitespace().collect();
        let help = allot(&[&words[..], &["--help"]].concat()).ok();
        for flag in flags.split_whitespace() {
            if help.split_whitespace().any(|word| word == flag) {
                continue;
            }
            // It may be an alias, which the help does not show.
            let tried = allot(&[&words[..], &[flag, "--help"]].concat());
            if tried.stderr.contains("unexpected argument") {
                rejected.push(format!("allot {command} {flag}"));
            }
        }
    }
    assert_eq!(rejected, [""; 0], "keep released flags as aliases");
}
