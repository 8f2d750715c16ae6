//! Applies one layer of an image onto those below it.
//!
//! A dedicated thread mounts the lower layers as an overlay with an empty upper directory, makes
//! that its root and unpacks there. Every path in the archive therefore resolves inside the image,
//! whatever links it traverses. The kernel records deletions and changes of lower files in the
//! upper directory, in the form that it reads when the image runs.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use ring::digest::{Context, SHA256};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags, lsetxattr, utimensat};
use serde::{Deserialize, Serialize};
use tar::EntryType;

use crate::compression::{ArchiveCompression, unpacked};

/// The size limits of one layer.
#[derive(Debug, Clone, Copy)]
pub struct LayerLimits {
    /// The unpacked size in bytes.
    pub bytes: u64,
    /// The number of files, directories and links.
    pub entries: u64,
}

impl Default for LayerLimits {
    fn default() -> Self {
        Self {
            bytes: 100 << 30,
            entries: 1_000_000,
        }
    }
}

/// The privileges with which a layer is unpacked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnpackPrivileges {
    /// Root.
    Root,
    /// Root of a user namespace, who owns every file. There are no other users, and no devices.
    User,
}

/// The result of unpacking a layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedLayer {
    /// The `sha256:…` digest of the uncompressed archive.
    pub diff_id: String,
    /// The total size of its files in bytes.
    pub bytes: u64,
}

/// Why a layer was not unpacked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LayerError {
    /// The unpacking thread did not start.
    #[error("cannot start a thread to unpack it: {0}")]
    Spawn(io::Error),
    /// The unpacking thread panicked.
    #[error("the unpacking thread panicked; this is a bug")]
    Panicked,
    /// A system call that makes the image the root directory failed.
    #[error("{action} failed: {}", error.desc())]
    Enter {
        /// The step that failed.
        action: &'static str,
        /// The cause.
        error: nix::Error,
    },
    /// The archive cannot be decoded.
    #[error("its archive is corrupt: {0}")]
    Corrupt(io::Error),
    /// The archive exceeds [`LayerLimits::entries`].
    #[error("it has more than {max} files")]
    TooManyFiles {
        /// The limit.
        max: u64,
    },
    /// An entry cannot be written.
    #[error("{} cannot be unpacked: {error}", path.display())]
    Entry {
        /// Its path in the image.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// An entry's path contains `..`.
    #[error("its entry {} points outside the image", path.display())]
    OutsideImage {
        /// Its path in the archive.
        path: PathBuf,
    },
}

/// The padding for a truncated archive: two empty end blocks, plus the rest of the last file's
/// block.
const END_LEN: u64 = 3 * 512;

/// The kernel limits an overlay mount to 500 directories and its options to one page. The store's
/// own layer takes one directory.
pub const LAYERS_MAX: usize = 499;

/// Unpacks `archive` into the directory `name` of `layers`, onto the layers in `below`, topmost
/// first. Blocks.
///
/// # Errors
/// The problem with the archive or this machine. The directory is then unusable.
pub fn apply(
    archive: File,
    layers: &Path,
    below: &[String],
    name: &str,
    (limits, privileges): (LayerLimits, UnpackPrivileges),
) -> Result<AppliedLayer, LayerError> {
    let unpack = || {
        enter(layers, below, name, privileges)?;
        let mut unpacker = LayerExtractor::new(limits, privileges);
        unpacker.read(archive)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("image-layer".to_owned());
        let unpacking = thread.spawn_scoped(scope, unpack);
        let unpacking = unpacking.map_err(LayerError::Spawn)?;
        unpacking.join().unwrap_or(Err(LayerError::Panicked))
    })
}

/// Permanently makes the image up to this layer the root of the calling thread.
fn enter(
    layers: &Path,
    below: &[String],
    name: &str,
    privileges: UnpackPrivileges,
) -> Result<(), LayerError> {
    let failed = |action: &'static str| move |error| LayerError::Enter { action, error };
    let nothing: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS)
        .map_err(failed("creating a mount namespace (which requires root)"))?;
    mount(
        nothing,
        "/",
        nothing,
        MsFlags::MS_REC | MsFlags::MS_PRIVATE,
        nothing,
    )
    .map_err(failed("making the mounts private"))?;
    // Use relative names, because the kernel truncates long option lists. After CLONE_FS, the
    // working directory is per thread.
    nix::unistd::chdir(layers).map_err(failed("entering the layer directory"))?;
    let root = if below.is_empty() {
        name.to_owned()
    } else {
        let work = format!("{name}.work");
        let merged = format!("{name}.all");
        let options = format!(
            "lowerdir={},upperdir={name},workdir={work}{}",
            below.join(":"),
            privileges.overlay_options()
        );
        mount(
            Some("overlay"),
            merged.as_str(),
            Some("overlay"),
            MsFlags::empty(),
            Some(options.as_str()),
        )
        .map_err(failed("mounting the lower layers"))?;
        merged
    };
    nix::unistd::chroot(root.as_str()).map_err(failed("entering the image"))?;
    nix::unistd::chdir("/").map_err(failed("entering the image"))
}

impl UnpackPrivileges {
    /// The overlay mount options that are needed in addition to the layers' names.
    pub const fn overlay_options(self) -> &'static str {
        match self {
            Self::Root => "",
            // Otherwise only root can write the extended attributes that mark deleted files.
            Self::User => ",userxattr",
        }
    }
}

struct LayerExtractor {
    limits: LayerLimits,
    rights: UnpackPrivileges,
    bytes: u64,
    n_entries: u64,
    /// The paths that this layer created. Its whiteouts apply only to lower layers.
    created: BTreeSet<PathBuf>,
    /// Directory times, which are set last because adding entries changes them.
    directory_times: Vec<(PathBuf, u64)>,
}

/// A reader that hashes its data.
struct HashingReader<R> {
    source: R,
    hash: Context,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.source.read(buffer)?;
        self.hash.update(buffer.get(..n).unwrap_or_default());
        Ok(n)
    }
}

impl LayerExtractor {
    fn new(limits: LayerLimits, privileges: UnpackPrivileges) -> Self {
        Self {
            limits,
            rights: privileges,
            bytes: 0,
            n_entries: 0,
            created: BTreeSet::new(),
            directory_times: Vec::new(),
        }
    }

    fn read(&mut self, mut archive: File) -> Result<AppliedLayer, LayerError> {
        let damaged = LayerError::Corrupt;
        let packing = packing_of(&mut archive).map_err(damaged)?;
        let mut stream = HashingReader {
            source: unpacked(archive, packing),
            hash: Context::new(&SHA256),
        };
        // Some tools omit an archive's end marker and the padding of its last block (umoci's
        // insert).
        let mut tar = tar::Archive::new((&mut stream).chain(io::repeat(0).take(END_LEN)));
        for entry in tar.entries().map_err(damaged)? {
            let mut entry = entry.map_err(damaged)?;
            self.n_entries += 1;
            if self.n_entries > self.limits.entries {
                let max = self.limits.entries;
                return Err(LayerError::TooManyFiles { max });
            }
            // Metadata about the archive, such as the commit that `git archive` records.
            if entry.header().entry_type() == EntryType::XGlobalHeader {
                continue;
            }
            let path = image_path(&entry.path().map_err(damaged)?)?;
            self.put(&path, &mut entry)
                .map_err(|error| LayerError::Entry { path, error })?;
        }
        for (path, seconds) in std::mem::take(&mut self.directory_times).iter().rev() {
            // A later entry may have deleted the directory.
            let _ = set_time(path, *seconds);
        }
        // Data after the end of the archive is part of its hash.
        io::copy(&mut stream, &mut io::sink()).map_err(damaged)?;
        let hash = stream.hash.finish();
        let hex: String = hash
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Ok(AppliedLayer {
            diff_id: format!("sha256:{hex}"),
            bytes: self.bytes,
        })
    }

    fn put(&mut self, path: &Path, entry: &mut tar::Entry<'_, impl Read>) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default().as_bytes();
        if let Some(hidden) = name.strip_prefix(b".wh.") {
            let directory = path.parent().unwrap_or_else(|| Path::new("/"));
            return match hidden {
                b".wh..opq" => self.apply_opaque_whiteout(directory),
                b"" => Err(io::Error::other("it is a whiteout without a name")),
                // Metadata of an obsolete file system.
                [b'.', b'w', b'h', b'.', ..] => Ok(()),
                name => self.apply_whiteout(&directory.join(OsStr::from_bytes(name))),
            };
        }
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let is_device = matches!(
            entry.header().entry_type(),
            EntryType::Char | EntryType::Block
        );
        if is_device && self.rights == UnpackPrivileges::User {
            // A container gets the devices that it needs in its own `/dev`.
            return Ok(());
        }
        self.make(path, entry)?;
        self.created.insert(path.to_owned());
        self.set_metadata(path, entry)
    }

    /// Creates the entry, replacing any existing file.
    fn make(&mut self, path: &Path, entry: &mut tar::Entry<'_, impl Read>) -> io::Result<()> {
        let kind = entry.header().entry_type();
        let is_directory = fs::symlink_metadata(path).is_ok_and(|existing| existing.is_dir());
        if kind == EntryType::Directory && is_directory {
            return Ok(());
        }
        if path != Path::new("/") {
            remove(path)?;
        }
        let link = || -> io::Result<PathBuf> {
            let link = entry.link_name()?;
            Ok(link
                .ok_or_else(|| io::Error::other("it is a link without a target"))?
                .into_owned())
        };
        let header = entry.header();
        match kind {
            EntryType::Directory => fs::create_dir(path),
            EntryType::Symlink => symlink(link()?, path),
            EntryType::Link => {
                let to = image_path(&link()?).map_err(io::Error::other)?;
                fs::hard_link(to, path)
            }
            EntryType::Char | EntryType::Block | EntryType::Fifo => {
                let kind = match kind {
                    EntryType::Char => SFlag::S_IFCHR,
                    EntryType::Block => SFlag::S_IFBLK,
                    _ => SFlag::S_IFIFO,
                };
                let major = header.device_major()?.unwrap_or(0);
                let minor = header.device_minor()?.unwrap_or(0);
                let device = makedev(major.into(), minor.into());
                Ok(mknod(path, kind, Mode::from_bits_truncate(0o600), device)?)
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.fill(path, entry)
            }
            other => Err(io::Error::other(format!(
                "it has the unsupported type {other:?}"
            ))),
        }
    }

    fn fill(&mut self, path: &Path, from: &mut impl Read) -> io::Result<()> {
        let mut options = OpenOptions::new();
        let mut file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        let mut buffer = vec![0; 128 * 1024];
        loop {
            let n = match from.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(n) => n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            self.bytes += n as u64;
            if self.bytes > self.limits.bytes {
                let max = self.limits.bytes;
                return Err(io::Error::other(format!(
                    "the layer has more than {max} bytes"
                )));
            }
            file.write_all(buffer.get(..n).unwrap_or_default())?;
        }
    }

    /// Sets owner, permissions, attributes and time, in this order, because a change of owner
    /// clears setuid bits and capabilities.
    fn set_metadata(
        &mut self,
        path: &Path,
        entry: &mut tar::Entry<'_, impl Read>,
    ) -> io::Result<()> {
        let header = entry.header();
        let kind = header.entry_type();
        if kind == EntryType::Link {
            return Ok(());
        }
        let old = header.as_old();
        let owner = number(&old.uid, header.uid())?;
        let group = number(&old.gid, header.gid())?;
        if self.rights == UnpackPrivileges::Root {
            lchown(path, Some(owner), Some(group))?;
        }
        let (mode, seconds) = (header.mode()? & 0o7777, header.mtime().unwrap_or(0));
        if kind != EntryType::Symlink {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        for extension in entry.pax_extensions()?.into_iter().flatten().flatten() {
            let name = extension
                .key()
                .ok()
                .and_then(|key| key.strip_prefix("SCHILY.xattr."));
            // Overlayfs attributes are skipped, because they would control the image's mount.
            let wanted = name.filter(|name| *name == "security.capability" || is_of_user(name));
            let Some(name) = wanted else {
                continue;
            };
            let set = lsetxattr(path, name, extension.value_bytes(), XattrFlags::empty());
            if self.rights == UnpackPrivileges::Root {
                set?;
            }
        }
        if kind == EntryType::Directory {
            self.directory_times.push((path.to_owned(), seconds));
            return Ok(());
        }
        set_time(path, seconds)
    }

    /// Deletes the lower layers' contents at `path`.
    fn apply_whiteout(&self, path: &Path) -> io::Result<()> {
        if self.created.contains(path) {
            self.apply_opaque_whiteout(path)
        } else {
            remove(path)
        }
    }

    /// Deletes the lower layers' contents of a directory.
    fn apply_opaque_whiteout(&self, directory: &Path) -> io::Result<()> {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => return Ok(()),
            Err(error) => return Err(error),
        };
        for entry in entries {
            self.apply_whiteout(&entry?.path())?;
        }
        Ok(())
    }
}

/// An entry's uid or gid. A blank field is 0, as for other tar readers.
fn number(field: &[u8], read: io::Result<u64>) -> io::Result<u32> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) {
        return Ok(0);
    }
    u32::try_from(read?).map_err(io::Error::other)
}

fn is_of_user(name: &str) -> bool {
    name.starts_with("user.") && !name.starts_with("user.overlay.")
}

/// Detects the compression from the first bytes, and rewinds.
fn packing_of(archive: &mut File) -> io::Result<ArchiveCompression> {
    use std::io::Seek;
    let mut head = Vec::new();
    Read::by_ref(archive).take(8).read_to_end(&mut head)?;
    archive.rewind()?;
    Ok(ArchiveCompression::of(&head))
}

/// The absolute path of an entry in the image.
fn image_path(path: &Path) -> Result<PathBuf, LayerError> {
    let mut resolved = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => resolved.push(name),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
            Component::ParentDir => {
                return Err(LayerError::OutsideImage {
                    path: path.to_owned(),
                });
            }
        }
    }
    Ok(resolved)
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(existing) if existing.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn set_time(path: &Path, seconds: u64) -> io::Result<()> {
    let time = Timespec {
        tv_sec: i64::try_from(seconds).unwrap_or(0),
        tv_nsec: 0,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{AppliedLayer as Applied, LayerLimits as Limits, UnpackPrivileges as Rights};
