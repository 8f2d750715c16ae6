//! Transfers output from the sandboxes on agents to the files that jobs name.
//!
//! Empty files, the common case, are created in batches without contacting any agent. A transfer
//! waits for a disconnected agent, even if it returns at another address, and gives up when the
//! master declares the agent lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use allotment_framework_sdk::Cluster;
use allotment_framework_sdk::runtime::Handle;
use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_framework_sdk::sandbox::{SandboxEntry, Sandboxes, SandboxesError, Window};
use allotment_proto::output_files;
use allotment_types::ExponentialBackoff;
use allotment_types::{FrameworkId, TaskId};
use futures_util::StreamExt as _;
use nix::errno::Errno;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use super::kept_output::{self, KeptManifest};
use super::output_files::{OutputFiles, make_empty};
use super::spool_space::{SpoolSpace, on_disk};
use crate::core::checkpoints::FILES;
use crate::core::output_transfer::{self, OutputSelection, WantedOutput};
use crate::core::{
    OutputRoute, OutputTransfer, OutputTransferError, QueueCore, QueueInput, TransferFile, plugins,
};

/// The maximum number of runs whose output is transferred concurrently.
const PARALLEL: usize = 16;
/// The number of attempts to read a file, each resuming where the last one stopped, with a backoff
/// from 0.1 s to 1.6 s. After that the whole transfer is retried.
const ATTEMPTS: u32 = 6;
/// The delays between attempts to transfer a run's output.
const RUN_RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(200), Duration::from_secs(15));
/// The delays between attempts to resume reading a file.
const FILE_RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(100), Duration::from_millis(1600));
/// How long an agent may be unreachable.
///
/// After that, an agent that is connected to the master is assumed to have a wrong address or to be
/// behind a firewall. An agent that is not connected to the master is considered lost.
const AGENT_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum directory depth that is transferred.
const DEPTH_MAX: usize = 64;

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
}

impl OutputTransfers {
    /// Creates an empty set of transfers. Dropping it aborts all of them; agents repeat the updates
    /// that were not acknowledged.
    pub(crate) fn new(
        agents: SandboxAccess,
        core: Handle<QueueCore>,
        space: Arc<SpoolSpace>,
    ) -> Self {
        Self {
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
        let has_only_empty_files = |request: &OutputTransfer| {
            matches!(request.route, OutputRoute::Direct | OutputRoute::Spool(_))
                && request.checkpoint.is_none()
                && request.resumed.is_none()
                && !request.has_plugins
                && request.wanted.is_none()
                && request.files.iter().all(|file| file.size == Some(0))
        };
        let (local, remote): (Vec<_>, Vec<_>) =
            requests.into_iter().partition(has_only_empty_files);
        if !local.is_empty() {
            let spooled = local.iter().filter_map(|request| match &request.route {
                OutputRoute::Spool(path) => Some(path.clone()),
                _ => None,
            });
            let spooled: Vec<String> = spooled.collect();
            let create_empty_files = |request: OutputTransfer| {
                let mut files = request.files.iter();
                let outcome = files.try_for_each(|file| make_empty(file, &request.access));
                let task = request.task;
                QueueInput::Transferred { task, outcome }
            };
            let created = tokio::task::spawn_blocking(move || {
                local.into_iter().map(create_empty_files).collect()
            });
            let (core, directory) = (self.core.clone(), self.space.directory.clone());
            self.tasks.spawn(async move {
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
            let (core, slots) = (self.core.clone(), Arc::clone(&self.slots));
            let (agents, task) = (self.agents.clone(), request.task.clone());
            let space = Arc::clone(&self.space);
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
                let outcome = transfer_with_retries(&request, (&agents, &spool), &slots).await;
                if let OutputRoute::Spool(path) | OutputRoute::Keep(path) = &request.route {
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

/// The failure of one transfer attempt, either local or at the agent.
enum TransferAttemptError {
    Local(OutputTransferError),
    Remote(String, SandboxesError),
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
    slots: &Semaphore,
) -> Result<TransferEnd, OutputTransferError> {
    let mut pause = RUN_RETRY.first;
    let mut waited = Duration::ZERO;
    loop {
        let result = match slots.acquire().await {
            Ok(_slot) => transfer(request, agents, spool).await,
            Err(_) => return std::future::pending().await,
        };
        let (name, error) = match result {
            Ok(end) => return Ok(end),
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

/// Transfers all output of a run.
async fn transfer(
    request: &OutputTransfer,
    agents: &SandboxAccess,
    spool: &SpoolAccount,
) -> Result<TransferEnd, TransferAttemptError> {
    if let OutputRoute::Deliver(directory) = &request.route {
        let (request, directory, spool) = (request.clone(), directory.clone(), spool.clone());
        let deliver = move || {
            spool
                .check(&request, &[])
                .and_then(|()| kept_output::deliver(&request, &directory))
        };
        run_blocking(deliver).await?;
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
    if let Some(wanted) = &request.wanted {
        match &wanted.selection {
            OutputSelection::Changed { inputs } => {
                let entries = sandbox.list("").await?;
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
    let kept = match &request.route {
        OutputRoute::Keep(directory) => {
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
    let mut output = OutputFiles::new(request.task.as_str(), request.access.clone());
    let kept_directory = kept.as_ref().map(|(directory, _)| directory);
    if let Some(directory) = request.checkpoint.as_ref().or(kept_directory).cloned() {
        let replicas = spool.space.directory.clone();
        output = run_blocking(move || {
            output
                .recreate_directory(&replicas, &directory, FILES)
                .map(|()| output)
        })
        .await?;
    }
    for remapped in &manifest.remapped {
        output.create_parents(remapped)?;
    }
    for directory in &manifest.directories {
        output.create_directory(directory)?;
    }
    for file in &manifest.files {
        let earlier = request
            .resumed
            .as_ref()
            .filter(|_| file.standard)
            .map(|directory| Path::new(directory).join(&file.name))
            .filter(|earlier| earlier.exists());
        // Use a blocking thread, because the previous file is synced first.
        let file_to_begin = file.clone();
        output = run_blocking(move || {
            output.start_file(&file_to_begin)?;
            earlier
                .iter()
                .try_for_each(|earlier| output.append_spooled(earlier))?;
            Ok(output)
        })
        .await?;
        if file.size != Some(0) {
            sandbox.read(file, |piece| output.write(piece)).await?;
        }
    }
    run_blocking(move || output.commit()).await?;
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
}

fn directory_entry(name: &str, to: &str, mode: u32) -> TransferFile {
    TransferFile {
        name: name.to_owned(),
        size: None,
        to: to.to_owned(),
        append: false,
        standard: false,
        mode: Some(mode & 0o777),
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, OutputTransferError> + Send + 'static,
) -> Result<T, TransferAttemptError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => Ok(done?),
        // The process is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// The sandbox of one run.
struct RunSandbox<'a> {
    transfer: &'a OutputTransfer,
    sandboxes: &'a Sandboxes,
    framework: FrameworkId,
}

impl RunSandbox<'_> {
    async fn list(&self, path: &str) -> Result<Vec<SandboxEntry>, TransferAttemptError> {
        let OutputTransfer { agent, task, .. } = self.transfer;
        let listed = self.sandboxes.list(agent, &self.framework, task, path);
        listed.await.map_err(|error| match error {
            // The agent has deleted the sandbox.
            SandboxesError::NotFound(error) if path.is_empty() => {
                TransferAttemptError::Local(OutputTransferError::Gone(error))
            }
            error => TransferAttemptError::Remote(format!("the listing of \"{path}\""), error),
        })
    }

    /// Whether a name resolves to a regular file within the sandbox.
    async fn has_file(&self, name: &str) -> Result<bool, TransferAttemptError> {
        let OutputTransfer { agent, task, .. } = self.transfer;
        let empty_window = Window {
            length: Some(0),
            ..Window::default()
        };
        match (self
            .sandboxes
            .read(agent, &self.framework, task, name, empty_window))
        .await
        {
            Ok(_) => Ok(true),
            Err(SandboxesError::NotFound(_) | SandboxesError::Refused(_)) => Ok(false),
            Err(error) => Err(TransferAttemptError::Remote(name.to_owned(), error)),
        }
    }

    /// Reads the error of a failed plugin, if there is one.
    async fn plugin_error(&self) -> Result<Option<OutputTransferError>, TransferAttemptError> {
        const MESSAGE_BYTES_MAX: usize = 1000;
        if !self.transfer.has_plugins {
            return Ok(None);
        }
        let entries = self.list("").await?;
        let Some(entry) = entries
            .iter()
            .find(|entry| entry.name == plugins::ERROR_FILE)
        else {
            return Ok(None);
        };
        let mut message: Vec<u8> = Vec::new();
        let on_chunk = |piece: &[u8]| {
            message.extend(piece.iter().take(MESSAGE_BYTES_MAX - message.len()));
            Ok(())
        };
        self.read(
            &TransferFile::from_entry(entry, entry.name.clone(), ""),
            on_chunk,
        )
        .await?;
        let message = String::from_utf8_lossy(&message);
        let (direction, error) = message.split_once(' ').unwrap_or_default();
        Ok(Some(OutputTransferError::Plugin {
            input: direction == "in",
            error: error.trim().replace('\n', "; "),
        }))
    }

    /// Looks up an explicitly named file or directory.
    async fn add_named_output(
        &self,
        name: &str,
        wanted: &WantedOutput,
        manifest: &mut TransferManifest,
    ) -> Result<(), TransferAttemptError> {
        let path = name.trim_end_matches('/');
        let (parent, last) = path.rsplit_once('/').unwrap_or(("", path));
        let listed = match self.list(parent).await {
            Err(TransferAttemptError::Remote(
                _,
                SandboxesError::NotFound(_) | SandboxesError::Refused(_),
            )) => Vec::new(),
            listed => listed?,
        };
        let Some(entry) = listed.iter().find(|entry| entry.name == last) else {
            manifest.missing.push(name.to_owned());
            return Ok(());
        };
        let mut to = wanted.directory.clone();
        if wanted.preserve_paths {
            for part in parent.split_terminator('/') {
                to = format!("{to}/{part}");
                manifest.directories.push(directory_entry("", &to, 0o755));
            }
        }
        if !entry.directory {
            manifest
                .files
                .push(TransferFile::from_entry(entry, path.to_owned(), &to));
            return Ok(());
        }
        if !name.ends_with('/') || wanted.preserve_paths {
            to = format!("{to}/{last}");
            manifest
                .directories
                .push(directory_entry(path, &to, entry.mode));
        }
        self.walk(path, to, manifest).await
    }

    /// Collects everything below a directory.
    async fn walk(
        &self,
        path: &str,
        destination: String,
        manifest: &mut TransferManifest,
    ) -> Result<(), TransferAttemptError> {
        let mut pending = vec![(path.to_owned(), destination, 0)];
        while let Some((path, destination, depth)) = pending.pop() {
            let entries = self.list(&path).await?;
            for entry in entries
                .into_iter()
                .filter(|entry| output_transfer::is_plain_name(&entry.name))
            {
                let below = format!("{path}/{}", entry.name);
                if entry.directory && depth < DEPTH_MAX {
                    let to = format!("{destination}/{}", entry.name);
                    manifest
                        .directories
                        .push(directory_entry(&below, &to, entry.mode));
                    pending.push((below, to, depth + 1));
                } else if entry.file.is_some() {
                    manifest
                        .files
                        .push(TransferFile::from_entry(&entry, below, &destination));
                } else {
                    let task = &self.transfer.task;
                    tracing::warn!(%task, path = below, "only files and directories can be transferred");
                }
            }
        }
        Ok(())
    }

    /// Reads a file, resuming at the last offset after an interruption.
    async fn read(
        &self,
        file: &TransferFile,
        mut on_chunk: impl FnMut(&[u8]) -> Result<(), OutputTransferError>,
    ) -> Result<(), TransferAttemptError> {
        let OutputTransfer { agent, task, .. } = self.transfer;
        let mut offset = 0;
        let mut pause = FILE_RETRY.first;
        let mut attempt = 1;
        loop {
            let window = Window {
                offset,
                length: None,
                follow: false,
            };
            // Without the prefix, `stdout` means the stream and not the job's own file.
            let is_ambiguous = !file.standard && output_files::is_stream(&file.name);
            let path = format!("{}{}", if is_ambiguous { "./" } else { "" }, file.name);
            let reading = self
                .sandboxes
                .read(agent, &self.framework, task, &path, window);
            let error = match reading.await {
                Ok(mut pieces) => loop {
                    match pieces.next().await {
                        // Chunks of a few dozen KiB only go to the page cache, so they do not need
                        // a blocking thread.
                        Some(Ok(piece)) => {
                            on_chunk(&piece)?;
                            offset += piece.len() as u64;
                        }
                        Some(Err(error)) => break error,
                        None => return Ok(()),
                    }
                },
                Err(error) => error,
            };
            match error {
                SandboxesError::Away(_) if attempt < ATTEMPTS => {
                    tokio::time::sleep(pause).await;
                    pause = FILE_RETRY.after(pause);
                    attempt += 1;
                }
                // The job deleted its own output, or the whole sandbox is gone.
                SandboxesError::NotFound(_) if file.standard => {
                    return self.list("").await.map(drop);
                }
                error => return Err(TransferAttemptError::Remote(file.name.clone(), error)),
            }
        }
    }
}
