//! The readers, and the engine on a cluster in memory. `cli/tests/stacks` has the real one.

#![expect(clippy::unwrap_used, reason = "test helpers")]

mod engine;
mod heat;
mod memory;
mod templates;

use std::collections::BTreeMap;

use allotment_stacks::placeholder::PlaceholderValues;
use allotment_stacks::template::{self, StackTemplate, TemplateInputs, TemplateSettings};

/// Reads a template of the stack `site`. The error has one finding on each line.
fn read(text: &str, given: &[(&str, &str)]) -> Result<StackTemplate, String> {
    let mut inputs = TemplateInputs::default();
    given
        .iter()
        .for_each(|(name, value)| inputs.set(name, value));
    let settings = TemplateSettings {
        stack: "site".parse().unwrap(),
        directory: "/nowhere".into(),
        inputs,
        is_secured: true,
        pool_provider: "local".to_owned(),
        pool_options: BTreeMap::new(),
        s3: None,
    };
    template::read(text, settings, PlaceholderValues::default())
        .map_err(|all| all.iter().map(|it| format!("{it}\n")).collect())
}
