//! Human-readable times and durations.

use std::time::Duration;

use allotment_operator::view::format_local_time;

/// The master writes times in messages as seconds since the epoch with three decimals, as in
/// `until 1797558025.510s`. Ten digits cover the years 2001 to 2286, and eleven mean "never".
const EPOCH_DIGITS: std::ops::RangeInclusive<usize> = 10..=11;
const MILLIS_DIGITS: usize = 3;

/// `text` with the instants in it as local dates and times.
pub(super) fn with_local_times(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(|c: char| c.is_ascii_digit()) {
        let (before, number) = rest.split_at(at);
        let len = number
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(number.len());
        let (number, after) = number.split_at(len);
        let own_word = !before.ends_with(|c: char| c.is_alphanumeric() || "-_.:/@".contains(c));
        out += before;
        match after.strip_prefix('s') {
            Some(next) if own_word && !next.starts_with(|c: char| c.is_alphanumeric()) => {
                match epoch(number) {
                    Some(time) => out += &time,
                    None => out.extend([number, "s"]),
                }
                rest = next;
            }
            _ => {
                out += number;
                rest = after;
            }
        }
    }
    out + rest
}

/// The date and time of `1797558025.510`.
fn epoch(number: &str) -> Option<String> {
    let (seconds, millis) = number.split_once('.')?;
    let is_instant = EPOCH_DIGITS.contains(&seconds.len()) && millis.len() == MILLIS_DIGITS;
    let seconds = is_instant.then(|| seconds.parse().ok())??;
    let then = jiff::Timestamp::from_second(seconds).ok()?;
    Some(format_local_time(then, "%Y-%m-%d %H:%M:%S"))
}

/// Formats a duration with at most two units: `3s`, `4m 20s`, `2h 5m`, `3d 4h`.
pub(crate) fn duration(duration: Duration) -> String {
    let secs = duration.as_secs();
    let two = |big: u64, big_unit: &str, small: u64, small_unit: &str| {
        if small == 0 {
            format!("{big}{big_unit}")
        } else {
            format!("{big}{big_unit} {small}{small_unit}")
        }
    };
    match secs {
        0 => format!("{}ms", duration.as_millis()),
        1..60 => format!("{secs}s"),
        60..3600 => two(secs / 60, "m", secs % 60, "s"),
        3600..86_400 => two(secs / 3600, "h", secs % 3600 / 60, "m"),
        _ => two(secs / 86_400, "d", secs % 86_400 / 3600, "h"),
    }
}

/// The time elapsed since a Unix time in seconds; `0ms` for future times.
pub(crate) fn age(unix_seconds: f64) -> String {
    let now = jiff::Timestamp::now().as_millisecond();
    #[expect(
        clippy::cast_possible_truncation,
        reason = "times of this era in milliseconds fit; others saturate"
    )]
    let then = (unix_seconds * 1000.0) as i64;
    let millis = u64::try_from(now.saturating_sub(then)).unwrap_or(0);
    duration(Duration::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_two_units_at_most() {
        for (millis, expected) in [
            (7, "7ms"),
            (59_900, "59s"),
            (60_000, "1m"),
            (3_723_000, "1h 2m"),
            (90_000_000, "1d 1h"),
        ] {
            assert_eq!(duration(Duration::from_millis(millis)), expected);
        }
    }

    #[test]
    fn instants_of_the_master_become_dates_and_other_numbers_stay() {
        let date = epoch("1797558025.510").unwrap();
        assert!(date.starts_with("2026-12-1"), "{date}");
        for (text, expected) in [
            (
                "declined it; the filter ends at 1797558025.510s",
                format!("declined it; the filter ends at {date}"),
            ),
            (
                "aside until 1797558025.510s; web comes first",
                format!("aside until {date}; web comes first"),
            ),
            ("1797558025.510s, 5s", format!("{date}, 5s")),
        ] {
            assert_eq!(with_local_times(text), expected);
        }
        for text in [
            "",
            "no answer within 30s",
            "sleep 1797558025",
            "sleep 1797558025.5s",
            "task web-1797558025.510s",
            "1797558025.510sec of 12.3.4s",
            "größer 1.5 GiB",
        ] {
            assert_eq!(with_local_times(text), text);
        }
    }
}
