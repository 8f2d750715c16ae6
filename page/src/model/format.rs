//! Formats amounts and names for sentences and URLs.

use std::fmt::Display;

use allotment_master::internal::core::rows::CpuMemSize;
use allotment_proto::allot::ScalarView;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// Why a quota from a form is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QuotaTextError {
    #[error(
        "{text:?} is not a valid quota; use a form such as cpus=4,mem=1024, with memory in MiB"
    )]
    Malformed { text: String },
}

/// `1 task`, `2 tasks`.
pub(crate) fn counted(n: impl Display, noun: &str) -> String {
    match n.to_string().as_str() {
        "1" => format!("1 {noun}"),
        n => format!("{n} {noun}s"),
    }
}

/// `2 cores and 512 MiB`.
pub(crate) fn size(size: CpuMemSize) -> String {
    format!("{} and {} MiB", counted(size.cpus, "core"), size.mem)
}

/// The first line of a program's message, truncated, capitalized and ending in a full stop.
pub(crate) fn sentence(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    let mut rest = line.trim_end_matches('.').chars().take(300);
    let Some(first) = rest.next() else {
        return String::new();
    };
    first.to_uppercase().chain(rest).chain(['.']).collect()
}

/// A name as one segment of a path, or as a value in a query.
pub fn escaped(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

/// A quota as `allot role quota set` takes it: `cpus=4,mem=1024`.
pub(crate) fn format_quota(amounts: &[ScalarView]) -> String {
    let parts = amounts.iter().map(|a| format!("{}={}", a.name, a.value));
    parts.collect::<Vec<_>>().join(",")
}

/// Parses the output of [`format_quota`], or the form `cpus:4;mem:1024`.
pub(crate) fn amounts(text: &str) -> Result<Vec<ScalarView>, QuotaTextError> {
    let one = |part: &str| {
        let (name, value) = part.split_once(['=', ':'])?;
        let (name, value) = (name.trim().to_owned(), value.trim().parse::<f64>().ok()?);
        let is_valid = !name.is_empty() && value.is_finite() && value >= 0.0;
        is_valid.then_some(ScalarView {
            name,
            value,
            lot: None,
        })
    };
    let parts = text
        .split([',', ';'])
        .filter(|part| !part.trim().is_empty());
    let read = parts.map(one).collect::<Option<_>>();
    read.ok_or_else(|| QuotaTextError::Malformed {
        text: text.to_owned(),
    })
}
