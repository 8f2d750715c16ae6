//! The agent's side of containers: keeps a launcher alive, prepares containers for it, and turns
//! its events into inputs for the core.
//!
//! - `handle`: the interface for the agent's loop, with commands in and events out. `containers`:
//!   the table of containers.
//! - `commands`: the preparation of a command before it is sent to the launcher; `staging`: its
//!   slow part. `events`: the launcher's events; `event_sender`: their way to the core.
//!   `launch_error`: the step at which a launch failed.
//! - `process`: one launcher process; `outgoing`: the bytes and descriptors queued for it.
//! - `exec`: the streams of additional programs in containers; `sessions`: the receivers of their
//!   events. `attach`: the terminal that a task was started with; `terminal`: the agent's side of a
//!   terminal.
//! - `nested`: sandboxes of nested containers. `attempts`: containers of a task that restarts.
//! - `shared_networks`: one network for a group of tasks. `volume_plugins`: external volumes;
//!   `plugin_discovery`: finds their plugins.
//! - `group_volumes`: the volumes that the tasks of a group share.
//! - `provision`: images and networks. `rootless`: the subset that works without root.
//! - `image_root`: the directories and user of a container with an image; `etc_files`: its `hosts`
//!   and `resolv.conf`; `sandbox_login`: registry credentials among its fetched files.
//!   `path_image`: SIF files and unpacked directories.
//! - `devices`: GPUs and device files, with `cdi` specifications; `host_gpus` and `host_devices`
//!   find them. `named_volumes`: Docker's named volumes;
//!   `volume_adoption`: one that takes over a persistent volume.
//! - `user`: host accounts; `id_ranges`: host ids for the other users of their images.
//! - `permissions`: access to the work directory; `volume_owner`: the owner of a persistent volume.
//! - `volume_transfer`: export and import, as a `volume_archive` and under a `volume_seal`.
//! - `sandbox`: created before a container starts and inspected after it exits. `disk`: measures
//!   sandboxes. `project`: the user's directory in one. `user_cache`: what tasks keep for later ones.
//!
//! A launch has up to three steps here. *Preparing* creates the sandbox. *Staging* is the slow
//! work: fetching files, provisioning, and setting the owners of volumes. Then the launch request
//! is sent to the launcher. *Provisioning* provides a container's image, network and external
//! volumes.
//!
//! A *host user* is the account on the host that a container's processes and files belong to. The
//! *main user* of an image is the one that its program runs as inside the container.

mod attach;
mod attempts;
mod cdi;
mod commands;
mod containers;
pub(crate) mod destroyed_volumes;
mod devices;
mod disk;
mod error;
mod etc_files;
mod event_sender;
mod events;
pub mod exec;
pub(crate) mod existing_paths;
mod exit_message;
mod freeze;
mod group_volumes;
pub mod handle;
mod host_devices;
pub(crate) mod host_gpus;
mod id_ranges;
mod image_root;
mod launch_error;
pub mod named_volumes;
pub mod nested;
pub(crate) mod nfs_mounts;
mod outgoing;
mod path_image;
mod permissions;
mod plugin_discovery;
pub(super) mod process;
mod project;
pub mod provision;
mod root_directory;
mod rootless;
pub mod sandbox;
mod sandbox_login;
mod sessions;
pub mod shared_networks;
mod staging;
mod terminal;
pub(crate) mod user;
mod user_cache;
pub mod volume_adoption;
mod volume_archive;
pub(crate) mod volume_backups;
mod volume_owner;
mod volume_plugins;
pub(crate) mod volume_rescue;
pub mod volume_seal;
pub(crate) mod volume_snapshot;
pub mod volume_transfer;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::protocol::messages;
use super::protocol::messages::{encode_framed, launcher_request};
use crate::isolation::Isolator;
use crate::spec::{ContainerId, ContainerOutcome};
use containers::{LiveContainer, LiveContainers, RequestedAction};
pub use event_sender::ContainerEventSender;
use exec::SessionEvent;
use handle::{ContainerizerCommand, ContainerizerSettings};
use process::LauncherConnection;
use sessions::{OpenSessions, send_session_event};
use volume_owner::VolumeOwners;

const RESTART_WAIT: Duration = Duration::from_secs(1);

/// The agent's side of the launcher.
#[derive(Debug)]
pub(crate) struct LauncherSupervisor {
    settings: ContainerizerSettings,
    isolation: Vec<Isolator>,
    live: Arc<Mutex<LiveContainers>>,
    sessions: Mutex<OpenSessions>,
    inputs: ContainerEventSender,
    /// The queue to which fetches report their results.
    commands: mpsc::Sender<ContainerizerCommand>,
    fetches: Arc<Semaphore>,
    volume_owners: VolumeOwners,
    launcher_pid: AtomicU32,
}

/// Why the supervisor stopped using a launcher.
enum LauncherStopReason {
    Stop,
    Lost(String),
}

impl LauncherSupervisor {
    pub(super) fn new(
        settings: ContainerizerSettings,
        isolation: Vec<Isolator>,
        live: LiveContainers,
        inputs: ContainerEventSender,
        commands: mpsc::Sender<ContainerizerCommand>,
    ) -> Self {
        let live = Arc::new(Mutex::new(live));
        Self {
            volume_owners: VolumeOwners::new(&settings.work_dir, Arc::clone(&live)),
            fetches: Arc::new(Semaphore::new(settings.fetches_max)),
            settings,
            isolation,
            live,
            sessions: Mutex::default(),
            launcher_pid: AtomicU32::default(),
            inputs,
            commands,
        }
    }

    /// The shared table of containers.
    pub(super) fn live(&self) -> Arc<Mutex<LiveContainers>> {
        Arc::clone(&self.live)
    }

    /// Runs until `stopped` fires or its sender is dropped.
    pub(super) async fn run(
        self,
        mut launcher: LauncherConnection,
        mut commands: mpsc::Receiver<ContainerizerCommand>,
        mut stopped: oneshot::Receiver<()>,
    ) {
        loop {
            (self.launcher_pid).store(launcher.pid().unwrap_or_default(), Ordering::Relaxed);
            let stop_reason = {
                let LauncherConnection {
                    read, write, inbox, ..
                } = &mut launcher;
                tokio::select! {
                    _ = &mut stopped => LauncherStopReason::Stop,
                    reason = self.write_requests(write, &mut commands) => LauncherStopReason::Lost(reason),
                    reason = self.read_events(read, inbox) => LauncherStopReason::Lost(reason),
                    () = self.watch_disks() => LauncherStopReason::Stop,
                    never = user_cache::sweep_periodically(&self.settings.work_dir, &self.settings.fetcher) => match never {},
                }
            };
            let reason = match stop_reason {
                LauncherStopReason::Stop => {
                    self.open_sessions().lose_all();
                    return launcher.shut_down().await;
                }
                LauncherStopReason::Lost(reason) => reason,
            };
            let status = launcher.exit_description().await;
            self.open_sessions().lose_all();
            if self.settings.tasks_outlive_agent {
                tracing::error!(%reason, %status, "the launcher exited; starting a new one");
                self.fail_stranded();
            } else {
                tracing::error!(%reason, %status, "the launcher exited, which killed every container");
                self.lose_all(&status);
            }
            launcher = loop {
                let recover = self.lock().to_recover();
                match LauncherConnection::start(&self.settings, &self.isolation, recover).await {
                    // The isolators promised at registration must be active, or nothing is started.
                    Ok((restarted, probes)) if probes.iter().all(|(_, probe)| probe.is_ok()) => {
                        break restarted;
                    }
                    Ok((restarted, probes)) => {
                        tracing::error!(found = ?probes, "the new launcher cannot isolate tasks");
                        restarted.shut_down().await;
                    }
                    Err(error) => tracing::error!(%error, "cannot start a new launcher"),
                }
                tokio::select! {
                    _ = &mut stopped => return,
                    () = self.reject_commands_for(RESTART_WAIT, &mut commands) => {}
                }
            };
            self.resend_kills(&mut launcher).await;
        }
    }

    /// Resends to a new launcher the kill requests that the previous one may not have received.
    async fn resend_kills(&self, launcher: &mut LauncherConnection) {
        let mut bytes = Vec::new();
        for (number, desired) in self.lock().requested_actions() {
            match desired {
                RequestedAction::Run => {}
                RequestedAction::Terminate => {
                    encode_request(launcher_request::Kind::Terminate(number), &mut bytes)
                }
                RequestedAction::Destroy => {
                    encode_request(launcher_request::Kind::Destroy(number), &mut bytes)
                }
            }
        }
        // If the write fails, this launcher is gone too, which the next iteration detects.
        let _ = launcher.write.write_all(&bytes).await;
    }

    /// Reports containers whose launch requests never reached the launcher as never started.
    fn fail_stranded(&self) {
        let stranded = self.lock().stranded();
        for id in stranded {
            self.end_before_launch(&id, ContainerOutcome::NeverStarted);
        }
    }

    /// Handles commands for `wait` while there is no launcher, failing those that need one.
    async fn reject_commands_for(
        &self,
        wait: Duration,
        commands: &mut mpsc::Receiver<ContainerizerCommand>,
    ) {
        let wait = tokio::time::sleep(wait);
        tokio::pin!(wait);
        loop {
            let command = tokio::select! {
                () = &mut wait => return,
                received = commands.recv() => received,
            };
            match command {
                None => return,
                Some(ContainerizerCommand::Start(launch)) => {
                    let outcome = launch_error::LaunchError::NoLauncher.into();
                    self.report_ended(launch.container, outcome, PathBuf::new());
                }
                Some(ContainerizerCommand::Enter(session_request)) => {
                    send_session_event(&session_request.events, SessionEvent::Lost)
                }
                Some(command) => {
                    self.record_command(&command);
                    if let ContainerizerCommand::Staged(prepared, _) = command {
                        self.end_before_launch(
                            &prepared.launch.container,
                            ContainerOutcome::NeverStarted,
                        );
                    }
                }
            }
        }
    }

    fn lose_all(&self, status: &str) {
        let lost: Vec<LiveContainer> = self.lock().drain().collect();
        for container in lost {
            if let Some(fetch) = container.staging {
                fetch.abort();
            }
            if container.ended {
                continue;
            }
            let message = format!(
                "The agent's launcher process exited ({status}), which killed all its tasks; \
                 they can be started again"
            );
            self.report_ended(
                container.id,
                ContainerOutcome::Lost { message },
                container.sandbox,
            );
        }
    }

    /// Kills tasks whose sandboxes exceed their disk limits. Returns only when the command queue is
    /// closed.
    async fn watch_disks(&self) {
        if !self.settings.limits_disk() {
            return std::future::pending().await;
        }
        let interval = self.settings.isolators.disk_watch_interval;
        let provisioner = self.settings.provisioner.clone();
        disk::enforce_disk_limits(
            Arc::clone(&self.live),
            self.commands.clone(),
            provisioner,
            interval,
        )
        .await;
    }

    fn open_sessions(&self) -> std::sync::MutexGuard<'_, OpenSessions> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, LiveContainers> {
        // Nothing panics while the lock is held, and even then the table would be consistent.
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Terminates a container that was never sent to the launcher.
    fn end_before_launch(&self, id: &ContainerId, outcome: ContainerOutcome) {
        let sandbox = {
            let mut live = self.lock();
            let Some((_, container)) = live.get(id) else {
                return;
            };
            if container.launched || std::mem::replace(&mut container.ended, true) {
                return;
            }
            if let Some(fetch) = container.staging.take() {
                fetch.abort();
            }
            if container.is_provisioned {
                let provided = container.provided.take();
                self.settings.provisioner.release(id, provided);
            }
            container.sandbox.clone()
        };
        self.report_ended(id.clone(), outcome, sandbox);
    }
}

fn encode_request(kind: launcher_request::Kind, bytes: &mut Vec<u8>) {
    encode_framed(&messages::LauncherRequest { kind: Some(kind) }, bytes);
}
