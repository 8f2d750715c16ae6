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
use allotment_proto::agent::process_io::{Control, Data, control, data};
use allotment_proto::agent::{ProcessIo, call, process_io};
use allotment_proto::allot::SandboxChunk;
use allotment_proto::mesos;
use axum::http::StatusCode;
use tokio::sync::{Mutex as AsyncMutex, Notify, mpsc, watch};
use tonic::{Code, Status};

use super::super::attach::Since;
use super::super::exec::ExecService;
use super::super::query::{Beside, Until};
use super::input::{Attached, Hold, Typing, size};
use crate::containerizer::supervisor::exec::{
    Heard, Session, SessionInput, SessionOutput, Source, Stdio,
};
use crate::core::{
    Attachable, Command, ContainerId, Done, Harshness, NestedEnd, NestedId, NestedOrder,
    NestedState,
};

/// How many messages may be queued for a slow reader, which then blocks the session.
const PIECES_WAITING: usize = 4;
/// The interval of heartbeats, which tell readers that the session is alive and detect disconnected
/// readers.
const HEARTBEAT: Duration = Duration::from_secs(30);
/// How many ended sessions are kept.
const ENDED_MAX: usize = 256;
const ID_LEN_MAX: usize = 255;
/// The maximum number of ancestors of a container id.
const DEPTH_MAX: usize = 16;

/// The output of a session.
pub(super) type Pieces = mpsc::Receiver<ProcessIo>;

/// The sessions of one agent.
#[derive(Debug, Clone)]
pub(in super::super) struct Sessions {
    exec: ExecService,
    books: Arc<Mutex<Books>>,
}

/// The parent's id and the session's own.
type Key = (String, String);

#[derive(Debug, Default)]
struct Books {
    /// The value is `None` while a session is starting.
    sessions: BTreeMap<Key, Option<Entry>>,
    /// Tasks whose terminal input a client is attached to.
    typed_to: BTreeSet<ContainerId>,
    ended: VecDeque<Key>,
}

#[derive(Debug, Clone)]
struct Entry {
    input: Arc<AsyncMutex<SessionInput>>,
    watchers: Arc<Mutex<Vec<mpsc::Sender<ProcessIo>>>>,
    kill: Arc<Notify>,
    /// The wait status, once the session has ended.
    status: watch::Receiver<Option<i32>>,
}

/// Whether the `ContainerInfo` sets any field other than its type.
fn asks_for_something(container: &mesos::ContainerInfo) -> bool {
    let nothing = mesos::ContainerInfo {
        r#type: container.r#type,
        ..Default::default()
    };
    *container != nothing
}

fn taken() -> Failure {
    let text = "another connection is already attached to its input".to_owned();
    Failure::new(StatusCode::CONFLICT, text)
}

impl Sessions {
    pub(in super::super) fn new(exec: ExecService) -> Self {
        Self {
            exec,
            books: Arc::default(),
        }
    }

    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a command in the container that `id` names as its parent. The command is killed when
    /// its output stream is dropped.
    pub(in super::super) async fn launch(
        &self,
        id: &mesos::ContainerId,
        command: &mesos::CommandInfo,
        container: Option<&mesos::ContainerInfo>,
    ) -> Result<Pieces, Failure> {
        let (key, nested) = (key(id)?, nested_id(id)?);
        let command = Command::of(command).map_err(|what| bad(format!("the command {what}")))?;
        let stdio = match container.and_then(|container| container.tty_info.as_ref()) {
            Some(terminal) => Stdio::Terminal(size(terminal)?),
            None => Stdio::Pipes { stdin: true },
        };
        if self.books().sessions.contains_key(&key) {
            return Err(there_already(&key.1));
        }
        self.books().sessions.insert(key.clone(), None);
        let starting = Starting {
            sessions: self,
            key,
        };
        let there = self.exec.nested.look(&nested, Until::Now).await;
        if there.map_err(refusal)?.is_some() {
            return Err(there_already(&nested.name));
        }
        let beside = Beside::Container(nested.parents);
        let launch = self.exec.entrance(beside, command).await.map_err(refusal)?;
        let session = self.exec.start(launch, stdio).await.map_err(refusal)?;
        Ok(starting.started(session))
    }

    /// Starts a detached command in the container that `id` names as its parent, with its own
    /// sandbox inside the parent's.
    pub(super) async fn launch_alone(
        &self,
        id: &mesos::ContainerId,
        command: &mesos::CommandInfo,
        container: Option<&mesos::ContainerInfo>,
    ) -> Result<Done, Failure> {
        let (key, nested) = (key(id)?, nested_id(id)?);
        if matches!(key.1.as_str(), "." | "..") {
            return Err(bad(format!("{:?} is not a valid sandbox name", key.1)));
        }
        let command = Command::of(command).map_err(|what| bad(format!("the command {what}")))?;
        if container.is_some_and(asks_for_something) {
            let text = "a nested container shares everything with its parent: omit `container`, or \
                 launch a task group";
            return Err(bad(text.to_owned()));
        }
        if self.books().sessions.contains_key(&key) {
            return Err(there_already(&key.1));
        }
        let order = NestedOrder::Launch(Box::new(command));
        self.exec
            .nested
            .launch(&nested, order)
            .await
            .map_err(refusal)
    }

    /// Starts a container that has no parent.
    pub(super) async fn launch_standalone(
        &self,
        launch: call::LaunchContainer,
    ) -> Result<Done, Failure> {
        let id = nested_id(&launch.container_id)?;
        // Without a command, an image runs its entrypoint.
        let of_image = || mesos::CommandInfo {
            shell: Some(false),
            ..Default::default()
        };
        let info = mesos::TaskInfo {
            task_id: mesos::TaskId {
                value: id.name.clone(),
            },
            command: Some(launch.command.unwrap_or_else(of_image)),
            resources: launch.resources,
            limits: launch.limits,
            container: launch.container.map(Box::new),
            ..Default::default()
        };
        let order = NestedOrder::LaunchStandalone(Box::new(info));
        self.exec.nested.launch(&id, order).await.map_err(refusal)
    }

    fn find(&self, id: &mesos::ContainerId) -> Result<(Key, Entry), Failure> {
        let key = key(id)?;
        let entry = self.books().sessions.get(&key).cloned().flatten();
        entry
            .map(|entry| (key.clone(), entry))
            .ok_or_else(|| not_found(&key.1))
    }

    /// The session with this id. `None` means that the id may belong to a task.
    fn session(&self, id: &mesos::ContainerId) -> Result<Option<(Key, Entry)>, Failure> {
        if id.parent.is_none() {
            return Ok(None);
        }
        match self.find(id) {
            Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(None),
            other => other.map(Some),
        }
    }

    /// The task of this id that was started with a terminal.
    async fn terminal(&self, id: &mesos::ContainerId) -> Result<Attachable, Failure> {
        let ids = lineage(id).ok_or_else(|| not_found(&id.value))?;
        let terminal = self.exec.terminal(Beside::Container(ids)).await;
        terminal.map_err(refusal)
    }

    /// Releases the task's terminal input for other clients.
    pub(super) fn end_typing(&self, container: &ContainerId) {
        self.books().typed_to.remove(container);
    }

    /// Claims the input of a session, or of a task that has a terminal.
    pub(super) async fn attach_input(&self, id: &mesos::ContainerId) -> Result<Attached, Failure> {
        let Some((key, entry)) = self.session(id)? else {
            return self.attach_input_of_task(id).await;
        };
        if entry.status.borrow().is_some() {
            // Mesos' clients interpret this response as "already exited".
            let text = format!("container {} has exited", key.1);
            return Err(Failure::new(StatusCode::INTERNAL_SERVER_ERROR, text));
        }
        let input = entry.input.try_lock_owned().map_err(|_| taken())?;
        Ok(Attached {
            input: Hold::Session(input),
            status: entry.status,
        })
    }

    async fn attach_input_of_task(&self, id: &mesos::ContainerId) -> Result<Attached, Failure> {
        let task = self.terminal(id).await?;
        let container = task.container.clone();
        if !self.books().typed_to.insert(container.clone()) {
            return Err(taken());
        }
        let typing = Typing {
            sessions: self.clone(),
            container,
        };
        let input = self.exec.attach_input_to(&task).await.map_err(refusal)?;
        let (ended, status) = watch::channel(None);
        let exec = self.exec.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = exec.end_of(task) => drop(ended.send_replace(Some(0))),
                () = ended.closed() => {}
            }
        });
        Ok(Attached {
            input: Hold::Task {
                input,
                _typing: typing,
            },
            status,
        })
    }

    /// Streams the future output of a session, or of a task that has a terminal.
    pub(super) async fn attach_output(&self, id: &mesos::ContainerId) -> Result<Pieces, Failure> {
        let Some((key, entry)) = self.session(id)? else {
            let task = self.terminal(id).await?;
            let chunks = self.exec.watch(task, Since::Now).await.map_err(refusal)?;
            let (pieces, stream) = mpsc::channel(PIECES_WAITING);
            tokio::spawn(show(chunks, pieces));
            return Ok(stream);
        };
        if entry.status.borrow().is_some() {
            let text = format!("container {} has exited", key.1);
            return Err(Failure::new(StatusCode::INTERNAL_SERVER_ERROR, text));
        }
        let (pieces, stream) = mpsc::channel(PIECES_WAITING);
        lock(&entry.watchers).push(pieces);
        Ok(stream)
    }

    /// Waits for a container to end.
    pub(in super::super) async fn wait(
        &self,
        id: &mesos::ContainerId,
    ) -> Result<NestedEnd, Failure> {
        let Some((_, mut entry)) = self.session(id)? else {
            let view = self.exec.nested.look(&nested_id(id)?, Until::Ended).await;
            return match view.map_err(refusal)?.map(|view| view.state) {
                Some(NestedState::Ended(end)) => Ok(end),
                _ => Err(not_found(&id.value)),
            };
        };
        let status = entry.status.wait_for(Option::is_some).await;
        let status = status.ok().and_then(|status| *status);
        Ok(NestedEnd {
            status: Some(status.unwrap_or(libc::SIGKILL)),
            message: None,
            refused: false,
        })
    }

    /// Kills a container with a signal, by default SIGKILL.
    pub(super) async fn kill(
        &self,
        id: &mesos::ContainerId,
        signal: Option<i32>,
    ) -> Result<(), Failure> {
        let how = match signal {
            None | Some(libc::SIGKILL) => Harshness::Destroy,
            Some(libc::SIGTERM) => Harshness::Terminate,
            Some(other) => {
                return Err(bad(format!(
                    "signal {other} is not supported; use {} or {}",
                    libc::SIGKILL,
                    libc::SIGTERM
                )));
            }
        };
        let Some((_, entry)) = self.session(id)? else {
            let ended = self.exec.nested.end(&nested_id(id)?, how).await;
            return ended.map(drop).map_err(refusal);
        };
        if how == Harshness::Terminate {
            let text = "sessions support only SIGKILL";
            return Err(bad(text.to_owned()));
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
                Err(status) => Err(refusal(status)),
            };
        };
        if entry.status.borrow().is_none() {
            let text = format!("container {} is still running; kill it first", key.1);
            return Err(Failure::new(StatusCode::INTERNAL_SERVER_ERROR, text));
        }
        let mut books = self.books();
        books.sessions.remove(&key);
        books.ended.retain(|ended| *ended != key);
        Ok(())
    }

    /// Records that a session has ended, and evicts the oldest ended session if there are too many.
    fn note_end(&self, key: Key) {
        let mut books = self.books();
        books.ended.push_back(key);
        if books.ended.len() > ENDED_MAX
            && let Some(oldest) = books.ended.pop_front()
        {
            books.sessions.remove(&oldest);
        }
    }
}

/// The reserved id of a session that is starting. Dropping it releases the id unless the session
/// has started.
struct Starting<'a> {
    sessions: &'a Sessions,
    key: Key,
}

impl Starting<'_> {
    fn started(self, session: Session) -> Pieces {
        let Session { input, output } = session;
        let (ended, status) = watch::channel(None);
        let entry = Entry {
            input: Arc::new(AsyncMutex::new(input)),
            watchers: Arc::default(),
            kill: Arc::new(Notify::new()),
            status,
        };
        let (sessions, key) = (self.sessions.clone(), self.key.clone());
        sessions
            .books()
            .sessions
            .insert(key.clone(), Some(entry.clone()));
        let (pieces, stream) = mpsc::channel(PIECES_WAITING);
        tokio::spawn(async move {
            let status = tokio::select! {
                status = carry(output, &pieces, &entry.watchers) => status,
                () = entry.kill.notified() => None,
                () = pieces.closed() => None,
            };
            lock(&entry.watchers).clear();
            // A session that was interrupted for any reason is killed.
            ended.send_replace(Some(status.unwrap_or(libc::SIGKILL)));
            sessions.note_end(key);
            *entry.input.lock().await = SessionInput::None;
        });
        stream
    }
}

impl Drop for Starting<'_> {
    fn drop(&mut self) {
        let mut books = self.sessions.books();
        if let Some(None) = books.sessions.get(&self.key) {
            books.sessions.remove(&self.key);
        }
    }
}

/// Forwards a session's output to its launcher and to all attached clients. Returns the wait status
/// if it exited by itself.
async fn carry(
    mut output: SessionOutput,
    pieces: &mpsc::Sender<ProcessIo>,
    watchers: &Mutex<Vec<mpsc::Sender<ProcessIo>>>,
) -> Option<i32> {
    loop {
        let piece = tokio::select! {
            heard = output.next() => match heard {
                Heard::Wrote(source, bytes) => written(source, bytes),
                Heard::Left(status) => return Some(status),
                Heard::Refused(_) | Heard::Lost => return None,
            },
            () = tokio::time::sleep(HEARTBEAT) => heartbeat(),
        };
        let all = lock(watchers).clone();
        for watcher in &all {
            // Disconnected clients are removed below.
            let _ = watcher.send(piece.clone()).await;
        }
        lock(watchers).retain(|watcher| !watcher.is_closed());
        pieces.send(piece).await.ok()?;
    }
}

/// Forwards a task's output until it has ended or the client disconnects.
async fn show(
    mut chunks: mpsc::Receiver<Result<SandboxChunk, Status>>,
    pieces: mpsc::Sender<ProcessIo>,
) {
    loop {
        let piece = tokio::select! {
            chunk = chunks.recv() => match chunk {
                Some(Ok(chunk)) => written(Source::Stdout, chunk.data),
                Some(Err(_)) | None => return,
            },
            () = tokio::time::sleep(HEARTBEAT) => heartbeat(),
            () = pieces.closed() => return,
        };
        if pieces.send(piece).await.is_err() {
            return;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn written(source: Source, bytes: bytes::Bytes) -> ProcessIo {
    let kind = match source {
        Source::Stdout => data::Type::Stdout,
        Source::Stderr => data::Type::Stderr,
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

fn key(id: &mesos::ContainerId) -> Result<Key, Failure> {
    let parent = id.parent.as_ref().ok_or_else(|| {
        bad("container_id has no parent; name the container of a task as its parent".to_owned())
    })?;
    let is_odd = |c: char| c.is_control() || c.is_whitespace() || c == '/';
    for value in [&id.value, &parent.value] {
        if value.is_empty() || value.len() > ID_LEN_MAX || value.contains(is_odd) {
            return Err(bad(format!(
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
    let mut above = id.parent.as_deref();
    while let Some(parent) = above {
        if ids.len() > DEPTH_MAX {
            return None;
        }
        ids.push(parent.value.clone());
        above = parent.parent.as_deref();
    }
    Some(ids)
}

fn nested_id(id: &mesos::ContainerId) -> Result<NestedId, Failure> {
    let ids = lineage(id).ok_or_else(|| {
        bad(format!(
            "container_id has more than {DEPTH_MAX} parents, which exceeds the nesting limit"
        ))
    })?;
    let mut parents = ids;
    let name = parents.remove(0);
    Ok(NestedId { name, parents })
}

fn there_already(id: &str) -> Failure {
    let text = format!("container {id} already exists; choose another id");
    Failure::new(StatusCode::CONFLICT, text)
}

pub(super) fn bad(text: String) -> Failure {
    Failure::bad_request(text)
}

fn not_found(id: &str) -> Failure {
    Failure::new(
        StatusCode::NOT_FOUND,
        format!("container {id} cannot be found"),
    )
}

fn refusal(status: Status) -> Failure {
    let code = match status.code() {
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    };
    Failure::new(code, status.message())
}
