//! Lambda's Runtime API on a loopback port, and the process that uses it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::{self, PipeWriter};
use std::net::Ipv4Addr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::runtime::now;
use allotment_projects::internal::{written_file_below, written_inodes, written_maps_below};
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::calls::{WorkerCalls, too_large};
use super::siblings::SiblingClient;
use super::{SETTINGS_VARIABLE, WorkerClientKind, WorkerProgram};
use crate::internal::definition::{PAYLOAD_LEN_MAX, arn};
use crate::link::{BATCH_LEN, CallOutcome};

/// A child and its process group, which is killed when this is dropped.
#[derive(Debug)]
pub(super) struct RuntimeProcessGroup {
    pub(super) child: Child,
    id: Pid,
}

impl RuntimeProcessGroup {
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        Self::spawn_with_input(command, Stdio::null())
    }

    pub(super) fn spawn_with_input(command: &mut Command, input: Stdio) -> io::Result<Self> {
        let child = command
            .env_remove(SETTINGS_VARIABLE)
            .stdin(input)
            .process_group(0)
            .spawn();
        let child = child.map_err(|error| explain(error, command.as_std()))?;
        let id = child
            .id()
            .and_then(|id| id.try_into().ok())
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(Self {
            child,
            id: Pid::from_raw(id),
        })
    }

    /// The inodes of the files that the first process has open for writing.
    pub(super) fn written_inodes(&self) -> BTreeSet<u64> {
        written_inodes(self.id.as_raw().unsigned_abs())
    }

    pub(super) fn written_file_below(&self, top: &Path) -> Option<PathBuf> {
        written_file_below(self.id.as_raw().unsigned_abs(), top)
    }

    pub(super) fn written_maps_below(&self, top: &Path) -> BTreeSet<PathBuf> {
        written_maps_below(self.id.as_raw().unsigned_abs(), top)
    }

    pub(super) fn has_processes(&self) -> bool {
        killpg(self.id, None).is_ok()
    }

    pub(super) fn kill(&self) {
        let _all_gone = killpg(self.id, Signal::SIGKILL);
    }
}

impl Drop for RuntimeProcessGroup {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The kernel reports a script as missing if its interpreter is.
fn explain(error: io::Error, command: &std::process::Command) -> io::Error {
    let path = command
        .get_current_dir()
        .unwrap_or_else(|| Path::new(""))
        .join(command.get_program());
    let mut start = [0; 256];
    let len = std::fs::File::open(path).and_then(|mut file| io::Read::read(&mut file, &mut start));
    let start = String::from_utf8_lossy(&start[..len.unwrap_or(0)]);
    let line = start.split('\n').next().unwrap_or_default();
    io::Error::other(match line.strip_prefix("#!") {
        Some(_) if line.contains('\r') => {
            "it has Windows line endings (CRLF), and needs LF".to_owned()
        }
        Some(program) if error.kind() == io::ErrorKind::NotFound => {
            format!("its interpreter {program} is missing")
        }
        None if line.starts_with('\u{feff}') => {
            "it has a byte order mark before its `#!`".to_owned()
        }
        _ => return error,
    })
}

/// How a process ended, in the words of Lambda's errors.
pub(crate) fn describe(status: ExitStatus) -> String {
    let name = |number: i32| match Signal::try_from(number) {
        Ok(Signal::SIGKILL) => "killed".to_owned(),
        Ok(Signal::SIGSEGV) => "segmentation fault".to_owned(),
        Ok(Signal::SIGABRT) => "aborted".to_owned(),
        Ok(Signal::SIGTERM) => "terminated".to_owned(),
        Ok(other) => other.to_string(),
        Err(_) => number.to_string(),
    };
    match status.signal() {
        Some(number) => format!("signal: {}", name(number)),
        None => format!("exit status {}", status.code().unwrap_or_default()),
    }
}

/// Explains by the end of its output why Python or its environment is not ready.
pub(super) fn start_failure(status: ExitStatus, printed: &[u8]) -> io::Error {
    /// The framework keeps 1,000 characters of a message, together with its own words.
    const QUOTED_LEN: usize = 800;
    let end = String::from_utf8_lossy(&printed[printed.len().saturating_sub(QUOTED_LEN)..]);
    let words = Vec::from_iter(end.split_whitespace()).join(" ");
    io::Error::other(format!("{words} ({})", describe(status)))
}

/// The runtime's command in the code's directory.
fn command(program: &WorkerProgram) -> io::Result<Command> {
    let (first, arguments) = program
        .argv
        .split_first()
        .ok_or_else(|| io::Error::other("the image has no command"))?;
    let mut command = Command::new(first);
    command.args(arguments);
    match &program.root {
        Some(root) => {
            command.current_dir(root).env("LAMBDA_TASK_ROOT", root);
            let inherited_path =
                std::env::var("LD_LIBRARY_PATH").map_or_else(|_| String::new(), |it| it + ":");
            // Each further directory costs every process a search, so only one that exists is added.
            if root.join("lib").is_dir() {
                command.env(
                    "LD_LIBRARY_PATH",
                    format!("{inherited_path}{}", root.join("lib").display()),
                );
            }
        }
        None if std::env::var_os("LAMBDA_TASK_ROOT").is_none() => {
            command.env("LAMBDA_TASK_ROOT", std::env::current_dir()?);
        }
        None => {}
    }
    if program.settings.client == WorkerClientKind::Python {
        command.env("PYTHONUNBUFFERED", "1");
    }
    Ok(command)
}

/// Starts the runtime, and returns a future that serves it until it exits. Dropping that kills it.
pub(super) fn start(
    program: &WorkerProgram,
    calls: &Arc<WorkerCalls>,
    output: &PipeWriter,
) -> io::Result<impl Future<Output = io::Result<ExitStatus>> + use<>> {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    listener.set_nonblocking(true)?;
    let mut command = command(program)?;
    let address = listener.local_addr()?.to_string();
    command.env("AWS_LAMBDA_RUNTIME_API", &address);
    let siblings = SiblingClient::new(&program.settings, &program.credentials);
    if siblings.is_some() {
        SiblingClient::announce(&mut command, &address);
    }
    let mut group = RuntimeProcessGroup::spawn(
        command
            .stdout(output.try_clone()?)
            .stderr(output.try_clone()?),
    )?;
    let listener = TcpListener::from_std(listener)?;
    let api = Arc::new(LambdaRuntimeApi {
        calls: Arc::clone(calls),
        siblings,
        arn: HeaderValue::try_from(arn(&program.settings.function)).map_err(io::Error::other)?,
        timeout: Duration::from_secs(program.settings.timeout_secs.into()),
        id_prefix: uuid::Uuid::new_v4().to_string()[..24].to_owned(),
    });
    Ok(async move {
        let mut connections = JoinSet::new();
        loop {
            let (stream, peer) = tokio::select! {
                status = group.child.wait() => return status,
                accepted = listener.accept() => accepted?,
            };
            while connections.try_join_next().is_some() {}
            if !is_own(peer.port(), listener.local_addr()?.port()) {
                continue;
            }
            stream.set_nodelay(true)?;
            let api = Arc::clone(&api);
            let service =
                hyper::service::service_fn(move |request| Arc::clone(&api).serve(request));
            // A client may send its response and its next poll together, and then wakes once.
            let mut builder = http1::Builder::new();
            builder
                .pipeline_flush(true)
                .auto_date_header(false)
                .title_case_headers(true);
            connections.spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    })
}

/// Whether the loopback connection from port `from` to port `to` was made by this process's user.
///
/// The Runtime API has no authentication, and other teams' tasks may share the host's loopback.
fn is_own(from: u16, to: u16) -> bool {
    let (from, to) = (format!(":{from:04X}"), format!(":{to:04X}"));
    let owner = |table: &str| {
        let lines = io::BufRead::lines(io::BufReader::new(
            std::fs::File::open(Path::new("/proc/net").join(table)).ok()?,
        ));
        lines.map_while(Result::ok).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [_, local, remote, "01", _, _, _, uid, ..] = fields[..] else {
                return None;
            };
            let is_it = local.ends_with(&format!("0100007F{from}"))
                && remote.ends_with(&format!("0100007F{to}"));
            is_it.then(|| uid.parse::<u32>().ok())?
        })
    };
    // The kernel's listing can skip a line while other sockets come and go.
    let tables = ["tcp", "tcp6", "tcp", "tcp6", "tcp"];
    tables.into_iter().find_map(owner) == Some(nix::unistd::geteuid().as_raw())
}

struct LambdaRuntimeApi {
    calls: Arc<WorkerCalls>,
    siblings: Option<SiblingClient>,
    arn: HeaderValue,
    timeout: Duration,
    id_prefix: String,
}

pub(super) type RuntimeApiReply = Response<Full<Bytes>>;

fn reply(status: StatusCode, body: &'static str) -> RuntimeApiReply {
    let response = Response::builder()
        .status(status)
        .header("content-type", "application/json");
    response.body(Full::from(body)).unwrap_or_default()
}

/// Reads a result to its end: a client that gets an early error exits. With `stream`, which
/// has the call's id, a large result is sent in parts.
async fn outcome(
    mut body: Incoming,
    is_error: bool,
    stream: Option<(&WorkerCalls, &str)>,
) -> Option<CallOutcome> {
    let (mut payload, mut len) = (Vec::<u8>::new(), 0);
    while let Some(frame) = body.frame().await {
        let data = frame.ok()?.into_data().unwrap_or_default();
        if let Some((calls, id)) = stream
            && len + data.len() > PAYLOAD_LEN_MAX
            && calls.may_stream(id)
        {
            for part in std::mem::take(&mut payload).chunks(BATCH_LEN) {
                calls.send_part(id, Bytes::copy_from_slice(part)).await;
            }
            len = 0;
        }
        len += data.len();
        if len <= PAYLOAD_LEN_MAX {
            payload.extend_from_slice(&data);
        }
    }
    Some(match len <= PAYLOAD_LEN_MAX {
        true => CallOutcome {
            payload: payload.into(),
            is_error,
            ..CallOutcome::default()
        },
        false => too_large(),
    })
}

impl LambdaRuntimeApi {
    async fn serve(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<RuntimeApiReply, Infallible> {
        if let Some(siblings) = &self.siblings
            && !request.uri().path().starts_with("/2018-06-01/")
            && request.headers().contains_key("x-amz-date")
        {
            return Ok(siblings.forward(request).await);
        }
        let (head, body) = request.into_parts();
        let path = head
            .uri
            .path()
            .strip_prefix("/2018-06-01/runtime/")
            .unwrap_or_default();
        let call = path
            .strip_prefix("invocation/")
            .and_then(|rest| rest.split_once('/'));
        let is_accepted = match (&head.method, path, call) {
            (&Method::GET, "invocation/next", _) => return Ok(self.next().await),
            (&Method::POST, "init/error", _) => {
                let error = outcome(body, true, None).await;
                self.calls.lock().init_error = error;
                true
            }
            (&Method::POST, _, Some((id, kind @ ("response" | "error")))) => outcome(
                body,
                kind == "error",
                (kind == "response").then_some((&self.calls, id)),
            )
            .await
            .is_some_and(|it| self.calls.respond(id, it)),
            _ => {
                let error = r#"{"errorType":"NotSupported","errorMessage":"Allotment serves only the Runtime API, without extensions or telemetry"}"#;
                return Ok(reply(StatusCode::NOT_FOUND, error));
            }
        };
        Ok(match is_accepted {
            true => reply(StatusCode::ACCEPTED, r#"{"status":"OK"}"#),
            false => reply(
                StatusCode::BAD_REQUEST,
                r#"{"errorType":"InvalidRequestID","errorMessage":"Invalid request ID"}"#,
            ),
        })
    }

    async fn next(&self) -> RuntimeApiReply {
        let call = self.calls.next(&self.id_prefix).await;
        let deadline = now() + self.timeout.saturating_sub(call.started.elapsed());
        // Without exactly this content type, awslambdaric crashes or passes bytes.
        let mut response = Response::builder()
            .header("content-type", "application/json")
            .header("lambda-runtime-aws-request-id", call.id)
            .header("lambda-runtime-deadline-ms", deadline.as_millis())
            .header("lambda-runtime-invoked-function-arn", &self.arn);
        if !call.item.client_context.is_empty() {
            response = response.header("lambda-runtime-client-context", call.item.client_context);
        }
        response
            .body(Full::new(call.item.payload))
            .unwrap_or_default()
    }
}
