//! EventBridge's schedule expressions, in UTC.

use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};

/// When a function is called.
#[derive(Debug, Clone)]
pub enum Schedule {
    /// `rate(5 minutes)`.
    Rate(Duration),
    /// `cron(0 12 * * ? *)`.
    Cron(Box<Cron>),
}

/// An invalid schedule expression.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid schedule {expression:?} ({cause}): use `rate(5 minutes)`, or \
     `cron(MINUTE HOUR DAY MONTH WEEKDAY YEAR)` such as `cron(0 12 * * ? *)`"
)]
pub struct ScheduleParseError {
    expression: String,
    cause: ScheduleSyntaxError,
}

#[derive(Debug, thiserror::Error)]
enum ScheduleSyntaxError {
    #[error("neither a rate nor a cron expression")]
    UnknownKind,
    #[error("not a positive number and a unit")]
    InvalidRate,
    #[error("{n_fields} fields instead of 6")]
    FieldCount { n_fields: usize },
    #[error("exactly one of DAY and WEEKDAY must be `?`")]
    DayAndWeekday,
    #[error(transparent)]
    Cron(croner::errors::CronError),
}

impl Schedule {
    /// Reads an expression. Unlike EventBridge, it also takes a rate in seconds.
    ///
    /// # Errors
    /// The expression is invalid. The message gives examples.
    pub fn parse(expression: &str) -> Result<Self, ScheduleParseError> {
        let inside = |kind: &str| expression.trim().strip_prefix(kind)?.strip_suffix(')');
        let parsed = match (inside("rate("), inside("cron(")) {
            (Some(text), _) => rate(text).ok_or(ScheduleSyntaxError::InvalidRate),
            (_, Some(text)) => cron(text),
            (None, None) => Err(ScheduleSyntaxError::UnknownKind),
        };
        parsed.map_err(|cause| ScheduleParseError {
            expression: expression.to_owned(),
            cause,
        })
    }

    /// The first firing after `now`, where `last` is the previous one. Missed ones are skipped.
    pub fn next(&self, last: Timestamp, now: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Rate(period) => {
                let periods = now.since(last).as_secs() / period.as_secs() + 1;
                Some(last + Duration::from_secs(periods * period.as_secs()))
            }
            Self::Cron(cron) => {
                let secs = i64::try_from(now.since(Timestamp::from_secs(0)).as_secs()).ok()?;
                let now = chrono::DateTime::from_timestamp(secs, 0)?;
                let next = cron.find_next_occurrence(&now, false).ok()?;
                Some(Timestamp::from_secs(next.timestamp().try_into().ok()?))
            }
        }
    }
}

fn rate(text: &str) -> Option<Schedule> {
    let (number, unit) = text.trim().split_once(' ')?;
    let secs = match unit.trim().trim_end_matches('s') {
        "second" => 1,
        "minute" => 60,
        "hour" => 3600,
        "day" => 86_400,
        _ => return None,
    };
    let number = number.parse::<u16>().ok().filter(|number| *number > 0)?;
    Some(Schedule::Rate(Duration::from_secs(
        u64::from(number) * secs,
    )))
}

fn cron(text: &str) -> Result<Schedule, ScheduleSyntaxError> {
    let fields: Vec<&str> = text.split_whitespace().collect();
    let [_, _, day, _, weekday, _] = fields[..] else {
        return Err(ScheduleSyntaxError::FieldCount {
            n_fields: fields.len(),
        });
    };
    if (day == "?") == (weekday == "?") {
        return Err(ScheduleSyntaxError::DayAndWeekday);
    }
    // `0/15` is EventBridge's usual way to write a step.
    let parser = CronParser::builder()
        .seconds(Seconds::Required)
        .year(Year::Required)
        .alternative_weekdays(true)
        .sloppy_ranges(true)
        .build();
    let parsed = parser.parse(&format!("0 {text}"));
    parsed
        .map(|cron| Schedule::Cron(Box::new(cron)))
        .map_err(ScheduleSyntaxError::Cron)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_fire_as_in_eventbridge() {
        let at = |text: &str| {
            let time: jiff::Timestamp = format!("{text}Z").parse().unwrap();
            Timestamp::from_secs(time.as_second().try_into().unwrap())
        };
        // A Wednesday.
        let (last, now) = (at("2025-01-01T10:00"), at("2025-01-01T10:07"));
        for (expression, next) in [
            ("rate(5 minutes)", "2025-01-01T10:10"),
            ("rate(1 day)", "2025-01-02T10:00"),
            ("cron(0/15 * * * ? *)", "2025-01-01T10:15"),
            ("cron(0 8 ? * 1 *)", "2025-01-05T08:00"),
            ("cron(0 8 ? * MON-FRI *)", "2025-01-02T08:00"),
            ("cron(0 8 L * ? *)", "2025-01-31T08:00"),
            ("cron(0 8 ? * 6L *)", "2025-01-31T08:00"),
            ("cron(0 8 ? * 3#2 2026)", "2026-01-13T08:00"),
        ] {
            let schedule = Schedule::parse(expression).unwrap();
            assert_eq!(schedule.next(last, now), Some(at(next)), "{expression}");
        }
        for wrong in [
            "*/5 * * * *",
            "cron(0 8 * * *)",
            "cron(0 8 * * * *)",
            "rate(0 days)",
        ] {
            assert!(
                Schedule::parse(wrong)
                    .unwrap_err()
                    .to_string()
                    .contains(wrong)
            );
        }
    }
}
