//! Samples the machine for the master: the disk, and what `allot doctor` checks.
//!
//! Reports bypass the agent's loop, which blocks while its checkpoint cannot be written.

use std::path::PathBuf;
use std::time::Duration;

use allotment_client::disk::{DiskFaultKind, DiskMonitor};
use allotment_client::host;
use allotment_proto::allot::HostReport;
use allotment_security::Credentials;
use tokio::sync::watch;

use crate::config::Isolator;
use crate::internal::core::disk_pressure::disk_full;

const DISK_INTERVAL: Duration = Duration::from_secs(1);
/// Everything else is measured once in this many samples.
const FULL_SAMPLE_EVERY: u32 = 30;

/// The settings needed to sample the host.
#[derive(Debug, Clone)]
pub(super) struct HostSampler {
    pub(super) work_dir: PathBuf,
    pub(super) min_free_disk: Option<u64>,
    pub(super) credentials: Credentials,
    pub(super) isolators: Vec<(Isolator, Result<String, String>)>,
}

impl HostSampler {
    /// Takes the first sample, and more until the last receiver is dropped. Receivers are woken
    /// when the master should be sent one.
    pub(super) async fn start(self) -> watch::Receiver<HostReport> {
        let disk = DiskMonitor::new(&self.work_dir.join("meta"));
        if let Err(error) = disk.start_probing() {
            tracing::warn!(%error, "cannot start the thread that tests the disk");
        }
        let first = self.clone().sample(None, false).await;
        let (sender, receiver) = watch::channel(first);
        tokio::spawn(async move {
            for n in (1..=FULL_SAMPLE_EVERY).cycle() {
                tokio::select! {
                    () = tokio::time::sleep(DISK_INTERVAL) => {}
                    () = sender.closed() => return,
                }
                let previous = sender.borrow().clone();
                let was_full = previous.disk_full.is_some();
                let is_due = n == FULL_SAMPLE_EVERY;
                // The settings decide when a disk is too full. A stalled one may block a sample.
                let report = match disk.fault().filter(|it| it.kind != DiskFaultKind::Full) {
                    Some(fault) => HostReport {
                        disk_full: Some(fault.to_string()),
                        ..previous
                    },
                    None => {
                        self.clone()
                            .sample((!is_due).then_some(previous), was_full)
                            .await
                    }
                };
                sender.send_if_modified(|latest| {
                    *latest = report;
                    // With a full disk, these reports show that the agent is alive.
                    is_due || was_full || latest.disk_full.is_some()
                });
            }
        });
        receiver
    }

    /// Measures the disk, and everything else unless `previous` has it.
    async fn sample(self, previous: Option<HostReport>, was_full: bool) -> HostReport {
        let sampling = tokio::task::spawn_blocking(move || {
            let mut report = previous.unwrap_or_else(|| HostReport {
                missing_isolators: self.missing_isolators(),
                firewall: allotment_network::firewall_advice()
                    .into_iter()
                    .flatten()
                    .take(4)
                    .collect(),
                ..host::report(&self.work_dir, &self.credentials)
            });
            host::measure_disk(&self.work_dir, &mut report);
            report.disk_full = disk_full(&report, self.min_free_disk, was_full);
            report
        });
        sampling.await.unwrap_or_default()
    }

    fn missing_isolators(&self) -> Vec<String> {
        let essential = self
            .isolators
            .iter()
            .filter(|(isolator, _)| isolator.is_essential());
        let missing = essential.filter_map(|(isolator, found)| {
            let reason: String = found.as_ref().err()?.chars().take(200).collect();
            Some(format!("{isolator} ({reason})"))
        });
        missing.collect()
    }
}
