//! Formats the operator API's views for display, and resolves ids and names that a user typed.

pub(crate) use allotment_operator::view::{pick, scalar};
use allotment_proto::allot::{ResourcesView, ScalarView};

use crate::output::{self, CellTone, TableCell};

/// `1.5/4`: used and total cores.
pub(crate) fn cpus_of(used: &ResourcesView, total: &ResourcesView) -> String {
    let (used, total) = (scalar(used, "cpus"), scalar(total, "cpus"));
    format!(
        "{}/{}",
        output::format_decimal(used),
        output::format_decimal(total)
    )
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
        format!("{}{lot} {}", range.name, abbreviate_ranges(&range.value))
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
fn abbreviate_ranges(ranges: &str) -> String {
    const RANGES_SHOWN: usize = 8;
    let all = ranges.trim_start_matches('[').trim_end_matches(']');
    match all.match_indices(", ").nth(RANGES_SHOWN - 1) {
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
        _ => output::format_decimal(scalar.value),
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
    format!(
        "{} %",
        output::format_decimal((share * 1000.0).round() / 10.0)
    )
}

/// The state of an agent, framework or task in its colour.
pub(crate) fn state(state: &str) -> TableCell {
    let tone = match state {
        "registered" | "connected" | "active" | "TASK_RUNNING" => CellTone::Good,
        "TASK_FINISHED" => CellTone::Dim,
        "TASK_STAGING" | "TASK_STARTING" | "TASK_KILLING" | "recovering" | "recovered"
        | "draining" | "drained" | "deactivated" => CellTone::Busy,
        "TASK_KILLED" => CellTone::Plain,
        _ => CellTone::Bad,
    };
    TableCell::new(state, tone)
}

/// The colour of an event, from the last word of its kind.
pub(crate) fn tone(kind: &str) -> CellTone {
    match kind.rsplit('-').next().unwrap_or(kind) {
        "registered" | "reregistered" | "connected" | "subscribed" | "running" | "accepted" => {
            CellTone::Good
        }
        "failed" | "lost" | "error" | "unreachable" | "disconnected" | "dropped" | "gone"
        | "silent" | "suspected" | "full" | "refused" => CellTone::Bad,
        "staging" | "starting" | "killing" | "sent" | "rescinded" | "expired" => CellTone::Busy,
        _ => CellTone::Plain,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_of_many_ranges_are_shown() {
        let ranges = |n: u32| {
            let each: Vec<String> = (0..n).map(|i| format!("{i}-{i}")).collect();
            format!("[{}]", each.join(", "))
        };
        assert_eq!(abbreviate_ranges("[31000-31999]"), "31000-31999");
        assert!(abbreviate_ranges(&ranges(8)).ends_with(", 7-7"));
        assert!(abbreviate_ranges(&ranges(300)).ends_with(", 7-7 and 292 more"));
    }
}
