//! The gauges of `/metrics` that the alert rules need beyond the core's counts: this master's disk
//! and certificates, and the leader's view of the other masters, the frameworks and the backups.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allotment_client::disk::{DiskHealth, DiskMonitor};
use allotment_client::host;
use allotment_proto::allot::{FrameworkView, StoreListRequest};
use allotment_security::Credentials;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::sync::{mpsc, oneshot};
use webpki::{EndEntityCert, KeyUsage};

use super::grpc::CoreService;
use super::http::number;
use super::replica::ToReplica;
use super::role_metrics::{Labelled, label};
use super::store::BACKUPS_NAMESPACE;
use crate::internal::core::{MasterReply, MasterRequest};

/// The key under which `allot backup` records its last success.
const LAST_BACKUP_KEY: &str = "last";
/// Longer than a round trip between masters, and shorter than the election timeout.
const RECOUNT_DELAY: Duration = Duration::from_millis(150);

/// The sources of these gauges.
#[derive(Debug, Clone)]
pub(super) struct HealthMetrics {
    pub(super) core: CoreService,
    pub(super) ingress: super::ingress::IngressService,
    pub(super) replica: mpsc::Sender<ToReplica>,
    pub(super) data_dir: Arc<Path>,
    pub(super) certificates: Credentials,
    pub(super) disk: DiskMonitor,
}

/// Registers the disk's current or recent fault, if it has one.
pub(super) fn register_disk_fault(registry: &mut Registry, disk: &DiskMonitor) {
    if let Some(health) = disk.health() {
        let faults = Family::<Vec<(&str, String)>, Gauge>::default();
        faults
            .get_or_create(&health.labels())
            .set(health.is_active.into());
        let name = format!("master_{}", DiskHealth::METRIC);
        registry.register(name, DiskHealth::METRIC_HELP, faults);
    }
}

impl HealthMetrics {
    /// Registers the gauges that every master has.
    pub(super) async fn register_process(&self, registry: &mut Registry) {
        let (directory, certificates) = (Arc::clone(&self.data_dir), self.certificates.clone());
        let report = tokio::task::spawn_blocking(move || host::report(&directory, &certificates));
        let report = tokio::time::timeout(super::masters::MEASURE_TIMEOUT, report).await;
        let report = report.ok().and_then(Result::ok).unwrap_or_default();
        register_disk_fault(registry, &self.disk);
        let ca_expiry = self.certificates.material().and_then(|material| {
            let authorities = material.chain.iter().skip(1).chain(&material.roots);
            authorities.filter_map(expiry_secs).min()
        });
        let gauges = [
            (
                "master_data_disk_bytes",
                "Size of the data directory's file system",
                report.disk_total_bytes,
            ),
            (
                "master_data_disk_available_bytes",
                "Free space on the data directory's file system",
                report.disk_free_bytes,
            ),
            (
                "master_data_disk_inodes",
                "Inodes of the data directory's file system",
                report.inodes_total,
            ),
            (
                "master_data_disk_available_inodes",
                "Free inodes on the data directory's file system",
                report.inodes_free,
            ),
            (
                "master_certificate_expiry_timestamp_seconds",
                "When this master's certificate expires, in Unix time",
                report.certificate_expires_at,
            ),
            (
                "master_ca_expiry_timestamp_seconds",
                "When the first of the CA certificates expires, in Unix time",
                ca_expiry,
            ),
        ];
        register_known(registry, &gauges);
    }

    /// Registers the gauges that only the leader has.
    pub(super) async fn register_cluster(&self, registry: &mut Registry) {
        let masters = self.count_masters().await;
        let gauges = [
            (
                "master_replicas",
                "Masters that are members of the cluster",
                masters.map(|(members, _)| members),
            ),
            (
                "master_replicas_responding",
                "Members that have recently responded to the leader, including the leader",
                masters.map(|(_, responding)| responding),
            ),
            (
                "master_last_backup_timestamp_seconds",
                "When the last successful `allot backup` finished, in Unix time; 0 if there is none",
                self.last_backup_secs().await,
            ),
        ];
        register_known(registry, &gauges);
        // Unfiltered, like `ListFrameworks`.
        if let Ok(MasterReply::Frameworks(frameworks)) =
            self.core.request(MasterRequest::ListFrameworks).await
        {
            register_frameworks(registry, &frameworks);
        }
    }

    /// The number of members, and of those that respond.
    ///
    /// Raft marks all members as inactive once in each election timeout, until their next response.
    /// A low count is therefore taken again.
    async fn count_masters(&self) -> Option<(u64, u64)> {
        let (members, responding) = self.count_active_masters().await?;
        if responding == members {
            return Some((members, responding));
        }
        tokio::time::sleep(RECOUNT_DELAY).await;
        let (members, responding_now) = self.count_active_masters().await?;
        Some((members, responding.max(responding_now).min(members)))
    }

    async fn count_active_masters(&self) -> Option<(u64, u64)> {
        let (answer, answered) = oneshot::channel();
        self.replica.send(ToReplica::Inspect(answer)).await.ok()?;
        let peers = answered.await.ok()?.status.peers;
        let responding = peers
            .iter()
            .filter(|peer| matches!(peer.progress, Some((_, true))));
        Some((peers.len() as u64, responding.count() as u64))
    }

    /// An unreadable record counts as no backup, so that it raises the alert.
    async fn last_backup_secs(&self) -> Option<u64> {
        let request = MasterRequest::StoreList(StoreListRequest {
            namespace: BACKUPS_NAMESPACE.to_owned(),
            prefix: LAST_BACKUP_KEY.to_owned(),
        });
        let Ok(MasterReply::Entries(entries)) = self.core.request(request).await else {
            return None;
        };
        let record = entries.iter().find(|(key, _)| &**key == LAST_BACKUP_KEY);
        let finished_at = record.and_then(|(_, entry)| backup_finished_at(&entry.value));
        Some(finished_at.unwrap_or(0))
    }
}

fn register_known(registry: &mut Registry, gauges: &[(&str, &str, Option<u64>)]) {
    for &(name, help, value) in gauges {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(number(value)));
        }
    }
}

/// Lets a rule tell a dead framework, which exports nothing, from one that the cluster does not
/// run. Frameworks without a URL are left out: each `allot run` would add a series.
fn register_frameworks(registry: &mut Registry, frameworks: &[FrameworkView]) {
    let mut connected = BTreeMap::<&str, bool>::new();
    for framework in frameworks.iter().filter(|it| it.webui_url.is_some()) {
        *connected.entry(&framework.name).or_default() |= framework.state == "connected";
    }
    let family = Labelled::default();
    for (name, is_connected) in connected {
        let labels = vec![label("framework", name)];
        family
            .get_or_create(&labels)
            .set(f64::from(u8::from(is_connected)));
    }
    let help = "Whether a framework of this name is connected, for frameworks that advertise a URL";
    registry.register("master_framework_connected", help, family);
}

fn backup_finished_at(record: &[u8]) -> Option<u64> {
    let record: serde_json::Value = serde_json::from_slice(record).ok()?;
    record.get("finished_at")?.as_u64()
}

/// The end of a certificate's validity. The library reveals it only in the error for a later time.
pub(super) fn expiry_secs(certificate: &CertificateDer<'_>) -> Option<u64> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let end_of_time = UnixTime::since_unix_epoch(Duration::MAX);
    let usage = KeyUsage::server_auth();
    match certificate.verify_for_usage(&[], &[], &[], end_of_time, usage, None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after.as_secs()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use allotment_security::Authority;
    use allotment_types::Timestamp;

    use super::*;

    #[test]
    fn the_expiry_of_a_ca_is_read_from_its_certificate() {
        let authority = Authority::make(Timestamp::from_secs(1_800_000_000)).unwrap();
        let twenty_years = 20 * 365 * 24 * 3600;
        assert_eq!(
            expiry_secs(authority.certificate()),
            Some(1_800_000_000 + twenty_years)
        );
        assert_eq!(expiry_secs(&CertificateDer::from(vec![0x30, 0])), None);
    }

    #[test]
    fn a_backup_record_without_a_time_is_no_backup() {
        let record = br#"{"finished_at": 17, "file": "/b", "host": "one", "bytes": 1}"#;
        assert_eq!(backup_finished_at(record), Some(17));
        for record in ["", "17", "{}", r#"{"finished_at": "today"}"#] {
            assert_eq!(backup_finished_at(record.as_bytes()), None, "{record}");
        }
    }

    #[test]
    fn a_framework_name_is_connected_if_any_of_its_frameworks_is() {
        let framework = |name: &str, state: &str, url: Option<&str>| FrameworkView {
            name: name.to_owned(),
            state: state.to_owned(),
            webui_url: url.map(str::to_owned),
            ..FrameworkView::default()
        };
        let url = Some("http://one:1");
        let frameworks = [
            framework("batch", "connected", url),
            framework("batch", "disconnected", url),
            framework("po\"ols", "recovered", url),
            framework("run", "connected", None),
        ];
        let (mut registry, mut text) = (Registry::default(), String::new());
        register_frameworks(&mut registry, &frameworks);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let mut samples: Vec<_> = text.lines().filter(|it| !it.starts_with('#')).collect();
        samples.sort_unstable();
        let expected = [
            r#"master_framework_connected{framework="batch"} 1.0"#,
            r#"master_framework_connected{framework="po\"ols"} 0.0"#,
        ];
        assert_eq!(samples, expected);
    }
}
