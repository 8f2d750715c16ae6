//! Usage as CSV (RFC 4180), for the web UI and `allot usage --csv`.

use allotment_proto::allot::UsageView;
use allotment_types::Timestamp;

const AMOUNTS: &str = "tasks_started,allocated_core_hours,used_core_hours,\
    allocated_memory_gib_hours,used_memory_gib_hours,allocated_gpu_hours,used_gpu_hours";

/// A header and one line per row, without the total. Unknown amounts are empty.
pub fn usage_csv(view: &UsageView) -> String {
    let period = [view.since, view.until].map(|time| Timestamp::from_secs(time).utc());
    let mut csv = format!("since,until,{},{AMOUNTS}\r\n", view.by.join(","));
    for row in &view.rows {
        let names = [&row.role, &row.user, &row.framework];
        let hours = [
            Some(row.allocated_core_hours),
            row.used_core_hours,
            Some(row.allocated_memory_gib_hours),
            row.used_memory_gib_hours,
            Some(row.allocated_gpu_hours),
            row.used_gpu_hours,
        ];
        let mut fields = period.to_vec();
        fields.extend(names.into_iter().flatten().map(|name| text_field(name)));
        fields.push(row.tasks_started.to_string());
        fields.extend(hours.map(|hours| hours.map(|n| format!("{n:.6}")).unwrap_or_default()));
        csv += &fields.join(",");
        csv += "\r\n";
    }
    csv
}

/// Quotes a name, with an apostrophe before anything that a spreadsheet could read as a formula or
/// a number. Some locales split cells at semicolons, so the text after each is protected too.
fn text_field(name: &str) -> String {
    let protect = |part: &str| {
        let is_risky = part.starts_with(|c: char| !c.is_alphabetic() && !"*(_".contains(c));
        format!("{}{part}", if is_risky { "'" } else { "" })
    };
    let name = name.replace(char::is_control, " ");
    let parts: Vec<_> = name.split(';').map(protect).collect();
    format!("\"{}\"", parts.join(";").replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_in_a_spreadsheet() {
        for (name, field) in [
            ("*", r#""*""#),
            ("Zoë, \"Z\"", r#""Zoë, ""Z""""#),
            ("=1+1", r#""'=1+1""#),
            ("-1", r#""'-1""#),
            ("\t@SUM(A1)", r#""' @SUM(A1)""#),
            ("007", r#""'007""#),
            ("a;+1\n=2", r#""a;'+1 =2""#),
        ] {
            assert_eq!(text_field(name), field);
        }
    }
}
