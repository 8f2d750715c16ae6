//! Stack templates.
