//! The outbox, which holds an event's text from its commit until its log file is durable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use prost::Message as _;
use redb::{ReadableDatabase as _, ReadableTable as _, WriteTransaction};

use super::logs::{OutboxText, UNKNOWN_OFFSET, restore_text};
use super::{
    DIRECTORY, META, OUTBOX, OUTBOX_BYTES_MAX, QueueStore, QueueStoreError, READ, WRITE,
    database_error, decode,
};

impl QueueStore {
    /// Appends a text to its log file, or queues it behind earlier texts that could not be written.
    pub(super) fn append(&mut self, sequence: u64, row: &OutboxText) {
        if let Some(unwritten) = self.unwritten.get_mut(&row.log_key()) {
            return unwritten.push_back(sequence);
        }
        if self.remote.extend_backlog(&row.log_key(), sequence) {
            return;
        }
        if self.remote.is_remote(row) {
            return self.defer(row, VecDeque::from([sequence]), sequence);
        }
        match self.logs.append(row) {
            Ok(()) => self.mark_written(sequence, row),
            Err(error) => {
                let path = row.log_key();
                tracing::warn!(path, %error, "cannot write the event log; retrying");
                self.unwritten.insert(path, VecDeque::from([sequence]));
            }
        }
    }

    fn mark_written(&mut self, sequence: u64, row: &OutboxText) {
        let unsynced = self.unsynced.entry(row.log_key()).or_default();
        unsynced.push(sequence);
        self.unsynced_bytes += row.text.len();
        if !self.unsynced_paths.contains(Path::new(&row.path)) {
            self.unsynced_paths.insert(PathBuf::from(&row.path));
        }
    }

    /// Whether any event-log text is waiting for a retry.
    pub fn has_unwritten_logs(&self) -> bool {
        !self.unwritten.is_empty() || self.remote.has_backlog()
    }

    /// Retries the event-log writes that failed.
    ///
    /// # Errors
    /// [`QueueStoreError`] if the database fails. A log that is still not writable is not an error.
    pub fn retry_unwritten_logs(&mut self) -> Result<(), QueueStoreError> {
        for (path, mut sequences) in std::mem::take(&mut self.unwritten) {
            // A deferred text has no offset. It comes after the previous one, so the search for it
            // need not start at the beginning of the file.
            let mut previous_end = 0;
            while let Some(sequence) = sequences.front().copied() {
                if let Some(mut row) = self.outbox_row(sequence)? {
                    if self.remote.is_remote(&row) {
                        self.defer(&row, std::mem::take(&mut sequences), self.next_text);
                        break;
                    }
                    if row.offset == UNKNOWN_OFFSET {
                        row.offset = previous_end;
                    }
                    let Ok(end) = restore_text(&row) else {
                        break;
                    };
                    previous_end = end;
                    self.mark_written(sequence, &row);
                }
                sequences.pop_front();
            }
            if sequences.is_empty() {
                tracing::debug!(path, "the event log is up to date again");
            } else {
                self.unwritten.insert(path, sequences);
            }
        }
        self.finish_retry()
    }

    fn outbox_row(&self, sequence: u64) -> Result<Option<OutboxText>, QueueStoreError> {
        let read: Result<Option<Vec<u8>>, redb::Error> = (|| {
            let txn = self.db.begin_read()?;
            let row = txn.open_table(OUTBOX)?.get(sequence)?;
            Ok(row.map(|row| row.value().to_vec()))
        })();
        let row = read.map_err(database_error(READ))?;
        row.map(|row| decode("log text", &row)).transpose()
    }

    pub(super) fn put_outbox(
        &mut self,
        txn: &WriteTransaction,
        texts: BTreeMap<String, Vec<OutboxText>>,
    ) -> Result<Vec<(u64, OutboxText)>, redb::Error> {
        if texts.is_empty() {
            return Ok(Vec::new());
        }
        let mut outbox = txn.open_table(OUTBOX)?;
        let mut out = Vec::with_capacity(texts.len());
        for rows in texts.into_values() {
            let mut end = None;
            for mut row in rows {
                if self.remote.is_remote(&row) {
                    row.offset = UNKNOWN_OFFSET;
                } else {
                    row.offset = end.unwrap_or_else(|| self.logs.length(&row));
                    end = Some(row.offset + row.text.len() as u64);
                }
                outbox.insert(self.next_text, row.encode_to_vec().as_slice())?;
                out.push((self.next_text, row));
                self.next_text += 1;
            }
        }
        Ok(out)
    }

    /// Once enough text has accumulated, syncs the log files and removes their texts from the
    /// outbox. Returns the files that failed to sync, or `None` if no sync was due.
    pub(super) fn sync_logs_if_due(
        &mut self,
        txn: &WriteTransaction,
    ) -> Result<Option<BTreeSet<String>>, redb::Error> {
        if self.unsynced_bytes < OUTBOX_BYTES_MAX {
            return Ok(None);
        }
        let mut failed = self.logs.sync();
        // Until now, a replica could rebuild the logs in the spool from its outbox.
        let mirror = |paths| self.committer.mirror(paths).map_err(std::io::Error::other);
        mirror(std::mem::take(&mut self.unsynced_paths))?;
        // The mirror has recorded their checksums, which cover only what happens to them from now on.
        let completed = self.complete_spooled_logs(txn, &mut failed)?;
        if !completed.is_empty() {
            mirror(completed)?;
        }
        let mut outbox = txn.open_table(OUTBOX)?;
        let safe = self
            .unsynced
            .iter()
            .filter(|(path, _)| !failed.contains(*path));
        for sequence in safe.flat_map(|(_, sequences)| sequences) {
            outbox.remove(sequence)?;
        }
        Ok(Some(failed))
    }

    /// Writes the texts again that a log in the spool has lost since they were appended. Returns
    /// those logs, and adds the keys of the unwritable ones to `failed`. Other logs are left alone,
    /// because their users may empty them.
    fn complete_spooled_logs(
        &self,
        txn: &WriteTransaction,
        failed: &mut BTreeSet<String>,
    ) -> Result<BTreeSet<PathBuf>, redb::Error> {
        let (outbox, mut completed) = (txn.open_table(OUTBOX)?, BTreeSet::new());
        let length = |path: &str| std::fs::metadata(path).map(|it| it.len()).ok();
        // The key of a log in the spool is its path.
        for (path, sequences) in &self.unsynced {
            let Some(name) = path.strip_prefix(&self.spool) else {
                continue;
            };
            let (before, cluster) = (length(path), name.split('.').next().unwrap_or_default());
            if before.is_none() && !Path::new(&self.spool).join(cluster).exists() {
                // The log has been deleted together with its cluster's files.
                continue;
            }
            for sequence in sequences {
                let row = outbox.get(sequence)?;
                let row = row.and_then(|it| OutboxText::decode(it.value()).ok());
                if row.is_some_and(|row| restore_text(&row).is_err()) {
                    failed.insert(path.clone());
                    break;
                }
            }
            if length(path) != before {
                tracing::warn!(
                    path,
                    "an event log had lost text, and has been completed; check the disk"
                );
                completed.insert(PathBuf::from(path));
            }
        }
        Ok(completed)
    }

    /// Points the texts for logs in the spool to this data directory, if another one wrote them.
    pub(super) fn relocate_outbox(&mut self, directory: &Path) -> Result<(), redb::Error> {
        let current = std::fs::canonicalize(directory)?
            .to_string_lossy()
            .into_owned();
        self.spool = format!("{current}/files/");
        let txn = self.db.begin_write()?;
        let earlier = (txn
            .open_table(META)?
            .insert(DIRECTORY, current.as_bytes())?)
        .map(|earlier| String::from_utf8_lossy(earlier.value()).into_owned());
        if earlier.as_ref() == Some(&current) {
            return Ok(txn.abort()?);
        }
        if let Some(earlier) = earlier {
            let (mut outbox, mut moved) = (txn.open_table(OUTBOX)?, Vec::new());
            for entry in outbox.iter()? {
                let (sequence, row) = entry?;
                // `recover_logs` reports a row that cannot be read.
                if let Ok(mut row) = OutboxText::decode(row.value())
                    && let Some(name) = row.path.strip_prefix(&format!("{earlier}/files/"))
                {
                    row.path = format!("{}{name}", self.spool);
                    moved.push((sequence.value(), row.encode_to_vec()));
                }
            }
            for (sequence, row) in moved {
                outbox.insert(sequence, row.as_slice())?;
            }
        }
        Ok(txn.commit()?)
    }

    /// Crash recovery: writes each text in the outbox to its log file unless it is already there.
    pub(super) fn recover_logs(&mut self) -> Result<(), QueueStoreError> {
        let rows: Result<Vec<(u64, Vec<u8>)>, redb::Error> = (|| {
            let txn = self.db.begin_read()?;
            let outbox = txn.open_table(OUTBOX)?;
            let mut rows = Vec::new();
            for row in outbox.iter()? {
                let (sequence, row) = row?;
                rows.push((sequence.value(), row.value().to_vec()));
            }
            Ok(rows)
        })();
        let rows = rows.map_err(database_error(READ))?;
        if rows.is_empty() {
            return Ok(());
        }
        let mut kept = BTreeSet::new();
        for (sequence, row) in rows {
            self.next_text = sequence + 1;
            let row: OutboxText = decode("log text", &row)?;
            if let Some(waiting) = self.unwritten.get_mut(&row.log_key()) {
                waiting.push_back(sequence);
                kept.insert(sequence);
            } else if self.remote.is_remote(&row) {
                self.unwritten
                    .insert(row.log_key(), VecDeque::from([sequence]));
                kept.insert(sequence);
            } else if let Err(error) = restore_text(&row) {
                let path = row.log_key();
                tracing::warn!(path, %error, "cannot write pending events to the event log; retrying");
                self.unwritten.insert(path, VecDeque::from([sequence]));
                kept.insert(sequence);
            } else if row.path.starts_with(&self.spool) {
                // The text stays until the replicas have the file.
                self.mark_written(sequence, &row);
                kept.insert(sequence);
            }
        }
        let cleared: Result<(), redb::Error> = (|| {
            let txn = self.db.begin_write()?;
            txn.open_table(OUTBOX)?
                .retain(|sequence, _| kept.contains(&sequence))?;
            txn.commit()?;
            Ok(())
        })();
        cleared.map_err(database_error(WRITE))
    }
}
