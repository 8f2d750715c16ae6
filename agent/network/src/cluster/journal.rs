//! The endpoint table on disk, for the next agent and the standby DNS server.
//!
//! The file has a line that identifies the boot, and then length-delimited updates. It is not
//! synced, because a table from an earlier boot is ignored.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use allotment_files::internal::{Draft, FileMode};
use allotment_proto::allot::NetworkUpdate;
use prost::Message;

use super::table::{EndpointTableChanges, LocalEndpointTable};
use crate::kernel;

const FILE: &str = "endpoints";
/// The file is rewritten when it has doubled, but not below this size.
const COMPACT_MIN: usize = 1 << 20;

/// Reads the table. A truncated update is ignored.
pub(super) fn read(directory: &Path) -> LocalEndpointTable {
    let mut table = LocalEndpointTable::default();
    let bytes = fs::read(directory.join(FILE)).unwrap_or_default();
    let header = header().ok();
    if let Some(mut rest) = header.and_then(|header| bytes.strip_prefix(header.as_bytes())) {
        while let Ok(update) = NetworkUpdate::decode_length_delimited(&mut rest) {
            table.apply(update, &mut EndpointTableChanges::default());
        }
    }
    table
}

fn header() -> io::Result<String> {
    Ok(format!("endpoints 1 {}\n", kernel::instance()?))
}

pub(super) fn encode(updates: &[NetworkUpdate]) -> Vec<u8> {
    let updates = updates.iter();
    updates
        .flat_map(Message::encode_length_delimited_to_vec)
        .collect()
}

/// The writer of the file.
#[derive(Debug)]
pub(super) struct EndpointJournal {
    path: PathBuf,
    /// The open file, with the number of bytes that may still be appended.
    open: Option<(File, usize)>,
}

impl EndpointJournal {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            path: directory.join(FILE),
            open: None,
        }
    }

    /// Records the `encoded` updates, which `table` already reflects.
    pub(super) fn append(&mut self, encoded: &[u8], table: &LocalEndpointTable) -> io::Result<()> {
        self.open = Some(match self.open.take() {
            Some((mut file, room)) if encoded.len() <= room => {
                file.write_all(encoded)?;
                (file, room - encoded.len())
            }
            _ => {
                let snapshot = encode(&table.snapshot());
                let mut draft = Draft::create(&self.path, FileMode::Umask)?;
                draft.write_all(header()?.as_bytes())?;
                draft.write_all(&snapshot)?;
                (draft.commit_unsynced()?, snapshot.len().max(COMPACT_MIN))
            }
        });
        Ok(())
    }

    pub(super) fn remove(&mut self) {
        self.open = None;
        // Usually the file does not exist.
        let _ = fs::remove_file(&self.path);
    }
}
