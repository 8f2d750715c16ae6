//! Every command and long flag of release `0a7d05c` is still accepted.

use crate::common::allot;

/// Written by `record.sh` from that release's help.
const FLAGS: &str = include_str!("../../fixtures/0a7d05c-flags.txt");

#[test]
fn the_commands_and_flags_of_0a7d05c_are_accepted() {
    assert!(FLAGS.lines().count() > 50, "the recording is incomplete");
    let mut rejected = Vec::new();
    for line in FLAGS.lines() {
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
