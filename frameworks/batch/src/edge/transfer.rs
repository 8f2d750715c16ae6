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
use allotment_framework_sdk::sandbox::{SandboxEntry, Sandboxes, SandboxesError, Window};
use allotment_proto::output_files;
use allotment_types::ExponentialBackoff;
use allotment_types::{FrameworkId, TaskId};
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use super::output_files::{OutputFiles, make_empty};
use crate::core::checkpoints::FILES;
use crate::core::outcome::{self, Wanted, What};
use crate::core::{Core, Input, Transfer, TransferFile, TransferProblem, plugins};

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
const PATIENCE: Duration = Duration::from_secs(600);
/// The maximum directory depth that is transferred.
const DEPTH_MAX: usize = 64;

/// The clients and the framework id that are needed to read sandboxes.
#[derive(Debug, Clone)]
pub(crate) struct Agents {
    pub(crate) sandboxes: Sandboxes,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) framework: Arc<Mutex<Option<FrameworkId>>>,
}

/// The output transfers in progress.
#[derive(Debug)]
pub(crate) struct Transfers {
    agents: Agents,
    slots: Arc<Semaphore>,
    tasks: JoinSet<()>,
    under_way: BTreeMap<TaskId, AbortHandle>,
    core: Handle<Core>,
}

impl Transfers {
    /// Dropping it aborts all transfers; agents repeat the updates that were not acknowledged.
    pub(crate) fn new(agents: Agents, core: Handle<Core>) -> Self {
        Self {
            agents,
            slots: Arc::new(Semaphore::new(PARALLEL)),
            tasks: JoinSet::new(),
            under_way: BTreeMap::new(),
            core,
        }
    }

    /// Starts the output transfers of runs.
    pub(crate) fn start(&mut self, orders: Vec<Transfer>) {
        while self.tasks.try_join_next().is_some() {}
        let empty = |order: &Transfer| {
            order.checkpoint.is_none()
                && order.resumed.is_none()
                && !order.has_plugins
                && order.wanted.is_none()
                && order.files.iter().all(|file| file.size == Some(0))
        };
        let (local, remote): (Vec<_>, Vec<_>) = orders.into_iter().partition(empty);
        if !local.is_empty() {
            let make = |order: Transfer| {
                let mut files = order.files.iter();
                let outcome = files.try_for_each(|file| make_empty(file, &order.access));
                let task = order.task;
                Input::Transferred { task, outcome }
            };
            let made = tokio::task::spawn_blocking(move || local.into_iter().map(make).collect());
            let core = self.core.clone();
            self.tasks
                .spawn(async move { core.notify(made.await.unwrap_or_default()).await });
        }
        for order in remote {
            let (core, slots) = (self.core.clone(), Arc::clone(&self.slots));
            let (agents, task) = (self.agents.clone(), order.task.clone());
            let under_way = self.tasks.spawn(async move {
                let outcome = patiently(&order, &agents, &slots).await;
                let task = order.task;
                core.notify(vec![Input::Transferred { task, outcome }])
                    .await;
            });
            self.under_way.insert(task, under_way);
        }
    }

    /// Aborts the transfer of a run whose output is no longer needed.
    pub(crate) fn forget(&mut self, task: &TaskId) {
        if let Some(under_way) = self.under_way.remove(task) {
            under_way.abort();
        }
    }
}

/// The failure of one transfer attempt, either local or at the agent.
enum Trouble {
    Here(TransferProblem),
    There(String, SandboxesError),
}

impl From<TransferProblem> for Trouble {
    fn from(problem: TransferProblem) -> Self {
        Self::Here(problem)
    }
}

/// Retries until the run's output is transferred or the failure is permanent. A transfer releases
/// its slot while it backs off.
async fn patiently(
    order: &Transfer,
    agents: &Agents,
    slots: &Semaphore,
) -> Result<(), TransferProblem> {
    let mut pause = RUN_RETRY.first;
    let mut waited = Duration::ZERO;
    loop {
        let tried = match slots.acquire().await {
            Ok(_slot) => transfer(order, agents).await,
            Err(_) => return std::future::pending().await,
        };
        let (name, error) = match tried {
            Ok(missing) if missing.is_empty() => return Ok(()),
            Ok(missing) => return Err(TransferProblem::Missing(missing)),
            Err(Trouble::Here(problem)) => return Err(problem),
            Err(Trouble::There(_, SandboxesError::Gone(error))) => {
                return Err(TransferProblem::Gone(error));
            }
            Err(Trouble::There(name, error)) if error.is_temporary() => (name, error.to_string()),
            Err(Trouble::There(name, error)) => {
                let error = error.to_string();
                return Err(TransferProblem::Fetch { name, error });
            }
        };
        if waited >= PATIENCE {
            let is_there = |agent: &allotment_framework_sdk::cluster::Agent| {
                agent.active && agent.id == order.agent.as_str()
            };
            match agents.cluster.agents().await {
                Ok(listed) if listed.iter().any(is_there) => {
                    return Err(TransferProblem::Fetch { name, error });
                }
                Ok(_) => return Err(TransferProblem::Gone(error)),
                // No master is reachable. Restart the timeout, so that agents have time to
                // reregister once there is one.
                Err(_) => waited = Duration::from_millis(1),
            }
        }
        if waited.is_zero() {
            tracing::info!(task = %order.task, error, "cannot transfer output yet");
        }
        tokio::time::sleep(pause).await;
        waited += pause;
        pause = RUN_RETRY.after(pause);
    }
}

/// Transfers all output of a run. Returns the names of expected files that do not exist.
async fn transfer(order: &Transfer, agents: &Agents) -> Result<Vec<String>, Trouble> {
    let framework = agents.framework.lock().ok().and_then(|id| id.clone());
    let Some(framework) = framework else {
        let error = SandboxesError::Away("no master has assigned a framework ID yet".to_owned());
        return Err(Trouble::There("stdout".to_owned(), error));
    };
    let sandbox = Sandbox {
        order,
        sandboxes: &agents.sandboxes,
        framework,
    };
    let failed = sandbox.plugin_error().await?;
    if let Some(problem @ TransferProblem::Plugin { input: true, .. }) = failed {
        return Err(problem.into());
    }
    let mut cargo = Cargo {
        files: order.files.clone(),
        ..Cargo::default()
    };
    if let Some(wanted) = &order.wanted {
        match &wanted.what {
            What::Changed { inputs } => {
                let entries = sandbox.list("").await?;
                let files = outcome::changed(&entries, inputs, &wanted.folder);
                let is_output =
                    |file: &TransferFile| Some(&file.name) != wanted.executable.as_ref();
                cargo.files.extend(files.into_iter().filter(is_output));
                for link in entries
                    .iter()
                    .filter(|it| !it.directory && it.file.is_none())
                {
                    if outcome::is_plain(&link.name) && sandbox.has_file(&link.name).await? {
                        let file = TransferFile::of(link, link.name.clone(), &wanted.folder);
                        cargo.files.push(file);
                    }
                }
                if let Some(resumed) = &order.resumed {
                    // Files that earlier runs created count as output, even if this run did not
                    // change them.
                    let (made, changed) = (
                        Path::new(resumed).join(FILES),
                        cargo
                            .files
                            .iter()
                            .map(|file| file.name.clone())
                            .collect::<BTreeSet<_>>(),
                    );
                    let earlier = entries.iter().filter(|entry| {
                        entry.file.is_some()
                            && !changed.contains(&entry.name)
                            && outcome::is_plain(&entry.name)
                            && made.join(&entry.name).is_file()
                    });
                    cargo.files.extend(
                        earlier.map(|entry| {
                            TransferFile::of(entry, entry.name.clone(), &wanted.folder)
                        }),
                    );
                }
            }
            What::Named(names) => {
                for name in names {
                    sandbox.find(name, wanted, &mut cargo).await?;
                }
            }
        }
    }
    if let Some(wanted) = &order.wanted {
        wanted.remap(&mut cargo.files);
        wanted.remap(&mut cargo.folders);
    }
    // Plugins have already uploaded the files with URL destinations.
    cargo.files.retain(|file| file.to.starts_with('/'));
    cargo.folders.retain(|folder| folder.to.starts_with('/'));
    let mut output = OutputFiles::new(order.task.as_str(), order.access.clone());
    if let Some(folder) = order.checkpoint.clone() {
        output = on_disk(move || output.fresh(&folder, FILES).map(|()| output)).await?;
    }
    let remaps = order.wanted.iter().flat_map(|wanted| &wanted.remaps);
    for (_, to) in remaps.filter(|(_, to)| to.starts_with('/')) {
        let mut all = cargo.files.iter().chain(&cargo.folders);
        if let Some(file) = all.find(|file| Path::new(&file.to).starts_with(to)) {
            output.parents(to, file)?;
        }
    }
    for folder in &cargo.folders {
        output.folder(folder)?;
    }
    for file in &cargo.files {
        let earlier = order
            .resumed
            .as_ref()
            .filter(|_| file.standard)
            .map(|folder| Path::new(folder).join(&file.name))
            .filter(|earlier| earlier.exists());
        // Use a blocking thread, because the previous file is synced first.
        let begun = file.clone();
        output = on_disk(move || {
            output.begin(&begun)?;
            earlier
                .iter()
                .try_for_each(|earlier| output.copy(earlier))?;
            Ok(output)
        })
        .await?;
        if file.size != Some(0) {
            sandbox.read(file, |piece| output.write(piece)).await?;
        }
    }
    on_disk(move || output.settle()).await?;
    failed.map_or(Ok(cargo.missing), |problem| Err(problem.into()))
}

/// The files and directories to transfer from a run.
#[derive(Debug, Default)]
struct Cargo {
    files: Vec<TransferFile>,
    folders: Vec<TransferFile>,
    missing: Vec<String>,
}

fn folder(name: &str, to: &str, mode: u32) -> TransferFile {
    TransferFile {
        name: name.to_owned(),
        size: None,
        to: to.to_owned(),
        append: false,
        standard: false,
        mode: Some(mode & 0o777),
    }
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TransferProblem> + Send + 'static,
) -> Result<T, Trouble> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => Ok(done?),
        // The process is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// The sandbox of one run.
struct Sandbox<'a> {
    order: &'a Transfer,
    sandboxes: &'a Sandboxes,
    framework: FrameworkId,
}

impl Sandbox<'_> {
    async fn list(&self, path: &str) -> Result<Vec<SandboxEntry>, Trouble> {
        let Transfer { agent, task, .. } = self.order;
        let listed = self.sandboxes.list(agent, &self.framework, task, path);
        listed.await.map_err(|error| match error {
            // The agent has deleted the sandbox.
            SandboxesError::NotFound(error) if path.is_empty() => {
                Trouble::Here(TransferProblem::Gone(error))
            }
            error => Trouble::There(format!("the listing of \"{path}\""), error),
        })
    }

    /// Whether a name resolves to a regular file within the sandbox.
    async fn has_file(&self, name: &str) -> Result<bool, Trouble> {
        let Transfer { agent, task, .. } = self.order;
        let nothing = Window {
            length: Some(0),
            ..Window::default()
        };
        match (self
            .sandboxes
            .read(agent, &self.framework, task, name, nothing))
        .await
        {
            Ok(_) => Ok(true),
            Err(SandboxesError::NotFound(_) | SandboxesError::Refused(_)) => Ok(false),
            Err(error) => Err(Trouble::There(name.to_owned(), error)),
        }
    }

    /// Reads the error of a failed plugin, if there is one.
    async fn plugin_error(&self) -> Result<Option<TransferProblem>, Trouble> {
        const SAID_MAX: usize = 1000;
        if !self.order.has_plugins {
            return Ok(None);
        }
        let entries = self.list("").await?;
        let Some(entry) = entries.iter().find(|entry| entry.name == plugins::ERROR) else {
            return Ok(None);
        };
        let mut said: Vec<u8> = Vec::new();
        let take = |piece: &[u8]| {
            said.extend(piece.iter().take(SAID_MAX - said.len()));
            Ok(())
        };
        self.read(&TransferFile::of(entry, entry.name.clone(), ""), take)
            .await?;
        let said = String::from_utf8_lossy(&said);
        let (way, error) = said.split_once(' ').unwrap_or_default();
        Ok(Some(TransferProblem::Plugin {
            input: way == "in",
            error: error.trim().replace('\n', "; "),
        }))
    }

    /// Looks up an explicitly named file or directory.
    async fn find(&self, name: &str, wanted: &Wanted, cargo: &mut Cargo) -> Result<(), Trouble> {
        let path = name.trim_end_matches('/');
        let (parent, last) = path.rsplit_once('/').unwrap_or(("", path));
        let listed = match self.list(parent).await {
            Err(Trouble::There(_, SandboxesError::NotFound(_) | SandboxesError::Refused(_))) => {
                Vec::new()
            }
            listed => listed?,
        };
        let Some(entry) = listed.iter().find(|entry| entry.name == last) else {
            cargo.missing.push(name.to_owned());
            return Ok(());
        };
        let mut to = wanted.folder.clone();
        if wanted.preserve_paths {
            for part in parent.split_terminator('/') {
                to = format!("{to}/{part}");
                cargo.folders.push(folder("", &to, 0o755));
            }
        }
        if !entry.directory {
            cargo
                .files
                .push(TransferFile::of(entry, path.to_owned(), &to));
            return Ok(());
        }
        if !name.ends_with('/') || wanted.preserve_paths {
            to = format!("{to}/{last}");
            cargo.folders.push(folder(path, &to, entry.mode));
        }
        self.walk(path, to, cargo).await
    }

    /// Collects everything below a directory.
    async fn walk(&self, path: &str, into: String, cargo: &mut Cargo) -> Result<(), Trouble> {
        let mut open = vec![(path.to_owned(), into, 0)];
        while let Some((path, into, depth)) = open.pop() {
            let entries = self.list(&path).await?;
            for entry in entries
                .into_iter()
                .filter(|entry| outcome::is_plain(&entry.name))
            {
                let below = format!("{path}/{}", entry.name);
                if entry.directory && depth < DEPTH_MAX {
                    let to = format!("{into}/{}", entry.name);
                    cargo.folders.push(folder(&below, &to, entry.mode));
                    open.push((below, to, depth + 1));
                } else if entry.file.is_some() {
                    cargo.files.push(TransferFile::of(&entry, below, &into));
                } else {
                    let task = &self.order.task;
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
        mut take: impl FnMut(&[u8]) -> Result<(), TransferProblem>,
    ) -> Result<(), Trouble> {
        let Transfer { agent, task, .. } = self.order;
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
                            take(&piece)?;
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
                error => return Err(Trouble::There(file.name.clone(), error)),
            }
        }
    }
}
