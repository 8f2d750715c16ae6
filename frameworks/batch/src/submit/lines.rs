//! Splits a submit file into numbered statements, without interpreting them.

use super::SubmitFileError;

/// The line number that marks items written on the `queue` line itself.
pub const QUEUE_LINE: usize = 0;

/// `name = value`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assign {
    /// Its first line, counted from 1.
    pub line: usize,
    /// As written, without `+`; custom attributes begin with `MY.`.
    pub name: String,
    /// As written, trimmed.
    pub value: String,
}

/// One statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubmitStatement {
    /// `name = value`.
    Assign(Assign),
    /// `queue ...`.
    Queue {
        /// Its first line, counted from 1.
        line: usize,
        /// The text after the keyword, up to the opening `(` if there are `items`.
        arguments: String,
        /// The lines between `(` and `)`, with their numbers, or [`QUEUE_LINE`].
        items: Option<Vec<(usize, String)>>,
    },
    /// `if`, `elif`, `else` or `endif`.
    Branch {
        /// Its line, counted from 1.
        line: usize,
        /// The keyword.
        word: ConditionalKeyword,
    },
    /// `include : ...`.
    Include {
        /// Its line, counted from 1.
        line: usize,
        /// The source of the included lines.
        source: Include,
    },
}

/// A conditional keyword.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionalKeyword {
    /// `if CONDITION`.
    If(String),
    /// `elif CONDITION`.
    Elif(String),
    /// `else`.
    Else,
    /// `endif`.
    Endif,
}

/// The source of included lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Include {
    /// A file.
    File(String),
    /// A file that may be missing.
    IfExists(String),
    /// The output of a command.
    Command(String),
}

impl SubmitStatement {
    /// The statement's first line, counted from 1.
    pub fn line(&self) -> usize {
        match self {
            Self::Assign(assign) => assign.line,
            Self::Queue { line, .. } | Self::Branch { line, .. } | Self::Include { line, .. } => {
                *line
            }
        }
    }
}

/// Splits `text` into statements. An invalid line yields an error at its position.
pub fn parse_statements(text: &str) -> Vec<Result<SubmitStatement, SubmitFileError>> {
    // Classic Mac OS ends lines with a carriage return alone.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut lines = SubmitLines::new(&text);
    let mut statements = Vec::new();
    while let Some((number, line)) = lines.next_logical() {
        statements.push(match keyword(&line, "queue") {
            Some(rest) => queue(number, rest, &mut lines),
            None => match branch(&line) {
                Some(word) => Ok(SubmitStatement::Branch { line: number, word }),
                None => match include(number, &line) {
                    Some(included) => included,
                    None => assignment(number, &line, &mut lines).map(SubmitStatement::Assign),
                },
            },
        });
    }
    statements
}

fn branch(line: &str) -> Option<ConditionalKeyword> {
    let after_keyword = |word| keyword(line, word).filter(|rest| !rest.starts_with('='));
    if let Some(condition) = after_keyword("if") {
        return Some(ConditionalKeyword::If(condition.to_owned()));
    }
    if let Some(condition) = after_keyword("elif") {
        return Some(ConditionalKeyword::Elif(condition.to_owned()));
    }
    after_keyword("else")
        .map(|_| ConditionalKeyword::Else)
        .or_else(|| after_keyword("endif").map(|_| ConditionalKeyword::Endif))
}

/// `include : FILE`, `include ifexist : FILE`, `include command : COMMAND`; a command may also end
/// with `|`.
fn include(number: usize, line: &str) -> Option<Result<SubmitStatement, SubmitFileError>> {
    let (head, source) = line.split_once(':')?;
    let mut words = head.split_whitespace();
    if !words.next()?.eq_ignore_ascii_case("include") {
        return None;
    }
    let source = source.trim();
    let kind = words.next().unwrap_or_default().to_ascii_lowercase();
    let command = source.strip_suffix('|').map(str::trim_end);
    let source = match (kind.as_str(), words.next(), command) {
        ("", _, Some(command)) => Include::Command(command.to_owned()),
        ("", _, None) => Include::File(source.to_owned()),
        ("ifexist", None, None) => Include::IfExists(source.to_owned()),
        ("command", None, _) => Include::Command(command.unwrap_or(source).to_owned()),
        _ => {
            let problem = format!(
                "`{}` is not a valid include statement; write `include : FILE`, `include ifexist \
                 : FILE` or `include command : COMMAND`",
                shorten(head.trim())
            );
            return Some(Err(SubmitFileError::new(number, problem)));
        }
    };
    Some(Ok(SubmitStatement::Include {
        line: number,
        source,
    }))
}

/// The rest of the line, if it starts with `word` as a whole word.
fn keyword<'a>(line: &'a str, word: &str) -> Option<&'a str> {
    let head = line.get(..word.len())?;
    let rest = line.get(word.len()..)?;
    let alone = rest
        .chars()
        .next()
        .is_none_or(|c| c.is_whitespace() || c == '(');
    // `queue = x` would be a macro called queue, which HTCondor does not allow either.
    (head.eq_ignore_ascii_case(word) && alone).then(|| rest.trim())
}

fn queue(
    number: usize,
    rest: &str,
    lines: &mut SubmitLines<'_>,
) -> Result<SubmitStatement, SubmitFileError> {
    let Some(open) = item_list_start(rest) else {
        return Ok(SubmitStatement::Queue {
            line: number,
            arguments: rest.to_owned(),
            items: None,
        });
    };
    let (head, tail) = rest.split_at(open);
    let tail = tail.get(1..).unwrap_or("").trim();
    let mut items = Vec::new();
    let done = |items| {
        Ok(SubmitStatement::Queue {
            line: number,
            arguments: head.trim().to_owned(),
            items: Some(items),
        })
    };
    if let Some(inner) = tail.strip_suffix(')') {
        items.extend((!inner.is_empty()).then(|| (QUEUE_LINE, inner.trim().to_owned())));
        return done(items);
    }
    if !tail.is_empty() {
        items.push((QUEUE_LINE, tail.to_owned()));
    }
    let closes = |line: &str| line.trim_start().starts_with(')');
    let has_closing_line = lines.rest.clone().any(|(_, line)| closes(line));
    while let Some((at, line)) = lines.next_logical() {
        if closes(&line) {
            return done(items);
        }
        if let Some(last) = line.strip_suffix(')')
            && !has_closing_line
            && !last.contains('(')
        {
            items.push((at, last.trim().to_owned()));
            return done(items);
        }
        items.push((at, line));
    }
    Err(SubmitFileError::new(
        number,
        "the list that `queue` opens with `(` is never closed; end it with a line `)`",
    ))
}

/// The position where the item list opens: a `(` that follows `in`, `from` or `matching` and is not
/// part of a macro.
fn item_list_start(rest: &str) -> Option<usize> {
    let mut before = None;
    for (at, c) in rest.char_indices() {
        if c == '(' && before != Some('$') {
            let head = rest.get(..at)?;
            let words = ["in", "from", "matching", "files", "dirs", "any"];
            let bare = head.trim_end();
            let bare = if bare.ends_with(']') {
                bare.get(..bare.rfind('[')?)?.trim_end()
            } else {
                bare
            };
            let last = bare
                .rsplit(|c: char| c.is_whitespace() || c == '(')
                .next()?;
            if words.iter().any(|word| word.eq_ignore_ascii_case(last)) {
                return Some(at);
            }
        }
        before = Some(c);
    }
    None
}

fn assignment(
    number: usize,
    line: &str,
    lines: &mut SubmitLines<'_>,
) -> Result<Assign, SubmitFileError> {
    let Some((name, value)) = line.split_once('=') else {
        let problem = format!(
            "`{}` is neither `name = value` nor `queue ...`",
            shorten(line)
        );
        return Err(SubmitFileError::new(number, problem));
    };
    let name = name.trim();
    let mut value = value.trim().to_owned();
    let name = match name.strip_suffix('@') {
        Some(name) => {
            value = lines.until(&value).ok_or_else(|| {
                let problem = format!("the value is never closed; end it with a line `@{value}`");
                SubmitFileError::new(number, problem)
            })?;
            name.trim_end()
        }
        None => name,
    };
    let (custom, bare) = match name.strip_prefix('+') {
        Some(bare) => (true, bare.trim()),
        None => match name.split_once('.') {
            Some((my, bare)) if my.eq_ignore_ascii_case("my") => (true, bare),
            _ => (false, name),
        },
    };
    if bare.is_empty() || !(is_name(bare) || bare.contains("$(")) {
        let problem = format!(
            "`{}` is not a valid name; use letters, digits, `_` and `.`",
            shorten(name)
        );
        return Err(SubmitFileError::new(number, problem));
    }
    Ok(Assign {
        line: number,
        name: if custom {
            format!("MY.{bare}")
        } else {
            bare.to_owned()
        },
        value,
    })
}

/// Whether a text has only the characters of a macro's name.
pub(super) fn is_name(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

/// At most 60 characters of a line, for messages; control characters become spaces.
pub(crate) fn shorten(text: &str) -> String {
    let clean = |c: char| if c.is_control() { ' ' } else { c };
    let mut out: String = text.chars().take(60).map(clean).collect();
    if text.chars().nth(60).is_some() {
        out.push('…');
    }
    out
}

struct SubmitLines<'a> {
    rest: std::iter::Enumerate<std::str::Lines<'a>>,
}

impl<'a> SubmitLines<'a> {
    fn new(text: &'a str) -> Self {
        Self {
            rest: text.lines().enumerate(),
        }
    }

    /// The next physical line.
    fn next_raw(&mut self) -> Option<(usize, &'a str)> {
        self.rest.next().map(|(at, line)| (at + 1, line))
    }

    /// The text up to a line `@tag`. `None` if there is no such line.
    fn until(&mut self, tag: &str) -> Option<String> {
        let mut value = String::new();
        loop {
            let (_, line) = self.next_raw()?;
            if line.trim().strip_prefix('@') == Some(tag) {
                return Some(value.trim().to_owned());
            }
            value.push_str(line);
            value.push('\n');
        }
    }

    /// The next line that is neither blank nor a comment, joined with its continuation lines.
    fn next_logical(&mut self) -> Option<(usize, String)> {
        loop {
            let (number, line) = self.next_raw()?;
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let mut joined = line.to_owned();
            while let Some(head) = joined.strip_suffix('\\') {
                joined = head.to_owned();
                let Some((_, more)) = self.next_raw() else {
                    break;
                };
                let more = more.trim();
                // A comment between continued lines is left out, as HTCondor does.
                if more.starts_with('#') {
                    joined.push('\\');
                    continue;
                }
                joined.push_str(more);
            }
            let joined = joined.trim();
            if !joined.is_empty() {
                return Some((number, joined.to_owned()));
            }
        }
    }
}
