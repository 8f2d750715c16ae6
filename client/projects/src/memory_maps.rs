//! Finds the files that an executor's caller may have written through a memory map, which causes
//! no event.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use crate::files::FileStamp;
use crate::open_files::{may_have_maps_below, written_maps_below};

/// A larger memory map is read again only if its time has changed.
const COMPARED_LEN_MAX: u64 = 16 << 20;
/// Its type in `statfs`.
const TMPFS: u32 = 0x0102_1994;

/// The writable memory maps of one process.
#[derive(Debug)]
pub(crate) struct MemoryMaps {
    process: u32,
    /// Each file, with the stamp that it had when it was last written to the disk.
    synced: BTreeMap<PathBuf, Option<FileStamp>>,
}

impl MemoryMaps {
    pub(crate) const fn of(process: u32) -> Self {
        Self {
            process,
            synced: BTreeMap::new(),
        }
    }

    /// Looks for those below `root` again.
    pub(crate) fn refresh(&mut self, root: &Path) {
        let paths =
            may_have_maps_below(self.process, root).then(|| written_maps_below(self.process, root));
        let with_stamp = |path: PathBuf| (path.clone(), self.synced.get(&path).copied().flatten());
        self.synced = paths.into_iter().flatten().map(with_stamp).collect();
    }

    /// Those that may have changed since the last call. `len_of` knows the ones that matter.
    pub(crate) fn take_changed(
        &mut self,
        root: &Path,
        len_of: impl Fn(&Path) -> Option<u64>,
    ) -> Vec<PathBuf> {
        let changed = self.synced.iter_mut().filter_map(|(path, synced)| {
            (len_of(path)? <= COMPARED_LEN_MAX
                || has_changed(&root.join(path), synced).unwrap_or(true))
            .then(|| path.clone())
        });
        changed.collect()
    }
}

/// Only a write to a page that is on a disk changes the file's time, so this also syncs the file.
fn has_changed(path: &Path, synced: &mut Option<FileStamp>) -> Option<bool> {
    let file = File::open(path).ok()?;
    let stamp = Some(FileStamp::of(&file).ok()?);
    let is_in_memory = u32::try_from(rustix::fs::fstatfs(&file).ok()?.f_type) == Ok(TMPFS);
    let has_changed = std::mem::replace(synced, stamp) != stamp;
    if has_changed {
        file.sync_data().ok()?;
    }
    Some(is_in_memory || has_changed)
}
