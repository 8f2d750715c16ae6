//! Released methods that take the released types of other crates.

#![allow(deprecated, reason = "the released signatures")]

use allotment_functions::definition::FunctionView;
use serde_json::json;

use crate::engine::Observed;

impl Observed {
    /// A function starts workers only when it is called, so it is ready once it is defined.
    pub fn function(view: &FunctionView) -> Self {
        Self::defined_function(json!(view.definition))
    }
}
