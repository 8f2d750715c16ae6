//! Tables with aligned columns that adapt to narrow terminals.
//!
//! Without a width limit nothing is shortened. On a terminal a table fits the width: columns that
//! are uninformative in every row are dropped first, then the least important ones, and the rest
//! share the space. The first column, which identifies the object in later commands, is never
//! truncated. It gets its own line if it would leave too little space for the others.

use console::{measure_text_width, truncate_str};

use super::{CellTone, TableCell, paint};

const GAP: usize = 2;
/// The indentation of the rest of a row when its name is on a separate line.
const INDENT: usize = 2;
/// The minimum useful width for the columns next to a row's name.
const REST_WIDTH_MIN: usize = 36;

/// The columns that a narrow terminal may drop, first to be dropped first, each with its minimum
/// useful width (0: never truncated). Other columns are always shown in full.
const OPTIONAL_COLUMNS: [(&str, usize); 27] = [
    ("URL", 16),
    ("ENTRY", 0),
    ("EXECUTOR", 12),
    ("PRIO", 0),
    ("OFFERED", 16),
    ("OFFERS", 0),
    ("SHARE", 0),
    ("RUNS", 0),
    ("OWNER", 8),
    ("ROLES", 10),
    ("AGE", 0),
    ("FOR", 0),
    ("MEM", 0),
    ("HEALTHY", 0),
    ("FRAMEWORKS", 0),
    ("WEIGHT", 0),
    ("CPUS", 0),
    ("ACTIVITY", 0),
    ("CONSUMED", 16),
    ("GUARANTEE", 16),
    ("LIMIT", 16),
    ("EVENT", 0),
    ("FRAMEWORK", 10),
    ("COMMAND", 16),
    ("HOST", 12),
    ("REASON", 30),
    ("MESSAGE", 30),
];

/// The one column of sentences that must be readable in full, so it wraps.
const WRAPPING_COLUMN: &str = "WHAT";
/// The minimum width of the wrapping column: shorter lines are hard to read.
const WRAPPING_WIDTH_MIN: usize = 40;

/// Cell values that carry no information.
const UNINFORMATIVE_VALUES: [&str; 4] = ["", "-", "0", "active"];

/// A table as text, and the titles of the columns that did not fit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RenderedTable {
    pub(super) text: String,
    pub(super) left_out: Vec<String>,
}

/// Columns two spaces apart, in at most `max_width` characters where that is possible.
pub(super) fn table(
    columns: &[&str],
    rows: &[Vec<TableCell>],
    colours: bool,
    max_width: Option<usize>,
) -> RenderedTable {
    let columns: Vec<TableColumnLayout> = columns
        .iter()
        .enumerate()
        .map(|(i, title)| {
            TableColumnLayout::new(i == 0, title, rows.iter().filter_map(|row| row.get(i)))
        })
        .collect();
    let name = columns.first().map_or(0, |column| column.width);
    let natural: Vec<_> = columns.iter().map(|column| Some(column.width)).collect();
    let is_apart = max_width.is_some_and(|max_width| {
        columns.len() > 1 && total(&natural) > max_width && name + GAP + REST_WIDTH_MIN > max_width
    });
    let widths = match max_width {
        Some(max_width) if is_apart => {
            let rest = fit(&columns[1..], max_width.saturating_sub(INDENT));
            std::iter::once(Some(name)).chain(rest).collect()
        }
        Some(max_width) => fit(&columns, max_width),
        None => natural,
    };
    let header: Vec<TableCell> = columns
        .iter()
        .map(|column| TableCell::new(column.title, CellTone::Dim))
        .collect();
    let mut text = String::new();
    for row in std::iter::once(&header).chain(rows) {
        let visible = columns.iter().zip(&widths).zip(row);
        let mut visible =
            visible.filter_map(|((column, width), cell)| Some((column, (*width)?, cell)));
        if is_apart {
            write_row(&mut text, 0, visible.by_ref().take(1), colours);
            write_row(&mut text, INDENT, visible, colours);
        } else {
            write_row(&mut text, 0, visible, colours);
        }
    }
    let gone = columns.iter().zip(&widths).filter(|(_, w)| w.is_none());
    RenderedTable {
        text,
        left_out: gone.map(|(column, _)| column.title.to_owned()).collect(),
    }
}

/// Writes one row: one line, or several if a cell wraps.
fn write_row<'a>(
    out: &mut String,
    indent: usize,
    cells: impl Iterator<Item = (&'a TableColumnLayout<'a>, usize, &'a TableCell)>,
    colours: bool,
) {
    let mut line = " ".repeat(indent);
    let mut at = indent;
    for (column, width, cell) in cells {
        if at > indent {
            line += &" ".repeat(GAP);
            at += GAP;
        }
        let (text, more) = if column.title == WRAPPING_COLUMN {
            let mut lines = wrapped(&cell.text, width).into_iter();
            (lines.next().unwrap_or_default(), lines.collect())
        } else {
            (
                truncate_str(&cell.text, width, "…").into_owned(),
                Vec::new(),
            )
        };
        let pad = " ".repeat(width.saturating_sub(measure_text_width(&text)));
        let painted = paint(&text, cell.tone, colours);
        line += &if column.is_right_aligned {
            pad + &painted
        } else {
            painted + &pad
        };
        for next in more {
            line.truncate(line.trim_end().len());
            line += "\n";
            line += &" ".repeat(at);
            line += &paint(&next, cell.tone, colours);
        }
        at += width;
    }
    *out += line.trim_end();
    *out += "\n";
}

struct TableColumnLayout<'a> {
    /// The column identifies the object.
    is_identifier: bool,
    title: &'a str,
    /// The column is right-aligned, for numbers.
    is_right_aligned: bool,
    /// The width of the widest cell.
    width: usize,
    /// No row has an informative value in this column.
    is_uninformative: bool,
}

impl<'a> TableColumnLayout<'a> {
    /// A title that starts with `>` marks a numeric column.
    fn new<'b>(
        is_identifier: bool,
        title: &'a str,
        cells: impl Iterator<Item = &'b TableCell>,
    ) -> Self {
        let bare = title.trim_start_matches('>');
        let mut column = Self {
            is_identifier,
            title: bare,
            is_right_aligned: bare != title,
            width: measure_text_width(bare),
            is_uninformative: true,
        };
        for cell in cells {
            column.width = column.width.max(measure_text_width(&cell.text));
            column.is_uninformative &= UNINFORMATIVE_VALUES.contains(&cell.text.as_str());
        }
        column
    }

    fn drop_rank(&self) -> Option<usize> {
        let rank = OPTIONAL_COLUMNS
            .iter()
            .position(|(title, _)| *title == self.title);
        rank.filter(|_| !self.is_identifier)
    }

    /// The column's minimum useful width.
    fn min_width(&self) -> usize {
        let minimum = match self.drop_rank().map(|i| OPTIONAL_COLUMNS[i].1) {
            _ if self.title == WRAPPING_COLUMN => WRAPPING_WIDTH_MIN,
            Some(0) | None => return self.width,
            Some(minimum) => minimum,
        };
        minimum.max(measure_text_width(self.title)).min(self.width)
    }
}

/// The width of each column; `None` where it is left out.
fn fit(columns: &[TableColumnLayout<'_>], max_width: usize) -> Vec<Option<usize>> {
    let mut widths: Vec<Option<usize>> = columns.iter().map(|column| Some(column.width)).collect();
    if total(&widths) <= max_width {
        return widths;
    }
    let mut drop_order: Vec<usize> = (0..columns.len())
        .filter(|i| columns[*i].drop_rank().is_some())
        .collect();
    drop_order.sort_by_key(|i| (!columns[*i].is_uninformative, columns[*i].drop_rank()));
    let mut drop_order = drop_order.into_iter();
    let minimum = |widths: &[Option<usize>]| {
        let visible = columns.iter().zip(widths);
        let minimum: Vec<_> = visible
            .map(|(column, width)| width.map(|_| column.min_width()))
            .collect();
        total(&minimum)
    };
    while minimum(&widths) > max_width
        && let Some(next) = drop_order.next()
    {
        widths[next] = None;
    }
    // Narrow the widest columns first, so that short ones stay complete.
    while total(&widths) > max_width {
        let widest = (0..columns.len())
            .filter(|i| widths[*i].is_some_and(|width| width > columns[*i].min_width()))
            .max_by_key(|i| widths[*i]);
        let Some(width) = widest.and_then(|i| widths[i].as_mut()) else {
            break;
        };
        *width -= 1;
    }
    widths
}

fn total(widths: &[Option<usize>]) -> usize {
    let visible = widths.iter().flatten();
    visible.clone().sum::<usize>() + GAP * visible.count().saturating_sub(1)
}

/// Wraps `text` at word boundaries to at most `width`. Longer words are not split, because they are
/// ids that users copy.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in text.split(' ') {
        let gap = usize::from(!line.is_empty());
        if measure_text_width(&line) + gap + measure_text_width(word) <= width {
            line += &" "[..gap];
            line += word;
            continue;
        }
        if !line.is_empty() {
            lines.push(std::mem::take(&mut line));
        }
        word.clone_into(&mut line);
    }
    lines.push(line);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cells(texts: &[&str]) -> Vec<TableCell> {
        texts.iter().map(|text| TableCell::from(*text)).collect()
    }

    fn shown(columns: &[&str], rows: &[&[&str]], max_width: usize) -> (String, String) {
        let rows: Vec<_> = rows.iter().map(|row| cells(row)).collect();
        let table = table(columns, &rows, false, Some(max_width));
        (table.text, table.left_out.join(","))
    }

    const NODES: &[&str] = &[
        "ID", "HOST", "STATE", "ACTIVITY", ">FOR", ">CPUS", ">MEM", ">TASKS", "URL",
    ];
    const ID: &str = "0d1c6f7e-3a52-4a0e-9a53-0a4f5b0c1d2e-S12";

    fn node<'a>(host: &'a str, activity: &'a str) -> [&'a str; 9] {
        let url = "http://agent-1.example:5051";
        [
            ID,
            host,
            "registered",
            activity,
            "2h 5m",
            "1/16",
            "64 MiB/2 GiB",
            "3",
            url,
        ]
    }

    #[test]
    fn columns_are_aligned_and_numbers_are_right_aligned() {
        let rows = [
            vec!["a1".into(), "4".into(), "ready".into()],
            vec![
                "agent-2".into(),
                "128".into(),
                TableCell::new("größer", CellTone::Good),
            ],
        ];
        assert_eq!(
            table(&["NAME", ">CPUS", "STATE"], &rows, false, None).text,
            "NAME     CPUS  STATE\na1          4  ready\nagent-2   128  größer\n"
        );
    }

    #[test]
    fn a_table_fits_its_terminal_and_the_id_stays_whole() {
        let rows = [node("agent-1", "active"), node("agent-2", "active")];
        let rows: Vec<&[&str]> = rows.iter().map(|row| &row[..]).collect();
        for max_width in [80, 100, 120, 200] {
            let (text, left_out) = shown(NODES, &rows, max_width);
            for line in text.lines() {
                assert!(measure_text_width(line) <= max_width, "{max_width}: {line}");
            }
            assert_eq!(text.matches(ID).count(), 2, "{text}");
            assert!(text.contains("agent-1") && text.contains("registered"));
            assert_eq!(
                left_out.is_empty(),
                max_width == 200,
                "{max_width}: {left_out}"
            );
        }
    }

    #[test]
    fn uninformative_columns_are_dropped_first() {
        let resting = [node("a", "active"), node("b", "drained")];
        let resting: Vec<&[&str]> = resting.iter().map(|row| &row[..]).collect();
        let left_out = shown(NODES, &resting, 100).1;
        assert!(!left_out.contains("ACTIVITY"), "{left_out}");
        let all_active = [node("a", "active")];
        let left_out = shown(NODES, &[&all_active[0]], 100).1;
        assert!(left_out.contains("ACTIVITY"), "{left_out}");
    }

    #[test]
    fn long_texts_share_the_room_and_wide_characters_count_as_they_are_shown() {
        let columns = &["JOB", "STATE", "HOST", "COMMAND", "REASON"];
        let row: &[&str] = &["1.0", "held", "h1", &"编译".repeat(30), &"why ".repeat(30)];
        let (text, left_out) = shown(columns, &[row], 80);
        assert_eq!(left_out, "");
        let line = text.lines().nth(1).unwrap();
        assert!((78..=80).contains(&measure_text_width(line)), "{line}");
        assert_eq!(line.matches('…').count(), 2, "{line}");
    }

    #[test]
    fn sentences_wrap_within_their_column() {
        let columns = &["TIME", "EVENT", "WHAT"];
        let rows: &[&[&str]] = &[&[
            "12:00",
            "agent-lost",
            "agent one of the rack near the window is lost for good",
        ]];
        assert_eq!(
            shown(columns, rows, 60).0,
            "TIME   EVENT       WHAT\n\
             12:00  agent-lost  agent one of the rack near the window is\n                   \
             lost for good\n"
        );
        assert_eq!(shown(columns, rows, 50).1, "EVENT");
        assert_eq!(wrapped("ab cdefgh i", 3), ["ab", "cdefgh", "i"]);
    }

    #[test]
    fn a_name_that_leaves_no_room_has_a_line_of_its_own() {
        let columns = &["ID", "FRAMEWORK", "STATE", ">CPUS", "MESSAGE"];
        let id = "shop_web.instance-a6f0d98c-10ee-414f-9292-969a8a265cb1._app.1";
        let rows: &[&[&str]] = &[&[id, "services", "TASK_FAILED", "0.1", "exit 3"]];
        assert_eq!(
            shown(columns, rows, 80).0,
            format!(
                "ID\n  FRAMEWORK  STATE        CPUS  MESSAGE\n\
                 {id}\n  services   TASK_FAILED   0.1  exit 3\n"
            )
        );
        assert_eq!(shown(columns, rows, 120).0.lines().count(), 2);
    }

    #[test]
    fn without_a_limit_nothing_is_shortened() {
        let long = "x".repeat(500);
        let rows = [cells(&["1.0", &long, &long])];
        let table = table(&["JOB", "COMMAND", "WHAT"], &rows, false, None);
        assert_eq!(table.text.matches(&long).count(), 2);
        assert_eq!(table.text.lines().count(), 2);
    }
}
