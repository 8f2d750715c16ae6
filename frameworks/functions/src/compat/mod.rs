//! The released items that differ from the product's. They convert and delegate.

#[path = "../../../../proto/shared/twin.rs"]
#[macro_use]
mod twin;

mod core;
mod definition;
pub(crate) mod download;
pub(crate) mod paths;
