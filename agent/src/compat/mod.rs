//! Released items that the product does not use. Each converts, and delegates to its successor.

#[path = "../../../proto/shared/twin.rs"]
#[macro_use]
mod twin;

mod agent_core;
mod former_names;
mod io;
pub(crate) mod paths;
