//! The launcher process: single-threaded, without an async runtime, with one container init for
//! each running task.
//!
//! It receives requests on a socket, forks inits, collects their reports from one pipe, reaps them
//! and cleans up after them. It exits with its agent. Containers survive unless the agent is
//! configured otherwise, and the next agent's launcher finds them in the journal
//! ([`self::recover`]). So the launcher is never the only holder of essential state and can be
//! killed at any time.
//!
//! - `start`, `exit`: starting a container and handling its exit. `container`: the state of one
//!   container.
//! - `recover`: containers that an earlier launcher started.
//! - `init_pool`: inits that are reused for successive containers.
//! - `exec`: additional programs in containers. `attach`: the terminal that a task was started
//!   with.
//! - `shared_pid`: PID namespaces that several containers share.
//!
//! The agent's core decides what to start and when to kill it.
//!
//! The agent refers to a container by a number (`id`), and inits and the journal refer to it by its
//! uuid. A *retry* is one pass of the launcher's periodic work, about every `RETRY_INTERVAL`;
//! timeouts here count retries.

mod attach;
mod container;
mod error;
mod exec;
mod exit;
mod init_pool;
mod recover;
mod shared_pid;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io::{self, IoSliceMut, Write};
use std::os::fd::{AsFd, AsRawFd, IntoRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::prctl;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use nix::unistd::{pipe2, setsid};

use super::init::process::{BASE_MOUNTS_FD, DESTROY, REPORT_FD, TERMINATE};
use super::isolators::ActiveIsolators;
use super::isolators::cgroups::{ContainerCgroups, OomCause};
use super::protocol::journal::{ContainerJournal, JOURNAL_FD};
use super::protocol::messages::{
    LaunchFailed, LauncherEvent, LauncherReady, LauncherRequest, LauncherSetup, MessageBuffer,
};
use super::protocol::messages::{encode_framed, launcher_event, launcher_request};
use super::protocol::report;
use super::sys;
use super::sys::ChildStack;
use container::{LaunchedContainer, MemoryWatch, watch_memory};
use exec::LauncherSessions;
use init_pool::IdleInitPool;
use recover::{LockedJournal, UnreleasedContainers};
use shared_pid::SharedPids;

/// How many requests are handled before other events are checked, so that reaping keeps up with
/// forking.
const REQUESTS_PER_TURN: usize = 16;
/// The size of one read: a whole number of report records.
const BUFFER_LEN: usize = 16 * 1024 / report::LEN * report::LEN;
/// The retry interval for inits without a PID namespace that have not killed their trees yet, and
/// for cgroups that could not be removed.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The number of retries after which a container's memory limit is monitored.
const WATCH_RETRIES: u32 = 1;
/// The number of retries after which an init that does not exit is killed.
const DESTROY_RETRIES: u32 = 40;

/// The launcher's process name. The kernel keeps 15 bytes.
pub(super) const NAME: &str = "allot-launcher";

const TOKEN_SOCKET: u64 = u64::MAX;
const TOKEN_REPORTS: u64 = u64::MAX - 1;
const TOKEN_CHILDREN: u64 = u64::MAX - 2;
/// Combined with a container's number: its init, which is not a child of this launcher, has exited.
pub(super) const TOKEN_RECOVERED: u64 = 1 << 63;

/// Runs the launcher on the socket `socket_fd` until the agent is gone; returns the exit status.
///
/// The calling process must do nothing else and must not have started any thread.
#[must_use]
pub fn launcher_main(socket_fd: i32) -> i32 {
    launcher_main_with(socket_fd, None)
}

/// As [`launcher_main`], with a starter for the wrappers of tasks.
#[must_use]
pub fn launcher_main_with(socket_fd: i32, starter: Option<sys::WrapperStarter>) -> i32 {
    match LauncherProcess::new(socket_fd, starter).and_then(|mut launcher| launcher.run()) {
        Ok(()) => 0,
        Err(error) => {
            // The launcher inherits the agent's standard error, which is the only way left to
            // report this.
            let _ = writeln!(io::stderr(), "the launcher exited: {error}");
            1
        }
    }
}

pub(super) struct LauncherProcess {
    socket: UnixStream,
    inbox: MessageBuffer,
    /// The read buffer. It is not on the stack, because after each fork every page that is written
    /// again costs a fault.
    pub(super) buffer: Box<[u8]>,
    outbox: Vec<u8>,
    /// Whether the socket accepted only part of the outbox.
    waits_to_send: bool,
    pub(super) epoll: Epoll,
    pub(super) children: SignalFd,
    pub(super) reports: OwnedFd,
    pub(super) stack: ChildStack,
    /// The soft and hard limits on open files for tasks: those that the launcher was started with.
    pub(super) open_files: (u64, u64),
    pub(super) agent_gone: bool,
    /// Whether containers survive the launcher.
    pub(super) containers_outlive: bool,
    /// Held until exit, so that no other launcher starts containers meanwhile.
    pub(super) lock: Option<File>,
    pub(super) journal: Option<ContainerJournal>,
    pub(super) isolators: ActiveIsolators,
    pub(super) containers: BTreeMap<u64, LaunchedContainer>,
    /// The nested containers, each as its parent's uuid and its own number.
    pub(super) nested: BTreeSet<(u128, u64)>,
    pub(super) sessions: LauncherSessions,
    pub(super) shared_pids: SharedPids,
    pub(super) by_uuid: BTreeMap<u128, u64>,
    pub(super) by_pid: BTreeMap<i32, u64>,
    /// Inits without a container.
    pub(super) idle_inits: IdleInitPool,
    /// Opened before the launcher leaves the mount namespace that its executable belongs to.
    pub(super) own_program: nix::Result<sys::OwnProgram>,
    /// The containers whose exit the agent has not persisted yet.
    pub(super) unreleased: UnreleasedContainers,
    /// The cgroups that the kernel could not remove yet.
    pub(super) leftover_groups: Vec<ContainerCgroups>,
}

impl LauncherProcess {
    fn new(socket_fd: i32, starter: Option<sys::WrapperStarter>) -> io::Result<Self> {
        let _ = prctl::set_name(&CString::new(NAME).unwrap_or_default());
        // Only the agent handles a Ctrl-C on its terminal.
        let _ = setsid();
        // Orphans of killed inits become the launcher's children instead of escaping.
        prctl::set_child_subreaper(true)?;
        SigSet::all().thread_block()?;
        sys::default_signals();
        let inherited_fd = sys::adopt_fd(socket_fd)?;
        let socket = UnixStream::from(sys::dup_above(inherited_fd.as_fd(), 10)?);
        // The agent hands the socket over as standard input, which tasks must not see.
        let null = File::open("/dev/null")?;
        if socket_fd == 0 {
            let _ = inherited_fd.into_raw_fd();
        } else {
            drop(inherited_fd);
        }
        sys::move_fd_to(null.into(), 0)?;
        // Reserve this descriptor number for the journal.
        sys::move_fd_to(File::open("/dev/null")?.into(), JOURNAL_FD)?;
        let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
        let reports = sys::dup_above(read_end.as_fd(), 10)?;
        let write_end = sys::dup_above(write_end.as_fd(), 10)?;
        drop(read_end);
        // Inits wait when the pipe is full, rather than lose a report.
        nix::fcntl::fcntl(&write_end, nix::fcntl::FcntlArg::F_SETFL(OFlag::empty()))?;
        sys::move_fd_to(write_end, REPORT_FD)?;
        socket.set_nonblocking(true)?;
        let mut chld = SigSet::empty();
        chld.add(Signal::SIGCHLD);
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        let children = SignalFd::with_flags(&chld, flags)?;
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let readable = |token| EpollEvent::new(EpollFlags::EPOLLIN, token);
        epoll.add(&socket, readable(TOKEN_SOCKET))?;
        epoll.add(&reports, readable(TOKEN_REPORTS))?;
        epoll.add(&children, readable(TOKEN_CHILDREN))?;
        // An init puts descriptors on these numbers, so nothing that it inherits may have them.
        while let Ok(null) = File::open("/dev/null")
            && null.as_raw_fd() <= BASE_MOUNTS_FD
        {
            let _ = null.into_raw_fd();
        }
        let open_files = getrlimit(Resource::RLIMIT_NOFILE)?;
        // Each container may use one of the launcher's descriptors.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, open_files.1, open_files.1);
        Ok(Self {
            socket,
            inbox: MessageBuffer::default(),
            buffer: vec![0; BUFFER_LEN].into(),
            outbox: Vec::new(),
            waits_to_send: false,
            epoll,
            children,
            reports,
            stack: ChildStack::new(),
            open_files,
            agent_gone: false,
            containers_outlive: false,
            lock: None,
            journal: None,
            isolators: ActiveIsolators::none(),
            containers: BTreeMap::new(),
            nested: BTreeSet::new(),
            sessions: LauncherSessions::default(),
            shared_pids: SharedPids::default(),
            by_uuid: BTreeMap::new(),
            by_pid: BTreeMap::new(),
            idle_inits: IdleInitPool::default(),
            own_program: sys::OwnProgram::open(starter),
            unreleased: BTreeMap::new(),
            leftover_groups: Vec::new(),
        })
    }

    /// The event loop. Returns once the agent is gone and no session or container needs the
    /// launcher.
    fn run(&mut self) -> io::Result<()> {
        let mut events = [EpollEvent::empty(); 64];
        let mut more_requests = false;
        let mut busy_turns = 0;
        while !(self.agent_gone
            && self.sessions.is_empty()
            && (self.containers_outlive || self.containers.is_empty()))
        {
            let timeout = if more_requests {
                EpollTimeout::ZERO
            } else if self.needs_retry() {
                EpollTimeout::try_from(RETRY_INTERVAL).unwrap_or(EpollTimeout::ZERO)
            } else {
                EpollTimeout::NONE
            };
            let n_ready = match self.epoll.wait(&mut events, timeout) {
                Err(Errno::EINTR) => 0,
                other => other?,
            };
            // Under load the timeout never expires, so a fixed number of busy turns counts as one
            // timeout.
            busy_turns = if n_ready == 0 { 0 } else { busy_turns + 1 };
            let idle = (n_ready == 0 && !more_requests) || busy_turns % 256 == 255;
            let (mut has_reports, mut has_exits) = (false, false);
            for event in events.iter().take(n_ready) {
                match event.data() {
                    TOKEN_SOCKET => self.receive(event.events()),
                    TOKEN_REPORTS => has_reports = true,
                    TOKEN_CHILDREN => has_exits = true,
                    token if token & TOKEN_RECOVERED != 0 => {
                        self.on_recovered_ended(token & !TOKEN_RECOVERED);
                    }
                    id => self.on_oom_event(id),
                }
            }
            // `wait4` visits every child, so it is not called for each request.
            if has_exits || idle {
                self.reap();
            } else if has_reports {
                self.read_reports();
            }
            if idle {
                self.retry();
            }
            more_requests = self.handle_requests()?;
            self.send();
        }
        if self.containers.is_empty() {
            self.isolators.tear_down();
        }
        Ok(())
    }

    /// Reads bytes and descriptors from the agent's socket, and detects that the agent is gone.
    fn receive(&mut self, flags: EpollFlags) {
        if !flags.intersects(EpollFlags::EPOLLIN | EpollFlags::EPOLLHUP | EpollFlags::EPOLLERR) {
            return;
        }
        // A container's volumes, its network and IPC namespaces, and its `/dev/shm`.
        let mut control = nix::cmsg_space!([RawFd; allotment_images::run_options::VOLUMES_MAX + 3]);
        let mut parts = [IoSliceMut::new(&mut self.buffer)];
        let received = recvmsg::<()>(
            self.socket.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::MSG_CMSG_CLOEXEC,
        );
        let n = match received {
            Ok(message) => {
                for control in message.cmsgs().into_iter().flatten() {
                    if let ControlMessageOwned::ScmRights(fds) = control {
                        let passed = fds.into_iter().map(sys::adopt_fd);
                        self.sessions.push_fds(passed.filter_map(Result::ok));
                    }
                }
                message.bytes
            }
            Err(Errno::EAGAIN | Errno::EINTR) => return,
            Err(_) => 0,
        };
        if n == 0 {
            return self.on_agent_gone();
        }
        self.inbox.extend(self.buffer.get(..n).unwrap_or_default());
    }

    fn on_agent_gone(&mut self) {
        if self.agent_gone {
            return;
        }
        self.agent_gone = true;
        self.outbox.clear();
        let _ = self.epoll.delete(&self.socket);
        self.idle_inits.clear();
        // The sessions' clients were connected through the agent.
        self.sessions.close_all();
        if self.containers_outlive {
            return;
        }
        let ids: Vec<u64> = self.containers.keys().copied().collect();
        for id in ids {
            self.destroy(id);
        }
    }

    /// Handles a batch of requests. Returns true if more may be pending.
    fn handle_requests(&mut self) -> io::Result<bool> {
        for _ in 0..REQUESTS_PER_TURN {
            let request: Option<LauncherRequest> = self.inbox.next().map_err(io::Error::other)?;
            let Some(request) = request else {
                return Ok(false);
            };
            if self.agent_gone {
                continue;
            }
            match request.kind {
                Some(launcher_request::Kind::SetUp(set_up)) => self.set_up(&set_up),
                Some(launcher_request::Kind::Launch(launch)) => {
                    let id = launch.id;
                    if let Err(error) = self.launch(launch) {
                        self.queue_event(launcher_event::Kind::Failed(LaunchFailed::new(
                            id,
                            error.to_string(),
                        )));
                    }
                }
                Some(launcher_request::Kind::Terminate(id)) => {
                    if let Some(container) = self.containers.get_mut(&id) {
                        let _ = container.signal(TERMINATE);
                    }
                }
                Some(launcher_request::Kind::Destroy(id)) => self.destroy(id),
                Some(launcher_request::Kind::Release(id)) => self.release(id),
                Some(launcher_request::Kind::Enter(enter)) => self.enter(enter),
                Some(launcher_request::Kind::CloseSession(session)) => self.sessions.close(session),
                Some(launcher_request::Kind::Attach(id)) => self.attach(id),
                Some(launcher_request::Kind::OpenTerminal(id)) => self.open_terminal(id),
                Some(launcher_request::Kind::Resize(resize)) => {
                    if let Some(container) = self.containers.get_mut(&resize.id) {
                        self.isolators.resize(&resize, container.group.as_mut());
                    }
                }
                None => {}
            }
        }
        Ok(true)
    }

    /// Locks the journal, probes the isolators, recovers earlier containers and answers with
    /// `Ready`.
    fn set_up(&mut self, set_up: &LauncherSetup) {
        let mut ready = LauncherReady::default();
        let directory = Path::new(OsStr::from_bytes(&set_up.journal));
        let locked_journal = match LockedJournal::acquire(directory) {
            Ok(locked_journal) => locked_journal,
            Err(error) => {
                ready.refused = Some(error.to_string());
                return self.queue_event(launcher_event::Kind::Ready(ready));
            }
        };
        self.containers_outlive = set_up.outlive;
        let (isolators, probes) =
            ActiveIsolators::set_up(set_up, &recover::wanted_container_names(set_up));
        self.isolators = isolators;
        ready.isolators = probes;
        ready.n_damaged = locked_journal.n_damaged();
        let (lock, journal, history) = locked_journal.into_parts();
        self.lock = Some(lock);
        self.journal = Some(journal);
        // The agent expects `Ready` before all other events.
        let queued = std::mem::take(&mut self.outbox);
        ready.n_unknown = self.recover_all(&set_up.recover, history);
        let recovered = std::mem::replace(&mut self.outbox, queued);
        self.queue_event(launcher_event::Kind::Ready(ready));
        self.outbox.extend(recovered);
    }

    /// Starts monitoring the memory limits of containers that have run for a short while.
    fn watch_limits(&mut self) {
        let mut hit = Vec::new();
        for (id, container) in &mut self.containers {
            let MemoryWatch::Later(retries) = &mut container.memory_watch else {
                continue;
            };
            *retries += 1;
            let Some(group) = container
                .group
                .as_ref()
                .filter(|_| *retries > WATCH_RETRIES)
            else {
                continue;
            };
            group.close_files();
            container.memory_watch = watch_memory(&self.epoll, &mut self.isolators, group, *id);
            // This also detects a limit that was hit before monitoring started.
            let cause = group.memory_report().and_then(|report| report.oom_cause);
            if cause == Some(OomCause::Container) {
                hit.push(*id);
            }
        }
        for id in hit {
            self.on_memory_limit(id);
        }
    }

    /// Handles an OOM notification, caused by this container's limit or by an ancestor's.
    fn on_oom_event(&mut self, id: u64) {
        if let Some(container) = self.containers.get_mut(&id)
            && let MemoryWatch::On(monitor) = &mut container.memory_watch
            && self.isolators.hit_own_limit(monitor)
        {
            self.on_memory_limit(id);
        }
    }

    fn on_memory_limit(&mut self, id: u64) {
        if let Some(container) = self.containers.get_mut(&id) {
            container.memory_watch = MemoryWatch::Off;
            container.memory_exceeded = true;
            self.destroy(id);
        }
    }

    /// Asks the init to kill the container. The init itself is not killed, because it must still
    /// write the task's last output.
    pub(super) fn destroy(&mut self, id: u64) {
        if let Some(container) = self.containers.get_mut(&id) {
            container.destroying.get_or_insert(0);
            let _ = container.signal(DESTROY);
        }
    }

    /// Releases a container's journal records after the agent has persisted its exit.
    fn release(&mut self, id: u64) {
        if let (Some(file), Some(journal)) = (self.unreleased.remove(&id), &mut self.journal) {
            journal.release(file);
        }
    }

    fn needs_retry(&self) -> bool {
        !self.leftover_groups.is_empty()
            || !self.idle_inits.is_empty()
            || self.isolators.has_spares()
            || self.sessions.needs_retry()
            || self
                .containers
                .values()
                .any(|c| c.destroying.is_some() || c.is_starting_recovered() || c.is_unwatched())
    }

    /// Retries unfinished kills and failed cgroup removals, and runs other periodic work.
    fn retry(&mut self) {
        self.idle_inits.trim();
        self.leftover_groups.append(&mut self.isolators.trim());
        self.leftover_groups.retain_mut(|group| {
            group.kill_members();
            !group.remove()
        });
        self.poll_recovered_starts();
        self.watch_limits();
        self.sessions.retry();
        for container in self.containers.values_mut() {
            if let Some(retries) = &mut container.destroying {
                *retries += 1;
                // An unresponsive init (stuck in an exec on a dead network file system) is killed
                // first. Its orphans become the launcher's children.
                let signal = if *retries > DESTROY_RETRIES {
                    Signal::SIGKILL
                } else {
                    DESTROY
                };
                let _ = container.signal(signal);
            }
        }
    }

    pub(super) fn queue_event(&mut self, kind: launcher_event::Kind) {
        if !self.agent_gone {
            encode_framed(&LauncherEvent { kind: Some(kind) }, &mut self.outbox);
        }
    }

    /// Sends as much as the socket accepts. The rest stays queued; it is at most a few messages for
    /// each container, and the agent limits those.
    fn send(&mut self) {
        while !self.outbox.is_empty() {
            match self.socket.write(&self.outbox) {
                Ok(n) => drop(self.outbox.drain(..n)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => return self.on_agent_gone(),
            }
        }
        if self.agent_gone {
            return;
        }
        let waits = !self.outbox.is_empty();
        if waits != self.waits_to_send {
            self.waits_to_send = waits;
            let mut interest = EpollFlags::EPOLLIN;
            interest.set(EpollFlags::EPOLLOUT, waits);
            let mut event = EpollEvent::new(interest, TOKEN_SOCKET);
            let _ = self.epoll.modify(&self.socket, &mut event);
        }
    }
}
