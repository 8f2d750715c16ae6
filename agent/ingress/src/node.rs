//! The agent's side of the ingress: it starts the proxy, and passes it the endpoint table and the
//! master's stream of routes. The proxy has no credentials, and never talks to a master.
//!
//! An agent opens that stream only if the endpoint table names it as a node, or if it has a proxy.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use allotment_network::Networks;
use allotment_proto::allot::NetworkUpdate;
use allotment_routes::internal::wire::ingress_client::IngressClient;
use allotment_routes::internal::wire::proxy_command::Command;
use allotment_routes::internal::wire::proxy_event::Event;
use allotment_routes::internal::wire::{NodeReport, NodeUpdate, ProxyCommand, ProxyEvent};
use futures_util::future::BoxFuture;
use prost::Message as _;
use tokio::net::UnixStream;
use tokio::process::ChildStdin;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::control::{self, ControlReader, ControlWriter};

/// How long the agent waits for the proxy before it acknowledges a change of the table. Kills wait
/// for that acknowledgement, for twice as long.
const SYNC_TIMEOUT: Duration = Duration::from_millis(500);
const START_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const FAILURE_DELAY: Duration = Duration::from_secs(5);
const START_POLL: Duration = Duration::from_millis(10);
/// With more changes than this waiting for it, the proxy gets the whole table again.
const BATCHES_MAX: usize = 256;
const STDERR_FILE: &str = "stderr";

/// How an agent runs its proxy.
#[derive(Debug, Clone)]
pub struct IngressNodeSettings {
    /// For the proxy's socket and logs.
    pub directory: PathBuf,
    /// The command that runs [`crate::proxy_main`], to which the directory is appended.
    pub command: Vec<OsString>,
}

/// An agent's part in the ingress. It costs nothing until the agent becomes a node.
#[derive(Debug)]
pub struct IngressNode {
    settings: IngressNodeSettings,
    /// Locked while the agent's table changes, so that a snapshot misses no update.
    feed: Mutex<TableFeed>,
    /// The agent's id, once the session has a table, and whether that names it as a node.
    selection: watch::Sender<Option<(String, bool)>>,
    /// Closing it ends a proxy that does not outlive its agent.
    proxy_input: std::sync::Mutex<Option<ChildStdin>>,
}

#[derive(Debug, Default)]
struct TableFeed {
    /// The leader knows all agents' tasks.
    is_complete: bool,
    proxy: Option<mpsc::Sender<TableBatch>>,
}

#[derive(Debug)]
struct TableBatch {
    updates: Vec<bytes::Bytes>,
    applied: oneshot::Sender<()>,
}

#[derive(Debug, thiserror::Error)]
enum NodeError {
    #[error("the master ended the stream of routes: {}", .0.message())]
    Master(Box<tonic::Status>),
    #[error("the connection to the proxy failed: {0}")]
    Proxy(#[from] io::Error),
    #[error("cannot start the proxy: {0}; check the agent's work directory")]
    Start(io::Error),
}

impl From<tonic::Status> for NodeError {
    fn from(status: tonic::Status) -> Self {
        Self::Master(Box::new(status))
    }
}

/// An open connection to a proxy.
struct ProxyLink {
    events: ControlReader,
    commands: ControlWriter,
    /// It runs the same executable as this agent.
    is_current: bool,
}

impl ProxyLink {
    async fn send(&mut self, command: Command) -> io::Result<()> {
        self.commands
            .send(&ProxyCommand {
                command: Some(command),
            })
            .await
    }

    /// Returns when the proxy has closed its ports.
    async fn dismiss(mut self) {
        let update = NodeUpdate {
            is_dismissed: true,
            ..NodeUpdate::default()
        };
        let dismissing = async {
            let _ = self.send(Command::Update(update)).await;
            while self.events.receive::<ProxyEvent>().await.is_ok() {}
        };
        let _ = timeout(FAILURE_DELAY, dismissing).await;
    }
}

impl IngressNode {
    pub fn new(settings: IngressNodeSettings) -> Self {
        Self {
            settings,
            feed: Mutex::default(),
            selection: watch::Sender::new(None),
            proxy_input: std::sync::Mutex::default(),
        }
    }

    /// Applies updates of the endpoint table to the host and to the proxy, and returns when both
    /// have them in effect.
    pub async fn follow_table(&self, networks: &Networks, updates: Vec<NetworkUpdate>) {
        let mut feed = self.feed.lock().await;
        for update in &updates {
            feed.is_complete = update.complete() || feed.is_complete && !update.reset();
        }
        let encode = || updates.iter().map(|it| it.encode_to_vec().into()).collect();
        let encoded = feed.proxy.as_ref().map(|_| encode());
        let has_records = |it: &NetworkUpdate| {
            it.reset() || !it.records.is_empty() || !it.removed_records.is_empty()
        };
        let may_select = updates.iter().any(has_records);
        networks.follow(updates).await;
        if may_select {
            let selection = networks.own_record(allotment_routes::node_record);
            self.selection
                .send_if_modified(|known| std::mem::replace(known, selection.clone()) != selection);
        }
        let (applied, is_applied) = oneshot::channel();
        if let (Some(proxy), Some(updates)) = (&feed.proxy, encoded) {
            if proxy.try_send(TableBatch { updates, applied }).is_err() {
                feed.proxy = None;
            }
            drop(feed);
            let _ = timeout(SYNC_TIMEOUT, is_applied).await;
        }
    }

    /// Takes part in the ingress for as long as the agent's session with this leader lasts.
    pub fn serve<'a>(&'a self, networks: &'a Networks, leader: Channel) -> BoxFuture<'a, ()> {
        self.selection.send_replace(None);
        let mut selection = self.selection.subscribe();
        Box::pin(async move {
            let socket = self.settings.directory.join(control::SOCKET);
            let is_due = |it: &Option<(String, bool)>| {
                it.as_ref()
                    .is_some_and(|(_, is_node)| *is_node || socket.exists())
            };
            while let Ok(Some((agent_id, _))) =
                selection.wait_for(is_due).await.map(|it| it.clone())
            {
                let delay = match self.follow_master(networks, leader.clone(), agent_id).await {
                    Ok(()) => RETRY_DELAY,
                    Err(error @ NodeError::Proxy(_)) => {
                        tracing::warn!(%error, "connecting to the ingress proxy again");
                        RETRY_DELAY
                    }
                    Err(error) => {
                        tracing::warn!(%error, "the ingress gets no changes; retrying");
                        FAILURE_DELAY
                    }
                };
                sleep(delay).await;
            }
        })
    }

    /// Stops the proxy, if there is one.
    pub async fn dismiss(&self) {
        if let Ok(link) = self.connect().await {
            link.dismiss().await;
        }
        let _ = fs::remove_file(self.settings.directory.join(control::SOCKET));
    }

    async fn follow_master(
        &self,
        networks: &Networks,
        leader: Channel,
        agent_id: String,
    ) -> Result<(), NodeError> {
        let (reports, queue) = mpsc::channel(BATCHES_MAX);
        let _ = reports.try_send(NodeReport {
            agent_id,
            ..NodeReport::default()
        });
        let mut client =
            IngressClient::new(leader).max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX);
        let mut updates = client
            .follow(ReceiverStream::new(queue))
            .await?
            .into_inner();
        let ended = || tonic::Status::unavailable("it has stopped");
        let first = updates.message().await?.ok_or_else(ended)?;
        if first.is_dismissed {
            self.dismiss().await;
            return Ok(());
        }
        let (mut link, mut outdated) = match self.connect().await {
            Ok(link) if link.is_current => (link, None),
            running => match self.start_proxy().await {
                Ok(link) => (link, running.ok()),
                Err(error) => {
                    let error = NodeError::Start(error);
                    let problems = vec![error.to_string()];
                    let _ = reports.try_send(NodeReport {
                        problems,
                        ..NodeReport::default()
                    });
                    // The master shows the problem while the stream is open.
                    sleep(FAILURE_DELAY).await;
                    return Err(error);
                }
            },
        };
        let mut batches = self.send_table(networks, &mut link).await?;
        link.send(Command::Update(first)).await?;
        let mut awaiting_sync = VecDeque::new();
        loop {
            tokio::select! {
                batch = batches.recv() => {
                    let TableBatch { updates, applied } = batch.ok_or_else(|| io::Error::other("it is too slow"))?;
                    for update in updates {
                        link.send(Command::Table(update)).await?;
                    }
                    link.send(Command::Sync(true)).await?;
                    awaiting_sync.push_back(applied);
                }
                update = updates.message() => match update?.ok_or_else(ended)? {
                    update if update.is_dismissed => break,
                    update => link.send(Command::Update(update)).await?,
                },
                event = link.events.receive::<ProxyEvent>() => match event?.event {
                    Some(Event::Synced(_)) => drop(awaiting_sync.pop_front()),
                    Some(Event::Report(report)) => {
                        // The new proxy has its routes, and either serves or waits for the ports.
                        let is_ready = report.is_serving || !report.problems.is_empty();
                        if let Some(outdated) = outdated.take_if(|_| is_ready) {
                            outdated.dismiss().await;
                        }
                        // A master that reads nothing loses these counts.
                        let _ = reports.try_send(report);
                    }
                    Some(Event::Hello(_)) | None => {}
                },
            }
        }
        drop((link, batches));
        if let Some(outdated) = outdated {
            outdated.dismiss().await;
        }
        self.dismiss().await;
        Ok(())
    }

    /// Sends the whole table, and returns its later changes.
    async fn send_table(
        &self,
        networks: &Networks,
        link: &mut ProxyLink,
    ) -> io::Result<mpsc::Receiver<TableBatch>> {
        let mut feed = self.feed.lock().await;
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        feed.proxy = Some(sender);
        let mut snapshot = networks.table_snapshot();
        if let Some(last) = snapshot.last_mut() {
            last.complete = Some(feed.is_complete);
        }
        drop(feed);
        for update in snapshot {
            link.send(Command::Table(update.encode_to_vec().into()))
                .await?;
        }
        Ok(batches)
    }

    async fn connect(&self) -> io::Result<ProxyLink> {
        let (_directory, path) = control::short_path(&self.settings.directory)?;
        let (events, commands) = control::split(UnixStream::connect(path).await?);
        let executable = fs::metadata("/proc/self/exe")?;
        let build = format!(
            "{}:{}:{}",
            executable.dev(),
            executable.ino(),
            executable.mtime()
        );
        let mut link = ProxyLink {
            events,
            commands,
            is_current: false,
        };
        link.send(Command::Hello(build.clone())).await?;
        loop {
            let event = timeout(FAILURE_DELAY, link.events.receive::<ProxyEvent>()).await??;
            if let Some(Event::Hello(its_build)) = event.event {
                link.is_current = its_build == build;
                return Ok(link);
            }
        }
    }

    async fn start_proxy(&self) -> io::Result<ProxyLink> {
        let IngressNodeSettings { directory, command } = &self.settings;
        let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        let _ = fs::remove_file(directory.join(control::SOCKET));
        let mut child = tokio::process::Command::new(program)
            .args(arguments)
            .arg(directory)
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(File::create(directory.join(STDERR_FILE))?)
            // A separate process group, so that Ctrl-C reaches only the agent.
            .process_group(0)
            .spawn()?;
        *crate::lock(&self.proxy_input) = child.stdin.take();
        let connecting = async {
            while child.try_wait()?.is_none() {
                if let Ok(link) = self.connect().await {
                    return Ok(link);
                }
                sleep(START_POLL).await;
            }
            let message = fs::read_to_string(directory.join(STDERR_FILE))?;
            Err(io::Error::other(format!(
                "it exited ({:.300})",
                message.trim()
            )))
        };
        let link = timeout(START_TIMEOUT, connecting).await?;
        tokio::spawn(async move { child.wait().await });
        link
    }
}
