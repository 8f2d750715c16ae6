//! Measures the machine for the reports of masters, agents and `allot doctor`.

use std::path::Path;

use allotment_proto::allot::HostReport;
use allotment_security::Credentials;

/// The disk of `directory`, the MTU and the expiry of the certificate. Blocks.
pub fn report(directory: &Path, credentials: &Credentials) -> HostReport {
    let material = credentials
        .material()
        .filter(|material| !material.key.is_empty());
    let mut report = HostReport {
        mtu: mtu(),
        certificate_expires_at: material.map(|material| material.valid.1.as_millis() / 1000),
        ..HostReport::default()
    };
    measure_disk(directory, &mut report);
    report
}

/// Fills in the free space and inodes of `directory`, if its file system reports them. Blocks.
pub fn measure_disk(directory: &Path, report: &mut HostReport) {
    let space = crate::disk::DiskSpace::of(directory);
    (report.disk_free_bytes, report.disk_total_bytes) = (space.free_bytes, space.total_bytes);
    (report.inodes_free, report.inodes_total) = (space.free_inodes, space.total_inodes);
}

fn mtu() -> Option<u32> {
    let routes = std::fs::read_to_string("/proc/net/route").ok()?;
    let file = format!("/sys/class/net/{}/mtu", default_interface(&routes)?);
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// The interface of the first route in `/proc/net/route` whose mask is zero.
fn default_interface(routes: &str) -> Option<&str> {
    routes.lines().find_map(|line| {
        let mut fields = line.split_whitespace();
        let interface = fields.next()?;
        (fields.nth(6)? == "00000000").then_some(interface)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_route_names_the_interface() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                      br0 0000D50A 00000000 0001 0 0 0 00FFFFFF 0 0 0\n\
                      eth1 00000000 0100000A 0003 0 0 0 00000000 0 0 0\n";
        assert_eq!(default_interface(routes), Some("eth1"));
        assert_eq!(default_interface(""), None);
    }
}
