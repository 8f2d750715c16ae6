//! Transfers output from the sandboxes on agents to the files that jobs name.
//!
//! Empty files, the common case, are created in batches without contacting any agent. A transfer
//! waits for a disconnected agent, even if it returns at another address, and gives up when the
//! master declares the agent lost.

mod packing;
mod sandbox;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use allotment_framework_sdk::Cluster;
use allotment_framework_sdk::runtime::Handle;
use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_framework_sdk::sandbox::{Sandboxes, SandboxesError};
use allotment_types::ExponentialBackoff;
use allotment_types::{FrameworkId, TaskId};
use nix::errno::Errno;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use super::kept_output::{self, KeptManifest};
use super::output_files::OutputFiles;
use super::spool_space::{SpoolSpace, on_disk};
use super::submit_files::FileHost;
use super::submit_files::links::ReplicaLinks;
use super::submit_files::operations::{FileError, OutputStep};
use super::submit_files::output::OutputWriter;
use crate::internal::core::checkpoints::FILES;
use crate::internal::core::output_transfer::{self, OutputSelection};
use crate::internal::core::{
    OutputRoute, OutputTransfer, OutputTransferError, QueueCore, QueueInput, TransferFile,
};
use packing::PackedResults;
use sandbox::{ReadTarget, RunSandbox};

/// The maximum number of runs whose output is transferred to one machine concurrently.
pub(super) const PARALLEL: usize = 16;
/// The delays between attempts to transfer a run's output.
const RUN_RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(200), Duration::from_secs(15));
/// The delay after the loss of a submit machine. The next attempt keeps the output in the spool, so
/// only deliveries that were in progress repeat it.
const DISCONNECTED_RETRY: Duration = Duration::from_secs(2);
/// How long an agent may be unreachable.
///
/// After that, an agent that is connected to the master is assumed to have a wrong address or to be
/// behind a firewall. An agent that is not connected to the master is considered lost.
const AGENT_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The clients and the framework id that are needed to read sandboxes.
#[derive(Debug, Clone)]
pub(crate) struct SandboxAccess {
    pub(crate) sandboxes: Sandboxes,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) framework: Arc<Mutex<Option<FrameworkId>>>,
}

/// The spool, and the team that a transfer into it is charged to.
#[derive(Debug, Clone)]
struct SpoolAccount {
    space: Arc<SpoolSpace>,
    team: Option<String>,
}

impl SpoolAccount {
    /// Checks that the files which go into the spool fit, and that those which come from it are
    /// intact. Blocks.
    fn check(
        &self,
        request: &OutputTransfer,
        files: &[TransferFile],
    ) -> Result<(), OutputTransferError> {
        let spool = &request.access.spool_dir;
        let failed = |error: String, errno: Errno| OutputTransferError::Write {
            path: spool.clone(),
            error,
            errno: errno as u32,
            standard: false,
        };
        let kept = match &request.route {
            OutputRoute::Deliver(directory) => Some(directory),
            _ => None,
        };
        for source in kept.into_iter().chain(&request.resumed) {
            let verified = self.space.directory.verify(source.as_ref());
            verified.map_err(|error| OutputTransferError::Gone(error.to_string()))?;
        }
        let spooled = files.iter().filter(|it| request.access.is_in_spool(&it.to));
        match spooled.map(|it| on_disk(it.size.unwrap_or_default())).sum() {
            0 => Ok(()),
            len => (self.space.admit(spool.as_ref(), self.team.as_deref(), len))
                .map_err(|full| failed(full.to_string(), Errno::EDQUOT)),
        }
    }
}

/// The output transfers in progress.
#[derive(Debug)]
pub(crate) struct OutputTransfers {
    agents: SandboxAccess,
    slots: Arc<Semaphore>,
    tasks: JoinSet<()>,
    in_flight: BTreeMap<TaskId, AbortHandle>,
    core: Handle<QueueCore>,
    space: Arc<SpoolSpace>,
    links: Arc<ReplicaLinks>,
}

impl OutputTransfers {
    /// Creates an empty set of transfers. Dropping it aborts all of them; agents repeat the updates
    /// that were not acknowledged.
    pub(crate) fn new(
        agents: SandboxAccess,
        core: Handle<QueueCore>,
        space: Arc<SpoolSpace>,
        links: Arc<ReplicaLinks>,
    ) -> Self {
        Self {
            links,
            space,
            agents,
            slots: Arc::new(Semaphore::new(PARALLEL)),
            tasks: JoinSet::new(),
            in_flight: BTreeMap::new(),
            core,
        }
    }

    /// Starts the output transfers of runs.
    pub(crate) fn start(&mut self, requests: Vec<OutputTransfer>) {
        while self.tasks.try_join_next().is_some() {}
        let is_local = |request: &OutputTransfer| {
            matches!(request.route, OutputRoute::Direct | OutputRoute::Spool(_))
                && has_only_empty_files(request)
        };
        let (local, remote): (Vec<_>, Vec<_>) = requests.into_iter().partition(is_local);
        if !local.is_empty() {
            let spooled = local.iter().filter_map(|request| match &request.route {
                OutputRoute::Spool(path) => Some(path.clone()),
                _ => None,
            });
            let spooled: Vec<String> = spooled.collect();
            let create_empty_files = |(request, command): (OutputTransfer, _)| {
                let task = request.task;
                let output = OutputFiles::new(task.as_str(), request.access).of_command(command);
                let outcome = request
                    .files
                    .iter()
                    .try_for_each(|it| output.make_empty(it));
                QueueInput::Transferred { task, outcome }
            };
            let (core, directory) = (self.core.clone(), self.space.directory.clone());
            self.tasks.spawn(async move {
                let jobs = Vec::from_iter(local.iter().map(|it| it.job));
                let commands = core.peek(move |core| {
                    Vec::from_iter(jobs.iter().map(|it| core.command_streams(*it)))
                });
                let Ok(commands) = commands.await else {
                    return;
                };
                let created = tokio::task::spawn_blocking(move || {
                    local
                        .into_iter()
                        .zip(commands)
                        .map(create_empty_files)
                        .collect()
                });
                let results: Vec<_> = created.await.unwrap_or_default();
                let has_failed = |it: &QueueInput| {
                    matches!(
                        it,
                        QueueInput::Transferred {
                            outcome: Err(_),
                            ..
                        }
                    )
                };
                if !spooled.is_empty() && results.iter().any(has_failed) {
                    directory.test_disk().await;
                }
                for path in spooled {
                    replicate(&directory, &path).await;
                }
                core.notify(results).await;
            });
        }
        for request in remote {
            // A delivery that is in progress finds its machine by itself.
            if matches!(request.route, OutputRoute::Deliver(_))
                && (self.in_flight.get(&request.task)).is_some_and(|it| !it.is_finished())
            {
                continue;
            }
            let (core, slots) = (self.core.clone(), Arc::clone(&self.slots));
            let (agents, task) = (self.agents.clone(), request.task.clone());
            let (space, links) = (Arc::clone(&self.space), Arc::clone(&self.links));
            let in_flight = self.tasks.spawn(async move {
                let (job, directory) = (request.job, space.directory.clone());
                let team = match request.route {
                    OutputRoute::Direct if request.checkpoint.is_none() => None,
                    _ => core
                        .peek(move |core| core.team_of_job(job))
                        .await
                        .unwrap_or_default(),
                };
                let spool = SpoolAccount { space, team };
                let outcome =
                    transfer_with_retries(&request, (&agents, &spool), (&core, &links), &slots)
                        .await;
                let spooled = match (&request.route, &outcome) {
                    (OutputRoute::Keep(_), Ok(TransferEnd::Written)) => None,
                    (OutputRoute::Spool(path) | OutputRoute::Keep(path), _) => Some(path),
                    (OutputRoute::Direct | OutputRoute::Deliver(_), _) => None,
                };
                if let Some(path) = spooled {
                    if let Err(OutputTransferError::Write { .. }) = outcome {
                        directory.test_disk().await;
                    }
                    replicate(&directory, path).await;
                }
                let task = request.task;
                let result = match outcome {
                    Ok(TransferEnd::Kept) => QueueInput::OutputKept(task),
                    outcome => QueueInput::Transferred {
                        task,
                        outcome: outcome.map(drop),
                    },
                };
                core.notify(vec![result]).await;
            });
            self.in_flight.insert(task, in_flight);
        }
    }

    /// Aborts the transfer of a run whose output is no longer needed.
    pub(crate) fn abort(&mut self, task: &TaskId) {
        if let Some(in_flight) = self.in_flight.remove(task) {
            in_flight.abort();
        }
    }
}

/// Whether a transfer needs nothing from the agent.
fn has_only_empty_files(request: &OutputTransfer) -> bool {
    request.checkpoint.is_none()
        && request.resumed.is_none()
        && !request.has_plugins
        && request.wanted.is_none()
        && request.files.iter().all(|file| file.size == Some(0))
}

/// The process that writes a run's output. `None` while its machine is disconnected.
async fn destination(
    request: &OutputTransfer,
    core: &Handle<QueueCore>,
    links: &ReplicaLinks,
) -> Option<FileHost> {
    if let OutputRoute::Direct | OutputRoute::Spool(_) = request.route {
        return Some(FileHost::Leader);
    }
    let id = request.job.cluster;
    let machine = core.peek(move |core| core.cluster(id).map(|_| core.remote_machine(id).cloned()));
    match machine.await.ok()?? {
        Some(machine) => links.to(&machine).ok(),
        None => Some(FileHost::Leader),
    }
}

/// Copies a directory of the spool to the replicas. It retries until the term ends.
async fn replicate(directory: &ReplicatedDirectory, path: &str) {
    let mut pause = RUN_RETRY.first;
    while let Err(error) = directory.mirror(Path::new(path)).await {
        tracing::warn!(path, %error, "cannot replicate output; retrying");
        tokio::time::sleep(pause).await;
        pause = RUN_RETRY.after(pause);
    }
}

/// Where a successful transfer has left the output.
enum TransferEnd {
    Written,
    Kept,
}

/// The failure of one transfer attempt, in the queue, at the agent or at the destination.
enum TransferAttemptError {
    Local(OutputTransferError),
    Remote(String, SandboxesError),
    Disconnected,
}

impl From<FileError> for TransferAttemptError {
    fn from(error: FileError) -> Self {
        match error {
            FileError::Disconnected { .. } => Self::Disconnected,
            FileError::Output(problem) => Self::Local(problem),
            FileError::Io { message, .. } => Self::Local(OutputTransferError::Write {
                path: "the output".to_owned(),
                error: message,
                errno: 0,
                standard: false,
            }),
        }
    }
}

impl From<OutputTransferError> for TransferAttemptError {
    fn from(problem: OutputTransferError) -> Self {
        Self::Local(problem)
    }
}

/// Retries until the run's output is transferred or the failure is permanent. A transfer releases
/// its slot while it backs off.
async fn transfer_with_retries(
    request: &OutputTransfer,
    (agents, spool): (&SandboxAccess, &SpoolAccount),
    (core, links): (&Handle<QueueCore>, &ReplicaLinks),
    slots: &Semaphore,
) -> Result<TransferEnd, OutputTransferError> {
    let mut pause = RUN_RETRY.first;
    let mut waited = Duration::ZERO;
    loop {
        let host = destination(request, core, links).await;
        let slots = match &host {
            Some(FileHost::Replica(link)) => &link.transfer_slots,
            Some(FileHost::Leader) | None => slots,
        };
        let result = match slots.acquire().await {
            Ok(_slot) => transfer(request, (agents, spool), core, host.as_ref()).await,
            Err(_) => return std::future::pending().await,
        };
        let (name, error) = match result {
            Ok(end) => return Ok(end),
            Err(TransferAttemptError::Disconnected) => {
                tokio::time::sleep(DISCONNECTED_RETRY).await;
                continue;
            }
            Err(TransferAttemptError::Local(problem)) => return Err(problem),
            Err(TransferAttemptError::Remote(_, SandboxesError::Gone(error))) => {
                return Err(OutputTransferError::Gone(error));
            }
            Err(TransferAttemptError::Remote(name, error)) if error.is_temporary() => {
                (name, error.to_string())
            }
            Err(TransferAttemptError::Remote(name, error)) => {
                let error = error.to_string();
                return Err(OutputTransferError::Fetch { name, error });
            }
        };
        if waited >= AGENT_UNREACHABLE_TIMEOUT {
            let is_active = |agent: &allotment_framework_sdk::cluster::Agent| {
                agent.active && agent.id == request.agent.as_str()
            };
            match agents.cluster.agents().await {
                Ok(listed) if listed.iter().any(is_active) => {
                    return Err(OutputTransferError::Fetch { name, error });
                }
                Ok(_) => return Err(OutputTransferError::Gone(error)),
                // No master is reachable. Restart the timeout, so that agents have time to
                // reregister once there is one.
                Err(_) => waited = Duration::from_millis(1),
            }
        }
        if waited.is_zero() {
            tracing::info!(task = %request.task, error, "cannot transfer output yet");
        }
        tokio::time::sleep(pause).await;
        waited += pause;
        pause = RUN_RETRY.after(pause);
    }
}

/// Transfers all output of a run to `host`, or else keeps it.
async fn transfer(
    request: &OutputTransfer,
    (agents, spool): (&SandboxAccess, &SpoolAccount),
    core: &Handle<QueueCore>,
    host: Option<&FileHost>,
) -> Result<TransferEnd, TransferAttemptError> {
    let job = request.job;
    let command = match &request.route {
        OutputRoute::Spool(_) => None,
        OutputRoute::Direct if !request.files.iter().any(|it| it.standard) => None,
        _ => (core.peek(move |core| core.command_streams(job)).await)
            .map_err(|_| TransferAttemptError::Disconnected)?,
    };
    if let OutputRoute::Deliver(directory) = &request.route {
        let host = host.ok_or(TransferAttemptError::Disconnected)?;
        let (checked, spool) = (request.clone(), spool.clone());
        run_blocking(move || spool.check(&checked, &[])).await?;
        kept_output::deliver(request, directory.clone(), (host, command)).await?;
        return Ok(TransferEnd::Written);
    }
    let mut output = OutputWriter::new(host.unwrap_or(&FileHost::Leader), request, command);
    if host.is_some() && has_only_empty_files(request) {
        for file in &request.files {
            output.push(OutputStep::MakeEmpty(file.clone())).await?;
        }
        output.push(OutputStep::Commit).await?;
        return Ok(TransferEnd::Written);
    }
    let framework = agents.framework.lock().ok().and_then(|id| id.clone());
    let Some(framework) = framework else {
        let error = SandboxesError::Away("no master has assigned a framework ID yet".to_owned());
        return Err(TransferAttemptError::Remote("stdout".to_owned(), error));
    };
    let sandbox = RunSandbox {
        transfer: request,
        sandboxes: &agents.sandboxes,
        framework,
    };
    let failed = sandbox.plugin_error().await?;
    if let Some(problem @ OutputTransferError::Plugin { input: true, .. }) = failed {
        return Err(problem.into());
    }
    let mut manifest = TransferManifest {
        files: request.files.clone(),
        ..TransferManifest::default()
    };
    let mut entries = Vec::new();
    if let Some(wanted) = &request.wanted {
        match &wanted.selection {
            OutputSelection::Changed { inputs } => {
                entries = sandbox.list("").await?;
                let files = output_transfer::changed_files(&entries, inputs, &wanted.directory);
                let is_output =
                    |file: &TransferFile| Some(&file.name) != wanted.executable.as_ref();
                manifest.files.extend(files.into_iter().filter(is_output));
                for link in entries.iter().filter(|sandbox_entry| {
                    !sandbox_entry.directory && sandbox_entry.file.is_none()
                }) {
                    if output_transfer::is_plain_name(&link.name)
                        && sandbox.has_file(&link.name).await?
                    {
                        let file =
                            TransferFile::from_entry(link, link.name.clone(), &wanted.directory);
                        manifest.files.push(file);
                    }
                }
                if let Some(resumed) = &request.resumed {
                    // Files that earlier runs created count as output, even if this run did not
                    // change them.
                    let (earlier_files, changed) = (
                        Path::new(resumed).join(FILES),
                        manifest
                            .files
                            .iter()
                            .map(|file| file.name.clone())
                            .collect::<BTreeSet<_>>(),
                    );
                    let earlier = entries.iter().filter(|entry| {
                        entry.file.is_some()
                            && !changed.contains(&entry.name)
                            && output_transfer::is_plain_name(&entry.name)
                            && earlier_files.join(&entry.name).is_file()
                    });
                    manifest.files.extend(earlier.map(|entry| {
                        TransferFile::from_entry(entry, entry.name.clone(), &wanted.directory)
                    }));
                }
            }
            OutputSelection::Named(names) => {
                for name in names {
                    sandbox
                        .add_named_output(name, wanted, &mut manifest)
                        .await?;
                }
            }
        }
    }
    if let Some(wanted) = &request.wanted {
        wanted.remap(&mut manifest.files);
        wanted.remap(&mut manifest.directories);
    }
    // Plugins have already uploaded the files with URL destinations.
    manifest.files.retain(|file| file.to.starts_with('/'));
    manifest
        .directories
        .retain(|directory| directory.to.starts_with('/'));
    let remaps = request.wanted.iter().flat_map(|wanted| &wanted.remaps);
    for (_, to) in remaps.filter(|(_, to)| to.starts_with('/')) {
        let mut destinations = manifest.files.iter().chain(&manifest.directories);
        if let Some(file) = destinations.find(|file| Path::new(&file.to).starts_with(to)) {
            let (to, file) = (to.clone(), file.clone());
            manifest.remapped.push(TransferFile { to, ..file });
        }
    }
    let packed = PackedResults::take(&sandbox, &entries, &mut manifest.files).await?;
    // An archive names the directories itself.
    entries.retain(|_| packed.is_none());
    for remark in sandbox.remarks(entries, &manifest).await {
        let task = request.task.clone();
        let noted = core.update(move |core| core.on_transfer_remark(&task, &remark));
        let _term_ended = noted.await;
    }
    let kept = match &request.route {
        OutputRoute::Keep(directory) if host.is_none() => {
            let kept = KeptManifest::redirect(&mut manifest, directory, failed.as_ref());
            kept.map(|kept| (directory.clone(), kept))
        }
        _ => None,
    };
    if request.resumed.is_some()
        || manifest
            .files
            .iter()
            .any(|it| request.access.is_in_spool(&it.to))
    {
        let (spool, request, files) = (spool.clone(), request.clone(), manifest.files.clone());
        run_blocking(move || spool.check(&request, &files)).await?;
    }
    let kept_directory = kept.as_ref().map(|(directory, _)| directory);
    if let Some(directory) = request.checkpoint.as_ref().or(kept_directory).cloned() {
        let replicas = spool.space.directory.clone();
        let files = OutputFiles::new(request.task.as_str(), request.access.clone());
        run_blocking(move || files.recreate_directory(&replicas, &directory, FILES)).await?;
    }
    for remapped in &manifest.remapped {
        output
            .push(OutputStep::CreateParents(remapped.clone()))
            .await?;
    }
    for directory in &manifest.directories {
        output
            .push(OutputStep::CreateDirectory(directory.clone()))
            .await?;
    }
    for file in &manifest.files {
        let earlier = request
            .resumed
            .as_ref()
            .filter(|_| file.standard)
            .map(|directory| Path::new(directory).join(&file.name))
            .filter(|earlier| earlier.exists());
        output.push(OutputStep::StartFile(file.clone())).await?;
        if let Some(earlier) = earlier {
            output.append_spooled(earlier).await?;
        }
        if let Some(packed) = packed.as_ref().filter(|it| it.is_archive(file)) {
            packed.write(&sandbox, &mut output).await?;
        } else if file.size != Some(0) {
            sandbox.read(file, ReadTarget::Output(&mut output)).await?;
        }
    }
    output.push(OutputStep::Commit).await?;
    if let Some((directory, kept)) = kept {
        run_blocking(move || kept.write(&directory)).await?;
        return Ok(TransferEnd::Kept);
    }
    match failed {
        Some(problem) => Err(problem.into()),
        None if manifest.missing.is_empty() => Ok(TransferEnd::Written),
        None => Err(OutputTransferError::Missing(manifest.missing).into()),
    }
}

/// The files and directories to transfer from a run.
#[derive(Debug, Default)]
pub(super) struct TransferManifest {
    pub(super) files: Vec<TransferFile>,
    pub(super) directories: Vec<TransferFile>,
    /// The destinations of remaps, whose parent directories are created.
    pub(super) remapped: Vec<TransferFile>,
    /// The expected files that do not exist.
    pub(super) missing: Vec<String>,
    /// The first entry of an output directory that cannot be transferred.
    pub(super) skipped: Option<String>,
}

pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, OutputTransferError> + Send + 'static,
) -> Result<T, OutputTransferError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        // The process is shutting down.
        Err(_) => std::future::pending().await,
    }
}
