//! Starts a container: its isolation, its cgroups, and a new or reused init.

use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sched::CloneFlags;
use nix::unistd::{Pid, getpid};

use super::super::init::task::{Init, bounds};
use super::super::isolators::cgroups::Group;
use super::super::isolators::{IsolationSpec, Mounts};
use super::super::protocol::journal::JOURNAL_FD;
use super::super::protocol::messages::{Launch, Next};
use super::super::protocol::plan::{Program, startup, task_plan, wrap};
use super::super::sys;
use super::super::sys::{Entrance, Fork, Wrapper};
use super::Launcher;
use super::container::{Container, MemoryWatch};
use super::error::ContainerSpawnError;
use super::exec::fork_beside;
use super::pool::{Kind, Orders};

impl Launcher {
    /// Starts one container under an init.
    pub(in super::super) fn launch(&mut self, launch: Launch) -> Result<(), ContainerSpawnError> {
        let id = launch.id;
        let uuid = uuid::Uuid::try_parse(&launch.name)
            .map_err(|_| ContainerSpawnError::InvalidUuid {
                what: "container name",
                name: launch.name.clone(),
            })?
            .as_u128();
        let beside = match launch.beside {
            Some(number) => {
                let folder = self.sessions.passed();
                Some((
                    number,
                    folder.ok_or(ContainerSpawnError::NotReceived {
                        what: "the container's file descriptor",
                    })?,
                ))
            }
            None => None,
        };
        // Take the descriptor before anything can fail, because it belongs to this request only.
        let network = match launch.network {
            true => Some(
                self.sessions
                    .passed()
                    .ok_or(ContainerSpawnError::NotReceived {
                        what: "the container's network namespace",
                    })?,
            ),
            false => None,
        };
        let shared = (0..launch.n_shared).map(|_| self.sessions.passed());
        let shared: Option<Vec<OwnedFd>> = shared.collect();
        let shared = shared.ok_or(ContainerSpawnError::NotReceived {
            what: "the container's shared volumes",
        })?;
        // A nested container is in its parent's PID namespace only as long as the parent lives.
        let shared_pid = match beside {
            Some(_) => None,
            None => launch.pod.as_deref().map(run_uuid).transpose()?,
        };
        let journal = self.journal.as_mut().ok_or(ContainerSpawnError::NotSetUp)?;
        let file = journal
            .enter()
            .map_err(|error| ContainerSpawnError::Journal { error })?;
        let begun = match beside {
            Some(beside) => self.begin_beside(&launch, uuid, beside),
            None => self.begin(&launch, uuid, (network, shared)),
        };
        let Begun {
            init,
            orders,
            group,
            beside,
        } = match begun {
            Ok(begun) => begun,
            Err(error) => {
                self.isolators.cleanup(&launch.name);
                if let Some(shared_pid) = shared_pid {
                    self.leave_shared_pid(shared_pid);
                }
                if let Some(journal) = &mut self.journal {
                    journal.leave(file);
                }
                return Err(error);
            }
        };
        self.by_pid.insert(init.as_raw(), id);
        self.by_uuid.insert(uuid, id);
        self.unreleased.insert(id, file);
        let container = Container {
            init,
            uuid,
            pid_namespace: self.isolators.pid_namespaces()
                && !launch.has_host_pid()
                && shared_pid.is_none()
                && beside.is_none(),
            shared_pid,
            beside,
            orders,
            recovered: None,
            file,
            disowned: false,
            memory_watch: match &group {
                Some(group) if group.needs_watch() => MemoryWatch::Later(0),
                _ => MemoryWatch::Off,
            },
            group,
            memory_exceeded: false,
            program: Program::of(&launch),
            started: false,
            failure: None,
            ended: None,
            destroying: None,
        };
        self.inside
            .extend(container.beside.map(|parent| (parent, id)));
        self.containers.insert(id, container);
        Ok(())
    }

    fn begin(
        &mut self,
        launch: &Launch,
        uuid: u128,
        (network, shared): (Option<OwnedFd>, Vec<OwnedFd>),
    ) -> Result<Begun, ContainerSpawnError> {
        let (isolation, mut group) = self.isolators.prepare(launch, shared)?;
        match self.begin_behind(launch, uuid, (isolation, network), group.as_ref()) {
            Ok((init, orders)) => Ok(Begun {
                init,
                orders,
                group,
                beside: None,
            }),
            Err(error) => {
                if let Some(group) = &mut group {
                    group.remove();
                }
                Err(error)
            }
        }
    }

    fn wrapper(&self, launch: &Launch) -> Result<Wrapper, Errno> {
        let program = self.own_program.as_ref().map_err(|errno| *errno)?;
        program.wrapper(launch.root.is_some())
    }

    fn begin_behind(
        &mut self,
        launch: &Launch,
        uuid: u128,
        (isolation, network): (IsolationSpec, Option<OwnedFd>),
        group: Option<&Group>,
    ) -> Result<(Pid, Option<Orders>), ContainerSpawnError> {
        let terminal = launch.confinement.as_ref().and_then(|c| c.terminal);
        let kind = Kind::of(launch, &isolation);
        let shared_pid = match launch.pod.as_deref().map(run_uuid).transpose()? {
            Some(shared_pid) => Some(self.shared_pid(shared_pid)?),
            None => None,
        };
        let pid_namespace = isolation.namespaces.contains(CloneFlags::CLONE_NEWPID);
        let (shared_process, shared_pid) = shared_pid.unzip();
        let startup = startup(launch)?;
        let follows = kind.as_ref().filter(|kind| self.idle.has(kind));
        // Open the cgroup files in advance: under an image they are not at the same paths. They may
        // also be read-only for a reused init, and for the second attempt at startup steps.
        let opens = launch.root.is_some() || follows.is_some() || startup.is_some();
        let entrances = match group {
            Some(group) if opens => group.open_entrances()?,
            Some(group) => group.entrances(),
            None => Vec::new(),
        };
        let opened: Vec<_> = entrances.iter().filter_map(Entrance::descriptor).collect();
        let mut task = task_plan(
            launch,
            entrances,
            self.open_files,
            !pid_namespace,
            isolation.hardening,
        )?
        .starting_with(startup)
        .entering(isolation.id_mapped);
        if !launch.wrapper().is_empty() {
            let wrapper = self
                .wrapper(launch)
                .map_err(|errno| ContainerSpawnError::Wrapper { errno })?;
            task = wrap(task, launch, wrapper)?;
        }
        if let Some(kind) = follows
            && let Some(lock) = &self.lock
        {
            let next = Next {
                launch: launch.clone(),
                n_entrances: opened.len() as u64,
            };
            let mut passed = vec![JOURNAL_FD, lock.as_raw_fd()];
            passed.extend(opened);
            passed.extend(isolation.mounts.iter().flat_map(Mounts::trees));
            if let Some((init, orders)) = self.idle.give(kind, &next, &passed) {
                return Ok((init, Some(orders)));
            }
        }
        let (ours, theirs) = kind.and_then(Orders::new).unzip();
        let init = Init {
            container: uuid,
            task,
            logs: bounds(launch),
            terminal: terminal.map(Into::into),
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
            pid_namespace,
            shared_pid,
            bound_to: (!self.outlive).then(getpid),
            open_files: self.open_files,
            orders: theirs,
            renewed: isolation.namespaces - CloneFlags::CLONE_NEWPID,
            sealed: None,
            number: None,
        };
        let forked = match shared_process {
            Some(process) => fork_beside(&process, isolation.namespaces),
            None => sys::fork_into(isolation.namespaces),
        };
        match forked {
            Ok(Fork::Child) => init.run(&mut self.stack),
            Ok(Fork::Parent(pid)) => Ok((pid, ours)),
            Err(errno) => Err(ContainerSpawnError::Fork { errno }),
        }
    }
}

/// Parses the name of an executor run as a uuid.
fn run_uuid(name: &str) -> Result<u128, ContainerSpawnError> {
    uuid::Uuid::try_parse(name)
        .map(|id| id.as_u128())
        .map_err(|_| ContainerSpawnError::InvalidUuid {
            what: "executor's run id",
            name: name.to_owned(),
        })
}

/// A container that has an init.
pub(super) struct Begun {
    pub(in super::super) init: Pid,
    pub(in super::super) orders: Option<Orders>,
    pub(in super::super) group: Option<Group>,
    /// The uuid of its parent container, if it is nested.
    pub(in super::super) beside: Option<u128>,
}
