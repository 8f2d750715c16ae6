//! The macro references whose values differ between jobs, such as `$(Item)` or `$Fn(file)`.
//!
//! Such a reference is called a *column*. While columns are tracked, each can be given a value that
//! replaces its expansion.

use std::cell::{Cell, RefCell};

use super::Macros;
use super::error::MacroExpansionError;

/// A reference that differs between jobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::internal::submit) struct MacroColumn {
    /// As it is written.
    pub(in crate::internal::submit) reference: String,
    /// It occurs only where the value is copied, never where it is interpreted.
    pub(in crate::internal::submit) is_text: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tracking {
    is_on: Cell<bool>,
    /// The value being expanded is only copied into the job.
    pub(super) in_text: Cell<bool>,
    /// How many random values were drawn.
    pub(super) draws: Cell<usize>,
    columns: RefCell<Vec<MacroColumn>>,
    values: RefCell<Vec<String>>,
}

impl Macros<'_> {
    /// Runs `build` with `values` in place of the first `columns`. Also returns the columns as
    /// `build` updated them, and the number of random values that it drew.
    pub(in crate::internal::submit) fn with_columns<T>(
        &self,
        columns: &[MacroColumn],
        values: Vec<String>,
        build: impl FnOnce() -> T,
    ) -> (T, Vec<MacroColumn>, usize) {
        let tracking = &self.tracking;
        tracking.columns.replace(columns.to_vec());
        tracking.values.replace(values);
        tracking.draws.set(0);
        tracking.is_on.set(true);
        let built = build();
        tracking.is_on.set(false);
        (built, tracking.columns.take(), tracking.draws.get())
    }

    pub(super) fn is_tracking(&self) -> bool {
        self.tracking.is_on.get()
    }

    /// Expands one reference, and records it if its value depends on the job.
    pub(super) fn tracked(
        &self,
        reference: &str,
        expand: impl FnOnce() -> Result<Option<String>, MacroExpansionError>,
    ) -> Result<Option<String>, MacroExpansionError> {
        let tracking = &self.tracking;
        if !tracking.is_on.get() {
            return expand();
        }
        let is_text = tracking.in_text.get();
        let mut columns = tracking.columns.borrow_mut();
        let known = columns.iter().position(|c| c.reference == reference);
        if let Some(at) = known {
            columns[at].is_text &= is_text;
            if let Some(value) = tracking.values.borrow().get(at) {
                self.machine_macros
                    .update(|seen| seen || value.contains("$$("));
                return Ok(Some(value.clone()));
            }
        }
        tracking.is_on.set(false);
        let used_before = self.live_used.replace(false);
        let value = expand();
        if self.live_used.get() && known.is_none() {
            let reference = reference.to_owned();
            columns.push(MacroColumn { reference, is_text });
        }
        self.live_used.update(|used| used || used_before);
        tracking.is_on.set(true);
        value
    }
}
