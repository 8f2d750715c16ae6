//! Conditionals in submit files: `if`, `elif`, `else`, `endif`.

use super::SubmitError;
use super::lines::{Branch, shorten};
use super::macros::Macros;

/// The HTCondor version whose language is implemented, for `if version >= 24.0`.
pub const VERSION: [u32; 3] = [24, 0, 24];

/// The open conditionals, innermost last.
#[derive(Debug, Default)]
pub(super) struct Branches(Vec<Open>);

#[derive(Debug)]
struct Open {
    line: usize,
    /// Whether the enclosing lines are active.
    around: bool,
    /// One of its branches was taken.
    taken: bool,
    /// Whether the current branch is active.
    counts: bool,
    /// Whether `else` was seen.
    last: bool,
}

impl Branches {
    /// Whether the current lines are active.
    pub(super) fn count(&self) -> bool {
        self.0.last().is_none_or(|open| open.counts)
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
    pub(super) fn take(
        &mut self,
        line: usize,
        word: &Branch,
        macros: &Macros<'_>,
    ) -> Result<(), SubmitError> {
        let stray =
            |word: &str| SubmitError::new(line, format!("`{word}` without an `if` before it"));
        match word {
            Branch::If(said) => {
                let around = self.count();
                let counts = around && condition(line, said, macros)?;
                self.0.push(Open {
                    line,
                    around,
                    taken: counts,
                    counts,
                    last: false,
                });
            }
            Branch::Elif(said) => {
                let open = self.0.last_mut().filter(|open| !open.last);
                let open = open.ok_or_else(|| stray("elif"))?;
                open.counts = open.around && !open.taken && condition(line, said, macros)?;
                open.taken |= open.counts;
            }
            Branch::Else => {
                let open = self.0.last_mut().filter(|open| !open.last);
                let open = open.ok_or_else(|| stray("else"))?;
                open.counts = open.around && !open.taken;
                open.last = true;
            }
            Branch::Endif => {
                self.0.pop().ok_or_else(|| stray("endif"))?;
            }
        }
        Ok(())
    }
}

/// Evaluates a condition: `true`, `false`, a number, `defined NAME` or `version >= 8.0`, each
/// optionally negated with `!`.
fn condition(line: usize, said: &str, macros: &Macros<'_>) -> Result<bool, SubmitError> {
    let wrong = || {
        let problem = format!(
            "`{}` is not a valid condition; write true, false, a number, `defined NAME` or \
             `version >= 8.0`",
            shorten(said)
        );
        SubmitError::new(line, problem)
    };
    if said.is_empty() {
        return Err(wrong());
    }
    let expanded = macros.expand(said, line)?;
    let mut text = expanded.trim();
    let mut is_turned = false;
    while let Some(rest) = text.strip_prefix('!') {
        (is_turned, text) = (!is_turned, rest.trim_start());
    }
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let holds = match word.to_ascii_lowercase().as_str() {
        "" => false,
        "defined" => !rest.contains(char::is_whitespace) && macros.knows(rest),
        "version" => compared(rest).ok_or_else(wrong)?,
        "true" | "yes" | "t" | "y" if rest.is_empty() => true,
        "false" | "no" | "f" | "n" if rest.is_empty() => false,
        _ => text.parse::<f64>().map_err(|_| wrong())? != 0.0,
    };
    Ok(holds != is_turned)
}

/// Evaluates a comparison such as `>= 8.0.1` against [`VERSION`].
fn compared(said: &str) -> Option<bool> {
    let at = said.find(|c: char| c.is_ascii_digit())?;
    let (how, version) = said.split_at(at);
    let parts: Result<Vec<u32>, _> = version.trim().split('.').map(str::parse).collect();
    let parts = parts.ok().filter(|parts| parts.len() > 1)?;
    let own = VERSION.get(..parts.len())?;
    let order = own.cmp(parts.as_slice());
    Some(match how.trim() {
        "==" => order.is_eq(),
        "!=" => order.is_ne(),
        "<" => order.is_lt(),
        "<=" => order.is_le(),
        ">" => order.is_gt(),
        ">=" | "" => order.is_ge(),
        _ => return None,
    })
}
