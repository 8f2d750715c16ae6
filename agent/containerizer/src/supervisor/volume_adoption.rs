//! Turns a persistent volume into a named one, so that several tasks can mount it. Blocks.
//!
//! The directory is renamed, so nothing is copied, and a running task keeps its mount. A link takes
//! its place: a task that holds the persistent volume finds the same data, and destroying that volume
//! removes only the link.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use nix::unistd::geteuid;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::volume_seal::{self, SealError};
use super::{permissions, volume_owner};
use crate::spec::ContainerLaunch;
use crate::spec::confinement::MountSource;

/// From `volumes/roles/ROLE` to the work directory.
const UP: &str = "../../..";

#[derive(Debug, thiserror::Error)]
pub(crate) enum AdoptionError {
    #[error(transparent)]
    Sealed(#[from] SealError),
    #[error("it belongs to another host user; run both services as the same one")]
    OtherUser,
    #[error("it has already become {}", .0.display())]
    AlreadyAdopted(PathBuf),
    #[error("the named volume has other data; export it, and remove it with `allot volume rm`")]
    Occupied,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The named volume that a persistent one has become.
pub fn adopter(work_dir: &Path, persistent: &Path) -> Option<PathBuf> {
    let link = fs::read_link(persistent).ok()?;
    Some(work_dir.join(link.strip_prefix(UP).ok()?))
}

/// Mounts the named volumes in the place of the persistent ones that they have adopted, so that the
/// data has one owner record and one seal.
pub(super) fn follow(launch: &mut ContainerLaunch, work_dir: &Path) {
    for volume in &mut launch.confinement.volumes {
        if let Some(MountSource::Persistent(path)) = &mut volume.source
            && let Some(named) = adopter(work_dir, path.as_ref())
        {
            *path = named.to_string_lossy().into_owned();
        }
    }
}

fn has_files(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}

/// Makes `persistent` the named volume of the host user `uid` at `named`, unless it is that already.
pub(super) fn adopt(
    work_dir: &Path,
    persistent: &Path,
    (named, uid): (&Path, u32),
) -> Result<(), AdoptionError> {
    static ADOPTING: Mutex<()> = Mutex::new(());
    let _adopting = ADOPTING.lock().unwrap_or_else(PoisonError::into_inner);
    match adopter(work_dir, persistent) {
        Some(other) if other != named => return Err(AdoptionError::AlreadyAdopted(other)),
        Some(_) => return Ok(()),
        None => {}
    }
    volume_seal::check_unsealed(work_dir, persistent)?;
    volume_seal::check_unsealed(work_dir, named)?;
    let (has_data, is_occupied) = (has_files(persistent), has_files(named));
    if !persistent.try_exists()? || (is_occupied && !has_data) {
        return Ok(());
    }
    let owner = volume_owner::last_host_user(work_dir, persistent);
    // Another user's empty volume is left alone too, because that user may still write to it.
    if owner.unwrap_or_else(|| geteuid().as_raw()) != uid {
        return if has_data {
            Err(AdoptionError::OtherUser)
        } else {
            Ok(())
        };
    }
    if is_occupied {
        return Err(AdoptionError::Occupied);
    }
    named.parent().map(permissions::make_private).transpose()?;
    volume_owner::copy_record(work_dir, persistent, named)?;
    Ok(exchange_for_link(work_dir, persistent, named)?)
}

/// One exchange moves the data and leaves the link, so that a crash separates neither.
fn exchange_for_link(work_dir: &Path, persistent: &Path, named: &Path) -> io::Result<()> {
    match fs::symlink_metadata(named) {
        Ok(found) if found.is_dir() => fs::remove_dir(named)?,
        Ok(_) => fs::remove_file(named)?,
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let relative = named.strip_prefix(work_dir).map_err(io::Error::other)?;
    std::os::unix::fs::symlink(Path::new(UP).join(relative), named)?;
    renameat_with(CWD, persistent, CWD, named, RenameFlags::EXCHANGE)?;
    let mut parents = [persistent, named].into_iter().filter_map(Path::parent);
    parents.try_for_each(|parent| fs::File::open(parent)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::super::sandbox::volumes::{destroy_volume, make_volume};
    use super::*;

    const VOLUME: &str = "volumes/roles/db/services#pg#1";

    #[test]
    fn both_names_have_the_data_and_it_outlives_the_persistent_volume() {
        let work_dir = tempfile::tempdir().unwrap();
        let (work_dir, uid) = (work_dir.path(), geteuid().as_raw());
        let [persistent, named, other] =
            [VOLUME, "named-volumes/1/pg", "named-volumes/1/other"].map(|it| work_dir.join(it));
        make_volume(work_dir, VOLUME).unwrap();
        adopt(work_dir, &persistent, (&named, uid + 1)).unwrap();
        assert_eq!(adopter(work_dir, &persistent), None);
        fs::write(persistent.join("rows"), "kept").unwrap();
        fs::create_dir_all(other.join("earlier")).unwrap();
        let to = |named, uid| adopt(work_dir, &persistent, (named, uid));
        assert!(matches!(to(&named, uid + 1), Err(AdoptionError::OtherUser)));
        assert!(matches!(to(&other, uid), Err(AdoptionError::Occupied)));
        // An attempt that crashed has left its link.
        std::os::unix::fs::symlink("nowhere", &named).unwrap();
        for _ in 0..2 {
            to(&named, uid).unwrap();
        }
        assert!(matches!(
            to(&other, uid),
            Err(AdoptionError::AlreadyAdopted(_))
        ));
        assert_eq!(fs::read(persistent.join("rows")).unwrap(), b"kept");
        destroy_volume(work_dir, VOLUME).unwrap();
        to(&named, uid).unwrap();
        assert_eq!(fs::read(named.join("rows")).unwrap(), b"kept");
    }
}
