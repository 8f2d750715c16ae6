//! Parsers for flag values that several commands share.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_proto::allot::ScalarView;
use allotment_services::core::options;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, civil};

use crate::amount;
use crate::exit::CliError;

/// Parses a date, a time or an age into seconds since the Unix epoch.
pub(crate) fn time(text: &str, now: Timestamp) -> Result<u64, &'static str> {
    let in_utc = || {
        TimeZone::UTC
            .to_timestamp(text.parse::<civil::DateTime>().ok()?)
            .ok()
    };
    let ago = || {
        let age = text.parse::<Span>().ok()?.abs();
        Some(
            now.to_zoned(TimeZone::UTC)
                .checked_sub(age)
                .ok()?
                .timestamp(),
        )
    };
    let time = text.parse::<Timestamp>().ok().or_else(in_utc).or_else(ago);
    let time =
        time.ok_or("use a date (2026-11-01), a time (2026-11-01T08:00+01:00) or an age (12h, 7d)")?;
    u64::try_from(time.as_second()).map_err(|_| "use a time in 1970 or later")
}

pub(crate) fn amounts(text: &str) -> Result<QuotaAmounts, String> {
    let wrong = || {
        "use name=amount pairs, separated by commas, such as cpus=8,mem=16g (MiB without a \
             unit)"
    };
    let one = |part: &str| {
        let (name, amount) = part.split_once(['=', ':'])?;
        let name = name.trim();
        let value = match name {
            "mem" | "disk" => amount::size(amount).ok()?,
            _ => amount.trim().parse().ok()?,
        };
        (!name.is_empty() && value.is_finite() && value >= 0.0).then(|| ScalarView {
            name: name.to_owned(),
            value,
            lot: None,
        })
    };
    let parts: Option<Vec<_>> = text.split([',', ';']).map(one).collect();
    parts.map(QuotaAmounts).ok_or_else(|| wrong().to_owned())
}

/// `cpus=8,mem=16384`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct QuotaAmounts(pub(crate) Vec<ScalarView>);

/// Reads a duration, which may be `0` without a unit.
pub(crate) fn delay(text: &str) -> Result<Duration, &'static str> {
    let time = options::duration(text).or_else(|| crate::components::duration(text).ok());
    time.ok_or("use a duration such as 30s or 5m")
}

/// Reads a shutdown delay, which may be `0` without a unit.
pub(crate) fn shutdown_delay(text: &str) -> Result<Duration, String> {
    let delay = options::duration(text).filter(|delay| *delay <= options::SHUTDOWN_DELAY_MAX);
    delay.ok_or_else(|| "use a duration from 0s to 1h, such as 5s".to_owned())
}

/// The environment that `--env-file` and `--env` describe.
pub(crate) fn variables(
    files: &[PathBuf],
    arguments: &[String],
) -> Result<BTreeMap<String, String>, CliError> {
    let mut env = BTreeMap::new();
    for file in files {
        env.extend(variables_in(file)?);
    }
    for text in arguments {
        let (key, value) = variable(text)?;
        env.insert(key, value);
    }
    Ok(env)
}

/// Parses `K=V`, or `K` with its value from the local environment.
fn variable(text: &str) -> Result<(String, String), CliError> {
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key.to_owned(), value.to_owned()),
        None => {
            let value = std::env::var(text).map_err(|error| {
                CliError::Usage(format!(
                    "--env {text} copies a local variable, which cannot be read ({error}); use \
                     --env {text}=VALUE"
                ))
            })?;
            (text.to_owned(), value)
        }
    };
    if key.is_empty() || key.contains('\0') || value.contains('\0') {
        return Err(CliError::Usage(format!(
            "--env {key:?} is not a valid variable name; use --env NAME=VALUE"
        )));
    }
    Ok((key, value))
}

/// Reads an environment file as Docker does: values are literal, including quotes, and a bare name
/// takes its value from the local environment if it is set there.
fn variables_in(file: &Path) -> Result<Vec<(String, String)>, CliError> {
    let display_path = file.display();
    let text = std::fs::read_to_string(file)
        .map_err(|error| CliError::Usage(format!("cannot read {display_path}: {error}")))?;
    let mut variables = Vec::new();
    let text = text.trim_start_matches('\u{feff}');
    for (n, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (key, value) = match line.split_once('=') {
            Some((key, value)) => (key, Some(value.to_owned())),
            None => (line, std::env::var(line).ok()),
        };
        if key.is_empty() || key.contains(char::is_whitespace) || line.contains('\0') {
            return Err(CliError::Usage(format!(
                "{display_path}, line {}: {key:?} is not a valid variable name; use NAME=VALUE",
                n + 1
            )));
        }
        variables.extend(value.map(|value| (key.to_owned(), value)));
    }
    Ok(variables)
}
