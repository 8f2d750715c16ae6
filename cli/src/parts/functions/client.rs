//! The requests and flags that `allot function` and `allot map` share.

pub(crate) mod api;
pub(super) mod placement;
pub(crate) mod settings;

pub(crate) use allotment_functions::definition::parse_reference as name;
