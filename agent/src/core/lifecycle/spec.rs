//! A task's `Lifecycle`, validated, and the rules for where it may appear.

use std::time::Duration;

use allotment_proto::allot::lifecycle::{Restart, Stage};
use allotment_proto::allot::probe_action::Action as WireAction;
use allotment_proto::{allot, mesos};
use allotment_types::TaskId;

use super::super::check::{self, CheckKind, CheckProbe};
use super::super::exec::ExecCommand;
use super::error::{
    InvalidLifecycleError, LifecycleSpecError, NoMainTaskError, ProbeSpecError, TimeTooShortError,
};
use super::probes::{LifecycleProber, ProbeProtocol, ProbeRequest, ProbeResultCounts};

/// A shorter backoff or interval would keep the agent busy with one task.
const INTERVAL_MIN_SECONDS: f64 = 0.01;
pub(super) const ARGUMENTS_MAX: usize = 10_000;
pub(super) const HEADERS_MAX: usize = 100;

/// The settings that decide when a task starts, restarts and stops.
#[derive(Debug)]
pub(in super::super) struct LifecycleSpec {
    pub(in super::super) stage: Stage,
    pub(in super::super) restart: Restart,
    backoff: Duration,
    backoff_max: Duration,
    pub(in super::super) is_independent: bool,
    pub(in super::super) retries_launch: bool,
    pub(in super::super) probes: Vec<LifecycleProber>,
    pub(in super::super) post_start: Option<HookAction>,
    pub(in super::super) pre_stop: Option<HookAction>,
}

/// The action that a hook performs.
#[derive(Debug)]
pub(in super::super) enum HookAction {
    Probe(CheckProbe),
    Sleep(Duration),
}

/// The lifecycle that a task asks for.
pub(in super::super) fn lifecycle_of(info: &mesos::TaskInfo) -> Option<&allot::Lifecycle> {
    info.container.as_ref()?.lifecycle.as_deref()
}

impl LifecycleSpec {
    /// # Errors
    /// The invalid field. The message follows "task X".
    pub(in super::super) fn from_wire(
        wire: &allot::Lifecycle,
    ) -> Result<Self, InvalidLifecycleError> {
        Self::parse(wire).map_err(|error| InvalidLifecycleError { error })
    }

    fn parse(wire: &allot::Lifecycle) -> Result<Self, LifecycleSpecError> {
        if let Some(stage) = wire.stage.filter(|n| Stage::try_from(*n).is_err()) {
            return Err(LifecycleSpecError::Stage { stage });
        }
        if let Some(restart) = wire.restart.filter(|n| Restart::try_from(*n).is_err()) {
            return Err(LifecycleSpecError::Restart { restart });
        }
        if wire.independent() && wire.stage() != Stage::Main {
            return Err(LifecycleSpecError::IndependentNotMain);
        }
        if wire.address_placeholder.as_deref() == Some("") {
            return Err(LifecycleSpecError::EmptyPlaceholder);
        }
        let probes = [
            (CheckKind::Startup, "startup_probe", &wire.startup_probe),
            (CheckKind::Liveness, "liveness_probe", &wire.liveness_probe),
            (
                CheckKind::Readiness,
                "readiness_probe",
                &wire.readiness_probe,
            ),
        ];
        let probes = probes.into_iter().filter_map(|(kind, field, probe)| {
            Some(
                parse_probe(kind, probe.as_ref()?)
                    .map_err(|error| LifecycleSpecError::Probe { field, error }),
            )
        });
        let hook = |field: &'static str, hook: &Option<allot::ProbeAction>| {
            let hook = hook.as_ref().map(parse_action).transpose();
            hook.map_err(|error| LifecycleSpecError::Probe { field, error })
        };
        let backoff = seconds(
            "backoff_seconds",
            wire.backoff_seconds(),
            INTERVAL_MIN_SECONDS,
        )?;
        let backoff_max = seconds(
            "max_backoff_seconds",
            wire.max_backoff_seconds(),
            INTERVAL_MIN_SECONDS,
        )?;
        Ok(Self {
            stage: wire.stage(),
            restart: wire.restart(),
            backoff,
            backoff_max,
            is_independent: wire.independent(),
            retries_launch: wire.retry_launch(),
            probes: probes.collect::<Result<_, _>>()?,
            post_start: hook("post_start", &wire.post_start)?,
            pre_stop: hook("pre_stop", &wire.pre_stop)?,
        })
    }

    /// The wait before the next attempt, after `n_earlier` restarts in a row.
    pub(in super::super) fn delay(&self, n_earlier: u32) -> Duration {
        let Some(n_doublings) = n_earlier.checked_sub(1) else {
            return Duration::ZERO;
        };
        let factor = 2_u32.saturating_pow(n_doublings);
        self.backoff.saturating_mul(factor).min(self.backoff_max)
    }

    /// Whether a run of this length resets the backoff.
    pub(in super::super) fn is_stable(&self, seconds: f64) -> bool {
        seconds >= 2.0 * self.backoff_max.as_secs_f64()
    }
}

/// Gives every task of a group a lifecycle if one of them has any.
///
/// # Errors
/// The group has no MAIN task.
pub(in super::super) fn add_default_lifecycles(
    tasks: &mut [(TaskId, mesos::TaskInfo)],
) -> Result<(), NoMainTaskError> {
    if tasks.iter().all(|(_, task)| lifecycle_of(task).is_none()) {
        return Ok(());
    }
    let mut has_main = false;
    for (_, task) in tasks {
        let container = task.container.get_or_insert_with(|| {
            Box::new(mesos::ContainerInfo {
                r#type: mesos::container_info::Type::Mesos.into(),
                ..Default::default()
            })
        });
        has_main |= container.lifecycle.get_or_insert_default().stage() == Stage::Main;
    }
    match has_main {
        true => Ok(()),
        false => Err(NoMainTaskError),
    }
}

fn parse_probe(kind: CheckKind, wire: &allot::Probe) -> Result<LifecycleProber, ProbeSpecError> {
    let HookAction::Probe(probe) = parse_action(&wire.action)? else {
        return Err(ProbeSpecError::SleepInProbe);
    };
    for (field, count) in [
        ("successes", wire.successes()),
        ("failures", wire.failures()),
    ] {
        if count == 0 {
            return Err(ProbeSpecError::ZeroThreshold { field });
        }
    }
    if kind == CheckKind::Readiness && wire.grace_seconds.is_some() {
        return Err(ProbeSpecError::GraceOnReadiness);
    }
    let grace = wire.grace_seconds;
    Ok(LifecycleProber {
        kind,
        probe,
        delay: seconds("delay_seconds", wire.delay_seconds(), 0.0)?,
        interval: seconds(
            "interval_seconds",
            wire.interval_seconds(),
            INTERVAL_MIN_SECONDS,
        )?,
        timeout: seconds(
            "timeout_seconds",
            wire.timeout_seconds(),
            INTERVAL_MIN_SECONDS,
        )?,
        thresholds: ProbeResultCounts {
            successes: wire.successes(),
            failures: wire.failures(),
        },
        grace: (grace.map(|grace| seconds("grace_seconds", grace, 0.0))).transpose()?,
        due_at: None,
        streaks: ProbeResultCounts::default(),
    })
}

fn parse_action(wire: &allot::ProbeAction) -> Result<HookAction, ProbeSpecError> {
    let (port, protocol) = match &wire.action {
        None => {
            return Err(ProbeSpecError::NoAction);
        }
        Some(WireAction::Command(_) | WireAction::SleepSeconds(_)) if wire.on_loopback() => {
            return Err(ProbeSpecError::LoopbackWithoutNetwork);
        }
        Some(WireAction::SleepSeconds(time)) => {
            return Ok(HookAction::Sleep(seconds("sleep_seconds", *time, 0.0)?));
        }
        Some(WireAction::Command(wire)) => return parse_command(&wire.argv).map(HookAction::Probe),
        Some(WireAction::TcpPort(port)) => (*port, ProbeProtocol::Tcp),
        Some(WireAction::Grpc(grpc)) => (grpc.port, ProbeProtocol::Grpc(grpc.service().to_owned())),
        Some(WireAction::Http(wire)) => (wire.port, http_get(wire)?),
    };
    Ok(HookAction::Probe(CheckProbe::Request(Box::new(
        ProbeRequest {
            port: check::port(port).map_err(|error| ProbeSpecError::Port { error })?,
            on_loopback: wire.on_loopback(),
            protocol,
        },
    ))))
}

fn parse_command(argv: &[String]) -> Result<CheckProbe, ProbeSpecError> {
    let Some(program) = argv.first().filter(|program| !program.is_empty()) else {
        return Err(ProbeSpecError::NoProgram);
    };
    if argv.len() > ARGUMENTS_MAX {
        return Err(ProbeSpecError::TooManyArguments { count: argv.len() });
    }
    if argv.iter().any(|word| word.contains('\0')) {
        return Err(ProbeSpecError::NulInArgument);
    }
    Ok(CheckProbe::Command(Box::new(ExecCommand {
        program: program.clone(),
        argv: argv.to_vec(),
        environment: Vec::new(),
        user: None,
    })))
}

fn http_get(wire: &allot::probe_action::Http) -> Result<ProbeProtocol, ProbeSpecError> {
    let path = match wire.path() {
        path if path.starts_with('/') => path.to_owned(),
        path => format!("/{path}"),
    };
    if path.parse::<http::uri::PathAndQuery>().is_err() {
        return Err(ProbeSpecError::HttpPath { path });
    }
    if wire.headers.len() > HEADERS_MAX {
        return Err(ProbeSpecError::TooManyHeaders {
            count: wire.headers.len(),
        });
    }
    let mut headers = http::HeaderMap::new();
    for header in &wire.headers {
        // The value may be a credential, so the error omits it.
        let (Ok(name), Ok(mut value)) = (
            http::HeaderName::try_from(&header.name),
            http::HeaderValue::try_from(&header.value),
        ) else {
            return Err(ProbeSpecError::Header {
                name: header.name.clone(),
            });
        };
        value.set_sensitive(true);
        headers.append(name, value);
    }
    Ok(ProbeProtocol::Http {
        tls: wire.tls(),
        path,
        headers,
    })
}

/// A time that is too long for a [`Duration`] means forever.
fn seconds(field: &'static str, value: f64, min: f64) -> Result<Duration, TimeTooShortError> {
    if value >= min {
        return Ok(Duration::try_from_secs_f64(value).unwrap_or(Duration::MAX));
    }
    Err(TimeTooShortError {
        field,
        value,
        minimum: min,
    })
}
