//! All output to the user: lists and single objects as a table, JSON or YAML.
//!
//! Tables are for humans: aligned, short, fitted to the terminal's width, and coloured only on a
//! terminal (never with `NO_COLOR`). JSON and YAML contain everything, under stable names.
//!
//! - `table`: fits columns to the available width. `time`: instants and durations.

mod progress;
mod table;
mod time;

use std::io::{IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(crate) use allotment_operator::view::{format_decimal, format_unix_time, mib};
use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use console::{Style, Term};
use serde::Serialize;

pub(crate) use progress::LaunchProgress;
pub(crate) use time::{age, duration};

/// How to print an answer: aligned columns for people, JSON and YAML with every field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    #[default]
    Table,
    Json,
    Yaml,
}

/// One row of a listing: fully serialized for programs, and as cells for humans.
pub(crate) trait TableRow: Serialize {
    /// The header. A name that starts with `>` marks a column of right-aligned numbers.
    const COLUMNS: &'static [&'static str];

    /// One cell per column.
    fn cells(&self) -> Vec<TableCell>;
}

/// The status that a cell reports, which determines its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CellTone {
    Plain,
    Good,
    Busy,
    Bad,
    Dim,
}

/// One cell of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TableCell {
    text: String,
    tone: CellTone,
}

impl TableCell {
    /// A cell with a tone.
    pub(crate) fn new(text: impl Into<String>, tone: CellTone) -> Self {
        let text = sanitize(&text.into());
        Self { text, tone }
    }

    /// The text in the colour of its tone.
    pub(crate) fn painted(&self, colours: bool) -> String {
        paint(&self.text, self.tone, colours)
    }
}

impl<T: Into<String>> From<T> for TableCell {
    fn from(text: T) -> Self {
        Self::new(text, CellTone::Plain)
    }
}

/// Sanitizes external text into one line for display: instants become local times, and terminal
/// control characters become spaces.
pub(crate) fn sanitize(text: &str) -> String {
    time::with_local_times(&text.replace(is_terminal_control, " "))
}

/// As [`sanitize`], for text of several lines.
pub(crate) fn lines(text: &str) -> String {
    let lines: Vec<_> = text.split('\n').map(sanitize).collect();
    lines.join("\n")
}

/// Whether `c` is a control character, a line separator or a bidirectional text control.
pub(crate) fn is_terminal_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether `c` is unsafe in text of several lines.
pub(crate) fn needs_escape(c: char) -> bool {
    is_terminal_control(c) && !matches!(c, '\n' | '\t')
}

/// Bytes as a string for JSON or YAML, after the name of its encoding.
pub(crate) fn encoded(value: &[u8]) -> (&'static str, String) {
    match str::from_utf8(value)
        .ok()
        .filter(|text| !text.contains(needs_escape))
    {
        Some(text) => ("utf-8", text.to_owned()),
        None => ("base64", BASE64_STANDARD.encode(value)),
    }
}

/// `--watch` of listings.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct WatchArgs {
    /// Refresh every SECONDS until interrupted; without a value, every 2 seconds
    #[arg(
        long,
        short,
        value_name = "SECONDS",
        num_args = 0..=1,
        default_missing_value = "2",
        require_equals = true,
        value_parser = parse_interval
    )]
    watch: Option<u32>,
}

/// Whole seconds: `5`, `5s` or `5.0`.
fn parse_interval(text: &str) -> Result<u32, String> {
    let number = text.strip_suffix('s').unwrap_or(text);
    let number = number.strip_suffix(".0").unwrap_or(number);
    let seconds: u32 = number
        .parse()
        .map_err(|_| "use whole seconds, such as --watch=5".to_owned())?;
    if (1..=86_400).contains(&seconds) {
        Ok(seconds)
    } else {
        Err(format!("{seconds} is not in 1..=86400"))
    }
}

/// Prints a listing, repeatedly with `--watch`.
pub(crate) async fn listing<R: TableRow>(
    format: OutputFormat,
    watch: WatchArgs,
    mut fetch: impl AsyncFnMut() -> anyhow::Result<Vec<R>>,
) -> anyhow::Result<()> {
    let Some(seconds) = watch.watch else {
        return rows(format, &fetch().await?);
    };
    let clear = std::io::stdout().is_terminal() && format == OutputFormat::Table;
    let pace = format!("every {seconds} s; --watch=SECONDS changes the interval");
    let pace = paint(&pace, CellTone::Dim, colours_on_stdout());
    loop {
        let fetched = fetch().await?;
        if clear {
            text(&format!("\x1b[H\x1b[2J{pace}\n\n"))?;
        }
        rows(format, &fetched)?;
        tokio::time::sleep(Duration::from_secs(seconds.into())).await;
    }
}

/// Prints rows once.
pub(crate) fn rows<R: TableRow>(format: OutputFormat, rows: &[R]) -> anyhow::Result<()> {
    match format {
        OutputFormat::Table => cells(
            R::COLUMNS,
            &rows.iter().map(TableRow::cells).collect::<Vec<_>>(),
        ),
        OutputFormat::Json | OutputFormat::Yaml => structured(format, &rows),
    }
}

/// Prints a table; `columns` are as in [`TableRow::COLUMNS`].
pub(crate) fn cells(columns: &[&str], rows: &[Vec<TableCell>]) -> anyhow::Result<()> {
    let colours = colours_on_stdout();
    let table = table::table(columns, rows, colours, terminal_width());
    text(&table.text)?;
    if table.left_out.is_empty() {
        return Ok(());
    }
    let more = format!("not shown: {}; --wide shows all", table.left_out.join(", "));
    line(&paint(&more, CellTone::Dim, colours))
}

/// Whether the user asked for untruncated tables.
static WIDE: AtomicBool = AtomicBool::new(false);

/// Disables the truncation of tables from now on.
pub(crate) fn disable_truncation() {
    WIDE.store(true, Ordering::Relaxed);
}

/// The terminal's width in characters. `None` if there is no limit, as when stdout is not a
/// terminal.
fn terminal_width() -> Option<usize> {
    if WIDE.load(Ordering::Relaxed) || !std::io::stdout().is_terminal() {
        return None;
    }
    let (_, columns) = Term::stdout().size_checked()?;
    // Pseudo-terminals that programs create often have no size.
    (columns > 0).then(|| columns.into())
}

/// Prints one object: as aligned `name  value` lines for humans, or fully serialized for programs.
pub(crate) fn one<T: Serialize>(
    format: OutputFormat,
    object: &T,
    fields: &[(&str, TableCell)],
) -> anyhow::Result<()> {
    if format != OutputFormat::Table {
        return structured(format, object);
    }
    let colours = colours_on_stdout();
    let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let mut out = String::new();
    for (name, cell) in fields {
        out += &paint(&format!("{name:width$}"), CellTone::Dim, colours);
        out += "  ";
        out += &paint(&cell.text, cell.tone, colours);
        out += "\n";
    }
    text(&out)
}

fn structured<T: Serialize + ?Sized>(format: OutputFormat, object: &T) -> anyhow::Result<()> {
    match format {
        OutputFormat::Table | OutputFormat::Json => {
            data_line(&serde_json::to_string_pretty(object)?)
        }
        OutputFormat::Yaml => bytes(serde_yaml_ng::to_string(object)?.as_bytes()),
    }
}

/// Reports the result of a command: `message` for humans, and `result` with it for programs.
pub(crate) fn done(
    format: OutputFormat,
    mut result: serde_json::Value,
    message: &str,
) -> anyhow::Result<()> {
    if format == OutputFormat::Table {
        return line(&message.replace(|c| c != '\n' && is_terminal_control(c), " "));
    }
    result["message"] = message.into();
    structured(format, &result)
}

/// Whether stdout carries JSON or YAML.
static IS_STDOUT_RESERVED: AtomicBool = AtomicBool::new(false);

/// Sends text for humans to stderr from now on, so that it cannot corrupt JSON or YAML.
pub(crate) fn reserve_stdout() {
    IS_STDOUT_RESERVED.store(true, Ordering::Relaxed);
}

/// Prints one line for programs on stdout.
pub(crate) fn data_line(content: &str) -> anyhow::Result<()> {
    bytes(format!("{content}\n").as_bytes())
}

/// Prints one line for humans.
pub(crate) fn line(content: &str) -> anyhow::Result<()> {
    text(&format!("{content}\n"))
}

/// Prints text for humans.
pub(crate) fn text(content: &str) -> anyhow::Result<()> {
    text_bytes(content.as_bytes())
}

/// Prints text for humans: on stdout, unless that is [reserved](reserve_stdout).
pub(crate) fn text_bytes(content: &[u8]) -> anyhow::Result<()> {
    if IS_STDOUT_RESERVED.load(Ordering::Relaxed) {
        error_bytes(content);
        return Ok(());
    }
    bytes(content)
}

/// Writes bytes to stdout and flushes it.
pub(crate) fn bytes(data: &[u8]) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(data)
        .and_then(|()| out.flush())
        .context("cannot write to stdout")
}

/// Writes bytes to stderr. Errors are ignored, because there is nowhere to report them.
pub(crate) fn error_bytes(data: &[u8]) {
    let mut out = std::io::stderr().lock();
    let _unwritable = out.write_all(data).and_then(|()| out.flush());
}

/// Prints `note: …` on stderr.
pub(crate) fn note(message: &str) {
    let colours = std::io::stderr().is_terminal() && colours_wanted();
    let mark = paint("note:", CellTone::Busy, colours);
    error_bytes(format!("{mark} {}\n", lines(message)).as_bytes());
}

/// Prints `error: …` on stderr.
pub(crate) fn print_error(message: &str) {
    let colours = std::io::stderr().is_terminal() && colours_wanted();
    let mark = paint("error:", CellTone::Bad, colours);
    error_bytes(format!("{mark} {}\n", lines(message)).as_bytes());
}

/// Whether the user has not switched colours off (<https://no-color.org>).
pub(crate) fn colours_wanted() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Whether stdout shows colours.
pub(crate) fn colours_on_stdout() -> bool {
    std::io::stdout().is_terminal() && colours_wanted()
}

/// `text` in the colour of `tone`.
pub(crate) fn paint(text: &str, tone: CellTone, colours: bool) -> String {
    let style = Style::new().force_styling(colours);
    match tone {
        CellTone::Plain => return text.to_owned(),
        CellTone::Good => style.green(),
        CellTone::Busy => style.yellow(),
        CellTone::Bad => style.red().bold(),
        CellTone::Dim => style.dim(),
    }
    .apply_to(text)
    .to_string()
}

/// Prints a line on stderr, without a prefix.
pub(crate) fn status_line(text: &str) {
    error_bytes(format!("{}\n", lines(text)).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_cannot_send_escapes_to_the_terminal() {
        assert_eq!(TableCell::from("\x1b[2Jgone").text, " [2Jgone");
        assert_eq!(TableCell::from("a\u{202e}b\n\u{9b}c").text, "a b  c");
    }

    #[test]
    fn the_watch_interval_is_in_whole_seconds() {
        for text in ["5", "5s", "5.0"] {
            assert_eq!(parse_interval(text), Ok(5));
        }
        for wrong in ["", "0", "-1", "1.5", "soon", "86401"] {
            assert!(parse_interval(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn sizes_use_the_unit_that_reads_best() {
        assert_eq!(mib(64.0), "64 MiB");
        assert_eq!(mib(1536.0), "1.5 GiB");
        assert_eq!(mib(2.0 * 1024.0 * 1024.0), "2 TiB");
    }
}
