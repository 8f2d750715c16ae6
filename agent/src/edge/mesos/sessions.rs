//! Nested containers under the ids that Mesos' clients give them. One connection launches a
//! container; others may attach to it, wait for it or kill it.
//!
//! As in Mesos, a session is a nested container that lives as long as the connection that launched
//! it. Only this module knows of it. Its exit status is kept until a client removes it or many
//! others have ended. Other nested containers write to their own files, and the core tracks them
//! ([`super::super::nested`]).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_client::mesos::Failure;
use allotment_containerizer::supervisor::exec::{
    ExecSession, OutputStreamKind, SessionOutput, SessionOutputEvent, SessionStdin, SessionStdio,
};
use allotment_proto::agent::process_io::{Control, Data, control, data};
use allotment_proto::agent::{ProcessIo, call, process_io};
use allotment_proto::allot::SandboxChunk;
use allotment_proto::mesos;
use axum::http::StatusCode;
use tokio::sync::{Mutex as AsyncMutex, Notify, mpsc, watch};
use tonic::{Code, Status};

use super::super::attach::OutputStart;
use super::super::exec::ExecService;
use super::super::query::{ExecTarget, NestedWaitCondition};
use super::input::{AttachedInput, InputHandle, TerminalInputClaim, size};
use crate::internal::core::{
    AttachableTask, ContainerId, ExecCommand, NestedCommand, NestedCommandResult, NestedEnd,
    NestedId, NestedKillMode, NestedState,
};

/// How many messages may be queued for a slow reader, which then blocks the session.
const OUTPUT_QUEUE_LEN: usize = 4;
/// The interval of heartbeats, which tell readers that the session is alive and detect disconnected
/// readers.
const HEARTBEAT: Duration = Duration::from_secs(30);
/// How many ended sessions are kept.
const ENDED_MAX: usize = 256;
const ID_LEN_MAX: usize = 255;
/// The maximum number of ancestors of a container id.
const DEPTH_MAX: usize = 16;

/// The output of a session.
pub(super) type ProcessIoReceiver = mpsc::Receiver<ProcessIo>;

/// The sessions of one agent.
#[derive(Debug, Clone)]
pub(in super::super) struct MesosSessions {
    exec: ExecService,
    session_table: Arc<Mutex<NestedSessionTable>>,
}

/// The parent's id and the session's own.
type NestedSessionKey = (String, String);

#[derive(Debug, Default)]
struct NestedSessionTable {
    /// The value is `None` while a session is starting.
    sessions: BTreeMap<NestedSessionKey, Option<NestedSession>>,
    /// Tasks whose terminal input a client is attached to.
    claimed_terminals: BTreeSet<ContainerId>,
    ended: VecDeque<NestedSessionKey>,
}

#[derive(Debug, Clone)]
struct NestedSession {
    input: Arc<AsyncMutex<SessionStdin>>,
    watchers: Arc<Mutex<Vec<mpsc::Sender<ProcessIo>>>>,
    kill: Arc<Notify>,
    /// The wait status, once the session has ended.
    status: watch::Receiver<Option<i32>>,
}

/// Whether the `ContainerInfo` sets any field other than its type.
fn has_settings(container: &mesos::ContainerInfo) -> bool {
    let nothing = mesos::ContainerInfo {
        r#type: container.r#type,
        ..Default::default()
    };
    *container != nothing
}

fn input_conflict() -> Failure {
    let text = "another connection is already attached to its input".to_owned();
    Failure::new(StatusCode::CONFLICT, text)
}

impl MesosSessions {
    pub(in super::super) fn new(exec: ExecService) -> Self {
        Self {
            exec,
            session_table: Arc::default(),
        }
    }

    fn table(&self) -> MutexGuard<'_, NestedSessionTable> {
        self.session_table
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a command in the container that `id` names as its parent. The command is killed when
    /// its output stream is dropped.
    pub(in super::super) async fn launch(
        &self,
        id: &mesos::ContainerId,
        command: &mesos::CommandInfo,
        container: Option<&mesos::ContainerInfo>,
    ) -> Result<ProcessIoReceiver, Failure> {
        let (key, nested) = (key(id)?, nested_id(id)?);
        let command = ExecCommand::from_wire(command)
            .map_err(|problem| bad_request(format!("the command {problem}")))?;
        let stdio = match container.and_then(|container| container.tty_info.as_ref()) {
            Some(terminal) => SessionStdio::Terminal(size(terminal)?),
            None => SessionStdio::Pipes { stdin: true },
        };
        if self.table().sessions.contains_key(&key) {
            return Err(already_exists(&key.1));
        }
        self.table().sessions.insert(key.clone(), None);
        let starting = SessionReservation {
            sessions: self,
            key,
        };
        let existing = self
            .exec
            .nested
            .inspect(&nested, NestedWaitCondition::Now)
            .await;
        if existing.map_err(failure_from_status)?.is_some() {
            return Err(already_exists(&nested.name));
        }
        let target = ExecTarget::Container(nested.parents);
        let launch = self
            .exec
            .plan_exec(target, command)
            .await
            .map_err(failure_from_status)?;
        let session = self
            .exec
            .start(launch, stdio)
            .await
            .map_err(failure_from_status)?;
        Ok(starting.started(session))
    }

    /// Starts a detached command in the container that `id` names as its parent, with its own
    /// sandbox inside the parent's.
    pub(super) async fn launch_detached(
        &self,
        id: &mesos::ContainerId,
        command: &mesos::CommandInfo,
        container: Option<&mesos::ContainerInfo>,
    ) -> Result<NestedCommandResult, Failure> {
        let (key, nested) = (key(id)?, nested_id(id)?);
        if matches!(key.1.as_str(), "." | "..") {
            return Err(bad_request(format!(
                "{:?} is not a valid sandbox name",
                key.1
            )));
        }
        let command = ExecCommand::from_wire(command)
            .map_err(|problem| bad_request(format!("the command {problem}")))?;
        if container.is_some_and(has_settings) {
            let text = "a nested container shares everything with its parent: omit `container`, or \
                 launch a task group";
            return Err(bad_request(text.to_owned()));
        }
        if self.table().sessions.contains_key(&key) {
            return Err(already_exists(&key.1));
        }
        let nested_command = NestedCommand::Launch(Box::new(command));
        self.exec
            .nested
            .launch(&nested, nested_command)
            .await
            .map_err(failure_from_status)
    }

    /// Starts a container that has no parent.
    pub(super) async fn launch_standalone(
        &self,
        launch: call::LaunchContainer,
    ) -> Result<NestedCommandResult, Failure> {
        let id = nested_id(&launch.container_id)?;
        // Without a command, an image runs its entrypoint.
        let image_entrypoint = || mesos::CommandInfo {
            shell: Some(false),
            ..Default::default()
        };
        let info = mesos::TaskInfo {
            task_id: mesos::TaskId {
                value: id.name.clone(),
            },
            command: Some(launch.command.unwrap_or_else(image_entrypoint)),
            resources: launch.resources,
            limits: launch.limits,
            container: launch.container.map(Box::new),
            ..Default::default()
        };
        let nested_command = NestedCommand::LaunchStandalone(Box::new(info));
        self.exec
            .nested
            .launch(&id, nested_command)
            .await
            .map_err(failure_from_status)
    }

    fn find(&self, id: &mesos::ContainerId) -> Result<(NestedSessionKey, NestedSession), Failure> {
        let key = key(id)?;
        let entry = self.table().sessions.get(&key).cloned().flatten();
        entry
            .map(|entry| (key.clone(), entry))
            .ok_or_else(|| not_found(&key.1))
    }

    /// The session with this id. `None` means that the id may belong to a task.
    fn session(
        &self,
        id: &mesos::ContainerId,
    ) -> Result<Option<(NestedSessionKey, NestedSession)>, Failure> {
        if id.parent.is_none() {
            return Ok(None);
        }
        match self.find(id) {
            Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(None),
            other => other.map(Some),
        }
    }

    /// The task of this id that was started with a terminal.
    async fn terminal(&self, id: &mesos::ContainerId) -> Result<AttachableTask, Failure> {
        let ids = lineage(id).ok_or_else(|| not_found(&id.value))?;
        let terminal = self.exec.terminal(ExecTarget::Container(ids)).await;
        terminal.map_err(failure_from_status)
    }

    /// Releases the task's terminal input for other clients.
    pub(super) fn release_terminal(&self, container: &ContainerId) {
        self.table().claimed_terminals.remove(container);
    }

    /// Claims the input of a session, or of a task that has a terminal.
    pub(super) async fn attach_input(
        &self,
        id: &mesos::ContainerId,
    ) -> Result<AttachedInput, Failure> {
        let Some((key, entry)) = self.session(id)? else {
            return self.attach_input_of_task(id).await;
        };
        if entry.status.borrow().is_some() {
            // Mesos' clients interpret this response as "already exited".
            let text = format!("container {} has exited", key.1);
            return Err(Failure::new(StatusCode::INTERNAL_SERVER_ERROR, text));
        }
        let input = entry.input.try_lock_owned().map_err(|_| input_conflict())?;
        Ok(AttachedInput {
            input: InputHandle::Session(input),
            status: entry.status,
        })
    }

    async fn attach_input_of_task(
        &self,
        id: &mesos::ContainerId,
    ) -> Result<AttachedInput, Failure> {
        let task = self.terminal(id).await?;
        let container = task.container.clone();
        if !self.table().claimed_terminals.insert(container.clone()) {
            return Err(input_conflict());
        }
        let claim = TerminalInputClaim {
            sessions: self.clone(),
            container,
        };
        let input = self
            .exec
            .attach_input_to(&task)
            .await
            .map_err(failure_from_status)?;
        let (ended, status) = watch::channel(None);
        let exec = self.exec.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = exec.wait_for_end(task) => drop(ended.send_replace(Some(0))),
                () = ended.closed() => {}
            }
        });
        Ok(AttachedInput {
            input: InputHandle::Task {
                input,
                _claim: claim,
            },
            status,
        })
    }

    /// Streams the future output of a session, or of a task that has a terminal.
    pub(super) async fn attach_output(
        &self,
        id: &mesos::ContainerId,
    ) -> Result<ProcessIoReceiver, Failure> {
        let Some((key, entry)) = self.session(id)? else {
            let task = self.terminal(id).await?;
            let chunks = self
                .exec
                .watch(task, OutputStart::Now)
                .await
                .map_err(failure_from_status)?;
            let (messages, stream) = mpsc::channel(OUTPUT_QUEUE_LEN);
            tokio::spawn(forward_task_output(chunks, messages));
            return Ok(stream);
        };
        if entry.status.borrow().is_some() {
            let text = format!("container {} has exited", key.1);
            return Err(Failure::new(StatusCode::INTERNAL_SERVER_ERROR, text));
        }
        let (messages, stream) = mpsc::channel(OUTPUT_QUEUE_LEN);
        lock(&entry.watchers).push(messages);
        Ok(stream)
    }

    /// Waits for a container to end.
    pub(in super::super) async fn wait(
        &self,
        id: &mesos::ContainerId,
    ) -> Result<NestedEnd, Failure> {
        let Some((_, mut entry)) = self.session(id)? else {
            let view = self
                .exec
                .nested
                .inspect(&nested_id(id)?, NestedWaitCondition::Ended)
                .await;
            return match view.map_err(failure_from_status)?.map(|view| view.state) {
                Some(NestedState::Ended(end)) => Ok(end),
                _ => Err(not_found(&id.value)),
            };
        };
        let status = entry.status.wait_for(Option::is_some).await;
        let status = status.ok().and_then(|status| *status);
        Ok(NestedEnd {
            status: Some(status.unwrap_or(libc::SIGKILL)),
            message: None,
            failed_to_start: false,
        })
    }

    /// Kills a container with a signal, by default SIGKILL.
    pub(super) async fn kill(
        &self,
        id: &mesos::ContainerId,
        signal: Option<i32>,
    ) -> Result<(), Failure> {
        let kill_mode = match signal {
            None | Some(libc::SIGKILL) => NestedKillMode::Destroy,
            Some(libc::SIGTERM) => NestedKillMode::Terminate,
            Some(other) => {
                return Err(bad_request(format!(
                    "signal {other} is not supported; use {} or {}",
                    libc::SIGKILL,
                    libc::SIGTERM
                )));
            }
        };
        let Some((_, entry)) = self.session(id)? else {
            let ended = self.exec.nested.kill(&nested_id(id)?, kill_mode).await;
            return ended.map(drop).map_err(failure_from_status);
        };
        if kill_mode == NestedKillMode::Terminate {
            let text = "sessions support only SIGKILL";
            return Err(bad_request(text.to_owned()));
        }
        entry.kill.notify_one();
        Ok(())
    }

    /// Removes a container that has ended.
    pub(in super::super) async fn remove(&self, id: &mesos::ContainerId) -> Result<(), Failure> {
        let Some((key, entry)) = self.session(id)? else {
            let removed = self.exec.nested.remove(&nested_id(id)?).await;
            return match removed {
                Ok(_) => Ok(()),
                // Mesos returns this status.
                Err(status) if status.code() == Code::FailedPrecondition => Err(Failure::new(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    status.message().to_owned(),
                )),
                Err(status) => Err(failure_from_status(status)),
            };
        };
        if entry.status.borrow().is_none() {
            let text = format!("container {} is still running; kill it first", key.1);
            return Err(Failure::new(StatusCode::INTERNAL_SERVER_ERROR, text));
        }
        let mut table = self.table();
        table.sessions.remove(&key);
        table.ended.retain(|ended| *ended != key);
        Ok(())
    }

    /// Records that a session has ended, and evicts the oldest ended session if there are too many.
    fn note_end(&self, key: NestedSessionKey) {
        let mut table = self.table();
        table.ended.push_back(key);
        if table.ended.len() > ENDED_MAX
            && let Some(oldest) = table.ended.pop_front()
        {
            table.sessions.remove(&oldest);
        }
    }
}

/// The reserved id of a session that is starting. Dropping it releases the id unless the session
/// has started.
struct SessionReservation<'a> {
    sessions: &'a MesosSessions,
    key: NestedSessionKey,
}

impl SessionReservation<'_> {
    fn started(self, session: ExecSession) -> ProcessIoReceiver {
        let ExecSession { input, output } = session;
        let (ended, status) = watch::channel(None);
        let entry = NestedSession {
            input: Arc::new(AsyncMutex::new(input)),
            watchers: Arc::default(),
            kill: Arc::new(Notify::new()),
            status,
        };
        let (sessions, key) = (self.sessions.clone(), self.key.clone());
        sessions
            .table()
            .sessions
            .insert(key.clone(), Some(entry.clone()));
        let (messages, stream) = mpsc::channel(OUTPUT_QUEUE_LEN);
        tokio::spawn(async move {
            let status = tokio::select! {
                status = forward_session_output(output, &messages, &entry.watchers) => status,
                () = entry.kill.notified() => None,
                () = messages.closed() => None,
            };
            lock(&entry.watchers).clear();
            // A session that was interrupted for any reason is killed.
            ended.send_replace(Some(status.unwrap_or(libc::SIGKILL)));
            sessions.note_end(key);
            *entry.input.lock().await = SessionStdin::None;
        });
        stream
    }
}

impl Drop for SessionReservation<'_> {
    fn drop(&mut self) {
        let mut table = self.sessions.table();
        if let Some(None) = table.sessions.get(&self.key) {
            table.sessions.remove(&self.key);
        }
    }
}

/// Forwards a session's output to its launcher and to all attached clients. Returns the wait status
/// if it exited by itself.
async fn forward_session_output(
    mut output: SessionOutput,
    messages: &mpsc::Sender<ProcessIo>,
    watchers: &Mutex<Vec<mpsc::Sender<ProcessIo>>>,
) -> Option<i32> {
    loop {
        let io_message = tokio::select! {
            event = output.next() => match event {
                SessionOutputEvent::Output(source, bytes) => output_message(source, bytes),
                SessionOutputEvent::Exited(status) => return Some(status),
                SessionOutputEvent::Refused(_) | SessionOutputEvent::Lost => return None,
            },
            () = tokio::time::sleep(HEARTBEAT) => heartbeat(),
        };
        let all = lock(watchers).clone();
        for watcher in &all {
            // Disconnected clients are removed below.
            let _ = watcher.send(io_message.clone()).await;
        }
        lock(watchers).retain(|watcher| !watcher.is_closed());
        messages.send(io_message).await.ok()?;
    }
}

/// Forwards a task's output until it has ended or the client disconnects.
async fn forward_task_output(
    mut chunks: mpsc::Receiver<Result<SandboxChunk, Status>>,
    messages: mpsc::Sender<ProcessIo>,
) {
    loop {
        let io_message = tokio::select! {
            chunk = chunks.recv() => match chunk {
                Some(Ok(chunk)) => output_message(OutputStreamKind::Stdout, chunk.data),
                Some(Err(_)) | None => return,
            },
            () = tokio::time::sleep(HEARTBEAT) => heartbeat(),
            () = messages.closed() => return,
        };
        if messages.send(io_message).await.is_err() {
            return;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn output_message(source: OutputStreamKind, bytes: bytes::Bytes) -> ProcessIo {
    let kind = match source {
        OutputStreamKind::Stdout => data::Type::Stdout,
        OutputStreamKind::Stderr => data::Type::Stderr,
    };
    ProcessIo {
        r#type: Some(process_io::Type::Data.into()),
        data: Some(Data {
            r#type: Some(kind.into()),
            data: Some(bytes),
        }),
        control: None,
    }
}

fn heartbeat() -> ProcessIo {
    let nanoseconds = i64::try_from(HEARTBEAT.as_nanos()).unwrap_or(i64::MAX);
    ProcessIo {
        r#type: Some(process_io::Type::Control.into()),
        data: None,
        control: Some(Control {
            r#type: Some(control::Type::Heartbeat.into()),
            heartbeat: Some(control::Heartbeat {
                interval: Some(mesos::DurationInfo { nanoseconds }),
            }),
            tty_info: None,
        }),
    }
}

fn key(id: &mesos::ContainerId) -> Result<NestedSessionKey, Failure> {
    let parent = id.parent.as_ref().ok_or_else(|| {
        bad_request(
            "container_id has no parent; name the container of a task as its parent".to_owned(),
        )
    })?;
    let is_forbidden = |c: char| c.is_control() || c.is_whitespace() || c == '/';
    for value in [&id.value, &parent.value] {
        if value.is_empty() || value.len() > ID_LEN_MAX || value.contains(is_forbidden) {
            return Err(bad_request(format!(
                "{value:?} is not a valid container id; use 1 to {ID_LEN_MAX} characters, \
                 without spaces or slashes"
            )));
        }
    }
    Ok((parent.value.clone(), id.value.clone()))
}

/// The container's id and those of its ancestors, innermost first; `None` if there are too many.
fn lineage(id: &mesos::ContainerId) -> Option<Vec<String>> {
    let mut ids = vec![id.value.clone()];
    let mut ancestor = id.parent.as_deref();
    while let Some(parent) = ancestor {
        if ids.len() > DEPTH_MAX {
            return None;
        }
        ids.push(parent.value.clone());
        ancestor = parent.parent.as_deref();
    }
    Some(ids)
}

fn nested_id(id: &mesos::ContainerId) -> Result<NestedId, Failure> {
    let ids = lineage(id).ok_or_else(|| {
        bad_request(format!(
            "container_id has more than {DEPTH_MAX} parents, which exceeds the nesting limit"
        ))
    })?;
    let mut parents = ids;
    let name = parents.remove(0);
    Ok(NestedId { name, parents })
}

fn already_exists(id: &str) -> Failure {
    let text = format!("container {id} already exists; choose another id");
    Failure::new(StatusCode::CONFLICT, text)
}

pub(super) fn bad_request(text: String) -> Failure {
    Failure::bad_request(text)
}

fn not_found(id: &str) -> Failure {
    Failure::new(
        StatusCode::NOT_FOUND,
        format!("container {id} cannot be found"),
    )
}

fn failure_from_status(status: Status) -> Failure {
    let code = match status.code() {
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    };
    Failure::new(code, status.message())
}
