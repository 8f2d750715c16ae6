//! Runs each command of a map in a clean directory, and sends back its output and its files.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::runtime::now;
use allotment_projects::cache::ENVIRONMENT_VARIABLE;
use allotment_projects::internal::{
    COLLATION_VARIABLE, LEFTOVERS_REMARK, LEFTOVERS_TIME, collation_remark,
};
use bytes::Bytes;
use nix::libc::SIGKILL;
use prost::Message as _;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::time::Instant;

use super::calls::WorkerCalls;
use super::runtime::{RuntimeProcessGroup, start_failure};
use super::workspace::Workspace;
use super::{MAP_DIRECTORY, MAP_PROJECT_START, SETTINGS_VARIABLE, WorkerProgram};
use crate::job::{JobExit, JobFile, JobOutput, JobRecord, JobSpec};
use crate::link::{BATCH_LEN, CallOutcome};

const READ_LEN: usize = 64 * 1024;
/// The size of a record without its data.
const RECORD_LEN: usize = 16;
/// The processes that outlive a command are not the worker's children, so it has to poll them.
const LEFTOVERS_INTERVAL: Duration = Duration::from_millis(5);

/// The result of the current call, which is sent in parts as it grows.
struct JobResultStream<'a> {
    calls: &'a WorkerCalls,
    id: &'a str,
    output: JobOutput,
    len: usize,
}

impl JobResultStream<'_> {
    async fn add(&mut self, set: impl FnOnce(&mut JobRecord)) {
        let mut record = JobRecord::default();
        set(&mut record);
        self.len += record.encoded_len() + RECORD_LEN;
        self.output.records.push(record);
        if self.len >= BATCH_LEN {
            self.flush().await;
        }
    }

    fn take(&mut self) -> Bytes {
        self.len = 0;
        std::mem::take(&mut self.output).encode_to_vec().into()
    }

    async fn flush(&mut self) {
        if self.len > 0 {
            let part = self.take();
            self.calls.send_part(self.id, part).await;
        }
    }
}

/// The records that carry a changed file: its description, and then its data.
pub(super) fn file_records(
    (file, source): (JobFile, Option<std::fs::File>),
) -> impl Iterator<Item = io::Result<JobRecord>> {
    let pieces = std::iter::from_fn(move || {
        let mut data = Vec::new();
        match source
            .as_ref()?
            .take(BATCH_LEN as u64)
            .read_to_end(&mut data)
        {
            Ok(0) => None,
            read => Some(read.map(|_| JobRecord {
                data: data.into(),
                ..JobRecord::default()
            })),
        }
    });
    let first = JobRecord {
        file: Some(file),
        ..JobRecord::default()
    };
    std::iter::once(Ok(first)).chain(pieces)
}

struct JobRunner {
    /// With `--shared`, the user's own directory.
    shared: Option<PathBuf>,
    workspace: Workspace,
    /// The words that run a command in the map's Python environment, if it has one.
    prefix: Vec<OsString>,
    timeout: Duration,
    host: String,
    /// Once the user has heard of killed processes, later commands do not wait for theirs.
    has_killed_leftovers: bool,
    /// What the user is told with the first result.
    remark: Option<String>,
    buffers: [Vec<u8>; 2],
}

fn spawn(prefix: &[OsString], spec: &JobSpec, directory: &Path) -> io::Result<RuntimeProcessGroup> {
    let shell: &[&str] = match spec.is_shell {
        true if Path::new("/bin/bash").exists() => &["/bin/bash", "-c"],
        true => &["/bin/sh", "-c"],
        false => &[],
    };
    let mut words = (prefix.iter().map(OsString::as_os_str))
        .chain(shell.iter().map(OsStr::new))
        .chain(spec.words.iter().map(|word| OsStr::from_bytes(word)));
    let mut command = Command::new(words.next().unwrap_or_default());
    command
        .args(words)
        .current_dir(directory)
        .env("PWD", directory)
        .env("PARALLEL_SEQ", spec.number.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    RuntimeProcessGroup::spawn(&mut command).map_err(|error| {
        let program = command.as_std().get_program().display();
        io::Error::other(match directory.is_dir() {
            true => format!("cannot run `{program}`: {error}; name a program of the agents, or your own as ./FILE. Pipes need --shell"),
            false => format!("the worker's account cannot reach {} on its agent; omit --shared", directory.display()),
        })
    })
}

impl JobRunner {
    async fn run(&mut self, payload: Bytes, stream: &mut JobResultStream<'_>) -> CallOutcome {
        let start = || {
            let spec = JobSpec::decode(payload)?;
            let directory = match &self.shared {
                Some(directory) => directory.clone(),
                None => self.workspace.prepare(&spec.files)?,
            };
            io::Result::Ok((spawn(&self.prefix, &spec, &directory)?, spec))
        };
        let (group, spec) = match start() {
            Ok(started) => started,
            Err(error) => return CallOutcome::error("Command.NotStarted", &error.to_string()),
        };
        let finish = async {
            let exit = self.wait(group, stream).await?;
            if let Some(remark) = self.remark.take() {
                stream
                    .add(|it| it.file = Some(Workspace::remark(remark)))
                    .await;
            }
            if self.shared.is_none() && !is_killed(&exit) {
                let files = self.workspace.changes(&spec.returned)?;
                let replaces = files.iter().any(|(it, _)| it.base.is_some());
                self.workspace.forget_listed_inputs(&spec.words);
                for remark in self.workspace.take_remarks(replaces) {
                    stream
                        .add(|it| it.file = Some(Workspace::remark(remark)))
                        .await;
                }
                for file in files {
                    for record in file_records(self.workspace.open(file)?) {
                        let record = record?;
                        stream.add(|it| *it = record).await;
                    }
                }
            }
            io::Result::Ok(exit)
        };
        match finish.await {
            Ok(exit) => CallOutcome {
                exit: Some(Box::new(exit)),
                ..CallOutcome::default()
            },
            Err(error) => CallOutcome::error("Command.LostOutput", &error.to_string()),
        }
    }

    /// Collects the command's output until it has exited.
    async fn wait(
        &mut self,
        mut group: RuntimeProcessGroup,
        stream: &mut JobResultStream<'_>,
    ) -> io::Result<JobExit> {
        let (started_millis, started) = (now().as_millis(), Instant::now());
        let pipes = group.child.stdout.take().zip(group.child.stderr.take());
        let (mut stdout, mut stderr) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        let [out, err] = &mut self.buffers;
        let (mut status, mut is_open, mut is_timed_out) = (None, [true; 2], false);
        let mut deadline = std::pin::pin!(tokio::time::sleep(self.timeout));
        // The next check of the processes that have outlived it, and the last one.
        let mut leftovers = None;
        while status.is_none() || is_open != [false; 2] || leftovers.is_some() {
            tokio::select! {
                len = stdout.read(out), if is_open[0] => match len? {
                    0 => is_open[0] = false,
                    len => stream.add(|it| it.stdout = Bytes::copy_from_slice(&out[..len])).await,
                },
                len = stderr.read(err), if is_open[1] => match len? {
                    0 => is_open[1] = false,
                    len => stream.add(|it| it.stderr = Bytes::copy_from_slice(&err[..len])).await,
                },
                ended = group.child.wait(), if status.is_none() => {
                    status = Some(ended?);
                    if is_timed_out || self.has_killed_leftovers {
                        // Its background processes would keep the pipes open.
                        group.kill();
                    } else if group.has_processes() {
                        leftovers = Some((Instant::now(), Instant::now() + LEFTOVERS_TIME));
                    }
                }
                Some(last) = async {
                    let (next, last) = leftovers?;
                    tokio::time::sleep_until(next).await;
                    Some(last)
                } => {
                    leftovers = group.has_processes().then(|| (Instant::now() + LEFTOVERS_INTERVAL, last));
                    if leftovers.take_if(|(next, _)| *next > last).is_some() {
                        group.kill();
                        self.has_killed_leftovers = true;
                        let remark = Workspace::remark(LEFTOVERS_REMARK.to_owned());
                        stream.add(|it| it.file = Some(remark)).await;
                    }
                }
                () = &mut deadline => {
                    // A process outside its group may still have the pipes.
                    if std::mem::replace(&mut is_timed_out, true) {
                        break;
                    }
                    group.kill();
                    deadline.as_mut().reset(Instant::now() + Duration::from_secs(1));
                }
            }
        }
        Ok(JobExit {
            code: status.and_then(|it| it.code()).unwrap_or(0),
            signal: status.and_then(|it| it.signal()).unwrap_or(0),
            is_timed_out,
            started_millis,
            millis: started.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
            host: self.host.clone(),
        })
    }
}

/// Whether the kernel may have killed it for its memory.
const fn is_killed(exit: &JobExit) -> bool {
    !exit.is_timed_out && (exit.signal == SIGKILL || exit.code == 128 + SIGKILL)
}

/// Returns only when a command was killed. The agent then reports whether memory was the cause.
pub(super) fn start(
    program: &WorkerProgram,
    calls: &Arc<WorkerCalls>,
) -> impl Future<Output = io::Result<ExitStatus>> + use<> {
    let host = nix::unistd::gethostname().unwrap_or_default();
    let mut runner = JobRunner {
        prefix: std::env::var_os(ENVIRONMENT_VARIABLE)
            .map_or_else(Vec::new, |_| program.argv.clone()),
        shared: std::env::var_os(MAP_DIRECTORY).map(PathBuf::from),
        workspace: Workspace::new(
            program.root.clone().unwrap_or_default(),
            std::env::var_os(MAP_PROJECT_START).map(PathBuf::from),
        ),
        timeout: Duration::from_secs(program.settings.timeout_secs.into()),
        host: host.to_string_lossy().into_owned(),
        has_killed_leftovers: false,
        remark: (std::env::var(COLLATION_VARIABLE).ok())
            .and_then(|it| collation_remark(&it, |name| std::env::var(name).ok())),
        buffers: [vec![0; READ_LEN], vec![0; READ_LEN]],
    };
    let calls = Arc::clone(calls);
    async move {
        // The environment is built before the first command, whose timeout must not include that.
        if let Some((shell, words)) = runner.prefix.split_first() {
            let mut build = Command::new(shell);
            let built = build
                .args(words)
                .env_remove(SETTINGS_VARIABLE)
                .output()
                .await?;
            if !built.status.success() {
                return Err(start_failure(built.status, &built.stderr));
            }
        }
        loop {
            let call = calls.next("").await;
            let mut stream = JobResultStream {
                calls: &calls,
                id: &call.id,
                output: JobOutput::default(),
                len: 0,
            };
            let mut outcome = runner.run(call.item.payload, &mut stream).await;
            match outcome.exit.as_deref() {
                Some(exit) if is_killed(exit) => {
                    stream.flush().await;
                    return Ok(ExitStatus::from_raw(SIGKILL));
                }
                Some(_) => outcome.payload = stream.take(),
                None => stream.flush().await,
            }
            calls.respond(&call.id, outcome);
        }
    }
}
