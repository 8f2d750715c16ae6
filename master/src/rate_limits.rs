//! Limits on how fast frameworks may call, by principal, in the format of Mesos' `--rate_limits`.
//!
//! Calls beyond the rate wait in order. All frameworks of one principal share its rate, and all
//! principals without an entry share the default.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::Duration;

use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

/// How many calls may wait if `capacity` is not set. In Mesos there is no limit, but here each holds
/// a connection.
const CAPACITY_DEFAULT: u64 = 10_000;
/// The lowest rate: about one call a day.
const QPS_MIN: f64 = 1e-5;

/// The configuration. The default limits nothing.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimits {
    #[serde(default)]
    limits: Vec<PrincipalRateLimit>,
    aggregate_default_qps: Option<f64>,
    aggregate_default_capacity: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct PrincipalRateLimit {
    principal: String,
    /// Absent: the principal is exempt from the default.
    qps: Option<f64>,
    capacity: Option<u64>,
}

impl FromStr for RateLimits {
    type Err = String;

    fn from_str(json: &str) -> Result<Self, String> {
        let parsed: Self = serde_json::from_str(json).map_err(|error| {
            format!(
                "the rate limits are invalid: {error}; write for example \
                 {{\"limits\": [{{\"principal\": \"etl\", \"qps\": 50}}]}}"
            )
        })?;
        let mut principals = BTreeSet::new();
        if let Some(duplicate) = parsed
            .limits
            .iter()
            .find(|l| !principals.insert(&l.principal))
        {
            let principal = &duplicate.principal;
            return Err(format!(
                "principal {principal:?} has two rate limits; remove one"
            ));
        }
        let default = (
            parsed.aggregate_default_qps,
            parsed.aggregate_default_capacity,
        );
        let rates = parsed
            .limits
            .iter()
            .map(|limit| (limit.qps, limit.capacity));
        for limit in rates.chain([default]) {
            match limit {
                (Some(qps), _) if qps < QPS_MIN => {
                    return Err(format!(
                        "the rate limit {qps} is too low; use a positive `qps`"
                    ));
                }
                (None, Some(capacity)) => {
                    return Err(format!(
                        "the capacity {capacity} has no rate; set `qps` beside it"
                    ));
                }
                (Some(_), _) | (None, None) => {}
            }
        }
        Ok(parsed)
    }
}

/// A call would have to wait behind too many others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CapacityExceeded {
    /// How many calls may wait.
    pub capacity: u64,
    /// When the next call can join them.
    pub retry_after: Duration,
}

#[derive(Debug)]
struct ThrottleQueue {
    interval: Duration,
    capacity: u64,
    /// When the next call may run.
    next: Timestamp,
}

impl ThrottleQueue {
    fn new(qps: Option<f64>, capacity: Option<u64>) -> Option<Self> {
        Some(Self {
            interval: Duration::from_secs_f64(1.0 / qps?),
            capacity: capacity.unwrap_or(CAPACITY_DEFAULT),
            next: Timestamp::ZERO,
        })
    }
}

/// Schedules calls according to the rate limits.
#[derive(Debug)]
pub struct Throttle {
    by_principal: BTreeMap<String, Option<ThrottleQueue>>,
    default: Option<ThrottleQueue>,
}

impl Throttle {
    /// Creates a throttle, or returns `None` if nothing is limited.
    pub fn new(limits: &RateLimits) -> Option<Self> {
        let queue =
            |l: &PrincipalRateLimit| (l.principal.clone(), ThrottleQueue::new(l.qps, l.capacity));
        (*limits != RateLimits::default()).then(|| Self {
            by_principal: limits.limits.iter().map(queue).collect(),
            default: ThrottleQueue::new(
                limits.aggregate_default_qps,
                limits.aggregate_default_capacity,
            ),
        })
    }

    /// Reserves the next turn of a principal, and returns how long the call has to wait for it.
    ///
    /// # Errors
    /// [`CapacityExceeded`], and then no turn is reserved.
    pub fn reserve(
        &mut self,
        now: Timestamp,
        principal: Option<&str>,
    ) -> Result<Duration, CapacityExceeded> {
        let principal_limiter =
            principal.and_then(|principal| self.by_principal.get_mut(principal));
        let Some(queue) = principal_limiter.unwrap_or(&mut self.default) else {
            return Ok(Duration::ZERO);
        };
        let wait = queue.next.since(now);
        let capacity = queue.capacity;
        let longest = (queue.interval).saturating_mul(u32::try_from(capacity).unwrap_or(u32::MAX));
        if wait > longest {
            let retry_after = wait - longest;
            return Err(CapacityExceeded {
                capacity,
                retry_after,
            });
        }
        queue.next = now + wait + queue.interval;
        Ok(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_wait_in_order_up_to_the_capacity() {
        let limits = r#"{"limits": [{"principal": "etl", "qps": 2, "capacity": 2},
            {"principal": "web"}], "aggregate_default_qps": 1}"#;
        let mut throttle = Throttle::new(&limits.parse().unwrap()).unwrap();
        let now = Timestamp::from_secs(100);
        let mut wait = |principal| {
            throttle
                .reserve(now, principal)
                .map(|wait| wait.as_millis())
        };
        assert_eq!(
            [(); 3].map(|()| wait(Some("etl"))),
            [Ok(0), Ok(500), Ok(1000)]
        );
        let retry_after = wait(Some("etl")).unwrap_err().retry_after;
        assert_eq!(retry_after, Duration::from_millis(500));
        assert_eq!([(); 2].map(|()| wait(Some("web"))), [Ok(0), Ok(0)]);
        assert_eq!([wait(Some("other")), wait(None)], [Ok(0), Ok(1000)]);
    }

    #[test]
    fn invalid_limits_are_rejected_with_a_reason() {
        for (json, expected) in [
            (r#"{"limit": []}"#, "unknown field `limit`"),
            (
                r#"{"limits": [{"principal": "a", "qps": 0}]}"#,
                "positive `qps`",
            ),
            (
                r#"{"limits": [{"principal": "a"}, {"principal": "a"}]}"#,
                "two rate limits",
            ),
            (r#"{"aggregate_default_capacity": 5}"#, "has no rate"),
        ] {
            let error = json.parse::<RateLimits>().unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
