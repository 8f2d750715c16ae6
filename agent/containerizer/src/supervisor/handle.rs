//! The containerizer's interface for the agent's loop: commands in, events out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::ContainerEventSender;
use super::LauncherSupervisor;
use super::containers::LiveContainers;
use super::devices::GrantedDevices;
use super::exec::{SessionStartRequest, SessionStarter};
use super::launch_error::LaunchError;
use super::permissions;
use super::process::{LauncherConnection, LauncherError};
use super::provision::{ProvisionedResources, Provisioner};
use super::user::ContainerUser;
use crate::fetcher::Fetcher;
use crate::isolation::{Isolation, Isolator, IsolatorSettings};
use crate::launcher_command::LauncherCommand;
use crate::spec::{ContainerId, ContainerLaunch, RecoveredContainer};

/// The capacity of the command queue. The core's loop waits when it is full; the launcher's events
/// are always read.
const QUEUE_LEN: usize = 1024;

/// The containerizer's configuration.
#[derive(Debug, Clone)]
pub struct ContainerizerSettings {
    pub launcher: LauncherCommand,
    pub isolation: Isolation,
    /// The agent's component of cgroup paths.
    pub cgroup: String,
    pub work_dir: PathBuf,
    pub switch_user: bool,
    pub pids_max: u64,
    pub isolators: IsolatorSettings,
    /// Tasks of ordinary users without an image may create user namespaces, and get `/dev/fuse`.
    pub allows_user_namespaces: bool,
    pub fetches_max: usize,
    pub fetcher: Fetcher,
    pub provisioner: Provisioner,
    pub tasks_outlive_agent: bool,
}

impl ContainerizerSettings {
    /// Whether sandboxes are measured and tasks that exceed their disk limit are killed.
    pub(super) fn limits_disk(&self) -> bool {
        self.isolation.wanted().contains(&Isolator::DiskDu) && self.isolators.enforce_disk_quota
    }
}

/// A command from the core to the containerizer.
#[derive(Debug)]
pub(crate) enum ContainerizerCommand {
    Start(Box<ContainerLaunch>),
    Terminate(ContainerId),
    Destroy(ContainerId),
    /// The container's exit has been persisted.
    Release(ContainerId),
    /// Change a container's resource limits.
    Resize(ContainerResize),
    /// Fetching and provisioning for a container have finished or failed.
    Staged(
        Box<PreparedContainer>,
        Result<Option<Box<ProvisionedResources>>, LaunchError>,
    ),
    /// Start an additional program in a running container.
    Enter(Box<SessionStartRequest>),
    /// This session no longer has a receiver.
    CloseSession(u64),
    /// Send the terminal of this container's task through the socket.
    Attach(ContainerId, OwnedFd),
    /// Send a new terminal of this container through the socket.
    OpenTerminal(ContainerId, OwnedFd),
}

/// The new resource limits of a running container.
#[derive(Debug)]
pub struct ContainerResize {
    pub container: ContainerId,
    pub cpus_milli: u64,
    pub memory_bytes: u64,
    /// `None`: its sandbox is not measured.
    pub disk_limit_bytes: Option<u64>,
}

/// A container with its sandbox.
#[derive(Debug)]
pub(crate) struct PreparedContainer {
    pub(in super::super) launch: ContainerLaunch,
    pub(in super::super) user: ContainerUser,
    pub(in super::super) sandbox: PathBuf,
    pub(super) devices: GrantedDevices,
    /// For a nested container, its open sandbox directory, in which files are created.
    pub(in super::super) sandbox_fd: Option<OwnedFd>,
    /// Set once its project is staged.
    pub(super) project: crate::fetcher::StagedProject,
}

/// How the agent reaches a container's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortRoute {
    /// On this machine's loopback address.
    Loopback,
    At(IpAddr),
    /// On the loopback address, through a published port.
    Published(allotment_network::HostPortMapping),
}

/// A running containerizer.
#[derive(Debug)]
pub struct Containerizer {
    commands: mpsc::Sender<ContainerizerCommand>,
    live: Arc<Mutex<LiveContainers>>,
    switch_user: bool,
    /// Stops the supervisor when it is used or dropped.
    stop: oneshot::Sender<()>,
    supervisor: JoinHandle<()>,
    /// The isolators that are active.
    pub isolation: Vec<Isolator>,
    /// For each requested isolator, what it enforces or why it is unavailable.
    pub probes: Vec<(Isolator, Result<String, String>)>,
}

impl Containerizer {
    /// Starts a launcher, which recovers the containers of an earlier run. Container events are
    /// sent to `inputs`.
    pub async fn start(
        settings: ContainerizerSettings,
        recovered_containers: Vec<RecoveredContainer>,
        inputs: ContainerEventSender,
    ) -> Result<Self, LauncherError> {
        let (work_dir, running) = (settings.work_dir.clone(), recovered_containers.clone());
        let _ =
            tokio::task::spawn_blocking(move || permissions::secure_work_dir(&work_dir, &running))
                .await;
        let mut live = LiveContainers::default();
        for container in recovered_containers {
            let mut sandbox = settings.work_dir.join(&container.sandbox);
            if let Some(nesting) = &container.nested {
                sandbox.push(nesting.directory());
            }
            let within = (container.group_run.as_ref(), container.nested.as_ref());
            live.add(&container.container, sandbox, true, within);
            let provided = settings.provisioner.recover(&container.container).await;
            if let Some((_, recovered)) = live.get(&container.container) {
                recovered.is_provisioned = provided.is_some();
                recovered.provided = provided;
                recovered.disk_limit_bytes = container
                    .disk_limit_bytes
                    .filter(|_| settings.limits_disk());
            }
        }
        let wanted: Vec<Isolator> = settings.isolation.wanted().into_iter().collect();
        let (launcher, mut probes) =
            LauncherConnection::start(&settings, &wanted, live.to_recover()).await?;
        probes.extend(in_agent_isolators(&wanted));
        let missing: Vec<(Isolator, String)> = probes
            .iter()
            .filter_map(|(isolator, probe)| Some((*isolator, probe.clone().err()?)))
            .collect();
        let required = missing
            .iter()
            .find(|(i, _)| settings.isolation.requires(*i));
        if let Some((isolator, reason)) = required {
            let (isolator, reason) = (*isolator, reason.clone());
            launcher.shut_down().await;
            return Err(LauncherError::Isolation {
                wanted: settings.isolation.clone(),
                isolator,
                reason,
            });
        }
        for (isolator, probe) in &probes {
            match probe {
                Ok(enforces) => tracing::info!(%isolator, %enforces, "isolator active"),
                Err(reason) => tracing::info!(%isolator, %reason, "isolator missing"),
            }
        }
        let isolation: Vec<Isolator> = probes
            .iter()
            .filter_map(|(isolator, probe)| probe.is_ok().then_some(*isolator))
            .collect();
        let (commands, command_queue) = mpsc::channel(QUEUE_LEN);
        let (stop, stopped) = oneshot::channel();
        let switch_user = settings.switch_user;
        let supervisor =
            LauncherSupervisor::new(settings, isolation.clone(), live, inputs, commands.clone());
        Ok(Self {
            commands,
            live: supervisor.live(),
            switch_user,
            stop,
            supervisor: tokio::spawn(supervisor.run(launcher, command_queue, stopped)),
            isolation,
            probes,
        })
    }

    /// Queues the start of a container.
    pub async fn launch(&self, launch: Box<ContainerLaunch>) {
        self.send(ContainerizerCommand::Start(launch)).await;
    }

    /// Queues a SIGTERM for all processes of a container.
    pub async fn terminate(&self, id: ContainerId) {
        self.send(ContainerizerCommand::Terminate(id)).await;
    }

    /// Queues a SIGKILL for all processes of a container, or the end of its preparation.
    pub async fn destroy(&self, id: ContainerId) {
        self.send(ContainerizerCommand::Destroy(id)).await;
    }

    /// Queues the release of a container whose exit has been persisted.
    pub async fn release(&self, id: ContainerId) {
        self.send(ContainerizerCommand::Release(id)).await;
    }

    /// Queues a change of a container's resource limits.
    pub async fn resize(&self, resize: ContainerResize) {
        self.send(ContainerizerCommand::Resize(resize)).await;
    }

    async fn send(&self, command: ContainerizerCommand) {
        // This fails only if the supervisor is gone, and then the agent is stopping.
        let _ = self.commands.send(command).await;
    }

    /// How to reach a container's port; `None` if it is unreachable.
    pub fn port_route(&self, id: &ContainerId, port: u16) -> Option<PortRoute> {
        let mut live = self.live.lock().unwrap_or_else(PoisonError::into_inner);
        let provided = live.get(id).and_then(|(_, c)| c.provided.as_ref());
        match provided {
            Some(provided) if provided.is_unreachable => None,
            Some(ProvisionedResources {
                rootless_network: Some(rootless),
                ..
            }) => rootless.published(port).map(PortRoute::Published),
            Some(ProvisionedResources {
                address: Some(address),
                ..
            }) => Some(PortRoute::At(*address)),
            _ => Some(PortRoute::Loopback),
        }
    }

    /// A container's own address; `None` on the host's network.
    pub fn own_address(&self, id: &ContainerId) -> Option<IpAddr> {
        let mut live = self.live.lock().unwrap_or_else(PoisonError::into_inner);
        live.get(id)?.1.provided.as_ref()?.address
    }

    /// The bytes in each sandbox that has a disk limit, at its last measurement.
    pub fn disk_usage(&self) -> BTreeMap<ContainerId, u64> {
        let live = self.live.lock().unwrap_or_else(PoisonError::into_inner);
        live.disk_usage()
    }

    /// A handle that starts additional programs in running containers.
    pub fn sessions(&self) -> SessionStarter {
        SessionStarter {
            commands: self.commands.clone(),
            switch_user: self.switch_user,
        }
    }

    /// Stops the launcher, which kills every container that must not survive the agent.
    pub async fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.supervisor.await;
    }
}

/// The isolators that run in the agent itself and need no support from the machine.
fn in_agent_isolators(wanted: &[Isolator]) -> Vec<(Isolator, Result<String, String>)> {
    wanted
        .iter()
        .filter(|isolator| **isolator == Isolator::DiskDu)
        .map(|isolator| {
            (
                *isolator,
                Ok("the disk usage of sandboxes is measured and limited".to_owned()),
            )
        })
        .collect()
}
