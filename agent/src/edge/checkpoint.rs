//! The checkpoint on disk: a log of checksummed records, compacted into a snapshot when it has
//! grown.
//!
//! `meta/checkpoint/N.log` holds a header and records; the file with the highest number is current.
//! A new file is written under a temporary name, synced and only then renamed, so a complete file
//! always exists. Unreadable parts are skipped and reported, and the file is set aside. Corruption
//! loses the affected records but never prevents the agent from starting.
//!
//! A record is written before any action that depends on it, so this process may crash at any
//! instant. Records that must survive a power loss are also synced to disk
//! ([`crate::internal::core::must_survive_power_loss`]).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_files::internal::{Draft, FileMode, read_spare, write_spare};
use allotment_proto::allot::CheckpointRecord;
use nix::fcntl::{FallocateFlags, fallocate};
use prost::Message;

use crate::internal::core::{Checkpoint, Record};

const DIRECTORY: &str = "meta/checkpoint";
/// A second copy of the agent's own record, which has its reservations and volumes.
const SPARE_RECORD: &str = "meta/agent.spare";
const SET_ASIDE: &str = "meta/set-aside";
/// The first bytes of a file: a magic string and the version of the framing. Records are protobuf
/// and may gain fields and kinds under the same version.
const HEADER: &[u8; 12] = b"ALLOTCKP\x01\0\0\0";
/// The first bytes of a record, used to resynchronize after corrupt data.
const RECORD_MARKER: [u8; 4] = [0xa1, 0x10, 0x7e, 0xc0];
/// The length of a record's header: marker, body length, and checksum of the length and the body.
const FRAME_LEN: usize = 12;
/// How many bytes may be appended before the log is compacted, or the snapshot's size if that is
/// larger. The space is preallocated, so that a full disk does not stop a log halfway.
const GROWTH_MAX: u64 = 16 << 20;

/// The checkpoint log that this agent appends to.
#[derive(Debug)]
pub(super) struct CheckpointLog {
    directory: PathBuf,
    number: u64,
    file: Arc<File>,
    len: u64,
    snapshot_len: u64,
    /// The buffer for encoding records, kept to reuse its allocation.
    buffer: Vec<u8>,
}

/// The checkpoint left by an earlier agent process.
#[derive(Debug, Default)]
pub(super) struct RecoveredCheckpoint {
    pub(super) checkpoint: Checkpoint,
    /// One message for each part that could not be read or decoded.
    pub(super) damage: Vec<String>,
    /// The numbers of the existing log files.
    numbers: Vec<u64>,
}

/// Reads the checkpoint that an earlier agent process left in the work directory.
pub(super) fn read(work_dir: &Path) -> io::Result<RecoveredCheckpoint> {
    let directory = work_dir.join(DIRECTORY);
    let mut recovered = RecoveredCheckpoint::default();
    match fs::read_dir(&directory) {
        Ok(entries) => {
            for entry in entries {
                let name = entry?.file_name();
                let number = name.to_str().and_then(|name| name.strip_suffix(".log"));
                recovered
                    .numbers
                    .extend(number.and_then(|n| n.parse::<u64>().ok()));
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    recovered.numbers.sort_unstable();
    // There is usually one file. A crash between renaming a new file and removing the old one
    // leaves two; the older is used if nothing in the newer can be read.
    for number in recovered.numbers.iter().rev() {
        let file = path(&directory, *number);
        let (records, damage) = match fs::read(&file) {
            Ok(bytes) => decode(&bytes),
            Err(error) => (Vec::new(), vec![format!("it cannot be read: {error}")]),
        };
        let name = file.display();
        let damage = damage.iter().map(|problem| format!("{name}: {problem}"));
        recovered.damage.extend(damage);
        if records.is_empty() {
            continue;
        }
        for record in records {
            if let Err(problem) = recovered.checkpoint.apply(record) {
                recovered.damage.push(format!("{name}: {problem}"));
            }
        }
        break;
    }
    let has_vanished =
        recovered.checkpoint.resources().is_none() && work_dir.join(super::store::ID).exists();
    if has_vanished && recovered.numbers.is_empty() {
        let name = directory.display();
        (recovered.damage).push(format!("{name} has no file, so running tasks are lost"));
    }
    if has_vanished || !recovered.damage.is_empty() {
        let (spare, _) = decode(&read_spare(&work_dir.join(SPARE_RECORD)).unwrap_or_default());
        for record in spare {
            let _as_invalid_as_the_original = recovered.checkpoint.apply(record);
        }
    }
    Ok(recovered)
}

/// Replaces the second copy of the agent's own record.
pub(super) fn write_spare_record(work_dir: &Path, record: &Record) -> io::Result<()> {
    // The record keeps a log's framing, by which an agent of 0.3.0 finds it after a rollback.
    let mut bytes = HEADER.to_vec();
    encode_record(record, &mut bytes);
    write_spare(&work_dir.join(SPARE_RECORD), &bytes)
}

impl CheckpointLog {
    /// Creates a log that starts with a snapshot, and removes the files that were `recovered`. If
    /// they were corrupt, they are moved to `meta/set-aside` instead.
    pub(super) fn create(
        work_dir: &Path,
        recovered: &RecoveredCheckpoint,
        snapshot: &[Record],
    ) -> io::Result<Self> {
        let directory = work_dir.join(DIRECTORY);
        fs::create_dir_all(&directory)?;
        let number = recovered.numbers.last().map_or(0, |last| last + 1);
        let log = Self::write(directory, number, snapshot, Vec::new())?;
        for number in &recovered.numbers {
            let old = path(&log.directory, *number);
            if recovered.damage.is_empty() {
                fs::remove_file(&old)?;
            } else {
                let aside = work_dir.join(SET_ASIDE);
                fs::create_dir_all(&aside)?;
                fs::rename(&old, aside.join(format!("checkpoint-{number}.log")))?;
            }
        }
        Ok(log)
    }

    fn write(
        directory: PathBuf,
        number: u64,
        snapshot: &[Record],
        mut buffer: Vec<u8>,
    ) -> io::Result<Self> {
        buffer.clear();
        buffer.extend_from_slice(HEADER);
        for record in snapshot {
            encode_record(record, &mut buffer);
        }
        let mut draft = Draft::create(&path(&directory, number), FileMode::Umask)?;
        draft.write_all(&buffer)?;
        let len = buffer.len() as u64;
        let reserved = i64::try_from(len + GROWTH_MAX.max(len)).unwrap_or(i64::MAX);
        // If the file system cannot preallocate, a full disk is detected later.
        let _ = fallocate(
            draft.file(),
            FallocateFlags::FALLOC_FL_KEEP_SIZE,
            0,
            reserved,
        );
        let file = draft.commit()?;
        Ok(Self {
            directory,
            number,
            file: Arc::new(file),
            len,
            snapshot_len: len,
            buffer,
        })
    }

    /// Appends either all of the records or none.
    pub(super) fn append(&mut self, records: &[Record]) -> io::Result<()> {
        self.buffer.clear();
        for record in records {
            encode_record(record, &mut self.buffer);
        }
        let written = self.file.write_all_at(&self.buffer, self.len);
        if let Err(error) = written {
            // A partial write must not precede later records.
            self.file.set_len(self.len)?;
            return Err(error);
        }
        self.len += self.buffer.len() as u64;
        Ok(())
    }

    /// The file, for syncing it to disk.
    pub(super) fn file(&self) -> Arc<File> {
        Arc::clone(&self.file)
    }

    /// Whether the log has grown enough to be compacted.
    pub(super) fn needs_compaction(&self) -> bool {
        self.len - self.snapshot_len > GROWTH_MAX.max(self.snapshot_len)
    }

    /// Continues in a new file that starts with a snapshot.
    pub(super) fn compact(&mut self, snapshot: &[Record]) -> io::Result<()> {
        let buffer = std::mem::take(&mut self.buffer);
        let next_log = Self::write(self.directory.clone(), self.number + 1, snapshot, buffer)?;
        let old = std::mem::replace(self, next_log);
        fs::remove_file(path(&old.directory, old.number))
    }
}

fn path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number}.log"))
}

fn encode_record(record: &Record, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_LEN]);
    // A record variant encodes as the message that contains it.
    record.encode(out);
    // Far below 4 GiB: it came in messages of at most 16 MiB.
    let len = u32::try_from(out.len() - start - FRAME_LEN).unwrap_or(u32::MAX);
    let len = len.to_le_bytes();
    let sum = checksum(&len, out.get(start + FRAME_LEN..).unwrap_or_default());
    let frame = RECORD_MARKER
        .into_iter()
        .chain(len)
        .chain(sum.to_le_bytes());
    for (slot, byte) in out.iter_mut().skip(start).zip(frame) {
        *slot = byte;
    }
}

fn checksum(len: &[u8], body: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(len);
    sum.update(body);
    sum.finalize()
}

/// Returns the records of a file and descriptions of its corrupt parts.
fn decode(bytes: &[u8]) -> (Vec<Record>, Vec<String>) {
    let mut damage = Vec::new();
    let mut position = HEADER.len();
    if !bytes.starts_with(HEADER) {
        damage.push("it has no valid checkpoint header".to_owned());
        position = 0;
    }
    let mut records = Vec::new();
    let mut skipped: Option<(usize, usize)> = None;
    while position < bytes.len() {
        let rest = bytes.get(position..).unwrap_or_default();
        let Some((body, frame_len)) = parse_frame(rest) else {
            let (_, n) = skipped.get_or_insert((position, 0));
            *n += 1;
            position += 1;
            continue;
        };
        damage.extend(skipped.take().map(|(from, n)| {
            format!("{n} bytes at offset {from} are corrupt; their records are lost")
        }));
        match CheckpointRecord::decode(body) {
            Ok(CheckpointRecord {
                record: Some(record),
            }) => records.push(record),
            Ok(CheckpointRecord { record: None }) => damage.push(format!(
                "the record at offset {position} has a type that only a newer version supports"
            )),
            Err(error) => damage.push(format!(
                "the record at offset {position} is complete but cannot be decoded: {error}"
            )),
        }
        position += frame_len;
    }
    damage.extend(skipped.map(|(from, n)| {
        format!("its last {n} bytes, at offset {from}, are an incomplete record, which is ignored")
    }));
    (records, damage)
}

/// The body of the record at the start of `bytes`, and the record's total length.
fn parse_frame(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let (mark, rest) = bytes.split_first_chunk::<4>()?;
    if *mark != RECORD_MARKER {
        return None;
    }
    let (len, rest) = rest.split_first_chunk::<4>()?;
    let (sum, rest) = rest.split_first_chunk::<4>()?;
    let body = rest.get(..u32::from_le_bytes(*len) as usize)?;
    (checksum(len, body) == u32::from_le_bytes(*sum)).then_some((body, FRAME_LEN + body.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::core::Record;
    use allotment_proto::{allot, mesos};

    fn task_over_record(task: &str) -> Record {
        Record::Over(allot::TaskOver {
            framework_id: mesos::FrameworkId {
                value: "f".to_owned(),
            },
            task_id: mesos::TaskId {
                value: task.to_owned(),
            },
        })
    }

    fn log_of(records: &[Record]) -> Vec<u8> {
        let mut bytes = HEADER.to_vec();
        for record in records {
            encode_record(record, &mut bytes);
        }
        bytes
    }

    #[test]
    fn appended_records_are_read_back_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = CheckpointLog::create(
            directory.path(),
            &RecoveredCheckpoint::default(),
            &[task_over_record("a")],
        )
        .unwrap();
        log.append(&[task_over_record("b"), task_over_record("c")])
            .unwrap();
        let bytes = fs::read(path(&directory.path().join(DIRECTORY), 0)).unwrap();
        assert_eq!(
            decode(&bytes),
            (
                vec![
                    task_over_record("a"),
                    task_over_record("b"),
                    task_over_record("c")
                ],
                Vec::new()
            )
        );
        log.compact(&[task_over_record("d")]).unwrap();
        log.append(&[task_over_record("e")]).unwrap();
        let found = read(directory.path()).unwrap();
        assert_eq!((found.numbers, found.damage), (vec![1], Vec::new()));
        let bytes = fs::read(path(&directory.path().join(DIRECTORY), 1)).unwrap();
        assert_eq!(
            decode(&bytes).0,
            [task_over_record("d"), task_over_record("e")]
        );
    }

    #[test]
    fn corruption_loses_only_the_affected_record() {
        let records = [
            task_over_record("first"),
            task_over_record("second"),
            task_over_record("third"),
        ];
        let whole = log_of(&records);
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 0x10;
            let (read, damage) = decode(&bytes);
            assert!(!damage.is_empty(), "byte {at}");
            assert!(read.len() >= 2, "byte {at}: {read:?}");
            assert!(read.iter().all(|record| records.contains(record)));
        }
    }

    #[test]
    fn a_log_cut_short_anywhere_keeps_every_record_before_the_cut() {
        let records = [
            task_over_record("first"),
            task_over_record("second"),
            task_over_record("third"),
        ];
        let whole = log_of(&records);
        let ends: Vec<usize> = (1..=3).map(|n| log_of(&records[..n]).len()).collect();
        for len in 0..=whole.len() {
            let (read, damage) = decode(&whole[..len]);
            let n = ends.iter().filter(|end| **end <= len).count();
            assert_eq!(read, records[..n], "cut at {len}");
            let clean = len == HEADER.len() || ends.contains(&len);
            assert_eq!(damage.is_empty(), clean, "cut at {len}: {damage:?}");
        }
    }

    #[test]
    fn a_corrupt_log_is_set_aside_and_replaced() {
        let directory = tempfile::tempdir().unwrap();
        CheckpointLog::create(
            directory.path(),
            &RecoveredCheckpoint::default(),
            &[task_over_record("a")],
        )
        .unwrap();
        let file = path(&directory.path().join(DIRECTORY), 0);
        fs::write(&file, "nonsense").unwrap();
        let found = read(directory.path()).unwrap();
        assert_eq!(found.damage.len(), 2, "{:?}", found.damage);
        CheckpointLog::create(directory.path(), &found, &[task_over_record("b")]).unwrap();
        let aside = directory.path().join(SET_ASIDE).join("checkpoint-0.log");
        assert_eq!(fs::read(aside).unwrap(), b"nonsense");
        let found = read(directory.path()).unwrap();
        assert_eq!((found.numbers, found.damage), (vec![1], Vec::new()));
    }

    #[test]
    fn the_spare_record_is_found_after_an_upgrade_and_after_a_rollback() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("meta")).unwrap();
        let (file, records) = (directory.path().join(SPARE_RECORD), [task_over_record("a")]);
        // Release 0.3.0 writes a plain log, and decodes the whole file as one.
        fs::write(&file, log_of(&records)).unwrap();
        assert_eq!(decode(&read_spare(&file).unwrap()).0, records);
        write_spare_record(directory.path(), &records[0]).unwrap();
        assert_eq!(decode(&read_spare(&file).unwrap()).0, records);
        assert_eq!(decode(&fs::read(&file).unwrap()).0, records);
    }

    #[test]
    fn a_crash_during_compaction_leaves_a_complete_log() {
        let directory = tempfile::tempdir().unwrap();
        CheckpointLog::create(
            directory.path(),
            &RecoveredCheckpoint::default(),
            &[task_over_record("a")],
        )
        .unwrap();
        let logs = directory.path().join(DIRECTORY);
        // One file that was not renamed yet, and one that was renamed but is empty.
        fs::write(logs.join(".1.log.0.part"), "half").unwrap();
        assert!(read(directory.path()).unwrap().damage.is_empty());
        fs::write(path(&logs, 1), "").unwrap();
        let found = read(directory.path()).unwrap();
        assert_eq!(found.numbers, [0, 1]);
        assert_eq!(found.damage.len(), 1, "{:?}", found.damage);
    }
}
