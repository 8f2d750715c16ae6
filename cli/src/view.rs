//! Formats the operator API's views for display, and resolves ids and names that a user typed.

pub(crate) use allotment_operator::view::{pick, scalar};
use allotment_proto::allot::{ResourcesView, ScalarView};

use crate::output::{self, Cell, Tone};

/// `1.5/4`: used and total cores.
pub(crate) fn cpus_of(used: &ResourcesView, total: &ResourcesView) -> String {
    let (used, total) = (scalar(used, "cpus"), scalar(total, "cpus"));
    format!("{}/{}", output::short(used), output::short(total))
}

/// `64 MiB/2 GiB`: used and total memory.
pub(crate) fn mem_of(used: &ResourcesView, total: &ResourcesView) -> String {
    let (used, total) = (scalar(used, "mem"), scalar(total, "mem"));
    format!("{}/{}", output::mib(used), output::mib(total))
}

/// Everything in one line: `cpus 4, mem 2 GiB, ports 31000-31999`.
pub(crate) fn resources(view: &ResourcesView) -> String {
    let scalars = view.scalars.iter().map(scalar_text);
    let ranges = view.ranges.iter().map(|range| {
        let lot = range.lot.as_deref().unwrap_or_default();
        format!("{}{lot} {}", range.name, few(&range.value))
    });
    let parts: Vec<_> = scalars.chain(ranges).collect();
    if parts.is_empty() {
        "-".to_owned()
    } else {
        parts.join(", ")
    }
}

/// Formats ranges such as `[31000-31001, 31005-31005]`. Many small tasks can leave hundreds, so
/// only the first ones are shown. JSON has them all.
fn few(ranges: &str) -> String {
    const FEW: usize = 8;
    let all = ranges.trim_start_matches('[').trim_end_matches(']');
    match all.match_indices(", ").nth(FEW - 1) {
        Some((end, _)) => {
            let (first, rest) = all.split_at(end);
            format!("{first} and {} more", rest.matches(", ").count())
        }
        None => all.to_owned(),
    }
}

fn scalar_text(scalar: &ScalarView) -> String {
    let amount = match scalar.name.as_str() {
        "mem" | "disk" => output::mib(scalar.value),
        _ => output::short(scalar.value),
    };
    let lot = scalar.lot.as_deref().unwrap_or_default();
    format!("{}{lot} {amount}", scalar.name)
}

/// Amounts in one line: `cpus 4, mem 2 GiB`.
pub(crate) fn scalars(amounts: &[ScalarView]) -> String {
    if amounts.is_empty() {
        return "-".to_owned();
    }
    let parts: Vec<_> = amounts.iter().map(scalar_text).collect();
    parts.join(", ")
}

/// A share of the cluster, `12.5 %`.
pub(crate) fn percent(share: f64) -> String {
    format!("{} %", output::short((share * 1000.0).round() / 10.0))
}

/// The state of an agent, framework or task in its colour.
pub(crate) fn state(state: &str) -> Cell {
    let tone = match state {
        "registered" | "connected" | "active" | "TASK_RUNNING" => Tone::Good,
        "TASK_FINISHED" => Tone::Dim,
        "TASK_STAGING" | "TASK_STARTING" | "TASK_KILLING" | "recovering" | "recovered"
        | "draining" | "drained" | "deactivated" => Tone::Busy,
        "TASK_KILLED" => Tone::Plain,
        _ => Tone::Bad,
    };
    Cell::new(state, tone)
}

/// The colour of an event, from the last word of its kind.
pub(crate) fn tone(kind: &str) -> Tone {
    match kind.rsplit('-').next().unwrap_or(kind) {
        "registered" | "reregistered" | "connected" | "subscribed" | "running" | "accepted" => {
            Tone::Good
        }
        "failed" | "lost" | "error" | "unreachable" | "disconnected" | "dropped" | "gone"
        | "silent" | "suspected" | "full" | "refused" => Tone::Bad,
        "staging" | "starting" | "killing" | "sent" | "rescinded" | "expired" => Tone::Busy,
        _ => Tone::Plain,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_hundreds_of_ranges_the_first_are_shown() {
        let ranges = |n: u32| {
            let each: Vec<String> = (0..n).map(|i| format!("{i}-{i}")).collect();
            format!("[{}]", each.join(", "))
        };
        assert_eq!(few("[31000-31999]"), "31000-31999");
        assert!(few(&ranges(8)).ends_with(", 7-7"));
        assert!(few(&ranges(300)).ends_with(", 7-7 and 292 more"));
    }
}
