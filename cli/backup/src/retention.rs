//! The names of the backups in a directory, and the choice of those to delete. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use jiff::Timestamp;
use jiff::civil::DateTime;

use crate::manifest::{BackupManifest, BackupPart, BackupPartKind};

const PREFIX: &str = "allot-";
/// UTC, so that the names sort by time.
const TIME_FORMAT: &str = "%Y-%m-%dT%H%M%SZ";
const COMPLETE: &str = ".backup";
const PARTIAL: &str = ".partial.backup";

/// The file name of a backup that started at `time`.
pub(crate) fn file_name(time: Timestamp, is_complete: bool) -> String {
    let suffix = if is_complete { COMPLETE } else { PARTIAL };
    format!("{PREFIX}{}{suffix}", time.strftime(TIME_FORMAT))
}

fn is_backup(name: &str) -> bool {
    let time = name
        .strip_suffix(PARTIAL)
        .or_else(|| name.strip_suffix(COMPLETE));
    time.and_then(|time| time.strip_prefix(PREFIX))
        .is_some_and(|time| DateTime::strptime(TIME_FORMAT, time).is_ok())
}

/// Whether a backup with this name has all its parts.
pub(crate) fn is_complete(name: &str) -> bool {
    !name.ends_with(PARTIAL)
}

/// What the verification of a backup has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BackupCondition {
    Intact(BackupManifest),
    Damaged,
    /// It may be intact, for example with another passphrase.
    Unknown,
}

/// What the running cluster knows of its past.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterHistory<'a> {
    /// The backup that has just been taken.
    pub(crate) latest: &'a BackupManifest,
    /// The ids of the backups that the masters have recorded.
    pub(crate) recorded: &'a BTreeSet<String>,
}

/// How a backup relates to the running cluster. Only a newer one of the same lineage replaces it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lineage {
    /// The cluster's state descends from it.
    Current,
    /// It is of the cluster with this id.
    OtherCluster(String),
    /// The masters lack its record, which has this id. No other backup is known to follow it.
    Unrecorded(String),
    /// It has these replica groups, by framework, and the cluster no longer does.
    OtherGroups(BTreeMap<String, String>),
}

impl ClusterHistory<'_> {
    /// A backup of release 0.3.0 or earlier has neither an id nor groups, and counts as current.
    pub(crate) fn lineage(self, backup: &BackupManifest) -> Lineage {
        if backup.cluster_id != self.latest.cluster_id {
            return Lineage::OtherCluster(backup.cluster_id.clone());
        }
        if let Some(id) = backup.id.as_ref().filter(|it| !self.recorded.contains(*it)) {
            return Lineage::Unrecorded(id.clone());
        }
        let mut groups = backup.replica_groups.clone();
        groups.retain(|name, id| self.latest.replica_groups.get(name) != Some(id));
        match groups.is_empty() {
            true => Lineage::Current,
            false => Lineage::OtherGroups(groups),
        }
    }
}

impl Lineage {
    pub(crate) fn reason_to_keep(&self) -> Option<String> {
        match self {
            Self::Current => None,
            Self::OtherCluster(id) => Some(format!("it is a backup of another cluster, {id}")),
            Self::Unrecorded(_) => Some(
                "the masters have no record of it: their disk may have gone back to an earlier \
                 state, and lost changes that this backup has"
                    .to_owned(),
            ),
            Self::OtherGroups(groups) => Some(format!(
                "it is from before a forced start or the removal of {}",
                Vec::from_iter(groups.keys().map(String::as_str)).join(" and ")
            )),
        }
    }
}

/// What a newer backup must have to replace this part. Another secret replaces none.
fn identity(part: &BackupPart) -> String {
    match part.kind {
        BackupPartKind::Keys => part.sha256.clone(),
        _ => part.path.clone(),
    }
}

/// The backups of a directory that are not among the newest `keep`.
#[derive(Debug, Default)]
pub(crate) struct OldBackups {
    pub(crate) expired: Vec<String>,
    pub(crate) needed: Vec<String>,
}

/// Sorts the old backups among a directory's `names`.
///
/// `written`, the latest backup, counts as the newest, even if the clock went back. Each lineage's
/// newest complete backup that is intact always stays, and so does every later one with the newest
/// copy of a part. So neither partial or damaged ones nor those of a cluster that has lost data can
/// displace them. A backup whose condition is unknown may be one of these, and stays too. Other files
/// are never selected.
pub(crate) fn old_backups(
    mut names: Vec<String>,
    (written, history): (&str, ClusterHistory<'_>),
    keep: NonZeroUsize,
    verify: &mut dyn FnMut(&str) -> BackupCondition,
) -> OldBackups {
    names.retain(|name| is_backup(name));
    if names.len() <= keep.get() {
        return OldBackups::default();
    }
    names.sort_by(|a, b| (b == written, b).cmp(&(a == written, a)));
    let (mut kept_parts, mut with_complete) = (BTreeSet::new(), BTreeSet::new());
    let mut old = OldBackups::default();
    for (n, name) in names.into_iter().enumerate() {
        let condition = if name == written {
            BackupCondition::Intact(history.latest.clone())
        } else if n + 1 >= keep.get() || !with_complete.contains(&Lineage::Current) {
            // The last one that stays may replace the first old one of another lineage.
            verify(&name)
        } else {
            // Verifying takes long, and this one stays in any case.
            continue;
        };
        let is_needed = match condition {
            BackupCondition::Intact(it) => match history.lineage(&it) {
                lineage if with_complete.contains(&lineage) => false,
                lineage if is_complete(&name) => with_complete.insert(lineage),
                lineage => {
                    let n_before = kept_parts.len();
                    let of_lineage = |part| (lineage.clone(), identity(part));
                    kept_parts.extend(it.parts.iter().map(of_lineage));
                    kept_parts.len() > n_before
                }
            },
            BackupCondition::Unknown => true,
            BackupCondition::Damaged => false,
        };
        match (n >= keep.get(), is_needed) {
            (true, true) => old.needed.push(name),
            (true, false) => old.expired.push(name),
            (false, _) => {}
        }
    }
    old
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expired(
        names: Vec<String>,
        written: (&str, ClusterHistory<'_>),
        keep: NonZeroUsize,
        verify: &mut dyn FnMut(&str) -> BackupCondition,
    ) -> Vec<String> {
        old_backups(names, written, keep, verify).expired
    }

    fn after(latest: &BackupManifest) -> ClusterHistory<'_> {
        static NONE: BTreeSet<String> = BTreeSet::new();
        let recorded = &NONE;
        ClusterHistory { latest, recorded }
    }

    fn name(second: i64, is_complete: bool) -> String {
        file_name(Timestamp::from_second(second).unwrap(), is_complete)
    }

    fn manifest(cluster: &str, frameworks: &[&str]) -> BackupManifest {
        let part = BackupPart::new;
        let frameworks = (frameworks.iter()).map(|name| part(BackupPartKind::Framework, name));
        BackupManifest {
            cluster_id: cluster.to_owned(),
            parts: Vec::from_iter(frameworks.chain([part(BackupPartKind::Registry, "")])),
            ..BackupManifest::default()
        }
    }

    fn expired_of(names: &[String], written: &str, keep: usize) -> Vec<String> {
        expired(
            names.to_vec(),
            (written, after(&manifest("a", &[]))),
            keep.try_into().unwrap(),
            &mut |_| BackupCondition::Intact(manifest("a", &[])),
        )
    }

    #[test]
    fn only_the_oldest_backups_expire() {
        assert_eq!(name(61, true), "allot-1970-01-01T000101Z.backup");
        let other = "allot-before-upgrade.backup".to_owned();
        let all = [name(3, true), other, name(1, true), name(2, true)];
        assert_eq!(expired_of(&all, &all[0], 2), [name(1, true)]);
    }

    #[test]
    fn partial_backups_never_displace_the_last_complete_one() {
        let all = [name(1, true), name(2, true), name(3, false), name(4, false)];
        assert_eq!(
            expired_of(&all, &all[3], 1),
            [name(3, false), name(1, true)]
        );
    }

    #[test]
    fn damaged_backups_never_displace_the_last_intact_one() {
        let all = [name(1, true), name(2, true), name(3, true), name(4, false)];
        let mut verify = |it: &str| match it == all[2] {
            true => BackupCondition::Damaged,
            false => BackupCondition::Intact(manifest("a", &[])),
        };
        let expired = expired(
            all.to_vec(),
            (&all[3], after(&manifest("a", &[]))),
            NonZeroUsize::MIN,
            &mut verify,
        );
        assert_eq!(expired, [name(3, true), name(1, true)]);
    }

    #[test]
    fn no_backup_that_cannot_be_verified_expires() {
        let all = [name(1, true), name(2, false), name(3, true), name(4, true)];
        let mut verify = |_: &str| BackupCondition::Unknown;
        let expired = expired(
            all.to_vec(),
            (&all[3], after(&manifest("a", &[]))),
            NonZeroUsize::MIN,
            &mut verify,
        );
        assert_eq!(expired, [""; 0]);
    }

    #[test]
    fn an_earlier_cluster_keeps_its_newest_and_its_newest_complete_backup() {
        let all =
            [(1, true), (2, true), (3, false), (4, false), (5, true)].map(|(n, it)| name(n, it));
        let mut verify = |_: &str| BackupCondition::Intact(manifest("earlier", &[]));
        let expired = expired(
            all.to_vec(),
            (&all[4], after(&manifest("a", &[]))),
            NonZeroUsize::MIN,
            &mut verify,
        );
        assert_eq!(expired, [name(3, false), name(1, true)]);
    }

    #[test]
    fn the_last_copy_of_each_framework_outlives_any_series_of_outages() {
        const FRAMEWORKS: [&str; 3] = ["batch", "functions", "pools"];
        // Each octal digit of `series` has one bit for each framework that responds to a backup.
        for (series, keep) in (0..0o1_0000).flat_map(|series| [(series, 1), (series, 2)]) {
            let (mut directory, mut last_copies) = (BTreeMap::new(), BTreeMap::new());
            for second in 0..4 {
                let is_up = |n: &usize| (series >> (3 * second) >> n) & 1 == 1;
                let up = Vec::from_iter((0..3).filter(is_up).map(|n| FRAMEWORKS[n]));
                let (written, contents) = (name(second, up.len() == 3), manifest("a", &up));
                directory.insert(written.clone(), contents.clone());
                last_copies.extend(up.iter().map(|it| (*it, written.clone())));
                let expired = expired(
                    directory.keys().cloned().collect(),
                    (&written, after(&contents)),
                    keep.try_into().unwrap(),
                    &mut |it| BackupCondition::Intact(directory[it].clone()),
                );
                directory.retain(|it, _| !expired.contains(it));
                let has_all = last_copies.values().all(|it| directory.contains_key(it));
                assert!(has_all, "{series:o}, keep {keep}");
                assert!(up.len() < 3 || directory.len() <= keep, "{series:o}");
            }
        }
    }

    #[test]
    fn the_new_backup_stays_after_the_clock_went_back() {
        let all = [name(1, true), name(9, true)];
        assert_eq!(expired_of(&all, &all[0], 1), [name(9, true)]);
    }
}
