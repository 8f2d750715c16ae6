//! Released items that the product does not use. Each converts, and delegates to its successor.

#[path = "../../../shared/twin.rs"]
mod twin;

pub(crate) mod paths;
mod publisher;
mod route;
mod table;
