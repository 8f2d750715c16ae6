//! Operator control of an agent: activation, draining and maintenance windows.

use std::time::Duration;

use allotment_allocator::Unavailability;
use allotment_proto::allot;
use allotment_proto::allot::set_agent_request::Activity as WireActivity;
use allotment_types::{AgentId, Timestamp};

use super::super::MasterCore;
use super::super::agents::agent::MasterAgent;
use super::super::io::MasterRequestError;
use super::super::output::EventSubject;
use super::super::registry::{MaintenanceRecord, RegistryRecord};
use super::super::text::{format_span, truncated};
use super::super::timers::MasterTimer;

/// The maximum grace period and unavailability. A permanent unavailability has no duration.
pub(super) const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Whether an agent accepts new tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in super::super) enum Activity {
    /// Its resources are offered.
    #[default]
    Active,
    /// Its resources are not offered, and its tasks keep running.
    Deactivated,
    /// Its resources are not offered, and its tasks are killed with `grace` between SIGTERM and
    /// SIGKILL.
    Draining { grace: Option<Duration> },
}

/// The maintenance settings of one agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in super::super) struct MaintenanceState {
    pub(in super::super) activity: Activity,
    /// The earlier of `window` and `ends_at`.
    pub(in super::super) unavailability: Option<Unavailability>,
    /// The maintenance window that an operator set.
    pub(in super::super) window: Option<Unavailability>,
    /// The end of the agent's lifetime. It is not persisted: every registration states it.
    pub(in super::super) ends_at: Option<Timestamp>,
    /// Whether `ends_at` is near enough to send inverse offers.
    pub(in super::super) is_ending: bool,
    /// Set only while the agent is draining.
    pub(in super::super) drain: DrainOptions,
}

/// The options of a drain, other than its grace period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in super::super) struct DrainOptions {
    /// A task's own grace period applies if it is shorter.
    pub(in super::super) is_grace_a_limit: bool,
    /// The agent is marked as gone when it has no tasks left.
    pub(in super::super) mark_gone: bool,
    pub(in super::super) since: Option<Timestamp>,
    /// Until then, tasks that migrate are left to their frameworks.
    pub(in super::super) deadline: Option<Timestamp>,
}

impl MaintenanceState {
    pub(in super::super) fn from_record(record: &MaintenanceRecord) -> Self {
        let activity = if record.draining {
            Activity::Draining {
                grace: record.grace.map(Duration::from_nanos),
            }
        } else if record.deactivated {
            Activity::Deactivated
        } else {
            Activity::Active
        };
        let unavailability = record.unavailable_from.map(|from| Unavailability {
            start: Timestamp::from_nanos(from),
            duration: record.unavailable_for.map(Duration::from_nanos),
        });
        Self {
            activity,
            unavailability,
            window: unavailability,
            ends_at: None,
            is_ending: false,
            drain: DrainOptions {
                is_grace_a_limit: record.is_grace_a_limit(),
                mark_gone: record.mark_gone(),
                since: record.draining_since.map(Timestamp::from_nanos),
                deadline: record.drain_deadline.map(Timestamp::from_nanos),
            },
        }
    }

    fn record(&self, agent: &AgentId) -> RegistryRecord {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let (draining, grace) = match self.activity {
            Activity::Draining { grace } => (true, grace),
            Activity::Active | Activity::Deactivated => (false, None),
        };
        RegistryRecord::Maintenance(MaintenanceRecord {
            agent: agent.to_string(),
            deactivated: self.activity != Activity::Active,
            draining,
            grace: grace.map(nanos),
            unavailable_from: self.window.map(|u| u.start.as_nanos()),
            unavailable_for: self.window.and_then(|u| u.duration).map(nanos),
            is_grace_a_limit: self.drain.is_grace_a_limit.then_some(true),
            mark_gone: self.drain.mark_gone.then_some(true),
            draining_since: self.drain.since.map(Timestamp::as_nanos),
            drain_deadline: self.drain.deadline.map(Timestamp::as_nanos),
        })
    }

    /// Sets the operator's window and the end of the lifetime.
    pub(in super::super) fn set_unavailability(
        &mut self,
        window: Option<Unavailability>,
        ends_at: Option<Timestamp>,
    ) {
        let end = ends_at.map(|start| Unavailability {
            start,
            duration: None,
        });
        (self.window, self.ends_at) = (window, ends_at);
        self.unavailability = end.into_iter().chain(window).min_by_key(|u| u.start);
    }

    /// The unavailability that inverse offers announce: a drain with a deadline, or else the
    /// maintenance window or the approaching end of the lifetime.
    pub(in super::super) fn announced_unavailability(&self) -> Option<Unavailability> {
        let start = self.drain.deadline.and(self.drain.since);
        let drain = start.map(|start| Unavailability {
            start,
            duration: None,
        });
        drain.or(if self.is_ending {
            self.unavailability
        } else {
            self.window
        })
    }

    /// When the maintenance window ends.
    pub(in super::super) fn window_end(&self) -> Option<Timestamp> {
        let unavailability = self.window?;
        Some(unavailability.start + unavailability.duration?)
    }
}

impl MasterAgent {
    /// The value of `AgentView.activity`. `n_live` is the number of the agent's live tasks.
    pub(in super::super) fn activity(&self, n_live: usize) -> &'static str {
        match self.maintenance.activity {
            Activity::Active => "active",
            Activity::Deactivated => "deactivated",
            // The tasks of a disconnected agent are not known for certain.
            Activity::Draining { .. } if n_live == 0 && self.session().is_some() => "drained",
            Activity::Draining { .. } => "draining",
        }
    }

    /// Whether its resources may be offered.
    pub(in super::super) fn is_offerable(&self) -> bool {
        let is_usable =
            self.session().is_some() && !self.unresponsive && self.disk_full().is_none();
        is_usable && self.maintenance.activity == Activity::Active
    }
}

impl MasterCore {
    /// Finds an agent by id, or else by host name if that is unique.
    pub(in super::super) fn find_agent(
        &self,
        subject: &str,
    ) -> Result<AgentId, MasterRequestError> {
        if let Ok(id) = AgentId::parse(subject)
            && self.agents.contains_key(&id)
        {
            return Ok(id);
        }
        let named: Vec<&AgentId> = self
            .agents
            .values()
            .filter(|agent| &*agent.hostname == subject)
            .map(|agent| &agent.id)
            .collect();
        match named.as_slice() {
            [] => Err(MasterRequestError::NotFound(format!(
                "agent {:?} not found; see `allot node list`",
                truncated(subject)
            ))),
            [only] => Ok((*only).clone()),
            [first, second, ..] => Err(MasterRequestError::Invalid(format!(
                "{} agents are named {}, for example {first} and {second}; specify the id",
                named.len(),
                truncated(subject)
            ))),
        }
    }

    pub(in super::super) fn operator_set_agent(
        &mut self,
        request: &allot::SetAgentRequest,
    ) -> Result<allot::AgentView, MasterRequestError> {
        let id = self.find_agent(&request.agent)?;
        let grace = request.grace_seconds.map(parse_seconds).transpose()?;
        let activity = match request.activity() {
            WireActivity::Active => Activity::Active,
            WireActivity::Deactivated => Activity::Deactivated,
            WireActivity::Drained => Activity::Draining { grace },
            WireActivity::Unknown => {
                return Err(MasterRequestError::Invalid(
                    "unknown activity; use ACTIVE, DEACTIVATED or DRAINED".to_owned(),
                ));
            }
        };
        if grace.is_some() && !matches!(activity, Activity::Draining { .. }) {
            return Err(MasterRequestError::Invalid(
                "a grace period applies only to a drain; omit it".to_owned(),
            ));
        }
        let deadline = request.deadline_seconds.map(parse_seconds).transpose()?;
        if deadline.is_some() && !matches!(activity, Activity::Draining { .. }) {
            return Err(MasterRequestError::Invalid(
                "a deadline applies only to a drain; omit it".to_owned(),
            ));
        }
        self.check_machine_is_up(&id)?;
        let options = DrainOptions {
            deadline: deadline.map(|after| self.out.now + after),
            ..DrainOptions::default()
        };
        self.set_activity(&id, activity, options);
        self.agent_view_of(&id)
    }

    /// Activates, deactivates or drains an agent: persists the change, and updates its offers,
    /// inverse offers and tasks.
    pub(super) fn set_activity(&mut self, id: &AgentId, activity: Activity, drain: DrainOptions) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        let since = matches!(activity, Activity::Draining { .. }).then_some(self.out.now);
        let before = agent.maintenance;
        // A new deadline continues the drain.
        let since = before
            .drain
            .deadline
            .and(drain.deadline)
            .and(before.drain.since)
            .or(since);
        if let Some(at) = before.drain.deadline {
            self.timers
                .cancel(at, MasterTimer::DrainDeadline(id.clone()));
        }
        if let Some(at) = drain.deadline {
            self.timers.set(at, MasterTimer::DrainDeadline(id.clone()));
        }
        agent.maintenance.activity = activity;
        agent.maintenance.drain = DrainOptions { since, ..drain };
        let record = agent.maintenance.record(id);
        let (kind, description) = match activity {
            Activity::Active => ("agent-activated", "is active again"),
            Activity::Deactivated => (
                "agent-deactivated",
                "is deactivated: its resources are no longer offered, and its tasks keep running",
            ),
            Activity::Draining { .. } if drain.deadline.is_some() => (
                "agent-draining",
                "is draining: frameworks may replace their tasks until the deadline",
            ),
            Activity::Draining { .. } => {
                ("agent-draining", "is draining: its tasks are being killed")
            }
        };
        let message = format!("agent {} {description}", agent.hostname);
        let (offerable, announced) = (
            agent.is_offerable(),
            agent.maintenance.announced_unavailability(),
        );
        if announced != before.announced_unavailability() {
            agent.inverse_responses.clear();
            self.rescind_inverse_offers_of_agent(id);
            self.allocator.set_unavailability(id, announced);
            self.offers.request_round();
        }
        self.out.persist(record);
        self.out.publish(kind, EventSubject::agent(id), message);
        self.allocator.set_agent_active(id, offerable);
        if activity == Activity::Active {
            self.offers.request_round();
        } else {
            self.rescind_offers_of_agent(id);
        }
        self.drain(id);
    }

    pub(in super::super) fn operator_set_maintenance(
        &mut self,
        request: &allot::SetMaintenanceRequest,
    ) -> Result<allot::AgentView, MasterRequestError> {
        let id = self.find_agent(&request.agent)?;
        let duration = request.duration_seconds.map(parse_seconds).transpose()?;
        let unavailability = match (request.start, duration) {
            (Some(start), duration) => Some(Unavailability {
                start: Timestamp::from_nanos(
                    u64::try_from(parse_seconds(start)?.as_nanos()).unwrap_or(u64::MAX),
                ),
                duration,
            }),
            (None, None) => None,
            (None, Some(_)) => {
                return Err(MasterRequestError::Invalid(
                    "the maintenance window has a duration but no start time; specify one"
                        .to_owned(),
                ));
            }
        };
        let now = self.out.now;
        if let Some(planned) = unavailability
            && planned
                .duration
                .is_some_and(|duration| planned.start + duration <= now)
        {
            return Err(MasterRequestError::Invalid(
                "the maintenance window is in the past; use a later start or a longer duration"
                    .to_owned(),
            ));
        }
        self.set_maintenance_window(&id, unavailability);
        self.agent_view_of(&id)
    }

    pub(super) fn set_maintenance_window(
        &mut self,
        id: &AgentId,
        unavailability: Option<Unavailability>,
    ) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        if let Some(at) = agent.maintenance.window_end() {
            self.timers
                .cancel(at, MasterTimer::MaintenanceOver(id.clone()));
        }
        let ends_at = agent.maintenance.ends_at;
        agent
            .maintenance
            .set_unavailability(unavailability, ends_at);
        agent.inverse_responses.clear();
        let announced = agent.maintenance.announced_unavailability();
        let record = agent.maintenance.record(id);
        if let Some(at) = agent.maintenance.window_end() {
            self.timers
                .set(at, MasterTimer::MaintenanceOver(id.clone()));
        }
        let (kind, message) = match unavailability {
            Some(planned) => (
                "agent-maintenance",
                format!(
                    "agent {} has a maintenance window that starts at {} and lasts {}",
                    agent.hostname,
                    planned.start.utc(),
                    describe_duration(planned.duration)
                ),
            ),
            None => (
                "agent-maintenance-over",
                format!(
                    "agent {} no longer has a maintenance window",
                    agent.hostname
                ),
            ),
        };
        self.out.persist(record);
        self.out.publish(kind, EventSubject::agent(id), message);
        self.rescind_inverse_offers_of_agent(id);
        self.allocator.set_unavailability(id, announced);
        // Outstanding offers were made with the previous unavailability, so they are out of date.
        self.rescind_offers_of_agent(id);
        self.offers.request_round();
    }

    pub(in super::super) fn on_maintenance_ended(&mut self, id: &AgentId) {
        let window_end = self
            .agents
            .get(id)
            .and_then(|agent| agent.maintenance.window_end());
        if window_end.is_some_and(|at| at <= self.out.now) {
            self.set_maintenance_window(id, None);
        }
    }
}

/// Formats a duration: `for 2 h`, or `indefinitely`.
pub(in super::super) fn describe_duration(duration: Option<Duration>) -> String {
    duration.map_or_else(
        || "indefinitely".to_owned(),
        |duration| {
            format!(
                "for {}",
                format_span(Timestamp::ZERO, Timestamp::ZERO + duration)
            )
        },
    )
}

fn parse_seconds(seconds: f64) -> Result<Duration, MasterRequestError> {
    let duration = Duration::try_from_secs_f64(seconds).ok();
    duration
        .filter(|duration| *duration <= DURATION_MAX)
        .ok_or_else(|| {
            MasterRequestError::Invalid(format!(
                "{seconds} is not a valid number of seconds; use a number between 0 and {}",
                DURATION_MAX.as_secs()
            ))
        })
}
