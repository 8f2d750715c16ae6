//! Finds and queues the differences between the leader's directory and a receiver's. It blocks.
//!
//! The framework keeps writing meanwhile. The database's writes are queued too, and the framework
//! mirrors each file that it changes, so the receiver is complete when the differences end.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_files::internal::sync_directory;
use allotment_proto::allot::replication_change::Change;
use allotment_proto::allot::{ReplicaInstall, ReplicaWrite};
use bytes::Bytes;

use super::checksum_log::FileChecksum;
use super::error::ReplicationError;
use super::lock;
use super::log::{ChangeLog, OutgoingStream};
use super::tree::{BLOCK_LEN, EntryStamp, block_digest, if_readable, path_to_wire};

/// How long the initial differences wait for a receiver that reads nothing.
const INITIAL_PATIENCE: Duration = Duration::from_secs(60);
/// The same for a mirrored file, for which a client waits.
const MIRROR_PATIENCE: Duration = Duration::from_secs(5);

/// Why sending stopped.
enum SendInterruption {
    StreamEnded,
    Failed(ReplicationError),
}

impl From<ReplicationError> for SendInterruption {
    fn from(error: ReplicationError) -> Self {
        Self::Failed(error)
    }
}

fn unless_ended(result: Result<(), SendInterruption>) -> Result<(), ReplicationError> {
    match result {
        Ok(()) | Err(SendInterruption::StreamEnded) => Ok(()),
        Err(SendInterruption::Failed(error)) => Err(error),
    }
}

impl ChangeLog {
    /// Queues everything that a new stream's receiver lacks, and then its first barrier.
    pub(super) fn send_differences(
        &self,
        stream: u64,
        digests: &[Bytes],
    ) -> Result<(), ReplicationError> {
        let sender = DifferenceSender {
            log: self,
            stream,
            patience: INITIAL_PATIENCE,
        };
        unless_ended(
            sender
                .send_tree(Path::new(""))
                .and_then(|()| sender.send_database(digests)),
        )?;
        self.update(|state| {
            if let Some(stream) = state.streams.get_mut(&stream) {
                stream.is_complete = true;
                state.push_barrier();
            }
        });
        Ok(())
    }

    /// Makes the in-sync replicas' copies of these relative paths equal to the local ones.
    pub(super) fn mirror(&self, paths: &[PathBuf]) -> Result<(), ReplicationError> {
        let mut has_changed = false;
        for path in paths {
            has_changed |= self.tree.record_changes(path)?;
        }
        // A stream that starts later finds the files by itself.
        let streams: Vec<u64> = self.lock().streams.keys().copied().collect();
        for stream in streams {
            let sender = DifferenceSender {
                log: self,
                stream,
                patience: MIRROR_PATIENCE,
            };
            unless_ended(paths.iter().try_for_each(|path| sender.send_tree(path)))?;
        }
        if has_changed && self.tree.database.is_none() {
            return self.commit_files();
        }
        let barrier = self.lock().push_barrier();
        self.wait_for(barrier)
    }

    /// Gives the mirrored files a position, where no commit to a database follows that would.
    fn commit_files(&self) -> Result<(), ReplicationError> {
        let (path, _one_at_a_time) = (self.tree.main_file(), lock(&self.file_commit));
        let position = self.next_position();
        if let Some(position) = position {
            let written = self.write_hint(position).and_then(|()| self.file()?.sync());
            written.map_err(ReplicationError::io("write", &path))?;
        }
        let barrier = self.lock().push_barrier();
        self.wait_for(barrier)?;
        self.position
            .send_modify(|it| *it = position.unwrap_or(*it));
        Ok(())
    }
}

struct DifferenceSender<'a> {
    log: &'a ChangeLog,
    stream: u64,
    patience: Duration,
}

fn remove(stream: &mut OutgoingStream, path: &Path) {
    for below in listed_below(stream, path) {
        stream.listing.remove(&below);
    }
    stream.push(Change::Remove(path_to_wire(path)));
}

fn install(stream: &mut OutgoingStream, path: &Path, stamp: EntryStamp, upload: Option<u64>) {
    let earlier = stream.listing.get(path);
    if earlier.is_some_and(|earlier| earlier.len.is_some() != stamp.len.is_some()) {
        remove(stream, path);
    }
    stream.listing.insert(path.to_owned(), stamp);
    let entry = stamp.to_entry(path);
    stream.push(Change::Install(ReplicaInstall { entry, upload }));
}

/// The receiver's entries at and below `path`.
fn listed_below(stream: &OutgoingStream, path: &Path) -> Vec<PathBuf> {
    let from = stream
        .listing
        .range(path.to_owned()..)
        .map(|(listed, _)| listed);
    from.take_while(|listed| listed.starts_with(path))
        .cloned()
        .collect()
}

impl DifferenceSender<'_> {
    /// Reads from the disk and queues the result as one step, once the stream has room.
    fn in_order<R, T>(
        &self,
        read: impl FnOnce() -> Result<R, ReplicationError>,
        queue: impl FnOnce(&mut OutgoingStream, R) -> T,
    ) -> Result<T, SendInterruption> {
        let has_room = self.log.wait_for_room(self.stream, self.patience);
        has_room.ok_or(SendInterruption::StreamEnded)?;
        let _order = lock(&self.log.order);
        let (found, mut state) = (read()?, self.log.lock());
        let stream = state.streams.get_mut(&self.stream);
        Ok(queue(stream.ok_or(SendInterruption::StreamEnded)?, found))
    }

    fn with_stream<T>(
        &self,
        work: impl FnOnce(&mut OutgoingStream) -> T,
    ) -> Result<T, SendInterruption> {
        self.in_order(|| Ok(()), |stream, ()| work(stream))
    }

    fn send_tree(&self, start: &Path) -> Result<(), SendInterruption> {
        let tree = &self.log.tree;
        let mut paths: Vec<PathBuf> = tree.scan(start)?.into_keys().collect();
        let listed = self.with_stream(|stream| listed_below(stream, start))?;
        // A file that this disk has lost must not be removed from the others, or left out of a copy.
        let required = tree.required_below(start);
        let expected = listed.iter().chain(&required);
        for gone in expected.filter(|it| paths.binary_search(it).is_err()) {
            if tree.recorded(gone).is_some() {
                tree.check_file(gone, None)?;
            }
        }
        paths.extend(listed);
        paths.extend(start.ancestors().skip(1).map(Path::to_owned));
        paths.retain(|path| tree.contains(path));
        paths.sort();
        paths.dedup();
        let mut changed = BTreeSet::new();
        for path in &paths {
            while !self.send_entry(path, &mut changed)? {}
        }
        for directory in changed {
            let directory = tree.root.join(directory);
            let synced = if_readable(sync_directory(&directory));
            synced.map_err(ReplicationError::io("sync", &directory))?;
        }
        // A full disk must not prevent a backup.
        let _the_next_commit_fails_too = tree.sync_checksums();
        Ok(())
    }

    /// Returns false if the upload was discarded, because the file changed meanwhile. Adds the
    /// parent to `changed` if the entry differs.
    fn send_entry(
        &self,
        path: &Path,
        changed: &mut BTreeSet<PathBuf>,
    ) -> Result<bool, SendInterruption> {
        let tree = &self.log.tree;
        let stamp_now = || tree.stamp(path);
        let needed = self.in_order(stamp_now, |stream, current| {
            let listed = stream.listing.get(path).copied();
            if current == listed {
                return None;
            }
            changed.extend(path.parent().map(Path::to_owned));
            match current {
                None => remove(stream, path),
                Some(stamp) if stamp.len.is_none() => install(stream, path, stamp, None),
                Some(_) => {
                    stream.next_upload += 1;
                    return Some((stream.next_upload, listed));
                }
            }
            None
        })?;
        let Some((upload, listed)) = needed else {
            return Ok(true);
        };
        let Some(stamp) = self.upload(path, upload)? else {
            // It is unreadable, or was removed and will be mirrored again.
            return Ok(true);
        };
        self.in_order(stamp_now, |stream, current| {
            // A file that changed meanwhile is installed as it was read, so that one that always
            // grows is not chased. But it must not replace a version that may be newer.
            let is_overtaken = stream.listing.get(path).copied() != listed;
            if current.is_none() || (is_overtaken && current != Some(stamp)) {
                let entry = stamp.to_entry(Path::new(""));
                let upload = Some(upload);
                stream.push(Change::Install(ReplicaInstall { entry, upload }));
                return false;
            }
            install(stream, path, stamp, Some(upload));
            true
        })
    }

    /// Queues a file's contents, and returns its stamp from before they were read. Fails if they are
    /// damaged.
    fn upload(&self, relative: &Path, upload: u64) -> Result<Option<EntryStamp>, SendInterruption> {
        let (tree, path) = (&self.log.tree, self.log.tree.root.join(relative));
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?, file)));
        let opened = if_readable(opened).map_err(ReplicationError::io("read", &path))?;
        let Some((metadata, file)) = opened else {
            return Ok(None);
        };
        let Some(stamp @ EntryStamp { len: Some(len), .. }) = EntryStamp::of(&metadata) else {
            return Ok(None);
        };
        // If this copy lost the file in a power failure and led again, the others would lose it too.
        file.sync_all()
            .map_err(ReplicationError::io("sync", &path))?;
        let (mut offset, mut hasher) = (0, crc32fast::Hasher::new());
        loop {
            let mut data = Vec::new();
            let wanted = (len - offset).min(BLOCK_LEN as u64);
            let read = (&file).take(wanted).read_to_end(&mut data);
            let read = read.map_err(ReplicationError::io("read", &path))? as u64;
            hasher.update(&data);
            let (data, upload) = (data.into(), Some(upload));
            self.with_stream(|stream| {
                stream.push(Change::Upload(ReplicaWrite {
                    offset,
                    data,
                    upload,
                }));
            })?;
            offset += read;
            if offset == len || read < wanted {
                let sent = FileChecksum::new(&metadata, Some(hasher.finalize()));
                if tree.recorded(relative) != Some(sent) {
                    tree.check_file(relative, None)?;
                }
                return Ok(Some(EntryStamp {
                    len: Some(offset),
                    ..stamp
                }));
            }
        }
    }

    /// Queues the blocks whose digests differ from the receiver's.
    ///
    /// A block may be compared while it is written. That is safe, because the receiver gets every
    /// write since the stream started, and repeating writes in order changes nothing.
    fn send_database(&self, digests: &[Bytes]) -> Result<(), SendInterruption> {
        let path = self.log.tree.main_file();
        let failed = |error| ReplicationError::io("read", &path)(error);
        let file = self.log.file().map_err(failed)?;
        let resize = |stream: &mut OutgoingStream, len| {
            stream.push(Change::Resize(len));
            len
        };
        let len = self.in_order(|| Ok(file.len()), resize)?;
        let zeros = vec![0; BLOCK_LEN];
        for (index, offset) in (0..len).step_by(BLOCK_LEN).enumerate() {
            let read_block = || file.read_block(offset).map_err(failed);
            let block = read_block()?;
            let is_equal = match digests.get(index) {
                Some(digest) => *digest == block_digest(&block),
                None => block == zeros[..block.len()],
            };
            if is_equal {
                continue;
            }
            self.in_order(read_block, |stream, block| {
                let (data, upload) = (block.into(), None);
                stream.push(Change::Write(ReplicaWrite {
                    offset,
                    data,
                    upload,
                }));
            })?;
        }
        Ok(())
    }
}
