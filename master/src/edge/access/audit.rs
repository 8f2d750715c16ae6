//! The audit log: one line of JSON for each change and denial, in `audit.log` beside the registry.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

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

/// A handle to the audit log. Clones write to the same file.
#[derive(Debug, Clone)]
pub(in super::super) struct MasterAuditLog {
    path: Arc<PathBuf>,
    writer: Arc<Mutex<AuditLogWriter>>,
}

#[derive(Debug)]
struct AuditLogWriter {
    file: Option<File>,
    /// The current minute since the Unix epoch.
    minute: u64,
    /// The unauthenticated denials in that minute.
    n_anonymous_denials: u32,
}

impl AuditLogWriter {
    fn append(&mut self, record: &AuditRecord) {
        let line = format!("{}\n", json!(record));
        if let Some(file) = &mut self.file
            && let Err(error) = file.write_all(line.as_bytes())
        {
            warn!(%error, line, "cannot write an audit record");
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
        let mut options = OpenOptions::new();
        let opened = options.create(true).append(true).mode(0o600).open(&path);
        let opened = opened.inspect_err(|error| {
            warn!(file = %path.display(), %error, "cannot open the audit log");
        });
        let writer = AuditLogWriter {
            file: opened.ok(),
            minute: 0,
            n_anonymous_denials: 0,
        };
        Self {
            path: Arc::new(path),
            writer: Arc::new(Mutex::new(writer)),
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
