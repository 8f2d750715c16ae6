//! Limits the spool, so that it fits on every replica and no team can take all of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_framework_sdk::runtime::now;
use allotment_framework_sdk::runtime::replication::{DiskSpace, ReplicatedDirectory};
use allotment_types::Timestamp;

use crate::internal::table::ROWS_SPOOL;

/// The space that the spool leaves on each replica's disk, for the database and for a master.
const RESERVE: u64 = 256 << 20;
/// The file in a spool directory that names the team that is charged for it.
pub(super) const TEAM_FILE: &str = "team";
/// The usage is measured again after this long, or before anything is rejected.
const USAGE_AGE_MAX: Duration = Duration::from_secs(60);
/// A file takes at least one block, so that empty ones cannot use up the inodes.
const BLOCK: u64 = 4096;

/// The space that a file of this length takes.
pub(super) fn on_disk(len: u64) -> u64 {
    len.max(1).next_multiple_of(BLOCK)
}

/// Why files do not fit into the spool.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SpoolFull {
    #[error(
        "the queue's disk has less than {} MiB free; remove completed jobs whose output you have \
         fetched",
        RESERVE >> 20
    )]
    Disk,
    #[error(
        "the spool would exceed the {} MiB that its smallest replica has room for; remove completed \
         jobs whose output you have fetched, or ask an operator for a larger disk",
        .room >> 20
    )]
    Replica { room: u64 },
    #[error(
        "the spooled files of {team} would exceed a team's limit of {} MiB; remove completed jobs \
         whose output you have fetched, or ask an operator to raise --team-spool-limit",
        .limit >> 20
    )]
    Team { team: String, limit: u64 },
}

/// The bytes in the spool. It counts additions at once, and deletions at the next measurement.
#[derive(Debug, Default)]
struct SpoolUsage {
    total: u64,
    by_team: BTreeMap<String, u64>,
    measured_at: Option<Timestamp>,
}

/// The disks' room for the spool.
#[derive(Debug, Clone, Copy)]
struct SpoolRoom {
    /// The free space on the leader.
    free: u64,
    /// The smallest capacity of another replica.
    peer_capacity: Option<u64>,
    /// The operator's limit for each team. By default it is half of the room.
    team_limit: Option<u64>,
}

impl SpoolUsage {
    fn add(&mut self, team: Option<&str>, len: u64) {
        self.total += len;
        if let Some(team) = team {
            *self.by_team.entry(team.to_owned()).or_default() += len;
        }
    }

    fn check(&self, room: SpoolRoom, team: Option<&str>, len: u64) -> Result<(), SpoolFull> {
        let own = room.free.saturating_add(self.total);
        let total_max = own
            .min(room.peer_capacity.unwrap_or(own))
            .saturating_sub(RESERVE);
        let limit = room.team_limit.unwrap_or(total_max / 2);
        let used = |team| self.by_team.get(team).copied().unwrap_or_default();
        if room.free < RESERVE.saturating_add(len) {
            Err(SpoolFull::Disk)
        } else if self.total.saturating_add(len) > total_max {
            Err(SpoolFull::Replica { room: total_max })
        } else if let Some(team) = team.filter(|team| used(*team).saturating_add(len) > limit) {
            let team = team.to_owned();
            Err(SpoolFull::Team { team, limit })
        } else {
            Ok(())
        }
    }

    fn measure(root: &Path) -> Self {
        let mut usage = Self {
            measured_at: Some(now()),
            ..Self::default()
        };
        for entry in fs::read_dir(root).into_iter().flatten().flatten() {
            usage.add(
                team_of(&entry.path()).as_deref(),
                size_of_tree(entry.path()),
            );
        }
        usage
    }
}

fn team_of(directory: &Path) -> Option<String> {
    fs::read_to_string(directory.join(TEAM_FILE)).ok()
}

fn size_of_tree(root: PathBuf) -> u64 {
    let (mut size, mut pending) = (0, vec![root]);
    while let Some(path) = pending.pop() {
        let Ok(metadata) = fs::symlink_metadata(&path) else {
            continue;
        };
        size += on_disk(metadata.len());
        if metadata.is_dir() {
            let entries = fs::read_dir(&path).into_iter().flatten().flatten();
            pending.extend(entries.map(|entry| entry.path()));
        }
    }
    size
}

/// The spool of one term.
#[derive(Debug)]
pub(crate) struct SpoolSpace {
    pub(super) directory: ReplicatedDirectory,
    root: PathBuf,
    team_limit: Option<u64>,
    usage: Mutex<SpoolUsage>,
    submitted: Mutex<BTreeSet<String>>,
    uploads: Mutex<BTreeMap<String, Timestamp>>,
}

impl SpoolSpace {
    pub(super) fn new(directory: ReplicatedDirectory, root: &str, team_limit: Option<u64>) -> Self {
        Self {
            directory,
            root: root.into(),
            team_limit,
            usage: Mutex::default(),
            submitted: Mutex::default(),
            uploads: Mutex::default(),
        }
    }

    /// The directories whose submission has arrived, so that no upload still needs them.
    pub(super) fn submitted(&self) -> MutexGuard<'_, BTreeSet<String>> {
        (self.submitted.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// The directories that have received files since their last submission, and when.
    pub(super) fn uploads(&self) -> MutexGuard<'_, BTreeMap<String, Timestamp>> {
        (self.uploads.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn on_upload(&self, name: &str) {
        // A submission takes its rows out of the spool without naming it as its own.
        if !name.starts_with(ROWS_SPOOL) {
            self.uploads().insert(name.to_owned(), now());
        }
    }

    pub(super) fn on_submitted(&self, names: Vec<String>) {
        for name in &names {
            self.uploads().remove(name);
        }
        self.submitted().extend(names);
    }

    /// Adds the directories that jobs use to [`Self::submitted`], and forgets deleted ones. Blocks.
    pub(super) fn update_submitted(&self, used: &BTreeSet<String>) {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        let mut submitted = self.submitted();
        *submitted = entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| used.contains(name) || submitted.contains(name))
            .collect();
    }

    /// Makes room for `len` more bytes in a cluster's spool directory. The first team that writes
    /// to a directory is charged for all of it. Blocks.
    pub(super) fn admit(
        &self,
        directory: &Path,
        team: Option<&str>,
        len: u64,
    ) -> Result<(), SpoolFull> {
        let charged = team_of(directory);
        let room = SpoolRoom {
            free: DiskSpace::of(&self.root).free_bytes.unwrap_or(u64::MAX),
            peer_capacity: self.directory.smallest_peer_capacity(),
            team_limit: self.team_limit,
        };
        let team = charged.as_deref().or(team);
        let mut usage = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        let is_fresh = usage
            .measured_at
            .is_some_and(|at| now().since(at) < USAGE_AGE_MAX);
        if !is_fresh || usage.check(room, team, len).is_err() {
            *usage = SpoolUsage::measure(&self.root);
        }
        usage.check(room, team, len)?;
        usage.add(team, len);
        if let Some(team) = team.filter(|_| charged.is_none()) {
            // The files that follow meet the same error, and report it.
            let _reported = super::spool_dir::create_dir_durably(directory)
                .and_then(|()| fs::write(directory.join(TEAM_FILE), team));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_sequence_of_uploads_fills_a_replica_or_gives_one_team_more_than_half() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let [own, peer] = [(); 2].map(|()| rng.u64(..4 << 30));
            let (mut usage, mut stored) = (SpoolUsage::default(), BTreeMap::<_, u64>::new());
            for _ in 0..100 {
                let total: u64 = stored.values().sum();
                let room = SpoolRoom {
                    free: own - total,
                    peer_capacity: Some(peer),
                    team_limit: None,
                };
                let (team, len) = (
                    rng.choice([None, Some("a"), Some("b")]).unwrap(),
                    rng.u64(1..200 << 20),
                );
                let spool_max = own.min(peer).saturating_sub(RESERVE);
                let of_team = stored.get(&team).unwrap_or(&0) + len;
                let fits = total + len <= spool_max && (team.is_none() || of_team <= spool_max / 2);
                assert_eq!(usage.check(room, team, len).is_ok(), fits, "seed {seed}");
                if fits {
                    usage.add(team, len);
                    stored.insert(team, of_team);
                }
            }
        }
    }
}
