//! Assigns each host user a range of host ids for the other users of its images.
//!
//! Files in volumes keep these ids, so an assignment is permanent. The ranges lie above 2^31, which
//! `useradd`, SSSD and systemd leave unused.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use allotment_files::internal::{FileMode, replace};

use super::super::protocol::id_map::RANGE_LEN;
use super::error::ImageProvisionError;

const FIRST: u32 = 1 << 31;
/// The last 65,536 ids include `nobody` of some systems and the invalid id.
const N_RANGES: u32 = (1 << 15) - 1;

/// The first id of each range, by the host user's uid.
type AssignedIdRanges = BTreeMap<u32, u32>;

#[derive(Debug)]
pub(super) struct IdRanges {
    file: PathBuf,
    /// Read on first use.
    assigned: Mutex<Option<AssignedIdRanges>>,
}

impl IdRanges {
    pub(super) fn new(work_dir: &Path) -> Self {
        Self {
            file: work_dir.join("meta/id-ranges.json"),
            assigned: Mutex::default(),
        }
    }

    /// The first id of this host user's range. Blocks.
    ///
    /// # Errors
    /// The file of assignments cannot be read or written, or all ranges are in use.
    pub(super) fn range_start(&self, uid: u32) -> Result<u32, ImageProvisionError> {
        self.assign(uid)
            .map_err(|error| ImageProvisionError::IdRange {
                uid,
                file: self.file.clone(),
                error,
            })
    }

    fn assign(&self, uid: u32) -> io::Result<u32> {
        let mut cached = self.assigned.lock().unwrap_or_else(PoisonError::into_inner);
        // After an error the file is read again.
        let mut assigned = cached.take().map_or_else(|| self.read(), Ok)?;
        let base = match assigned.get(&uid) {
            Some(base) => *base,
            None => {
                let base = choose_range(uid, &assigned)
                    .ok_or_else(|| io::Error::other("all ranges are in use"))?;
                assigned.insert(uid, base);
                self.write(&assigned)?;
                base
            }
        };
        *cached = Some(assigned);
        Ok(base)
    }

    fn read(&self) -> io::Result<AssignedIdRanges> {
        match fs::read(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(AssignedIdRanges::new()),
            other => Ok(serde_json::from_slice(&other?)?),
        }
    }

    fn write(&self, assigned: &AssignedIdRanges) -> io::Result<()> {
        replace(&self.file, &serde_json::to_vec(assigned)?, FileMode::Umask)
    }
}

/// Finds a free range. The search starts at one derived from the uid, so that different agents
/// normally choose the same.
fn choose_range(uid: u32, assigned: &AssignedIdRanges) -> Option<u32> {
    let used_bases: BTreeSet<u32> = assigned.values().copied().collect();
    (0..N_RANGES)
        .map(|step| FIRST + (uid % N_RANGES + step) % N_RANGES * RANGE_LEN)
        .find(|base| !used_bases.contains(base) && !(*base..base + RANGE_LEN).contains(&uid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colliding_users_get_different_ranges_and_keep_them() {
        let work_dir = tempfile::tempdir().unwrap();
        fs::create_dir(work_dir.path().join("meta")).unwrap();
        let users = [N_RANGES - 1, 2 * N_RANGES - 1];
        let ranges = IdRanges::new(work_dir.path());
        let bases = users.map(|uid| ranges.range_start(uid).unwrap());
        assert_eq!(bases, [0xFFFE_0000, FIRST]);
        let restarted = IdRanges::new(work_dir.path());
        assert_eq!(restarted.range_start(users[1]).unwrap(), FIRST);
    }
}
