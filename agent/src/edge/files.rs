//! The Sandbox service: lists and reads the files of tasks, and never anything else.
//!
//! Every path is opened beneath its sandbox by the kernel (`openat2` with `RESOLVE_BENEATH`), so
//! neither `..` nor a symlink created by a task can escape it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use allotment_client::guard::AuthContext;
use allotment_containerizer::internal::has_unpacked_results;
use allotment_containerizer::log_index::file_number;
use allotment_containerizer::supervisor::sandbox::{CONTAINERS, TASKS};
use allotment_projects::task::RESULTS_FILE;
use allotment_proto::allot::sandbox_server::Sandbox;
use allotment_proto::allot::{
    SandboxChunk, SandboxEntry, SandboxListRequest, SandboxListResponse, SandboxReadRequest,
};
use allotment_proto::output_files;
use allotment_proto::timed_logs::{self, LogStart};
use allotment_security::{Right, accounts};
use allotment_types::{AgentId, FrameworkId, TaskId};
use futures_util::FutureExt as _;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::follow::{FilePosition, POLL, SandboxFileReader};
use super::guard::auth_context;
use super::query::AgentQuery;
use crate::internal::core::{ContainerId, STANDALONE, SandboxId};

/// How many chunks may be queued for a slow reader, which then blocks only its own stream.
const CHUNK_QUEUE_LEN: usize = 4;
pub(super) const ENTRIES_MAX: usize = 10_000;

/// Serves the sandboxes in one work directory.
#[derive(Debug, Clone)]
pub(super) struct SandboxService {
    pub(super) work_dir: PathBuf,
    pub(super) queries: mpsc::Sender<AgentQuery>,
}

#[tonic::async_trait]
impl Sandbox for SandboxService {
    async fn list(
        &self,
        request: Request<SandboxListRequest>,
    ) -> Result<Response<SandboxListResponse>, Status> {
        let auth = auth_context(&request)?;
        let SandboxListRequest {
            framework_id,
            task_id,
            path,
        } = request.into_inner();
        let (framework, task) = parse_task_ids(&framework_id, &task_id)?;
        auth.may(Right::Run, &framework_id, &task_id).await?;
        let sandbox = self.sandbox_of(&framework, &task).await?;
        let entries = spawn_blocking(move || list(&sandbox, &path));
        let entries = entries
            .await
            .map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(SandboxListResponse { entries }))
    }

    type ReadStream = ReceiverStream<Result<SandboxChunk, Status>>;

    async fn read(
        &self,
        request: Request<SandboxReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let auth = auth_context(&request)?;
        let timed_start = timed_start(&request)?;
        let request = request.into_inner();
        let (framework, task) = parse_task_ids(&request.framework_id, &request.task_id)?;
        let permit = auth
            .may(Right::Run, framework.as_str(), task.as_str())
            .await;
        let permit = match permit {
            // The master forgets a task's owner long before its results are deleted.
            Err(_)
                if request.path == RESULTS_FILE && self.is_own(&auth, &framework, &task).await =>
            {
                None
            }
            permit => Some(permit?),
        };
        let unpacked = match request.path == RESULTS_FILE {
            true => self.with_unpacked_results(&framework, &task).await?,
            false => None,
        };
        let wanted = request.offset
            ..request
                .offset
                .saturating_add(request.length.unwrap_or(u64::MAX));
        let reader = SandboxFileReader {
            files: self.clone(),
            framework,
            task,
            path: request.path,
            bytes_left: request.length.unwrap_or(u64::MAX),
            follow: request.follow,
            poll_intervals: POLL,
        };
        let from = FilePosition {
            file: request.file,
            offset: request.offset,
        };
        let (chunks, stream) = mpsc::channel(CHUNK_QUEUE_LEN);
        let sender = chunks.clone();
        let read = match (timed_start, unpacked) {
            (Some(start), _) => async move { reader.send_timed(start, &sender).await }.boxed(),
            (None, Some(sandbox)) => {
                let sent = spawn_blocking(move || super::results::send(&sandbox, wanted, &sender));
                async move {
                    sent.await
                        .map_err(|error| Status::internal(error.to_string()))?
                }
                .boxed()
            }
            (None, None) => {
                let opened = reader.open(from).await?;
                async move { reader.run(opened, &sender).await }.boxed()
            }
        };
        tokio::spawn(async move {
            let read = tokio::select! {
                read = read => read,
                Some(status) = async { Some(permit?.is_over().await) } => Err(status),
            };
            if let Err(status) = read {
                let _ = chunks.send(Err(status)).await;
            }
        });
        let mut response = Response::new(ReceiverStream::new(stream));
        if timed_start.is_some() {
            response.metadata_mut().insert(timed_logs::HEADER, 1.into());
        }
        Ok(response)
    }
}

/// Where the request wants output with times to start, if it does.
fn timed_start<T>(request: &Request<T>) -> Result<Option<LogStart>, Status> {
    let Some(value) = request.metadata().get(timed_logs::HEADER) else {
        return Ok(None);
    };
    let start = value.to_str().ok().and_then(LogStart::from_header);
    start.map(Some).ok_or_else(|| {
        Status::invalid_argument(format!(
            "the metadata {} is {value:?}; use SINCE,TAIL with two optional numbers",
            timed_logs::HEADER
        ))
    })
}

impl SandboxService {
    /// The sandbox in which a task works.
    pub(super) async fn sandbox_of(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
    ) -> Result<PathBuf, Status> {
        let shared = self.sandbox_owner(framework, task).await;
        let (work_dir, framework, task) = (self.work_dir.clone(), framework.clone(), task.clone());
        let found = spawn_blocking(move || {
            let found = find_task_sandbox(&work_dir, &framework, shared.as_ref().unwrap_or(&task));
            found.ok_or_else(|| no_sandbox(&task))
        });
        found
            .await
            .map_err(|error| Status::internal(error.to_string()))?
    }

    /// Whether the task has run as the account that has the caller's name, and that it may use.
    async fn is_own(&self, auth: &AuthContext, framework: &FrameworkId, task: &TaskId) -> bool {
        let (Ok(caller), Ok(sandbox)) =
            (auth.caller().await, self.sandbox_of(framework, task).await)
        else {
            return false;
        };
        let owner = spawn_blocking(move || accounts::user_name(sandbox.metadata().ok()?.uid()));
        (owner.await.ok().flatten())
            .is_some_and(|it| caller.name() == Some(&it) && caller.may_run_as(&it).is_ok())
    }

    /// A task's sandbox, if its results must be packed as they are sent.
    async fn with_unpacked_results(
        &self,
        framework: &FrameworkId,
        task: &TaskId,
    ) -> Result<Option<PathBuf>, Status> {
        let sandbox = self.sandbox_of(framework, task).await?;
        let found = spawn_blocking(move || has_unpacked_results(&sandbox).then_some(sandbox));
        found
            .await
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// The directory name of the custom executor whose sandbox a task uses, as long as the agent
    /// still knows the task.
    async fn sandbox_owner(&self, framework: &FrameworkId, task: &TaskId) -> Option<TaskId> {
        let (reply, answer) = oneshot::channel();
        let query = AgentQuery::Executor {
            framework: framework.clone(),
            task: task.clone(),
            reply,
        };
        let _ = self.queries.send(query).await;
        let executor = answer.await.ok().flatten()?;
        TaskId::parse(executor.as_str()).ok()
    }
}

pub(super) fn parse_task_ids(framework: &str, task: &str) -> Result<(FrameworkId, TaskId), Status> {
    // Otherwise a framework that chose this id would own every standalone container.
    if framework == STANDALONE {
        return Err(Status::invalid_argument(format!(
            "the framework id {STANDALONE} is reserved; use /api/v1 for standalone containers"
        )));
    }
    let framework = FrameworkId::parse(framework)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let task = TaskId::parse(task).map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok((framework, task))
}

fn no_sandbox(task: &TaskId) -> Status {
    Status::not_found(format!(
        "sandbox of task {task} not found on this agent; it never ran here, or its sandbox was \
         garbage collected"
    ))
}

/// The sandbox of a task's latest run, under whichever id this agent had then. It is either the
/// task's own or nested in the default executor's.
fn find_task_sandbox(work_dir: &Path, framework: &FrameworkId, task: &TaskId) -> Option<PathBuf> {
    let agents = fs::read_dir(work_dir.join("slaves")).ok()?;
    let agents = agents.flatten();
    let agents = agents.filter_map(|entry| AgentId::parse(entry.file_name().to_str()?).ok());
    let agents: Vec<AgentId> = agents.collect();
    let modified = |sandbox: PathBuf| {
        let modified = fs::metadata(&sandbox).and_then(|metadata| metadata.modified());
        modified.ok().map(|modified| (modified, sandbox))
    };
    let executor_runs = agents.iter().filter_map(|agent| {
        let directory = SandboxId::executor_directory(agent, framework, task.as_str());
        modified(work_dir.join(directory).join("runs/latest"))
    });
    let nested = || {
        let executors = agents.iter().flat_map(|agent| {
            let directory = SandboxId::executor_directory(agent, framework, "");
            fs::read_dir(work_dir.join(directory)).into_iter().flatten()
        });
        executors
            .flatten()
            .filter_map(|executor| modified(nested_in(&executor.path().join("runs/latest"), task)?))
            .max()
    };
    executor_runs
        .max()
        .or_else(nested)
        .map(|(_, sandbox)| sandbox)
}

/// The sandbox of a task within its executor's. It follows no link that anyone but this agent could
/// have created.
fn nested_in(executor: &Path, task: &TaskId) -> Option<PathBuf> {
    let executor = executor.canonicalize().ok()?;
    if fs::symlink_metadata(&executor).ok()?.uid() != nix::unistd::geteuid().as_raw() {
        return None;
    }
    let target = fs::read_link(executor.join(TASKS).join(task.as_str())).ok()?;
    let container = target.file_name()?.to_str()?;
    let container = ContainerId::parse(container)?;
    let sandbox = executor.join(CONTAINERS).join(container.as_str());
    let is_directory = |path: &Path| fs::symlink_metadata(path).is_ok_and(|m| m.is_dir());
    (is_directory(&executor.join(CONTAINERS)) && is_directory(&sandbox)).then_some(sandbox)
}

/// Opens a path, which must resolve beneath the sandbox.
pub(super) fn open_beneath(sandbox: &Path, path: &str, flags: OFlag) -> Result<File, Status> {
    let refuse = |errno: Errno| match errno {
        Errno::ENOENT | Errno::ENOTDIR => {
            Status::not_found(format!("{path:?} not found in the sandbox"))
        }
        Errno::EXDEV | Errno::ELOOP => Status::invalid_argument(format!(
            "the path {path:?} resolves outside the sandbox; give a path inside it"
        )),
        Errno::ENAMETOOLONG => Status::invalid_argument("the path is too long".to_owned()),
        other => Status::internal(format!("{path:?} cannot be opened: {}", other.desc())),
    };
    if path.contains('\0') {
        return Err(Status::invalid_argument("the path contains a NUL byte"));
    }
    let root = File::open(sandbox).map_err(|error| match error.kind() {
        ErrorKind::NotFound => Status::not_found("the sandbox was just garbage collected"),
        _ => Status::internal(error.to_string()),
    })?;
    let path = if path.is_empty() { "." } else { path };
    // Non-blocking, so that a pipe in the sandbox cannot block the agent.
    let open_how = OpenHow::new()
        .flags(flags | OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK | OFlag::O_NOCTTY)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    openat2(&root, path, open_how)
        .map(File::from)
        .map_err(refuse)
}

pub(super) fn open_file(sandbox: &Path, path: &str) -> Result<File, Status> {
    let is_hidden = output_files::is_stream(path) && output_files::are_hidden(sandbox);
    let prefix = if is_hidden { output_files::PREFIX } else { "" };
    let file = open_beneath(sandbox, &format!("{prefix}{path}"), OFlag::empty())?;
    let kind = file
        .metadata()
        .map_err(|error| Status::internal(error.to_string()))?
        .file_type();
    if kind.is_file() {
        return Ok(file);
    }
    let description = if kind.is_dir() {
        "a directory; list it instead"
    } else if kind.is_fifo() || kind.is_socket() {
        "a pipe or socket, which only the task can read"
    } else {
        "not a regular file"
    };
    Err(Status::invalid_argument(format!(
        "{path:?} is {description}"
    )))
}

fn list(sandbox: &Path, path: &str) -> Result<Vec<SandboxEntry>, Status> {
    let internal = |error: io::Error| Status::internal(error.to_string());
    let directory = open_beneath(sandbox, path, OFlag::O_DIRECTORY)?;
    // Read through the descriptor, so that a directory swapped in meanwhile is not listed instead.
    let entries =
        fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd())).map_err(internal)?;
    let mut listed = Vec::new();
    for entry in entries.take(ENTRIES_MAX) {
        let entry = entry.map_err(internal)?;
        if (entry.file_name().to_string_lossy()).starts_with(timed_logs::INDEX_PREFIX) {
            continue;
        }
        // The metadata of a link itself, not of its target.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        listed.push(SandboxEntry {
            name: entry.file_name().to_string_lossy().into_owned(),
            size_bytes: metadata.len(),
            directory: metadata.is_dir(),
            mode: metadata.mode() & 0o7777,
            file: metadata.is_file().then(|| file_number(&metadata)),
            changed_ns: u64::try_from(metadata.ctime())
                .ok()
                .map(|secs| secs * 1_000_000_000 + metadata.ctime_nsec().unsigned_abs()),
        });
    }
    listed.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(listed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn sandbox() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("sandbox")).unwrap();
        fs::write(directory.path().join("secret"), "s").unwrap();
        directory
    }

    #[test]
    fn no_path_leaves_the_sandbox() {
        let directory = sandbox();
        let root = directory.path().join("sandbox");
        symlink("../secret", root.join("up")).unwrap();
        symlink("/etc/passwd", root.join("absolute")).unwrap();
        symlink("..", root.join("parent")).unwrap();
        for path in [
            "../secret",
            "/etc/passwd",
            "up",
            "absolute",
            "parent/secret",
            "a/../../secret",
        ] {
            let status = open_file(&root, path).unwrap_err();
            assert_ne!(status.code(), tonic::Code::Internal, "{path}: {status}");
            let known = [tonic::Code::InvalidArgument, tonic::Code::NotFound];
            assert!(known.contains(&status.code()), "{path}: {status}");
        }
        let status = open_file(&root, "up").unwrap_err();
        assert!(status.message().contains("resolves outside"), "{status}");
    }

    #[test]
    fn links_within_the_sandbox_work() {
        let directory = sandbox();
        let root = directory.path().join("sandbox");
        fs::write(root.join("data"), "d").unwrap();
        symlink("data", root.join("link")).unwrap();
        assert!(open_file(&root, "link").is_ok());
    }

    #[test]
    fn a_pipe_is_refused_instead_of_waiting_for_a_writer() {
        let directory = sandbox();
        let root = directory.path().join("sandbox");
        nix::unistd::mkfifo(&root.join("p"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let status = open_file(&root, "p").unwrap_err();
        assert!(status.message().contains("pipe"), "{status}");
    }

    #[test]
    fn a_listing_is_sorted_and_marks_directories() {
        let directory = sandbox();
        let root = directory.path().join("sandbox");
        fs::write(root.join("b"), "22").unwrap();
        fs::create_dir(root.join("a")).unwrap();
        let entries = list(&root, "").unwrap();
        let seen: Vec<_> = entries
            .iter()
            .map(|e| (e.name.as_str(), e.directory))
            .collect();
        assert_eq!(seen, [("a", true), ("b", false)]);
        assert_eq!(
            list(&root, "..").unwrap_err().code(),
            tonic::Code::InvalidArgument
        );
    }
}
