//! A command with GNU parallel's replacement strings, and its quoting for the shell. Pure.

use crate::replacement::{ReplacementFn, STRINGS};

/// A command has a replacement string that cannot be evaluated here.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the replacement string {0} is not supported; use {{}}, {{.}}, {{/}}, {{//}}, {{/.}}, {{#}} or \
     {{1}}, or move that text into a script"
)]
pub struct UnsupportedStringError(String);

/// The quotes of the shell that a replacement string stands in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quoting {
    /// No shell reads the value.
    Verbatim,
    Outside,
    Single,
    Double,
}

#[derive(Debug, Clone)]
enum Piece {
    Byte(u8),
    /// `{#}`.
    Number,
    /// All values, or that at a position, which counts from 1 or from -1.
    Value(Option<isize>, ReplacementFn, Quoting),
}

/// How a command is read.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct TemplateOptions {
    /// The words are one line for the shell.
    pub is_shell: bool,
    /// The text around a replacement string is repeated for each value.
    pub repeats_context: bool,
    /// A command can have more than one value.
    pub has_positions: bool,
    /// The string that stands for `{}`.
    pub alias: Option<Vec<u8>>,
}

/// A command, a tag or a file name with replacement strings.
#[derive(Debug, Clone)]
pub struct Template {
    words: Vec<Vec<Piece>>,
    options: TemplateOptions,
}

/// A word as GNU parallel quotes it for the shell.
pub fn shell_quoted(word: &[u8]) -> Vec<u8> {
    if !word.is_empty()
        && word
            .iter()
            .all(|it| it.is_ascii_alphanumeric() || b"-_.+/".contains(it))
    {
        return word.to_owned();
    }
    let runs = word.chunk_by(|a, b| (*a == b'\'') == (*b == b'\''));
    let quote = |run: &[u8]| match run[0] {
        b'\'' => [b"\"", run, b"\""].concat(),
        _ => [b"'", run, b"'"].concat(),
    };
    if word.is_empty() {
        b"''".to_vec()
    } else {
        runs.flat_map(quote).collect()
    }
}

impl Quoting {
    /// The state after a byte that no backslash escapes.
    const fn after(self, byte: u8) -> Self {
        match (self, byte) {
            (Self::Outside, b'\'') => Self::Single,
            (Self::Outside, b'"') => Self::Double,
            (Self::Single, b'\'') | (Self::Double, b'"') => Self::Outside,
            (same, _) => same,
        }
    }

    /// Unlike in GNU parallel, a value stays text inside the user's own quotes too.
    fn write(self, value: &[u8], out: &mut Vec<u8>) {
        match self {
            Self::Verbatim => out.extend(value),
            Self::Outside => out.extend(shell_quoted(value)),
            Self::Single => {
                out.extend(Vec::from_iter(value.split(|it| *it == b'\'')).join(&b"'\\''"[..]))
            }
            Self::Double => {
                for byte in shell_quoted(value) {
                    out.extend(b"$`\"\\".contains(&byte).then_some(b'\\'));
                    out.push(byte);
                }
            }
        }
    }
}

impl TemplateOptions {
    /// The replacement string at the start of `rest`, and its length. Shells and regular expressions
    /// keep their `${1}`, `${#}` and `[0-9]{3}`.
    fn string_at(
        &self,
        previous: Option<u8>,
        rest: &[u8],
        quoting: Quoting,
    ) -> Result<Option<(Piece, usize)>, UnsupportedStringError> {
        let part = |name: &str| STRINGS.iter().find(|(it, _)| it[1..it.len() - 1] == *name);
        if let Some(alias) = self
            .alias
            .as_ref()
            .filter(|it| !it.is_empty() && rest.starts_with(it))
        {
            return Ok(Some((
                Piece::Value(None, STRINGS[0].1, quoting),
                alias.len(),
            )));
        }
        let inner = rest.strip_prefix(b"{").and_then(|rest| {
            let len = rest.iter().take(256).position(|it| *it == b'}')?;
            str::from_utf8(&rest[..len]).ok()
        });
        let Some(inner) = inner.filter(|it| !it.is_empty() || self.alias.is_none()) else {
            return Ok(None);
        };
        let suffix = inner.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-');
        let position = inner[..inner.len() - suffix.len()].parse::<isize>().ok();
        let piece = match (position, part(suffix)) {
            (None, Some((_, part))) if suffix == inner => Piece::Value(None, *part, quoting),
            _ if matches!(previous, Some(b'$' | b'\\')) => return Ok(None),
            (Some(at), Some((_, part)))
                if previous != Some(b']') && at != 0 && (self.has_positions || at.abs() == 1) =>
            {
                Piece::Value(Some(at), *part, quoting)
            }
            _ if inner == "#" => Piece::Number,
            _ if ["%", "##", "..", "...", "/..", "+.", "+/"].contains(&suffix)
                || suffix.len() > 1 && suffix.starts_with('=') && suffix.ends_with('=') =>
            {
                return Err(UnsupportedStringError(format!("{{{inner}}}")));
            }
            _ => return Ok(None),
        };
        Ok(Some((piece, inner.len() + 2)))
    }

    fn pieces(&self, word: &[u8]) -> Result<Vec<Piece>, UnsupportedStringError> {
        let mut quoting = if self.is_shell {
            Quoting::Outside
        } else {
            Quoting::Verbatim
        };
        let (mut pieces, mut at, mut is_escaped) = (Vec::new(), 0, false);
        while let Some(&byte) = word.get(at) {
            let previous = at.checked_sub(1).map(|it| word[it]);
            let found = self.string_at(previous, &word[at..], quoting)?;
            // A backslash would escape the value's opening quote.
            let found = found.filter(|_| !(is_escaped && self.is_shell));
            let (piece, len) = found.unwrap_or((Piece::Byte(byte), 1));
            if matches!(piece, Piece::Byte(_)) && !is_escaped {
                quoting = quoting.after(byte);
            }
            is_escaped = !is_escaped && byte == b'\\' && quoting != Quoting::Single;
            pieces.push(piece);
            at += len;
        }
        Ok(pieces)
    }
}

impl Template {
    /// A tag or a file name.
    ///
    /// # Errors
    /// It has an unsupported replacement string.
    pub fn text(text: &[u8], options: &TemplateOptions) -> Result<Self, UnsupportedStringError> {
        let options = TemplateOptions {
            is_shell: false,
            ..options.clone()
        };
        Ok(Self {
            words: vec![options.pieces(text)?],
            options,
        })
    }

    /// A command. Without a replacement string it gets `{}` at its end. If it is nothing else, the
    /// values are the commands.
    ///
    /// # Errors
    /// It has an unsupported replacement string.
    pub fn command(
        words: &[Vec<u8>],
        options: &TemplateOptions,
    ) -> Result<Self, UnsupportedStringError> {
        let line = [words.join(&b' ')];
        let words = if options.is_shell { &line } else { words };
        let words = words.iter().map(|word| options.pieces(word));
        let mut words = words.collect::<Result<Vec<_>, _>>()?;
        let all = |quoting| Piece::Value(None, STRINGS[0].1, quoting);
        let has_string = words
            .iter()
            .flatten()
            .any(|it| !matches!(it, Piece::Byte(_)));
        match &mut words[..] {
            [line] if options.is_shell && (line.is_empty() || has_string && line.len() == 1) => {
                *line = match line.first() {
                    Some(Piece::Value(at, part, _)) => {
                        vec![Piece::Value(*at, *part, Quoting::Verbatim)]
                    }
                    _ => vec![all(Quoting::Verbatim)],
                };
            }
            _ if has_string => {}
            [line] if options.is_shell => line.extend([Piece::Byte(b' '), all(Quoting::Outside)]),
            _ => words.push(vec![all(Quoting::Verbatim)]),
        }
        let options = options.clone();
        Ok(Self { words, options })
    }

    /// Whether a shell reads it.
    pub const fn is_shell(&self) -> bool {
        self.options.is_shell
    }

    /// Whether all items run the same program.
    pub fn has_fixed_program(&self) -> bool {
        (self.words.iter().take(1).flatten()).all(|it| matches!(it, Piece::Byte(_)))
    }

    /// The words of one item. There is one for the shell.
    pub fn expand(&self, number: u64, values: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut words = Vec::with_capacity(self.words.len());
        for word in &self.words {
            if values.is_empty() && matches!(word[..], [Piece::Value(None, ..)]) {
                continue;
            }
            words.push(Vec::new());
            for context in
                word.split_inclusive(|it| matches!(it, Piece::Byte(b' ' | b'\t' | b'\n')))
            {
                let is_spread = context
                    .iter()
                    .any(|it| matches!(it, Piece::Value(None, ..)));
                if !(is_spread && self.options.repeats_context) {
                    write(context, (number, values), values, &mut words);
                    continue;
                }
                let has_gap = matches!(context.last(), Some(Piece::Byte(b' ' | b'\t' | b'\n')));
                let (context, gap) = context.split_at(context.len() - usize::from(has_gap));
                for (at, value) in values.chunks(1).enumerate() {
                    words.extend((at > 0).then(Vec::new));
                    write(context, (number, values), value, &mut words);
                }
                write(gap, (number, values), &[], &mut words);
            }
        }
        if self.is_shell() {
            vec![words.join(&b' ')]
        } else {
            words
        }
    }

    /// The words of one item as one text.
    pub fn expand_joined(&self, number: u64, values: &[Vec<u8>]) -> Vec<u8> {
        self.expand(number, values).join(&b' ')
    }

    /// Expanded words as a line for the shell.
    pub fn line(&self, words: &[Vec<u8>]) -> Vec<u8> {
        match self.is_shell() {
            true => words.concat(),
            false => Vec::from_iter(words.iter().map(|it| shell_quoted(it))).join(&b' '),
        }
    }
}

/// Continues the last word. Each further value of `spread` starts a new one.
fn write(
    pieces: &[Piece],
    (number, values): (u64, &[Vec<u8>]),
    spread: &[Vec<u8>],
    words: &mut Vec<Vec<u8>>,
) {
    let mut word = words.pop().unwrap_or_default();
    for piece in pieces {
        match piece {
            Piece::Byte(byte) => word.push(*byte),
            Piece::Number => word.extend(number.to_string().bytes()),
            Piece::Value(Some(at), part, quoting) => {
                let index = if *at > 0 {
                    Some(at.unsigned_abs() - 1)
                } else {
                    values.len().checked_add_signed(*at)
                };
                if let Some(value) = index.and_then(|index| values.get(index)) {
                    quoting.write(part(value), &mut word);
                }
            }
            Piece::Value(None, part, quoting) => {
                for (at, value) in spread.iter().enumerate() {
                    words.extend((at > 0).then(|| std::mem::take(&mut word)));
                    quoting.write(part(value), &mut word);
                }
            }
        }
    }
    words.push(word);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(word: &str, value: &str, is_shell: bool) -> Result<String, UnsupportedStringError> {
        let options = TemplateOptions {
            is_shell,
            ..TemplateOptions::default()
        };
        let template = Template::command(&[word.into()], &options)?;
        Ok(String::from_utf8(template.expand_joined(7, &[value.into()])).unwrap())
    }

    #[test]
    fn braces_of_shells_and_regular_expressions_stay() {
        for word in [
            "${1}",
            "${#}",
            "[0-9]{1}",
            "a{3}",
            "{print $1}",
            "{",
            "{=}",
            "{-}",
        ] {
            assert_eq!(expand(word, "v", false).unwrap(), format!("{word} v"));
        }
        assert_eq!(
            expand("{#}-{1/.}-{}", "d/{}.x", false).unwrap(),
            "7-{}-d/{}.x"
        );
        for string in ["{%}", "{= s/a/b/ =}", "{1..}"] {
            assert_eq!(
                expand(string, "v", false),
                Err(UnsupportedStringError(string.to_owned()))
            );
        }
    }

    #[test]
    fn the_shell_never_evaluates_a_value() {
        let value = "a  'b\" $(echo c) `echo d` \\ ; *";
        let quoted = String::from_utf8(shell_quoted(value.as_bytes())).unwrap();
        for (command, expected) in [
            ("printf %s", value),
            ("printf %s '{}'", value),
            ("printf %s \"{}\"", &quoted),
            ("sh -c \"printf %s {}\"", value),
            (": \\' \"'\" \\{}; printf %s {}", value),
        ] {
            let line = expand(command, value, true).unwrap();
            let printed = std::process::Command::new("sh")
                .args(["-c", &line])
                .output();
            assert_eq!(printed.unwrap().stdout, expected.as_bytes(), "{line}");
        }
    }
}
