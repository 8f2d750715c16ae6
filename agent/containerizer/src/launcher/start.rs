//! Starts a container: its isolation, its cgroups, and a new or reused init.

use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sched::CloneFlags;
use nix::unistd::{Pid, getpid};

use super::super::init::task::{ContainerInit, log_settings};
use super::super::isolators::IsolationSpec;
use super::super::isolators::cgroups::ContainerCgroups;
use super::super::protocol::journal::JOURNAL_FD;
use super::super::protocol::messages::{InitReuseRequest, LaunchRequest};
use super::super::protocol::plan::{ProgramDescription, add_wrapper, startup_steps, task_plan};
use super::super::sys;
use super::super::sys::{CgroupJoinHandle, Fork, TaskWrapper};
use super::LauncherProcess;
use super::container::{InitOrigin, LaunchedContainer, MemoryWatch};
use super::error::ContainerSpawnError;
use super::exec::fork_into_pid_namespace;
use super::init_pool::{InitChannel, InitCompatibilityKey};

impl LauncherProcess {
    /// Starts one container under an init.
    pub(in super::super) fn launch(
        &mut self,
        launch: LaunchRequest,
    ) -> Result<(), ContainerSpawnError> {
        let id = launch.id;
        let uuid = uuid::Uuid::try_parse(&launch.name)
            .map_err(|_| ContainerSpawnError::InvalidUuid {
                subject: "container name",
                name: launch.name.clone(),
            })?
            .as_u128();
        let parent_container = match launch.beside {
            Some(number) => {
                let directory = self.sessions.take_fd();
                Some((
                    number,
                    directory.ok_or(ContainerSpawnError::NotReceived {
                        descriptor: "the container's file descriptor",
                    })?,
                ))
            }
            None => None,
        };
        // Take the descriptor before anything can fail, because it belongs to this request only.
        let network = match launch.network {
            true => Some(
                self.sessions
                    .take_fd()
                    .ok_or(ContainerSpawnError::NotReceived {
                        descriptor: "the container's network namespace",
                    })?,
            ),
            false => None,
        };
        let shared = (0..launch.n_shared).map(|_| self.sessions.take_fd());
        let shared: Option<Vec<OwnedFd>> = shared.collect();
        let shared = shared.ok_or(ContainerSpawnError::NotReceived {
            descriptor: "the container's shared volumes",
        })?;
        // A nested container is in its parent's PID namespace only as long as the parent lives.
        let shared_pid = match parent_container {
            Some(_) => None,
            None => launch.pod.as_deref().map(run_uuid).transpose()?,
        };
        let journal = self.journal.as_mut().ok_or(ContainerSpawnError::NotSetUp)?;
        let journal_file = journal
            .reserve()
            .map_err(|error| ContainerSpawnError::Journal { error })?;
        let spawned = match parent_container {
            Some((parent_id, directory)) => self.start_nested(&launch, uuid, parent_id, directory),
            None => match &launch.enclosing {
                Some(parent) => self.start_enclosed(&launch, uuid, parent),
                None => self.start_isolated(&launch, uuid, network, shared),
            },
        };
        let SpawnedContainer {
            init,
            reuse_channel: channel,
            group,
            parent: parent_container,
        } = match spawned {
            Ok(spawned) => spawned,
            Err(error) => {
                self.isolators.cleanup(&launch.name);
                if let Some(shared_pid) = shared_pid {
                    self.leave_shared_pid(shared_pid);
                }
                if let Some(journal) = &mut self.journal {
                    journal.release(journal_file);
                }
                return Err(error);
            }
        };
        self.by_pid.insert(init.as_raw(), id);
        self.by_uuid.insert(uuid, id);
        self.unreleased.insert(id, journal_file);
        let container = LaunchedContainer {
            init,
            uuid,
            pid_namespace: self.isolators.pid_namespaces()
                && !launch.has_host_pid()
                && shared_pid.is_none()
                && parent_container.is_none(),
            shared_pid,
            parent: parent_container,
            reuse_channel: channel,
            origin: InitOrigin::Child,
            journal_file,
            disowned: false,
            memory_watch: match &group {
                Some(group) if group.needs_watch() => MemoryWatch::Later(0),
                _ => MemoryWatch::Off,
            },
            group,
            memory_exceeded: false,
            program: ProgramDescription::for_launch(&launch),
            started: false,
            failure: None,
            ended: None,
            destroying: None,
            keeps_root: false,
        };
        self.nested
            .extend(container.parent.map(|parent| (parent, id)));
        self.containers.insert(id, container);
        Ok(())
    }

    /// Starts a container that is not nested: creates its cgroups and gives it an init.
    fn start_isolated(
        &mut self,
        launch: &LaunchRequest,
        uuid: u128,
        network: Option<OwnedFd>,
        shared: Vec<OwnedFd>,
    ) -> Result<SpawnedContainer, ContainerSpawnError> {
        let (isolation, mut group) = self.isolators.prepare(launch, shared)?;
        match self.spawn_init(launch, uuid, isolation, network, group.as_ref()) {
            Ok((init, channel)) => Ok(SpawnedContainer {
                init,
                reuse_channel: channel,
                group,
                parent: None,
            }),
            Err(error) => {
                if let Some(group) = &mut group {
                    group.remove();
                }
                Err(error)
            }
        }
    }

    /// Starts a container on the host's network, in the cgroups of a running one.
    fn start_enclosed(
        &mut self,
        launch: &LaunchRequest,
        uuid: u128,
        parent: &str,
    ) -> Result<SpawnedContainer, ContainerSpawnError> {
        // `by_uuid` lacks the containers of an earlier launcher.
        let parent = uuid::Uuid::try_parse(parent).ok().map(|it| it.as_u128());
        let mut all = self.containers.iter();
        let id = all.find_map(|(id, it)| (Some(it.uuid) == parent).then_some(*id));
        let parent = id.and_then(|id| self.containers.get_mut(&id));
        let parent = parent.filter(|it| it.ended.is_none() && it.destroying.is_none());
        let mut group = parent.ok_or(ContainerSpawnError::ParentEnded)?.group.take();
        let spawned = (self.isolators.prepare_enclosed(launch, group.as_mut()))
            .map_err(ContainerSpawnError::from)
            .and_then(|isolation| self.spawn_init(launch, uuid, isolation, None, group.as_ref()));
        if let Some(parent) = id.and_then(|id| self.containers.get_mut(&id)) {
            parent.group = group;
        }
        spawned.map(|(init, reuse_channel)| SpawnedContainer {
            init,
            reuse_channel,
            group: None,
            parent: None,
        })
    }

    fn wrapper(&self, launch: &LaunchRequest) -> Result<TaskWrapper, Errno> {
        let program = self.own_program.as_ref().map_err(|errno| *errno)?;
        program.wrapper(launch.root.is_some())
    }

    /// Hands the container to a compatible idle init, or else forks a new one. Returns the PID of
    /// the init, and its channel if it is reusable.
    fn spawn_init(
        &mut self,
        launch: &LaunchRequest,
        uuid: u128,
        mut isolation: IsolationSpec,
        network: Option<OwnedFd>,
        group: Option<&ContainerCgroups>,
    ) -> Result<(Pid, Option<InitChannel>), ContainerSpawnError> {
        let terminal = launch.confinement.as_ref().and_then(|c| c.terminal);
        let key = InitCompatibilityKey::for_launch(launch, &isolation);
        let shared_pid = match launch.pod.as_deref().map(run_uuid).transpose()? {
            Some(shared_pid) => Some(self.shared_pid(shared_pid)?),
            None => None,
        };
        let pid_namespace = isolation.namespaces.contains(CloneFlags::CLONE_NEWPID);
        let (shared_process, shared_pid) = shared_pid.unzip();
        let startup = startup_steps(launch)?;
        let reusable_key = key
            .as_ref()
            .filter(|key| self.idle_inits.contains(key, launch));
        // Open the cgroup files in advance: under an image they are not at the same paths. They may
        // also be read-only for a reused init, and for the second attempt at startup steps.
        let opens_cgroup_files =
            launch.root.is_some() || reusable_key.is_some() || startup.is_some();
        let cgroup_handles = match group {
            Some(group) if opens_cgroup_files => group.open_join_handles()?,
            Some(group) => group.join_handles(),
            None => Vec::new(),
        };
        let opened: Vec<_> = cgroup_handles
            .iter()
            .filter_map(CgroupJoinHandle::descriptor)
            .collect();
        let mut task = task_plan(
            launch,
            cgroup_handles,
            self.open_files,
            !pid_namespace,
            std::mem::take(&mut isolation.hardening),
        )?
        .with_startup(startup);
        if let Some(key) = reusable_key
            && let Some(lock) = &self.lock
        {
            let next = InitReuseRequest {
                launch: launch.clone(),
                n_entrances: opened.len() as u64,
            };
            let mut passed = vec![JOURNAL_FD, lock.as_raw_fd()];
            passed.extend(opened);
            let trees = isolation
                .mounts
                .as_ref()
                .map(|mounts| mounts.trees(launch, group));
            let trees = trees.transpose()?.unwrap_or_default();
            passed.extend(network.iter().chain(&trees).map(AsRawFd::as_raw_fd));
            if let Some((init, channel)) = self.idle_inits.assign(key, &next, &passed) {
                return Ok((init, Some(channel)));
            }
        }
        if !launch.wrapper().is_empty() {
            let wrapper = self
                .wrapper(launch)
                .map_err(|errno| ContainerSpawnError::Wrapper { errno })?;
            task = add_wrapper(task, launch, wrapper)?;
        }
        let task = task.with_user_namespace(isolation.open_root(launch)?);
        let (launcher_end, init_end) = key.and_then(|key| InitChannel::new(key, launch)).unzip();
        let init = ContainerInit {
            container: uuid,
            task,
            logs: log_settings(launch),
            may_be_short: launch.may_be_short(),
            terminal: terminal.map(Into::into),
            stdin_closes: launch.stdin_closes(),
            mounts: isolation.mounts,
            user_namespace: isolation.user_namespace,
            network,
            ipc: isolation.ipc,
            hostname: launch.hostname.clone(),
            stop_signal: match launch.wrapper() {
                [] => (launch.stop_signal > 0).then_some(launch.stop_signal),
                // Only the wrapper gets the signal, and it decides when its command stops.
                _ => Some(libc::SIGTERM),
            },
            task_may_be_root: launch.is_in_image()
                || launch.id_map.is_some()
                || nix::unistd::geteuid().is_root(),
            pid_namespace,
            shared_pid,
            exits_with_launcher: (!self.containers_outlive).then(getpid),
            open_files: self.open_files,
            reuse_channel: init_end,
            recreated_namespaces: isolation.namespaces - CloneFlags::CLONE_NEWPID,
            sealed: None,
            warm_root: None,
            ipc_watch: None,
            host_pid: None,
        };
        let forked = match shared_process {
            Some(process) => fork_into_pid_namespace(&process, isolation.namespaces),
            None => sys::fork_into(isolation.namespaces),
        };
        match forked {
            Ok(Fork::Child) => init.run(&mut self.stack),
            Ok(Fork::Parent(pid)) => Ok((pid, launcher_end)),
            Err(errno) => Err(ContainerSpawnError::Fork { errno }),
        }
    }
}

/// Parses the name of an executor run as a uuid.
fn run_uuid(name: &str) -> Result<u128, ContainerSpawnError> {
    uuid::Uuid::try_parse(name)
        .map(|id| id.as_u128())
        .map_err(|_| ContainerSpawnError::InvalidUuid {
            subject: "executor's run id",
            name: name.to_owned(),
        })
}

/// A container that has an init.
pub(super) struct SpawnedContainer {
    pub(in super::super) init: Pid,
    pub(in super::super) reuse_channel: Option<InitChannel>,
    pub(in super::super) group: Option<ContainerCgroups>,
    /// The uuid of its parent container, if it is nested.
    pub(in super::super) parent: Option<u128>,
}
