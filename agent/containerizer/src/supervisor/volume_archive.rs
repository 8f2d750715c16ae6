//! A volume's files as a tar archive, with owners, modes, links, holes and extended attributes.
//! Blocks, and assumes that nothing else changes the files.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Component, Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::geteuid;
use rustix::fs::{Stat, XattrFlags, getxattr, listxattr, lsetxattr};
use rustix::io::Errno;
use tar::{Archive, Builder, Entry, EntryType, Header};

use super::sandbox::volumes::LOST_AND_FOUND;

const XATTR_PREFIX: &str = "SCHILY.xattr.";
/// For values with a line break, which the tar crate cannot read back.
const BASE64_XATTR_PREFIX: &str = "LIBARCHIVE.xattr.";
/// Linux's limit for one value, and for the list of names.
const XATTR_LEN_MAX: usize = 1 << 16;
/// The top directory's comment holds the volume's owner record. Other programs ignore comments.
const COMMENT: &str = "comment";

type PaxExtensions = Vec<(String, Vec<u8>)>;

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}

/// The extended attributes of a file other than a symbolic link.
fn xattrs(path: &Path) -> io::Result<PaxExtensions> {
    // Most files have none, and need no buffer.
    if matches!(
        listxattr(path, &mut [0_u8; 1][..]),
        Ok(0) | Err(Errno::NOTSUP)
    ) {
        return Ok(Vec::new());
    }
    let mut buffer = vec![0; XATTR_LEN_MAX];
    let len = listxattr(path, &mut buffer[..])?;
    let names = String::from_utf8_lossy(&buffer[..len]).into_owned();
    // Labels of security modules belong to the host.
    let is_portable = |name: &&str| !name.starts_with("security.") || name.ends_with(".capability");
    let read = |name| {
        let len = getxattr(path, name, &mut buffer[..])?;
        Ok((format!("{XATTR_PREFIX}{name}"), buffer[..len].to_vec()))
    };
    names
        .split_terminator('\0')
        .filter(is_portable)
        .map(read)
        .collect()
}

fn encoded((key, value): (String, Vec<u8>)) -> (String, Vec<u8>) {
    match value.contains(&b'\n') {
        true => (
            key.replacen(XATTR_PREFIX, BASE64_XATTR_PREFIX, 1),
            STANDARD_NO_PAD.encode(value).into_bytes(),
        ),
        false => (key, value),
    }
}

/// Writes the files below `top` as an archive, without sockets and devices. After an error, the
/// archive has no end marker.
pub(super) fn pack(top: &Path, record: Option<Vec<u8>>, out: &mut dyn Write) -> io::Result<()> {
    // Dropping a builder writes the end marker.
    let mut archive = std::mem::ManuallyDrop::new(Builder::new(out));
    archive.follow_symlinks(false);
    let mut comment = record.map(|record| (COMMENT.to_owned(), record));
    let mut first_names: BTreeMap<(u64, u64), PathBuf> = BTreeMap::new();
    let mut pending = vec![PathBuf::from(".")];
    while let Some(name) = pending.pop() {
        let path = top.join(&name);
        let metadata = fs::symlink_metadata(&path)?;
        let kind = metadata.file_type();
        let is_special = kind.is_socket() || kind.is_block_device() || kind.is_char_device();
        if is_special || path == top.join(LOST_AND_FOUND) {
            continue;
        }
        let own = (!kind.is_symlink()).then(|| xattrs(&path)).transpose()?;
        let mut extensions = Vec::from_iter(own.into_iter().flatten().map(encoded));
        extensions.extend(comment.take());
        archive.append_pax_extensions(
            extensions
                .iter()
                .map(|(key, value)| (key.as_str(), &value[..])),
        )?;
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        header.set_size(0);
        let inode = (metadata.dev(), metadata.ino());
        if let Some(first) = first_names.get(&inode) {
            header.set_entry_type(EntryType::Link);
            archive.append_link(&mut header, &name, first)?;
        } else if kind.is_fifo() {
            archive.append_data(&mut header, &name, io::empty())?;
        } else {
            archive.append_path_with_name(&path, &name)?;
        }
        if kind.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(name.join(entry?.file_name()));
            }
        } else if kind.is_file() && metadata.nlink() > 1 {
            first_names.entry(inode).or_insert(name);
        }
    }
    archive.finish()?;
    archive.get_mut().flush()
}

/// The attributes of one file.
#[derive(Debug)]
pub(super) struct ArchivedAttributes {
    header: Header,
    extensions: PaxExtensions,
}

impl ArchivedAttributes {
    /// Those in `stat`, and the extended ones of `path`.
    pub(super) fn of(stat: &Stat, path: Option<&Path>) -> io::Result<Self> {
        let mut header = Header::new_gnu();
        header.set_uid(stat.st_uid.into());
        header.set_gid(stat.st_gid.into());
        header.set_mode(stat.st_mode);
        header.set_mtime(u64::try_from(stat.st_mtime).unwrap_or_default());
        let extensions = path.map(xattrs).transpose()?.unwrap_or_default();
        Ok(Self { header, extensions })
    }

    fn from_entry(entry: &mut Entry<'_, &mut dyn Read>) -> io::Result<Self> {
        let mut extensions = Vec::new();
        for extension in entry.pax_extensions()?.into_iter().flatten() {
            let extension = extension?;
            let key = String::from_utf8_lossy(extension.key_bytes()).into_owned();
            if key.starts_with("GNU.sparse.") {
                return Err(invalid("sparse files need tar's option --format=gnu"));
            }
            let value = extension.value_bytes();
            extensions.push(match key.strip_prefix(BASE64_XATTR_PREFIX) {
                Some(name) => (
                    format!("{XATTR_PREFIX}{name}"),
                    STANDARD_NO_PAD.decode(value).map_err(io::Error::other)?,
                ),
                None => (key, value.to_vec()),
            });
        }
        let header = entry.header().clone();
        Ok(Self { header, extensions })
    }

    pub(super) fn apply(&self, path: &Path) -> io::Result<()> {
        let (header, is_root) = (&self.header, geteuid().is_root());
        if is_root {
            let id = |id: u64| u32::try_from(id).map_err(io::Error::other);
            lchown(path, Some(id(header.uid()?)?), Some(id(header.gid()?)?))?;
        }
        let time = TimeSpec::new(header.mtime()?.try_into().map_err(io::Error::other)?, 0);
        utimensat(
            AT_FDCWD,
            path,
            &time,
            &time,
            UtimensatFlags::NoFollowSymlink,
        )?;
        if path.is_symlink() {
            return Ok(());
        }
        for (key, value) in &self.extensions {
            let name = key.strip_prefix(XATTR_PREFIX);
            if let Some(name) = name.filter(|name| is_root || name.starts_with("user.")) {
                lsetxattr(path, name, value, XattrFlags::empty())?;
            }
        }
        fs::set_permissions(path, Permissions::from_mode(header.mode()? & 0o7777))
    }
}

/// The directories of an unpacked archive. They get their attributes last, because those may forbid
/// adding or moving files.
#[derive(Debug, Default)]
pub(super) struct UnpackedDirectories(BTreeMap<PathBuf, ArchivedAttributes>);

impl UnpackedDirectories {
    pub(super) fn owner_record(&self) -> Option<&[u8]> {
        let mut extensions = self.0.get(Path::new(""))?.extensions.iter();
        Some(&extensions.find(|(key, _)| key == COMMENT)?.1)
    }

    pub(super) fn apply(&self, top: &Path, except: &[&str]) -> io::Result<()> {
        let deepest_first = self.0.iter().rev();
        deepest_first
            .filter(|(name, _)| !except.iter().any(|excluded| name.starts_with(excluded)))
            .try_for_each(|(name, attributes)| attributes.apply(&top.join(name)))
    }
}

/// An entry's path below `top`. It passes through no symbolic link.
fn checked_name(top: &Path, entry_path: &Path) -> io::Result<PathBuf> {
    let mut name = PathBuf::new();
    for part in entry_path
        .components()
        .filter(|component| *component != Component::CurDir)
    {
        name.push(part);
        if !matches!(part, Component::Normal(_)) || top.join(&name).is_symlink() {
            return Err(invalid(format!(
                "the path {entry_path:?} may lead out of the volume"
            )));
        }
    }
    Ok(name)
}

/// Unpacks into an empty directory.
pub(super) fn unpack(input: &mut dyn Read, top: &Path) -> io::Result<UnpackedDirectories> {
    let mut archive = Archive::new(input);
    let mut directories = UnpackedDirectories::default();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let kind = entry.header().entry_type();
        if kind.is_pax_global_extensions() {
            continue;
        }
        let name = checked_name(top, &entry.path()?)?;
        let (path, attributes) = (top.join(&name), ArchivedAttributes::from_entry(&mut entry)?);
        // A directory that the archive does not list belongs to the owner of its first file.
        for parent in name.ancestors().skip(1) {
            if directories.0.contains_key(parent) {
                break;
            }
            fs::create_dir_all(top.join(parent))?;
            let (mut header, extensions) = (attributes.header.clone(), Vec::new());
            header.set_mode(0o755);
            directories
                .0
                .insert(parent.to_owned(), ArchivedAttributes { header, extensions });
        }
        match kind {
            EntryType::Directory => {
                fs::create_dir_all(path)?;
                directories.0.insert(name, attributes);
                continue;
            }
            EntryType::Fifo => nix::unistd::mkfifo(&path, Mode::S_IRWXU)?,
            EntryType::Regular | EntryType::GNUSparse | EntryType::Link | EntryType::Symlink => {
                entry.unpack_in(top)?;
            }
            _ => {
                return Err(invalid(format!(
                    "{name:?} is a device or of an unknown type"
                )));
            }
        }
        attributes.apply(&path)?;
    }
    // The reader stops after the first of the two final blocks, and also at the end of its input.
    if io::copy(archive.into_inner(), &mut io::sink())? < 512 {
        return Err(invalid("the archive is truncated"));
    }
    Ok(directories)
}
