//! Functions for absolute and relative times.

use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::{Timestamp, Zoned};

use crate::ad::ClassAd;
use crate::evaluate::AdEvaluation;
use crate::expression::AdExpression;
use crate::value::{AdAbsoluteTime, AdRecord, AdValue, span};

use super::numbers::{real, truncate};
use super::propagated;

/// Parses `[-][days+]hours:minutes:seconds`, where leading fields are optional, or `1d2h3m4s`.
fn parse_relative(text: &str) -> Option<f64> {
    let text = text.trim();
    let (sign, text) = match text.strip_prefix('-') {
        Some(rest) => (-1.0, rest),
        None => (1.0, text.strip_prefix('+').unwrap_or(text)),
    };
    if text.ends_with(['d', 'h', 'm', 's', 'D', 'H', 'M', 'S']) {
        let mut total = 0.0;
        let mut number = String::new();
        for c in text.chars() {
            let factor = match c.to_ascii_lowercase() {
                'd' => 86_400.0,
                'h' => 3600.0,
                'm' => 60.0,
                's' => 1.0,
                c => {
                    number.push(c);
                    continue;
                }
            };
            total += factor * std::mem::take(&mut number).trim().parse::<f64>().ok()?;
        }
        return number.is_empty().then_some(sign * total);
    }
    let (days, text) = text.split_once('+').unwrap_or(("0", text));
    let parts: Vec<&str> = text.split(':').collect();
    let missing = 3_usize.checked_sub(parts.len())?;
    let all = std::iter::repeat_n("0", missing).chain(parts);
    let mut total: f64 = days.parse::<u32>().ok()?.into();
    for (part, factor) in all.zip([24.0, 60.0, 60.0]) {
        let part: f64 = part.parse().ok().filter(|part| *part >= 0.0)?;
        total = total * factor + part;
    }
    Some(sign * total)
}

/// Parses ISO 8601, with or without separators. A time without an offset is interpreted in `zone`.
fn parse_absolute(text: &str, evaluation: &AdEvaluation<'_>) -> Option<AdAbsoluteTime> {
    let text = text.trim();
    if let Ok(moment) = text.parse::<Timestamp>() {
        let written = Pieces::parse(text).ok()?;
        let offset = written
            .to_numeric_offset()
            .map_or(0, jiff::tz::Offset::seconds);
        return Some(AdAbsoluteTime {
            seconds: moment.as_second(),
            offset,
        });
    }
    let datetime: DateTime = text.parse().ok()?;
    let datetime = datetime
        .to_zoned(evaluation.environment.zone.clone())
        .ok()?;
    Some(AdAbsoluteTime {
        seconds: datetime.timestamp().as_second(),
        offset: datetime.offset().seconds(),
    })
}

fn to_civil_datetime(moment: &AdAbsoluteTime) -> Option<DateTime> {
    let seconds = moment.seconds.checked_add(moment.offset.into())?;
    let moment = Timestamp::from_second(seconds).ok()?;
    Some(moment.to_zoned(jiff::tz::TimeZone::UTC).datetime())
}

fn zoned(evaluation: &AdEvaluation<'_>, seconds: i64) -> Option<Zoned> {
    let moment = Timestamp::from_second(seconds).ok()?;
    Some(moment.to_zoned(evaluation.environment.zone.clone()))
}

pub(super) fn call(
    evaluation: &mut AdEvaluation<'_>,
    name: &str,
    arguments: &[AdValue],
) -> Option<AdValue> {
    let now = evaluation.environment.now;
    match (name, arguments) {
        ("time", []) => return Some(AdValue::Int(now)),
        ("abstime", []) => {
            let offset = zoned(evaluation, now)?.offset().seconds();
            return Some(AdValue::Time(AdAbsoluteTime {
                seconds: now,
                offset,
            }));
        }
        ("formattime", []) => return format(evaluation, now, None),
        _ => {}
    }
    let known = ["abstime", "reltime", "interval", "formattime", "splittime"];
    if !known.contains(&name) && !name.starts_with("get") {
        return None;
    }
    if name == "interval" {
        let [value] = arguments else {
            return None;
        };
        return Some(AdValue::text(span(real(value)?, true)));
    }
    if let Some(nothing) = propagated(arguments) {
        return Some(nothing);
    }
    match (name, arguments) {
        ("abstime", [AdValue::Text(text)]) => {
            Some(AdValue::Time(parse_absolute(text, evaluation)?))
        }
        ("abstime", [at]) => {
            let seconds = seconds(at)?;
            let offset = zoned(evaluation, seconds)?.offset().seconds();
            Some(AdValue::Time(AdAbsoluteTime { seconds, offset }))
        }
        ("abstime", [at, AdValue::Int(offset)]) => {
            let (seconds, offset) = (seconds(at)?, i32::try_from(*offset).ok()?);
            Some(AdValue::Time(AdAbsoluteTime { seconds, offset }))
        }
        ("reltime", [AdValue::Text(text)]) => Some(AdValue::Span(parse_relative(text)?)),
        ("reltime", [AdValue::Span(x) | AdValue::Real(x)]) => Some(AdValue::Span(*x)),
        ("reltime", [value @ AdValue::Int(_)]) => Some(AdValue::Span(value.as_f64()?)),
        ("formattime", [at]) => format(evaluation, seconds(at)?, None),
        ("formattime", [at, AdValue::Text(pattern)]) => {
            format(evaluation, seconds(at)?, Some(pattern))
        }
        ("splittime", [value]) => split(value),
        (_, [value]) => time_field(name, value),
        _ => None,
    }
}

fn seconds(value: &AdValue) -> Option<i64> {
    match value {
        AdValue::Time(moment) => Some(moment.seconds),
        AdValue::Int(n) => Some(*n),
        AdValue::Real(x) => Some(truncate(*x)),
        _ => None,
    }
}

fn format(evaluation: &AdEvaluation<'_>, seconds: i64, pattern: Option<&str>) -> Option<AdValue> {
    let datetime = zoned(evaluation, seconds)?;
    let pattern = pattern.unwrap_or("%a %b %e %H:%M:%S %Y");
    let text = jiff::fmt::strtime::format(pattern, &datetime).ok()?;
    Some(AdValue::text(text))
}

/// Implements `getYear` and the related accessors.
fn time_field(name: &str, value: &AdValue) -> Option<AdValue> {
    let found = match value {
        AdValue::Time(moment) => {
            let datetime = to_civil_datetime(moment)?;
            match name {
                "getyear" => datetime.year().into(),
                "getmonth" => datetime.month().into(),
                "getdayofyear" => i64::from(datetime.day_of_year()) - 1,
                "getdayofmonth" => datetime.day().into(),
                "getdayofweek" => datetime.weekday().to_sunday_zero_offset().into(),
                "gethours" => datetime.hour().into(),
                "getminutes" => datetime.minute().into(),
                "getseconds" => datetime.second().into(),
                _ => return None,
            }
        }
        AdValue::Span(seconds) => {
            let whole = truncate(*seconds);
            match name {
                "getdays" => whole / 86_400,
                "gethours" => whole / 3600 % 24,
                "getminutes" => whole / 60 % 60,
                "getseconds" => whole % 60,
                _ => return None,
            }
        }
        _ => return None,
    };
    Some(AdValue::Int(found))
}

fn split(value: &AdValue) -> Option<AdValue> {
    let mut ad = ClassAd::default();
    let mut put = |name: &str, value: AdValue| ad.insert(name, AdExpression::Literal(value));
    match value {
        AdValue::Time(moment) => {
            let datetime = to_civil_datetime(moment)?;
            put("Type", AdValue::text("AbsoluteTime"));
            put("Year", AdValue::Int(datetime.year().into()));
            put("Month", AdValue::Int(datetime.month().into()));
            put("Day", AdValue::Int(datetime.day().into()));
            put("Hours", AdValue::Int(datetime.hour().into()));
            put("Minutes", AdValue::Int(datetime.minute().into()));
            put("Seconds", AdValue::Int(datetime.second().into()));
            put("Offset", AdValue::Int(moment.offset.into()));
        }
        AdValue::Span(seconds) => {
            let days = truncate(*seconds) / 86_400;
            let rest = truncate(*seconds) % 86_400;
            put("Type", AdValue::text("RelativeTime"));
            put("Days", AdValue::Int(days));
            put("Hours", AdValue::Int(rest / 3600));
            put("Minutes", AdValue::Int(rest / 60 % 60));
            put("Seconds", AdValue::Real(seconds % 60.0));
        }
        _ => return None,
    }
    Some(AdValue::Ad(AdRecord {
        ad,
        parent: None,
        target: None,
    }))
}
