//! Creates and destroys the directories of persistent volumes.
//!
//! The root of a MOUNT disk belongs to the operator: it is emptied, never removed. While it may
//! hold a volume's files, the marker `meta/disks/ROOT/in-use` exists. Without the marker, any files
//! there are foreign data, and the agent does not start.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use allotment_images::remove::remove_all;
use allotment_proto::allot::VolumeSeal;
use nix::unistd::{getegid, geteuid};

use super::super::destroyed_volumes::DestroyedVolume;
use super::super::{permissions, volume_owner, volume_seal};
use crate::spec::volumes::is_mount_root;

/// Belongs to the file system.
pub(in super::super) const LOST_AND_FOUND: &str = "lost+found";

/// Creates an empty directory for a volume. Any files there were left by a destroyed volume and are
/// deleted.
pub fn make_volume(work_dir: &Path, directory: &str) -> io::Result<()> {
    // Keep the seal: a move seals its destination before the volume is created.
    delete_files(work_dir, directory)?;
    let volume = work_dir.join(directory);
    ensure_volume(work_dir, &volume)?;
    remove_all(&tombstone(work_dir, &volume))
}

/// An empty directory that says that a volume had files when it was destroyed.
fn tombstone(work_dir: &Path, volume: &Path) -> PathBuf {
    volume_seal::seal_path(work_dir, volume).with_extension("destroyed")
}

/// Like [`make_volume`], for a volume that the agent may have had before. It keeps the files, unless
/// their deletion had begun.
pub fn restore_volume(work_dir: &Path, directory: &str) -> io::Result<()> {
    let volume = work_dir.join(directory);
    let has_data = match is_mount_root(&volume) {
        true => fs::metadata(in_use_marker(work_dir, &volume)).is_ok_and(|it| it.len() == 0),
        false => volume.is_dir(),
    };
    if has_data {
        return Ok(());
    }
    // A registry from before a move still has the volume here, and its owner must not start empty.
    if tombstone(work_dir, &volume).exists() {
        let locked = volume_seal::LockedVolume::lock(work_dir.to_owned(), volume);
        locked
            .map_err(io::Error::other)?
            .set_seal(VolumeSeal::Incomplete)?;
    }
    make_volume(work_dir, directory)
}

/// Ensures that a volume's directory and marker exist, even after a crash.
pub(in super::super) fn ensure_volume(work_dir: &Path, volume: &Path) -> io::Result<()> {
    if !is_mount_root(volume) {
        volume.parent().map(permissions::make_private).transpose()?;
        return fs::create_dir_all(volume);
    }
    let marker = in_use_marker(work_dir, volume);
    if !marker.exists() {
        marker.parent().map(fs::create_dir_all).transpose()?;
        fs::File::create(marker)?.sync_all()?;
    }
    Ok(())
}

/// Destroys a volume. Unless it is a MOUNT disk, it is renamed first, so that a later volume of
/// that name never sees its files, and complete files are kept for a while.
pub fn destroy_volume(work_dir: &Path, directory: &str) -> io::Result<()> {
    let volume = work_dir.join(directory);
    let has_files = fs::read_dir(&volume).is_ok_and(|mut it| it.next().is_some());
    let is_complete = volume_seal::require_complete(work_dir, &volume).is_ok();
    // The next volume on a MOUNT disk has the same path, so only a move leaves a tombstone there.
    let is_leaving =
        volume_seal::read_seal(work_dir, &volume).is_ok_and(|it| it == VolumeSeal::Leaving);
    if has_files && (is_leaving || !is_mount_root(&volume)) {
        // A full disk must not prevent the deletion.
        if let Err(error) = fs::create_dir_all(tombstone(work_dir, &volume)) {
            tracing::warn!(directory, %error, "cannot record that a volume is destroyed");
        }
    }
    if has_files && is_complete && !volume.is_symlink() && !is_mount_root(&volume) {
        match DestroyedVolume::announce(work_dir, &volume) {
            Ok(kept) => fs::rename(&volume, kept.directory())?,
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                tracing::warn!(
                    directory,
                    "a destroyed volume is not kept, because the disk is full"
                );
            }
            Err(error) => return Err(error),
        }
    }
    delete_files(work_dir, directory)?;
    volume_seal::delete_seal(work_dir, &volume)
}

fn delete_files(work_dir: &Path, directory: &str) -> io::Result<()> {
    let volume = work_dir.join(directory);
    volume_owner::delete_record(work_dir, &volume)?;
    if is_mount_root(&volume) {
        // A marker that is not empty says that the deletion has begun. It needs no disk space.
        if let Ok(marker) = fs::File::options()
            .write(true)
            .open(in_use_marker(work_dir, &volume))
        {
            marker.set_len(1)?;
            marker.sync_all()?;
        }
        reset_mount_root(&volume)?;
        return match fs::remove_file(in_use_marker(work_dir, &volume)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            other => other,
        };
    }
    let mut destroyed = volume.clone().into_os_string();
    // No volume's id contains a space.
    destroyed.push(" destroyed");
    let destroyed = PathBuf::from(destroyed);
    // Left by a run that exited during the deletion.
    remove_all(&destroyed)?;
    match fs::rename(&volume, &destroyed) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        other => other?,
    }
    remove_all(&destroyed)
}

/// Whether the root of a MOUNT disk has files that no volume of this agent put there.
pub fn has_foreign_files(work_dir: &Path, root: &Path) -> io::Result<bool> {
    if in_use_marker(work_dir, root).exists() {
        return Ok(false);
    }
    let mut entries = fs::read_dir(root)?.flatten();
    Ok(entries.any(|entry| entry.file_name() != LOST_AND_FOUND))
}

fn in_use_marker(work_dir: &Path, root: &Path) -> PathBuf {
    volume_owner::disk_records(work_dir, root).join("in-use")
}

/// Resets the owner and permissions of a MOUNT disk's root, and empties it.
fn reset_mount_root(root: &Path) -> io::Result<()> {
    let (uid, gid) = (geteuid(), getegid());
    let take_ownership = |directory: &Path| {
        std::os::unix::fs::chown(directory, Some(uid.as_raw()), Some(gid.as_raw()))?;
        permissions::remove_acls(directory)?;
        permissions::set_mode(directory, permissions::PRIVATE)
    };
    match take_ownership(root) {
        // An agent without root may have only write access.
        Err(error) if error.kind() == ErrorKind::PermissionDenied && !uid.is_root() => {}
        other => other?,
    }
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if entry.file_name() != LOST_AND_FOUND || !entry.file_type()?.is_dir() {
            remove(&entry)?;
        } else if take_ownership(&entry.path()).is_ok() {
            fs::read_dir(entry.path())?.try_for_each(|child| remove(&child?))?;
        }
    }
    Ok(())
}

/// Removes a directory entry without following symlinks.
pub(in super::super) fn remove(entry: &fs::DirEntry) -> io::Result<()> {
    if entry.file_type()?.is_dir() {
        remove_all(&entry.path())
    } else {
        fs::remove_file(entry.path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_mount_disk_keeps_its_files_unless_their_deletion_had_begun() {
        let [work_dir, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (root, file) = (
            format!("{}/", disk.path().display()),
            disk.path().join("file"),
        );
        make_volume(work_dir.path(), &root).unwrap();
        fs::write(&file, "kept").unwrap();
        restore_volume(work_dir.path(), &root).unwrap();
        assert!(file.exists());

        // The deletion fails, because the disk is away.
        let away = work_dir.path().join("away");
        fs::rename(disk.path(), &away).unwrap();
        destroy_volume(work_dir.path(), &root).unwrap_err();
        fs::rename(&away, disk.path()).unwrap();
        restore_volume(work_dir.path(), &root).unwrap();
        assert!(!file.exists());
    }

    #[test]
    fn a_destroyed_volume_is_restored_sealed_also_after_its_files_are_collected() {
        let work = tempfile::tempdir().unwrap();
        let (work_dir, directory) = (work.path(), "volumes/roles/eng/data");
        let volume = work_dir.join(directory);
        restore_volume(work_dir, directory).unwrap();
        volume_seal::check_unsealed(work_dir, &volume).unwrap();
        fs::write(volume.join("file"), "moved").unwrap();
        destroy_volume(work_dir, directory).unwrap();
        DestroyedVolume::collect(work_dir, std::time::Duration::ZERO, |_| Some(1000));
        assert!(DestroyedVolume::list(work_dir).is_empty());
        restore_volume(work_dir, directory).unwrap();
        volume_seal::check_unsealed(work_dir, &volume).unwrap_err();
    }

    #[test]
    fn a_volume_made_again_under_its_name_is_empty() {
        let work_dir = tempfile::tempdir().unwrap();
        let file = work_dir.path().join("volumes/roles/eng web/data/file");
        let neighbour = "volumes/roles/eng web/data.destroyed";
        make_volume(work_dir.path(), neighbour).unwrap();
        make_volume(work_dir.path(), "volumes/roles/eng web/data").unwrap();
        fs::write(&file, "kept").unwrap();
        destroy_volume(work_dir.path(), "volumes/roles/eng web/data").unwrap();
        assert!(!file.exists());
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "of an earlier one").unwrap();
        make_volume(work_dir.path(), "volumes/roles/eng web/data").unwrap();
        assert!(file.parent().unwrap().exists() && !file.exists());
        assert!(work_dir.path().join(neighbour).exists());
    }
}
