//! Formats untrusted text, resources and durations for use in messages.

use allotment_types::{Resources, Timestamp};

/// The maximum number of agents or tasks that a sentence lists by name. The rest are only counted.
pub(super) const LISTED_NAMES_MAX: usize = 3;

/// Makes external text safe to include in a message: bounds its length and escapes control
/// characters.
pub(super) fn truncated(text: &str) -> String {
    shortened(text, 100)
}

/// At most `max` characters, control characters escaped.
pub(super) fn shortened(text: &str, max: usize) -> String {
    let mut output = String::with_capacity(text.len().min(max * 4));
    for (i, c) in text.chars().enumerate() {
        if i >= max {
            output.push('…');
            break;
        }
        if c.is_control() {
            output.extend(c.escape_debug());
        } else {
            output.push(c);
        }
    }
    output
}

/// Formats resources for a sentence. Long lists, such as the port ranges left free by a thousand
/// tasks, are cut to their first few items.
pub(super) fn format_resources_brief(resources: &Resources) -> String {
    const FEW: usize = 3;
    let text = resources.to_string();
    let mut parts = text.split_inclusive(['[', ']']);
    let mut brief = String::with_capacity(text.len().min(200));
    while let Some(part) = parts.next() {
        brief.push_str(part);
        if !part.ends_with('[') {
            continue;
        }
        let Some(list) = parts.next() else {
            break;
        };
        let n = list.split(", ").count();
        if n <= FEW + 1 {
            brief.push_str(list);
        } else {
            let first: Vec<&str> = list.split(", ").take(FEW).collect();
            brief.push_str(&format!("{}, and {} more]", first.join(", "), n - FEW));
        }
    }
    brief
}

/// `1 task holds`, `2 tasks hold`.
pub(super) fn format_holders(n: usize, noun: &str) -> String {
    match n {
        1 => format!("1 {noun} holds"),
        n => format!("{n} {noun}s hold"),
    }
}

/// Formats a time span as `3 s` or `5 min`, in whole units. Below one second it uses milliseconds.
pub(super) fn format_span(from: Timestamp, to: Timestamp) -> String {
    let duration = to.since(from);
    let seconds = duration.as_secs();
    match seconds {
        0 => format!("{} ms", duration.as_millis()),
        1..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_lists_are_truncated() {
        let print = |text: &str| format_resources_brief(&text.parse().unwrap());
        for whole in [
            "cpus:1; mem:32; ports:[1-2, 5-6]",
            "cpus(web):1; ports:[1-2, 5-6, 8-9, 11-12]",
        ] {
            assert_eq!(print(whole), whole);
        }
        assert_eq!(
            print("cpus:1; ports:[1-2, 5-6, 8-9, 11-12, 14-15, 17-18]; zoo:[1-2]"),
            "cpus:1; ports:[1-2, 5-6, 8-9, and 3 more]; zoo:[1-2]"
        );
    }
}
