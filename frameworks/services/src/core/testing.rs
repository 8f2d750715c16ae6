//! Small helpers for the unit tests of this module.

use allotment_types::Role;

use super::app::AppDefinition;

/// Parses a definition that is known to be valid.
pub(crate) fn app(json: &str) -> AppDefinition {
    let value = serde_json::from_str(json).expect("a test's JSON");
    super::parse::app(&value, None, &Role::star())
        .expect("a valid definition")
        .0
}
