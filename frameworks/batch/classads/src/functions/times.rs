//! Functions for absolute and relative times.

use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::{Timestamp, Zoned};

use crate::ad::Ad;
use crate::evaluate::Evaluation;
use crate::expression::Expression;
use crate::value::{Moment, Record, Value, span};

use super::nothing;
use super::numbers::{real, whole};

/// Parses `[-][days+]hours:minutes:seconds`, where leading fields are optional, or `1d2h3m4s`.
fn relative(text: &str) -> Option<f64> {
    let text = text.trim();
    let (sign, text) = match text.strip_prefix('-') {
        Some(rest) => (-1.0, rest),
        None => (1.0, text.strip_prefix('+').unwrap_or(text)),
    };
    if text.ends_with(['d', 'h', 'm', 's', 'D', 'H', 'M', 'S']) {
        let mut total = 0.0;
        let mut number = String::new();
        for c in text.chars() {
            let worth = match c.to_ascii_lowercase() {
                'd' => 86_400.0,
                'h' => 3600.0,
                'm' => 60.0,
                's' => 1.0,
                c => {
                    number.push(c);
                    continue;
                }
            };
            total += worth * std::mem::take(&mut number).trim().parse::<f64>().ok()?;
        }
        return number.is_empty().then_some(sign * total);
    }
    let (days, text) = text.split_once('+').unwrap_or(("0", text));
    let parts: Vec<&str> = text.split(':').collect();
    let missing = 3_usize.checked_sub(parts.len())?;
    let all = std::iter::repeat_n("0", missing).chain(parts);
    let mut total: f64 = days.parse::<u32>().ok()?.into();
    for (part, worth) in all.zip([24.0, 60.0, 60.0]) {
        let part: f64 = part.parse().ok().filter(|part| *part >= 0.0)?;
        total = total * worth + part;
    }
    Some(sign * total)
}

/// Parses ISO 8601, with or without separators. A time without an offset is interpreted in `zone`.
fn absolute(text: &str, evaluation: &Evaluation<'_>) -> Option<Moment> {
    let text = text.trim();
    if let Ok(moment) = text.parse::<Timestamp>() {
        let written = Pieces::parse(text).ok()?;
        let offset = written
            .to_numeric_offset()
            .map_or(0, jiff::tz::Offset::seconds);
        return Some(Moment {
            seconds: moment.as_second(),
            offset,
        });
    }
    let told: DateTime = text.parse().ok()?;
    let told = told.to_zoned(evaluation.surroundings.zone.clone()).ok()?;
    Some(Moment {
        seconds: told.timestamp().as_second(),
        offset: told.offset().seconds(),
    })
}

fn told(moment: &Moment) -> Option<DateTime> {
    let seconds = moment.seconds.checked_add(moment.offset.into())?;
    let moment = Timestamp::from_second(seconds).ok()?;
    Some(moment.to_zoned(jiff::tz::TimeZone::UTC).datetime())
}

fn zoned(evaluation: &Evaluation<'_>, seconds: i64) -> Option<Zoned> {
    let moment = Timestamp::from_second(seconds).ok()?;
    Some(moment.to_zoned(evaluation.surroundings.zone.clone()))
}

pub(super) fn call(
    evaluation: &mut Evaluation<'_>,
    name: &str,
    arguments: &[Value],
) -> Option<Value> {
    let now = evaluation.surroundings.now;
    match (name, arguments) {
        ("time", []) => return Some(Value::Int(now)),
        ("abstime", []) => {
            let offset = zoned(evaluation, now)?.offset().seconds();
            return Some(Value::Time(Moment {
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
        return Some(Value::text(span(real(value)?, true)));
    }
    if let Some(nothing) = nothing(arguments) {
        return Some(nothing);
    }
    match (name, arguments) {
        ("abstime", [Value::Text(text)]) => Some(Value::Time(absolute(text, evaluation)?)),
        ("abstime", [at]) => {
            let seconds = seconds(at)?;
            let offset = zoned(evaluation, seconds)?.offset().seconds();
            Some(Value::Time(Moment { seconds, offset }))
        }
        ("abstime", [at, Value::Int(offset)]) => {
            let (seconds, offset) = (seconds(at)?, i32::try_from(*offset).ok()?);
            Some(Value::Time(Moment { seconds, offset }))
        }
        ("reltime", [Value::Text(text)]) => Some(Value::Span(relative(text)?)),
        ("reltime", [Value::Span(x) | Value::Real(x)]) => Some(Value::Span(*x)),
        ("reltime", [value @ Value::Int(_)]) => Some(Value::Span(value.as_f64()?)),
        ("formattime", [at]) => format(evaluation, seconds(at)?, None),
        ("formattime", [at, Value::Text(how)]) => format(evaluation, seconds(at)?, Some(how)),
        ("splittime", [value]) => split(value),
        (_, [value]) => part(name, value),
        _ => None,
    }
}

fn seconds(value: &Value) -> Option<i64> {
    match value {
        Value::Time(moment) => Some(moment.seconds),
        Value::Int(n) => Some(*n),
        Value::Real(x) => Some(whole(*x)),
        _ => None,
    }
}

fn format(evaluation: &Evaluation<'_>, seconds: i64, how: Option<&str>) -> Option<Value> {
    let told = zoned(evaluation, seconds)?;
    let how = how.unwrap_or("%a %b %e %H:%M:%S %Y");
    let text = jiff::fmt::strtime::format(how, &told).ok()?;
    Some(Value::text(text))
}

/// Implements `getYear` and the related accessors.
fn part(name: &str, value: &Value) -> Option<Value> {
    let found = match value {
        Value::Time(moment) => {
            let told = told(moment)?;
            match name {
                "getyear" => told.year().into(),
                "getmonth" => told.month().into(),
                "getdayofyear" => i64::from(told.day_of_year()) - 1,
                "getdayofmonth" => told.day().into(),
                "getdayofweek" => told.weekday().to_sunday_zero_offset().into(),
                "gethours" => told.hour().into(),
                "getminutes" => told.minute().into(),
                "getseconds" => told.second().into(),
                _ => return None,
            }
        }
        Value::Span(seconds) => {
            let whole = whole(*seconds);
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
    Some(Value::Int(found))
}

fn split(value: &Value) -> Option<Value> {
    let mut ad = Ad::default();
    let mut put = |name: &str, value: Value| ad.insert(name, Expression::Literal(value));
    match value {
        Value::Time(moment) => {
            let told = told(moment)?;
            put("Type", Value::text("AbsoluteTime"));
            put("Year", Value::Int(told.year().into()));
            put("Month", Value::Int(told.month().into()));
            put("Day", Value::Int(told.day().into()));
            put("Hours", Value::Int(told.hour().into()));
            put("Minutes", Value::Int(told.minute().into()));
            put("Seconds", Value::Int(told.second().into()));
            put("Offset", Value::Int(moment.offset.into()));
        }
        Value::Span(seconds) => {
            let days = whole(*seconds) / 86_400;
            let rest = whole(*seconds) % 86_400;
            put("Type", Value::text("RelativeTime"));
            put("Days", Value::Int(days));
            put("Hours", Value::Int(rest / 3600));
            put("Minutes", Value::Int(rest / 60 % 60));
            put("Seconds", Value::Real(seconds % 60.0));
        }
        _ => return None,
    }
    Some(Value::Ad(Record {
        ad,
        around: None,
        other: None,
    }))
}
