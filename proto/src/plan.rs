//! The planner's protocol, and its translation to and from the released version.
//!
//! The master and the SDK work with the messages of `allot/v2/plan.proto`. Only this file knows that
//! version 1 carries a delay as a budget, and a request to end a task as a wait reason.

use std::time::Duration;

use prost::{DecodeError, Message, Name};

pub use crate::generated::allot::v2::{
    ConfiguredRoles, DemandEntry, DemandShape, PlanReport, PlanWaits, RoleDemand, RunTimeKind,
    UserStanding, YieldRequest,
};
use crate::policy::{DELAY_PREFIX, RunTime, YIELD_KIND};
use crate::{allot, mesos, scheduler};

/// The most entries of a statement in version 1.
pub const V1_ENTRIES_MAX: usize = 100;

/// The version of the protocol that a peer understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum PlanVersion {
    /// `allot/v1/plan.proto`.
    #[default]
    V1,
    /// `allot/v2/plan.proto`.
    V2,
}

/// Why the statement in a call cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadDemandError {
    /// The bytes are no `RoleDemand`.
    #[error("the demand cannot be decoded ({0}); encode it as allot.v2.RoleDemand")]
    Malformed(DecodeError),
    /// An entry of version 1 has an invalid run time.
    #[error("demand {key:?}: {reason}")]
    RunTime {
        /// The start of the entry's key.
        key: String,
        /// The value, and the valid ones.
        reason: String,
    },
}

fn address<T: Name>() -> mesos::ExecutorId {
    mesos::ExecutorId {
        value: T::full_name(),
    }
}

impl RoleDemand {
    /// Adds the statement to a REQUEST.
    pub fn attach(&self, call: &mut scheduler::Call, version: PlanVersion) {
        match version {
            PlanVersion::V1 => call.statement = Some(Box::new(self.to_v1())),
            PlanVersion::V2 => {
                call.message = Some(Box::new(scheduler::call::Message {
                    executor_id: address::<Self>(),
                    data: self.encode_to_vec().into(),
                    ..Default::default()
                }));
            }
        }
    }

    /// Takes the statement of either version from a REQUEST.
    ///
    /// # Errors
    /// The statement is malformed.
    pub fn take(
        call: &mut scheduler::Call,
    ) -> Result<Option<(Self, PlanVersion)>, ReadDemandError> {
        if let Some(message) = call
            .message
            .take_if(|it| it.executor_id == address::<Self>())
        {
            let demand = Self::decode(message.data).map_err(ReadDemandError::Malformed)?;
            return Ok(Some((demand, PlanVersion::V2)));
        }
        let released = call.statement.take();
        released
            .map(|it| Ok((Self::from_v1(*it)?, PlanVersion::V1)))
            .transpose()
    }

    fn from_v1(mut statement: allot::DemandStatement) -> Result<Self, ReadDemandError> {
        let mut entries = Vec::new();
        for (index, waiting) in std::mem::take(&mut statement.waiting)
            .into_iter()
            .enumerate()
        {
            let mut entry = DemandEntry::from_v1(waiting)?;
            if entry.startable == Some(0) {
                entry.delay_millis = statement.budgets.remove(&format!("{DELAY_PREFIX}{index}"));
            }
            entries.push(entry);
        }
        Ok(Self {
            entries,
            keep_offers: statement.keep_offers(),
            watch_agents: statement.watch_agents(),
            protect_unlabelled: statement.protect_unlabelled(),
            role: statement.role,
            budgets: statement.budgets,
            removed_budgets: statement.removed_budgets,
        })
    }

    fn to_v1(&self) -> allot::DemandStatement {
        let delays = (self.entries.iter().enumerate())
            .filter_map(|(index, it)| Some((format!("{DELAY_PREFIX}{index}"), it.delay_millis?)));
        allot::DemandStatement {
            role: self.role.clone(),
            waiting: self
                .entries
                .iter()
                .map(|it| it.to_v1(&self.entries))
                .collect(),
            keep_offers: Some(self.keep_offers),
            watch_agents: Some(self.watch_agents),
            protect_unlabelled: Some(self.protect_unlabelled),
            budgets: self.budgets.clone().into_iter().chain(delays).collect(),
            removed_budgets: self.removed_budgets.clone(),
        }
    }
}

impl DemandEntry {
    /// How long each task is expected to run.
    pub fn expected_run_time(&self) -> RunTime {
        match self.run_time() {
            RunTimeKind::Unknown => RunTime::Unknown,
            RunTimeKind::Finite => RunTime::Finite,
            RunTimeKind::AtMost => {
                RunTime::AtMost(Duration::from_secs(self.run_time_seconds.into()))
            }
            RunTimeKind::Unlimited => RunTime::Unlimited,
        }
    }

    /// Sets that time, rounded up to seconds.
    pub fn set_expected_run_time(&mut self, run_time: RunTime) {
        let (kind, time) = match run_time {
            RunTime::Unknown => (RunTimeKind::Unknown, Duration::ZERO),
            RunTime::Finite => (RunTimeKind::Finite, Duration::ZERO),
            RunTime::AtMost(time) => (RunTimeKind::AtMost, time),
            RunTime::Unlimited => (RunTimeKind::Unlimited, Duration::ZERO),
        };
        self.set_run_time(kind);
        self.run_time_seconds = u32::try_from(time.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
    }

    fn from_v1(waiting: allot::WaitingTasks) -> Result<Self, ReadDemandError> {
        let run_time = waiting.run_time.as_deref().map(RunTime::parse).transpose();
        let run_time = run_time.map_err(|reason| ReadDemandError::RunTime {
            key: waiting.key.chars().take(100).collect(),
            reason,
        })?;
        let shape = |shape: allot::TaskShape| DemandShape {
            any_ports: shape.any_ports(),
            copies: shape.copies(),
            resources: shape.resources,
            eligible: shape.eligible,
            eligible_as: None,
            reserved: shape.reserved,
        };
        let mut entry = Self {
            count: waiting.count,
            ahead: waiting.ahead,
            startable: waiting.startable,
            priority: waiting.priority(),
            protected: waiting.protected(),
            spread: waiting.spread(),
            volumes: waiting.volumes(),
            key: waiting.key,
            tasks: waiting.tasks.into_iter().map(shape).collect(),
            replaces: waiting.replaces,
            ..Self::default()
        };
        entry.set_expected_run_time(run_time.unwrap_or_default());
        Ok(entry)
    }

    fn to_v1(&self, all: &[Self]) -> allot::WaitingTasks {
        let shape = |shape: &DemandShape| {
            let model = shape
                .eligible_as
                .and_then(|at| all.get(at as usize)?.tasks.first());
            allot::TaskShape {
                resources: shape.resources.clone(),
                any_ports: Some(shape.any_ports),
                copies: Some(shape.copies),
                eligible: model.unwrap_or(shape).eligible.clone(),
                reserved: shape.reserved,
            }
        };
        // Version 1 cannot interleave entries, so only the first unit is known to be in order.
        let is_interleaved = !self.places.is_empty();
        allot::WaitingTasks {
            key: self.key.clone(),
            tasks: self.tasks.iter().map(shape).collect(),
            count: self.count,
            ahead: is_interleaved.then_some(1).or(self.ahead),
            startable: self.delay_millis.map(|_| 0).or(self.startable),
            priority: Some(self.priority),
            run_time: Some(self.expected_run_time().text()),
            protected: Some(self.protected),
            spread: Some(self.spread),
            volumes: Some(self.volumes),
            replaces: self.replaces.clone(),
        }
    }
}

impl PlanReport {
    /// Adds the report to a SUBSCRIBED or OFFERS event.
    pub fn attach(self, event: &mut scheduler::Event, version: PlanVersion) {
        match version {
            PlanVersion::V1 => event.plan = Some(Box::new(self.into_v1())),
            PlanVersion::V2 => {
                event.message = Some(Box::new(scheduler::event::Message {
                    executor_id: address::<Self>(),
                    data: self.encode_to_vec().into(),
                    ..Default::default()
                }));
            }
        }
    }

    /// Removes the reports from a SUBSCRIBED or OFFERS event, and returns the newest version.
    ///
    /// # Errors
    /// The report is malformed.
    pub fn take(event: &mut scheduler::Event) -> Result<Option<(Self, PlanVersion)>, DecodeError> {
        let released = event.plan.take();
        Ok(
            match event
                .message
                .take_if(|it| it.executor_id == address::<Self>())
            {
                Some(message) => Some((Self::decode(message.data)?, PlanVersion::V2)),
                None => released.map(|update| (Self::from_v1(*update), PlanVersion::V1)),
            },
        )
    }

    /// Removes the reports from any event, for a client that does not know them.
    pub fn strip(event: &mut scheduler::Event) {
        event.plan = None;
        if event.r#type() != scheduler::event::Type::Message {
            event.message = None;
        }
    }

    fn from_v1(update: allot::PlanUpdate) -> Self {
        let waits = update.reasons.map(|all| {
            let (requests, reasons): (Vec<_>, _) = all
                .reasons
                .into_iter()
                .partition(|reason| reason.kind == YIELD_KIND);
            let requests = requests.into_iter().map(|reason| YieldRequest {
                role: reason.role,
                task_id: reason.key,
                cause: reason.cause,
                advice: reason.advice,
            });
            PlanWaits {
                reasons,
                yield_requests: requests.collect(),
            }
        });
        Self {
            entries_max: 0,
            earmarks: update.earmarks,
            agents: update.agents,
            removed_agents: update.removed_agents,
            configured_roles: update.configured_roles.map(|it| ConfiguredRoles {
                names: it.names,
                limits: None,
            }),
            waits,
        }
    }

    fn into_v1(self) -> allot::PlanUpdate {
        let reasons = self.waits.map(
            |PlanWaits {
                 mut reasons,
                 yield_requests,
             }| {
                reasons.extend(yield_requests.into_iter().map(allot::WaitReason::from));
                allot::plan_update::Reasons { reasons }
            },
        );
        allot::PlanUpdate {
            earmarks: self.earmarks,
            agents: self.agents,
            removed_agents: self.removed_agents,
            configured_roles: self
                .configured_roles
                .map(|it| allot::plan_update::Roles { names: it.names }),
            reasons,
            service_problems: None,
        }
    }
}

impl From<YieldRequest> for allot::WaitReason {
    fn from(request: YieldRequest) -> Self {
        Self {
            role: request.role,
            key: request.task_id,
            kind: YIELD_KIND.to_owned(),
            cause: request.cause,
            advice: request.advice,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_survives_both_versions_and_is_no_budget() {
        let mut entry = DemandEntry {
            key: "web".to_owned(),
            startable: Some(0),
            delay_millis: Some(1500),
            ..Default::default()
        };
        entry.set_expected_run_time(RunTime::AtMost(Duration::from_secs(7)));
        let demand = RoleDemand {
            entries: vec![DemandEntry::default(), entry],
            budgets: [("web".to_owned(), 2)].into(),
            ..Default::default()
        };
        assert_eq!(demand.to_v1().budgets["allot.delay/1"], 1500);
        for version in [PlanVersion::V1, PlanVersion::V2] {
            let mut call = scheduler::Call::default();
            demand.attach(&mut call, version);
            assert_eq!(
                RoleDemand::take(&mut call).unwrap(),
                Some((demand.clone(), version))
            );
        }
    }

    #[test]
    fn a_yield_request_survives_both_versions_and_is_no_reason() {
        let request = YieldRequest {
            task_id: "t1".to_owned(),
            ..Default::default()
        };
        let report = PlanReport {
            waits: Some(PlanWaits {
                reasons: vec![Default::default()],
                yield_requests: vec![request],
            }),
            ..Default::default()
        };
        assert_eq!(
            report.clone().into_v1().reasons.unwrap().reasons[1].kind,
            "yield"
        );
        for version in [PlanVersion::V1, PlanVersion::V2] {
            let mut event = scheduler::Event::default();
            report.clone().attach(&mut event, version);
            assert_eq!(
                PlanReport::take(&mut event).unwrap(),
                Some((report.clone(), version))
            );
        }
    }
}
