//! The processes below a supervisor. It adopts orphans, so that none escapes a signal.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus};

use nix::errno::Errno;
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::protocol::Exit;
use crate::step_records::TaskUsage;

/// Receives how a child has ended, and what it and the children that it waited for have used.
pub(crate) type TaskEnd = oneshot::Receiver<(Exit, TaskUsage)>;

#[derive(Debug, Default)]
pub(crate) struct Children(RefCell<BTreeMap<i32, oneshot::Sender<(Exit, TaskUsage)>>>);

/// Reaps a child that has ended, if there is one.
#[expect(unsafe_code, reason = "wait4 has no safe wrapper")]
fn reap_one() -> Result<Option<(i32, Exit, TaskUsage)>, Errno> {
    // SAFETY: `rusage` consists of integers.
    let (mut status, mut used) = (0, unsafe { std::mem::zeroed::<libc::rusage>() });
    // SAFETY: both pointers are valid during the call.
    let pid = unsafe { libc::wait4(-1, &raw mut status, libc::WNOHANG, &raw mut used) };
    let millis =
        |it: libc::timeval| it.tv_sec.unsigned_abs() * 1000 + it.tv_usec.unsigned_abs() / 1000;
    let usage = TaskUsage {
        cpu: [used.ru_utime, used.ru_stime].map(millis),
        rss: used.ru_maxrss.unsigned_abs(),
    };
    Ok((Errno::result(pid)? > 0).then(|| (pid, ExitStatus::from_raw(status).into(), usage)))
}

impl Children {
    /// Starts a process in a new group.
    pub(crate) fn spawn(&self, command: &mut Command) -> io::Result<(Child, TaskEnd)> {
        self.spawn_in_own_group(command.process_group(0))
    }

    /// Starts a process in the group of this one.
    pub(crate) fn spawn_in_own_group(&self, command: &mut Command) -> io::Result<(Child, TaskEnd)> {
        let child = command.spawn()?;
        let exit = self.adopt(child.id().cast_signed());
        Ok((child, exit))
    }

    /// Waits for a child that has not been reaped yet.
    pub(super) fn adopt(&self, pid: i32) -> TaskEnd {
        let (exited, exit) = oneshot::channel();
        self.0.borrow_mut().insert(pid, exited);
        exit
    }

    /// Reaps the processes that have ended, and returns whether any remain.
    pub(super) fn reap(&self) -> bool {
        loop {
            let (pid, exit, usage) = match reap_one() {
                Ok(Some(ended)) => ended,
                result => return result.is_ok(),
            };
            if let Some(exited) = self.0.borrow_mut().remove(&pid) {
                let _unwanted = exited.send((exit, usage));
            }
        }
    }

    /// Reaps processes as they end. Call it before the first is started.
    pub(crate) fn watch(&self) -> io::Result<impl Future<Output = ()>> {
        nix::sys::prctl::set_child_subreaper(true)?;
        let mut ended = signal(SignalKind::child())?;
        Ok(async move {
            while ended.recv().await.is_some() {
                self.reap();
            }
        })
    }
}

/// The children of every process, by its pid.
fn process_tree() -> BTreeMap<i32, Vec<i32>> {
    let mut tree: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        let stat = std::fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
        let stat = String::from_utf8_lossy(&stat);
        let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
        if let Some(parent) = fields.split(' ').nth(1).and_then(|it| it.parse().ok()) {
            tree.entry(parent).or_default().push(pid);
        }
    }
    tree
}

/// Whether a process was started with this `NAME=value`.
pub(super) fn has_variable(pid: i32, pair: &str) -> bool {
    let variables = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    variables
        .split(|byte| *byte == 0)
        .any(|it| it == pair.as_bytes())
}

pub(crate) fn send(pid: i32, signal: i32) {
    let _gone = Signal::try_from(signal).and_then(|signal| kill(Pid::from_raw(pid), signal));
}

/// Signals the selected children of this process, and all their descendants.
pub(crate) fn signal_trees(is_selected: impl Fn(i32) -> bool, signal: i32) {
    let mut tree = process_tree();
    let mut pending = tree
        .remove(&std::process::id().cast_signed())
        .unwrap_or_default();
    pending.retain(|pid| is_selected(*pid));
    while let Some(pid) = pending.pop() {
        send(pid, signal);
        pending.extend(tree.remove(&pid).unwrap_or_default());
    }
}
