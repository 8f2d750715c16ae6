//! Event log files: appended to after the database commit, and repaired after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;

use allotment_proto::internal::allot::JobUser;
use rustix::fs::OFlags;

use crate::internal::core::submit_machine::SubmitMachine;
use crate::owner;

/// The maximum number of open log files.
const OPEN_LOGS_MAX: usize = 64;

/// The offset of a text whose file was on another machine.
pub(super) const UNKNOWN_OFFSET: u64 = u64::MAX;

/// Text that is waiting to be written to a log file.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct OutboxText {
    #[prost(string, tag = "1")]
    pub(super) path: String,
    /// The length of the file before this text, or [`UNKNOWN_OFFSET`].
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
    #[prost(string, tag = "3")]
    pub(super) text: String,
    /// The user as whom it is written.
    #[prost(message, optional, tag = "4")]
    pub(super) user: Option<JobUser>,
    /// The machine that has the file. `None` means any.
    #[prost(message, optional, tag = "5")]
    pub(super) machine: Option<SubmitMachine>,
    // Release 0.2.0 uses tag 6.
}

impl OutboxText {
    pub(super) fn log_key(&self) -> String {
        log_key(&self.path, self.user.as_ref(), self.machine.as_ref())
    }
}

/// The key of a log. It includes the user, so that a file opened for one user is never written for
/// another, and the machine, so that one machine's log never waits for another's.
pub(super) fn log_key(
    path: &str,
    user: Option<&JobUser>,
    machine: Option<&SubmitMachine>,
) -> String {
    let user = user.map_or([""; 2], |user| [user.name.as_str(), ":"]);
    let host = machine.map_or([""; 2], |machine| [" on ", machine.host.as_str()]);
    [user[0], user[1], path, host[0], host[1]].concat()
}

/// Open event logs.
#[derive(Debug, Default)]
pub(super) struct EventLogFiles {
    files: BTreeMap<String, File>,
    dirty: BTreeSet<String>,
}

impl EventLogFiles {
    fn open(&mut self, row: &OutboxText) -> std::io::Result<&mut File> {
        let path = &row.log_key();
        if !self.files.contains_key(path) {
            if self.files.len() >= OPEN_LOGS_MAX {
                // A file that cannot be synced now stays dirty and is checked again by name.
                self.files.retain(|path, file| {
                    let synced = file.sync_data().is_ok();
                    if synced {
                        self.dirty.remove(path);
                    }
                    false
                });
            }
            let file = owner::append(row.user.as_ref(), &row.path)?;
            self.files.insert(path.to_owned(), file);
        }
        self.files
            .get_mut(path)
            .ok_or_else(|| std::io::Error::other("the log was closed"))
    }

    /// The file's current length, or 0 if it is unavailable. The append then reports the error.
    pub(super) fn length(&mut self, row: &OutboxText) -> u64 {
        let path = &row.log_key();
        let identity = |metadata: Metadata| (metadata.dev(), metadata.ino());
        // A log that was deleted or rotated is a different file, even if its name exists again.
        let named = owner::act_as(row.user.as_ref(), || std::fs::metadata(&row.path))
            .ok()
            .map(identity);
        let open = self.files.get(path).and_then(|file| file.metadata().ok());
        if named.is_none() || open.map(identity) != named {
            self.files.remove(path);
        }
        let length = self.open(row).and_then(|file| file.metadata());
        length.map_or(0, |metadata| metadata.len())
    }

    /// Writes all of a text or nothing.
    pub(super) fn append(&mut self, row: &OutboxText) -> std::io::Result<()> {
        let file = self.open(row)?;
        if let Err(error) = file.write_all(row.text.as_bytes()) {
            let length = file.metadata().map_or(0, |metadata| metadata.len());
            if length > row.offset && length < row.offset + row.text.len() as u64 {
                file.set_len(row.offset)?;
            }
            return Err(error);
        }
        self.dirty.insert(row.log_key());
        Ok(())
    }

    /// Syncs the files and returns those that failed.
    pub(super) fn sync(&mut self) -> BTreeSet<String> {
        let mut failed = BTreeSet::new();
        for path in std::mem::take(&mut self.dirty) {
            let synced = match self.files.get(&path) {
                Some(file) => file.sync_data(),
                None => Err(std::io::Error::other("the log was already closed")),
            };
            if let Err(error) = synced {
                tracing::warn!(path, %error, "cannot sync the event log");
                failed.insert(path);
            }
        }
        failed
    }
}

/// A text on its way to the machine with its log.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct ForwardedText {
    pub(super) text: String,
    /// Set if it may have been written before: at this offset, or at [`UNKNOWN_OFFSET`].
    pub(super) earlier_offset: Option<u64>,
}

/// Writes and syncs the texts that a log does not contain yet. Those with an offset come first.
pub(crate) fn write_forwarded(
    user: Option<&JobUser>,
    path: &str,
    texts: Vec<ForwardedText>,
) -> std::io::Result<()> {
    let row = |text, offset| OutboxText {
        path: path.to_owned(),
        user: user.cloned(),
        text,
        offset,
        machine: None,
    };
    // A device such as `/dev/null` cannot be synced.
    let is_device = |error: &std::io::Error| error.kind() == std::io::ErrorKind::InvalidInput;
    let (mut new, mut end) = (row(String::new(), 0), 0);
    for ForwardedText {
        text,
        earlier_offset,
    } in texts
    {
        match earlier_offset.map(|it| if it == UNKNOWN_OFFSET { end } else { it }) {
            None => new.text += &text,
            Some(offset) => match restore_text(&row(text, offset)) {
                Err(error) if is_device(&error) => {}
                restored => end = restored?,
            },
        }
    }
    let mut files = EventLogFiles::default();
    new.offset = files.length(&new);
    files.append(&new)?;
    match files.open(&new)?.sync_data() {
        Err(error) if is_device(&error) => Ok(()),
        synced => synced,
    }
}

/// Writes and syncs a text unless its file already contains it. Returns the offset of its end.
pub(super) fn restore_text(row: &OutboxText) -> std::io::Result<u64> {
    let mut file = owner::open(
        row.user.as_ref(),
        row.path.as_ref(),
        OFlags::RDWR | OFlags::CREATE,
    )?;
    let length = file.metadata()?.len();
    let text = row.text.as_bytes();
    let end_from = |start: u64| start + text.len() as u64;
    if length >= row.offset.saturating_add(text.len() as u64) {
        let mut existing = vec![0; text.len()];
        file.seek(SeekFrom::Start(row.offset))?;
        file.read_exact(&mut existing)?;
        if existing == text {
            return Ok(end_from(row.offset));
        }
    }
    // The write was torn, or another process wrote in between.
    if length >= row.offset {
        file.seek(SeekFrom::Start(row.offset))?;
        let mut tail = Vec::new();
        let rest = length - row.offset;
        (&file).take(rest).read_to_end(&mut tail)?;
        let mut parts = tail.windows(text.len().max(1));
        if let Some(start) = parts.position(|part| part == text) {
            return Ok(end_from(row.offset + start as u64));
        }
        // Torn: only the beginning arrived.
        if text.starts_with(&tail) {
            file.seek(SeekFrom::Start(row.offset))?;
            file.write_all(text)?;
            return file.sync_data().map(|()| end_from(row.offset));
        }
    }
    let end = file.seek(SeekFrom::End(0))?;
    if let Err(error) = file.write_all(text) {
        file.set_len(end)?;
        return Err(error);
    }
    file.sync_data().map(|()| end_from(end))
}

impl crate::old_form::OldForm for OutboxText {}
