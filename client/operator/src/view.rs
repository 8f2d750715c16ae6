//! Reads the operator API's views, and formats their amounts.

use std::collections::BTreeSet;

use allotment_proto::allot::ResourcesView;

use crate::failure::CliError;

/// The amount of `name`, reserved or not; zero when absent.
pub fn scalar(view: &ResourcesView, name: &str) -> f64 {
    let named = view.scalars.iter().filter(|scalar| scalar.name == name);
    // Not `sum`, which returns -0 for an empty iterator.
    named.fold(0.0, |sum, scalar| sum + scalar.value)
}

/// Finds an object by its exact id or name, or else by a unique id prefix.
///
/// # Errors
/// [`CliError::NotFound`] if nothing matches, [`CliError::Usage`] if several do.
pub fn pick<'a, T>(
    kind: &str,
    query: &str,
    items: &'a [T],
    names: impl Fn(&T) -> (&str, &str),
) -> Result<&'a T, CliError> {
    let exact: Vec<&T> = items
        .iter()
        .filter(|item| {
            let (id, name) = names(item);
            id == query || name == query
        })
        .collect();
    let candidates = if exact.is_empty() {
        items
            .iter()
            .filter(|item| names(item).0.starts_with(query))
            .collect()
    } else {
        exact
    };
    match candidates.as_slice() {
        [one] => Ok(one),
        [] => {
            let known_names: BTreeSet<&str> = items.iter().map(|item| names(item).1).collect();
            let known_names = match known_names.len() {
                // With many candidates, the list command is more useful.
                0 | 6.. => String::new(),
                _ => format!(" among {}", Vec::from_iter(known_names).join(", ")),
            };
            Err(CliError::NotFound(format!(
                "{kind} {query:?} not found{known_names}; see `allot {kind} list`"
            )))
        }
        several => {
            let ids: Vec<_> = several.iter().take(5).map(|item| names(item).0).collect();
            Err(CliError::Usage(format!(
                "{query:?} matches {} {kind}s ({}{}); use a longer id prefix",
                several.len(),
                ids.join(", "),
                if several.len() > 5 { ", …" } else { "" }
            )))
        }
    }
}

/// Formats a size in MiB for humans: `512 MiB`, `1.5 GiB`.
pub fn mib(mib: f64) -> String {
    match mib {
        m if m >= 1024.0 * 1024.0 => format!("{} TiB", format_decimal(m / 1024.0 / 1024.0)),
        m if m >= 1024.0 => format!("{} GiB", format_decimal(m / 1024.0)),
        m => format!("{} MiB", format_decimal(m)),
    }
}

/// A number with at most two decimals and no trailing zeros.
pub fn format_decimal(number: f64) -> String {
    let text = format!("{number:.2}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    // Drop the sign of a negative number that rounds to zero.
    if text == "-0" { "0" } else { text }.to_owned()
}

pub fn format_local_time(timestamp: jiff::Timestamp, format: &str) -> String {
    let local = timestamp.to_zoned(jiff::tz::TimeZone::system());
    local.strftime(format).to_string()
}

/// Local date and time of a Unix time in seconds.
pub fn format_unix_time(unix_seconds: f64) -> String {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "times of this era in milliseconds fit; others saturate and are refused below"
    )]
    let timestamp = jiff::Timestamp::from_millisecond((unix_seconds * 1000.0) as i64);
    timestamp.map_or_else(
        |_| "-".to_owned(),
        |timestamp| format_local_time(timestamp, "%Y-%m-%d %H:%M:%S%.3f"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(asked: &str) -> Result<&'static (&'static str, &'static str), CliError> {
        const THINGS: &[(&str, &str)] = &[("a-1", "web"), ("a-12", "db"), ("b-1", "db")];
        pick("node", asked, THINGS, |thing| *thing)
    }

    #[test]
    fn a_whole_id_wins_over_longer_ones_that_begin_with_it() {
        assert_eq!(find("a-1").unwrap().1, "web");
        assert_eq!(find("b").unwrap().0, "b-1");
    }

    #[test]
    fn an_ambiguous_name_lists_what_it_could_mean() {
        let error = find("db").unwrap_err();
        assert_eq!(error.code(), 2);
        assert_eq!(
            error.to_string(),
            "\"db\" matches 2 nodes (a-12, b-1); use a longer id prefix"
        );
        let error = find("zzz").unwrap_err();
        assert_eq!(error.code(), 3);
        assert_eq!(
            error.to_string(),
            "node \"zzz\" not found among db, web; see `allot node list`"
        );
    }
}
