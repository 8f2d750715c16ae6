//! The names of contents.

use std::fmt;
use std::io::{self, Read};
use std::str::FromStr;

/// Files are cut into chunks of this size, so that a file that grows sends only its end.
pub const CHUNK_LEN: u64 = 1 << 20;
pub(crate) const DIGEST_LEN: usize = 32;

/// The SHA-256 of a chunk or a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest([u8; DIGEST_LEN]);

impl Digest {
    pub fn of(data: &[u8]) -> Self {
        let mut bytes = [0; DIGEST_LEN];
        bytes.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, data).as_ref());
        Self(bytes)
    }

    pub const fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The digests that are concatenated in `bytes`.
    pub fn split(bytes: &[u8]) -> impl Iterator<Item = Self> {
        bytes.as_chunks().0.iter().copied().map(Self)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&hex::encode(self.0))
    }
}

impl FromStr for Digest {
    type Err = hex::FromHexError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        hex::FromHex::from_hex(text).map(Self)
    }
}

/// Reads at most `len` bytes, passes each chunk to `on_chunk`, and returns their concatenated digests.
pub(crate) fn read_chunks(
    reader: impl Read,
    len: u64,
    mut on_chunk: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let (mut reader, mut digests) = (reader.take(len), Vec::new());
    let mut chunk = Vec::with_capacity(len.min(CHUNK_LEN).try_into().unwrap_or_default());
    while (&mut reader).take(CHUNK_LEN).read_to_end(&mut chunk)? > 0 {
        digests.extend(Digest::of(&chunk).0);
        on_chunk(&chunk)?;
        chunk.clear();
    }
    Ok(digests)
}
