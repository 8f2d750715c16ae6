//! Identifies a candidate's process, and detects whether it is dead.
//!
//! A process on this machine that has exited can never act again, so there is no need to wait for
//! its lease. A suspended process is not dead.

use std::fs;

use allotment_proto::allot;
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;

/// The candidate record of this process, which serves at `url`.
pub(super) fn local_candidate(url: String) -> allot::Candidate {
    let pid = std::process::id();
    allot::Candidate {
        process: uuid::Uuid::new_v4().to_string(),
        url,
        boot_id: boot_id(),
        pid_namespace: pid_namespace(),
        pid: Some(pid),
        started: stat(pid).map(|stat| stat.started),
    }
}

/// Whether `other` ran in the same boot and pid namespace, so that its pid is meaningful here.
pub(super) fn shares_pid_space(local: &allot::Candidate, other: &allot::Candidate) -> bool {
    let is_identified = local.boot_id.is_some() && local.pid_namespace.is_some();
    is_identified && local.boot_id == other.boot_id && local.pid_namespace == other.pid_namespace
}

/// Whether `other` is certainly dead. Returns false if in doubt.
pub(super) fn is_dead(local: &allot::Candidate, other: &allot::Candidate) -> bool {
    let (Some(pid), Some(started)) = (other.pid, other.started) else {
        return false;
    };
    let Some(number) = i32::try_from(pid).ok().filter(|pid| *pid > 0) else {
        return false;
    };
    if !shares_pid_space(local, other) {
        return false;
    }
    // Sends no signal, and only tests whether the pid exists. `/proc` may hide other users'
    // processes.
    if kill(Pid::from_raw(number), None) == Err(Errno::ESRCH) {
        return true;
    }
    // The pid may have been reused by another process.
    stat(pid).is_some_and(|stat| stat.started != started || stat.ended)
}

struct CandidateProcessStat {
    started: u64,
    ended: bool,
}

fn stat(pid: u32) -> Option<CandidateProcessStat> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name is in parentheses and may contain anything, including parentheses.
    let (_, rest) = text.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    // The third field is the state. A zombie has exited and waits to be reaped.
    let ended = matches!(fields.next()?, "Z" | "X" | "x");
    let started = fields.nth(18)?.parse().ok()?;
    Some(CandidateProcessStat { started, ended })
}

fn boot_id() -> Option<String> {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(text.trim().to_owned())
}

fn pid_namespace() -> Option<String> {
    let link = fs::read_link("/proc/self/ns/pid").ok()?;
    Some(link.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_living_process_is_not_dead() {
        let me = local_candidate("http://a:1".to_owned());
        assert!(shares_pid_space(&me, &me));
        assert!(!is_dead(&me, &me));
    }

    #[test]
    fn a_process_that_was_killed_is_dead_even_before_it_is_reaped() {
        let me = local_candidate("http://a:1".to_owned());
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let other = allot::Candidate {
            pid: Some(child.id()),
            started: stat(child.id()).map(|stat| stat.started),
            ..me.clone()
        };
        assert!(!is_dead(&me, &other));
        child.kill().unwrap();
        while !is_dead(&me, &other) {
            std::thread::yield_now();
        }
        child.wait().unwrap();
        assert!(is_dead(&me, &other));
    }

    #[test]
    fn a_reused_pid_means_that_the_first_process_is_dead() {
        let me = local_candidate("http://a:1".to_owned());
        let other = allot::Candidate {
            started: me.started.map(|ticks| ticks + 1),
            ..me.clone()
        };
        assert!(is_dead(&me, &other));
    }

    #[test]
    fn nothing_is_known_of_processes_elsewhere() {
        let me = local_candidate("http://a:1".to_owned());
        let gone = allot::Candidate {
            started: me.started.map(|ticks| ticks + 1),
            ..me.clone()
        };
        let elsewhere = [
            allot::Candidate {
                boot_id: Some("another".to_owned()),
                ..gone.clone()
            },
            allot::Candidate {
                pid_namespace: None,
                ..gone.clone()
            },
            allot::Candidate {
                pid: Some(u32::MAX),
                ..gone
            },
        ];
        for other in elsewhere {
            assert!(!is_dead(&me, &other), "{other:?}");
        }
    }
}
