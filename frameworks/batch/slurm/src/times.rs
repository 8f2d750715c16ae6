//! Slurm's notations for durations and times. Times are Unix times in seconds.

pub(crate) use allotment_batch::internal::job_options::slurm::long_duration;
use std::sync::LazyLock;

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

const DAY: u64 = 86_400;

static ZONE: LazyLock<TimeZone> = LazyLock::new(TimeZone::system);
static FORMAT: LazyLock<Option<String>> = LazyLock::new(|| {
    std::env::var("SLURM_TIME_FORMAT")
        .ok()
        .filter(|it| it.contains('%'))
});

pub(crate) fn now() -> u64 {
    Timestamp::now().as_second().unsigned_abs()
}

fn local(time: u64) -> Zoned {
    let time = Timestamp::from_second(time.cast_signed()).unwrap_or_default();
    time.to_zoned(ZONE.clone())
}

/// A time limit in seconds, rounded up to minutes as in Slurm. 0 means none.
pub(crate) fn parse_limit(text: &str) -> Option<u32> {
    if ["infinite", "unlimited", "-1"].contains(&text.to_ascii_lowercase().as_str()) {
        return Some(0);
    }
    let number = |text: &str| text.parse::<u32>().ok().map(u64::from);
    let (days, rest) = text
        .split_once('-')
        .map_or((None, text), |it| (Some(it.0), it.1));
    let parts: Vec<u64> = rest.split(':').map(number).collect::<Option<_>>()?;
    let seconds = match (days, &parts[..]) {
        (None, [minutes]) => minutes * 60,
        (None, [minutes, seconds]) => minutes * 60 + seconds,
        (Some(_), [hours]) => hours * 3600,
        (Some(_), [hours, minutes]) => hours * 3600 + minutes * 60,
        (_, [hours, minutes, seconds]) => hours * 3600 + minutes * 60 + seconds,
        _ => return None,
    };
    let seconds = seconds + days.map_or(Some(0), number)? * DAY;
    u32::try_from(seconds.next_multiple_of(60)).ok()
}

/// Whether a time of day that has passed means today or tomorrow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tense {
    Past,
    Future,
}

fn parse_offset(text: &str) -> Option<u64> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let count: u32 = text[..text.len() - unit.len()].parse().ok()?;
    let units = [
        ("seconds", 1),
        ("minutes", 60),
        ("hours", 3600),
        ("days", DAY),
        ("weeks", 7 * DAY),
    ];
    let (_, seconds) = units.into_iter().find(|(name, _)| name.starts_with(unit))?;
    Some(u64::from(count) * seconds)
}

fn parse_clock(text: &str) -> Option<Time> {
    let named = [
        ("midnight", 0),
        ("elevenses", 11),
        ("noon", 12),
        ("fika", 15),
        ("teatime", 16),
    ];
    if let Some((_, hour)) = named.into_iter().find(|(name, _)| *name == text) {
        return Time::new(hour, 0, 0, 0).ok();
    }
    let digits = text.trim_end_matches(['a', 'p', 'm', ' ']);
    let parts: Vec<i8> = (digits.split(':').map(|it| it.parse().ok())).collect::<Option<_>>()?;
    let ([hour, minute] | [hour, minute, _]) = parts[..] else {
        return None;
    };
    let hour = match text[digits.len()..].trim() {
        "" => hour,
        "am" => hour % 12,
        "pm" => hour % 12 + 12,
        _ => return None,
    };
    Time::new(hour, minute, parts.get(2).copied().unwrap_or(0), 0).ok()
}

fn parse_date(text: &str, today: Date) -> Option<Date> {
    let digits = text.replace(['/', '.'], "");
    let part = |at: usize| digits.get(at..at + 2)?.parse::<i8>().ok();
    match (text, digits.len()) {
        ("today", _) => Some(today),
        ("tomorrow", _) => today.tomorrow().ok(),
        (_, 4) => Date::new(today.year(), part(0)?, part(2)?).ok(),
        (_, 6) => Date::new(2000 + i16::from(part(4)?), part(0)?, part(2)?).ok(),
        _ => text.parse().ok().filter(|_| text.len() == 10),
    }
}

/// Reads `now+1hour`, `16:00`, `2026-12-31T16:00`, `12/31/26-16:00` and their shorter forms.
pub(crate) fn parse_time(text: &str, now: u64, tense: Tense) -> Option<u64> {
    let (text, today) = (text.trim().to_ascii_lowercase(), local(now).date());
    if let Some(offset) = text.strip_prefix("now") {
        return match offset.split_at_checked(1) {
            None => Some(now),
            Some(("+", offset)) => Some(now + parse_offset(offset)?),
            Some(("-", offset)) => Some(now.saturating_sub(parse_offset(offset)?)),
            Some(_) => None,
        };
    }
    let unix = |time: DateTime| u64::try_from(ZONE.to_timestamp(time).ok()?.as_second()).ok();
    if let Some(clock) = parse_clock(&text) {
        let time = unix(today.to_datetime(clock))?;
        return match tense {
            Tense::Future if time < now => unix(today.tomorrow().ok()?.to_datetime(clock)),
            _ => Some(time),
        };
    }
    if let Some(date) = parse_date(&text, today) {
        return unix(date.into());
    }
    let (date, clock) = text.rsplit_once(['t', '-', ' '])?;
    let clock = parse_clock(clock).or_else(|| parse_clock(&format!("{clock}:0")))?;
    unix(parse_date(date, today)?.to_datetime(clock))
}

/// `2026-12-31T16:00:00`, unless `SLURM_TIME_FORMAT` has another format.
pub(crate) fn format_time(time: u64) -> String {
    let time = local(time);
    let custom = FORMAT
        .as_ref()
        .and_then(|it| jiff::fmt::strtime::format(it, &time).ok());
    custom.unwrap_or_else(|| time.datetime().to_string())
}

/// The line above a long listing.
pub(crate) fn heading() -> String {
    local(now()).strftime("%a %b %d %H:%M:%S %Y\n").to_string()
}

/// `1:02`, `1:02:03` or `1-02:03:04`.
pub(crate) fn short_duration(seconds: u64) -> String {
    match seconds {
        DAY.. => long_duration(seconds),
        3600.. => format!(
            "{}:{:02}:{:02}",
            seconds / 3600,
            seconds / 60 % 60,
            seconds % 60
        ),
        _ => format!("{}:{:02}", seconds / 60, seconds % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_rounded_up_to_minutes() {
        let limits = ["5", "0:05", "1:00:01", "1-2", "1-2:03", "UNLIMITED"].map(parse_limit);
        assert_eq!(
            limits.map(Option::unwrap),
            [300, 60, 3660, 93_600, 93_780, 0]
        );
        for text in ["", "1h", "1:2:3:4", "-5", "1-", "99999-0"] {
            assert_eq!(parse_limit(text), None, "{text}");
        }
    }

    #[test]
    fn times_have_all_of_slurms_forms() {
        let now = parse_time("2026-06-10T12:30:00", 0, Tense::Past).unwrap();
        let read = |text, tense| parse_time(text, now, tense).map(format_time);
        for (text, expected) in [
            ("now+90", "2026-06-10T12:31:30"),
            ("now-2days", "2026-06-08T12:30:00"),
            ("9:15", "2026-06-11T09:15:00"),
            ("4:00 PM", "2026-06-10T16:00:00"),
            ("tomorrow", "2026-06-11T00:00:00"),
            ("2026-07-01T08", "2026-07-01T08:00:00"),
            ("07/01/27-08:05", "2027-07-01T08:05:00"),
            ("0701", "2026-07-01T00:00:00"),
        ] {
            assert_eq!(read(text, Tense::Future).unwrap(), expected, "{text}");
        }
        assert_eq!(read("9:15", Tense::Past).unwrap(), "2026-06-10T09:15:00");
        for text in ["", "soon", "now+x", "25:00", "2026-13-01", "é"] {
            assert_eq!(read(text, Tense::Past), None, "{text}");
        }
    }
}
