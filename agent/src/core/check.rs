//! Checks of a running task, with Mesos' timings and rules (Mesos, `health-checks.md`).
//!
//! A *check* only reports its result, each time that changes. A *health check* also counts
//! failures: none count within the grace period before the first success, and a configured number
//! in a row kills the task. The agent itself runs them, one at a time for each task and kind. The
//! edge performs the probes.

use std::time::Duration;

use allotment_proto::mesos::{self, check_info, check_status_info, health_check};
use allotment_proto::network::CHECK_UNTIL_LISTENING;
use allotment_types::Timestamp;

use super::exec::{ExecCommand, ExecCommandError};

/// The minimum pause between two probes. In Mesos an interval of 0 means "repeat immediately",
/// which must not starve the agent's other work.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The longest pause while a task is awaited to listen, which it may never do.
const LISTENING_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The retry delay for a probe that could not be attempted, if its interval is longer. The cause, a
/// launcher that is being replaced, is resolved by then.
pub(super) const NOT_ATTEMPTED_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The kind of a task's check, probe or hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckKind {
    /// A check, which only reports its result.
    Check,
    /// A health check, which kills the task after too many failures.
    Health,
    /// The startup probe of its lifecycle.
    Startup,
    /// Its liveness probe.
    Liveness,
    /// Its readiness probe.
    Readiness,
    /// The hook after its start.
    PostStart,
    /// The hook before its stop signal.
    PreStop,
}

/// The action of a probe, inside the task's container or on this machine's loopback address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckProbe {
    /// Run a command as the task's user, with the task's isolation.
    Command(Box<ExecCommand>),
    /// `GET path`.
    Http {
        /// Whether to use TLS. As in Mesos, the certificate is not verified.
        tls: bool,
        /// Whether to use IPv6.
        ipv6: bool,
        /// The port.
        port: u16,
        /// Begins with a slash.
        path: String,
    },
    /// Open a TCP connection.
    Tcp {
        /// Whether to use IPv6.
        ipv6: bool,
        /// The port.
        port: u16,
    },
    /// The network action of a lifecycle.
    Request(Box<super::ProbeRequest>),
}

/// The result of a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckProbeResult {
    /// The command exited by itself.
    Exited {
        /// Its exit code.
        code: i32,
        /// The tail of its output.
        output: String,
    },
    /// The HTTP response status.
    Http(u16),
    /// The port accepts connections.
    Connected,
    /// The connection was refused.
    Refused,
    /// The probe got no result; holds the cause as a clause.
    Failed(String),
    /// The probe could not be attempted, for a reason unrelated to the task, so it does not count.
    /// Holds the cause as a clause.
    NotAttempted(String),
}

impl CheckProbeResult {
    /// Why this is a failure, if it is one. HTTP statuses from 200 to 399 are a success.
    pub(super) fn failure_reason(&self) -> Option<String> {
        HealthCheckState::default().failure_reason(self)
    }
}

/// The consequence of a probe result for its task.
#[derive(Debug, PartialEq)]
pub(super) enum CheckOutcome {
    /// Nothing has changed.
    Unchanged,
    /// The check's result has changed. May include its command's output.
    Status(mesos::CheckStatusInfo, Option<String>),
    /// The task is healthy, for the first time or again.
    Healthy,
    /// The task is unhealthy. `kill` is set if it has failed too often.
    Unhealthy { reason: String, kill: bool },
}

/// One check of one task.
#[derive(Debug, Clone)]
pub(super) struct Checker {
    pub(super) kind: CheckKind,
    pub(super) probe: CheckProbe,
    /// [`Duration::MAX`] for no limit.
    pub(super) timeout: Duration,
    delay: Duration,
    interval: Duration,
    health: HealthCheckState,
    /// When the task's program started; `None` before that, and for a task that an earlier agent
    /// version checkpointed without this time.
    started_at: Option<Timestamp>,
    /// When the next probe is due; `None` while one is in progress, or before the task runs.
    due_at: Option<Timestamp>,
    last_status: Option<mesos::CheckStatusInfo>,
    /// See [`CHECK_UNTIL_LISTENING`].
    ends_when_listening: bool,
}

/// The additional state of a health check.
#[derive(Debug, Clone, Default)]
struct HealthCheckState {
    grace: Duration,
    failures_max: u32,
    /// Statuses that are healthy; empty: 200 to 399.
    statuses: Vec<u32>,
    failures: u32,
    /// Whether the task has been reported healthy or unhealthy, which ends the grace period.
    has_reported: bool,
}

/// The state of one task's checks that must survive an agent restart.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct SavedCheckState {
    /// When the task's program started. Grace periods count from there.
    pub(super) started_at: Option<Timestamp>,
    /// The last result of its health check.
    pub(super) healthy: Option<bool>,
    /// The number of consecutive health check failures.
    pub(super) failures: u32,
    /// The last result of its other check.
    pub(super) last: Option<mesos::CheckStatusInfo>,
}

/// Why a check or health check is rejected. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckSpecError {
    #[error(
        "a check as user {user:?}; checks run as the task's user, so set the user in the task's \
         own command"
    )]
    OtherUser { user: String },
    #[error("a health check over {scheme:?}; the scheme must be `http` or `https`")]
    Scheme { scheme: String },
    #[error(
        "a check without a type or without the matching field; set `type` and `command`, `http` \
         or `tcp`"
    )]
    MissingType,
    #[error("a check whose command {error}")]
    Command { error: ExecCommandError },
    #[error(
        "a check of the invalid path {path:?}; start it with a slash, and use no spaces or \
         control characters"
    )]
    Path { path: String },
    #[error("a check of port {number}; ports are between 1 and 65535")]
    Port { number: u32 },
    #[error("a check with {name} {value}; give 0 or more seconds")]
    NegativeTime { name: &'static str, value: f64 },
}

/// The checks that a task requests.
///
/// # Errors
/// The invalid part. The message follows "asks for".
pub(super) fn parse_checks(info: &mesos::TaskInfo) -> Result<Vec<Checker>, CheckSpecError> {
    let mut check = info.check.as_deref().map(parse_check).transpose()?;
    if let Some(check) = &mut check {
        let mut labels = info.labels.iter().flat_map(|all| &all.labels);
        check.ends_when_listening =
            labels.any(|it| it.key == CHECK_UNTIL_LISTENING && it.value() == "true");
    }
    let health = info
        .health_check
        .as_deref()
        .map(parse_health_check)
        .transpose()?;
    let checks: Vec<Checker> = check.into_iter().chain(health).collect();
    let task_user = info
        .command
        .as_ref()
        .and_then(|command| command.user.as_deref());
    for checker in &checks {
        if let CheckProbe::Command(command) = &checker.probe
            && let Some(user) = &command.user
            && task_user != Some(user)
        {
            return Err(CheckSpecError::OtherUser { user: user.clone() });
        }
    }
    Ok(checks)
}

fn parse_check(info: &mesos::CheckInfo) -> Result<Checker, CheckSpecError> {
    let probe = match (info.r#type(), &info.http, &info.tcp) {
        (check_info::Type::Http, Some(http), _) => {
            let (tls, ipv6) = (false, false);
            http_probe(tls, ipv6, http.port, http.path())?
        }
        (check_info::Type::Tcp, _, Some(tcp)) => CheckProbe::Tcp {
            ipv6: false,
            port: port(tcp.port)?,
        },
        (check_info::Type::Command, ..) => {
            command_probe(info.command.as_ref().map(|command| &command.command))?
        }
        _ => return Err(CheckSpecError::MissingType),
    };
    let empty = wire_check_status(&probe, None);
    Ok(Checker {
        kind: CheckKind::Check,
        probe,
        timeout: timeout(info.timeout_seconds())?,
        delay: seconds("delay_seconds", info.delay_seconds())?,
        interval: seconds("interval_seconds", info.interval_seconds())?,
        health: HealthCheckState::default(),
        started_at: None,
        due_at: None,
        ends_when_listening: false,
        last_status: Some(empty),
    })
}

fn parse_health_check(info: &mesos::HealthCheck) -> Result<Checker, CheckSpecError> {
    let ipv6 = |protocol| protocol == mesos::network_info::Protocol::IPv6;
    let probe = match (info.r#type(), &info.http, &info.tcp) {
        (health_check::Type::Http, Some(http), _) => {
            let tls = match http.scheme() {
                "" | "http" => false,
                "https" => true,
                other => {
                    return Err(CheckSpecError::Scheme {
                        scheme: other.to_owned(),
                    });
                }
            };
            http_probe(tls, ipv6(http.protocol()), http.port, http.path())?
        }
        (health_check::Type::Tcp, _, Some(tcp)) => CheckProbe::Tcp {
            ipv6: ipv6(tcp.protocol()),
            port: port(tcp.port)?,
        },
        (health_check::Type::Command, ..) => command_probe(info.command.as_ref())?,
        _ => return Err(CheckSpecError::MissingType),
    };
    let statuses = info.http.as_ref().map(|http| http.statuses.clone());
    Ok(Checker {
        kind: CheckKind::Health,
        probe,
        timeout: timeout(info.timeout_seconds())?,
        delay: seconds("delay_seconds", info.delay_seconds())?,
        interval: seconds("interval_seconds", info.interval_seconds())?,
        health: HealthCheckState {
            grace: seconds("grace_period_seconds", info.grace_period_seconds())?,
            failures_max: info.consecutive_failures(),
            statuses: statuses.unwrap_or_default(),
            failures: 0,
            has_reported: false,
        },
        started_at: None,
        due_at: None,
        ends_when_listening: false,
        last_status: None,
    })
}

fn command_probe(info: Option<&mesos::CommandInfo>) -> Result<CheckProbe, CheckSpecError> {
    let command = ExecCommand::from_wire(info.ok_or(CheckSpecError::MissingType)?);
    let command = command.map_err(|error| CheckSpecError::Command { error })?;
    Ok(CheckProbe::Command(Box::new(command)))
}

fn http_probe(
    tls: bool,
    ipv6: bool,
    number: u32,
    path: &str,
) -> Result<CheckProbe, CheckSpecError> {
    let path = if path.is_empty() { "/" } else { path };
    if !path.starts_with('/') || path.contains(|c: char| c.is_control() || c == ' ') {
        return Err(CheckSpecError::Path {
            path: path.to_owned(),
        });
    }
    Ok(CheckProbe::Http {
        tls,
        ipv6,
        port: port(number)?,
        path: path.to_owned(),
    })
}

pub(super) fn port(number: u32) -> Result<u16, CheckSpecError> {
    match u16::try_from(number) {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(CheckSpecError::Port { number }),
    }
}

/// A probe's timeout; 0 means no limit, as in Mesos.
fn timeout(value: f64) -> Result<Duration, CheckSpecError> {
    let timeout = seconds("timeout_seconds", value)?;
    Ok(if timeout.is_zero() {
        Duration::MAX
    } else {
        timeout
    })
}

/// Parses a number of seconds. A value too large to represent means no limit.
fn seconds(name: &'static str, value: f64) -> Result<Duration, CheckSpecError> {
    if value >= 0.0 {
        return Ok(Duration::try_from_secs_f64(value).unwrap_or(Duration::MAX));
    }
    Err(CheckSpecError::NegativeTime { name, value })
}

impl Checker {
    /// Schedules the first probe, once the task runs.
    pub(super) fn start(&mut self, now: Timestamp) {
        self.started_at = Some(now);
        self.due_at = Some(now + self.delay);
    }

    /// Restores the results of an earlier run of the agent.
    pub(super) fn recover(&mut self, saved: &SavedCheckState) {
        self.started_at = saved.started_at;
        match self.kind {
            CheckKind::Health => {
                self.health.has_reported = saved.healthy.is_some();
                self.health.failures = saved.failures;
            }
            _ if saved.last.is_some() => self.last_status.clone_from(&saved.last),
            _ => {}
        }
    }

    /// Resumes probing after an agent restart. The delay and grace period still count from the
    /// task's start.
    pub(super) fn resume(&mut self, now: Timestamp) {
        let started_at = *self.started_at.get_or_insert(now);
        let soon = now + self.delay.min(self.interval);
        self.due_at = Some(soon.max(started_at + self.delay));
    }

    pub(super) const fn started_at(&self) -> Option<Timestamp> {
        self.started_at
    }

    /// The number of consecutive health check failures.
    pub(super) const fn failures(&self) -> u32 {
        self.health.failures
    }

    pub(super) const fn next_deadline(&self) -> Option<Timestamp> {
        self.due_at
    }

    /// Whether a probe is due now. If so, it counts as in progress from now on.
    pub(super) fn take_due(&mut self, now: Timestamp) -> bool {
        self.due_at.take_if(|at| *at <= now).is_some()
    }

    /// The check's last result; `None` for a health check.
    pub(super) const fn last_status(&self) -> Option<&mesos::CheckStatusInfo> {
        self.last_status.as_ref()
    }

    pub(super) fn on_probed(&mut self, now: Timestamp, result: &CheckProbeResult) -> CheckOutcome {
        let pause = match result {
            CheckProbeResult::NotAttempted(_) => self.interval.min(NOT_ATTEMPTED_RETRY_DELAY),
            // The pause adds a twentieth to the time that the task has taken so far.
            _ if self.ends_when_listening => {
                (now.since(self.started_at.unwrap_or(now)) / 20).min(LISTENING_PAUSE_MAX)
            }
            _ => self.interval,
        };
        let is_done = self.ends_when_listening && *result == CheckProbeResult::Connected;
        self.due_at = (!is_done).then(|| now + pause.max(PAUSE_MIN));
        match (self.kind, result) {
            (_, CheckProbeResult::NotAttempted(_)) => CheckOutcome::Unchanged,
            (CheckKind::Health, _) => self.on_health(now, result),
            _ => {
                let new_status = wire_check_status(&self.probe, Some(result));
                if self.last_status.as_ref() == Some(&new_status) {
                    return CheckOutcome::Unchanged;
                }
                self.last_status = Some(new_status);
                CheckOutcome::Status(new_status, status_message(result))
            }
        }
    }

    fn on_health(&mut self, now: Timestamp, result: &CheckProbeResult) -> CheckOutcome {
        let health = &mut self.health;
        let Some(reason) = health.failure_reason(result) else {
            let has_changed = !health.has_reported || health.failures > 0;
            health.has_reported = true;
            health.failures = 0;
            return if has_changed {
                CheckOutcome::Healthy
            } else {
                CheckOutcome::Unchanged
            };
        };
        let age = now.since(self.started_at.unwrap_or(now));
        if !health.has_reported && age <= health.grace && !health.grace.is_zero() {
            return CheckOutcome::Unchanged;
        }
        health.has_reported = true;
        health.failures += 1;
        // As in Mesos, 0 is treated as 1.
        let failures_max = health.failures_max.max(1);
        CheckOutcome::Unhealthy {
            kill: health.failures >= failures_max,
            reason: format!(
                "health check failed, {} of {failures_max} times in a row: {reason}",
                health.failures
            ),
        }
    }
}

impl HealthCheckState {
    /// Why a result is a failure; `None` for a success.
    fn failure_reason(&self, result: &CheckProbeResult) -> Option<String> {
        match result {
            CheckProbeResult::Connected
            | CheckProbeResult::NotAttempted(_)
            | CheckProbeResult::Exited { code: 0, .. } => None,
            CheckProbeResult::Exited { code, output } if output.is_empty() => {
                Some(format!("the command exited with status {code}"))
            }
            CheckProbeResult::Exited { code, output } => {
                Some(format!("the command exited with status {code}: {output}"))
            }
            CheckProbeResult::Http(status) => {
                let status = u32::from(*status);
                let is_expected = if self.statuses.is_empty() {
                    (200..400).contains(&status)
                } else {
                    self.statuses.contains(&status)
                };
                (!is_expected).then(|| format!("the HTTP status was {status}"))
            }
            CheckProbeResult::Refused => Some("connection refused".to_owned()),
            CheckProbeResult::Failed(reason) => Some(reason.clone()),
        }
    }
}

/// The message that accompanies a check's status.
fn status_message(result: &CheckProbeResult) -> Option<String> {
    match result {
        CheckProbeResult::Exited { output, .. } => (!output.is_empty()).then(|| output.clone()),
        CheckProbeResult::Failed(reason) | CheckProbeResult::NotAttempted(reason) => {
            Some(format!("check failed: {reason}"))
        }
        CheckProbeResult::Http(_) | CheckProbeResult::Connected | CheckProbeResult::Refused => None,
    }
}

/// The check status for the wire. It is empty before the first result and if the probe gave none.
fn wire_check_status(
    probe: &CheckProbe,
    result: Option<&CheckProbeResult>,
) -> mesos::CheckStatusInfo {
    match probe {
        CheckProbe::Command(_) => mesos::CheckStatusInfo {
            r#type: Some(check_info::Type::Command.into()),
            command: Some(check_status_info::Command {
                exit_code: match result {
                    Some(CheckProbeResult::Exited { code, .. }) => Some(*code),
                    _ => None,
                },
            }),
            ..Default::default()
        },
        CheckProbe::Http { .. } => mesos::CheckStatusInfo {
            r#type: Some(check_info::Type::Http.into()),
            http: Some(check_status_info::Http {
                status_code: match result {
                    Some(CheckProbeResult::Http(status)) => Some((*status).into()),
                    _ => None,
                },
            }),
            ..Default::default()
        },
        CheckProbe::Tcp { .. } | CheckProbe::Request(_) => mesos::CheckStatusInfo {
            r#type: Some(check_info::Type::Tcp.into()),
            tcp: Some(check_status_info::Tcp {
                succeeded: match result {
                    Some(CheckProbeResult::Connected) => Some(true),
                    Some(CheckProbeResult::Refused) => Some(false),
                    _ => None,
                },
            }),
            ..Default::default()
        },
    }
}
