//! The names of the backups in a directory, and the choice of those to delete. Pure.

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

/// The backups among a directory's `names` that are not among the newest `keep`.
///
/// `written` counts as the newest, even if the clock went back. The newest complete backup that is
/// intact always stays, so a run of partial or damaged ones cannot displace it. So does one for which
/// `is_intact` has no answer. Other files are never selected.
pub(crate) fn expired(
    mut names: Vec<String>,
    written: &str,
    keep: NonZeroUsize,
    is_intact: &mut dyn FnMut(&str) -> Option<bool>,
) -> Vec<String> {
    names.retain(|name| is_backup(name));
    names.sort_by(|a, b| (b == written, b).cmp(&(a == written, a)));
    let mut expired = names.get(keep.get()..).unwrap_or_default().to_vec();
    let is_complete = |name: &&String| !name.ends_with(PARTIAL);
    for name in names.iter().filter(is_complete) {
        // Verifying takes long, so it is done only while a complete backup is at stake.
        if name == written || !expired.iter().any(|it| is_complete(&it)) {
            break;
        }
        let verdict = is_intact(name);
        expired.retain(|it| it != name || verdict == Some(false));
        if verdict == Some(true) {
            break;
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
            written,
            keep.try_into().unwrap(),
            &mut |_| Some(true),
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
        let mut is_intact = |it: &str| Some(it != all[2]);
        let expired = expired(all.to_vec(), &all[3], NonZeroUsize::MIN, &mut is_intact);
        assert_eq!(expired, [name(3, true), name(1, true)]);
    }

    #[test]
    fn the_new_backup_stays_after_the_clock_went_back() {
        let all = [name(1, true), name(9, true)];
        assert_eq!(expired_of(&all, &all[0], 1), [name(9, true)]);
    }
}
