//! Slurm's notation for lists of hosts, such as `n[01-03,7],login`.

/// The most hosts in a list.
const HOSTS_MAX: usize = 65_536;

/// The hosts of a list, or `None` if it is malformed or too long.
pub(crate) fn expand(list: &str) -> Option<Vec<String>> {
    let mut is_inside = false;
    let items = list.split(|c: char| {
        is_inside = c == '[' || (is_inside && c != ']');
        !is_inside && (c == ',' || c.is_whitespace())
    });
    let mut hosts = Vec::new();
    for item in items.filter(|item| !item.is_empty()) {
        hosts.extend(expand_item(item, HOSTS_MAX.checked_sub(hosts.len())?)?);
    }
    Some(hosts)
}

fn expand_item(mut item: &str, max: usize) -> Option<Vec<String>> {
    let mut names = vec![String::new()];
    while let Some((prefix, rest)) = item.split_once('[') {
        let (ranges, rest) = rest.split_once(']')?;
        let mut numbers = Vec::new();
        for range in ranges.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (from, to, width) = (
                first.parse::<usize>().ok()?,
                last.parse().ok()?,
                first.len(),
            );
            let count = usize::checked_sub(to, from)?.checked_add(numbers.len() + 1)?;
            if count.checked_mul(names.len())? > max || width > 20 {
                return None;
            }
            numbers.extend((from..=to).map(|number| format!("{prefix}{number:0width$}")));
        }
        let longer = names
            .iter()
            .flat_map(|it| numbers.iter().map(move |n| format!("{it}{n}")));
        (names, item) = (longer.collect(), rest);
    }
    (!item.contains(']')).then(|| names.into_iter().map(|name| name + item).collect())
}

/// A host's name without its final digits, and those digits.
fn split_number(host: &str) -> (&str, &str) {
    let prefix = host.trim_end_matches(|c: char| c.is_ascii_digit());
    match host.len() - prefix.len() {
        1..=9 => host.split_at(prefix.len()),
        _ => (host, ""),
    }
}

/// Sorts `n2` before `n10`.
pub(crate) fn sort_key(host: &str) -> (String, usize, String) {
    let (prefix, number) = split_number(host);
    (prefix.to_owned(), number.len(), number.to_owned())
}

/// The list of these hosts, in their order.
pub(crate) fn compress<T: AsRef<str>>(hosts: &[T]) -> String {
    let hosts = Vec::from_iter(hosts.iter().map(|host| split_number(host.as_ref())));
    let groups = hosts.chunk_by(|a, b| a.0 == b.0 && !a.1.is_empty() && !b.1.is_empty());
    let groups = groups.map(|group| match group {
        [(prefix, number)] => format!("{prefix}{number}"),
        _ => {
            let follows = |a: &(&str, &str), b: &(&str, &str)| {
                let next =
                    a.1.parse::<u64>()
                        .map(|n| format!("{:01$}", n + 1, a.1.len()));
                next.is_ok_and(|next| next == b.1)
            };
            let ranges = group.chunk_by(follows).map(|run| match run {
                [first, .., last] => format!("{}-{}", first.1, last.1),
                _ => run[0].1.to_owned(),
            });
            format!("{}[{}]", group[0].0, Vec::from_iter(ranges).join(","))
        }
    });
    Vec::from_iter(groups).join(",")
}

/// Whether a user's name for a host is the agent's, perhaps without the domain.
pub(crate) fn is_same_host(named: &str, agent: &str) -> bool {
    named == agent || agent.split('.').next() == Some(named)
}

/// Counts for each node, such as `4(x2),1`.
pub(crate) fn repeated(counts: impl Iterator<Item = u32>) -> String {
    let counts = Vec::from_iter(counts);
    let runs = counts.chunk_by(u32::eq).map(|run| match run.len() {
        1 => run[0].to_string(),
        n => format!("{}(x{n})", run[0]),
    });
    Vec::from_iter(runs).join(",")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn malformed_and_huge_lists_are_rejected() {
        assert_eq!(
            expand("r[1-2]n[09-10]").unwrap(),
            ["r1n09", "r1n10", "r2n09", "r2n10"]
        );
        for list in [
            "n[",
            "n]",
            "n[3-1]",
            "n[a]",
            "n[1-99999999999]",
            "[1-999][1-999]",
        ] {
            assert_eq!(expand(list), None, "{list}");
        }
    }

    proptest! {
        #[test]
        fn a_compressed_list_has_the_same_hosts(hosts in prop::collection::vec("[ab]0?[189]?[09]?", 0..12)) {
            prop_assert_eq!(expand(&compress(&hosts)), Some(hosts));
        }
    }
}
