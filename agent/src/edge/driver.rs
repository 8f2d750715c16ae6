//! The event loop that owns the core: it batches inputs, writes once for many steps and performs
//! effects in order.
//!
//! [`AgentEventLoop::run`] waits for the next input. A [`turn`](AgentEventLoop::turn) steps the
//! core, calls [`persist`](AgentEventLoop::persist) and then [`perform`](AgentEventLoop::perform).
//! Queries are answered between turns ([`super::query`]).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use allotment_containerizer::supervisor::handle::{ContainerResize, Containerizer};
use allotment_containerizer::supervisor::nested::NestedSandbox;
use allotment_containerizer::supervisor::provision::Provisioner;
use allotment_containerizer::supervisor::sandbox::{
    destroy_volume, make_volume, remove_sandbox, restore_volume,
};
use allotment_containerizer::{OutcomeCounters, clock};
use allotment_proto::internal::allot::HostReport;
use allotment_types::{AgentId, Effects, FrameworkId, TaskId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;

use super::checkpoint::{self, CheckpointLog};
use super::executors::ExecutorService;
use super::master::leader::LeaderFence;
use super::master::link::MasterLink;
use super::master::relay::AgentRelay;
use super::nested::NestedService;
use super::probe;
use super::probe::PreparedProbe;
use super::probe_request::ProbeTarget;
use super::query::{AgentQuery, NestedWaiter, PendingChange};
use super::store;
use super::sync_barrier::SyncBarrier;
use super::{AgentRunError, EventLoopError};
use crate::internal::core::{
    AgentCore, AgentEffect, AgentInput, CheckProbe, Record, must_survive_power_loss,
};

/// How many queued inputs one turn processes before it writes and performs effects.
const BATCH_LEN: usize = 256;
/// A longer turn is logged.
const TURN_MAX: Duration = Duration::from_millis(200);
/// The delay before a write to a full disk is retried.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of the event loop.
#[derive(Debug)]
pub(super) struct AgentEventLoop {
    pub(super) core: AgentCore,
    pub(super) containerizer: Containerizer,
    pub(super) masters: Vec<String>,
    pub(super) work_dir: PathBuf,
    pub(super) boot_id: String,
    /// The checkpoint log.
    pub(super) log: CheckpointLog,
    pub(super) inputs: mpsc::Sender<AgentInput>,
    /// Sandboxes to delete. Unbounded, but never longer than there are sandboxes on the disk.
    pub(super) garbage: mpsc::UnboundedSender<String>,
    pub(super) link: Option<MasterLink>,
    pub(super) fence: LeaderFence,
    pub(super) relay: Arc<AgentRelay>,
    pub(super) host: watch::Receiver<HostReport>,
    pub(super) provisioner: Provisioner,
    pub(super) log_forwarder: Option<super::log_forwarding::LogForwarder>,
    pub(super) waiting: BTreeMap<(FrameworkId, TaskId), Vec<oneshot::Sender<()>>>,
    /// Requests that wait for nested containers.
    pub(super) watchers: Vec<NestedWaiter>,
    pub(super) sync_barrier: SyncBarrier,
    /// Whether the checkpoint lacks records, because its disk has turned read-only.
    pub(super) is_checkpoint_behind: bool,
    /// The source of commands for nested containers.
    pub(super) nested: NestedService,
    /// The connections of custom executors.
    pub(super) executors: ExecutorService,
}

impl AgentEventLoop {
    /// Performs the effects of recovery and runs until the core has stopped. Returns the reason if
    /// the agent left the cluster without being asked to; the error explains a failure.
    pub(super) async fn run(
        mut self,
        recovered: Vec<AgentEffect>,
        mut queue: mpsc::Receiver<AgentInput>,
        mut queries: mpsc::Receiver<AgentQuery>,
    ) -> Result<Option<AgentRunError>, EventLoopError> {
        let sharing = self.core.runs_with_shared_volumes();
        self.provisioner.remove_volumes_except(&sharing);
        for effect in recovered {
            self.perform(effect).await;
        }
        let mut batch = Vec::with_capacity(BATCH_LEN);
        let ended = loop {
            batch.clear();
            let deadline = self.core.next_deadline();
            tokio::select! {
                biased;
                Some(query) = queries.recv() => {
                    let Some(change) = self.answer(query) else { continue };
                    match self.apply(change).await {
                        Ok(false) => continue,
                        Ok(true) => break Ok(()),
                        Err(reason) => break Err(reason),
                    }
                }
                synced = self.sync_barrier.synced() => {
                    match self.on_synced(synced).await {
                        Ok(false) => continue,
                        Ok(true) => break Ok(()),
                        Err(reason) => break Err(reason),
                    }
                }
                n = queue.recv_many(&mut batch, BATCH_LEN), if !self.sync_barrier.is_full() => {
                    if n == 0 {
                        break Ok(());
                    }
                }
                () = sleep_until(deadline) => batch.push(AgentInput::Tick),
            }
            let started = clock::now();
            match self.turn(&mut batch).await {
                Ok(false) => {}
                Ok(true) => break Ok(()),
                Err(reason) => break Err(reason),
            }
            let took = clock::now().since(started);
            if took > TURN_MAX {
                tracing::warn!(?took, "an iteration of the agent's event loop was slow");
            }
        };
        if let Some(link) = self.link.take() {
            link.close().await;
        }
        self.containerizer.stop().await;
        drop(queries);
        if let Some(forwarder) = self.log_forwarder.take() {
            forwarder.finish().await;
        }
        let removal = self
            .core
            .removal()
            .map(|cause| match self.core.is_ephemeral() {
                true => AgentRunError::Retired("an operator removed it".to_owned()),
                false => AgentRunError::Removed(cause.to_owned()),
            });
        ended.map(|()| removal.or_else(|| self.core.departure().map(AgentRunError::from)))
    }

    /// Processes a batch of inputs. Returns true when the core has stopped.
    async fn turn(&mut self, batch: &mut Vec<AgentInput>) -> Result<bool, EventLoopError> {
        let mut effects = Effects::none();
        for input in batch.drain(..) {
            super::copy_marker::on_input(&self.work_dir, &input)?;
            if let (AgentInput::Stop, Some(link)) = (&input, &self.link) {
                link.leave();
            }
            effects.append(self.core.step(clock::now(), input));
        }
        self.carry_out(effects).await
    }

    /// Applies a change that came through the agent's port, and replies once it is persisted.
    async fn apply(&mut self, (change, reply): PendingChange) -> Result<bool, EventLoopError> {
        let (result, effects) = self.core.change(clock::now(), change);
        let stopped = self.carry_out(effects).await?;
        let _ = reply.send(result);
        Ok(stopped)
    }

    /// Persists the results of steps and performs their effects. Returns true when the core has
    /// stopped.
    async fn carry_out(
        &mut self,
        effects: Effects<Record, AgentEffect>,
    ) -> Result<bool, EventLoopError> {
        if let (Some(_), Some(link)) = (self.core.departure(), &self.link) {
            link.leave();
        }
        self.persist(effects.persist).await?;
        if let Some(withdrawn) = self.core.take_unsaved_gpus() {
            let directory = self.work_dir.clone();
            if let Err(error) =
                spawn_blocking(move || super::gpus::save(&directory, &withdrawn)).await?
            {
                tracing::error!(%error, "cannot record the deactivated GPUs; a restart activates them");
            }
        }
        let mut stopped = false;
        for effect in effects.then {
            if let Some(effect) = self.sync_barrier.admit(effect) {
                stopped |= self.perform(effect).await;
            }
        }
        self.sync_barrier.begin_sync(&self.log);
        self.answer_waiting();
        Ok(stopped)
    }

    /// Appends records to the checkpoint and returns once they would survive a crash of this
    /// process. Records that must also survive a power loss wait for a sync.
    async fn persist(&mut self, records: Vec<Record>) -> Result<(), EventLoopError> {
        if records.is_empty() {
            return Ok(());
        }
        let written = match self.is_checkpoint_behind {
            true => self.rewrite_checkpoint().await,
            false => self.append(&records).await,
        };
        self.tolerate_read_only_disk(written)
    }

    /// An agent on a read-only disk must still kill tasks and export volumes. If it restarts before it
    /// has caught up, it recovers as from a reverted disk.
    fn tolerate_read_only_disk(
        &mut self,
        written: Result<(), EventLoopError>,
    ) -> Result<(), EventLoopError> {
        match written {
            Err(EventLoopError::WriteCheckpoint { error, .. })
                if error.kind() == ErrorKind::ReadOnlyFilesystem =>
            {
                if !std::mem::replace(&mut self.is_checkpoint_behind, true) {
                    tracing::error!(
                        work_dir = %self.work_dir.display(),
                        "the disk is read-only, so the agent goes on without its checkpoint; save its volumes with `allot volume export`"
                    );
                }
                Ok(())
            }
            other => other,
        }
    }

    async fn rewrite_checkpoint(&mut self) -> Result<(), EventLoopError> {
        let records = self.core.snapshot();
        self.log
            .compact(&records)
            .map_err(|error| self.cannot_write(error))?;
        self.persist_agent_id(&records).await?;
        self.is_checkpoint_behind = false;
        Ok(())
    }

    async fn append(&mut self, records: &[Record]) -> Result<(), EventLoopError> {
        self.persist_agent_id(records).await?;
        while let Err(error) = self.log.append(records) {
            if !matches!(
                error.kind(),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded
            ) {
                return Err(self.cannot_write(error));
            }
            // Nothing may be done or sent before it is persisted. Tasks keep running meanwhile.
            tracing::error!(
                work_dir = %self.work_dir.display(),
                %error,
                "the agent is paused until it can write its checkpoint: free space on its disk"
            );
            tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
        }
        if records.iter().any(must_survive_power_loss) {
            self.sync_barrier.require_sync();
        }
        if self.log.needs_compaction()
            && let Err(error) = self.log.compact(&self.core.snapshot())
        {
            // The current log is intact; it only takes longer to read.
            tracing::warn!(%error, "cannot start a new checkpoint file");
        }
        Ok(())
    }

    /// Performs one effect. Returns true if the core has stopped.
    async fn perform(&mut self, effect: AgentEffect) -> bool {
        match effect {
            AgentEffect::Connect { session, master } => {
                if let Some(old) = self.link.take() {
                    old.abort();
                }
                if let Some(url) = self.masters.get(master) {
                    tracing::debug!(%url, session, "connecting to the master");
                    self.link = Some(MasterLink::open(
                        session,
                        url.clone(),
                        (self.fence.clone(), Arc::clone(&self.relay)),
                        (self.host.clone(), self.provisioner.clone()),
                        self.inputs.clone(),
                    ));
                }
            }
            AgentEffect::Disconnect { session, reason } => {
                if self
                    .link
                    .as_ref()
                    .is_some_and(|link| link.session == session)
                    && let Some(link) = self.link.take()
                {
                    tracing::warn!(%reason, "disconnecting from the master");
                    link.abort();
                }
            }
            AgentEffect::Send { session, message } => self.send(session, *message),
            AgentEffect::Start(launch) => {
                tracing::debug!(of = %launch.sandbox.owner, container = %launch.container, "starting");
                if let Some(forwarder) = &self.log_forwarder
                    && let Some(source) = self.core.log_source(&launch)
                {
                    forwarder.add(source);
                }
                self.containerizer.launch(launch).await;
            }
            AgentEffect::Terminate(id) => self.containerizer.terminate(id).await,
            AgentEffect::Destroy(id) => self.containerizer.destroy(id).await,
            AgentEffect::Release(id) => self.containerizer.release(id).await,
            AgentEffect::ReleaseNetwork(run) => self.provisioner.release_network(&run),
            AgentEffect::SetFirewall {
                framework,
                firewall,
            } => {
                self.provisioner
                    .set_firewall(framework.as_str(), firewall)
                    .await;
            }
            AgentEffect::Resize {
                container,
                resources,
                memory_bytes,
                disk_limit_bytes,
            } => {
                let resize = ContainerResize {
                    container,
                    cpus_milli: resources.cpus().thousandths(),
                    memory_bytes,
                    disk_limit_bytes,
                };
                self.containerizer.resize(resize).await;
            }
            AgentEffect::AnswerExecutor { number, answer } => self.executors.answer(number, answer),
            AgentEffect::ToExecutor { number, event } => self.executors.send(number, *event),
            AgentEffect::CloseExecutor { number } => self.executors.close(number),
            AgentEffect::AnswerNested { number, answer } => self.nested.answer(number, answer),
            AgentEffect::RemoveNestedSandbox { sandbox, nesting } => {
                let nested = NestedSandbox::locate(&self.work_dir, &sandbox, &nesting);
                // Awaited, because another container of the same name may start next.
                if let Ok(Err(error)) = spawn_blocking(move || nested.remove()).await {
                    tracing::warn!(%sandbox, %error, "cannot remove the sandbox of a nested container");
                }
            }
            AgentEffect::Probe {
                container,
                kind,
                probe,
                timeout,
            } => {
                let inputs = self.inputs.clone();
                let probing = match probe {
                    CheckProbe::Command(command) => PreparedProbe::Command(
                        Box::new(self.core.plan_exec_in_container(&container, *command)),
                        self.containerizer.sessions(),
                    ),
                    CheckProbe::Request(request) => {
                        let (init, address) = self.core.probe_target(&container);
                        let target = ProbeTarget {
                            reached: self.containerizer.port_route(&container, request.port),
                            init,
                            address,
                            follows_redirects: self.core.follows_redirects(&container),
                        };
                        PreparedProbe::Request(request, target)
                    }
                    CheckProbe::Http { port, .. } | CheckProbe::Tcp { port, .. } => {
                        PreparedProbe::Network(
                            probe,
                            self.containerizer.port_route(&container, port),
                        )
                    }
                };
                tokio::spawn(async move {
                    let probed = probe::execute(probing, timeout).await;
                    let _ = inputs
                        .send(AgentInput::Probed {
                            container,
                            kind,
                            probed,
                        })
                        .await;
                });
            }
            AgentEffect::Shared {
                run,
                command: container_command,
            } => {
                self.provisioner.change_volumes(
                    run,
                    container_command,
                    super::container_events::sender(self.inputs.clone()),
                );
            }
            AgentEffect::DeleteSandbox { agent, sandbox } => {
                let _ = self.garbage.send(sandbox.directory(&agent));
            }
            AgentEffect::MakeVolume { directory } => {
                match self.core.take_restored_volume(&directory) {
                    true => self.on_volume(directory, "restored", restore_volume).await,
                    false => self.on_volume(directory, "created", make_volume).await,
                }
            }
            AgentEffect::DestroyVolume { directory } => {
                self.on_volume(directory, "destroyed", destroy_volume).await;
            }
            AgentEffect::Warn(text) => tracing::warn!("{text}"),
            AgentEffect::Stopped => return true,
        }
        false
    }

    /// Performs the effects that waited for the completed sync, and starts the next sync. Returns
    /// true when the core has stopped.
    async fn on_synced(&mut self, synced: std::io::Result<()>) -> Result<bool, EventLoopError> {
        let synced = synced.map_err(|error| self.cannot_write(error));
        self.tolerate_read_only_disk(synced)?;
        let mut stopped = false;
        for effect in self.sync_barrier.release() {
            stopped |= self.perform(effect).await;
        }
        self.sync_barrier.begin_sync(&self.log);
        Ok(stopped)
    }

    /// Persists a second copy of the agent's id and resources. Without the id, every task here would
    /// appear to belong to another agent.
    async fn persist_agent_id(&self, records: &[Record]) -> Result<(), EventLoopError> {
        let latest = records.iter().rev().find_map(|record| match record {
            Record::Agent(agent) => Some((
                record.clone(),
                agent.agent_id.as_ref().map(AgentId::try_from).transpose(),
            )),
            _ => None,
        });
        let Some((record, Ok(agent))) = latest else {
            return Ok(());
        };
        let (directory, boot_id) = (self.work_dir.clone(), self.boot_id.clone());
        let write = move || {
            checkpoint::write_spare_record(&directory, &record)?;
            match agent {
                Some(agent) => store::write_agent_id(&directory, &agent, &boot_id),
                None => store::delete_agent_id(&directory),
            }
        };
        spawn_blocking(write)
            .await?
            .map_err(|error| self.cannot_write(error))
    }

    fn cannot_write(&self, error: std::io::Error) -> EventLoopError {
        EventLoopError::WriteCheckpoint {
            work_dir: self.work_dir.clone(),
            error,
        }
    }

    /// Creates or destroys a volume's directory. This is awaited, because the task that uses the
    /// volume starts next.
    async fn on_volume(
        &self,
        directory: String,
        verb: &'static str,
        operation: fn(&std::path::Path, &str) -> std::io::Result<()>,
    ) {
        let (work_dir, logged_path) = (self.work_dir.clone(), directory.clone());
        let done = spawn_blocking(move || operation(&work_dir, &directory)).await;
        match done {
            Ok(Ok(())) => tracing::debug!(volume = %logged_path, "volume {verb}"),
            Ok(Err(error)) => {
                tracing::warn!(volume = %logged_path, %error, "a volume cannot be {verb}");
            }
            Err(error) => tracing::error!(%error, "a volume operation failed"),
        }
    }

    fn send(&mut self, session: u64, message: allotment_proto::internal::allot::AgentMessage) {
        let Some(link) = self.link.as_ref().filter(|link| link.session == session) else {
            return;
        };
        if link.send(message).is_err() {
            tracing::warn!(
                "the master reads messages too slowly or is unreachable; disconnecting to \
                 re-register"
            );
            if let Some(link) = self.link.take() {
                link.abort();
            }
            // An aborted link reports nothing more, so its disconnection is reported here. That
            // needs another task: the queue may be full, and this task is its only reader.
            let inputs = self.inputs.clone();
            tokio::spawn(async move {
                let _ = inputs.send(AgentInput::Disconnected { session }).await;
            });
        }
    }
}

async fn sleep_until(deadline: Option<allotment_types::Timestamp>) {
    match deadline {
        None => std::future::pending().await,
        Some(at) => tokio::time::sleep(at.since(clock::now())).await,
    }
}

/// Deletes sandboxes one after the other.
pub(super) async fn collect_sandboxes(
    work_dir: PathBuf,
    mut garbage: mpsc::UnboundedReceiver<String>,
    removals: OutcomeCounters,
) {
    while let Some(directory) = garbage.recv().await {
        let work_dir = work_dir.clone();
        let logged_path = directory.clone();
        let removed = spawn_blocking(move || remove_sandbox(&work_dir, &directory)).await;
        let removed = removed.unwrap_or_else(|join_error| Err(std::io::Error::other(join_error)));
        removals.count(&removed);
        match removed {
            Ok(()) => tracing::debug!(sandbox = %logged_path, "sandbox collected"),
            Err(error) => {
                tracing::warn!(sandbox = %logged_path, %error, "a sandbox cannot be deleted")
            }
        }
    }
}
