//! The operator interface: the list of waiting tasks, and the preemption setting.

use std::time::Duration;

use allotment_proto::allot;
use allotment_types::{AgentId, Resources};

use super::explain::describe_needs;
use super::{ClusterDemand, PlanningView};
use crate::internal::core::io::MasterRequestError;
use crate::internal::core::registry::PreemptionRecord;

/// The longest preemption delay: a year.
const DELAY_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

impl ClusterDemand {
    /// The room that is withheld from offers: that of holds, and kept room.
    pub(in crate::internal::core) fn held_room(
        &self,
    ) -> impl Iterator<Item = (&AgentId, &Resources)> {
        let claims = self.holds.iter().flat_map(|hold| &hold.claims);
        let kept = self.kept.iter().map(|room| (&room.agent, &room.resources));
        claims
            .map(|claim| (&claim.agent, &claim.resources))
            .chain(kept)
    }

    /// A stored setting takes precedence over the master's flag.
    pub(in crate::internal::core) fn new(
        stored: Option<&PreemptionRecord>,
        flag: Option<Duration>,
    ) -> Self {
        Self {
            preempt_after: stored.map_or(flag, |record| record.after_ms.map(Duration::from_millis)),
            ..Self::default()
        }
    }
}

impl ClusterDemand {
    pub(in crate::internal::core) fn demand_view(
        &self,
        view: PlanningView<'_>,
    ) -> allot::DemandView {
        let waiting = self.active_entries(view).map(|(id, role, entry)| {
            let reason = self.wait_reason(view, id, role, entry);
            allot::WaitingView {
                framework_id: id.to_string(),
                framework_name: view.cluster.framework_name(id),
                role: role.to_string(),
                key: entry.waiting.key.to_string(),
                needs: describe_needs(&entry.waiting),
                count: entry.waiting.count,
                priority: entry.waiting.priority,
                run_time: entry.waiting.run_time.text(),
                since: entry.since.as_secs_f64(),
                state: reason.as_ref().map(|reason| reason.kind.clone()),
                cause: reason.as_ref().map(|reason| reason.cause.clone()),
                advice: reason.map(|reason| reason.advice),
            }
        });
        allot::DemandView {
            waiting: waiting.collect(),
            preempt_after_seconds: self.preempt_after.map(|delay| delay.as_secs_f64()),
        }
    }

    /// Returns the record to persist, and the message to publish.
    pub(in crate::internal::core) fn operator_set_preemption(
        &mut self,
        request: allot::SetPreemptionRequest,
    ) -> Result<(PreemptionRecord, String), MasterRequestError> {
        let delay = request.after_seconds.map(|seconds| {
            let delay = Duration::try_from_secs_f64(seconds)
                .ok()
                .filter(|delay| *delay <= DELAY_MAX);
            delay.ok_or_else(|| {
                MasterRequestError::Invalid(format!(
                    "the preemption delay of {seconds} s is out of range; use 0 s to 365 days"
                ))
            })
        });
        let delay = delay.transpose()?;
        self.preempt_after = delay;
        let after_ms = delay.and_then(|delay| u64::try_from(delay.as_millis()).ok());

        let message = delay.map_or_else(
            || "preemption is off".to_owned(),
            |delay| format!("preemption is on, with a delay of {delay:?}"),
        );
        Ok((PreemptionRecord { after_ms }, message))
    }
}
