//! The names of the backups in a directory, and the choice of those to delete. Pure.

use std::collections::BTreeSet;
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
    /// It cannot be verified, or may have data that the cluster has lost.
    Protected,
}

/// What the running cluster knows of its past.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterHistory<'a> {
    /// The backup that has just been taken.
    pub(crate) latest: &'a BackupManifest,
    /// The ids of the backups that the masters have recorded.
    pub(crate) recorded: &'a BTreeSet<String>,
}

impl ClusterHistory<'_> {
    /// Why the cluster's state may not descend from such backups. One of release 0.3.0 or earlier
    /// has only its cluster's id to go by.
    pub(crate) fn reason_to_protect(self, backup: &BackupManifest) -> Option<String> {
        if backup.cluster_id != self.latest.cluster_id {
            return Some(format!(
                "they are of another cluster, {}",
                backup.cluster_id
            ));
        }
        if (backup.id.as_ref()).is_some_and(|id| !self.recorded.contains(id)) {
            let reason = "the masters have no record of them, so their disk may have gone back to \
                          an earlier state";
            return Some(reason.to_owned());
        }
        let mut groups = backup.replica_groups.iter();
        let (name, _) =
            groups.find(|(name, id)| self.latest.replica_groups.get(*name) != Some(id))?;
        Some(format!(
            "they are from before a forced start or the removal of {name}"
        ))
    }
}

/// What a newer backup must have to replace this part. Another secret replaces none.
fn identity(part: &BackupPart) -> String {
    match part.kind {
        BackupPartKind::Keys => part.sha256.clone(),
        _ => part.path.clone(),
    }
}

/// The backups among a directory's `names` that are not among the newest `keep`.
///
/// `written`, which has `manifest`, counts as the newest, even if the clock went back. The newest
/// complete backup that is intact always stays, and so does every later one with the newest copy of a
/// part. So partial or damaged ones cannot displace them. Protected backups and other files are never
/// selected.
pub(crate) fn expired(
    mut names: Vec<String>,
    (written, manifest): (&str, &BackupManifest),
    keep: NonZeroUsize,
    verify: &mut dyn FnMut(&str) -> BackupCondition,
) -> Vec<String> {
    names.retain(|name| is_backup(name));
    if names.len() <= keep.get() {
        return Vec::new();
    }
    names.sort_by(|a, b| (b == written, b).cmp(&(a == written, a)));
    let (mut kept_parts, mut has_complete) = (BTreeSet::new(), false);
    let mut expired = Vec::new();
    for (n, name) in names.into_iter().enumerate() {
        let is_old = n >= keep.get();
        let condition = if name == written {
            BackupCondition::Intact(manifest.clone())
        } else if is_old || !has_complete {
            verify(&name)
        } else {
            // Verifying takes long, and this one stays in any case.
            continue;
        };
        let is_needed = match condition {
            BackupCondition::Intact(_) if has_complete => false,
            BackupCondition::Intact(_) if is_complete(&name) => {
                has_complete = true;
                true
            }
            BackupCondition::Intact(it) => {
                let n_before = kept_parts.len();
                kept_parts.extend(it.parts.iter().map(identity));
                kept_parts.len() > n_before
            }
            BackupCondition::Protected => true,
            BackupCondition::Damaged => false,
        };
        if is_old && !is_needed {
            expired.push(name);
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn name(second: i64, is_complete: bool) -> String {
        file_name(Timestamp::from_second(second).unwrap(), is_complete)
    }

    fn manifest(frameworks: &[&str]) -> BackupManifest {
        let part = BackupPart::new;
        let frameworks = (frameworks.iter()).map(|name| part(BackupPartKind::Framework, name));
        BackupManifest {
            parts: Vec::from_iter(frameworks.chain([part(BackupPartKind::Registry, "")])),
            ..BackupManifest::default()
        }
    }

    fn expired_of(names: &[String], written: &str, keep: usize) -> Vec<String> {
        expired(
            names.to_vec(),
            (written, &manifest(&[])),
            keep.try_into().unwrap(),
            &mut |_| BackupCondition::Intact(manifest(&[])),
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
            false => BackupCondition::Intact(manifest(&[])),
        };
        let expired = expired(
            all.to_vec(),
            (&all[3], &manifest(&[])),
            NonZeroUsize::MIN,
            &mut verify,
        );
        assert_eq!(expired, [name(3, true), name(1, true)]);
    }

    #[test]
    fn no_protected_backup_expires() {
        let all = [name(1, true), name(2, false), name(3, true), name(4, true)];
        let mut verify = |_: &str| BackupCondition::Protected;
        let expired = expired(
            all.to_vec(),
            (&all[3], &manifest(&[])),
            NonZeroUsize::MIN,
            &mut verify,
        );
        assert_eq!(expired, [""; 0]);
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
                let (written, contents) = (name(second, up.len() == 3), manifest(&up));
                directory.insert(written.clone(), contents.clone());
                last_copies.extend(up.iter().map(|it| (*it, written.clone())));
                let expired = expired(
                    directory.keys().cloned().collect(),
                    (&written, &contents),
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
