//! The released paths of the modules that the product has under `internal`.

pub mod publisher {
    pub use crate::compat::publisher::RoutePublisher;
    pub use crate::internal::publisher::{StatusChanges, is_for_routes};
}

pub mod table {
    pub use crate::compat::table::{RouteTable, path_key};
}
