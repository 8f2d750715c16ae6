//! HTCondor-style output of ads: in long form, as JSON or XML, or as selected attributes in a
//! user-supplied format.

use std::fmt::Write as _;

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};

use super::args::{CondorArgs, OptionArity};
use crate::internal::client::{BatchClientError, CommandOutput};

/// The options that select the output format.
pub(super) const OPTIONS: [(&str, OptionArity); 9] = [
    ("af", OptionArity::Several),
    ("autoformat", OptionArity::Several),
    ("format", OptionArity::Words(2)),
    ("long", OptionArity::Nothing),
    ("json", OptionArity::Nothing),
    ("jsonl", OptionArity::Nothing),
    ("xml", OptionArity::Nothing),
    ("attributes", OptionArity::Words(1)),
    ("limit", OptionArity::Words(1)),
];

/// One requested output column.
#[derive(Debug)]
struct AdColumn {
    /// A `printf` format. `None` prints the value unformatted.
    format: Option<String>,
    expression: Option<AdExpression>,
    /// The expression as the user wrote it.
    source_text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AdFormat {
    Long,
    Json,
    JsonLines,
    Xml,
    Columns,
}

/// Prints ads in the requested format.
#[derive(Debug)]
pub(super) struct AdPrinter {
    form: AdFormat,
    /// The attributes to print. Empty means all.
    attributes: Vec<String>,
    columns: Vec<AdColumn>,
    /// The flag letters after `-af:`.
    flags: String,
    printed: usize,
    /// The rows of `-af:h`, which are kept until the column widths are known.
    rows: Vec<Vec<String>>,
    environment: AdEnvironment,
}

/// The attributes that the expressions reference. `None` if they are only known at evaluation time.
pub(super) fn referenced_attributes<'a>(
    all: impl IntoIterator<Item = &'a AdExpression>,
) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for expression in all {
        let text = expression.to_string().to_ascii_lowercase();
        if text.contains("eval") || text.contains('[') {
            return None;
        }
        names.extend(expression.names().into_iter().map(str::to_owned));
    }
    Some(names)
}

/// Rejects the qualifiers, as in `-analyze:reverse`, that would have no effect.
pub(super) fn check_qualifiers(args: &CondorArgs) -> Result<(), BatchClientError> {
    for (option, qualifier) in args.qualifiers() {
        let is_supported = match option {
            "af" | "autoformat" => qualifier.chars().all(|letter| "jlhVr,tng".contains(letter)),
            "long" => ["long", "json", "xml"].contains(&qualifier),
            "wide" | "debug" => true,
            _ => false,
        };
        if !is_supported {
            let text = format!("-{option}:{qualifier} is not supported; use -{option}");
            return Err(BatchClientError::Usage(text));
        }
    }
    Ok(())
}

fn parse_column(source_text: &str) -> AdColumn {
    AdColumn {
        format: None,
        expression: source_text.parse().ok(),
        source_text: source_text.to_owned(),
    }
}

impl AdPrinter {
    /// Returns `None` if no format option was given, in which case the command prints a table.
    pub(super) fn from_args(args: &CondorArgs, now: i64) -> Option<Self> {
        let mut columns = Vec::new();
        let mut flags = String::new();
        for (format, attribute) in args
            .occurrences("format")
            .filter_map(|(_, values)| match values {
                [format, attribute] => Some((format, attribute)),
                _ => None,
            })
        {
            columns.push(AdColumn {
                format: Some(unescaped(format)),
                ..parse_column(attribute)
            });
        }
        for name in ["af", "autoformat"] {
            for (qualifier, values) in args.occurrences(name) {
                flags.push_str(qualifier);
                columns.extend(values.iter().map(|source_text| parse_column(source_text)));
            }
        }
        let has_form =
            |name| args.has_option(name) || args.occurrences("long").any(|(form, _)| form == name);
        let form = if !columns.is_empty() {
            AdFormat::Columns
        } else if args.has_option("jsonl") {
            AdFormat::JsonLines
        } else if has_form("json") {
            AdFormat::Json
        } else if has_form("xml") {
            AdFormat::Xml
        } else if args.has_option("long") {
            AdFormat::Long
        } else {
            return None;
        };
        let attributes = args.value("attributes").unwrap_or_default();
        let attributes = attributes.split([',', ' ']).filter(|name| !name.is_empty());
        Some(Self {
            form,
            attributes: attributes.map(str::to_owned).collect(),
            columns,
            flags,
            printed: 0,
            rows: Vec::new(),
            environment: AdEnvironment {
                now,
                zone: jiff::tz::TimeZone::system(),
                ..AdEnvironment::default()
            },
        })
    }

    /// The attributes that are printed. `None` means that any attribute may be needed.
    pub(super) fn names(&self) -> Option<Vec<String>> {
        if self.form != AdFormat::Columns {
            return Some(self.attributes.clone()).filter(|names| !names.is_empty());
        }
        let mut names =
            referenced_attributes(self.columns.iter().flat_map(|column| &column.expression))?;
        if self.has_flag('j') {
            names.extend(["ClusterId", "ProcId"].map(str::to_owned));
        }
        Some(names)
    }

    fn has_flag(&self, letter: char) -> bool {
        self.flags.contains(letter)
    }

    /// The header and the rows of `-af:h`.
    fn aligned_rows(&self) -> String {
        let id = self.has_flag('j').then(|| " ID".to_owned());
        let names = self.columns.iter().map(|column| column.source_text.clone());
        let header: Vec<String> = id.into_iter().chain(names).collect();
        let mut widths = vec![0; header.len()];
        let rows = std::iter::once(&header).chain(&self.rows);
        for row in rows.clone() {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        let mut text = String::new();
        for row in rows {
            let cells = row.iter().zip(&widths);
            let cells: Vec<String> = cells
                .map(|(cell, width)| format!("{cell:<width$}"))
                .collect();
            text += &cells.join(self.separator());
            text.push('\n');
        }
        text
    }

    fn separator(&self) -> &'static str {
        match () {
            () if self.has_flag('n') && self.has_flag('g') => "\n",
            () if self.has_flag('n') => "\n ",
            () if self.has_flag(',') => ", ",
            () if self.has_flag('t') => "\t",
            () => " ",
        }
    }

    /// Prints ads.
    pub(super) fn print(
        &mut self,
        output: &dyn CommandOutput,
        ads: &[ClassAd],
    ) -> anyhow::Result<()> {
        let mut out = String::new();
        for ad in ads {
            self.write_ad(ad, &mut out);
            self.printed += 1;
        }
        output.text(&out)
    }

    /// As [`Self::end`], but `condor_history` prints an empty JSON array if nothing matched.
    pub(super) fn end_history(&self, output: &dyn CommandOutput) -> anyhow::Result<()> {
        match (self.form, self.printed) {
            (AdFormat::Json, 0) => output.text("[\n]\n"),
            _ => self.end(output),
        }
    }

    /// Prints the text that follows the last ad.
    pub(super) fn end(&self, output: &dyn CommandOutput) -> anyhow::Result<()> {
        match (self.form, self.printed) {
            (AdFormat::Columns, _) if self.has_flag('h') => output.text(&self.aligned_rows()),
            (AdFormat::Json, 1..) => output.text("\n]\n"),
            (AdFormat::Xml, 0) => output
                .text(XML_HEAD)
                .and_then(|()| output.text("</classads>\n")),
            (AdFormat::Xml, _) => output.text("</classads>\n"),
            _ => Ok(()),
        }
    }

    fn write_ad(&mut self, ad: &ClassAd, out: &mut String) {
        let wanted = |name: &&str| {
            self.attributes.is_empty()
                || self.attributes.iter().any(|a| a.eq_ignore_ascii_case(name))
        };
        let attributes = ad.iter().filter(|(name, _)| wanted(name));
        match self.form {
            AdFormat::Columns => self.columns(ad, out),
            AdFormat::Long => {
                for (name, expression) in attributes {
                    let _ = match expression {
                        AdExpression::Literal(value) => {
                            writeln!(out, "{name} = {}", format_value(value))
                        }
                        expression => writeln!(out, "{name} = {expression}"),
                    };
                }
                out.push('\n');
            }
            AdFormat::Json | AdFormat::JsonLines => {
                let members = attributes.map(json_member).collect::<Vec<_>>();
                if self.form == AdFormat::JsonLines {
                    let _ = writeln!(out, "{{{}}}", members.join(", "));
                } else {
                    out.push_str(if self.printed == 0 { "[\n" } else { "\n,\n" });
                    let _ = write!(out, "{{\n  {}\n}}", members.join(",\n  "));
                }
            }
            AdFormat::Xml => {
                if self.printed == 0 {
                    out.push_str(XML_HEAD);
                }
                out.push_str("<c>\n");
                for (name, expression) in attributes {
                    let _ = writeln!(
                        out,
                        "    <a n=\"{}\">{}</a>",
                        escaped(name),
                        xml(expression)
                    );
                }
                out.push_str("</c>\n");
            }
        }
    }

    fn columns(&mut self, ad: &ClassAd, out: &mut String) {
        let mut cells = Vec::new();
        if self.has_flag('j') {
            let part = |name: &str| ad.get(name).map(ToString::to_string).unwrap_or_default();
            let (cluster, proc) = (part("ClusterId"), part("ProcId"));
            cells.push(match (self.has_flag('l'), self.has_flag('h')) {
                (true, _) => format!("ID = {cluster}.{proc}"),
                (false, true) => format!("{cluster:>4}.{proc:<3}"),
                (false, false) => format!("{cluster}.{proc}"),
            });
        }
        let mut is_formatted = false;
        for column in &self.columns {
            let value = column
                .expression
                .as_ref()
                .map_or(AdValue::Error, |expression| {
                    expression.evaluate(ad, None, &self.environment)
                });
            if let Some(format) = &column.format {
                is_formatted = true;
                out.push_str(&format_printf(format, &value));
                continue;
            }
            let raw = ad.get(&column.source_text).filter(|_| self.has_flag('r'));
            let text = match (raw, &value) {
                (Some(AdExpression::Literal(value)), _) => format_value(value),
                (Some(expression), _) => expression.to_string(),
                (None, AdValue::Text(text)) if !self.has_flag('V') => text.to_string(),
                (None, value) => format_value(value),
            };
            cells.push(if self.has_flag('l') {
                format!("{} = {text}", column.source_text)
            } else {
                text
            });
        }
        if is_formatted && cells.is_empty() {
            return;
        }
        if self.has_flag('h') {
            return self.rows.push(cells);
        }
        if self.has_flag('g') {
            out.push('\n');
        }
        out.push_str(&cells.join(self.separator()));
        out.push('\n');
    }
}

const XML_HEAD: &str =
    "<?xml version=\"1.0\"?>\n<!DOCTYPE classads SYSTEM \"classads.dtd\">\n<classads>\n";

fn escaped(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

fn xml(expression: &AdExpression) -> String {
    match expression {
        AdExpression::Literal(AdValue::Int(n)) => format!("<i>{n}</i>"),
        AdExpression::Literal(value @ AdValue::Real(_)) => {
            format!("<r>{}</r>", format_value(value))
        }
        AdExpression::Literal(AdValue::Text(text)) => format!("<s>{}</s>", escaped(text)),
        AdExpression::Literal(AdValue::Bool(flag)) => {
            format!("<b v=\"{}\"/>", if *flag { "t" } else { "f" })
        }
        other => format!("<e>{}</e>", escaped(&other.to_string())),
    }
}

fn json_member((name, expression): (&str, &AdExpression)) -> String {
    format!("{}: {}", serde_json::Value::from(name), json(expression))
}

/// Only the escaped slashes of `"\/Expr(x)\/"` distinguish an expression from a string.
fn json(expression: &AdExpression) -> String {
    let joined = |parts: Vec<String>| parts.join(", ");
    match expression {
        AdExpression::Literal(AdValue::Int(n)) => n.to_string(),
        AdExpression::Literal(AdValue::Real(x)) if x.is_finite() => {
            serde_json::Value::from(*x).to_string()
        }
        AdExpression::Literal(AdValue::Text(text)) => serde_json::Value::from(&**text).to_string(),
        AdExpression::Literal(AdValue::Bool(flag)) => flag.to_string(),
        AdExpression::Literal(AdValue::Undefined) => "null".to_owned(),
        AdExpression::List(items) => format!("[{}]", joined(items.iter().map(json).collect())),
        AdExpression::Ad(ad) => format!("{{{}}}", joined(ad.iter().map(json_member).collect())),
        other => {
            let quoted = serde_json::Value::from(other.to_string()).to_string();
            let escaped = quoted.get(1..quoted.len() - 1).unwrap_or_default();
            format!("\"\\/Expr({escaped})\\/\"")
        }
    }
}

/// Formats a value, with reals in plain decimal notation.
fn format_value(value: &AdValue) -> String {
    match value {
        AdValue::Real(x) if x.fract() == 0.0 && x.abs() < 1e15 => format!("{x:.1}"),
        AdValue::Real(x) => x.to_string(),
        value => value.to_string(),
    }
}

fn unescaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (c, c == '\\') {
            (_, true) => match chars.next() {
                Some('n') => out.push('\n'),
                Some('t') => out.push('\t'),
                Some('r') => out.push('\r'),
                Some(other) => out.push(other),
                None => out.push('\\'),
            },
            (c, false) => out.push(c),
        }
    }
    out
}

/// Formats one value like `printf`. Returns an empty string if the format needs a value and there
/// is no usable one.
#[expect(clippy::cast_possible_truncation, reason = "as printf does")]
fn format_printf(format: &str, value: &AdValue) -> String {
    let Some((before, rest)) = format.split_once('%') else {
        return format.to_owned();
    };
    if let Some(rest) = rest.strip_prefix('%') {
        return format!("{before}%{}", format_printf(rest, value));
    }
    let at = rest.find(|c: char| c.is_ascii_alphabetic() && c != 'l' && c != 'h');
    let Some((spec, rest)) = at.map(|at| rest.split_at(at)) else {
        return format.to_owned();
    };
    let kind = rest.chars().next().unwrap_or('s');
    let after = rest.get(1..).unwrap_or_default();
    let spec = spec.trim_end_matches(['l', 'h']);
    let (width, precision) = spec.split_once('.').unwrap_or((spec, ""));
    let precision: Option<usize> = precision.parse().ok();
    let text = match (kind, value) {
        (_, AdValue::Undefined | AdValue::Error) if kind != 'v' && kind != 'V' => {
            return String::new();
        }
        ('d' | 'i' | 'u', value) => match value.as_f64() {
            Some(number) => format!("{}", number as i64),
            None => return String::new(),
        },
        ('x', value) => format!("{:x}", value.as_i64().unwrap_or(0)),
        ('f' | 'F' | 'e' | 'g', value) => match value.as_f64() {
            Some(number) => real(kind, number, precision.unwrap_or(6)),
            None => return String::new(),
        },
        ('s' | 'v', AdValue::Text(text)) => match precision {
            Some(max_chars) => text.chars().take(max_chars).collect(),
            None => text.to_string(),
        },
        (_, value) => format_value(value),
    };
    let left = width.starts_with('-');
    let zeros = width.starts_with('0');
    let width: usize = width
        .trim_start_matches(['-', '+', ' '])
        .parse()
        .unwrap_or(0);
    let text = match (left, zeros) {
        (true, _) => format!("{text:<width$}"),
        (false, true) => format!("{text:0>width$}"),
        (false, false) => format!("{text:>width$}"),
    };
    format!("{before}{text}{}", after.replace("%%", "%"))
}

/// `%f`, `%e` and `%g`.
fn real(kind: char, number: f64, precision: usize) -> String {
    let decimals = precision.saturating_sub(usize::from(kind == 'g'));
    let scientific = format!("{number:.decimals$e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: isize = exponent.parse().unwrap_or(0);
    let trimmed = |text: &str| match text.split_once('.') {
        Some(_) => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        None => text.to_owned(),
    };
    match (kind, decimals.checked_add_signed(-exponent)) {
        ('e', _) => format!("{mantissa}e{exponent:+03}"),
        ('g', Some(decimals)) if exponent >= -4 => trimmed(&format!("{number:.decimals$}")),
        ('g', _) => format!("{}e{exponent:+03}", trimmed(mantissa)),
        _ => format!("{number:.precision$}"),
    }
}

/// Parses an expression from the command line.
pub(super) fn expression(text: &str) -> Result<AdExpression, BatchClientError> {
    text.parse().map_err(|error| {
        BatchClientError::Usage(format!(
            "{text:?} is not a valid ClassAd expression: {error}"
        ))
    })
}

/// Combines all `-constraint` options with `&&`.
///
/// # Errors
/// [`BatchClientError::Usage`] if a constraint is not a valid expression.
pub(super) fn constraint(args: &CondorArgs) -> Result<Option<AdExpression>, BatchClientError> {
    let mut all = None;
    for (_, source_text) in args.occurrences("constraint") {
        let source_text = source_text.first().map(String::as_str).unwrap_or_default();
        let read = expression(source_text)?;
        all = Some(match all {
            None => read,
            Some(before) => format!("({before}) && ({read})")
                .parse()
                .map_err(|_| BatchClientError::Usage("the constraints are too long".to_owned()))?,
        });
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(line: &[&str], ad: &str) -> String {
        let known: Vec<_> = OPTIONS.to_vec();
        let args = line.iter().map(|word| (*word).to_owned()).collect();
        let args = CondorArgs::parse(args, &known).unwrap();
        let ad = ClassAd::from_lines(ad).unwrap();
        let mut out = String::new();
        AdPrinter::from_args(&args, 0)
            .unwrap()
            .write_ad(&ad, &mut out);
        out
    }

    const JOB: &str = "ClusterId = 7\nProcId = 0\nJobStatus = 2\nRemoteHost = \"slot1@n1\"\nX = 1.5\n\
                       Requirements = Memory > 3";

    #[test]
    fn output_matches_what_programs_parse() {
        for (line, expected) in [
            (&["-af:jr", "JobStatus"][..], "7.0 2\n"),
            (&["-af", "JobStatus", "Nothing", "X"], "2 undefined 1.5\n"),
            (
                &["-af:lng", "ClusterId", "RemoteHost"],
                "\nClusterId = 7\nRemoteHost = slot1@n1\n",
            ),
            (
                &["-af:V,", "RemoteHost", "JobStatus + 1"],
                "\"slot1@n1\", 3\n",
            ),
            (
                &[
                    "-format",
                    "%s, ",
                    "JobStatus",
                    "-format",
                    "%s",
                    "RemoteHost",
                    "-format",
                    "\\n",
                    "True",
                ],
                "2, slot1@n1\n",
            ),
            (
                &["-format", "%s;", "Nothing", "-format", "%05d|", "ClusterId"],
                "00007|",
            ),
            (
                &["-format", "%-4s|", "JobStatus", "-format", "%.2f", "X"],
                "2   |1.50",
            ),
            (
                &[
                    "-format", "%%%e|", "X", "-format", "%g|", "X", "-format", "%g", "X * 1e6",
                ],
                "%1.500000e+00|1.5|1.5e+06",
            ),
            (
                &["-long", "-attributes", "procid,x"],
                "ProcId = 0\nX = 1.5\n\n",
            ),
            (
                &["-jsonl", "-attributes", "Requirements"],
                "{\"Requirements\": \"\\/Expr(Memory > 3)\\/\"}\n",
            ),
        ] {
            assert_eq!(printed(line, JOB), expected, "{line:?}");
        }
    }
}
