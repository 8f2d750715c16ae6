//! Checks of one machine: the local one, or a master or agent by its report.

use allotment_proto::allot::HostReport;

use super::facts::HostFacts;
use super::{DoctorCheck, DoctorFinding, DoctorStatus};
use crate::message::split_detail;

const SUBJECT: &str = "this host";
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// Bridge networks use Ethernet's default.
const BRIDGE_MTU: u32 = 1500;
/// Less free space or fewer free inodes than this share is a warning.
const LOW_PERCENT: u64 = 5;
/// Less free space than this, on a disk that is also low, is an error.
const FULL_BYTES: u64 = 64 << 20;
const DAY: u64 = 24 * 3600;
/// Certificates renew with 45 days left, so one with fewer than this has failed to.
const OVERDUE_DAYS: u64 = 30;

/// Checks the local machine at `now`, in seconds since the Unix epoch.
pub(super) fn check(host: &HostFacts, now: u64) -> Vec<DoctorFinding> {
    let report = &host.report;
    let mut findings = vec![cgroups(host)];
    let firewall = DoctorCheck("firewall", SUBJECT);
    match &host.firewall {
        Some(chains) => {
            let problems = chains
                .iter()
                .map(|chain| dropping_chain(SUBJECT, chain))
                .collect();
            findings.extend(firewall.or_ok(problems, "no chain blocks container traffic"));
        }
        None => findings.push(firewall.finding(
            DoctorStatus::Skipped,
            "cannot read the nftables rules",
            "run `allot doctor` as root",
        )),
    }
    findings.push(mtu(SUBJECT, report).unwrap_or_else(|| {
        let description = report
            .mtu
            .map(|mtu| format!("the default route has MTU {mtu}"));
        DoctorCheck("mtu", SUBJECT)
            .ok(description.unwrap_or_else(|| "there is no default route".to_owned()))
    }));
    findings.push(disk(SUBJECT, report).unwrap_or_else(|| {
        let free = size(report.disk_free_bytes());
        DoctorCheck("disk", SUBJECT).ok(format!("{free} free in {}", host.directory.display()))
    }));
    findings.extend(certificate("your credentials", report, now));
    findings
}

fn cgroups(host: &HostFacts) -> DoctorFinding {
    let check = DoctorCheck("cgroups", SUBJECT);
    let Some((version, enabled)) = &host.cgroups else {
        return check.finding(
            DoctorStatus::Warning,
            "no cgroups are mounted, so an agent here cannot limit tasks",
            "mount -t cgroup2 none /sys/fs/cgroup",
        );
    };
    let missing: Vec<_> = CONTROLLERS
        .into_iter()
        .filter(|c| !enabled.iter().any(|e| e == c))
        .collect();
    if missing.is_empty() {
        return check.ok(format!("cgroup v{version} with {}", CONTROLLERS.join(", ")));
    }
    check.finding(
        DoctorStatus::Warning,
        format!(
            "cgroup v{version} lacks these controllers: {}",
            missing.join(", ")
        ),
        "remove cgroup_disable from the kernel command line, or delegate them to this container",
    )
}

/// The finding for a firewall chain that drops container traffic.
pub(super) fn dropping_chain(subject: &str, advice: &str) -> DoctorFinding {
    let (problem, fix) = split_detail(advice).unwrap_or((advice, advice));
    let problem = format!("{problem}, unless a rule accepts it");
    DoctorCheck("firewall", subject).finding(DoctorStatus::Warning, problem, fix)
}

pub(super) fn mtu(subject: &str, report: &HostReport) -> Option<DoctorFinding> {
    let mtu = report.mtu.filter(|mtu| *mtu < BRIDGE_MTU)?;
    Some(DoctorCheck("mtu", subject).finding(
        DoctorStatus::Warning,
        format!("the default route has MTU {mtu}, and bridge networks use {BRIDGE_MTU}"),
        format!("allow ICMP \"fragmentation needed\" in firewalls, or use a CNI network with \"mtu\": {mtu}"),
    ))
}

pub(super) fn disk(subject: &str, report: &HostReport) -> Option<DoctorFinding> {
    let check = DoctorCheck("disk", subject);
    if let Some(reason) = &report.disk_full {
        return Some(check.finding(DoctorStatus::Error, reason, crate::node::DISK_ADVICE));
    }
    let fix = "delete files on that disk, or enlarge it";
    let low = |free: Option<u64>, total: u64| free.filter(|free| *free < total / 100 * LOW_PERCENT);
    let status = |is_full| {
        if is_full {
            DoctorStatus::Error
        } else {
            DoctorStatus::Warning
        }
    };
    if let Some(free) = low(report.disk_free_bytes, report.disk_total_bytes()) {
        let message = format!(
            "only {} of {} is free",
            size(free),
            size(report.disk_total_bytes())
        );
        return Some(check.finding(status(free < FULL_BYTES), message, fix));
    }
    let free = low(report.inodes_free, report.inodes_total())?;
    let message = format!("only {free} of {} inodes are free", report.inodes_total());
    Some(check.finding(status(free == 0), message, fix))
}

pub(super) fn certificate(subject: &str, report: &HostReport, now: u64) -> Option<DoctorFinding> {
    let (status, message) = match report.certificate_expires_at?.checked_sub(now) {
        None => (
            DoctorStatus::Error,
            "the certificate has expired".to_owned(),
        ),
        Some(seconds_left) if seconds_left / DAY < OVERDUE_DAYS => (
            DoctorStatus::Warning,
            format!("the certificate expires in {} days", seconds_left / DAY),
        ),
        Some(_) => return None,
    };
    let fix = "make the directory of its credentials file writable, and check its log and clock";
    Some(DoctorCheck("certificates", subject).finding(status, message, fix))
}

fn size(bytes: u64) -> String {
    match bytes >> 30 {
        0..10 => format!("{} MiB", bytes >> 20),
        gib => format!("{gib} GiB"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(host: &HostFacts) -> Vec<(&'static str, DoctorStatus)> {
        let findings = check(host, 100 * DAY);
        assert!(
            findings
                .iter()
                .all(|f| f.fix.is_some() == (f.status != DoctorStatus::Ok))
        );
        let problems = findings
            .iter()
            .filter(|finding| finding.status != DoctorStatus::Ok);
        problems
            .map(|finding| (finding.check, finding.status))
            .collect()
    }

    #[test]
    fn each_problem_of_a_host_is_found_with_a_fix() {
        let mut host = HostFacts {
            cgroups: Some((2, CONTROLLERS.map(str::to_owned).into())),
            firewall: Some(Vec::new()),
            report: HostReport {
                disk_free_bytes: Some(50 << 30),
                disk_total_bytes: Some(100 << 30),
                mtu: Some(1500),
                certificate_expires_at: Some(146 * DAY),
                ..HostReport::default()
            },
            ..HostFacts::default()
        };
        assert_eq!(problems(&host), []);
        host.cgroups = Some((2, vec!["cpu".to_owned()]));
        host.firewall = None;
        host.report.mtu = Some(1400);
        host.report.disk_free_bytes = Some(1 << 20);
        host.report.certificate_expires_at = Some(110 * DAY);
        let expected = [
            ("cgroups", DoctorStatus::Warning),
            ("firewall", DoctorStatus::Skipped),
            ("mtu", DoctorStatus::Warning),
            ("disk", DoctorStatus::Error),
            ("certificates", DoctorStatus::Warning),
        ];
        assert_eq!(problems(&host), expected);
    }
}
