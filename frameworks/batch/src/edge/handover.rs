//! Hands the queue to another replica when [`crate::core::handover`] decides so.

use std::convert::Infallible;
use std::time::Duration;

use allotment_framework_sdk::runtime;
use tokio::time::Instant;

use super::serve::QueueServer;
use crate::core::handover::{Handover, HandoverCandidate, HandoverTimes, LeaderWork, decide};
use crate::core::{QueueCore, QueueInput};

/// The interval between decisions. It adds to the delay of a job from another machine.
const INTERVAL: Duration = Duration::from_millis(250);
/// How long the leader waits for the end of its term after it has asked for a handover.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// An upload counts as a slow transfer for this long after its latest chunk.
const UPLOAD_GAP: Duration = Duration::from_secs(3);
/// How long the leader works on after a handover has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

impl QueueServer {
    /// The in-sync replicas on other machines, with the event-log text that waits for them.
    pub(super) fn handover_candidates(&self) -> Vec<HandoverCandidate> {
        let members = self.directory.group().map(|group| group.members);
        let members = members.unwrap_or_default();
        self.local.set_has_replicas(members.len() > 1);
        let own = &self.local.machine;
        let others = members
            .into_iter()
            .filter(|(id, member)| member.in_sync && *id != own.replica && member.host != own.host);
        let mut candidates = Vec::from_iter(others.map(|(replica, member)| HandoverCandidate {
            replica,
            host: member.host,
            ..HandoverCandidate::default()
        }));
        for logs in self.local.waiting_logs() {
            if let Some(candidate) = candidates.iter_mut().find(|it| it.is_on(&logs.machine)) {
                candidate.has_deliveries |= logs.is_deliverable && !self.local.sees(&logs.machine);
            }
        }
        candidates
    }

    async fn set_draining(&self, is_draining: bool) {
        let input = QueueInput::Drain(is_draining);
        self.handle.notify(vec![input]).await;
    }

    /// Runs until the term ends.
    pub(crate) async fn run_handover(&self) -> Infallible {
        let start = Instant::now();
        let (mut progress, mut progress_at) = (0, start);
        let (mut unawaited_at, mut is_draining) = (start, false);
        loop {
            tokio::time::sleep(INTERVAL).await;
            let mut candidates = self.handover_candidates();
            if candidates.is_empty() && !is_draining {
                unawaited_at = Instant::now();
                continue;
            }
            let read = move |core: &QueueCore| {
                let (now, counts) = (runtime::now(), core.counts());
                core.mark_awaited(now, &mut candidates);
                candidates.retain(HandoverCandidate::is_awaited);
                let work = match candidates.is_empty() {
                    true => LeaderWork::default(),
                    false => core.leader_work(now),
                };
                (candidates, work, counts.launched + counts.completed)
            };
            let Ok((candidates, mut work, latest)) = self.handle.peek(read).await else {
                continue;
            };
            if std::mem::replace(&mut progress, latest) != latest {
                progress_at = Instant::now();
            }
            if candidates.is_empty() {
                unawaited_at = Instant::now();
            }
            let uploaded_at = *self.uploaded_at.lock().await;
            if uploaded_at.is_some_and(|at| at.elapsed() < UPLOAD_GAP) {
                work.oldest_transfer = Some(Duration::MAX);
            }
            let times = HandoverTimes {
                led_for: start.elapsed(),
                quiet_for: progress_at.elapsed(),
                awaited_for: unawaited_at.elapsed(),
            };
            let step = decide(&self.local.machine.host, &work, times, &candidates);
            if let Handover::To(replica) = &step {
                self.hand_over(replica).await;
            }
            let must_drain = step == Handover::Drain;
            if std::mem::replace(&mut is_draining, must_drain) != must_drain {
                self.set_draining(must_drain).await;
            }
        }
    }

    /// Returns only if the term continues, which means that the handover has failed.
    async fn hand_over(&self, replica: &str) {
        tracing::info!(replica, "jobs wait for another machine; handing over");
        match self.directory.hand_over(replica).await {
            Ok(()) => tokio::time::sleep(TAKEOVER_TIMEOUT).await,
            Err(error) => tracing::warn!(replica, %error, "cannot hand over"),
        }
        self.set_draining(false).await;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
