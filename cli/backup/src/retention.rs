//! The names of the backups in a directory, and the choice of those to delete. Pure.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use jiff::Timestamp;
use jiff::civil::DateTime;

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
    /// It is an undamaged backup of the cluster with this id.
    Intact(String),
    Damaged,
    /// It may be intact, for example with another passphrase.
    Unknown,
}

/// The backups among a directory's `names` that are not among the newest `keep`.
///
/// `written`, a backup of `cluster`, counts as the newest, even if the clock went back. Of each
/// cluster's intact backups, the newest and the newest complete one always stay, so neither partial or
/// damaged ones nor those of a new, empty cluster can displace them. A backup whose condition is
/// unknown may be one of these, and stays too. Other files are never selected.
pub(crate) fn expired(
    mut names: Vec<String>,
    (written, cluster): (&str, &str),
    keep: NonZeroUsize,
    verify: &mut dyn FnMut(&str) -> BackupCondition,
) -> Vec<String> {
    names.retain(|name| is_backup(name));
    if names.len() <= keep.get() {
        return Vec::new();
    }
    names.sort_by(|a, b| (b == written, b).cmp(&(a == written, a)));
    let (mut with_any, mut with_complete) = (BTreeSet::new(), BTreeSet::new());
    let mut expired = Vec::new();
    for (n, name) in names.into_iter().enumerate() {
        let (is_old, is_complete) = (n >= keep.get(), is_complete(&name));
        let condition = if name == written {
            BackupCondition::Intact(cluster.to_owned())
        } else if is_old || is_complete && !with_complete.contains(cluster) {
            verify(&name)
        } else {
            // Verifying takes long, and this one stays in any case.
            continue;
        };
        let is_needed = match condition {
            BackupCondition::Intact(id) => {
                let is_newest = with_any.insert(id.clone());
                is_complete && with_complete.insert(id) || is_newest
            }
            BackupCondition::Unknown => true,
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
    use super::*;

    fn name(second: i64, is_complete: bool) -> String {
        file_name(Timestamp::from_second(second).unwrap(), is_complete)
    }

    fn expired_of(names: &[String], written: &str, keep: usize) -> Vec<String> {
        expired(
            names.to_vec(),
            (written, "a"),
            keep.try_into().unwrap(),
            &mut |_| BackupCondition::Intact("a".to_owned()),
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
            false => BackupCondition::Intact("a".to_owned()),
        };
        let expired = expired(all.to_vec(), (&all[3], "a"), NonZeroUsize::MIN, &mut verify);
        assert_eq!(expired, [name(3, true), name(1, true)]);
    }

    #[test]
    fn no_backup_that_cannot_be_verified_expires() {
        let all = [name(1, true), name(2, false), name(3, true), name(4, true)];
        let mut verify = |_: &str| BackupCondition::Unknown;
        let expired = expired(all.to_vec(), (&all[3], "a"), NonZeroUsize::MIN, &mut verify);
        assert_eq!(expired, [""; 0]);
    }

    #[test]
    fn an_earlier_cluster_keeps_its_newest_and_its_newest_complete_backup() {
        let all =
            [(1, true), (2, true), (3, false), (4, false), (5, true)].map(|(n, it)| name(n, it));
        let mut verify = |_: &str| BackupCondition::Intact("earlier".to_owned());
        let expired = expired(all.to_vec(), (&all[4], "a"), NonZeroUsize::MIN, &mut verify);
        assert_eq!(expired, [name(3, false), name(1, true)]);
    }

    #[test]
    fn the_new_backup_stays_after_the_clock_went_back() {
        let all = [name(1, true), name(9, true)];
        assert_eq!(expired_of(&all, &all[0], 1), [name(9, true)]);
    }
}
