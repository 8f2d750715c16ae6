//! Extracts archives into the sandbox without letting them write anywhere else.
//!
//! Archives are untrusted. Absolute paths, `..`, links that point outside, devices, pipes,
//! set-user-id bits, and too many bytes or entries abort the extraction with a message that names
//! the entry. In addition, the kernel resolves every path beneath the sandbox, so links created by
//! the archive itself cannot escape either.

use std::fs::{File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use allotment_images::compression::{ArchiveCompression, unpacked};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, linkat, symlinkat, unlinkat};

use super::destination::{is_inside, is_output};
use super::error::{ArchiveEntryError, FetchFileError, FetchWriteError};

/// The maximum number of entries in an archive.
pub(super) const ENTRIES_MAX: u64 = 1_000_000;
const SET_ID_BITS: u32 = 0o6000;

/// An archive's format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ArchiveFormat {
    Tar(ArchiveCompression),
    Zip,
    /// A single compressed file.
    SingleFile(ArchiveCompression),
}

const SUFFIXES: [(&str, ArchiveFormat); 11] = [
    (".tar", ArchiveFormat::Tar(ArchiveCompression::Plain)),
    (".tar.gz", ArchiveFormat::Tar(ArchiveCompression::Gzip)),
    (".tgz", ArchiveFormat::Tar(ArchiveCompression::Gzip)),
    (".tar.bz2", ArchiveFormat::Tar(ArchiveCompression::Bzip2)),
    (".tbz2", ArchiveFormat::Tar(ArchiveCompression::Bzip2)),
    (".tar.xz", ArchiveFormat::Tar(ArchiveCompression::Xz)),
    (".txz", ArchiveFormat::Tar(ArchiveCompression::Xz)),
    (".tar.zst", ArchiveFormat::Tar(ArchiveCompression::Zstd)),
    (".tzst", ArchiveFormat::Tar(ArchiveCompression::Zstd)),
    (".zip", ArchiveFormat::Zip),
    (".gz", ArchiveFormat::SingleFile(ArchiveCompression::Gzip)),
];

impl ArchiveFormat {
    /// The format by file name suffix, or `None` if the file is not an archive. A `.jar` is not
    /// extracted.
    pub(super) fn from_file_name(name: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        SUFFIXES
            .iter()
            .find(|(ending, _)| name.ends_with(ending))
            .map(|(_, kind)| *kind)
    }
}

/// Limits on the extracted size.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExtractionLimits {
    /// The maximum total size in bytes.
    pub(super) size_max: u64,
    /// The number of bytes allowed regardless of the archive's size.
    pub(super) ratio_exempt_bytes: u64,
    /// The maximum ratio of extracted size to archive size, beyond `ratio_exempt_bytes`.
    pub(super) ratio: u64,
}

impl ExtractionLimits {
    /// Text compresses about 10:1, and hardly any real data 100:1 beyond the first GiB.
    pub(super) const fn with_size_max(size_max: u64) -> Self {
        Self {
            size_max,
            ratio_exempt_bytes: 1 << 30,
            ratio: 100,
        }
    }
}

#[derive(Debug)]
struct ExtractionBudget {
    limits: ExtractionLimits,
    archive_len: u64,
    written: u64,
    n_entries: u64,
}

impl ExtractionBudget {
    fn spend(&mut self, n: u64) -> Result<(), FetchFileError> {
        self.written = self.written.saturating_add(n);
        let ExtractionLimits {
            size_max,
            ratio_exempt_bytes,
            ratio,
        } = self.limits;
        if self.written > size_max {
            return Err(FetchFileError::TooLarge {
                size: self.written,
                size_max,
            });
        }
        if self.written > ratio_exempt_bytes
            && self.written > self.archive_len.saturating_mul(ratio)
        {
            return Err(FetchFileError::DecompressionBomb {
                archive_len: self.archive_len,
                written: self.written,
            });
        }
        Ok(())
    }

    fn entry(&mut self) -> Result<(), FetchFileError> {
        self.n_entries += 1;
        if self.n_entries > ENTRIES_MAX {
            return Err(FetchFileError::TooManyEntries);
        }
        Ok(())
    }
}

/// Extracts the open archive called `name` into a directory, as the calling thread's user.
///
/// # Errors
/// The error names the entry. Earlier entries stay in the sandbox, and the task does not start.
pub(super) fn extract(
    archive: File,
    kind: ArchiveFormat,
    name: &str,
    directory: &Path,
    limits: ExtractionLimits,
) -> Result<(), FetchFileError> {
    let metadata = archive.metadata().map_err(FetchFileError::Read)?;
    let archive_len = metadata.len();
    let open_how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC);
    let root = openat2(AT_FDCWD, directory, open_how)
        .map_err(|errno| FetchFileError::OpenSandbox { errno })?;
    let mut unpacker = ArchiveExtractor {
        root,
        sandbox: directory.to_owned(),
        budget: ExtractionBudget {
            limits,
            archive_len,
            written: 0,
            n_entries: 0,
        },
    };
    match kind {
        ArchiveFormat::Tar(packing) => unpacker.tar(unpacked(archive, packing)),
        ArchiveFormat::Zip => unpacker.zip(archive),
        ArchiveFormat::SingleFile(packing) => {
            let stem = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
            // The file inherits the archive's mode, as with `gunzip`.
            let mode = metadata.permissions().mode() & 0o777;
            unpacker.file(Path::new(stem), mode, &mut unpacked(archive, packing))
        }
    }
}

#[derive(Debug)]
struct ArchiveExtractor {
    root: OwnedFd,
    sandbox: PathBuf,
    budget: ExtractionBudget,
}

impl ArchiveExtractor {
    fn tar(&mut self, from: Box<dyn Read>) -> Result<(), FetchFileError> {
        use tar::EntryType as Type;
        let damaged = |error: io::Error| FetchFileError::CorruptTar { error };
        let mut archive = tar::Archive::new(from);
        for entry in archive.entries().map_err(damaged)? {
            let mut entry = entry.map_err(damaged)?;
            self.budget.entry()?;
            // Its name is no path of the archive: GNU tar writes `/tmp/GlobalHead.1`.
            if entry.header().entry_type() == Type::XGlobalHeader {
                continue;
            }
            let path = checked_entry_path(&entry.path().map_err(damaged)?, &self.sandbox)?;
            let header = entry.header();
            let mode = header.mode().unwrap_or(0o644);
            let link = entry
                .link_name()
                .map_err(damaged)?
                .map(|link| link.into_owned());
            match (header.entry_type(), path, link) {
                (Type::Directory, None, _) => {}
                (Type::Directory, Some(path), _) => self.directory(&path, mode)?,
                (Type::Regular | Type::Continuous | Type::GNUSparse, Some(path), _) => {
                    self.file(&path, mode, &mut entry)?;
                }
                (Type::Symlink, Some(path), Some(link_target)) => {
                    self.symlink(&path, &link_target)?
                }
                (Type::Link, Some(path), Some(link_target)) => {
                    self.hard_link(&path, &link_target)?
                }
                (kind, path, _) => {
                    let path = path.unwrap_or_default();
                    return Err(entry_error(
                        &path,
                        ArchiveEntryError::UnsupportedType { kind },
                    ));
                }
            }
        }
        Ok(())
    }

    fn zip(&mut self, archive: File) -> Result<(), FetchFileError> {
        let damaged = |error: zip::result::ZipError| FetchFileError::CorruptZip { error };
        let mut archive = zip::ZipArchive::new(archive).map_err(damaged)?;
        for i in 0..archive.len() {
            self.budget.entry()?;
            let mut entry = archive.by_index(i).map_err(damaged)?;
            let name = entry.name().map_err(damaged)?;
            let Some(path) = checked_entry_path(Path::new(name.as_ref()), &self.sandbox)? else {
                continue;
            };
            let mode = entry.unix_mode().unwrap_or(0o644);
            if entry.is_dir() {
                self.directory(&path, mode)?;
            } else if entry.is_symlink() {
                let mut link_target = String::new();
                (&mut entry)
                    .take(4096)
                    .read_to_string(&mut link_target)
                    .map_err(|error| entry_error(&path, ArchiveEntryError::ReadLink(error)))?;
                self.symlink(&path, Path::new(&link_target))?;
            } else {
                self.file(&path, mode, &mut entry)?;
            }
        }
        Ok(())
    }

    /// Opens the parent directory of `path`, creating it if necessary, and returns it with the file
    /// name.
    fn parent<'a>(
        &self,
        path: &'a Path,
        links: SymlinkPolicy,
    ) -> Result<(OwnedFd, &'a Path), Errno> {
        let name = path.file_name().ok_or(Errno::EINVAL)?;
        let mut directory = self.open(Path::new("."), links)?;
        let mut so_far = PathBuf::new();
        for part in path.parent().into_iter().flat_map(Path::components) {
            match mkdirat(
                &directory,
                Path::new(part.as_os_str()),
                Mode::from_bits_truncate(0o755),
            ) {
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => return Err(errno),
            }
            so_far.push(part);
            // Resolve from the sandbox root again, so that links are checked by their targets.
            directory = self.open(&so_far, links)?;
        }
        Ok((directory, Path::new(name)))
    }

    fn open(&self, path: &Path, links: SymlinkPolicy) -> Result<OwnedFd, Errno> {
        let mut resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS;
        if links == SymlinkPolicy::Refused {
            resolve |= ResolveFlag::RESOLVE_NO_SYMLINKS;
        }
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        openat2(
            &self.root,
            path,
            OpenHow::new().flags(flags).resolve(resolve),
        )
    }

    fn directory(&self, path: &Path, mode: u32) -> Result<(), FetchFileError> {
        check_mode(path, mode)?;
        let created = self
            .parent(path, SymlinkPolicy::Inside)
            .and_then(|(parent, name)| {
                let mode = Mode::from_bits_truncate(mode & 0o777 | 0o700);
                match mkdirat(&parent, name, mode) {
                    Ok(()) | Err(Errno::EEXIST) => Ok(()),
                    Err(errno) => Err(errno),
                }
            });
        created.map_err(|errno| failed(path, errno))
    }

    fn file(&mut self, path: &Path, mode: u32, from: &mut dyn Read) -> Result<(), FetchFileError> {
        check_mode(path, mode)?;
        let created = self
            .parent(path, SymlinkPolicy::Inside)
            .and_then(|(parent, name)| {
                remove_existing(&parent, name)?;
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                let open_how = OpenHow::new()
                    .flags(flags | OFlag::O_NOFOLLOW)
                    .mode(Mode::from_bits_truncate(0o600));
                openat2(&parent, name, open_how)
            });
        let mut file = File::from(created.map_err(|errno| failed(path, errno))?);
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let n = match from.read(&mut buffer) {
                Ok(0) => break,
                Ok(n) => n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    let reason = ArchiveEntryError::Corrupt {
                        written: self.budget.written,
                        error,
                    };
                    return Err(entry_error(path, reason));
                }
            };
            self.budget.spend(n as u64)?;
            file.write_all(buffer.get(..n).unwrap_or_default())
                .map_err(|error| entry_error(path, FetchWriteError(error).into()))?;
        }
        file.set_permissions(Permissions::from_mode(mode & 0o777 | 0o400))
            .map_err(|error| entry_error(path, FetchWriteError(error).into()))
    }

    fn symlink(&self, path: &Path, link_target: &Path) -> Result<(), FetchFileError> {
        if !stays_inside(path, link_target) {
            let reason = ArchiveEntryError::LinkOutside {
                to: link_target.to_owned(),
            };
            return Err(entry_error(path, reason));
        }
        // The target was checked relative to this path, so the path must not contain another link.
        let created = self
            .parent(path, SymlinkPolicy::Refused)
            .and_then(|(parent, name)| {
                remove_existing(&parent, name)?;
                symlinkat(link_target, &parent, name)
            });
        created.map_err(|errno| failed(path, errno))
    }

    fn hard_link(&self, path: &Path, link_target: &Path) -> Result<(), FetchFileError> {
        let Some(link_target) = checked_entry_path(link_target, &self.sandbox)? else {
            return Err(entry_error(path, ArchiveEntryError::LinkToSandbox));
        };
        let created = self
            .parent(&link_target, SymlinkPolicy::Refused)
            .and_then(|(from, old)| {
                let (parent, name) = self.parent(path, SymlinkPolicy::Inside)?;
                remove_existing(&parent, name)?;
                linkat(from.as_fd(), old, parent.as_fd(), name, AtFlags::empty())
            });
        created.map_err(|errno| failed(path, errno))
    }
}

/// Whether a path may traverse links that the archive created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SymlinkPolicy {
    /// Allowed as long as they stay in the sandbox.
    Inside,
    Refused,
}

/// A later entry of the same name replaces the earlier, as with `tar`.
fn remove_existing(parent: &OwnedFd, name: &Path) -> Result<(), Errno> {
    match unlinkat(parent, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno),
    }
}

/// The path of an entry, without `.`; `None` for the sandbox itself.
fn checked_entry_path(path: &Path, sandbox: &Path) -> Result<Option<PathBuf>, FetchFileError> {
    let plain: PathBuf = path
        .components()
        .filter(|part| *part != Component::CurDir)
        .collect();
    if plain.as_os_str().is_empty() {
        return Ok(None);
    }
    if !is_inside(&plain) {
        return Err(entry_error(path, ArchiveEntryError::Outside));
    }
    if is_output(&plain, sandbox) {
        return Err(entry_error(path, ArchiveEntryError::IsStdio));
    }
    Ok(Some(plain))
}

/// Whether a link at `path` stays in the sandbox: no component of its target climbs above the root.
fn stays_inside(path: &Path, link_target: &Path) -> bool {
    let mut depth = path.components().count() - 1;
    for part in link_target.components() {
        match part {
            Component::Normal(_) => depth += 1,
            Component::CurDir => {}
            Component::ParentDir => match depth.checked_sub(1) {
                Some(less) => depth = less,
                None => return false,
            },
            Component::RootDir | Component::Prefix(_) => return false,
        }
    }
    !link_target.as_os_str().is_empty()
}

fn check_mode(path: &Path, mode: u32) -> Result<(), FetchFileError> {
    if mode & SET_ID_BITS != 0 {
        return Err(entry_error(path, ArchiveEntryError::SetId));
    }
    Ok(())
}

fn entry_error(path: &Path, error: ArchiveEntryError) -> FetchFileError {
    let path = path.to_owned();
    FetchFileError::Entry { path, error }
}

fn failed(path: &Path, errno: Errno) -> FetchFileError {
    match errno {
        Errno::EXDEV | Errno::ELOOP => entry_error(path, ArchiveEntryError::OutsideThroughLink),
        errno => entry_error(path, ArchiveEntryError::Create { errno }),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const LIMITS: ExtractionLimits = ExtractionLimits {
        size_max: 1 << 20,
        ratio_exempt_bytes: 1000,
        ratio: 100,
    };

    /// Builds a tar archive with `add`, extracts it and returns the result.
    fn unpack(
        add: impl FnOnce(&mut tar::Builder<File>),
    ) -> (tempfile::TempDir, Result<(), FetchFileError>) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.tar");
        let mut builder = tar::Builder::new(File::create(&path).unwrap());
        add(&mut builder);
        builder.into_inner().unwrap();
        let sandbox = directory.path().join("sandbox");
        fs::create_dir(&sandbox).unwrap();
        let archive = File::open(path).unwrap();
        let done = extract(
            archive,
            ArchiveFormat::from_file_name("a.tar").unwrap(),
            "a.tar",
            &sandbox,
            LIMITS,
        );
        (directory, done)
    }

    /// An entry with an arbitrary name and link target, which the builder would reject.
    fn raw(
        kind: tar::EntryType,
        name: &str,
        link: &str,
        mode: u32,
        data: &[u8],
    ) -> (tar::Header, Vec<u8>) {
        let mut header = tar::Header::new_ustar();
        header.as_mut_bytes()[..name.len()].copy_from_slice(name.as_bytes());
        header.as_mut_bytes()[157..157 + link.len()].copy_from_slice(link.as_bytes());
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(data.len() as u64);
        header.set_cksum();
        (header, data.to_vec())
    }

    #[test]
    fn a_global_pax_header_is_skipped_whatever_its_name() {
        use tar::EntryType as Type;
        let (directory, done) = unpack(|builder| {
            for (header, data) in [
                raw(
                    Type::XGlobalHeader,
                    "/tmp/GlobalHead.1",
                    "",
                    0o644,
                    b"13 comment=a\n",
                ),
                raw(Type::Regular, "file", "", 0o644, b"text"),
            ] {
                builder.append(&header, &data[..]).unwrap();
            }
        });
        done.unwrap();
        let file = directory.path().join("sandbox/file");
        assert_eq!(std::fs::read(file).unwrap(), b"text");
    }

    #[test]
    fn entries_that_escape_the_sandbox_are_rejected_by_name() {
        use tar::EntryType as Type;
        for (kind, name, link, mode, why) in [
            (Type::Regular, "../up", "", 0o644, "outside"),
            (Type::Regular, "/tmp/abs", "", 0o644, "outside"),
            (Type::Regular, "a/../../up", "", 0o644, "outside"),
            (Type::Regular, "./stdout", "", 0o644, "stdout or stderr"),
            (Type::Symlink, "l", "/etc", 0o777, "outside the sandbox"),
            (
                Type::Symlink,
                "a/l",
                "../../x",
                0o777,
                "outside the sandbox",
            ),
            (Type::Link, "h", "/etc/passwd", 0o644, "outside"),
            (Type::Link, "h", "../x", 0o644, "outside"),
            (Type::Char, "null", "", 0o666, "unsupported type"),
            (Type::Fifo, "pipe", "", 0o666, "unsupported type"),
            (Type::Regular, "su", "", 0o4755, "setuid"),
            (Type::Directory, "sg", "", 0o2755, "setgid"),
        ] {
            let (header, data) = raw(kind, name, link, mode, b"");
            let (directory, done) = unpack(|builder| builder.append(&header, &data[..]).unwrap());
            let error = done.unwrap_err().to_string();
            assert!(error.contains(why), "{name}: {error}");
            assert!(!directory.path().join("up").exists());
        }
    }

    #[test]
    fn links_created_by_the_archive_cannot_escape() {
        use tar::EntryType as Type;
        // `d/e/f` resolves to `a`, so a link in it is one directory deep, not three.
        let entries = [
            raw(Type::Directory, "a", "", 0o755, b""),
            raw(Type::Symlink, "d/e/f", "../../a", 0o777, b""),
            raw(Type::Symlink, "d/e/f/x", "../../..", 0o777, b""),
        ];
        let (_directory, done) = unpack(|builder| {
            for (header, data) in &entries {
                builder.append(header, &data[..]).unwrap();
            }
        });
        assert!(done.unwrap_err().to_string().contains("through a link"));
    }

    #[test]
    fn a_valid_archive_is_fully_extracted() {
        use tar::EntryType as Type;
        let entries = [
            raw(Type::Directory, "./", "", 0o755, b""),
            raw(Type::Directory, "lib64", "", 0o500, b""),
            raw(Type::Symlink, "lib", "lib64", 0o777, b""),
            raw(Type::Regular, "lib/x", "", 0o750, b"hello"),
            raw(Type::Link, "same", "lib64/x", 0o644, b""),
            raw(Type::Regular, "lib/x", "", 0o640, b"again"),
        ];
        let (directory, done) = unpack(|builder| {
            for (header, data) in &entries {
                builder.append(header, &data[..]).unwrap();
            }
        });
        done.unwrap();
        let sandbox = directory.path().join("sandbox");
        assert_eq!(fs::read(sandbox.join("lib64/x")).unwrap(), b"again");
        assert_eq!(fs::read(sandbox.join("same")).unwrap(), b"hello");
        let mode = fs::metadata(sandbox.join("same"))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o7777, 0o750);
    }

    #[test]
    fn every_compression_format_is_supported() {
        let archives = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/archives");
        // The files called `many` consist of several streams, split within their first entries. The
        // bzip2 file includes an empty stream, and the zstd file comes from `pzstd`.
        for name in [
            "a.tar.gz",
            "a.tar.bz2",
            "a.tar.xz",
            "a.tar.zst",
            "a.zip",
            "many.tar.gz",
            "many.tar.bz2",
            "many.tar.xz",
            "many.tar.zst",
        ] {
            let sandbox = tempfile::tempdir().unwrap();
            let archive = File::open(archives.join(name)).unwrap();
            let kind = ArchiveFormat::from_file_name(name).unwrap();
            extract(
                archive,
                kind,
                name,
                sandbox.path(),
                ExtractionLimits::with_size_max(1 << 20),
            )
            .unwrap();
            let text = fs::read_to_string(sandbox.path().join("d/link")).unwrap();
            assert_eq!(text, "hello\n", "{name}");
        }
    }

    #[test]
    fn bombs_and_truncated_archives_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bomb.gz");
        let mut gz = flate2::write::GzEncoder::new(
            File::create(&path).unwrap(),
            flate2::Compression::best(),
        );
        gz.write_all(&vec![0; 900_000]).unwrap();
        gz.finish().unwrap();
        let open = || File::open(&path).unwrap();
        let kind = ArchiveFormat::from_file_name("bomb.gz").unwrap();
        let bomb = extract(open(), kind, "bomb.gz", directory.path(), LIMITS)
            .unwrap_err()
            .to_string();
        assert!(bomb.contains("decompression bomb"), "{bomb}");
        let small = ExtractionLimits {
            size_max: 1000,
            ..LIMITS
        };
        let large = extract(open(), kind, "bomb.gz", directory.path(), small)
            .unwrap_err()
            .to_string();
        assert!(large.contains("the limit is 1000"), "{large}");
        let len = open().metadata().unwrap().len();
        File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .set_len(len / 2)
            .unwrap();
        let roomy = ExtractionLimits::with_size_max(1 << 30);
        let cut = extract(open(), kind, "bomb.gz", directory.path(), roomy)
            .unwrap_err()
            .to_string();
        assert!(cut.contains("corrupt after"), "{cut}");
    }

    #[test]
    fn the_format_is_detected_from_the_name() {
        assert_eq!(
            ArchiveFormat::from_file_name("A.TAR.GZ"),
            Some(ArchiveFormat::Tar(ArchiveCompression::Gzip))
        );
        assert_eq!(
            ArchiveFormat::from_file_name("a.gz"),
            Some(ArchiveFormat::SingleFile(ArchiveCompression::Gzip))
        );
        assert_eq!(
            ArchiveFormat::from_file_name("a.tar.zst"),
            Some(ArchiveFormat::Tar(ArchiveCompression::Zstd))
        );
        assert_eq!(ArchiveFormat::from_file_name("app.jar"), None);
        assert_eq!(ArchiveFormat::from_file_name("a.txt"), None);
    }
}
