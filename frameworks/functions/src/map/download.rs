//! Released items for the files of a map's results.

#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use crate::compat::download::{DownloadNote, Downloads};
