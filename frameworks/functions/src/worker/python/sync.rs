//! Brings a worker's copy up to date before a call. `crate::executor::sync` is the other end.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use allotment_projects::digest::{CHUNK_LEN, Digest};
use allotment_projects::internal::{FileVersion, TIME_SHIFT_NS};
use bytes::{Buf as _, Bytes};
use nix::libc::{S_IFMT, S_IFREG};
use prost::Message as _;

use super::PythonProcess;
use crate::archive::enclosed;
use crate::executor::record;
use crate::executor::sync::{
    ChangedFile, FileChunk, FilesReply, FilesRequest, HAS_FILES, NEEDS_FILES,
};
use crate::worker::calls::CurrentCall;

/// How many chunks one request asks for. The reply may have only the first ones.
const CHUNKS_MAX: usize = 256;

/// How current a worker's copy is.
#[derive(Debug, Default)]
pub(super) struct SyncState {
    generation: u64,
    /// In the caller's log.
    position: u64,
    n_requests: u32,
}

/// The chunks that the copy lacks, in the order in which they are written.
#[derive(Default)]
struct MissingChunks {
    unrequested: VecDeque<FileChunk>,
    arrived: VecDeque<Vec<u8>>,
}

/// Whether each chunk of a file is in the `own` version too, at the same offset.
fn kept_chunks(change: &ChangedFile, own: Option<&FileVersion>) -> Vec<bool> {
    let is_file = |mode| mode & S_IFMT == S_IFREG;
    let own = own.filter(|it| is_file(it.mode));
    let mut own = Digest::split(
        own.and_then(|it| it.contents.as_deref())
            .unwrap_or_default(),
    );
    let digests = Digest::split(&change.contents).filter(|_| is_file(change.mode));
    digests.map(|it| own.next() == Some(it)).collect()
}

impl PythonProcess {
    /// Fetches the files that a call needs, and returns its payload for Python.
    pub(super) async fn update_files(&mut self, call: &CurrentCall) -> io::Result<Bytes> {
        let Some((&NEEDS_FILES, mut rest)) = call.item.payload.split_first() else {
            return Ok(call.item.payload.clone());
        };
        let payload = [&[HAS_FILES], rest].concat();
        let generation = rest.try_get_u64()?;
        if self.copy.is_some() && generation > self.sync.generation {
            self.catch_up(call).await?;
            self.sync.generation = generation;
        }
        Ok(payload.into())
    }

    /// Sends the finished files of a running call, and returns whether there were any. The reply
    /// that follows them shows that they have arrived. If it `is_idle`, its open files count as finished.
    pub(super) async fn exchange_files(
        &mut self,
        call: &CurrentCall,
        is_behind: bool,
        is_idle: bool,
    ) -> io::Result<bool> {
        let has_sent = self.send_files(call, !is_idle).await?;
        if has_sent || is_behind {
            self.catch_up(call).await?;
        }
        Ok(has_sent)
    }

    async fn catch_up(&mut self, call: &CurrentCall) -> io::Result<()> {
        let (changes, position) = self.fetch_changes(call).await?;
        self.apply(call, changes).await?;
        self.sync.position = position;
        Ok(())
    }

    async fn ask(
        &mut self,
        call: &CurrentCall,
        mut request: FilesRequest,
    ) -> io::Result<FilesReply> {
        self.sync.n_requests = self.sync.n_requests.wrapping_add(1);
        request.id = self.number << 32 | u64::from(self.sync.n_requests);
        record::put(
            &mut self.unsent,
            record::NEED_FILES,
            &request.encode_to_vec(),
        );
        self.flush(call).await;
        loop {
            let reply =
                tokio::time::timeout_at(call.started + self.timeout, self.calls.next_reply());
            let mut reply = reply.await?;
            if reply.try_get_u64() == Ok(request.id) {
                return Ok(FilesReply::decode(reply)?);
            }
        }
    }

    /// The versions that differ from the copy's, parents first, and the position after them.
    async fn fetch_changes(&mut self, call: &CurrentCall) -> io::Result<(Vec<ChangedFile>, u64)> {
        let (mut changes, mut position, mut has_more) = (BTreeMap::new(), self.sync.position, true);
        while has_more {
            let request = FilesRequest {
                after: Some(position),
                ..FilesRequest::default()
            };
            let reply = self.ask(call, request).await?;
            position = reply.changes.last().map_or(position, |it| it.position);
            has_more = reply.has_more;
            changes.extend(reply.changes.into_iter().map(|it| (it.path.clone(), it)));
        }
        let differs = |change: &ChangedFile| {
            let path = Path::new(OsStr::from_bytes(&change.path));
            let own = self.copy.as_ref().and_then(|it| it.version(&change.path));
            let is_same = |own: &FileVersion| {
                let is_touched = own.mode & S_IFMT == S_IFREG
                    && change.modified_ns.abs_diff(own.modified_ns) > TIME_SHIFT_NS.unsigned_abs();
                !is_touched
                    && (own.mode ^ change.mode) & (S_IFMT | 0o777) == 0
                    && own.contents.as_ref() == Some(&change.contents)
            };
            enclosed(path).is_some_and(|it| it == path) && !own.is_some_and(is_same)
        };
        Ok((changes.into_values().filter(differs).collect(), position))
    }

    async fn apply(&mut self, call: &CurrentCall, changes: Vec<ChangedFile>) -> io::Result<()> {
        let Some(copy) = self.copy.as_ref().filter(|_| !changes.is_empty()) else {
            return Ok(());
        };
        let (top, mut missing) = (copy.top().to_owned(), MissingChunks::default());
        let kept = Vec::from_iter(
            changes
                .iter()
                .map(|it| kept_chunks(it, copy.version(&it.path))),
        );
        for (change, kept) in changes.iter().zip(&kept) {
            let indices = (0..).zip(kept).filter(|(_, is_kept)| !**is_kept);
            missing
                .unrequested
                .extend(indices.map(|(index, _)| FileChunk {
                    path: change.path.clone(),
                    index,
                }));
        }
        let (mut draft, open) = (copy.scratch_file()?, self.group.written_inodes());
        for (change, kept) in changes.into_iter().zip(kept) {
            let version = FileVersion {
                mode: change.mode,
                len: change.len,
                modified_ns: change.modified_ns,
                contents: Some(change.contents),
            };
            if let Some(copy) = self.copy.as_mut().filter(|_| !kept.contains(&false))
                && copy.receive_attributes(&change.path, &version)?
            {
                continue;
            }
            draft.set_len(0).and_then(|()| draft.rewind())?;
            for (offset, is_kept) in (0..).map(|n| n * CHUNK_LEN).zip(kept) {
                let chunk = if is_kept {
                    let len = change.len.saturating_sub(offset).min(CHUNK_LEN);
                    let mut chunk = vec![0; len.try_into().unwrap_or_default()];
                    let own = File::open(top.join(OsStr::from_bytes(&change.path)))?;
                    own.read_exact_at(&mut chunk, offset).map(|()| chunk)?
                } else {
                    self.next_chunk(call, &mut missing).await?
                };
                draft.write_all(&chunk)?;
            }
            draft.rewind()?;
            if let Some(copy) = &mut self.copy {
                copy.receive(&open, &change.path, version, &mut draft)?;
            }
        }
        Ok(())
    }

    async fn next_chunk(
        &mut self,
        call: &CurrentCall,
        missing: &mut MissingChunks,
    ) -> io::Result<Vec<u8>> {
        if missing.arrived.is_empty() {
            let request = FilesRequest {
                chunks: missing
                    .unrequested
                    .iter()
                    .take(CHUNKS_MAX)
                    .cloned()
                    .collect(),
                ..FilesRequest::default()
            };
            missing.arrived = self.ask(call, request).await?.chunks.into();
        }
        missing.unrequested.pop_front();
        (missing.arrived.pop_front()).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}
