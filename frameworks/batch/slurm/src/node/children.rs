//! The processes below a supervisor. It adopts orphans, so that none escapes a signal.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::WaitOptions;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::protocol::Exit;

#[derive(Debug, Default)]
pub(super) struct Children(RefCell<BTreeMap<i32, oneshot::Sender<Exit>>>);

impl Children {
    /// Starts a process in a group of its own.
    pub(super) fn spawn(
        &self,
        command: &mut Command,
    ) -> io::Result<(Child, oneshot::Receiver<Exit>)> {
        use std::os::unix::process::CommandExt as _;
        let (child, (exited, exit)) = (command.process_group(0).spawn()?, oneshot::channel());
        self.0.borrow_mut().insert(child.id().cast_signed(), exited);
        Ok((child, exit))
    }

    /// Reaps the processes that have ended, and returns whether any remain.
    pub(super) fn reap(&self) -> bool {
        loop {
            let (pid, status) = match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some(ended)) => ended,
                result => return result.is_ok(),
            };
            let code = status
                .exit_status()
                .and_then(|code| u8::try_from(code).ok());
            let exit = status
                .terminating_signal()
                .map_or_else(|| Exit::Code(code.unwrap_or(1)), Exit::Signal);
            if let Some(exited) = self.0.borrow_mut().remove(&pid.as_raw_nonzero().get()) {
                let _unwanted = exited.send(exit);
            }
        }
    }

    /// Reaps processes as they end. Call it before the first is started.
    pub(super) fn watch(&self) -> io::Result<impl Future<Output = ()>> {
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
pub(super) fn signal_trees(is_selected: impl Fn(i32) -> bool, signal: i32) {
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
