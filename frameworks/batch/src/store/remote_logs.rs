//! Event logs on a machine that the leader does not see. Their text stays in the outbox, so it is
//! never written to a file with the same path on another machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;

use super::logs::OutboxText;
use super::{OUTBOX, OUTBOX_BYTES_MAX, QueueStore, QueueStoreError, WRITE, database_error};
use crate::local_files::{LocalFiles, WaitingLogs};

#[derive(Debug, Default)]
pub(super) struct RemoteLogs {
    /// Until it is set, every submit machine counts as remote.
    local: Option<Arc<LocalFiles>>,
    /// The logs that wait for their machine, by key.
    waiting: BTreeMap<String, WaitingLogs>,
}

impl RemoteLogs {
    pub(super) fn is_remote(&self, row: &OutboxText) -> bool {
        let (machine, local) = (row.machine.as_ref(), self.local.as_ref());
        machine.is_some_and(|machine| local.is_none_or(|local| !local.sees(machine)))
    }

    /// If `row`, the first unwritten text of its log, must wait, records that and returns true.
    pub(super) fn defer(&mut self, row: &OutboxText) -> bool {
        let Some(machine) = row.machine.as_ref().filter(|_| self.is_remote(row)) else {
            return false;
        };
        let logs = WaitingLogs {
            machine: machine.clone(),
            is_deliverable: !row.has_failed,
        };
        if let Some(local) = &self.local {
            local.add_waiting_logs(&logs);
        }
        self.waiting.insert(row.log_key(), logs);
        true
    }

    /// Whether a log that was deferred must go on waiting. It needs no read of the outbox.
    pub(super) fn still_waits(&mut self, key: &str) -> bool {
        let found = self.waiting.get(key).zip(self.local.as_ref());
        let waits = found.is_some_and(|(logs, local)| !local.sees(&logs.machine));
        if !waits {
            self.waiting.remove(key);
        }
        waits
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

    /// Whether written text should leave the outbox soon. Another leader cannot tell it from
    /// unwritten text, and would hand the queue back for it.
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

    /// Completes a retry. `failed` has the first text of each log that is newly known to be
    /// unwritable on its own machine. They are marked, so that the queue does not move for them.
    pub(super) fn finish_retry(
        &mut self,
        failed: Vec<(u64, OutboxText)>,
    ) -> Result<(), QueueStoreError> {
        if let Some(local) = &self.remote.local {
            local.set_waiting_logs(self.remote.waiting.values());
        }
        if !failed.is_empty() {
            let txn = self.db.begin_write().map_err(database_error(WRITE))?;
            let mut outbox = txn.open_table(OUTBOX).map_err(database_error(WRITE))?;
            for (sequence, mut row) in failed {
                row.has_failed = true;
                let bytes = row.encode_to_vec();
                (outbox.insert(sequence, bytes.as_slice())).map_err(database_error(WRITE))?;
            }
            drop(outbox);
            self.committer.commit(txn).map_err(database_error(WRITE))?;
        }
        match self.has_text_to_clear() {
            true => self.clear_outbox(),
            false => Ok(()),
        }
    }
}
