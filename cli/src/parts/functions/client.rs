//! The requests and flags that `allot function` and `allot map` share.

pub(crate) mod api;
pub(super) mod placement;
pub(crate) mod settings;

pub(crate) use allotment_functions::internal::definition::parse_reference as name;
