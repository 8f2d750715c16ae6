//! GNU parallel's `--halt`: when a map ends early.

use std::str::FromStr;

use super::MapFlow;

/// The results that count towards a halt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Counted {
    Failed,
    Succeeded,
    All,
}

/// A halt policy. The default never halts.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct HaltPolicy(Option<HaltRule>);

#[derive(Debug, Clone, Copy, PartialEq)]
struct HaltRule {
    flow: MapFlow,
    counted: Counted,
    threshold: f64,
    is_percentage: bool,
}

/// The text is no halt policy.
#[derive(Debug, thiserror::Error)]
#[error(
    "use `never`, or WHEN,WHY=N with `now` or `soon`, `fail`, `success` or `done`, and a count or percentage, as in now,fail=1"
)]
pub struct HaltSyntaxError;

impl FromStr for HaltPolicy {
    type Err = HaltSyntaxError;

    fn from_str(text: &str) -> Result<Self, HaltSyntaxError> {
        let text = match text {
            "never" | "0" => return Ok(Self(None)),
            "1" => "soon,fail=1",
            "2" => "now,fail=1",
            other => other,
        };
        let (when, rest) = text.split_once(',').ok_or(HaltSyntaxError)?;
        let (why, amount) = rest.split_once('=').ok_or(HaltSyntaxError)?;
        let percentage = amount.strip_suffix('%').map(str::parse::<f64>);
        let threshold = match &percentage {
            Some(parsed) => parsed.clone().ok().filter(|it| *it <= 100.0),
            None => amount.parse::<u32>().ok().map(f64::from),
        };
        Ok(Self(Some(HaltRule {
            flow: match when {
                "now" => MapFlow::Stop,
                "soon" => MapFlow::Drain,
                _ => return Err(HaltSyntaxError),
            },
            counted: match why {
                "fail" => Counted::Failed,
                "success" => Counted::Succeeded,
                "done" => Counted::All,
                _ => return Err(HaltSyntaxError),
            },
            threshold: threshold.filter(|it| *it > 0.0).ok_or(HaltSyntaxError)?,
            is_percentage: percentage.is_some(),
        })))
    }
}

impl HaltPolicy {
    /// Whether it can end a map.
    pub const fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Whether it needs the number of all items.
    pub fn needs_total(&self) -> bool {
        self.0.is_some_and(|it| it.is_percentage)
    }

    /// Whether a halt means that the map has found what it was looking for.
    pub fn waits_for_success(&self) -> bool {
        self.0.is_some_and(|it| it.counted == Counted::Succeeded)
    }

    /// Whether one item causes the halt. The map then has that item's exit code.
    pub fn is_for_one(&self) -> bool {
        self.0
            .is_some_and(|it| !it.is_percentage && it.threshold <= 1.0)
    }

    /// How the map ends after these results, if it does.
    pub fn check(&self, n_succeeded: u64, n_failed: u64, total: u64) -> Option<MapFlow> {
        let rule = self.0?;
        let n = match rule.counted {
            Counted::Failed => n_failed,
            Counted::Succeeded => n_succeeded,
            Counted::All => n_succeeded + n_failed,
        };
        let scale = if rule.is_percentage {
            total as f64 / 100.0
        } else {
            1.0
        };
        (n > 0 && n as f64 >= rule.threshold * scale).then_some(rule.flow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_percentages_halt_at_their_threshold() {
        for (text, succeeded, failed, expected) in [
            ("now,fail=2", 9, 1, None),
            ("now,fail=2", 0, 2, Some(MapFlow::Stop)),
            ("soon,done=25%", 2, 2, None),
            ("soon,done=25%", 2, 3, Some(MapFlow::Drain)),
            ("now,success=1", 0, 9, None),
            ("never", 0, 20, None),
        ] {
            let policy: HaltPolicy = text.parse().unwrap();
            assert_eq!(policy.check(succeeded, failed, 20), expected, "{text}");
        }
        for text in [
            "now",
            "now,fail=0",
            "now,fail=101%",
            "later,fail=1",
            "now,fail=NaN%",
        ] {
            assert!(text.parse::<HaltPolicy>().is_err(), "{text}");
        }
    }
}
