//! Gives each call the caller's files as they were at its submission, or newer.
//!
//! A call's payload starts with the generation of the files that it needs, unless that is 0. A worker
//! that is behind asks for the changes. So the calls of one map do not fetch each other's results.

use std::collections::BTreeMap;

use allotment_projects::digest::CHUNK_LEN;
use allotment_projects::internal::LiveProject;
use bytes::{BufMut as _, Bytes};
use prost::Message as _;

pub(crate) use self::wire::{ChangedFile, FileChunk, FilesReply, FilesRequest};

#[allow(
    unreachable_pub,
    clippy::derive_partial_eq_without_eq,
    reason = "generated"
)]
mod wire {
    include!(concat!(env!("OUT_DIR"), "/allot.functions.sync.rs"));
}

/// It precedes a generation in a payload. No pickle starts with it.
pub(crate) const NEEDS_FILES: u8 = b'G';
/// A worker that has fetched the files puts this in its place, for Python.
pub(crate) const HAS_FILES: u8 = b'H';
/// A reply takes no further change or chunk once it has this many bytes.
pub(crate) const REPLY_LEN: u64 = 3 * CHUNK_LEN;

/// The caller's end.
#[derive(Debug)]
pub(crate) struct SharedFiles {
    pub(crate) project: LiveProject,
    /// The generation that the calls need, from each of these indices on.
    generations: BTreeMap<u64, u64>,
}

impl SharedFiles {
    pub(crate) const fn new(project: LiveProject) -> Self {
        Self {
            project,
            generations: BTreeMap::new(),
        }
    }

    fn generation_of(&self, call: u64) -> u64 {
        let latest = self.generations.range(..=call).next_back();
        latest.map_or(0, |(_, generation)| *generation)
    }

    /// Makes the calls from this index on need the files as they are now.
    pub(super) fn on_submitted(&mut self, first: u64) {
        let generation = self.project.observe();
        self.generations.split_off(&first);
        if self.generation_of(first) != generation {
            self.generations.insert(first, generation);
        }
    }

    pub(super) fn with_generation(&self, call: u64, payload: Bytes) -> Bytes {
        match self.generation_of(call) {
            0 => payload,
            it => [&[NEEDS_FILES][..], &it.to_be_bytes(), &payload]
                .concat()
                .into(),
        }
    }

    /// Blocks while it reads the files.
    pub(super) fn reply(&mut self, request: &FilesRequest) -> Bytes {
        let (mut reply, mut len) = (FilesReply::default(), 0);
        let changes = request.after.map(|after| self.project.changes(after));
        for (position, path, version) in changes.into_iter().flatten() {
            if len >= REPLY_LEN {
                reply.has_more = true;
                break;
            }
            let change = ChangedFile {
                position,
                path: path.to_owned(),
                mode: version.mode,
                len: version.len,
                modified_ns: version.modified_ns,
                contents: version.contents.clone().unwrap_or_default(),
            };
            len += change.encoded_len() as u64;
            reply.changes.push(change);
        }
        for FileChunk { path, index } in &request.chunks {
            if len >= REPLY_LEN {
                break;
            }
            let chunk = self.project.read_chunk(path, *index).unwrap_or_default();
            len += chunk.len() as u64;
            reply.chunks.push(chunk);
        }
        let mut bytes = Vec::new();
        bytes.put_u64(request.id);
        bytes.extend(reply.encode_to_vec());
        bytes.into()
    }
}
