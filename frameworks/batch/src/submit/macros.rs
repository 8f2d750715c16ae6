//! The macros of a submit file: user-defined and automatic ones, and `$` expansion.
//!
//! - `expand`: `$(name)` and `$FUNCTION(...)`.
//! - `columns`: the references that differ between jobs.
//! - `text`, `format`: string and number helpers for the functions.
//!
//! A *live* macro is one whose value differs between jobs, such as `$(Process)` or a `queue`
//! variable.

mod columns;
mod error;
mod expand;
mod format;
mod text;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use super::SubmitFileError;
use super::arith;
use super::commands::{self, SubmitCommandSupport};
use super::lines::{Assign, is_name, shorten};
use super::submit_host::SubmitEnvironment;
use crate::internal::core::job::ALLOW_REVOCABLE;

pub(super) use columns::MacroColumn;

/// The maximum nesting depth of macro references.
const DEPTH_MAX: usize = 64;
/// The longest expansion, in bytes; macros can double at every step.
const EXPANSION_MAX: usize = 4 * 1024 * 1024;

#[derive(Debug)]
struct MacroDefinition {
    name: String,
    value: String,
    line: usize,
    used: Cell<bool>,
}

/// All macros at one point of a submit file.
pub struct Macros<'w> {
    environment: &'w dyn SubmitEnvironment,
    submit_file: String,
    table: BTreeMap<String, MacroDefinition>,
    /// The macros that vary between jobs.
    live: BTreeMap<String, String>,
    cluster: u32,
    /// The `$(Row)` of a list's first item, and its increment: a slice keeps the list's numbers.
    rows: (usize, usize),
    live_used: Cell<bool>,
    tracking: columns::Tracking,
    /// How often the placeholder for the proc number was inserted. `None` if the real number is
    /// inserted instead.
    marks: Cell<Option<usize>>,
    /// Whether `$(Node)` is defined.
    pub(super) is_parallel: Cell<bool>,
    /// `$$(Name)` was seen.
    machine_macros: Cell<bool>,
    new_executable: bool,
    /// The remaining budget, in bytes, for the expansion of one value.
    budget: RefCell<usize>,
}

impl std::fmt::Debug for Macros<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Macros")
            .field("table", &self.table)
            .field("live", &self.live)
            .finish_non_exhaustive()
    }
}

impl<'w> Macros<'w> {
    /// Creates a set with only the automatic macros.
    pub fn new(submit_file: &str, environment: &'w dyn SubmitEnvironment) -> Self {
        Self {
            environment,
            submit_file: submit_file.to_owned(),
            table: BTreeMap::new(),
            live: BTreeMap::new(),
            cluster: 0,
            rows: (0, 1),
            live_used: Cell::new(false),
            tracking: columns::Tracking::default(),
            marks: Cell::new(None),
            is_parallel: Cell::new(false),
            machine_macros: Cell::new(false),
            new_executable: false,
            budget: RefCell::new(EXPANSION_MAX),
        }
    }

    /// Applies `name = value`.
    ///
    /// # Errors
    /// The name is a command that is not supported yet.
    pub fn assign(&mut self, assign: Assign) -> Result<(), SubmitFileError> {
        let Assign { line, name, value } = assign;
        let name = self.expand(&name, line)?;
        if name.is_empty() || !is_name(&name) {
            let problem = format!(
                "the name expands to `{}`; use letters, digits, `_` and `.`",
                shorten(&name)
            );
            return Err(SubmitFileError::new(line, problem));
        }
        match commands::classify(&name) {
            SubmitCommandSupport::Refused(instead) if !commands::is_harmless(&name, &value) => {
                let name = name.replacen("MY.", "+", 1);
                let problem = format!(
                    "`{} = {}` is not supported yet and would change what runs: {instead}",
                    name,
                    shorten(&value)
                );
                return Err(SubmitFileError::new(line, problem));
            }
            SubmitCommandSupport::Known(commands::SubmitCommand::Executable) => {
                self.new_executable = true
            }
            SubmitCommandSupport::Refused(_)
            | SubmitCommandSupport::NoEffect(_)
            | SubmitCommandSupport::Known(_)
            | SubmitCommandSupport::Policy
            | SubmitCommandSupport::Custom => {}
        }
        let key = name.to_ascii_lowercase();
        // `A = $(A) more` appends to the previous value of A.
        let old = self.table.get(&key).map(|old| old.value.clone());
        let old = old.or_else(|| self.automatic(&key)).unwrap_or_default();
        let value = replace_self(&value, &key, &old);
        if value.len() > EXPANSION_MAX {
            let problem = format!("`{name}` has grown beyond {EXPANSION_MAX} bytes; shorten it");
            return Err(SubmitFileError::new(line, problem));
        }
        let used = Cell::new(false);
        self.table.insert(
            key,
            MacroDefinition {
                name,
                value,
                line,
                used,
            },
        );
        Ok(())
    }

    /// Whether a name has a non-empty value, as `if defined NAME` tests.
    pub fn is_defined(&self, name: &str) -> bool {
        let key = name.trim().to_ascii_lowercase();
        let set = self.table.get(&key).map(|entry| &entry.value);
        self.live
            .get(&key)
            .or(set)
            .is_some_and(|value| !value.is_empty())
    }

    /// Whether `executable` was set since the last call.
    pub fn take_new_executable(&mut self) -> bool {
        std::mem::take(&mut self.new_executable)
    }

    /// Numbers the items of the next list from `first` on, in steps of `stride`.
    pub(super) fn number_rows(&mut self, first: usize, stride: usize) {
        self.rows = (first, stride);
    }

    /// Sets the macros that vary between jobs.
    pub fn set_live(
        &mut self,
        cluster: u32,
        proc: u32,
        row: usize,
        step: u32,
        variables: &[String],
        item: &[&str],
    ) {
        self.cluster = cluster;
        self.live.clear();
        for name in ["process", "procid"] {
            self.live.insert(name.to_owned(), proc.to_string());
        }
        let (first, stride) = self.rows;
        let row = row.saturating_mul(stride).saturating_add(first);
        for name in ["row", "itemindex"] {
            self.live.insert(name.to_owned(), row.to_string());
        }
        self.live.insert("step".to_owned(), step.to_string());
        for (variable, value) in variables.iter().zip(item) {
            self.live
                .insert(variable.to_ascii_lowercase(), (*value).to_owned());
        }
        self.live_used.set(false);
        self.marks.set(None);
    }

    /// Makes `$(Process)` expand to a placeholder. It then counts as a per-job macro only where a
    /// function computes with it.
    pub(super) fn defer_proc_number(&self) {
        self.live_used.set(false);
        self.marks.set(Some(0));
    }

    /// The defined names that start with `head`, in lower case.
    pub(super) fn names_with_prefix<'a>(&'a self, head: &'a str) -> impl Iterator<Item = &'a str> {
        let names = self
            .table
            .range(head.to_owned()..)
            .map(|(name, _)| name.as_str());
        names.take_while(move |name| name.starts_with(head))
    }

    /// Whether any per-job macro was used since [`Self::set_live`].
    pub fn live_used(&self) -> bool {
        self.live_used.get()
    }

    /// Whether `$$(Name)` was seen since the last call.
    pub fn take_machine_macros(&self) -> bool {
        self.machine_macros.take()
    }

    /// The line on which a command was set, or else `line`.
    pub fn line_of(&self, names: &[&str], line: usize) -> usize {
        let set = names.iter().find_map(|name| self.table.get(*name));
        let set = self.attribute_for(names).or(set);
        set.map_or(line, |entry| entry.line)
    }

    /// Finds an attribute such as `+RequestMemory = 100`, which overrides `request_memory`.
    fn attribute_for(&self, names: &[&str]) -> Option<&MacroDefinition> {
        let mut known = names.iter().filter(|name| commands::is_attribute(name));
        known.find_map(|name| self.table.get(&format!("my.{name}")))
    }

    /// A command's expanded value under the first of its `names` that is set and not empty.
    ///
    /// # Errors
    /// When its macros cannot be expanded.
    pub fn command(&self, names: &[&str]) -> Result<Option<String>, SubmitFileError> {
        self.tracking.in_text.set(commands::is_text(names));
        if let Some(entry) = self.attribute_for(names) {
            let value = self.expand(&entry.value, entry.line)?;
            if !value.trim().is_empty() {
                return Ok(Some(value.trim().to_owned()));
            }
        }
        for name in names {
            // `queue arguments from ...` sets the command for each job.
            if self.live.contains_key(*name) {
                let value = self.expand(&format!("$({name})"), self.line_of(names, 1))?;
                let value = value.trim();
                if !value.is_empty() {
                    return Ok(Some(value.to_owned()));
                }
            }
            if let Some(entry) = self.table.get(*name) {
                entry.used.set(true);
                let value = self.expand(&entry.value, entry.line)?;
                let value = value.trim();
                if !value.is_empty() {
                    return Ok(Some(value.to_owned()));
                }
            }
        }
        Ok(None)
    }

    /// The custom attributes, expanded, in the order of their names.
    ///
    /// # Errors
    /// When a macro in them cannot be expanded.
    pub fn attributes(&self) -> Result<Vec<(String, String)>, SubmitFileError> {
        let mut out = Vec::new();
        for (key, entry) in self.table.range("my.".to_owned()..) {
            if !key.starts_with("my.") {
                break;
            }
            let name = entry.name.get(3..).unwrap_or_default();
            let is_text = self.is_tracking() && !self.is_interpreted(name);
            self.tracking.in_text.set(is_text);
            let value = self.expand(&entry.value, entry.line)?;
            if !value.trim().is_empty() {
                out.push((name.to_owned(), value.trim().to_owned()));
            }
        }
        Ok(out)
    }

    /// Whether the value of a custom attribute may affect anything else about a job.
    fn is_interpreted(&self, attribute: &str) -> bool {
        let mut special = super::job::RUNTIME_ATTRIBUTES
            .iter()
            .chain([&ALLOW_REVOCABLE]);
        let name = attribute.to_ascii_lowercase();
        let mentions = |value: &str| {
            let mut words = value.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            words.any(|word| word.eq_ignore_ascii_case(&name))
        };
        let attribute_key = format!("my.{name}");
        let others = self
            .table
            .iter()
            .filter(|(key, _)| **key != attribute_key && !commands::is_text(&[key.as_str()]));
        let mut values = others
            .map(|(_, entry)| &entry.value)
            .chain(self.live.values());
        special.any(|known| known.eq_ignore_ascii_case(attribute)) || values.any(|v| mentions(v))
    }

    /// Warnings about lines that had no effect.
    pub fn unused_warnings(&self) -> Vec<String> {
        // A name that another line expands is the user's own macro.
        let unused = self
            .table
            .iter()
            .filter(|(key, it)| !it.used.get() && !key.starts_with("my."));
        let mut unused: Vec<&MacroDefinition> = unused.map(|(_, entry)| entry).collect();
        unused.sort_by_key(|entry| entry.line);
        let mut out = Vec::new();
        for MacroDefinition { name, line, .. } in unused {
            match commands::classify(name) {
                SubmitCommandSupport::NoEffect(reason) => out.push(format!("line {line}: `{name}` has no effect: {reason}")),
                SubmitCommandSupport::Custom => out.push(format!(
                    "line {line}: `{name}` is not a submit command and no other line uses it; is it a typo?"
                )),
                SubmitCommandSupport::Known(_) | SubmitCommandSupport::Policy | SubmitCommandSupport::Refused(_) => {}
            }
        }
        out
    }

    /// Expands all macros in `text`.
    ///
    /// # Errors
    /// A macro is recursive or unsupported. The error names `line`.
    pub fn expand(&self, text: &str, line: usize) -> Result<String, SubmitFileError> {
        *self.budget.borrow_mut() = EXPANSION_MAX;
        self.expand_at(text, 0)
            .map_err(|error| SubmitFileError::new(line, error.to_string()))
    }
}

/// Replaces `$(key)` and `$(key:default)` in `value` with `old`, ignoring case.
fn replace_self(value: &str, key: &str, old: &str) -> String {
    let mut out = String::new();
    let mut rest = value;
    while let Some(at) = rest.find("$(") {
        let after = rest.get(at + 2..).unwrap_or_default();
        let inside = expand::parenthesized(&rest[at + 1..]);
        let itself = inside.map(|(inside, _)| inside.len()).filter(|end| {
            let name = after.get(..*end).unwrap_or_default();
            let name = name.split(':').next().unwrap_or_default();
            name.trim().eq_ignore_ascii_case(key)
        });
        match itself {
            Some(end) => {
                out.push_str(rest.get(..at).unwrap_or_default());
                let default = after[..end].split_once(':').filter(|_| old.is_empty());
                out.push_str(default.map_or(old, |(_, default)| default));
                rest = after.get(end + 1..).unwrap_or_default();
            }
            None => {
                out.push_str(rest.get(..at + 2).unwrap_or_default());
                rest = after;
            }
        }
    }
    out.push_str(rest);
    out
}
