//! Conditionals in submit files: `if`, `elif`, `else`, `endif`.

use super::SubmitFileError;
use super::lines::{ConditionalKeyword, shorten};
use super::macros::Macros;

/// The HTCondor version whose language is implemented, for `if version >= 24.0`.
pub const VERSION: [u32; 3] = [24, 0, 24];

/// The open conditionals, innermost last.
#[derive(Debug, Default)]
pub(super) struct Branches(Vec<OpenConditional>);

#[derive(Debug)]
struct OpenConditional {
    line: usize,
    /// Whether the enclosing lines are active.
    is_parent_active: bool,
    /// One of its branches was taken.
    taken: bool,
    /// Whether the current branch is active.
    is_active: bool,
    /// Whether `else` was seen.
    has_else: bool,
}

impl Branches {
    /// Whether the current lines are active.
    pub(super) fn is_active(&self) -> bool {
        self.0.last().is_none_or(|open| open.is_active)
    }

    /// The number of open conditionals.
    pub(super) fn depth(&self) -> usize {
        self.0.len()
    }

    /// Closes the conditionals beyond `depth` and returns the line of the innermost one, if any.
    pub(super) fn unclosed(&mut self, depth: usize) -> Option<usize> {
        let line = self.0.get(depth..)?.last().map(|open| open.line);
        self.0.truncate(depth);
        line
    }

    /// Handles a conditional keyword.
    ///
    /// # Errors
    /// The condition is invalid, or the keyword has no matching `if`.
    pub(super) fn apply(
        &mut self,
        line: usize,
        word: &ConditionalKeyword,
        macros: &Macros<'_>,
    ) -> Result<(), SubmitFileError> {
        let stray =
            |word: &str| SubmitFileError::new(line, format!("`{word}` without an `if` before it"));
        match word {
            ConditionalKeyword::If(source_text) => {
                let is_parent_active = self.is_active();
                let is_active = is_parent_active && condition(line, source_text, macros)?;
                self.0.push(OpenConditional {
                    line,
                    is_parent_active,
                    taken: is_active,
                    is_active,
                    has_else: false,
                });
            }
            ConditionalKeyword::Elif(source_text) => {
                let open = self.0.last_mut().filter(|open| !open.has_else);
                let open = open.ok_or_else(|| stray("elif"))?;
                open.is_active =
                    open.is_parent_active && !open.taken && condition(line, source_text, macros)?;
                open.taken |= open.is_active;
            }
            ConditionalKeyword::Else => {
                let open = self.0.last_mut().filter(|open| !open.has_else);
                let open = open.ok_or_else(|| stray("else"))?;
                open.is_active = open.is_parent_active && !open.taken;
                open.has_else = true;
            }
            ConditionalKeyword::Endif => {
                self.0.pop().ok_or_else(|| stray("endif"))?;
            }
        }
        Ok(())
    }
}

/// Evaluates a condition: `true`, `false`, a number, `defined NAME` or `version >= 8.0`, each
/// optionally negated with `!`.
fn condition(line: usize, source_text: &str, macros: &Macros<'_>) -> Result<bool, SubmitFileError> {
    let wrong = || {
        let problem = format!(
            "`{}` is not a valid condition; write true, false, a number, `defined NAME` or \
             `version >= 8.0`",
            shorten(source_text)
        );
        SubmitFileError::new(line, problem)
    };
    if source_text.is_empty() {
        return Err(wrong());
    }
    let expanded = macros.expand(source_text, line)?;
    let mut text = expanded.trim();
    let mut is_negated = false;
    while let Some(rest) = text.strip_prefix('!') {
        (is_negated, text) = (!is_negated, rest.trim_start());
    }
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let holds = match word.to_ascii_lowercase().as_str() {
        "" => false,
        "defined" => !rest.contains(char::is_whitespace) && macros.is_defined(rest),
        "version" => compare_version(rest).ok_or_else(wrong)?,
        "true" | "yes" | "t" | "y" if rest.is_empty() => true,
        "false" | "no" | "f" | "n" if rest.is_empty() => false,
        _ => text.parse::<f64>().map_err(|_| wrong())? != 0.0,
    };
    Ok(holds != is_negated)
}

/// Evaluates a comparison such as `>= 8.0.1` against [`VERSION`].
fn compare_version(source_text: &str) -> Option<bool> {
    let at = source_text.find(|c: char| c.is_ascii_digit())?;
    let (operator, version) = source_text.split_at(at);
    let parts: Result<Vec<u32>, _> = version.trim().split('.').map(str::parse).collect();
    let parts = parts.ok().filter(|parts| parts.len() > 1)?;
    let our_version = VERSION.get(..parts.len())?;
    let order = our_version.cmp(parts.as_slice());
    Some(match operator.trim() {
        "==" => order.is_eq(),
        "!=" => order.is_ne(),
        "<" => order.is_lt(),
        "<=" => order.is_le(),
        ">" => order.is_gt(),
        ">=" | "" => order.is_ge(),
        _ => return None,
    })
}
