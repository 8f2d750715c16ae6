//! Released items that the product does not use. Each converts, and delegates to its successor.

pub(crate) mod features;
#[path = "../../shared/twin.rs"]
mod twin;

pub(crate) mod extended_messages;
