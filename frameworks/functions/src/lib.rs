//! Functions.

pub mod archive;
pub mod definition;
pub mod schedule;
pub mod trigger;
