//! Event logs on a machine that the leader does not see. Their text stays in the outbox until that
//! machine has written it, and never goes to a file with the same path on another machine.

use std::collections::VecDeque;
use std::sync::Arc;

use allotment_proto::internal::allot::JobUser;
use redb::ReadableDatabase as _;

use super::backlog::LogBatch;
use super::logs::{ForwardedText, OutboxText};
use super::{
    HistoryReader, OUTBOX, OUTBOX_BYTES_MAX, QueueStore, QueueStoreError, READ, database_error,
    decode,
};
use crate::file_chunks::CHUNK_BYTES_MAX;
use crate::local_files::LocalFiles;

#[derive(Debug, Default)]
pub(super) struct RemoteLogs {
    /// Until it is set, every submit machine counts as remote.
    local: Option<Arc<LocalFiles>>,
}

impl RemoteLogs {
    pub(super) fn is_remote(&self, row: &OutboxText) -> bool {
        let (machine, local) = (row.machine.as_ref(), self.local.as_ref());
        machine.is_some_and(|machine| local.is_none_or(|local| !local.sees(machine)))
    }

    /// Adds a text to the backlog of its log, and returns whether there is one.
    pub(super) fn extend_backlog(&self, key: &str, sequence: u64) -> bool {
        (self.local.as_ref()).is_some_and(|local| local.backlog.extend(key, sequence))
    }

    pub(super) fn has_backlog(&self) -> bool {
        (self.local.as_ref()).is_some_and(|local| !local.backlog.is_empty())
    }
}

/// Consecutive texts of one log.
#[derive(Debug, Default)]
pub(crate) struct LogTexts {
    pub(crate) path: String,
    pub(crate) user: Option<JobUser>,
    pub(crate) texts: Vec<ForwardedText>,
}

impl HistoryReader {
    /// Reads the first texts of a batch, up to about one chunk.
    pub(crate) fn texts_of(&self, batch: &LogBatch) -> Result<LogTexts, QueueStoreError> {
        let txn = self.db.begin_read().map_err(database_error(READ))?;
        let outbox = txn.open_table(OUTBOX).map_err(database_error(READ))?;
        let (mut log, mut len) = (LogTexts::default(), 0);
        for sequence in &batch.sequences {
            let row = outbox.get(sequence).map_err(database_error(READ))?;
            let Some(row) = row.filter(|_| len < CHUNK_BYTES_MAX) else {
                break;
            };
            let row: OutboxText = decode("log text", row.value())?;
            len += row.text.len();
            (log.path, log.user) = (row.path, row.user);
            log.texts.push(ForwardedText {
                text: row.text,
                earlier_offset: (*sequence < batch.first_unsent).then_some(row.offset),
            });
        }
        Ok(log)
    }
}

impl QueueStore {
    /// Tells the store which machine it is on, and writes the text that waited for that machine.
    ///
    /// # Errors
    /// [`QueueStoreError`] if the database fails.
    pub fn attach(&mut self, local: Arc<LocalFiles>) -> Result<(), QueueStoreError> {
        self.remote.local = Some(local);
        self.retry_unwritten_logs()?;
        self.clear_outbox()
    }

    /// Leaves the texts of a remote log, starting with `first`, to the edge.
    pub(super) fn defer(
        &mut self,
        first: &OutboxText,
        sequences: VecDeque<u64>,
        first_unsent: u64,
    ) {
        let key = first.log_key();
        if let Some((local, machine)) = self.remote.local.as_ref().zip(first.machine.clone()) {
            // A failed sync can return earlier texts of a log that has a backlog.
            let mut sequences = sequences;
            sequences.retain(|sequence| !local.backlog.extend(&key, *sequence));
            if !sequences.is_empty() {
                local.backlog.insert(key, machine, sequences, first_unsent);
            }
        } else {
            self.unwritten.insert(key, sequences);
        }
    }

    /// Whether written text should leave the outbox soon. Another leader cannot tell it from
    /// unwritten text, and would keep it for as long as this machine is down.
    pub(crate) fn has_text_to_clear(&self) -> bool {
        let local = self.remote.local.as_ref();
        !self.unsynced.is_empty() && local.is_some_and(|local| local.has_replicas())
    }

    /// Syncs the event logs and removes their text from the outbox.
    fn clear_outbox(&mut self) -> Result<(), QueueStoreError> {
        if self.unsynced.is_empty() {
            return Ok(());
        }
        self.unsynced_bytes = OUTBOX_BYTES_MAX;
        self.commit(Vec::new())
    }

    /// Completes a retry: removes the written text from the outbox, if that is due.
    pub(super) fn finish_retry(&mut self) -> Result<(), QueueStoreError> {
        let written = (self.remote.local.as_ref()).map(|local| local.backlog.take_written());
        if let Some(written) = written.filter(|it| !it.is_empty()) {
            // They are synced already, and belong to no file of this store.
            self.unsynced.insert(String::new(), written);
        } else if !self.has_text_to_clear() {
            return Ok(());
        }
        self.clear_outbox()
    }
}
