//! Compiles a table of actions into the seccomp BPF program that the kernel runs for every system
//! call.
//!
//! The program is a tree of comparisons. Whenever a filter is installed, the kernel runs it once
//! for each of its roughly 900 calls to find those that are always allowed, and a chain of
//! comparisons made a launch 10 % more expensive. The filter crates emit chains, so none is used.

use std::collections::BTreeMap;

use nix::libc;

use super::super::sys::BpfInstruction;

/// The filter's action for a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SeccompAction {
    /// `EPERM`.
    Refuse,
    /// `EPERM` when its first argument has any of these bits.
    RefuseFlag(u32),
    /// `ENOSYS`, as from a kernel that is too old.
    Missing,
    /// Report success without executing the call.
    FakeSuccess,
}

/// The offsets of the call number, the architecture and the first argument in
/// `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const ARGUMENT: u32 = 16;

/// On x86-64, the x32 ABI repeats every call with numbers from this one on.
const X32: u32 = 0x4000_0000;

/// `AUDIT_ARCH_*` of this architecture; `None` if the filter is untested on it.
const fn architecture() -> Option<u32> {
    if cfg!(target_arch = "x86_64") {
        Some(0xc000_003e)
    } else if cfg!(target_arch = "aarch64") {
        Some(0xc000_00b7)
    } else {
        None
    }
}

/// The target of a jump.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JumpTarget {
    Next,
    At(usize),
    Allow,
    To(SeccompAction),
}

#[derive(Debug)]
enum BpfStep {
    Load(u32),
    Test {
        comparison: u32,
        operand: u32,
        if_true: JumpTarget,
        if_false: JumpTarget,
    },
    Jump(JumpTarget),
    Return(u32),
}

/// Builds the program; `None` if this architecture is unsupported.
///
/// Calls are allowed unless `actions` lists them. Calls of another architecture (32-bit programs)
/// fail with `ENOSYS`.
pub(super) fn filter(actions: &BTreeMap<i64, SeccompAction>) -> Option<Vec<BpfInstruction>> {
    let table: Vec<(u32, SeccompAction)> = actions
        .iter()
        .filter_map(|(number, action)| Some((u32::try_from(*number).ok()?, *action)))
        .collect();
    let missing = JumpTarget::To(SeccompAction::Missing);
    let mut steps = vec![
        BpfStep::Load(ARCHITECTURE),
        BpfStep::Test {
            comparison: libc::BPF_JEQ,
            operand: architecture()?,
            if_true: JumpTarget::Next,
            if_false: missing,
        },
        BpfStep::Load(NUMBER),
    ];
    if cfg!(target_arch = "x86_64") {
        steps.push(BpfStep::Test {
            comparison: libc::BPF_JGE,
            operand: X32,
            if_true: missing,
            if_false: JumpTarget::Next,
        });
    }
    push_search_tree(&table, &mut steps);
    assemble(steps)
}

/// Appends a binary search over `table`, which is sorted by call number.
fn push_search_tree(table: &[(u32, SeccompAction)], steps: &mut Vec<BpfStep>) {
    let (left, right) = table.split_at(table.len() / 2);
    match (right.first(), table.len()) {
        (Some((pivot, _)), 4..) => {
            let test = steps.len();
            steps.push(BpfStep::Jump(JumpTarget::Next));
            push_search_tree(left, steps);
            let right_at = JumpTarget::At(steps.len());
            steps[test] = BpfStep::Test {
                comparison: libc::BPF_JGE,
                operand: *pivot,
                if_true: right_at,
                if_false: JumpTarget::Next,
            };
            push_search_tree(right, steps);
        }
        _ => {
            for (number, action) in table {
                let found = JumpTarget::To(*action);
                steps.push(BpfStep::Test {
                    comparison: libc::BPF_JEQ,
                    operand: *number,
                    if_true: found,
                    if_false: JumpTarget::Next,
                });
            }
            steps.push(BpfStep::Jump(JumpTarget::Allow));
        }
    }
}

/// Appends the actions' instructions and resolves jump targets to offsets; `None` if a jump is too
/// long.
fn assemble(mut steps: Vec<BpfStep>) -> Option<Vec<BpfInstruction>> {
    let refused = libc::SECCOMP_RET_ERRNO | libc::EPERM.unsigned_abs();
    let missing = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();
    let mut ends: Vec<(JumpTarget, usize)> = Vec::new();
    for (target, value) in [
        (JumpTarget::Allow, libc::SECCOMP_RET_ALLOW),
        (JumpTarget::To(SeccompAction::Refuse), refused),
        (JumpTarget::To(SeccompAction::Missing), missing),
        (
            JumpTarget::To(SeccompAction::FakeSuccess),
            libc::SECCOMP_RET_ERRNO,
        ),
    ] {
        ends.push((target, steps.len()));
        steps.push(BpfStep::Return(value));
    }
    let flags: std::collections::BTreeSet<u32> = steps
        .iter()
        .filter_map(|step| match step {
            BpfStep::Test {
                if_true: JumpTarget::To(SeccompAction::RefuseFlag(bits)),
                ..
            } => Some(*bits),
            _ => None,
        })
        .collect();
    for bits in flags {
        ends.push((JumpTarget::To(SeccompAction::RefuseFlag(bits)), steps.len()));
        steps.push(BpfStep::Load(ARGUMENT));
        let refuse = BpfStep::Test {
            comparison: libc::BPF_JSET,
            operand: bits,
            if_true: JumpTarget::Next,
            if_false: JumpTarget::At(steps.len() + 2),
        };
        steps.push(refuse);
        steps.push(BpfStep::Return(refused));
        steps.push(BpfStep::Return(libc::SECCOMP_RET_ALLOW));
    }
    let distance = |from: usize, target: JumpTarget| -> Option<usize> {
        let to = match target {
            JumpTarget::Next => from + 1,
            JumpTarget::At(index) => index,
            JumpTarget::Allow | JumpTarget::To(_) => ends.iter().find(|(end, _)| *end == target)?.1,
        };
        to.checked_sub(from + 1)
    };
    let instructions = steps.iter().enumerate().map(|(position, step)| {
        Some(match step {
            BpfStep::Load(from) => {
                instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, *from)
            }
            BpfStep::Return(value) => instruction(libc::BPF_RET | libc::BPF_K, 0, 0, *value),
            BpfStep::Jump(target) => {
                let distance = u32::try_from(distance(position, *target)?).ok()?;
                instruction(libc::BPF_JMP | libc::BPF_JA, 0, 0, distance)
            }
            BpfStep::Test {
                comparison: test,
                operand: k,
                if_true: yes,
                if_false: no,
            } => {
                let near = |target| u8::try_from(distance(position, target)?).ok();
                let code = libc::BPF_JMP | *test | libc::BPF_K;
                instruction(code, near(*yes)?, near(*no)?, *k)
            }
        })
    });
    instructions.collect()
}

fn instruction(code: u32, jt: u8, jf: u8, k: u32) -> BpfInstruction {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "operation codes are 16 bits, whatever the constants' type"
    )]
    let code = code as u16;
    BpfInstruction { code, jt, jf, k }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the program as the kernel does.
    fn evaluate(program: &[BpfInstruction], architecture: u32, number: u32, argument: u32) -> u32 {
        let (mut at, mut held) = (0, 0);
        loop {
            let i = program[at];
            at += 1;
            let code = u32::from(i.code);
            let jump = |yes: bool| usize::from(if yes { i.jt } else { i.jf });
            match code & 7 {
                libc::BPF_LD => {
                    held = match i.k {
                        NUMBER => number,
                        ARCHITECTURE => architecture,
                        _ => argument,
                    }
                }
                libc::BPF_RET => return i.k,
                _ => {
                    at += match code & 0xf0 {
                        libc::BPF_JEQ => jump(held == i.k),
                        libc::BPF_JGE => jump(held >= i.k),
                        libc::BPF_JSET => jump(held & i.k != 0),
                        _ => usize::try_from(i.k).unwrap(),
                    }
                }
            }
        }
    }

    #[test]
    fn listed_calls_get_their_action_and_others_are_allowed() {
        const EPERM: u32 = libc::SECCOMP_RET_ERRNO | 1;
        const ENOSYS: u32 = libc::SECCOMP_RET_ERRNO | 38;
        for n in 0..60 {
            let mut actions: BTreeMap<i64, SeccompAction> =
                (0..n).map(|i| (i * 7 + 3, SeccompAction::Refuse)).collect();
            actions.insert(56, SeccompAction::RefuseFlag(0x10));
            actions.insert(435, SeccompAction::Missing);
            actions.insert(90, SeccompAction::FakeSuccess);
            let program = filter(&actions).unwrap();
            let here = architecture().unwrap();
            for number in 0..500 {
                let expected = match actions.get(&i64::from(number)) {
                    Some(SeccompAction::Refuse) => EPERM,
                    Some(SeccompAction::Missing) => ENOSYS,
                    Some(SeccompAction::FakeSuccess) => libc::SECCOMP_RET_ERRNO,
                    Some(SeccompAction::RefuseFlag(_)) | None => libc::SECCOMP_RET_ALLOW,
                };
                assert_eq!(
                    evaluate(&program, here, number, 0),
                    expected,
                    "{n} {number}"
                );
            }
            assert_eq!(evaluate(&program, here, 56, 0x11), EPERM);
            assert_eq!(evaluate(&program, here, 56, 0x01), libc::SECCOMP_RET_ALLOW);
            assert_eq!(evaluate(&program, here ^ 1, 1000, 0), ENOSYS);
            if cfg!(target_arch = "x86_64") {
                assert_eq!(evaluate(&program, here, X32 + 1, 0), ENOSYS);
            }
        }
    }
}
