//! Released items that the product does not use. Each converts, and delegates to its successor.

#[path = "../../../proto/shared/twin.rs"]
#[macro_use]
mod twin;

mod former_names;
mod io;
mod leadership;
mod master_core;
pub(crate) mod paths;
