//! Recovers the containers of an earlier launcher: finds them in the journal, monitors them by
//! pidfd, and kills those that the agent no longer wants.
//!
//! They are not children of this launcher. The pidfd shows that one has exited, and the journal
//! shows how. Its resource usage is known if its init lived long enough to write it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::thread;
use std::time::Duration;

use nix::sys::epoll::{EpollEvent, EpollFlags};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpid};

use super::super::protocol::journal;
use super::super::protocol::journal::{ContainerJournal, ContainerJournalEntry, JournalHistory};
use super::super::protocol::messages::{
    ContainerGone, ContainerStarted, LauncherSetup, RecoverRequest, launcher_event,
};
use super::super::protocol::plan::ProgramDescription;
use super::super::sys;
use super::container;
use super::container::{InitOrigin, LaunchedContainer, MemoryWatch};
use super::error::JournalTakeoverError;
use super::{LauncherProcess, NAME, TOKEN_RECOVERED};

const LOCK: &str = "launcher.lock";
/// The number of lock attempts after which an earlier launcher is killed. Normally it exits within
/// milliseconds of its agent.
const LOCK_ATTEMPTS_BEFORE_KILL: u32 = 2500;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The journal directory, locked by this launcher, and the records that earlier launchers left in
/// it.
#[derive(Debug)]
pub(super) struct LockedJournal {
    pub(in super::super) lock: File,
    pub(in super::super) journal: ContainerJournal,
    history: JournalHistory,
}

impl LockedJournal {
    /// Waits until no earlier launcher can start containers, and reads the journal.
    ///
    /// # Errors
    /// The lock cannot be taken, or the journal cannot be read or created.
    pub(in super::super) fn acquire(directory: &Path) -> Result<Self, JournalTakeoverError> {
        let failed = |error| JournalTakeoverError::Unusable {
            path: directory.to_owned(),
            error,
        };
        let lock = take_lock(directory)?;
        let boot_id = boot_id().map_err(failed)?;
        let history = journal::read(directory, boot_id).map_err(failed)?;
        let journal = ContainerJournal::create(directory, boot_id, &history).map_err(failed)?;
        Ok(Self {
            lock,
            journal,
            history,
        })
    }

    /// Records that could not be read.
    pub(in super::super) const fn n_damaged(&self) -> u64 {
        self.history.n_damaged
    }

    /// Splits this into the lock, the journal and the earlier launchers' records.
    pub(super) fn into_parts(self) -> (File, ContainerJournal, JournalHistory) {
        (self.lock, self.journal, self.history)
    }
}

/// Takes the lock that only one launcher of a work directory holds. It is released when that
/// launcher has exited, along with every fork that has not yet recorded itself in the journal.
fn take_lock(directory: &Path) -> Result<File, JournalTakeoverError> {
    let path = directory.join(LOCK);
    let failed = |error| JournalTakeoverError::Lock {
        path: path.clone(),
        error,
    };
    let mut file = File::options()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&path)
        .map_err(failed)?;
    for attempt in 0..2 * LOCK_ATTEMPTS_BEFORE_KILL {
        match file.try_lock() {
            Ok(()) => {
                file.set_len(0).map_err(failed)?;
                file.rewind().map_err(failed)?;
                write!(file, "{}", getpid()).map_err(failed)?;
                return Ok(file);
            }
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        if attempt == LOCK_ATTEMPTS_BEFORE_KILL {
            let mut holder = String::new();
            let read = file
                .rewind()
                .and_then(|()| file.read_to_string(&mut holder));
            if let (Ok(_), Ok(pid)) = (read, holder.trim().parse::<i32>())
                && is_launcher(pid)
            {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        thread::sleep(LOCK_RETRY_INTERVAL);
    }
    Err(JournalTakeoverError::StillLocked { path })
}

/// Whether the process with this PID is a launcher. The one that wrote the PID may have exited long
/// ago.
fn is_launcher(pid: i32) -> bool {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm"));
    pid > 1 && name.is_ok_and(|name| name.trim_end() == NAME)
}

fn boot_id() -> io::Result<u128> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    uuid::Uuid::try_parse(text.trim())
        .map(|id| id.as_u128())
        .map_err(io::Error::other)
}

/// The names of the containers that are to be kept.
pub(in super::super) fn wanted_container_names(set_up: &LauncherSetup) -> BTreeSet<String> {
    set_up
        .recover
        .iter()
        .map(|recover| recover.name.clone())
        .collect()
}

impl ContainerJournalEntry {
    /// A pidfd for the container's init, if that is alive.
    fn open_if_alive(&self) -> Option<OwnedFd> {
        // Once its exit is recorded, nothing of the container is left, and its init may serve
        // another one.
        let has_terminated = self.ended.is_some() || self.failed.is_some();
        let init_identity = self
            .init
            .filter(|_| self.is_from_this_boot && !has_terminated)?;
        let process = sys::pidfd_open(init_identity.pid).ok()?;
        // Check this after opening the pidfd, which refers to whichever process has the PID at that
        // moment.
        sys::started_by(init_identity.pid, init_identity.since_boot).then_some(process)
    }
}

impl LauncherProcess {
    /// Recovers the containers that the agent wants and kills all others. Returns how many of the
    /// others were alive.
    pub(super) fn recover_all(
        &mut self,
        wanted: &[RecoverRequest],
        mut history: JournalHistory,
    ) -> u64 {
        for recover in wanted {
            let uuid = uuid::Uuid::try_parse(&recover.name).map(|id| id.as_u128());
            let entry = uuid.ok().and_then(|id| history.containers.remove(&id));
            self.recover(recover, entry, history.n_damaged > 0);
        }
        let mut n_unknown = 0;
        // Above every number that an agent assigns.
        let mut id = u64::MAX / 4;
        for (uuid, entry) in std::mem::take(&mut history.containers) {
            if let Some(process) = entry.open_if_alive() {
                let name = uuid::Uuid::from_u128(uuid).to_string();
                self.watch_recovered(id, &name, uuid, &entry, process);
                self.disown(id);
                self.destroy(id);
                id += 1;
                n_unknown += 1;
            }
        }
        if let Some(journal) = &self.journal {
            journal.remove_unused(&history);
        }
        n_unknown
    }

    /// Resumes monitoring one container, or reports that it has exited or is gone.
    fn recover(
        &mut self,
        recover: &RecoverRequest,
        entry: Option<ContainerJournalEntry>,
        damaged: bool,
    ) {
        let RecoverRequest {
            id,
            name,
            parent,
            beside: parent_name,
        } = recover;
        let uuid = uuid::Uuid::try_parse(name).map_or(0, |id| id.as_u128());
        let Some(entry) = entry else {
            // The container may have started if records are damaged or its cgroups have processes.
            let group = self.isolators.adopt(name);
            let populated = group.as_ref().is_some_and(|group| group.is_populated());
            if let Some(group) = group {
                self.leftover_groups.push(group);
            }
            let never_begun = !damaged && !populated;
            return self.queue_event(launcher_event::Kind::Gone(ContainerGone {
                id: *id,
                never_begun,
            }));
        };
        if let Some(journal) = &mut self.journal {
            journal.hold(entry.file);
        }
        self.unreleased.insert(*id, entry.file);
        match entry.open_if_alive() {
            Some(process) => {
                self.watch_recovered(*id, name, uuid, &entry, process);
                let uuid_of = |name: &Option<String>| {
                    let uuid = uuid::Uuid::try_parse(name.as_deref()?).ok()?;
                    Some(uuid.as_u128())
                };
                if let Some(container) = self.containers.get_mut(id)
                    && !container.pid_namespace
                {
                    container.shared_pid = uuid_of(parent);
                    container.parent = uuid_of(parent_name);
                    self.nested
                        .extend(container.parent.map(|parent| (parent, *id)));
                }
            }
            None => {
                let container = self.container_from_entry(name, uuid, &entry, None);
                self.finish_container(*id, container, &sys::ReapedUsage::default());
            }
        }
    }

    fn container_from_entry(
        &self,
        name: &str,
        uuid: u128,
        entry: &ContainerJournalEntry,
        process: Option<OwnedFd>,
    ) -> LaunchedContainer {
        let init_identity = entry.init;
        LaunchedContainer {
            init: Pid::from_raw(init_identity.map_or(0, |init_identity| init_identity.pid)),
            uuid,
            pid_namespace: init_identity.is_some_and(|init_identity| init_identity.pid_namespace),
            shared_pid: None,
            parent: None,
            reuse_channel: None,
            keeps_root: false,
            origin: process.map_or(InitOrigin::RecoveredTerminated, InitOrigin::Recovered),
            journal_file: entry.file,
            disowned: false,
            group: self.isolators.adopt(name),
            memory_watch: MemoryWatch::Off,
            memory_exceeded: false,
            program: ProgramDescription::unknown(),
            started: entry.started,
            failure: entry.failed,
            ended: entry.ended,
            destroying: None,
        }
    }

    fn watch_recovered(
        &mut self,
        id: u64,
        name: &str,
        uuid: u128,
        entry: &ContainerJournalEntry,
        process: OwnedFd,
    ) {
        let event = EpollEvent::new(EpollFlags::EPOLLIN, id | TOKEN_RECOVERED);
        let watched = self.epoll.add(&process, event);
        let mut container = self.container_from_entry(name, uuid, entry, Some(process));
        if let Some(group) = &container.group {
            container.memory_watch =
                container::watch_memory(&self.epoll, &mut self.isolators, group, id);
        }
        let (started, pid) = (container.started, container.init.as_raw());
        self.containers.insert(id, container);
        if started {
            self.queue_event(launcher_event::Kind::Started(ContainerStarted { id, pid }));
        }
        if watched.is_err() {
            // Out of descriptors: the container's exit could not be detected, so kill it now.
            self.destroy(id);
        }
    }

    /// Handles the exit of a recovered container's init.
    pub(super) fn on_recovered_ended(&mut self, id: u64) {
        self.reread_journal(id);
        if let Some(container) = self.containers.remove(&id) {
            self.finish_container(id, container, &sys::ReapedUsage::default());
        }
    }

    /// Polls the journal for recovered containers that had not started their programs yet. They
    /// report the start only there.
    pub(super) fn poll_recovered_starts(&mut self) {
        let waiting: Vec<u64> = self
            .containers
            .iter()
            .filter(|(_, container)| container.is_starting_recovered())
            .map(|(id, _)| *id)
            .collect();
        for id in waiting {
            self.reread_journal(id);
        }
    }

    fn reread_journal(&mut self, id: u64) {
        let (Some(container), Some(journal)) = (self.containers.get_mut(&id), &self.journal) else {
            return;
        };
        let Some(entry) = journal.read_entry(container.journal_file, container.uuid) else {
            return;
        };
        let starts = entry.started && !container.started;
        container.started = entry.started;
        container.failure = entry.failed;
        container.ended = entry.ended;
        let pid = container.init.as_raw();
        if starts && !container.disowned {
            self.queue_event(launcher_event::Kind::Started(ContainerStarted { id, pid }));
        }
    }

    /// Marks a container as unknown to the agent, so that its exit is not reported.
    fn disown(&mut self, id: u64) {
        if let Some(container) = self.containers.get_mut(&id) {
            container.disowned = true;
        }
    }
}

/// The journal file of each container, by container number.
pub(super) type UnreleasedContainers = BTreeMap<u64, u64>;
