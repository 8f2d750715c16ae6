//! Keeps the files of a destroyed volume for a while, so that an operator can restore them. Blocks.
//!
//! The directory is renamed to `destroyed TIME` beside its old name, which works on every disk. The
//! link `meta/destroyed-volumes/TIME` leads to that old name.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_files::internal::sync_directory;
use allotment_images::remove::remove_all;

use super::named_volumes::NAMED_VOLUMES;
use super::{volume_owner, volume_seal};
use crate::clock;

const INDEX: &str = "meta/destroyed-volumes";
/// On a disk that is this full, the oldest ones are deleted early.
const USED_PERMILLE_MAX: u32 = 900;

/// The kept files of a destroyed volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DestroyedVolume {
    /// In Unix time. No two of an agent's have the same.
    pub destroyed_at: u64,
    /// The directory that the volume had.
    pub original: PathBuf,
}

impl DestroyedVolume {
    /// All of an agent's, oldest first.
    pub fn list(work_dir: &Path) -> Vec<Self> {
        let links = fs::read_dir(work_dir.join(INDEX)).into_iter().flatten();
        let mut all = Vec::from_iter(links.flatten().filter_map(|link| {
            Some(Self {
                destroyed_at: link.file_name().to_str()?.parse().ok()?,
                original: work_dir.join(link.path().read_link().ok()?),
            })
        }));
        all.sort();
        all
    }

    /// The one with this [`id`](Self::id).
    pub fn find(work_dir: &Path, id: &str) -> Option<Self> {
        Self::list(work_dir).into_iter().find(|it| it.id() == id)
    }

    /// The volume's id, `@`, and the time.
    pub fn id(&self) -> String {
        format!("{}@{}", id_of(&self.original), self.destroyed_at)
    }

    pub fn directory(&self) -> PathBuf {
        // No volume's id contains a space.
        (self.original).with_file_name(format!("destroyed {}", self.destroyed_at))
    }

    /// Deletes the files for good.
    pub fn delete(&self, work_dir: &Path) -> io::Result<()> {
        remove_all(&self.directory())?;
        volume_owner::delete_record(work_dir, &self.directory())?;
        volume_seal::delete_seal(work_dir, &self.directory())?;
        fs::remove_file(work_dir.join(INDEX).join(self.destroyed_at.to_string()))
    }

    /// Records that the files of `volume` are about to be moved to the result's directory.
    pub(super) fn announce(work_dir: &Path, volume: &Path) -> io::Result<Self> {
        let (index, relative) = (
            work_dir.join(INDEX),
            volume.strip_prefix(work_dir).unwrap_or(volume),
        );
        fs::create_dir_all(&index)?;
        let mut kept = Self {
            destroyed_at: clock::now().as_millis() / 1000,
            original: volume.to_owned(),
        };
        loop {
            let link = index.join(kept.destroyed_at.to_string());
            match std::os::unix::fs::symlink(relative, link) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => kept.destroyed_at += 1,
                linked => break linked?,
            }
        }
        sync_directory(&index)?;
        volume_owner::copy_record(work_dir, volume, &kept.directory())?;
        Ok(kept)
    }

    /// Deletes those that are older than `delay`, and others while their disk is nearly full.
    pub fn collect(work_dir: &Path, delay: Duration, used_permille: fn(&Path) -> Option<u32>) {
        let now = clock::now().as_millis() / 1000;
        for kept in Self::list(work_dir) {
            let is_due = kept.destroyed_at.saturating_add(delay.as_secs()) <= now;
            let used = used_permille(&kept.directory());
            if !is_due && used.is_none_or(|used| used < USED_PERMILLE_MAX) {
                continue;
            }
            match kept.delete(work_dir) {
                Ok(()) if is_due => {
                    tracing::info!(volume = kept.id(), "a destroyed volume has expired")
                }
                Ok(()) => tracing::warn!(
                    volume = kept.id(),
                    "a destroyed volume is deleted early, because its disk is 90 % full"
                ),
                Err(error) => {
                    tracing::warn!(volume = kept.id(), %error, "cannot delete a destroyed volume");
                }
            }
        }
    }
}

/// The id of the volume in this directory.
pub(super) fn id_of(directory: &Path) -> String {
    let top = directory
        .ancestors()
        .nth(2)
        .filter(|it| it.ends_with(NAMED_VOLUMES));
    let id = top
        .or_else(|| directory.parent())
        .and_then(|it| directory.strip_prefix(it).ok());
    id.unwrap_or(directory).to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::super::sandbox::{destroy_volume, make_volume};
    use super::*;

    #[test]
    fn files_stay_until_they_expire_or_their_disk_is_full() {
        let work = tempfile::tempdir().unwrap();
        let (work, week) = (work.path(), Duration::from_secs(7 * 24 * 3600));
        for (volume, text) in [
            ("named-volumes/7/db", "a"),
            ("named-volumes/7/db", "b"),
            ("volumes/roles/r/v", "c"),
        ] {
            make_volume(work, volume).unwrap();
            destroy_volume(work, volume).unwrap();
            make_volume(work, volume).unwrap();
            fs::write(work.join(volume).join("rows"), text).unwrap();
            destroy_volume(work, volume).unwrap();
        }
        DestroyedVolume::collect(work, week, |_| Some(899));
        let kept = Vec::from_iter(DestroyedVolume::list(work).iter().map(|it| {
            assert_eq!(DestroyedVolume::find(work, &it.id()).as_ref(), Some(it));
            id_of(&it.original) + &fs::read_to_string(it.directory().join("rows")).unwrap()
        }));
        assert_eq!(kept, ["7/dba", "7/dbb", "vc"]);
        assert_eq!(super::super::named_volumes::list(work), [""; 0]);

        DestroyedVolume::collect(work, week, |it| it.parent()?.ends_with("r").then_some(900));
        assert_eq!(DestroyedVolume::list(work).len(), 2);
        DestroyedVolume::collect(work, Duration::ZERO, |_| None);
        assert!(DestroyedVolume::list(work).len() < 2);
        assert_eq!(
            fs::read_dir(work.join("volumes/roles/r")).unwrap().count(),
            0
        );
    }
}
