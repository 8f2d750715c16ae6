//! Stops the processes of running containers for a moment. Blocks.
//!
//! It uses signals, because an agent without root has no cgroups, and the freezer of cgroup v1 is not
//! a default. The processes are listed in a file first, so that they continue after a crash of the
//! agent.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::sys::tree::{children, process_ids};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The processes continue when it is dropped.
#[derive(Debug)]
pub(super) struct FrozenProcesses {
    list: PathBuf,
}

impl FrozenProcesses {
    /// Stops these inits, their descendants, and the commands that were started in their containers.
    /// `check` ends the wait with its error.
    pub(super) fn stop(
        inits: &BTreeSet<i32>,
        list: PathBuf,
        check: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<Self> {
        let (mut file, frozen) = (File::create(&list)?, Self { list });
        let (mut seen, mut level) = (BTreeSet::new(), inits.clone());
        // Parents go first, because a parent cannot stop while the child of its `vfork` is stopped.
        while !level.is_empty() {
            let running = Vec::from_iter(level.iter().copied().filter(|it| is_running(*it)));
            for pid in &running {
                file.write_all(format!("{pid}\n").as_bytes())?;
                let _exited = kill(Pid::from_raw(*pid), Signal::SIGSTOP);
            }
            while running.iter().copied().any(is_running) {
                check()?;
                std::thread::sleep(POLL_INTERVAL);
            }
            seen.append(&mut level);
            level.extend(
                seen.iter()
                    .flat_map(|it| children(*it))
                    .filter(|it| !seen.contains(it)),
            );
            if level.is_empty() {
                level.extend(in_namespaces_of(inits).find(|it| !seen.contains(it)));
            }
        }
        Ok(frozen)
    }
}

impl Drop for FrozenProcesses {
    fn drop(&mut self) {
        thaw(&self.list);
    }
}

/// Continues the processes in a list. Children go first, so that no shell sees a stopped job.
pub(super) fn thaw(list: &Path) {
    let text = fs::read_to_string(list).unwrap_or_default();
    for pid in text.lines().rev().filter_map(|it| it.parse().ok()) {
        let _exited = kill(Pid::from_raw(pid), Signal::SIGCONT);
    }
    let _removed_with_its_directory = fs::remove_file(list);
}

/// Whether one of its threads has neither stopped nor exited.
fn is_running(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    threads.flatten().any(|thread| {
        let stat = fs::read(thread.path().join("stat")).unwrap_or_default();
        let state = stat
            .rsplit(|it| *it == b')')
            .next()
            .and_then(|it| it.get(1));
        state.is_some_and(|it| !b"TtZX".contains(it))
    })
}

/// The processes that share a PID namespace with one of these, unless that is the agent's.
fn in_namespaces_of(inits: &BTreeSet<i32>) -> impl Iterator<Item = i32> {
    let namespace = |pid: &i32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let mut wanted = BTreeSet::from_iter(inits.iter().filter_map(namespace));
    let own = fs::read_link("/proc/self/ns/pid").ok();
    wanted.retain(|it| own.as_ref().is_some_and(|own| own != it));
    process_ids().filter(move |pid| namespace(pid).is_some_and(|it| wanted.contains(&it)))
}
