//! Runs the command of an earlier client's map once for each input. Its stdout is the result.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;

use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

use super::calls::{WorkerCalls, too_large};
use super::runtime::{RuntimeProcessGroup, describe};
use super::{MAP_DIRECTORY, WorkerProgram};
use crate::archive::enclosed;
use crate::internal::definition::PAYLOAD_LEN_MAX;
use crate::link::{CallOutcome, CommandInput};
use crate::replacement::arguments;

const STDERR_LEN_MAX: usize = 64 * 1024;
const KILLED: i32 = 9;

/// The last `limit` bytes of a stream, and its length.
async fn tail(
    stream: Option<impl AsyncRead + Unpin>,
    limit: usize,
) -> io::Result<(Vec<u8>, usize)> {
    let (mut stream, mut kept, mut len) = (stream.ok_or(io::ErrorKind::BrokenPipe)?, Vec::new(), 0);
    loop {
        kept.reserve(8192);
        let n = stream.read_buf(&mut kept).await?;
        len += n;
        if n == 0 || kept.len() > limit + STDERR_LEN_MAX {
            kept.drain(..kept.len().saturating_sub(limit));
        }
        if n == 0 {
            return Ok((kept, len));
        }
    }
}

/// An input file, which is deleted after its command.
struct Staged(Option<PathBuf>);

impl Staged {
    fn write(directory: &Path, input: &CommandInput) -> io::Result<Self> {
        let Some(contents) = &input.file else {
            return Ok(Self(None));
        };
        let name = enclosed(Path::new(std::ffi::OsStr::from_bytes(&input.argument)));
        let path = directory
            .join(name.ok_or_else(|| io::Error::other("the input's path leaves its directory"))?);
        // It was also sent with the code.
        if path.exists() {
            return Ok(Self(None));
        }
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let staged = Self(Some(path.clone()));
        std::fs::write(path, contents).map(|()| staged)
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        let _deleted_by_the_command = self.0.as_ref().map(std::fs::remove_file);
    }
}

fn files_in(directory: &Path) -> BTreeSet<PathBuf> {
    let walk = walkdir::WalkDir::new(directory)
        .into_iter()
        .filter_entry(|it| it.file_name() != "__pycache__");
    walk.flatten()
        .filter(|entry| !entry.file_type().is_dir())
        .map(walkdir::DirEntry::into_path)
        .collect()
}

async fn run_one(
    words: &[OsString],
    directory: &Path,
    payload: &[u8],
) -> io::Result<(ExitStatus, CallOutcome)> {
    let input = CommandInput::decode(payload)?;
    let _staged = Staged::write(directory, &input)?;
    let words = arguments(words, &input.argument);
    let mut command = Command::new(&words[0]);
    command
        .args(&words[1..])
        .current_dir(directory)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut group = RuntimeProcessGroup::spawn(&mut command).map_err(|error| {
        let (program, display_directory) = (words[0].display(), directory.display());
        io::Error::other(match directory.is_dir() {
            true => format!("cannot run `{program}`: {error}; name a program of the agents, or your own as ./FILE. Pipes need `sh -c`"),
            false => format!("the worker's account cannot reach {display_directory} on its agent; omit --shared"),
        })
    })?;
    let (stdout, stderr) = (group.child.stdout.take(), group.child.stderr.take());
    let exit = async {
        let status = group.child.wait().await;
        // Its background processes would keep the pipes open.
        group.kill();
        status
    };
    let (status, (stdout, len), (stderr, _)) = tokio::try_join!(
        exit,
        tail(stdout, PAYLOAD_LEN_MAX),
        tail(stderr, STDERR_LEN_MAX)
    )?;
    let copy = directory.join(std::ffi::OsStr::from_bytes(&input.argument));
    let is_changed = |sent: &Vec<u8>| {
        let is_same_len = copy
            .metadata()
            .is_ok_and(|it| it.is_file() && it.len() == sent.len() as u64);
        !is_same_len || std::fs::read(&copy).ok().as_ref() != Some(sent)
    };
    let outcome = match status.success() {
        false => CallOutcome::error("Command.Failed", &describe(status)),
        true if input.file.as_ref().is_some_and(is_changed) => CallOutcome::error(
            "Command.ChangedInput",
            "the command changed or deleted its input, which is only the worker's copy; print the result to stdout, or use --shared",
        ),
        true if len > PAYLOAD_LEN_MAX => too_large(),
        true => CallOutcome {
            payload: stdout.into(),
            ..CallOutcome::default()
        },
    };
    Ok((
        status,
        CallOutcome {
            log: stderr.into(),
            ..outcome
        },
    ))
}

/// Returns only when a command was killed, which may mean that the task is out of memory.
pub(super) fn start(
    program: &WorkerProgram,
    calls: &Arc<WorkerCalls>,
) -> impl Future<Output = io::Result<ExitStatus>> + use<> {
    /// The check for files that a command leaves behind reads the whole directory.
    const CHECKED_RUNS: usize = 3;
    let (words, calls) = (program.argv.clone(), Arc::clone(calls));
    let shared = std::env::var_os(MAP_DIRECTORY).map(PathBuf::from);
    let directory = shared
        .clone()
        .or_else(|| program.root.clone())
        .unwrap_or_default();
    async move {
        let (mut code, mut n_runs) = (shared.is_none().then(|| files_in(&directory)), 0);
        loop {
            let call = calls.next("").await;
            let mut outcome = match run_one(&words, &directory, &call.item.payload).await {
                Ok((status, _))
                    if status.signal() == Some(KILLED) || status.code() == Some(128 + KILLED) =>
                {
                    return Ok(ExitStatus::from_raw(KILLED));
                }
                Ok((_, outcome)) => outcome,
                Err(error) => CallOutcome::error("Command.NotStarted", &error.to_string()),
            };
            n_runs += 1;
            code.take_if(|_| n_runs > CHECKED_RUNS);
            if let Some(left) = code
                .as_ref()
                .and_then(|code| files_in(&directory).difference(code).next().cloned())
            {
                let name = left.strip_prefix(&directory).unwrap_or(&left).display();
                let note = format!(
                    "the file {name} stays on the worker; print results to stdout, or use --shared"
                );
                if outcome.payload.is_empty() {
                    // That file is the command's only result.
                    let _may_be_gone = std::fs::remove_file(&left);
                    outcome = CallOutcome {
                        log: outcome.log,
                        ..CallOutcome::error("Command.LostOutput", &note)
                    };
                    n_runs = 0;
                } else {
                    let note = format!("allot: {note}\n");
                    (outcome.log, code) = ([&outcome.log, note.as_bytes()].concat().into(), None);
                }
            }
            calls.respond(&call.id, outcome);
        }
    }
}
