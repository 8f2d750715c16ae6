//! The audit log: one line of JSON for each change and denial, in `audit.log` beside the registry.
//!
//! A thread writes the file. A call waits for its record only briefly, and not at all while the disk
//! is stalled, so that the master can still hand over its leadership and say what is wrong.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError, mpsc};
use std::time::Duration;

use allotment_client::audit::shorten;
use allotment_proto::allot::{AuditRecord, ReadAuditRequest};
use allotment_security::rights::ANONYMOUS;
use allotment_types::Timestamp;
use serde_json::{Value, json};
use tracing::warn;

use super::super::clock::now;

pub(in super::super) const FILE: &str = "audit.log";
/// The most records in one response.
pub(super) const READ_MAX: u32 = 100_000;
/// Anyone who reaches a port can cause a denial. Beyond this many a minute they are only counted,
/// so that they cannot fill the registry's disk.
const ANONYMOUS_PER_MINUTE: u32 = 600;

/// How long a call waits until its record is in the file.
const WRITE_PATIENCE: Duration = Duration::from_millis(100);
/// How long a reader waits for the records before it.
const READ_PATIENCE: Duration = Duration::from_secs(2);
/// The records that wait for a stalled disk. Further ones go to the process's log.
const QUEUE_MAX: usize = 20_000;

/// A handle to the audit log. Clones write to the same file.
#[derive(Debug, Clone)]
pub(in super::super) struct MasterAuditLog {
    path: Arc<PathBuf>,
    writer: Arc<Mutex<AuditLogWriter>>,
    progress: Arc<WriteProgress>,
}

/// How many records the thread has handled.
#[derive(Debug, Default)]
struct WriteProgress {
    n_written: Mutex<u64>,
    advanced: Condvar,
}

impl WriteProgress {
    /// Returns false after a timeout.
    fn wait_for(&self, n_records: u64, patience: Duration) -> bool {
        let n_written = self
            .n_written
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let waited = self
            .advanced
            .wait_timeout_while(n_written, patience, |it| *it < n_records);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
}

fn write_lines(
    path: &Path,
    mut file: Option<File>,
    lines: mpsc::Receiver<String>,
    progress: &WriteProgress,
) {
    for line in lines {
        // After an error, the file may end with a part of a line.
        let reopened = || open_file(path).and_then(|mut it| it.write_all(b"\n").map(|()| it));
        let written = (file.take().map_or_else(reopened, Ok))
            .and_then(|mut it| it.write_all(line.as_bytes()).map(|()| it));
        file = written
            .inspect_err(|error| warn!(%error, line, "cannot write an audit record"))
            .ok();
        *progress
            .n_written
            .lock()
            .unwrap_or_else(PoisonError::into_inner) += 1;
        progress.advanced.notify_all();
    }
}

#[derive(Debug)]
struct AuditLogWriter {
    lines: mpsc::SyncSender<String>,
    n_queued: u64,
    /// A record that was not written in time. No call waits until it is.
    overdue: u64,
    /// The current minute since the Unix epoch.
    minute: u64,
    /// The unauthenticated denials in that minute.
    n_anonymous_denials: u32,
}

impl AuditLogWriter {
    fn append(&mut self, record: &AuditRecord) {
        let line = format!("{}\n", json!(record));
        match self.lines.try_send(line) {
            Ok(()) => self.n_queued += 1,
            Err(mpsc::TrySendError::Full(line) | mpsc::TrySendError::Disconnected(line)) => {
                warn!(
                    line,
                    "cannot write an audit record, because the disk is stalled"
                );
            }
        }
    }

    /// Logs the number of omitted denials once their minute has passed.
    fn start_minute(&mut self, now: Timestamp) {
        let minute = now.as_millis() / 60_000;
        if self.minute == minute {
            return;
        }
        self.minute = minute;
        let count = std::mem::take(&mut self.n_anonymous_denials);
        if count > ANONYMOUS_PER_MINUTE {
            let more = count - ANONYMOUS_PER_MINUTE;
            self.append(&AuditRecord {
                time: now.utc(),
                who: ANONYMOUS.to_owned(),
                outcome: format!("denied: {more} more unauthenticated requests in one minute"),
                ..AuditRecord::default()
            });
        }
    }
}

impl MasterAuditLog {
    /// Opens the log in a directory. If the file cannot be opened, a warning is logged and calls
    /// are still served.
    pub(in super::super) fn open(directory: &Path) -> Self {
        let path = directory.join(FILE);
        let opened = open_file(&path).inspect_err(|error| {
            warn!(file = %path.display(), %error, "cannot open the audit log");
        });
        let ((lines, queued), progress) = (
            mpsc::sync_channel(QUEUE_MAX),
            Arc::<WriteProgress>::default(),
        );
        let (file, shared) = (path.clone(), Arc::clone(&progress));
        let write = move || write_lines(&file, opened.ok(), queued, &shared);
        if let Err(error) = std::thread::Builder::new()
            .name("audit-log".to_owned())
            .spawn(write)
        {
            warn!(%error, "cannot start the thread that writes the audit log");
        }
        let writer = AuditLogWriter {
            lines,
            n_queued: 0,
            overdue: 0,
            minute: 0,
            n_anonymous_denials: 0,
        };
        Self {
            path: Arc::new(path),
            writer: Arc::new(Mutex::new(writer)),
            progress,
        }
    }

    /// Records a call that this master handled.
    pub(in super::super) fn write(&self, record: AuditRecord) {
        self.write_for("master", now(), record);
    }

    /// Records a call that `component` handled at `time`.
    pub(super) fn write_for(&self, component: &str, time: Timestamp, mut record: AuditRecord) {
        (record.time, record.component) = (time.utc(), Some(component.to_owned()));
        let AuditRecord {
            who,
            from,
            call,
            object,
            outcome,
            ..
        } = &mut record;
        [who, from, call, object, outcome]
            .into_iter()
            .for_each(shorten);
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        writer.start_minute(now());
        if record.who == ANONYMOUS && record.outcome != "ok" {
            writer.n_anonymous_denials = writer.n_anonymous_denials.saturating_add(1);
            if writer.n_anonymous_denials > ANONYMOUS_PER_MINUTE {
                return;
            }
        }
        writer.append(&record);
        let has_caught_up = self.progress.wait_for(writer.overdue, Duration::ZERO);
        if has_caught_up && !self.progress.wait_for(writer.n_queued, WRITE_PATIENCE) {
            writer.overdue = writer.n_queued;
        }
    }

    /// The newest records that match, oldest first. Blocks.
    pub(super) fn read(&self, request: &ReadAuditRequest) -> io::Result<Vec<AuditRecord>> {
        let since = Timestamp::from_secs(request.since().min(u64::from(u32::MAX))).utc();
        let is_by = |principal: &str, user: &str| {
            principal
                .split_once(' ')
                .map_or(principal, |principal| principal.1)
                == user
        };
        let matches = |record: &AuditRecord| {
            record.time >= since
                && record.object.contains(request.object())
                && (!request.denied() || record.outcome.starts_with("denied"))
                && request
                    .user
                    .as_ref()
                    .is_none_or(|user| is_by(&record.who, user))
        };
        let n_queued = self
            .writer
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .n_queued;
        self.progress.wait_for(n_queued, READ_PATIENCE);
        let mut newest = VecDeque::new();
        for line in BufReader::new(File::open(&*self.path)?).split(b'\n') {
            newest.extend(parse(&line?).filter(matches));
            if newest.len() > request.limit as usize {
                newest.pop_front();
            }
        }
        Ok(newest.into())
    }
}

/// `None` for a line that a crash or a full disk cut off.
fn parse(line: &[u8]) -> Option<AuditRecord> {
    let line: Value = serde_json::from_slice(line).ok()?;
    let field = |name: &str| line[name].as_str().map(ToOwned::to_owned);
    Some(AuditRecord {
        time: field("time")?,
        who: field("who")?,
        from: field("from")?,
        call: field("call")?,
        object: field("object")?,
        outcome: field("outcome")?,
        component: field("component").or_else(|| Some("master".to_owned())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unauthenticated_denials_are_bounded_and_displace_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let audit = MasterAuditLog::open(directory.path());
        let denied = |who: &str| AuditRecord {
            who: who.to_owned(),
            outcome: "denied: no".to_owned(),
            ..AuditRecord::default()
        };
        for _ in 0..5000 {
            audit.write(denied(ANONYMOUS));
        }
        audit.write(denied("user user1"));
        let read = |user: &str| {
            let asked = ReadAuditRequest {
                limit: READ_MAX,
                user: Some(user.to_owned()),
                ..ReadAuditRequest::default()
            };
            audit.read(&asked).unwrap().len()
        };
        // The loop may cross the start of a minute.
        assert!((600..=1201).contains(&read(ANONYMOUS)));
        assert_eq!(read("user1"), 1);
    }
}
