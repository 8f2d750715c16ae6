//! Parses the forms of `queue`: the job count, the items and the variable names.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::SubmitFileError;
use super::arith::{self, ArithNumber};
use super::lines::{QUEUE_LINE, shorten};
use super::macros::Macros;
use super::submit_host::{SubmitEnvironment, SubmitPathKind};

/// A parsed `queue` statement: `count` jobs for each item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuePlan {
    /// Jobs per item.
    pub count: u32,
    /// The variable names for an item's fields.
    pub variables: Vec<String>,
    items: Arc<QueueItems>,
    picked: ItemSelection,
}

/// The items that a slice picks out of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ItemSelection {
    first: usize,
    step: usize,
    len: usize,
}

/// A list of items in one allocation: there can be a million.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueItems {
    text: String,
    spans: Vec<Range<usize>>,
}

impl QueueItems {
    /// Every line that is not blank is an item, even if it begins with `#`.
    pub(super) fn lines(mut text: String) -> Self {
        if !text.contains('\n') {
            text = text.replace('\r', "\n");
        }
        let (mut spans, mut start) = (Vec::new(), 0);
        for line in text.split_inclusive('\n') {
            let trimmed = line.trim_end();
            let (end, length) = (start + trimmed.len(), trimmed.trim_start().len());
            spans.extend((length > 0).then_some(end - length..end));
            start += line.len();
        }
        Self { text, spans }
    }
}

impl From<Vec<String>> for QueueItems {
    fn from(list: Vec<String>) -> Self {
        let mut items = Self::default();
        for item in list {
            let start = items.text.len();
            items.text.push_str(&item);
            items.spans.push(start..items.text.len());
        }
        items
    }
}

impl QueuePlan {
    /// The total number of jobs.
    pub fn jobs(&self) -> usize {
        (self.count as usize).saturating_mul(self.rows())
    }

    /// The number of items.
    pub fn rows(&self) -> usize {
        self.picked.len
    }

    /// Replaces `values` with those of an item, one per variable.
    pub fn values<'a>(&'a self, row: usize, values: &mut Vec<&'a str>) {
        let ItemSelection { first, step, len } = self.picked;
        let span = (row < len).then(|| self.items.spans[first + row * step].clone());
        let span = span.unwrap_or_default();
        values.clear();
        split_item(&self.items.text[span], self.variables.len(), values);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueItemSource {
    In,
    From,
    Matching(GlobTarget),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GlobTarget {
    Files,
    Dirs,
    Any,
}

/// Reads the arguments of `queue`.
///
/// # Errors
/// [`SubmitFileError`] on a malformed count, list, slice or pattern, or an unreadable file.
pub fn parse_statement(
    line: usize,
    arguments: &str,
    items: Option<Vec<(usize, String)>>,
    macros: &mut Macros<'_>,
    environment: &dyn SubmitEnvironment,
) -> Result<QueuePlan, SubmitFileError> {
    macros.number_rows(0, 1);
    macros.set_live(0, 0, 0, 0, &[], &[]);
    let arguments = macros.expand(arguments, line)?;
    let fail = |problem: String| SubmitFileError::new(line, problem);
    let Some((head, source, rest)) = split_at_keyword(&arguments) else {
        if items.is_some() {
            return Err(fail(
                "a list needs `in`, `from` or `matching` before it: `queue x in (a, b)`".to_owned(),
            ));
        }
        return Ok(QueuePlan {
            count: parse_count(&arguments).map_err(fail)?,
            variables: Vec::new(),
            items: Arc::new(vec![String::new()].into()),
            picked: Slice::default().pick(1),
        });
    };
    let (number, names) = head_parts(head);
    let count = parse_count(number).map_err(fail)?;
    let mut variables: Vec<String> = names
        .split(|c: char| c == ',' || c.is_whitespace())
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect();
    if let Some(bad) = variables.iter().find(|name| !is_name(name)) {
        return Err(fail(format!(
            "`{}` is not a valid `queue` variable name",
            shorten(bad)
        )));
    }
    if variables.is_empty() {
        variables.push("Item".to_owned());
    }
    let (slice, rest) = match source {
        QueueItemSource::Matching(_) if is_character_class(rest) => (Slice::default(), rest),
        _ => take_slice(rest).map_err(fail)?,
    };
    let items: Arc<QueueItems> = match source {
        QueueItemSource::In => Arc::new(words(line, rest, items, macros)?.into()),
        QueueItemSource::From => rows(line, rest, items, macros, environment)?,
        QueueItemSource::Matching(kind) => {
            let on_one_line = |(_, text)| (QUEUE_LINE, text);
            let items = items.map(|items| items.into_iter().map(on_one_line).collect());
            let patterns = words(line, rest, items, macros)?;
            Arc::new(matching(line, &patterns, kind, environment)?.into())
        }
    };
    if items.spans.len() > super::JOBS_MAX {
        return Err(fail(format!(
            "the list has {} items; the limit is {}",
            items.spans.len(),
            super::JOBS_MAX
        )));
    }
    let picked = slice.pick(items.spans.len());
    macros.number_rows(picked.first, picked.step);
    Ok(QueuePlan {
        count,
        variables,
        items,
        picked,
    })
}

/// Splits the arguments at the keyword `in`, `from` or `matching`.
fn split_at_keyword(arguments: &str) -> Option<(&str, QueueItemSource, &str)> {
    let mut at = 0;
    for word in arguments.split_inclusive(char::is_whitespace) {
        let begin = at;
        at += word.len();
        let bare = word.trim_end();
        let (bare, end) = match bare.find('[') {
            // `in[1:]` without a space.
            Some(cut) => (bare.get(..cut)?, begin + cut),
            None => (bare, begin + bare.len()),
        };
        let source = match bare.to_ascii_lowercase().as_str() {
            "in" => QueueItemSource::In,
            "from" => QueueItemSource::From,
            "matching" => QueueItemSource::Matching(GlobTarget::Any),
            _ => continue,
        };
        let (head, rest) = (arguments.get(..begin)?, arguments.get(end..)?.trim_start());
        if source == QueueItemSource::In || source == QueueItemSource::From {
            return Some((head, source, rest));
        }
        for (word, kind) in [
            ("files", GlobTarget::Files),
            ("dirs", GlobTarget::Dirs),
            ("any", GlobTarget::Any),
        ] {
            let Some(first) = rest.get(..word.len()) else {
                continue;
            };
            let after = rest.get(word.len()..)?;
            let alone = after
                .chars()
                .next()
                .is_none_or(|c| c.is_whitespace() || c == '[');
            if first.eq_ignore_ascii_case(word) && alone {
                return Some((head, QueueItemSource::Matching(kind), after.trim_start()));
            }
        }
        return Some((head, source, rest));
    }
    None
}

/// The count and the names before the keyword: `2 x,y`.
fn head_parts(head: &str) -> (&str, &str) {
    let begins_name = |word: &str| {
        word.chars()
            .next()
            .is_some_and(|c| c.is_ascii_alphabetic() || c == '_')
    };
    let mut at = 0;
    for word in head.split_inclusive(char::is_whitespace) {
        if begins_name(word.trim()) {
            break;
        }
        at += word.len();
    }
    head.split_at(at.min(head.len()))
}

fn is_name(name: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '.';
    name.chars().all(is_name_char) && !name.starts_with(|c: char| c.is_ascii_digit())
}

fn parse_count(text: &str) -> Result<u32, String> {
    let text = text.trim();
    if text.is_empty() {
        return Ok(1);
    }
    let Some(n) = arith::evaluate_any(text).and_then(ArithNumber::as_i64) else {
        return Err(format!(
            "`{}` is not a valid number of jobs; write `queue N`, `queue x in (a, b)` or `queue \
             x from FILE`",
            shorten(text)
        ));
    };
    let max = super::JOBS_MAX;
    u32::try_from(n)
        .ok()
        .filter(|n| *n as usize <= max)
        .ok_or_else(|| format!("{n} is not a valid number of jobs; use 1 to {max}"))
}

/// Python's `[start:end:step]`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Slice {
    start: Option<i64>,
    end: Option<i64>,
    step: Option<i64>,
    index: bool,
}

impl Slice {
    /// Applies the slice to a list of `n_items` items.
    fn pick(self, n_items: usize) -> ItemSelection {
        let len = i64::try_from(n_items).unwrap_or(i64::MAX);
        let at = |n: i64| if n < 0 { len.saturating_add(n) } else { n };
        let (start, end) = if self.index {
            let start = at(self.start.unwrap_or(0));
            (start, start.saturating_add(1))
        } else {
            (self.start.map_or(0, at), self.end.map_or(len, at))
        };
        let size = |n: i64| usize::try_from(n.max(0)).unwrap_or(usize::MAX);
        let (first, step) = (size(start), size(self.step.unwrap_or(1)));
        let len = size(end.min(len)).saturating_sub(first).div_ceil(step);
        ItemSelection { first, step, len }
    }
}

/// Whether the brackets at the start belong to a pattern, as in `[ab].dat`, and are not a slice.
fn is_character_class(rest: &str) -> bool {
    rest.split_once(']').is_some_and(|(inner, after)| {
        let is_attached = after.starts_with(|c: char| !c.is_whitespace());
        !inner.contains(':') && (is_attached || take_slice(rest).is_err())
    })
}

fn take_slice(rest: &str) -> Result<(Slice, &str), String> {
    let Some(inner) = rest.strip_prefix('[') else {
        return Ok((Slice::default(), rest));
    };
    let bad = || {
        format!(
            "`{}` is not a valid slice; write [start:end:step]",
            shorten(rest)
        )
    };
    let (inner, after) = inner.split_once(']').ok_or_else(bad)?;
    let mut numbers = Vec::new();
    for part in inner.split(':') {
        let part = part.trim();
        numbers.push(if part.is_empty() {
            None
        } else {
            Some(part.parse::<i64>().map_err(|_| bad())?)
        });
    }
    let slice = match numbers.as_slice() {
        [index] => Slice {
            start: *index,
            index: true,
            ..Slice::default()
        },
        [start, end] => Slice {
            start: *start,
            end: *end,
            ..Slice::default()
        },
        [start, end, step] => Slice {
            start: *start,
            end: *end,
            step: *step,
            index: false,
        },
        _ => return Err(bad()),
    };
    if slice.step.is_some_and(|step| step < 1) {
        return Err(format!(
            "the slice [{inner}] has a negative or zero step; use a step of at least 1"
        ));
    }
    Ok((slice, after.trim_start()))
}

/// The lines of a list. The line of `queue` is expanded before it is split; the macros in other
/// items are expanded for each job.
fn list_lines(
    line: usize,
    items: Option<Vec<(usize, String)>>,
    macros: &Macros<'_>,
) -> Result<Option<Vec<String>>, SubmitFileError> {
    let expand = |(at, text): (usize, String)| match at {
        QUEUE_LINE => macros.expand(&text, line),
        _ => Ok(text),
    };
    items
        .map(|items| items.into_iter().map(expand).collect())
        .transpose()
}

/// The words of the line or the list, separated by whitespace and commas.
fn words(
    line: usize,
    rest: &str,
    items: Option<Vec<(usize, String)>>,
    macros: &Macros<'_>,
) -> Result<Vec<String>, SubmitFileError> {
    let mut out = Vec::new();
    for text in list_lines(line, items, macros)?.unwrap_or_else(|| vec![rest.to_owned()]) {
        out.extend(
            text.split(|c: char| c == ',' || c.is_whitespace())
                .filter(|word| !word.is_empty())
                .map(str::to_owned),
        );
    }
    Ok(out)
}

/// The lines of a file or of the list.
fn rows(
    line: usize,
    rest: &str,
    items: Option<Vec<(usize, String)>>,
    macros: &Macros<'_>,
    environment: &dyn SubmitEnvironment,
) -> Result<Arc<QueueItems>, SubmitFileError> {
    if let Some(rows) = list_lines(line, items, macros)? {
        let rows = rows.iter().map(|row| row.trim());
        let rows = rows.filter(|row| !row.is_empty()).map(str::to_owned);
        return Ok(Arc::new(rows.collect::<Vec<_>>().into()));
    }
    let name = rest.trim();
    if name.is_empty() {
        return Err(SubmitFileError::new(
            line,
            "`from` needs a file; write `queue x from FILE` or a list in parentheses",
        ));
    }
    if let Some(command) = name.strip_suffix('|') {
        let printed = environment.run(command.trim());
        let text = printed
            .map_err(|error| SubmitFileError::new(line, format!("`{name}` failed: {error}")))?;
        Ok(Arc::new(QueueItems::lines(text)))
    } else {
        let path = environment.working_dir().join(name);
        environment.items(&path).map_err(|error| {
            SubmitFileError::new(line, format!("cannot read {}: {error}", path.display()))
        })
    }
}

/// The separator that programs put between an item's fields, which may then contain spaces and
/// commas.
const UNIT_SEPARATOR: char = '\x1F';

/// Splits one item into the values of `n` variables, at unit separators if there are any and
/// otherwise at whitespace and commas. The last variable takes the rest.
fn split_item<'a>(item: &'a str, n: usize, values: &mut Vec<&'a str>) {
    if has_byte(item, UNIT_SEPARATOR as u8) {
        let parts = item.splitn(n, UNIT_SEPARATOR);
        values.extend(parts.map(|part| part.trim_matches([' ', '\t'])));
        return values.resize(n, "");
    }
    let mut rest = item.trim();
    for _ in 1..n {
        let end = rest
            .find(|c: char| c == ',' || c.is_whitespace())
            .unwrap_or(rest.len());
        let (value, after) = rest.split_at(end);
        values.push(value);
        rest = after.strip_prefix(',').unwrap_or(after).trim_start();
    }
    values.push(rest);
}

/// Like `contains`, but compares 16-byte vectors, which is faster for strings as short as an item.
#[inline]
pub(super) fn has_byte(text: &str, byte: u8) -> bool {
    let contains = |bytes: &[u8]| {
        bytes
            .iter()
            .fold(false, |contains, one| contains | (*one == byte))
    };
    let bytes = text.as_bytes();
    match bytes.last_chunk::<16>() {
        Some(last) => {
            contains(last)
                || bytes
                    .as_chunks::<16>()
                    .0
                    .iter()
                    .any(|chunk| contains(chunk))
        }
        None => contains(bytes),
    }
}

fn matching(
    line: usize,
    patterns: &[String],
    kind: GlobTarget,
    environment: &dyn SubmitEnvironment,
) -> Result<Vec<String>, SubmitFileError> {
    let (mut out, mut seen) = (Vec::new(), BTreeSet::new());
    for pattern in patterns {
        let (pattern, kind) = match pattern.strip_suffix('/') {
            Some(_) if kind == GlobTarget::Files => continue,
            Some(pattern) => (pattern, GlobTarget::Dirs),
            None => (pattern.as_str(), kind),
        };
        let mut found = Vec::new();
        walk(environment, "", pattern, kind, &mut found).map_err(|error| {
            SubmitFileError::new(
                line,
                format!("cannot search for `{}`: {error}", shorten(pattern)),
            )
        })?;
        found.sort();
        for name in found {
            if seen.insert(name.clone()) {
                out.push(name);
            }
        }
    }
    Ok(out)
}

/// Follows `pattern` below `base` one path component at a time.
fn walk(
    environment: &dyn SubmitEnvironment,
    base: &str,
    pattern: &str,
    kind: GlobTarget,
    found: &mut Vec<String>,
) -> std::io::Result<()> {
    let (part, more) = match pattern.split_once('/') {
        Some((part, more)) => (part, Some(more)),
        None => (pattern, None),
    };
    let path_of = |name: &str| environment.working_dir().join(Path::new(base)).join(name);
    let candidates = if part.is_empty() || !part.contains(['*', '?', '[']) {
        vec![part.to_owned()]
    } else {
        let directory = environment.working_dir().join(base);
        match environment.list(&directory) {
            Ok(names) => names
                .into_iter()
                .filter(|name| !name.starts_with('.') || part.starts_with('.'))
                .filter(|name| glob(part, name))
                .collect(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => Vec::new(),
            Err(error) => return Err(error),
        }
    };
    for name in candidates {
        match more {
            Some(more) => walk(environment, &format!("{base}{name}/"), more, kind, found)?,
            None => match (environment.kind(&path_of(&name)), kind) {
                (Some(SubmitPathKind::File), GlobTarget::Files | GlobTarget::Any) => {
                    found.push(format!("{base}{name}"));
                }
                (Some(SubmitPathKind::Directory), GlobTarget::Dirs | GlobTarget::Any) => {
                    found.push(format!("{base}{name}/"));
                }
                (Some(_) | None, _) => {}
            },
        }
    }
    Ok(())
}

/// Matches a shell pattern with `*`, `?` and `[a-z]`. It is linear in both lengths, except for
/// backtracking to the last `*`.
fn glob(pattern: &str, name: &str) -> bool {
    let (pattern, name): (Vec<char>, Vec<char>) =
        (pattern.chars().collect(), name.chars().collect());
    let (mut p, mut n) = (0, 0);
    let mut star: Option<(usize, usize)> = None;
    while n < name.len() {
        match pattern.get(p) {
            Some('*') => {
                star = Some((p, n));
                p += 1;
                continue;
            }
            Some(_) => {
                if let Some((ok, next)) = match_element(&pattern, p, name.get(n).copied())
                    && ok
                {
                    p = next;
                    n += 1;
                    continue;
                }
            }
            None => {}
        }
        let Some((at, from)) = star else {
            return false;
        };
        star = Some((at, from + 1));
        p = at + 1;
        n = from + 1;
    }
    pattern.iter().skip(p).all(|c| *c == '*')
}

/// Whether the pattern element at `p` matches `c`, and where the next element starts.
fn match_element(pattern: &[char], p: usize, c: Option<char>) -> Option<(bool, usize)> {
    let c = c?;
    match pattern.get(p)? {
        '?' => Some((true, p + 1)),
        '[' => {
            let negated = matches!(pattern.get(p + 1), Some('!' | '^'));
            let start = p + 1 + usize::from(negated);
            let close = (start + 1..pattern.len()).find(|i| pattern.get(*i) == Some(&']'));
            let Some(close) = close else {
                return Some((c == '[', p + 1));
            };
            let set = pattern.get(start..close)?;
            let mut hit = false;
            let mut i = 0;
            while let Some(low) = set.get(i) {
                match (set.get(i + 1), set.get(i + 2)) {
                    (Some('-'), Some(high)) => {
                        hit |= (*low..=*high).contains(&c);
                        i += 3;
                    }
                    _ => {
                        hit |= *low == c;
                        i += 1;
                    }
                }
            }
            Some((hit != negated, close + 1))
        }
        other => Some((*other == c, p + 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_like_the_shell() {
        for (pattern, name, expected) in [
            ("*.dat", "a.dat", true),
            ("*.dat", "a.data", false),
            ("a?c", "abc", true),
            ("[a-c]x", "bx", true),
            ("[!a-c]x", "bx", false),
            ("a*b*c", "aXbYbZc", true),
            ("", "", true),
            ("[", "[", true),
        ] {
            assert_eq!(glob(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn a_byte_is_found_at_every_position() {
        for len in 0..50 {
            assert!(!has_byte(&"a".repeat(len), b'$'));
            for at in 0..len {
                let text = "a".repeat(at) + "$" + &"a".repeat(len - at - 1);
                assert!(has_byte(&text, b'$'), "{text}");
            }
        }
    }

    #[test]
    fn slices_work_like_python() {
        let items: Vec<String> = "a b c d e".split(' ').map(str::to_owned).collect();
        for (slice, expected) in [
            ("[::2]", "a c e"),
            ("[1:3]", "b c"),
            ("[-2:]", "d e"),
            ("[2]", "c"),
            ("[:-1]", "a b c d"),
            ("[1::3]", "b e"),
            ("[-9:9:2]", "a c e"),
            ("[-1]", "e"),
            ("[-9]", ""),
            ("[9]", ""),
            ("[3:1]", ""),
        ] {
            let (slice, _) = take_slice(slice).unwrap();
            let ItemSelection { first, step, len } = slice.pick(items.len());
            let picked: Vec<&str> = (0..len).map(|n| &*items[first + n * step]).collect();
            assert_eq!(picked.join(" "), expected);
        }
        assert!(take_slice("[::0]").is_err());
        assert!(take_slice("[a]").is_err());
    }
}
