//! Reads the operator API's views, and formats their amounts.

use std::collections::BTreeSet;

use allotment_proto::allot::ResourcesView;

use crate::failure::CliError;

/// The amount of `name`, reserved or not; zero when absent.
pub fn scalar(view: &ResourcesView, name: &str) -> f64 {
    let named = view.scalars.iter().filter(|scalar| scalar.name == name);
    // Not `sum`, which returns -0 for an empty iterator.
    named.fold(0.0, |all, scalar| all + scalar.value)
}

/// Finds an object by its exact id or name, or else by a unique id prefix.
///
/// # Errors
/// [`CliError::NotFound`] if nothing matches, [`CliError::Usage`] if several do.
pub fn pick<'a, T>(
    kind: &str,
    asked: &str,
    things: &'a [T],
    names: impl Fn(&T) -> (&str, &str),
) -> Result<&'a T, CliError> {
    let exact: Vec<&T> = things
        .iter()
        .filter(|thing| {
            let (id, name) = names(thing);
            id == asked || name == asked
        })
        .collect();
    let found = if exact.is_empty() {
        things
            .iter()
            .filter(|thing| names(thing).0.starts_with(asked))
            .collect()
    } else {
        exact
    };
    match found.as_slice() {
        [one] => Ok(one),
        [] => {
            let known: BTreeSet<&str> = things.iter().map(|thing| names(thing).1).collect();
            let known = match known.len() {
                // With many candidates, the list command is more useful.
                0 | 6.. => String::new(),
                _ => format!(" among {}", Vec::from_iter(known).join(", ")),
            };
            Err(CliError::NotFound(format!(
                "{kind} {asked:?} not found{known}; see `allot {kind} list`"
            )))
        }
        several => {
            let ids: Vec<_> = several.iter().take(5).map(|thing| names(thing).0).collect();
            Err(CliError::Usage(format!(
                "{asked:?} matches {} {kind}s ({}{}); use a longer id prefix",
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
        m if m >= 1024.0 * 1024.0 => format!("{} TiB", short(m / 1024.0 / 1024.0)),
        m if m >= 1024.0 => format!("{} GiB", short(m / 1024.0)),
        m => format!("{} MiB", short(m)),
    }
}

/// A number with at most two decimals and no trailing zeros.
pub fn short(number: f64) -> String {
    let text = format!("{number:.2}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    // Drop the sign of a negative number that rounds to zero.
    if text == "-0" { "0" } else { text }.to_owned()
}

pub fn local(then: jiff::Timestamp, format: &str) -> String {
    let local = then.to_zoned(jiff::tz::TimeZone::system());
    local.strftime(format).to_string()
}

/// Local date and time of a Unix time in seconds.
pub fn clock(unix_seconds: f64) -> String {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "times of this era in milliseconds fit; others saturate and are refused below"
    )]
    let then = jiff::Timestamp::from_millisecond((unix_seconds * 1000.0) as i64);
    then.map_or_else(
        |_| "-".to_owned(),
        |then| local(then, "%Y-%m-%d %H:%M:%S%.3f"),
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
