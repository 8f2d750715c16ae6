//! The container journal: the init process of each container, and how each container exited.
//!
//! Inits write it themselves, one record at a time, to an inherited descriptor. So the next agent
//! finds the true exit status even if neither the agent nor the launcher was alive at the exit. A
//! record costs one append to the page cache. It must survive process exits but not power loss,
//! which the containers do not survive either.
//!
//! The journal consists of many small files, `N.journal`. Each has space reserved for its records,
//! so that a full disk loses no exit status. A file is deleted when the agent has persisted the
//! exit of every container in it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};

use nix::fcntl::{FallocateFlags, fallocate};

use super::super::sys;
use super::super::sys::ReapedUsage;
use super::report;
use super::report::{InitIdentity, InitReport, LEN};

/// The descriptor of the journal in every init.
pub(in super::super) const JOURNAL_FD: RawFd = 4;
/// The number of containers in one file; each writes up to three records. It is small because a
/// container that runs for a year keeps its whole file.
const CONTAINERS_MAX: usize = 340;
const RESERVED: i64 = ((1 + 3 * CONTAINERS_MAX) * LEN) as i64;
const MAGIC: &[u8; 8] = b"ALLOTJNL";

/// The journal files of this launcher, and those of earlier launchers that still have unreleased
/// containers.
#[derive(Debug)]
pub(in super::super) struct ContainerJournal {
    directory: PathBuf,
    boot_id: u128,
    number: u64,
    n_reserved: usize,
    /// How many containers in each file are not released yet.
    unreleased_by_file: BTreeMap<u64, usize>,
}

/// The journal's records of one container.
#[derive(Debug, Clone, Default)]
pub(in super::super) struct ContainerJournalEntry {
    /// The number of the file that holds them.
    pub(in super::super) file: u64,
    /// Whether they were written since the machine's last boot.
    pub(in super::super) is_from_this_boot: bool,
    pub(in super::super) init: Option<InitIdentity>,
    pub(in super::super) started: bool,
    /// The `SpawnStage` and the errno of a failure.
    pub(in super::super) failed: Option<(i32, i32)>,
    /// The wait status and the resource usage.
    pub(in super::super) ended: Option<(i32, ReapedUsage)>,
}

/// The contents of earlier launchers' journal files.
#[derive(Debug, Default)]
pub(in super::super) struct JournalHistory {
    pub(in super::super) containers: BTreeMap<u128, ContainerJournalEntry>,
    /// Records that could not be read.
    pub(in super::super) n_damaged: u64,
    numbers: Vec<u64>,
}

impl ContainerJournal {
    /// Starts a new file after those in `history`. Inits forked from now on inherit it.
    pub(in super::super) fn create(
        directory: &Path,
        boot_id: u128,
        history: &JournalHistory,
    ) -> io::Result<Self> {
        let mut journal = Self {
            directory: directory.to_owned(),
            boot_id,
            number: history.numbers.last().map_or(0, |last| last + 1),
            n_reserved: 0,
            unreleased_by_file: BTreeMap::new(),
        };
        journal.open_file()?;
        Ok(journal)
    }

    fn open_file(&mut self) -> io::Result<()> {
        let mut header = [0; LEN];
        let parts = [
            &[0; 4][..],
            &[1, 0, 0, 0],
            MAGIC,
            &self.boot_id.to_le_bytes(),
        ];
        for (slot, byte) in header.iter_mut().zip(parts.into_iter().flatten()) {
            *slot = *byte;
        }
        report::write_checksum(&mut header);
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(path(&self.directory, self.number))?;
        file.write_all(&header)?;
        // If the file system cannot reserve space, a full disk may lose an exit status.
        let _ = fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, RESERVED);
        sys::move_fd_to(file.into(), JOURNAL_FD)?;
        self.n_reserved = 0;
        Ok(())
    }

    /// Reserves a slot for a container that is about to start. Returns the number of its file.
    pub(in super::super) fn reserve(&mut self) -> io::Result<u64> {
        if self.n_reserved >= CONTAINERS_MAX {
            let full = self.number;
            self.number += 1;
            if let Err(error) = self.open_file() {
                self.number = full;
                return Err(error);
            }
            if !self.unreleased_by_file.contains_key(&full) {
                let _ = fs::remove_file(path(&self.directory, full));
            }
        }
        self.n_reserved += 1;
        self.hold(self.number);
        Ok(self.number)
    }

    /// Counts one more unreleased container in this file.
    pub(in super::super) fn hold(&mut self, file: u64) {
        *self.unreleased_by_file.entry(file).or_default() += 1;
    }

    /// Releases a container of this file, because its exit is persisted elsewhere or it never
    /// started.
    pub(in super::super) fn release(&mut self, file: u64) {
        let Some(n) = self.unreleased_by_file.get_mut(&file) else {
            return;
        };
        *n = n.saturating_sub(1);
        if *n == 0 {
            self.unreleased_by_file.remove(&file);
            if file != self.number {
                let _ = fs::remove_file(path(&self.directory, file));
            }
        }
    }

    /// Removes earlier launchers' files that have no unreleased containers.
    pub(in super::super) fn remove_unused(&self, history: &JournalHistory) {
        for number in &history.numbers {
            if !self.unreleased_by_file.contains_key(number) {
                let _ = fs::remove_file(path(&self.directory, *number));
            }
        }
    }

    /// Reads a container's current records from one file.
    pub(in super::super) fn read_entry(
        &self,
        file: u64,
        container: u128,
    ) -> Option<ContainerJournalEntry> {
        let mut history = JournalHistory::default();
        read_file(&self.directory, file, self.boot_id, &mut history).ok()?;
        history.containers.remove(&container)
    }
}

/// Reads every journal file in the directory.
pub(in super::super) fn read(directory: &Path, boot_id: u128) -> io::Result<JournalHistory> {
    let mut history = JournalHistory::default();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".journal"));
        let number = number.and_then(|number| number.parse::<u64>().ok());
        history.numbers.extend(number);
    }
    history.numbers.sort_unstable();
    for number in history.numbers.clone() {
        if read_file(directory, number, boot_id, &mut history).is_err() {
            history.n_damaged += 1;
        }
    }
    Ok(history)
}

fn read_file(
    directory: &Path,
    number: u64,
    boot_id: u128,
    history: &mut JournalHistory,
) -> io::Result<()> {
    let bytes = fs::read(path(directory, number))?;
    if bytes.is_empty() {
        // The launcher ran out of space or exited before the first write, so the file never had
        // records.
        return Ok(());
    }
    let (slots, rest) = bytes.as_chunks::<LEN>();
    let (header, records) = match slots.split_first() {
        Some((header, records)) => (Some(header), records),
        None => (None, slots),
    };
    let boot = header
        .filter(|header| report::has_valid_checksum(header) && header.get(8..16) == Some(MAGIC))
        .and_then(|header| Some(u128::from_le_bytes(header.get(16..32)?.try_into().ok()?)));
    history.n_damaged += u64::from(boot.is_none()) + u64::from(!rest.is_empty());
    for record in records {
        let Some((container, report)) = InitReport::decode(record) else {
            history.n_damaged += 1;
            continue;
        };
        let entry = history.containers.entry(container).or_default();
        entry.file = number;
        entry.is_from_this_boot = boot == Some(boot_id);
        match report {
            InitReport::InitStarted(init_identity) => entry.init = Some(init_identity),
            InitReport::Started => entry.started = true,
            InitReport::Failed { stage, errno } => entry.failed = Some((stage, errno)),
            InitReport::Ended { status, usage } => entry.ended = Some((status, usage)),
        }
    }
    Ok(())
}

fn path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number}.journal"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_file_is_not_damage_but_a_partial_header_is() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(path(directory.path(), 3), "").unwrap();
        let history = read(directory.path(), 1).unwrap();
        assert_eq!((history.n_damaged, &history.numbers[..]), (0, &[3][..]));
        fs::write(path(directory.path(), 3), "ALLOT").unwrap();
        assert_ne!(read(directory.path(), 1).unwrap().n_damaged, 0);
    }
}
