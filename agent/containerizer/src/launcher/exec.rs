//! Additional programs in running containers, each supervised by an [`ExecInit`]: sessions and
//! nested containers.
//!
//! A session ends when its program exits, when the agent closes it, or when its container or this
//! launcher exits. Sessions are not persisted, because no client could resume one.
//!
//! A nested container is like any other container of the launcher, except that it uses its parent's
//! isolation and cgroups and is killed with its parent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::super::init::exec::{ExecInit, ExecLifetime, ExecStdio};
use super::super::init::process::DESTROY;
use super::super::init::task::log_settings;
use super::super::isolators::cgroups::ContainerCgroups;
use super::super::isolators::user_namespace_of;
use super::super::protocol::messages::{
    EnterRequest, LaunchFailed, LaunchRequest, SessionExited, TASK_EXITING, launcher_event,
};
use super::super::protocol::plan::{ProgramDescription, failure_message, task_plan};
use super::super::protocol::report::InitReport;
use super::super::sys;
use super::super::sys::Fork;
use super::super::sys::tree;
use super::LauncherProcess;
use super::container::{InitOrigin, LaunchedContainer};
use super::error::ContainerSpawnError;
use super::start::SpawnedContainer;

/// The number of retries after which an exec init that does not exit is killed.
const CLOSE_RETRIES: u32 = 40;

/// Namespaces as `/proc` names them.
const NAMESPACES: [(&str, CloneFlags); 6] = [
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("mnt", CloneFlags::CLONE_NEWNS),
    ("net", CloneFlags::CLONE_NEWNET),
    ("pid", CloneFlags::CLONE_NEWPID),
    ("user", CloneFlags::CLONE_NEWUSER),
    ("uts", CloneFlags::CLONE_NEWUTS),
];

/// The launcher's table of sessions.
#[derive(Debug, Default)]
pub(in super::super) struct LauncherSessions {
    /// Received descriptors that belong to requests which are about to be read.
    attached_fds: VecDeque<OwnedFd>,
    open: BTreeMap<u64, LauncherSession>,
    by_uuid: BTreeMap<u128, u64>,
    by_pid: BTreeMap<i32, u64>,
}

#[derive(Debug)]
struct LauncherSession {
    exec_init: Pid,
    uuid: u128,
    container: u64,
    program: ProgramDescription,
    started: bool,
    /// The `SpawnStage` and the errno, if its program failed.
    failure: Option<(i32, i32)>,
    ended: Option<i32>,
    /// Set while it is being closed: the number of retries so far.
    closing: Option<u32>,
}

impl LauncherSessions {
    /// Queues descriptors that were received over the socket.
    pub(in super::super) fn push_fds(&mut self, descriptors: impl IntoIterator<Item = OwnedFd>) {
        self.attached_fds.extend(descriptors);
    }

    /// Takes the descriptor that came with the current request.
    pub(in super::super) fn take_fd(&mut self) -> Option<OwnedFd> {
        self.attached_fds.pop_front()
    }

    /// Takes the three streams that came with a request to start a session.
    pub(super) fn take_streams(&mut self) -> Result<[OwnedFd; 3], ContainerSpawnError> {
        let mut passed = self.attached_fds.drain(..3.min(self.attached_fds.len()));
        match (passed.next(), passed.next(), passed.next()) {
            (Some(input), Some(output), Some(error)) => Ok([input, output, error]),
            _ => Err(ContainerSpawnError::NotReceived {
                descriptor: "the session's file descriptors",
            }),
        }
    }

    pub(in super::super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// The PIDs of the exec inits.
    pub(in super::super) fn pids(&self) -> impl Iterator<Item = i32> {
        self.by_pid.keys().copied()
    }

    pub(super) fn needs_retry(&self) -> bool {
        self.open.values().any(|session| session.closing.is_some())
    }

    /// Signals again the exec inits that are closing but have not exited yet.
    pub(super) fn retry(&mut self) {
        for session in self.open.values_mut() {
            if let Some(retries) = &mut session.closing {
                *retries += 1;
                if *retries > CLOSE_RETRIES {
                    // Root inside the container may have stopped it.
                    session.kill();
                } else {
                    session.close();
                }
            }
        }
    }

    /// Asks a session's exec init to kill all its processes.
    pub(super) fn close(&mut self, session: u64) {
        if let Some(session) = self.open.get_mut(&session) {
            session.closing.get_or_insert(0);
            session.close();
        }
    }

    /// Closes every session.
    pub(super) fn close_all(&mut self) {
        for session in self.open.values_mut() {
            session.closing.get_or_insert(0);
            session.close();
        }
    }

    /// Kills every session of a container that has ended.
    pub(super) fn kill_for_container(&mut self, container: u64) {
        for session in self.open.values_mut() {
            if session.container == container {
                session.closing.get_or_insert(0);
                session.kill();
            }
        }
    }

    /// Handles a report from an exec init.
    fn on_report(&mut self, uuid: u128, report: InitReport) -> Option<launcher_event::Kind> {
        let id = self.by_uuid.get(&uuid)?;
        let session = self.open.get_mut(id)?;
        match report {
            InitReport::InitStarted(_) => None,
            InitReport::Started => {
                session.started = true;
                Some(launcher_event::Kind::Entered(*id))
            }
            InitReport::Failed { stage, errno } => {
                session.failure = Some((stage, errno));
                None
            }
            InitReport::Ended { status, .. } => {
                session.ended = Some(status);
                None
            }
        }
    }

    /// Handles a reaped child. Returns the event for the agent if the child was an exec init.
    fn on_reaped(&mut self, pid: i32) -> Option<launcher_event::Kind> {
        let id = self.by_pid.remove(&pid)?;
        let session = self.open.remove(&id)?;
        self.by_uuid.remove(&session.uuid);
        Some(match session.failure {
            Some((stage, errno)) => launcher_event::Kind::Refused(LaunchFailed::new(
                id,
                failure_message(&session.program, stage, errno),
            )),
            // It was killed with the container before its program started.
            None if !session.started => {
                launcher_event::Kind::Refused(LaunchFailed::new(id, TASK_EXITING.to_owned()))
            }
            // An exec init that was killed reports nothing.
            None => launcher_event::Kind::Left(SessionExited {
                session: id,
                status: session.ended.unwrap_or(libc::SIGKILL),
            }),
        })
    }
}

impl LauncherSession {
    fn close(&self) {
        // A child keeps its PID until it is reaped.
        let _ = kill(self.exec_init, DESTROY);
    }

    /// Kills the session's processes directly, without the exec init's cooperation.
    fn kill(&self) {
        tree::kill_tree(self.exec_init, &BTreeSet::new());
        let _ = kill(self.exec_init, Signal::SIGKILL);
    }
}

impl LauncherProcess {
    /// Starts a program in a running container.
    pub(in super::super) fn enter(&mut self, enter: EnterRequest) {
        let streams = self.sessions.take_streams();
        let id = enter.session;
        let entered = streams.and_then(|streams| self.try_enter(enter, streams));
        if let Err(error) = entered {
            self.queue_event(launcher_event::Kind::Refused(LaunchFailed::new(
                id,
                error.to_string(),
            )));
        }
    }

    fn try_enter(
        &mut self,
        enter: EnterRequest,
        streams: [OwnedFd; 3],
    ) -> Result<(), ContainerSpawnError> {
        let EnterRequest {
            session,
            name,
            launch,
            terminal,
        } = enter;
        let uuid = uuid::Uuid::try_parse(&name)
            .map_err(|_| ContainerSpawnError::InvalidUuid {
                subject: "session name",
                name,
            })?
            .as_u128();
        let stdio = ExecStdio::Passed { streams, terminal };
        let exec_init = self.exec_init(uuid, launch.id, &launch, stdio, ExecLifetime::Session)?;
        let exec_init = self.fork_exec_init(exec_init)?;
        self.sessions.by_pid.insert(exec_init.as_raw(), session);
        self.sessions.by_uuid.insert(uuid, session);
        let entry = LauncherSession {
            exec_init,
            uuid,
            container: launch.id,
            program: ProgramDescription::for_launch(&launch),
            started: false,
            failure: None,
            ended: None,
            closing: None,
        };
        self.sessions.open.insert(session, entry);
        Ok(())
    }

    /// Builds the exec init that supervises the program of `launch` in a running container.
    fn exec_init(
        &mut self,
        uuid: u128,
        container: u64,
        launch: &LaunchRequest,
        stdio: ExecStdio,
        lifetime: ExecLifetime,
    ) -> Result<ExecInit, ContainerSpawnError> {
        let container = self
            .containers
            .get_mut(&container)
            .filter(|container| container.can_be_entered())
            .ok_or(ContainerSpawnError::Exiting)?;
        // Do not reuse the init: the added program may still be running after the task has exited.
        container.reuse_channel = None;
        let container_uuid = container.uuid;
        let handle = container
            .pidfd()
            .map_err(|_| ContainerSpawnError::Exiting)?;
        let namespaces = foreign_namespaces(container.init)
            .map_err(|error| ContainerSpawnError::InspectNamespaces { error })?;
        // If the pidfd's process is still alive, the PID belonged to the container all along.
        if !is_alive(&handle) {
            return Err(ContainerSpawnError::Exiting);
        }
        let cgroups = self.enclosing_cgroups(container_uuid);
        let cgroup_handles =
            cgroups.map_or_else(|| Ok(Vec::new()), ContainerCgroups::open_join_handles)?;
        let hardening = self.isolators.enter(launch)?;
        let task = task_plan(launch, cgroup_handles, self.open_files, true, hardening)?;
        let user_namespace = match launch.id_map {
            Some(_) => Some(
                self.enclosing_user_namespace(container_uuid)
                    .ok_or(ContainerSpawnError::Exiting)?,
            ),
            None => None,
        };
        let is_on_host = !launch.is_in_image();
        let task = task
            .with_user_namespace(user_namespace)
            .refusing_links(is_on_host);
        Ok(ExecInit {
            uuid,
            container: handle,
            namespaces,
            task,
            stdio,
            lifetime,
        })
    }

    /// The user namespace of the outermost ancestor of the container with this uuid.
    fn enclosing_user_namespace(&self, uuid: u128) -> Option<OwnedFd> {
        let container = self.containers.values().find(|c| c.uuid == uuid)?;
        if let Some(parent) = container.parent {
            return self.enclosing_user_namespace(parent);
        }
        let handle = container.pidfd().ok()?;
        let namespace = user_namespace_of(container.init).ok()?;
        is_alive(&handle).then_some(namespace)
    }

    /// The cgroups of the container with this uuid, or of its nearest ancestor that has any.
    fn enclosing_cgroups(&self, mut uuid: u128) -> Option<&ContainerCgroups> {
        loop {
            let container = self.containers.values().find(|c| c.uuid == uuid)?;
            if let Some(group) = &container.group {
                return Some(group);
            }
            uuid = container.parent?;
        }
    }

    /// Starts a nested container in the running container with this number. It is recorded in the
    /// journal and can survive this launcher.
    pub(super) fn start_nested(
        &mut self,
        launch: &LaunchRequest,
        uuid: u128,
        parent: u64,
        directory: OwnedFd,
    ) -> Result<SpawnedContainer, ContainerSpawnError> {
        // Use the host's `/dev/null`, because the container's could be anything.
        let null = File::open("/dev/null");
        let null = null.map_err(|error| ContainerSpawnError::OpenDevNull { error })?;
        let stdio = ExecStdio::Logged {
            empty_stdin: null.into(),
            directory,
            log_settings: log_settings(launch),
        };
        let lifetime = ExecLifetime::Container {
            outlives_launcher: self.containers_outlive,
        };
        let exec_init = self.exec_init(uuid, parent, launch, stdio, lifetime)?;
        let init = self.fork_exec_init(exec_init)?;
        let parent_uuid = self.containers.get(&parent).map(|parent| parent.uuid);
        Ok(SpawnedContainer {
            init,
            reuse_channel: None,
            group: None,
            parent: parent_uuid,
        })
    }

    /// Kills all containers nested in this one, which has terminated.
    pub(super) fn kill_nested(&mut self, uuid: u128) {
        for (_, id) in self.nested.range((uuid, 0)..=(uuid, u64::MAX)) {
            let Some(container) = self.containers.get_mut(id) else {
                continue;
            };
            container.destroying.get_or_insert(0);
            if container.pidfd().is_ok_and(|handle| is_alive(&handle)) {
                tree::kill_tree(container.init, &BTreeSet::new());
            }
            let _ = container.signal(Signal::SIGKILL);
        }
    }

    /// Forks into the container's PID namespace, if it has one. Only the child enters it: this
    /// process and its later children stay in their own.
    fn fork_exec_init(&mut self, exec_init: ExecInit) -> Result<Pid, ContainerSpawnError> {
        let enters_pids = exec_init.namespaces.contains(CloneFlags::CLONE_NEWPID);
        let forked = if enters_pids {
            fork_into_pid_namespace(&exec_init.container, CloneFlags::empty())
        } else {
            sys::fork_into(CloneFlags::empty())
        };
        match forked {
            Ok(Fork::Child) => exec_init.run(&mut self.stack),
            Ok(Fork::Parent(pid)) => Ok(pid),
            // A PID namespace whose first process has exited accepts no new processes.
            Err(Errno::ENOMEM) => Err(ContainerSpawnError::Exiting),
            Err(errno) => Err(ContainerSpawnError::Enter { errno }),
        }
    }

    /// Handles a report from a session's exec init.
    pub(super) fn on_session_report(&mut self, uuid: u128, report: InitReport) {
        if let Some(kind) = self.sessions.on_report(uuid, report) {
            self.queue_event(kind);
        }
    }

    /// Handles the exit of a child that is not a container's init.
    pub(super) fn on_exec_init_reaped(&mut self, pid: i32) {
        if let Some(kind) = self.sessions.on_reaped(pid) {
            self.queue_event(kind);
        }
    }
}

/// Forks into the pid namespace of a process and into new `namespaces`; the child is not dumpable.
pub(super) fn fork_into_pid_namespace(
    process: &OwnedFd,
    namespaces: CloneFlags,
) -> Result<Fork, Errno> {
    let to_errno = |error: io::Error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO));
    let launcher_namespace = File::open("/proc/self/ns/pid").map_err(to_errno)?;
    // Root in the container can see the child before the child can protect itself, so this
    // program's file and memory must already be inaccessible (runc's CVE-2019-5736).
    let dumpable = prctl::get_dumpable().unwrap_or(true);
    setns(process.as_fd(), CloneFlags::CLONE_NEWPID)?;
    let _ = prctl::set_dumpable(false);
    let forked = sys::fork_into(namespaces);
    if matches!(forked, Ok(Fork::Child)) {
        return forked;
    }
    let _ = prctl::set_dumpable(dumpable);
    if setns(launcher_namespace.as_fd(), CloneFlags::CLONE_NEWPID).is_err() {
        // Every later container would start inside this one. The agent starts another launcher,
        // which recovers the containers.
        sys::exit_now(1);
    }
    forked
}

impl LaunchedContainer {
    pub(super) fn can_be_entered(&self) -> bool {
        self.started && self.ended.is_none() && self.destroying.is_none()
    }

    /// A pidfd for its init.
    pub(in super::super) fn pidfd(&self) -> io::Result<OwnedFd> {
        match &self.origin {
            // A child keeps its PID until it is reaped.
            InitOrigin::Child => Ok(sys::pidfd_open(self.init.as_raw())?),
            InitOrigin::Recovered(handle) => handle.try_clone(),
            InitOrigin::RecoveredTerminated => Err(Errno::ESRCH.into()),
        }
    }
}

/// Whether the process of a pidfd is still running.
pub(super) fn is_alive(handle: &OwnedFd) -> bool {
    let mut waiting = [PollFd::new(handle.as_fd(), PollFlags::POLLIN)];
    poll(&mut waiting, PollTimeout::ZERO) == Ok(0)
}

/// The namespaces in which a process differs from this one.
pub(super) fn foreign_namespaces(pid: Pid) -> io::Result<CloneFlags> {
    let mut foreign = CloneFlags::empty();
    for (name, flag) in NAMESPACES {
        let namespace_id = |process: &str| {
            let namespace = fs::metadata(format!("/proc/{process}/ns/{name}"))?;
            Ok::<_, io::Error>((namespace.dev(), namespace.ino()))
        };
        if namespace_id(&pid.to_string())? != namespace_id("self")? {
            foreign |= flag;
        }
    }
    Ok(foreign)
}
