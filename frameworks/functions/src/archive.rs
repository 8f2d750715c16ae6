//! The zip archives that hold a function's code: packing, checking and unpacking.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Cursor, Read, Seek};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use zip::write::SimpleFileOptions;
use zip::{ZipArchive, ZipWriter};

use crate::bytecode::{BYTECODE, pin_bytecode};
use crate::internal::detect::{DetectedCodeFiles, runtime_of};

/// The largest archive. Lambda's limit.
pub const ARCHIVE_LEN_MAX: usize = 50 * 1024 * 1024;
/// The largest sum of its files. Lambda's limit.
pub(crate) const UNPACKED_LEN_MAX: u64 = 262_144_000;
const ENTRIES_MAX: usize = 100_000;
/// How much source text is searched for a handler.
const SOURCES_LEN_MAX: u64 = 8 * 1024 * 1024;
const LINK_LEN_MAX: u64 = 4096;

/// The SHA-256 of an archive, in hex.
pub fn hash(archive: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, archive))
}

/// Builds an archive. The same names, contents and execute permissions give the same bytes.
#[derive(Debug, Default)]
pub struct Packer {
    files: BTreeMap<String, (Vec<u8>, bool)>,
    pub(crate) len: u64,
    /// The depth down to which Python's bytecode is left out.
    bytecode_depth: usize,
}

impl Packer {
    /// Leaves out Python's bytecode.
    pub fn without_bytecode() -> Self {
        Self {
            bytecode_depth: usize::MAX,
            ..Self::default()
        }
    }

    /// Packs with `fill`. Only the bytecode of packages is kept, so that running a handler locally
    /// does not change its archive, and none if the archive would be too large.
    ///
    /// # Errors
    /// Those of `fill`, or the archive is too large.
    pub fn with_packages_bytecode(
        fill: impl Fn(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<Vec<u8>> {
        let attempt = |mut packer: Self| fill(&mut packer).and_then(|()| packer.finish());
        let packer = Self {
            bytecode_depth: 1,
            ..Self::default()
        };
        attempt(packer).or_else(|_| attempt(Self::without_bytecode()))
    }

    /// Adds a file with these contents.
    pub fn add_bytes(&mut self, name: &str, contents: Vec<u8>, is_executable: bool) {
        self.len += contents.len() as u64;
        self.files
            .insert(name.to_owned(), (contents, is_executable));
    }

    /// Adds a file as `name`, or the contents of a directory below `name`, which may then be empty.
    /// Links are followed.
    ///
    /// # Errors
    /// A file cannot be read, or the files are too large.
    pub fn add_path(&mut self, name: &str, path: &Path) -> anyhow::Result<()> {
        let walk = walkdir::WalkDir::new(path).follow_links(true).into_iter();
        let bytecode_depth = self.bytecode_depth;
        let is_wanted = |entry: &walkdir::DirEntry| {
            let (name, depth) = (entry.file_name(), entry.depth());
            depth == 0 || name != ".git" && (name != BYTECODE || depth > bytecode_depth)
        };
        for entry in walk.filter_entry(is_wanted) {
            let entry = entry.map_err(|error| anyhow!("cannot read the code: {error}"))?;
            if !entry.file_type().is_file() {
                continue;
            }
            let display_path = entry.path().display();
            let metadata = entry.metadata()?;
            ensure!(
                self.len + metadata.len() <= UNPACKED_LEN_MAX && self.files.len() < ENTRIES_MAX,
                "the code exceeds {UNPACKED_LEN_MAX} bytes or {ENTRIES_MAX} files at {display_path}; \
                 remove files, or use an image"
            );
            let inner = Path::new(name).join(entry.path().strip_prefix(path)?);
            let inner = inner
                .to_str()
                .with_context(|| format!("{display_path} is not a UTF-8 name"))?;
            let mut contents =
                fs::read(entry.path()).with_context(|| format!("cannot read {display_path}"))?;
            let is_bytecode = entry
                .path()
                .parent()
                .is_some_and(|it| it.ends_with(BYTECODE));
            if is_bytecode && pin_bytecode(entry.path(), &mut contents).is_none() {
                continue;
            }
            let is_executable = metadata.permissions().mode() & 0o100 != 0;
            self.add_bytes(inner.trim_end_matches('/'), contents, is_executable);
        }
        Ok(())
    }

    /// The archive.
    ///
    /// # Errors
    /// It is too large.
    pub fn finish(self) -> anyhow::Result<Vec<u8>> {
        let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
        // Compression takes longer than sending, so it is used only to stay within the limit.
        let headers: usize = self.files.keys().map(|name| 2 * name.len() + 256).sum();
        let method = match self.len + (headers as u64) < ARCHIVE_LEN_MAX as u64 {
            true => zip::CompressionMethod::Stored,
            false => zip::CompressionMethod::Deflated,
        };
        for (name, (contents, is_executable)) in self.files {
            let options = SimpleFileOptions::default()
                .compression_method(method)
                .last_modified_time(zip::DateTime::default())
                .unix_permissions(if is_executable { 0o755 } else { 0o644 });
            zip.start_file(name, options)?;
            io::Write::write_all(&mut zip, &contents)?;
        }
        let archive = zip.finish()?.into_inner();
        check_len(archive.len() as u64)?;
        Ok(archive)
    }
}

fn check_len(len: u64) -> anyhow::Result<()> {
    ensure!(
        len <= ARCHIVE_LEN_MAX as u64,
        "the archive has {len} bytes, and the limit is {ARCHIVE_LEN_MAX}; remove files, or use an image"
    );
    Ok(())
}

/// The archive for a directory, a single source file, or a file named `*.zip` or `*.jar`. Any other
/// executable becomes the `bootstrap`.
///
/// # Errors
/// It cannot be read, or is too large.
pub fn pack(path: &Path) -> anyhow::Result<Vec<u8>> {
    let unreadable = || format!("cannot read {}", path.display());
    let metadata = fs::metadata(path).with_context(unreadable)?;
    let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
    if metadata.is_file() && (extension == "zip" || extension == "jar") {
        check_len(metadata.len())?;
        return fs::read(path).with_context(unreadable);
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = match runtime_of(&name) {
        _ if metadata.is_dir() => "",
        None if metadata.permissions().mode() & 0o100 != 0 => "bootstrap",
        _ => &name,
    };
    let attempt = |mut packer: Packer| {
        packer.add_path(name, path)?;
        packer.finish()
    };
    // The code may fit the limits without its bytecode.
    attempt(Packer::default()).or_else(|_| attempt(Packer::without_bytecode()))
}

/// Reads an archive completely, and returns its files.
///
/// # Errors
/// It is damaged, too large, or has a path or link that leaves its directory.
pub fn check(archive: &[u8]) -> anyhow::Result<DetectedCodeFiles> {
    let (mut files, mut room) = (DetectedCodeFiles::new(), SOURCES_LEN_MAX);
    read(Cursor::new(archive), |path, entry| {
        let (name, mut text) = (path.display().to_string(), Vec::new());
        match entry {
            CodeArchiveEntry::Directory => return Ok(()),
            CodeArchiveEntry::Link(_) => {}
            CodeArchiveEntry::File(contents, ..) => {
                if !name.contains('/') && runtime_of(&name).is_some() {
                    room -= contents.take(room).read_to_end(&mut text)? as u64;
                }
                io::copy(contents, &mut io::sink())?;
            }
        }
        files.insert(name, String::from_utf8_lossy(&text).into_owned());
        Ok(())
    })?;
    Ok(files)
}

/// Unpacks an archive into a new directory.
pub(crate) fn unpack(archive: &Path, directory: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(directory)?;
    let mut bytecode = crate::bytecode::UnpackedBytecode::default();
    read(io::BufReader::new(File::open(archive)?), |path, entry| {
        let path = directory.join(path);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        match entry {
            CodeArchiveEntry::Directory => fs::create_dir_all(path),
            CodeArchiveEntry::Link(target) => std::os::unix::fs::symlink(target, path),
            CodeArchiveEntry::File(contents, mode, modified) => {
                let mut options = File::options();
                let mut file = options
                    .write(true)
                    .create_new(true)
                    .mode(mode)
                    .open(&path)?;
                bytecode.on_file(path, io::copy(contents, &mut file)?, modified);
                Ok(())
            }
        }
    })?;
    bytecode.restore_times();
    Ok(())
}

enum CodeArchiveEntry<'a> {
    Directory,
    Link(&'a Path),
    /// With its permissions and its time.
    File(&'a mut dyn Read, u32, Option<zip::DateTime>),
}

/// `path` without `.` and `..`, unless it is absolute or leaves its directory.
pub fn enclosed(path: &Path) -> Option<PathBuf> {
    let mut clean = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => clean.push(name),
            Component::CurDir => {}
            Component::ParentDir if clean.pop() => {}
            _ => return None,
        }
    }
    Some(clean)
}

/// Visits all entries. No entry lies below a link or a file, so none is written through a link.
fn read(
    archive: impl Read + Seek,
    mut visit: impl FnMut(&Path, CodeArchiveEntry<'_>) -> io::Result<()>,
) -> anyhow::Result<()> {
    let mut zip = ZipArchive::new(archive)?;
    ensure!(
        zip.len() <= ENTRIES_MAX,
        "it has more than {ENTRIES_MAX} entries"
    );
    let mut room = UNPACKED_LEN_MAX;
    // Whether each known path is a directory.
    let mut known: BTreeMap<PathBuf, bool> = BTreeMap::new();
    for index in 0..zip.len() {
        let mut entry = zip.by_index(index)?;
        // Some Windows tools separate with backslashes.
        let name = entry.name()?.replace('\\', "/");
        let path =
            enclosed(Path::new(&name)).filter(|_| name.len() <= 1024 && !name.contains('\0'));
        let path = path.with_context(|| format!("the entry {name:?} leaves its directory"))?;
        let is_directory = name.ends_with('/') || path.as_os_str().is_empty();
        for (depth, ancestor) in path.ancestors().enumerate() {
            let wanted = depth > 0 || is_directory;
            match known.insert(ancestor.to_owned(), wanted) {
                Some(true) if wanted => break,
                Some(_) => bail!("the entry {name:?} conflicts with another one"),
                None => ensure!(
                    known.len() <= 2 * ENTRIES_MAX,
                    "it has too many directories"
                ),
            }
        }
        let len = entry.size();
        room = room.checked_sub(len).with_context(|| {
            format!("Unzipped size must be smaller than {UNPACKED_LEN_MAX} bytes")
        })?;
        let visited = if is_directory {
            visit(&path, CodeArchiveEntry::Directory)
        } else if entry.is_symlink() {
            let target = io::read_to_string(entry.take(LINK_LEN_MAX))?;
            let stays = enclosed(&path.with_file_name(&target)).is_some();
            ensure!(
                stays,
                "the link {name:?} to {target:?} leaves its directory"
            );
            visit(&path, CodeArchiveEntry::Link(Path::new(&target)))
        } else {
            // Archives from Windows have no execute permissions.
            let is_executable = entry.unix_mode().is_some_and(|mode| mode & 0o111 != 0);
            let mode = if is_executable || name == "bootstrap" {
                0o755
            } else {
                0o644
            };
            let modified = entry.last_modified();
            let mut contents = (&mut entry).take(len + 1);
            let visited = visit(&path, CodeArchiveEntry::File(&mut contents, mode, modified));
            ensure!(
                contents.limit() > 0,
                "the entry {name:?} is larger than it declares"
            );
            visited
        };
        visited.with_context(|| format!("cannot read the entry {name:?}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// Entries are files, or links written as `name -> target`.
    fn zipped(entries: &[&str]) -> Vec<u8> {
        let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
        let options =
            SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
        for entry in entries {
            match entry.split_once(" -> ") {
                Some((name, target)) => zip.add_symlink(name, target, options).unwrap(),
                None => {
                    zip.start_file(*entry, options).unwrap();
                    zip.write_all(b"contents").unwrap();
                }
            }
        }
        zip.finish().unwrap().into_inner()
    }

    #[test]
    fn archives_that_escape_or_are_damaged_are_rejected() {
        for (entries, cause) in [
            (&["../a"][..], "leaves its directory"),
            (&["/etc/a"], "leaves its directory"),
            (&["a\\..\\..\\b"], "leaves its directory"),
            (&["a/b -> ../../c"], "leaves its directory"),
            (&["a -> /etc"], "leaves its directory"),
            (&["a -> .", "a/b"], "conflicts"),
            (&["a/b", "a -> ."], "conflicts"),
        ] {
            let error = format!("{:#}", check(&zipped(entries)).unwrap_err());
            assert!(error.contains(cause), "{entries:?}: {error}");
        }
        let mut archive = zipped(&["lib\\a.py", "b -> lib/a.py"]);
        assert!(check(&archive).unwrap().keys().eq(["b", "lib/a.py"]));
        let at = archive.windows(8).position(|it| it == b"contents").unwrap();
        archive[at] ^= 1;
        assert!(check(&archive).is_err());
        assert!(check(&archive[..40]).is_err());
    }

    #[test]
    fn a_directory_is_packed_reproducibly_and_unpacks_to_the_same_files() {
        let root = tempfile::tempdir().unwrap();
        let code = root.path().join("code");
        fs::create_dir_all(code.join("lib/__pycache__")).unwrap();
        fs::write(code.join("lib/a.py"), "a").unwrap();
        let first = pack(&code).unwrap();
        fs::write(code.join("lib/a.py"), "a").unwrap();
        fs::write(code.join("lib/__pycache__/a.pyc"), "cache").unwrap();
        assert_eq!(pack(&code).unwrap(), first);
        fs::write(root.path().join("code.zip"), first).unwrap();
        unpack(&root.path().join("code.zip"), &root.path().join("out")).unwrap();
        assert_eq!(fs::read(root.path().join("out/lib/a.py")).unwrap(), b"a");
    }
}
