//! The requests and flags that `allot function` and `allot map` share.

pub(crate) mod api;
pub(crate) mod settings;
