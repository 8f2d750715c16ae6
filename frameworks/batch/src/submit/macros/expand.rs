//! How `$(name)` and `$FUNCTION(...)` expand.

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};

use super::arith::{self, ArithNumber};
use super::error::{MacroExpansionError, MacroFunctionError};
use super::format::{format_int, format_real, format_text};
use super::text::{PathParts, substr, unquote};
use super::{DEPTH_MAX, Macros, is_name, shorten};
use crate::internal::submit::spec::{NODE_PLACEHOLDER, PROC_PLACEHOLDER};

impl Macros<'_> {
    pub(super) fn expand_at(
        &self,
        text: &str,
        depth: usize,
    ) -> Result<String, MacroExpansionError> {
        if depth > DEPTH_MAX {
            return Err(MacroExpansionError::Cycle);
        }
        {
            let mut budget = self.budget.borrow_mut();
            *budget = budget
                .checked_sub(text.len() + 1)
                .ok_or(MacroExpansionError::TooLarge)?;
        }
        let mut out = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(at) = rest.find('$') {
            out.push_str(rest.get(..at).unwrap_or_default());
            let from_dollar = rest.get(at..).unwrap_or_default();
            let reference = |after: &str| &from_dollar[..from_dollar.len() - after.len()];
            rest = rest.get(at + 1..).unwrap_or_default();
            // `$$(Name)` is filled in from the machine that will run the job.
            if let Some((inside, after)) = rest.strip_prefix('$').and_then(parenthesized) {
                let expand = || Ok(Some(self.for_machine(&self.expand_at(inside, depth + 1)?)));
                out.extend(self.tracked(reference(after), expand)?);
                rest = after;
                continue;
            }
            let word = rest
                .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .unwrap_or(rest.len());
            let (name, after) = rest.split_at(word);
            let Some((inside, after)) = parenthesized(after) else {
                out.push('$');
                continue;
            };
            // A reference whose value can differ between jobs is recorded by `tracked`.
            let value = if name.is_empty() && self.is_tracking() && self.may_vary(inside) {
                self.tracked(reference(after), || self.variable(inside, depth))?
            } else if name.is_empty() {
                self.variable(inside, depth)?
            } else {
                let marks = self.marks.get();
                let draws = &self.tracking.draws;
                draws.update(|n| n + usize::from(name.starts_with("RANDOM_")));
                let value =
                    self.tracked(reference(after), || self.function(name, inside, depth))?;
                if marks != self.marks.get() {
                    self.live_used.set(true);
                }
                value
            };
            match value {
                Some(value) => {
                    out.push_str(&value);
                    rest = after;
                }
                // Not a macro, so the `$` is literal.
                None => out.push('$'),
            }
        }
        out.push_str(rest);
        Ok(out)
    }

    /// Whether `$(inside)` can expand differently for each job.
    fn may_vary(&self, inside: &str) -> bool {
        let name = inside.split(':').next().unwrap_or_default();
        inside.contains('$') || self.live.contains_key(&name.to_ascii_lowercase())
    }

    /// Keeps `$$(inside)` for later, or evaluates it now if it needs no machine, as in
    /// `$$([$(Process) + 1])`.
    fn for_machine(&self, inside: &str) -> String {
        let bracketed = inside
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        if let Some(text) = bracketed.filter(|text| !text.contains(char::is_alphabetic))
            && let Ok(expression) = text.parse::<AdExpression>()
            && let AdValue::Int(number) =
                expression.evaluate(&ClassAd::default(), None, &AdEnvironment::default())
        {
            return number.to_string();
        }
        self.machine_macros.set(true);
        format!("$$({inside})")
    }

    /// Expands `$(name)` or `$(name:default)`. `None` if the content is not a name.
    fn variable(&self, inside: &str, depth: usize) -> Result<Option<String>, MacroExpansionError> {
        let inside = if inside.contains('$') {
            self.expand_at(inside, depth + 1)?
        } else {
            inside.to_owned()
        };
        let (name, default) = match inside.split_once(':') {
            Some((name, default)) => (name, Some(default)),
            None => (inside.as_str(), None),
        };
        if !is_name(name) {
            return Ok(None);
        }
        let value = self.value(name, depth)?.filter(|value| !value.is_empty());
        Ok(Some(
            value.unwrap_or_else(|| default.unwrap_or_default().to_owned()),
        ))
    }

    /// The expanded value of a macro.
    fn value(&self, name: &str, depth: usize) -> Result<Option<String>, MacroExpansionError> {
        let key = name.to_ascii_lowercase();
        if let (Some(marks), "process" | "procid") = (self.marks.get(), key.as_str()) {
            self.marks.set(Some(marks + 1));
            return Ok(Some(PROC_PLACEHOLDER.to_owned()));
        }
        if let Some(value) = self.live.get(&key) {
            self.live_used.set(true);
            if let Some(shadowed) = self.table.get(&key) {
                shadowed.used.set(true);
            }
            if value.contains('$') {
                return self.expand_at(value, depth + 1).map(Some);
            }
            return Ok(Some(value.clone()));
        }
        if let Some(entry) = self.table.get(&key) {
            entry.used.set(true);
            return self.expand_at(&entry.value, depth + 1).map(Some);
        }
        if key == "jobid" {
            return self.expand_at("$(Cluster).$(Process)", depth + 1).map(Some);
        }
        Ok(self.automatic(&key))
    }

    /// The value of a predefined macro, which applies unless the file defines it.
    pub(super) fn automatic(&self, key: &str) -> Option<String> {
        let (year, month, day) = self.environment.date();
        match key {
            "arch" => Some(std::env::consts::ARCH.replace("x86", "X86")),
            "opsys" => Some("LINUX".to_owned()),
            "islinux" => Some("1".to_owned()),
            "iswindows" => Some("0".to_owned()),
            "cluster" | "clusterid" => Some(self.cluster.to_string()),
            "node" if self.is_parallel.get() => Some(NODE_PLACEHOLDER.to_owned()),
            "dollar" => Some("$".to_owned()),
            "submit_file" => Some(self.submit_file.clone()),
            "submit_time" => Some(self.environment.time().to_string()),
            "year" => Some(year.to_string()),
            "month" => Some(format!("{month:02}")),
            "day" => Some(format!("{day:02}")),
            _ => None,
        }
    }

    /// The value of a macro, or the text itself when no macro has its name.
    fn value_or_text(&self, text: &str, depth: usize) -> Result<String, MacroExpansionError> {
        let text = self.expand_at(text.trim(), depth + 1)?;
        Ok(self.value(&text, depth)?.unwrap_or(text))
    }

    /// `$NAME(inside)`; `None` when there is no such function.
    fn function(
        &self,
        name: &str,
        inside: &str,
        depth: usize,
    ) -> Result<Option<String>, MacroExpansionError> {
        let bad = |error| MacroExpansionError::Function {
            name: name.to_owned(),
            arguments: shorten(inside),
            error,
        };
        let parts: Vec<&str> = inside.split(',').collect();
        let first = parts.first().copied().unwrap_or_default();
        let format = inside.split_once(',').map(|(_, format)| format);
        Ok(Some(match name {
            "ENV" => {
                let inside = self.expand_at(inside, depth + 1)?;
                let (name, default) = match inside.split_once(':') {
                    Some((name, default)) => (name, Some(default)),
                    None => (inside.as_str(), None),
                };
                match (self.environment.variable(name.trim()), default) {
                    (Some(value), _) => value,
                    (None, Some(default)) => default.to_owned(),
                    // The value that HTCondor uses.
                    (None, None) => "UNDEFINED".to_owned(),
                }
            }
            "INT" | "REAL" => {
                let text = self.value_or_text(first, depth)?;
                let number = arith::evaluate_any(&text).ok_or_else(|| {
                    bad(MacroFunctionError::NotNumber {
                        value: shorten(&text),
                    })
                })?;
                let formatted = if name == "INT" {
                    number
                        .as_i64()
                        .and_then(|n| format_int(n, format.unwrap_or("%d")))
                } else {
                    format_real(number, format)
                };
                formatted.ok_or_else(|| bad(MacroFunctionError::UnsupportedNumberFormat))?
            }
            "STRING" => {
                let text = self.value_or_text(first, depth)?;
                let text = match arith::constant(&text) {
                    Some(AdValue::Text(value)) => value.to_string(),
                    _ => unquote(&text).to_owned(),
                };
                format_text(&text, format.unwrap_or("%s"))
                    .ok_or_else(|| bad(MacroFunctionError::UnsupportedStringFormat))?
            }
            "CHOICE" => {
                let index = self.value_or_text(first, depth)?;
                let index = arith::evaluate_any(&index)
                    .and_then(ArithNumber::as_i64)
                    .ok_or_else(|| {
                        bad(MacroFunctionError::InvalidIndex {
                            index: shorten(&index),
                        })
                    })?;
                let choices = self.choices(parts.get(1..).unwrap_or_default(), depth)?;
                let chosen = usize::try_from(index).ok().and_then(|i| choices.get(i));
                chosen.cloned().ok_or_else(|| {
                    bad(MacroFunctionError::IndexOutOfRange {
                        index,
                        n_choices: choices.len(),
                    })
                })?
            }
            "RANDOM_CHOICE" => {
                self.live_used.set(true);
                let choices = self.choices(&parts, depth)?;
                let at = self.environment.random(choices.len() as u64);
                let chosen = usize::try_from(at).ok().and_then(|i| choices.get(i));
                chosen
                    .cloned()
                    .ok_or_else(|| bad(MacroFunctionError::NoChoices))?
            }
            "RANDOM_INTEGER" => {
                self.live_used.set(true);
                let mut numbers = Vec::new();
                for part in &parts {
                    let text = self.value_or_text(part, depth)?;
                    numbers.extend(arith::evaluate(&text).and_then(ArithNumber::as_i64));
                }
                let (low, high, step) = match numbers.as_slice() {
                    [low, high] => (*low, *high, 1),
                    [low, high, step] => (*low, *high, *step),
                    _ => return Err(bad(MacroFunctionError::MissingBounds)),
                };
                let choices = (step > 0 && low <= high)
                    .then(|| high.checked_sub(low))
                    .flatten()
                    .map(|span| span / step)
                    .and_then(|n| u64::try_from(n).ok()?.checked_add(1))
                    .ok_or_else(|| bad(MacroFunctionError::InvalidRange))?;
                let at = i64::try_from(self.environment.random(choices)).unwrap_or(0);
                low.saturating_add(at.saturating_mul(step)).to_string()
            }
            "SUBSTR" => {
                let text = if first.contains('$') {
                    self.value_or_text(first, depth)?
                } else {
                    self.value(first.trim(), depth)?.unwrap_or_default()
                };
                let number = |at: usize| -> Result<Option<i64>, MacroExpansionError> {
                    let Some(part) = parts.get(at) else {
                        return Ok(None);
                    };
                    let text = self.value_or_text(part, depth)?;
                    let number = arith::evaluate(&text).and_then(ArithNumber::as_i64);
                    number
                        .map(Some)
                        .ok_or_else(|| bad(MacroFunctionError::InvalidSubstring))
                };
                let start = number(1)?.ok_or_else(|| bad(MacroFunctionError::MissingStart))?;
                substr(&text, start, number(2)?)
            }
            "BASENAME" | "DIRNAME" => {
                let text = self.value_or_text(first, depth)?;
                let path = PathParts::of(&text);
                if name == "BASENAME" {
                    format!("{}{}", path.name, path.extension)
                } else {
                    path.directory.to_owned()
                }
            }
            _ if name.starts_with('F')
                && name
                    .chars()
                    .skip(1)
                    .all(|c| "fpduwnxbqa".contains(c.to_ascii_lowercase())) =>
            {
                let text = self.value_or_text(first, depth)?;
                self.path_parts(&name[1..].to_ascii_lowercase(), &text)
            }
            "EVAL" => {
                let text = self.value_or_text(inside, depth)?;
                let expression = text.parse::<AdExpression>();
                let expression =
                    expression.map_err(|error| bad(MacroFunctionError::Expression(error)))?;
                match expression.evaluate(&ClassAd::default(), None, &AdEnvironment::default()) {
                    AdValue::Text(text) => text.to_string(),
                    value => value.to_string(),
                }
            }
            _ => return Ok(None),
        }))
    }

    /// The items of `$CHOICE`: written out, or the list that one macro holds.
    fn choices(&self, parts: &[&str], depth: usize) -> Result<Vec<String>, MacroExpansionError> {
        if let [one] = parts {
            let name = self.expand_at(one.trim(), depth + 1)?;
            if let Some(list) = self.value(&name, depth)? {
                return Ok(list
                    .split(',')
                    .map(str::trim)
                    .filter(|item| !item.is_empty())
                    .map(str::to_owned)
                    .collect());
            }
            return Ok(vec![name]);
        }
        parts
            .iter()
            .map(|part| self.expand_at(part.trim(), depth + 1))
            .collect()
    }

    /// `$F[fpdnxqa]`: parts of a path.
    fn path_parts(&self, letters: &str, text: &str) -> String {
        let mut text = unquote(text).to_owned();
        if letters.contains('f') && !text.starts_with('/') && !text.is_empty() {
            text = self
                .environment
                .working_dir()
                .join(&text)
                .to_string_lossy()
                .into_owned();
        }
        let path = PathParts::of(&text);
        let mut out = String::new();
        let any = letters.contains(['p', 'd', 'n', 'x']);
        if !any {
            out.push_str(&text);
        } else {
            let has_directory = letters.contains(['p', 'd']);
            match letters.matches('d').count() {
                0 if has_directory => out.push_str(path.directory),
                0 => {}
                n => {
                    let slash = path.directory.rmatch_indices('/').nth(n);
                    out.push_str(&path.directory[slash.map_or(0, |(at, _)| at + 1)..]);
                }
            }
            let has_name = letters.contains('n') || (has_directory && letters.contains('x'));
            if has_name {
                out.push_str(path.name);
            }
            if letters.contains('x') {
                let is_bare = letters.contains('b') && !has_name;
                out.push_str(if is_bare {
                    path.extension.trim_start_matches('.')
                } else {
                    path.extension
                });
            }
        }
        if letters.contains('b') && out.len() > 1 && out.ends_with('/') {
            out.pop();
        }
        if letters.contains('w') {
            out = out.replace('/', "\\");
        } else if letters.contains('u') {
            out = out.replace('\\', "/");
        }
        if letters.contains('q') {
            let quote = if letters.contains('a') { '\'' } else { '"' };
            out.insert(0, quote);
            out.push(quote);
        }
        out
    }
}

/// Splits `text`, which starts with `(`, into the content of the parentheses and the rest.
pub(super) fn parenthesized(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('(')?;
    let mut open = 0usize;
    for (at, c) in inner.char_indices() {
        match c {
            '(' => open += 1,
            ')' if open == 0 => return Some((inner.get(..at)?, inner.get(at + 1..)?)),
            ')' => open -= 1,
            _ => {}
        }
    }
    None
}
