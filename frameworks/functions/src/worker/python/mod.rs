//! Feeds an executor's calls to a Python process, and sends back their results, output and files.
//!
//! `setup` chooses the interpreter and the directory. `sync` fetches the caller's changes.

mod setup;
mod sync;

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use allotment_projects::internal::ResultHeader;
use bytes::{Bytes, BytesMut};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{ChildStderr, ChildStdout};
use tokio::time::Instant;

pub(super) use self::setup::notice_file;
use self::sync::SyncState;
use super::calls::{CurrentCall, WorkerCalls};
use super::job::file_records;
use super::runtime::{RuntimeProcessGroup, start_failure};
use super::workspace::Workspace;
use super::{WorkerProgram, timeout_message};
use crate::executor::record::{self, RecordReader};
use crate::job::JobOutput;
use crate::link::{BATCH_LEN, CallOutcome};

/// The capacity of a pipe, so that one read empties it.
const PIPE_LEN: usize = 64 * 1024;
/// How long output waits for more, or for the result that it can travel with.
const OUTPUT_DELAY: Duration = Duration::from_millis(50);
/// How long Python may run its exit handlers after its last call.
const EXIT_TIME: Duration = Duration::from_secs(2);
/// Looking for remarks after each call would slow down the shortest ones.
const REMARK_INTERVAL: Duration = Duration::from_millis(10);

enum PythonEvent {
    Record(u8, Bytes),
    Output,
    Exited(ExitStatus),
}

struct PythonProcess {
    group: RuntimeProcessGroup,
    /// Each of these three is `None` after its end.
    reader: Option<RecordReader<OwnedReadHalf>>,
    stdout: Option<ChildStdout>,
    stderr: Option<ChildStderr>,
    writer: OwnedWriteHalf,
    buffers: [Vec<u8>; 2],
    calls: Arc<WorkerCalls>,
    /// The records of the next part of a result.
    unsent: BytesMut,
    /// The copy of the caller's files, and its changes.
    copy: Option<Workspace>,
    sync: SyncState,
    /// Until then, only the last call of a batch looks for remarks.
    next_remarks: Instant,
    /// It distinguishes this worker's version of a file from the others.
    number: u64,
    timeout: Duration,
}

/// Serves calls until Python exits. An error before the first one says why it cannot start.
pub(super) fn start(
    program: &WorkerProgram,
    calls: &Arc<WorkerCalls>,
) -> impl Future<Output = io::Result<ExitStatus>> + use<> {
    let process = PythonProcess::spawn(program, calls);
    async move { process?.serve().await }
}

impl PythonProcess {
    fn spawn(program: &WorkerProgram, calls: &Arc<WorkerCalls>) -> io::Result<Self> {
        let (mut command, copy) = setup::command(program)?;
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let (reader, writer) = UnixStream::from_std(ours)?.into_split();
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let spawned =
            RuntimeProcessGroup::spawn_with_input(&mut command, OwnedFd::from(theirs).into());
        let mut group = spawned.map_err(|error| {
            io::Error::other(format!(
                "cannot run {}: {error}; install Python there, or add uv.lock or requirements.txt to the project",
                command.as_std().get_program().display()
            ))
        })?;
        Ok(Self {
            reader: Some(RecordReader::new(reader)),
            stdout: group.child.stdout.take(),
            stderr: group.child.stderr.take(),
            group,
            writer,
            buffers: [vec![0; PIPE_LEN], vec![0; PIPE_LEN]],
            calls: Arc::clone(calls),
            unsent: BytesMut::new(),
            copy,
            sync: SyncState::default(),
            next_remarks: Instant::now(),
            number: crc32fast::hash(program.settings.path.as_bytes()).into(),
            timeout: Duration::from_secs(program.settings.timeout_secs.into()),
        })
    }

    async fn serve(mut self) -> io::Result<ExitStatus> {
        self.await_start().await?;
        // This follows the start, because building an environment can leave files in the project.
        if let Some(workspace) = &mut self.copy {
            workspace.keep_changes(&self.group, false)?;
        }
        let calls = Arc::clone(&self.calls);
        loop {
            let exit = tokio::select! {
                biased;
                call = calls.next("") => self.run(&call).await?,
                // The output of background threads waits for the next call.
                event = self.next_event(), if self.unsent.len() < BATCH_LEN => match event? {
                    PythonEvent::Exited(status) => Some(status),
                    PythonEvent::Output | PythonEvent::Record(..) => None,
                },
            };
            if let Some(status) = exit {
                return Ok(status);
            }
        }
    }

    async fn await_start(&mut self) -> io::Result<()> {
        loop {
            match self.next_event().await? {
                PythonEvent::Record(record::READY, _) => return Ok(()),
                PythonEvent::Exited(status) => {
                    let printed = std::iter::from_fn(|| record::take(&mut self.unsent));
                    let printed = Vec::from_iter(printed.flat_map(|(_, text)| text));
                    return Err(start_failure(status, &printed));
                }
                _ if self.unsent.len() > BATCH_LEN => self.unsent.clear(),
                _ => {}
            }
        }
    }

    /// Cancel safe.
    async fn next_event(&mut self) -> io::Result<PythonEvent> {
        loop {
            let [out, err] = &mut self.buffers;
            let (stream, len) = tokio::select! {
                biased;
                Some(read) = async { Some(self.reader.as_mut()?.next().await) } => match read {
                    Ok((kind, data)) => return Ok(PythonEvent::Record(kind, data)),
                    Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
                    Err(_) => {
                        self.reader = None;
                        continue;
                    }
                },
                status = self.group.child.wait() => {
                    // The exit can be noticed before the result that preceded it.
                    if let Some(reader) = &mut self.reader
                        && let Ok(Ok((kind, data))) = tokio::time::timeout(EXIT_TIME, reader.next()).await
                    {
                        return Ok(PythonEvent::Record(kind, data));
                    }
                    self.drain_output();
                    return status.map(PythonEvent::Exited);
                }
                Some(len) = async { Some(self.stderr.as_mut()?.read(err).await) } => (1, len?),
                Some(len) = async { Some(self.stdout.as_mut()?.read(out).await) } => (0, len?),
            };
            match (stream, len) {
                (0, 0) => self.stdout = None,
                (_, 0) => self.stderr = None,
                _ => {
                    self.add_output(stream, len);
                    return Ok(PythonEvent::Output);
                }
            }
        }
    }

    fn add_output(&mut self, stream: usize, len: usize) {
        let text = &self.buffers[stream][..len];
        record::put(
            &mut self.unsent,
            [record::STDOUT, record::STDERR][stream],
            text,
        );
        self.calls.log(text);
    }

    /// Collects what is in the pipes now, so that it reaches the caller before the result.
    fn drain_output(&mut self) {
        for stream in 0..2 {
            let pipes = [
                self.stdout.as_ref().map(|it| it.as_fd()),
                self.stderr.as_ref().map(|it| it.as_fd()),
            ];
            if let Some(Ok(len @ 1..)) =
                pipes[stream].map(|it| nix::unistd::read(it, &mut self.buffers[stream]))
            {
                self.add_output(stream, len);
            }
        }
    }

    async fn flush(&mut self, call: &CurrentCall) {
        if !self.unsent.is_empty() {
            self.calls
                .send_part(&call.id, self.unsent.split().freeze())
                .await;
        }
    }

    /// Runs one call. Returns a status if the process cannot run another.
    async fn run(&mut self, call: &CurrentCall) -> io::Result<Option<ExitStatus>> {
        let (calls, deadline) = (Arc::clone(&self.calls), call.started + self.timeout);
        let (mut wake, mut is_exiting, mut request) = (deadline, false, None::<Bytes>);
        match self.update_files(call).await {
            Ok(payload) => self.write(record::CALL, &payload).await,
            Err(error) => {
                let message = format!("cannot give the worker your changed files: {error}");
                calls.respond(&call.id, CallOutcome::error("Command.LostOutput", &message));
                return Ok(None);
            }
        }
        let result = loop {
            let event = tokio::select! {
                biased;
                () = tokio::time::sleep_until(wake) => {
                    self.flush(call).await;
                    if std::mem::replace(&mut wake, deadline) == deadline {
                        self.abandon(call).await;
                        let message = timeout_message(self.timeout);
                        calls.respond(&call.id, CallOutcome::error("Sandbox.Timedout", &message));
                        return Ok(Some(ExitStatus::default()));
                    }
                    continue;
                }
                event = self.next_event() => event?,
                reply = calls.next_reply() => {
                    // Python would not read a reply to an earlier attempt, and this write would hang.
                    if let Some(request) = request.take_if(|it| reply.starts_with(it)) {
                        self.write(record::REPLY, &reply[request.len()..]).await;
                    }
                    continue;
                }
            };
            match event {
                PythonEvent::Record(record::DONE, result) => break result,
                PythonEvent::Record(record::EXITING, _) => is_exiting = true,
                PythonEvent::Record(record::NEED, data) => {
                    record::put(&mut self.unsent, record::NEED, request.insert(data));
                    self.flush(call).await;
                }
                PythonEvent::Record(record::EXCHANGE, data) => {
                    let [is_behind, is_idle] = [0, 1].map(|at| data.get(at) == Some(&1));
                    let has_sent = self.exchange_files(call, is_behind, is_idle).await?;
                    self.write(record::EXCHANGE, &[has_sent.into()]).await;
                }
                PythonEvent::Record(kind, data) => record::put(&mut self.unsent, kind, &data),
                PythonEvent::Output => wake = wake.min(Instant::now() + OUTPUT_DELAY),
                PythonEvent::Exited(status) => {
                    self.abandon(call).await;
                    return Ok(Some(status));
                }
            }
            if self.unsent.len() >= BATCH_LEN {
                self.flush(call).await;
            }
        };
        if is_exiting {
            let _killed_otherwise = tokio::time::timeout(EXIT_TIME, self.group.child.wait()).await;
        }
        self.finish(call, &result).await;
        Ok(is_exiting.then(ExitStatus::default))
    }

    /// Sends the files of a call that does not finish, because the next process would find them and
    /// take them for the caller's.
    async fn abandon(&mut self, call: &CurrentCall) {
        self.group.kill();
        let _ends_in_any_case = tokio::time::timeout(EXIT_TIME, self.group.child.wait()).await;
        let _the_call_fails_in_any_case = self.send_files(call, false).await;
        self.flush(call).await;
    }

    async fn write(&mut self, kind: u8, data: &[u8]) {
        let mut bytes = BytesMut::new();
        record::put(&mut bytes, kind, data);
        let _reported_as_its_exit = self.writer.write_all(&bytes).await;
    }

    async fn finish(&mut self, call: &CurrentCall, result: &[u8]) {
        self.drain_output();
        let mut outcome = CallOutcome::default();
        if let Err(error) = self.send_files(call, false).await {
            self.flush(call).await;
            outcome = CallOutcome::error("Command.LostOutput", &error.to_string());
        } else {
            record::put(&mut self.unsent, record::DONE, result);
            outcome.payload = self.unsent.split().freeze();
        }
        self.calls.respond(&call.id, outcome);
    }

    /// Returns whether there were any. While a call `is_running`, its open files stay.
    async fn send_files(&mut self, call: &CurrentCall, is_running: bool) -> io::Result<bool> {
        let files = (self.copy.as_mut()).map(|it| it.keep_changes(&self.group, is_running));
        let mut files = files.transpose()?.unwrap_or_default();
        // A remark decides whether the caller keeps the versions that these files replace.
        let replaces = files.iter().any(|(it, _)| it.base.is_some());
        if replaces || call.started >= self.next_remarks || self.calls.lock().queue.is_empty() {
            self.next_remarks = call.started + REMARK_INTERVAL;
            let remarks = self
                .copy
                .iter_mut()
                .flat_map(|it| it.take_remarks(replaces));
            let remarks = remarks.map(|it| (Workspace::remark(it), ResultHeader::default()));
            files.splice(..0, remarks);
        }
        if let Some(copy) = self.copy.as_mut().filter(|_| !is_running)
            && self.calls.lock().queue.is_empty()
            && let Some(remark) = copy.take_open_remark(&self.group)
        {
            record::put(&mut self.unsent, record::NOTE, remark.as_bytes());
        }
        if files.is_empty() {
            return Ok(false);
        }
        for file in files {
            let opened = self.copy.as_ref().map(|it| it.open(file)).transpose()?;
            for piece in opened.into_iter().flat_map(file_records) {
                let part = JobOutput {
                    records: vec![piece?],
                };
                record::put(&mut self.unsent, record::FILE, &part.encode_to_vec());
                if self.unsent.len() >= BATCH_LEN {
                    self.flush(call).await;
                }
            }
        }
        record::put(
            &mut self.unsent,
            record::FILES_END,
            &self.number.to_be_bytes(),
        );
        Ok(true)
    }
}
