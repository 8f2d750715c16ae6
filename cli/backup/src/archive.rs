//! The backup file: a gzipped tar archive, optionally encrypted. Both directions stream.
//!
//! The entries are `format`, the parts and `manifest.json`. The manifest has a digest of each part,
//! and gzip's checksum covers everything else. Only regular files and directories occur.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use ring::digest::{Context, SHA256};
use tar::{EntryType, Header};

use crate::cipher::{self, DecryptingReader, EncryptingWriter, Passphrase};
use crate::contents;
use crate::error::BackupError;
use crate::manifest::{BackupManifest, BackupPartKind, FORMAT};

const FORMAT_ENTRY: &str = "format";
/// The contents of [`FORMAT_ENTRY`], before the version.
const FORMAT_PREFIX: &str = "allot-backup ";
const MANIFEST_ENTRY: &str = "manifest.json";
/// Room for several hundred thousand volumes.
const MANIFEST_LEN_MAX: u64 = 64 << 20;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const BUFFER_LEN: usize = 64 * 1024;

/// The running checksum and size of one part.
struct PartDigest {
    hash: Context,
    bytes: u64,
}

impl PartDigest {
    fn new() -> Self {
        let hash = Context::new(&SHA256);
        Self { hash, bytes: 0 }
    }

    /// Adds an entry, whose contents count as they are read from the result.
    fn entry<R: Read>(&mut self, path: &Path, len: u64, contents: R) -> DigestingReader<'_, R> {
        self.hash.update(path.as_os_str().as_bytes());
        self.hash.update(&[0]);
        self.hash.update(&len.to_be_bytes());
        DigestingReader(contents, self)
    }

    fn finish(self) -> (u64, String) {
        (self.bytes, hex::encode(self.hash.finish()))
    }
}

struct DigestingReader<'a, R>(R, &'a mut PartDigest);

impl<R: Read> Read for DigestingReader<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.0.read(into)?;
        self.1.hash.update(&into[..len]);
        self.1.bytes += len as u64;
        Ok(len)
    }
}

/// Writes the manifest's parts, which are in `staging`, and fills in their sizes and digests.
pub(crate) fn write(
    out: &mut dyn Write,
    passphrase: Option<&Passphrase>,
    staging: &Path,
    manifest: &mut BackupManifest,
) -> io::Result<()> {
    let Some(passphrase) = passphrase else {
        return write_plain(out, staging, manifest);
    };
    let mut encrypting = EncryptingWriter::new(out, passphrase)?;
    write_plain(&mut encrypting, staging, manifest)?;
    encrypting.finish()
}

fn header(kind: EntryType, mode: u32, modified: i64, len: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode & 0o777);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(modified.try_into().unwrap_or(0));
    header.set_size(len);
    header
}

fn write_plain(
    out: &mut dyn Write,
    staging: &Path,
    manifest: &mut BackupManifest,
) -> io::Result<()> {
    let compressing = GzEncoder::new(out, Compression::fast());
    let mut tar = tar::Builder::new(BufWriter::with_capacity(BUFFER_LEN, compressing));
    let started_at = manifest.started_at;
    let text_header =
        |text: &[u8]| header(EntryType::Regular, 0o600, started_at, text.len() as u64);
    let format = format!("{FORMAT_PREFIX}{}\n", manifest.format).into_bytes();
    tar.append_data(&mut text_header(&format), FORMAT_ENTRY, &format[..])?;
    for part in &mut manifest.parts {
        let mut digest = PartDigest::new();
        for entry in walkdir::WalkDir::new(staging.join(&part.path)) {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let path = entry.path().strip_prefix(staging);
            let path = path.map_err(io::Error::other)?;
            let (kind, len, contents): (_, _, Box<dyn Read>) = if metadata.is_dir() {
                (EntryType::Directory, 0, Box::new(io::empty()))
            } else if metadata.is_file() {
                let file = File::open(entry.path())?;
                (EntryType::Regular, metadata.len(), Box::new(file))
            } else {
                let reason = format!("{} is neither a file nor a directory", path.display());
                return Err(io::Error::other(reason));
            };
            let mut header = header(kind, metadata.mode(), metadata.mtime(), len);
            tar.append_data(&mut header, path, digest.entry(path, len, contents))?;
        }
        (part.bytes, part.sha256) = digest.finish();
    }
    let json = serde_json::to_vec_pretty(manifest)?;
    tar.append_data(&mut text_header(&json), MANIFEST_ENTRY, &json[..])?;
    let compressing = tar.into_inner()?.into_inner();
    let compressing = compressing.map_err(io::IntoInnerError::into_error)?;
    compressing.finish()?.flush()
}

/// Reads a whole backup, checks all its checksums, and opens its databases. They pass through a
/// private directory in `$TMPDIR` or `/var/tmp`. Blocks.
///
/// # Errors
/// The file is not a complete, undamaged backup, or the passphrase does not fit it.
pub fn verify(file: &Path, passphrase: Option<&Passphrase>) -> Result<BackupManifest, BackupError> {
    let mut input = File::open(file).map_err(BackupError::reading(file))?;
    let scratch = scratch_directory()?;
    let reader = ArchiveReader {
        file,
        extract_to: Some(scratch.path()),
        selects: contents::is_checked,
    };
    let manifest = reader.read(&mut input, passphrase)?;
    contents::check(file, scratch.path(), &manifest)?;
    if let Some(problem) = contents::secret_problem(scratch.path())? {
        return Err(BackupError::from(allotment_operator::failure::usage(
            format!(
                "{} {problem}; take another backup, or keep a copy of the right `secret` with this one",
                file.display()
            ),
        )));
    }
    Ok(manifest)
}

/// Not beside the backup, whose storage must not see an encrypted one's plaintext, and not in /tmp,
/// which is often memory.
pub(crate) fn scratch_directory() -> Result<tempfile::TempDir, BackupError> {
    let parent = std::env::var_os("TMPDIR").filter(|it| !it.is_empty());
    let parent = parent.map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
    let mut builder = tempfile::Builder::new();
    builder
        .prefix(".allot-backup-")
        .permissions(Permissions::from_mode(0o700));
    builder
        .tempdir_in(&parent)
        .map_err(BackupError::writing(&parent))
}

/// Checks only the checksums of a backup. Blocks.
pub(crate) fn verify_checksums(
    file: &Path,
    passphrase: Option<&Passphrase>,
) -> Result<BackupManifest, BackupError> {
    let mut input = File::open(file).map_err(BackupError::reading(file))?;
    read(file, &mut input, passphrase, None)
}

/// Checks the checksums in the contents of `file`. With `extract_to`, it also creates the parts in that
/// directory, before their checksums are known. It replaces no file.
pub(crate) fn read(
    file: &Path,
    input: &mut dyn Read,
    passphrase: Option<&Passphrase>,
    extract_to: Option<&Path>,
) -> Result<BackupManifest, BackupError> {
    let reader = ArchiveReader {
        file,
        extract_to,
        selects: |_| true,
    };
    reader.read(input, passphrase)
}

struct ArchiveReader<'a> {
    file: &'a Path,
    extract_to: Option<&'a Path>,
    /// The files to extract.
    selects: fn(&Path) -> bool,
}

impl ArchiveReader<'_> {
    fn read(
        &self,
        input: &mut dyn Read,
        passphrase: Option<&Passphrase>,
    ) -> Result<BackupManifest, BackupError> {
        let mut start = Vec::new();
        let sniffed = (&mut *input)
            .take(cipher::MAGIC.len() as u64)
            .read_to_end(&mut start);
        sniffed.map_err(BackupError::reading(self.file))?;
        let (is_encrypted, is_plain) = (start == cipher::MAGIC, start.starts_with(GZIP_MAGIC));
        let mut input = start.as_slice().chain(input);
        let file = self.file.to_owned();
        match passphrase {
            _ if !is_encrypted && !is_plain => Err(BackupError::NotABackup { file }),
            None if is_encrypted => Err(BackupError::PassphraseRequired { file }),
            Some(_) if is_plain => Err(BackupError::NotEncrypted { file }),
            None => self.read_plain(&mut input),
            Some(passphrase) => {
                let opened = DecryptingReader::new(input, passphrase);
                let opened = opened.map_err(|error| self.damaged(error))?;
                self.read_plain(&mut opened.ok_or(BackupError::WrongPassphrase { file })?)
            }
        }
    }

    fn damaged(&self, reason: impl ToString) -> BackupError {
        BackupError::Damaged {
            file: self.file.to_owned(),
            reason: reason.to_string(),
        }
    }

    fn read_plain(&self, input: &mut dyn Read) -> Result<BackupManifest, BackupError> {
        let damaged = |error: io::Error| self.damaged(error);
        let input = BufReader::with_capacity(BUFFER_LEN, input);
        let mut tar = tar::Archive::new(GzDecoder::new(input));
        let mut digests = BTreeMap::new();
        let mut manifest: Option<BackupManifest> = None;
        for (index, entry) in tar.entries().map_err(damaged)?.enumerate() {
            let mut entry = entry.map_err(damaged)?;
            let path = entry.path().map_err(damaged)?.into_owned();
            if index == 0 {
                self.check_format(&path, &mut entry)?;
                continue;
            }
            let is_inside = (path.components()).all(|it| matches!(it, Component::Normal(_)));
            let part = path
                .iter()
                .next()
                .filter(|_| is_inside && manifest.is_none());
            let part = part.ok_or_else(|| self.damaged(format!("it has an entry {path:?}")))?;
            if part == MANIFEST_ENTRY {
                let json = serde_json::from_reader(BufReader::new(entry.take(MANIFEST_LEN_MAX)));
                manifest = Some(json.map_err(|error| self.damaged(error))?);
                continue;
            }
            let (header, len) = (entry.header().clone(), entry.size());
            let part = part.to_string_lossy().into_owned();
            let digest = digests.entry(part).or_insert_with(PartDigest::new);
            self.read_entry(&path, &header, &mut digest.entry(&path, len, entry))?;
        }
        // Gzip's checksum and the last encrypted chunk are checked at the end of their streams.
        let mut rest = tar.into_inner();
        io::copy(&mut rest, &mut io::sink()).map_err(damaged)?;
        if !rest.get_mut().fill_buf().map_err(damaged)?.is_empty() {
            return Err(self.damaged("it has data after its end"));
        }
        let manifest = manifest.ok_or_else(|| self.damaged("it has no manifest"))?;
        self.check_parts(&manifest, digests)?;
        Ok(manifest)
    }

    fn check_format(&self, path: &Path, entry: &mut dyn Read) -> Result<(), BackupError> {
        let mut text = Vec::new();
        let read = entry.take(64).read_to_end(&mut text);
        read.map_err(|error| self.damaged(error))?;
        let text = String::from_utf8_lossy(&text);
        let found = text.trim_end().strip_prefix(FORMAT_PREFIX);
        let found = found.filter(|_| path == Path::new(FORMAT_ENTRY));
        let file = self.file.to_owned();
        match found.and_then(|number| number.parse::<u32>().ok()) {
            Some(FORMAT) => Ok(()),
            Some(found) => Err(BackupError::NewerFormat { file, found }),
            None => Err(BackupError::NotABackup { file }),
        }
    }

    fn read_entry(
        &self,
        path: &Path,
        header: &Header,
        contents: &mut dyn Read,
    ) -> Result<(), BackupError> {
        let damaged = |error: io::Error| self.damaged(error);
        let kind = header.entry_type();
        if !kind.is_file() && !kind.is_dir() {
            return Err(self.damaged(format!("{path:?} is neither a file nor a directory")));
        }
        let is_part = kind.is_dir() && path.components().count() == 1;
        let directory = self.extract_to.filter(|_| is_part || (self.selects)(path));
        let Some(target) = directory.map(|directory| directory.join(path)) else {
            return io::copy(contents, &mut io::sink())
                .map(drop)
                .map_err(damaged);
        };
        let unwritable = BackupError::writing(&target);
        let mode = header.mode().map_err(damaged)? & 0o777;
        if kind.is_dir() {
            let mut builder = DirBuilder::new();
            let created = builder.recursive(true).mode(mode | 0o700).create(&target);
            return created.map_err(unwritable);
        }
        let mut options = OpenOptions::new();
        let opened = options
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&target);
        let mut out = opened.map_err(unwritable)?;
        let mut contents = BufReader::with_capacity(BUFFER_LEN, contents);
        loop {
            let bytes = contents.fill_buf().map_err(damaged)?;
            let len = bytes.len();
            if len == 0 {
                break;
            }
            out.write_all(bytes).map_err(unwritable)?;
            contents.consume(len);
        }
        // The umask must not change the modes of a job's spooled files.
        let permissions = Permissions::from_mode(mode);
        out.set_permissions(permissions).map_err(unwritable)?;
        let modified = Duration::from_secs(header.mtime().map_err(damaged)?);
        let modified = UNIX_EPOCH.checked_add(modified).unwrap_or(UNIX_EPOCH);
        out.set_modified(modified).map_err(unwritable)
    }

    /// Checks that the archive has exactly the parts that the manifest describes.
    fn check_parts(
        &self,
        manifest: &BackupManifest,
        mut digests: BTreeMap<String, PartDigest>,
    ) -> Result<(), BackupError> {
        for part in &manifest.parts {
            let found = digests.remove(&part.path).map(PartDigest::finish);
            let is_named_right = part.path == part.kind.path(&part.name);
            if !is_named_right || found != Some((part.bytes, part.sha256.clone())) {
                let label = part.kind.label(&part.name);
                return Err(self.damaged(format!("the checksum of the {label} does not match")));
            }
        }
        if let Some(extra) = digests.keys().next() {
            return Err(self.damaged(format!("its manifest does not list {extra:?}")));
        }
        let mut kinds = manifest.parts.iter().map(|part| part.kind);
        if !kinds.any(|kind| kind == BackupPartKind::Registry) {
            return Err(self.damaged("it has no registry"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
