//! Decides when the work directory's disk is too full for new tasks.

use allotment_proto::allot::HostReport;

/// The default minimum of free space, unless that is more than `SMALL_DISK_SHARE` of the disk.
const BYTES_MIN: u64 = 64 << 20;
/// The default minimum of free inodes, with the same exception.
const INODES_MIN: u64 = 1000;
/// One fiftieth.
const SMALL_DISK_SHARE: u64 = 50;

/// Why the disk counts as full, or `None` if it has room. A disk that `was_full` needs twice the
/// minimum, so that offers do not flap. A `bytes_min` of zero turns the check off.
pub fn disk_full(report: &HostReport, bytes_min: Option<u64>, was_full: bool) -> Option<String> {
    if bytes_min == Some(0) {
        return None;
    }
    let below_minimum = |free: Option<u64>, min: u64| {
        let resume = min.saturating_mul(2);
        let needed = if was_full { resume } else { min };
        Some((free.filter(|free| *free < needed)?, resume))
    };
    let default = BYTES_MIN.min(report.disk_total_bytes() / SMALL_DISK_SHARE);
    if let Some((free, resume)) =
        below_minimum(report.disk_free_bytes, bytes_min.unwrap_or(default))
    {
        let (free, resume) = (size(free), size(resume));
        return Some(format!("disk full: {free} free; offers resume at {resume}"));
    }
    let inodes_min = INODES_MIN.min(report.inodes_total() / SMALL_DISK_SHARE);
    let (free, resume) = below_minimum(report.inodes_free, inodes_min)?;
    Some(format!(
        "disk full: {free} inodes free; offers resume at {resume}"
    ))
}

fn size(bytes: u64) -> String {
    match bytes >> 20 {
        0..10 => format!("{} KiB", bytes >> 10),
        mib => format!("{mib} MiB"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(free_mib: u64, inodes_free: u64) -> HostReport {
        HostReport {
            disk_free_bytes: Some(free_mib << 20),
            disk_total_bytes: Some(1 << 40),
            inodes_free: Some(inodes_free),
            inodes_total: Some(1 << 20),
            ..HostReport::default()
        }
    }

    #[test]
    fn offers_pause_below_the_minimum_and_resume_at_twice_as_much() {
        assert_eq!(disk_full(&disk(64, 5000), None, false), None);
        let why = disk_full(&disk(63, 5000), None, false).unwrap();
        assert_eq!(why, "disk full: 63 MiB free; offers resume at 128 MiB");
        assert!(disk_full(&disk(127, 5000), None, true).is_some());
        assert_eq!(disk_full(&disk(128, 5000), None, true), None);
    }

    #[test]
    fn inodes_count_where_the_file_system_has_a_limit() {
        assert!(
            disk_full(&disk(500, 999), None, false)
                .unwrap()
                .contains("999 inodes")
        );
        assert_eq!(disk_full(&HostReport::default(), None, true), None);
    }

    #[test]
    fn the_operator_sets_another_minimum_or_none() {
        assert!(disk_full(&disk(500, 5000), Some(1 << 30), false).is_some());
        assert_eq!(disk_full(&disk(0, 0), Some(0), false), None);
    }
}
