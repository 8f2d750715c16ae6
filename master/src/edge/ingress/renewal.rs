//! When an ACME server wants a certificate to be renewed (RFC 9773), or a request to be repeated.

use std::time::Duration;

use allotment_types::Timestamp;
use instant_acme::SuggestedWindow;

/// The RFC's bounds for the time between two questions, and its default.
const ASK_AGAIN_MIN: Duration = Duration::from_secs(60);
const ASK_AGAIN_MAX: Duration = Duration::from_secs(86_400);
const ASK_AGAIN_DEFAULT: Duration = Duration::from_secs(6 * 3600);
/// Let's Encrypt's longest rate limit lasts a week.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 86_400);

/// The result of asking about one certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RenewalAdvice {
    /// `None` if the server has given none.
    pub(super) renew_at: Option<Timestamp>,
    pub(super) ask_again_at: Timestamp,
}

impl RenewalAdvice {
    /// The `chance` chooses a time in the window, so that clients do not all come at its start.
    pub(super) fn new(
        now: Timestamp,
        answer: Option<(&SuggestedWindow, Duration)>,
        chance: u8,
    ) -> Self {
        let renew_at = answer.and_then(|(window, _)| {
            let [start, end] =
                [window.start, window.end].map(|it| u64::try_from(it.unix_timestamp()));
            let (start, end) = (start.ok()?, end.ok()?);
            let len = end.checked_sub(start).filter(|len| *len > 0)?;
            Some(Timestamp::from_secs(start + len * u64::from(chance) / 256))
        });
        let wait = answer.map_or(ASK_AGAIN_DEFAULT, |(_, wait)| wait);
        Self {
            renew_at,
            ask_again_at: now + wait.clamp(ASK_AGAIN_MIN, ASK_AGAIN_MAX),
        }
    }
}

/// The wait that a `Retry-After` header asks for, as seconds or a date.
pub(super) fn retry_after(now: Timestamp, value: &str) -> Option<Duration> {
    let until_date = || {
        let date = httpdate::parse_http_date(value).ok()?;
        let date = date.duration_since(std::time::UNIX_EPOCH).ok()?;
        Some(Timestamp::from_secs(date.as_secs()).since(now))
    };
    let wait = value
        .parse()
        .ok()
        .map(Duration::from_secs)
        .or_else(until_date)?;
    Some(wait.clamp(Duration::from_secs(1), RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = Timestamp::from_secs(1_800_000_000);
        for (value, seconds) in [
            ("90", Some(90)),
            ("Fri, 15 Jan 2027 09:00:00 GMT", Some(3600)),
            ("Thu, 01 Jan 2026 00:00:00 GMT", Some(1)),
            ("99999999999", Some(604_800)),
            ("soon", None),
        ] {
            assert_eq!(
                retry_after(now, value),
                seconds.map(Duration::from_secs),
                "{value}"
            );
        }
    }
}
