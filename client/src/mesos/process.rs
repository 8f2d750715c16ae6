//! The endpoints that describe this process, which are the same on masters and agents.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use allotment_proto::{MESOS_VERSION, VERSION, json, mesos};
use axum::response::{IntoResponse as _, Response};

use super::{Codec, Failure, Parameters, respond};

/// Names and values, such as `master/elected` and 1.
pub type Metrics = Vec<(String, f64)>;

/// A 200 response with a JSON object whose members `fill` writes.
pub fn respond_object(fill: impl FnOnce(&mut json::Object<'_>)) -> Response {
    let mut body = Vec::new();
    json::object(&mut body, fill);
    respond(Codec::Json, body)
}

/// The body of `GET_VERSION`.
pub fn version_info() -> mesos::VersionInfo {
    mesos::VersionInfo {
        version: MESOS_VERSION.to_owned(),
        build_date: Some(String::new()),
        build_time: Some(0.0),
        build_user: Some(String::new()),
        git_tag: Some(format!("allotment-{VERSION}")),
        ..Default::default()
    }
}

/// Writes the members that `/version` and `/state` share.
pub fn write_version(object: &mut json::Object<'_>) {
    let info = version_info();
    object
        .field("version", &info.version)
        .field("allotment_version", VERSION)
        .field("build_date", info.build_date())
        .field("build_time", info.build_time())
        .field("build_user", info.build_user())
        .field("git_tag", info.git_tag());
}

/// Writes the member `flags` of `/flags` and `/state`.
pub fn write_flags(object: &mut json::Object<'_>, flags: &[mesos::Flag]) {
    object.object("flags", |object| {
        for flag in flags {
            object.field(&flag.name, flag.value());
        }
    });
}

/// A setting for `/flags`.
pub fn flag(name: &str, value: impl ToString) -> mesos::Flag {
    mesos::Flag {
        name: name.to_owned(),
        value: Some(value.to_string()),
    }
}

const UNITS: [(&str, f64); 8] = [
    ("weeks", 604_800.0),
    ("days", 86_400.0),
    ("hrs", 3600.0),
    ("mins", 60.0),
    ("secs", 1.0),
    ("ms", 1e-3),
    ("us", 1e-6),
    ("ns", 1e-9),
];

/// A duration as Mesos writes it, such as `15secs`.
pub fn duration_text(duration: Duration) -> String {
    match duration.subsec_nanos() {
        0 => format!("{}secs", duration.as_secs()),
        _ => format!("{}ms", duration.as_secs_f64() * 1e3),
    }
}

fn parse_duration(text: &str) -> Option<Duration> {
    UNITS.iter().find_map(|(unit, seconds)| {
        let amount: f64 = text.strip_suffix(unit)?.parse().ok()?;
        Duration::try_from_secs_f64(amount * seconds).ok()
    })
}

/// The `system/…` metrics.
#[expect(clippy::cast_precision_loss, reason = "metrics are doubles")]
pub fn system_metrics() -> Metrics {
    let mut metrics = Vec::new();
    if let Ok(cpus) = std::thread::available_parallelism() {
        metrics.push(("cpus_total", cpus.get() as f64));
    }
    if let Ok(system) = nix::sys::sysinfo::sysinfo() {
        let (one, five, fifteen) = system.load_average();
        metrics.extend([
            ("load_1min", one),
            ("load_5min", five),
            ("load_15min", fifteen),
            ("mem_total_bytes", system.ram_total() as f64),
            ("mem_free_bytes", system.ram_unused() as f64),
        ]);
    }
    let named = |(name, value): (&str, f64)| (format!("system/{name}"), value);
    metrics.into_iter().map(named).collect()
}

/// The response of `/metrics/snapshot`.
pub fn metrics_snapshot(metrics: &Metrics) -> Response {
    respond_object(|object| {
        for (name, value) in metrics {
            object.field(name, value);
        }
    })
}

/// The body of `GET_METRICS`.
pub fn metric_messages(metrics: Metrics) -> Vec<mesos::Metric> {
    let message = |(name, value)| mesos::Metric {
        name,
        value: Some(value),
    };
    metrics.into_iter().map(message).collect()
}

/// Applies a logging level: 0 is the configured one, 1 is debug, and more is trace.
pub type ApplyLevel = Box<dyn Fn(u32) + Send + Sync>;

static APPLY_LEVEL: OnceLock<ApplyLevel> = OnceLock::new();
static LEVEL: Mutex<LoggingLevelState> = Mutex::new(LoggingLevelState {
    level: 0,
    n_changes: 0,
});

/// The current logging level, and how often it was set.
struct LoggingLevelState {
    level: u32,
    n_changes: u64,
}

/// Lets operators change the logging level. The program that owns the log calls this once.
pub fn on_logging_level(apply: ApplyLevel) {
    let _ = APPLY_LEVEL.set(apply);
}

/// The body of `GET_LOGGING_LEVEL`.
pub fn logging_level() -> u32 {
    LEVEL.lock().unwrap_or_else(PoisonError::into_inner).level
}

/// `SET_LOGGING_LEVEL`: raises the level, which returns to 0 after `duration`.
///
/// # Errors
/// 400 for a negative duration.
pub fn set_logging_level(level: u32, duration: mesos::DurationInfo) -> Result<(), Failure> {
    let nanos = u64::try_from(duration.nanoseconds).map_err(|_| {
        Failure::bad_request("field `set_logging_level.duration` must not be negative")
    })?;
    set_level_for(level, Duration::from_nanos(nanos));
    Ok(())
}

/// `/logging/toggle?level=1&duration=5mins`. Without parameters it only reports the level.
///
/// # Errors
/// 400 if one parameter is missing or invalid.
pub fn toggle_logging(query: &Parameters) -> Result<Response, Failure> {
    if query
        .get("level")
        .or_else(|| query.get("duration"))
        .is_some()
    {
        query.required("level")?;
        let level = query.number("level")?.unwrap_or_default();
        let text = query.required("duration")?;
        let duration = parse_duration(text).ok_or_else(|| {
            Failure::bad_request(format!(
                "parameter `duration` must be like 30secs or 5mins, but is \"{text:.80}\""
            ))
        })?;
        set_level_for(level, duration);
    }
    Ok(format!("{}\n", logging_level()).into_response())
}

fn set_level_for(level: u32, duration: Duration) {
    let change = apply(level, None);
    tokio::spawn(async move {
        tokio::time::sleep(duration).await;
        apply(0, Some(change));
    });
}

/// Sets the level, unless there was a change after the change `expected_n_changes`. Returns the
/// number of changes.
fn apply(level: u32, expected_n_changes: Option<u64>) -> u64 {
    let mut state = LEVEL.lock().unwrap_or_else(PoisonError::into_inner);
    if expected_n_changes.is_none_or(|expected_n_changes| expected_n_changes == state.n_changes) {
        state.level = level;
        state.n_changes += 1;
        if let Some(apply) = APPLY_LEVEL.get() {
            apply(level);
        }
    }
    state.n_changes
}
