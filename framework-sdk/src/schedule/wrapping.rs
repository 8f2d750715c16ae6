//! Cron ranges that wrap around, such as `20-2` and `NOV-FEB`, which croner rejects.

const MONTHS: &str = "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC";
const WEEKDAYS: &str = "SUN MON TUE WED THU FRI SAT";

/// The first value of a field, the number of its values, and their names.
type CronField = (u8, u8, &'static str);

/// `fields`, which start with the seconds, with a list in place of each wrapping range.
pub(super) fn unwrapped(fields: &str, sunday: u8) -> String {
    let known: [CronField; 6] = [
        (0, 60, ""),
        (0, 60, ""),
        (0, 24, ""),
        (1, 31, ""),
        (1, 12, MONTHS),
        (sunday, 7, WEEKDAYS),
    ];
    let rewrite = |(at, text): (usize, &str)| {
        let items = text.split(',').map(|item| {
            let list = known.get(at).and_then(|field| as_list(item, *field));
            list.unwrap_or_else(|| item.to_owned())
        });
        Vec::from_iter(items).join(",")
    };
    Vec::from_iter(fields.split_whitespace().enumerate().map(rewrite)).join(" ")
}

/// `None` unless `item` is a valid range that wraps.
fn as_list(item: &str, (first, len, names): CronField) -> Option<String> {
    let (range, step) = item.split_once('/').unwrap_or((item, "1"));
    let step = step.parse::<usize>().ok().filter(|step| *step > 0)?;
    let offset = |text: &str| {
        let mut named = (0..).zip(names.split_whitespace());
        match named.find(|(_, name)| name.eq_ignore_ascii_case(text)) {
            Some((offset, _)) => Some(offset),
            None => text.parse::<u8>().ok()?.checked_sub(first),
        }
    };
    // Unix also writes Sunday as 7.
    let last = if (first, len) == (0, 7) { len } else { len - 1 };
    let (start, end) = range.split_once('-')?;
    let (start, end) = (offset(start).filter(|it| *it <= last)?, offset(end)?);
    let values = (start..=end.checked_add(len)?).step_by(step);
    (start > end).then(|| Vec::from_iter(values.map(|it| (it % len + first).to_string())).join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wrapping_ranges_are_rewritten() {
        for (fields, sunday, expected) in [
            (
                "0 58-1 20-2/2 ? nov-FEB * 2027-2026",
                1,
                "0 58,59,0,1 20,22,0,2 ? 11,12,1,2 * 2027-2026",
            ),
            (
                "0 0 1-3,23-0 30-2 * FRI-MON",
                1,
                "0 0 1-3,23,0 30,31,1,2 * 6,7,1,2",
            ),
            ("0 0 0 L * 5-1,7-2", 0, "0 0 0 L * 5,6,0,1,0,1,2"),
            ("0 0 24-2 5-0 * 8-2", 1, "0 0 24-2 5-0 * 8-2"),
        ] {
            assert_eq!(unwrapped(fields, sunday), expected);
        }
    }
}
