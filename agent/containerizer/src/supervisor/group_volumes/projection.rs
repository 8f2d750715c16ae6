//! A volume of files, in the layout of Kubernetes. Blocks.
//!
//! ```text
//! ..2/app.conf        the current generation
//! ..data -> ..2       replaced by a rename
//! app.conf -> ..data/app.conf
//! ```
//!
//! Containers mount it read-only, so it holds only what the agent has put there: these entries,
//! and the mount points of nested volumes.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown, symlink};
use std::path::Path;

use allotment_images::remove::remove_all;

use super::super::error::VolumeFilesReplaceError;
use super::super::permissions::{directories_in, set_mode};
use super::super::volume_owner::chown_tree;
use super::VolumeFileOwner;
use crate::spec::shared::{VolumeFileSet, VolumeFilesSize};

const DATA: &str = "..data";
const DRAFT: &str = "..data_tmp";

/// Creates a volume unless it exists, and gives it to `owner`. A replacement that came before the
/// first task has created it for the agent's user.
pub(super) fn ensure(
    volume: &Path,
    files: &VolumeFileSet,
    owner: VolumeFileOwner,
) -> io::Result<()> {
    if !volume.exists() {
        write(volume, files, owner.is_fs_group)?;
    }
    let metadata = fs::metadata(volume)?;
    if (metadata.uid(), metadata.gid()) == (owner.uid, owner.gid) {
        return Ok(());
    }
    // The volume's own directory comes last, so that an interrupted change is repeated.
    for directory in directories_in(volume) {
        chown_tree(&directory, |_, _| (owner.uid, owner.gid))?;
    }
    chown(volume, Some(owner.uid), Some(owner.gid))
}

/// Creates a volume, or replaces all of its files at once.
pub(super) fn write(volume: &Path, files: &VolumeFileSet, group_reads: bool) -> io::Result<()> {
    if volume.exists() {
        return replace(volume, files, group_reads);
    }
    // No volume's name has a dot.
    let draft = volume.with_extension("new");
    remove_all(&draft)?;
    fs::create_dir(&draft)?;
    set_mode(&draft, 0o755)?;
    replace(&draft, files, group_reads)?;
    fs::rename(draft, volume)
}

fn replace(volume: &Path, files: &VolumeFileSet, group_reads: bool) -> io::Result<()> {
    let current = fs::read_link(volume.join(DATA)).ok();
    let number = current.and_then(|name| name.to_str()?.strip_prefix("..")?.parse::<u64>().ok());
    let generation = format!("..{}", number.unwrap_or(0) + 1);
    let metadata = fs::metadata(volume)?;
    let owner = (metadata.uid(), metadata.gid());
    // A replacement that was interrupted may have left it.
    remove_all(&volume.join(&generation))?;
    make_directory(&volume.join(&generation), owner)?;
    for (path, file) in &files.0 {
        let path = volume.join(&generation).join(path);
        make_directory(path.parent().ok_or(ErrorKind::InvalidInput)?, owner)?;
        let mut new = File::create_new(path)?;
        fchown(&new, Some(owner.0), Some(owner.1))?;
        let mode = file.mode | if group_reads { 0o440 } else { 0 };
        new.set_permissions(Permissions::from_mode(mode))?;
        new.write_all(&file.content)?;
    }
    let _ = fs::remove_file(volume.join(DRAFT));
    symlink(&generation, volume.join(DRAFT))?;
    fs::rename(volume.join(DRAFT), volume.join(DATA))?;
    let names: BTreeSet<_> = files.0.keys().filter_map(|p| p.iter().next()).collect();
    for name in &names {
        match symlink(Path::new(DATA).join(name), volume.join(name)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            other => other?,
        }
    }
    for entry in fs::read_dir(volume)? {
        let entry = entry?;
        let (name, kind) = (entry.file_name(), entry.file_type()?);
        if kind.is_symlink() && name != DATA && !names.contains(&*name) {
            fs::remove_file(entry.path())?;
        } else if kind.is_dir() && name.as_encoded_bytes().starts_with(b"..") && name != *generation
        {
            remove_all(&entry.path())?;
        }
    }
    Ok(())
}

/// Creates a directory and the missing ones above it.
fn make_directory(path: &Path, owner: (u32, u32)) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|p| !p.exists()).collect();
    for directory in missing.into_iter().rev() {
        fs::create_dir(directory)?;
        chown(directory, Some(owner.0), Some(owner.1))?;
        set_mode(directory, 0o755)?;
    }
    Ok(())
}

/// Makes `copy` a file or directory with the volume's current contents at `sub_path`. Hard links
/// preserve them when the files are replaced.
pub(super) fn snapshot(
    volume: &Path,
    sub_path: &str,
    copy: &Path,
    owner: VolumeFileOwner,
) -> io::Result<()> {
    let owner = (owner.uid, owner.gid);
    let sub_path = Path::new(sub_path);
    let from = volume.join(DATA);
    let from = from.join(sub_path.strip_prefix(DATA).unwrap_or(sub_path));
    if from.is_file() {
        return fs::hard_link(from, copy);
    }
    make_directory(copy, owner)?;
    each_file(&from, &mut |file| {
        let to = copy.join(file.strip_prefix(&from).map_err(io::Error::other)?);
        make_directory(to.parent().ok_or(ErrorKind::InvalidInput)?, owner)?;
        fs::hard_link(file, to)
    })
}

/// The total size of all volumes in a directory, except for one.
pub(super) fn size_of_others(
    files_directory: &Path,
    except: &str,
) -> Result<VolumeFilesSize, VolumeFilesReplaceError> {
    let mut size = VolumeFilesSize::default();
    for volume in directories_in(files_directory) {
        if volume.ends_with(except) || volume.extension().is_some() {
            continue;
        }
        let counted = each_file(&volume.join(DATA), &mut |file| {
            size.n_files += 1;
            size.bytes += fs::metadata(file)?.len();
            Ok(())
        });
        counted.map_err(|error| VolumeFilesReplaceError::Measure { error })?;
    }
    Ok(size)
}

/// Visits the files below a directory, which may be missing.
fn each_file(top: &Path, visit: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let mut pending = Vec::from_iter(top.is_dir().then(|| top.to_owned()));
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            match entry.file_type()?.is_dir() {
                true => pending.push(entry.path()),
                false => visit(&entry.path())?,
            }
        }
    }
    Ok(())
}
