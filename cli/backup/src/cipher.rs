//! Passphrase encryption of a stream.
//!
//! The header is [`MAGIC`], a random salt and a check value. Argon2id derives the key and the check
//! value from the passphrase and the salt. Chunks of 64 KiB follow, each sealed with AES-256-GCM.
//! A nonce is the chunk's number and a flag for the last chunk, so chunks cannot be reordered or
//! cut off (STREAM: Hoang, Reyhanitabar, Rogaway and Vizár, CRYPTO 2015). Only the last chunk is
//! shorter than 64 KiB, and it may be empty.

use std::fmt;
use std::io::{self, Read, Write};
use std::path::Path;

use argon2::{Algorithm, Argon2, Params, Version};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};

use crate::error::BackupError;

/// The first bytes of an encrypted backup. Other algorithms or costs need another one.
pub(crate) const MAGIC: &[u8] = b"allot-backup-encrypted-1\n";
const SALT_LEN: usize = 16;
const KEY_LEN: usize = 32;
const CHECK_LEN: usize = 16;
const TAG_LEN: usize = 16;
const CHUNK_LEN: usize = 64 * 1024;
/// 64 MiB, three passes and four lanes: the second recommendation of RFC 9106.
const ARGON2_COSTS: (u32, u32, u32) = (64 * 1024, 3, 4);
/// The file can be attacked offline, so a short passphrase would protect nothing.
const PASSPHRASE_LEN_MIN: usize = 12;
/// A bound for a file that was named by mistake.
const PASSPHRASE_LEN_MAX: u64 = 64 * 1024;

/// The secret from which a backup's key is derived.
#[derive(Clone)]
pub struct Passphrase(pub(crate) Vec<u8>);

impl fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Passphrase(not shown)")
    }
}

impl Passphrase {
    /// Reads a file's contents, without trailing whitespace.
    ///
    /// # Errors
    /// The file cannot be read, or the passphrase is too short or too long.
    pub fn read(file: &Path) -> Result<Self, BackupError> {
        let unreadable = BackupError::reading(file);
        let mut bytes = Vec::new();
        let opened = std::fs::File::open(file).map_err(unreadable)?;
        let mut limited = opened.take(PASSPHRASE_LEN_MAX + 1);
        limited.read_to_end(&mut bytes).map_err(unreadable)?;
        if limited.limit() == 0 {
            let reason = "it has more than 64 KiB; name a file that holds only the passphrase";
            return Err(unreadable(io::Error::other(reason)));
        }
        let bytes = bytes.trim_ascii_end();
        if bytes.len() < PASSPHRASE_LEN_MIN {
            return Err(BackupError::ShortPassphrase {
                file: file.to_owned(),
                len: bytes.len(),
                min: PASSPHRASE_LEN_MIN,
            });
        }
        Ok(Self(bytes.to_vec()))
    }

    /// The key and the check value, which tells a wrong passphrase from a damaged chunk.
    fn derive(&self, salt: &[u8]) -> io::Result<(LessSafeKey, Vec<u8>)> {
        let failed = |error: argon2::Error| io::Error::other(error.to_string());
        let (memory_kib, passes, lanes) = ARGON2_COSTS;
        let params = Params::new(memory_kib, passes, lanes, Some(KEY_LEN + CHECK_LEN));
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params.map_err(failed)?);
        let mut derived = [0; KEY_LEN + CHECK_LEN];
        let hashed = argon2.hash_password_into(&self.0, salt, &mut derived);
        hashed.map_err(failed)?;
        let (key, check) = derived.split_at(KEY_LEN);
        let key = UnboundKey::new(&AES_256_GCM, key);
        let key = key.map_err(|_| io::Error::other("cannot create a key"))?;
        Ok((LessSafeKey::new(key), check.to_vec()))
    }
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[3..11].copy_from_slice(&number.to_be_bytes());
    bytes[11] = is_last.into();
    // Every file has its own salt, and therefore its own key.
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts the bytes written to it. The stream is invalid until [`Self::finish`].
pub(crate) struct EncryptingWriter<W> {
    out: W,
    key: LessSafeKey,
    n_chunks: u64,
    chunk: Vec<u8>,
}

impl<W: Write> EncryptingWriter<W> {
    pub(crate) fn new(mut out: W, passphrase: &Passphrase) -> io::Result<Self> {
        let mut salt = [0; SALT_LEN];
        let filled = SystemRandom::new().fill(&mut salt);
        filled.map_err(|_| io::Error::other("the system has no random numbers"))?;
        let (key, check) = passphrase.derive(&salt)?;
        out.write_all(&[MAGIC, &salt[..], &check[..]].concat())?;
        Ok(Self {
            out,
            key,
            n_chunks: 0,
            chunk: Vec::with_capacity(CHUNK_LEN + TAG_LEN),
        })
    }

    fn seal_chunk(&mut self) -> io::Result<()> {
        let nonce = nonce(self.n_chunks, self.chunk.len() < CHUNK_LEN);
        let sealed = (self.key).seal_in_place_append_tag(nonce, Aad::empty(), &mut self.chunk);
        sealed.map_err(|_| io::Error::other("cannot encrypt"))?;
        self.n_chunks += 1;
        let written = self.out.write_all(&self.chunk);
        self.chunk.clear();
        written
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.seal_chunk()?;
        self.out.flush()
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK_LEN - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..len]);
        if self.chunk.len() == CHUNK_LEN {
            self.seal_chunk()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Decrypts a stream. It returns only authenticated bytes, and ends only after the last chunk.
pub(crate) struct DecryptingReader<R> {
    input: R,
    key: LessSafeKey,
    n_chunks: u64,
    chunk: Vec<u8>,
    n_consumed: usize,
    is_last: bool,
}

impl<R: Read> DecryptingReader<R> {
    /// Reads the header. `None` if the passphrase is wrong.
    pub(crate) fn new(mut input: R, passphrase: &Passphrase) -> io::Result<Option<Self>> {
        let mut header = [0; MAGIC.len() + SALT_LEN + CHECK_LEN];
        input.read_exact(&mut header)?;
        let (salt, stored_check) = header[MAGIC.len()..].split_at(SALT_LEN);
        let (key, check) = passphrase.derive(salt)?;
        Ok((check == stored_check).then(|| Self {
            input,
            key,
            n_chunks: 0,
            chunk: Vec::with_capacity(CHUNK_LEN + TAG_LEN),
            n_consumed: 0,
            is_last: false,
        }))
    }

    fn open_chunk(&mut self) -> io::Result<()> {
        let mut chunk = std::mem::take(&mut self.chunk);
        self.n_consumed = 0;
        chunk.clear();
        let mut sealed = self.input.by_ref().take((CHUNK_LEN + TAG_LEN) as u64);
        let is_last = sealed.read_to_end(&mut chunk)? < CHUNK_LEN + TAG_LEN;
        let number = self.n_chunks;
        let opened = (self.key).open_in_place(nonce(number, is_last), Aad::empty(), &mut chunk);
        let invalid = |_| io::Error::other(format!("its encrypted chunk {number} is invalid"));
        let len = opened.map_err(invalid)?.len();
        chunk.truncate(len);
        (self.chunk, self.n_chunks, self.is_last) = (chunk, number + 1, is_last);
        Ok(())
    }
}

impl<R: Read> Read for DecryptingReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.n_consumed == self.chunk.len() && !self.is_last {
            self.open_chunk()?;
        }
        let len = (&self.chunk[self.n_consumed..]).read(into)?;
        self.n_consumed += len;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_decrypts_only_whole_in_order_and_with_its_passphrase() {
        let passphrase = Passphrase(b"correct horse battery".to_vec());
        // A multiple of the chunk's size, so the last chunk is empty.
        let plain: Vec<u8> = (0..=250).cycle().take(2 * CHUNK_LEN).collect();
        let mut sealed = Vec::new();
        let mut writer = EncryptingWriter::new(&mut sealed, &passphrase).unwrap();
        writer.write_all(&plain).unwrap();
        writer.finish().unwrap();
        let open = |bytes: &[u8]| {
            let mut opened = Vec::new();
            let mut reader = DecryptingReader::new(bytes, &passphrase).unwrap().unwrap();
            reader.read_to_end(&mut opened).map(|_| opened)
        };
        assert_eq!(open(&sealed).unwrap(), plain);
        assert!(open(&sealed[..sealed.len() - TAG_LEN]).is_err());
        let (header, rest) = sealed.split_at(MAGIC.len() + SALT_LEN + CHECK_LEN);
        let chunks: Vec<&[u8]> = rest.chunks(CHUNK_LEN + TAG_LEN).collect();
        assert!(open(&[header, chunks[1], chunks[0], chunks[2]].concat()).is_err());
        let other = Passphrase(b"another passphrase".to_vec());
        let reader = DecryptingReader::new(&sealed[..], &other).unwrap();
        assert!(reader.is_none());
    }
}
