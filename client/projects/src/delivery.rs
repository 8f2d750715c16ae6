//! Where a task's results come from, and why their delivery can fail.

use std::io;
use std::path::PathBuf;

#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use crate::compat::delivery::{DeliveryNote, DeliveryReport, deliver};
use crate::digest::Digest;

/// How many names are tried for one version of a file.
const VERSIONS_MAX: u32 = 1000;
const NAME_LEN_MAX: usize = 255;

/// Why a delivery has stopped. The files before this one have arrived.
#[derive(Debug, thiserror::Error)]
#[error("cannot deliver {}: {error}", path.display())]
#[non_exhaustive]
pub struct DeliveryError {
    pub path: PathBuf,
    pub error: io::Error,
}

/// The task whose results are delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResultOrigin {
    pub(crate) label: String,
    pub(crate) submitted_ns: u64,
}

impl ResultOrigin {
    /// `label` becomes a part of file names, and `submitted_ns` is the same for all jobs of an array.
    pub const fn new(label: String, submitted_ns: u64) -> Self {
        Self {
            label,
            submitted_ns,
        }
    }

    pub(crate) fn mark(&self, contents: &[u8]) -> String {
        format!(
            "{:.32} {} {}",
            Digest::of(contents),
            self.submitted_ns,
            self.label
        )
    }

    pub(crate) fn from_mark(mark: &[u8], contents: &[u8]) -> Option<Self> {
        let (submitted, label) = str::from_utf8(mark)
            .ok()?
            .split_once(' ')?
            .1
            .split_once(' ')?;
        let origin = Self::new(label.to_owned(), submitted.parse().ok()?);
        (origin.mark(contents).as_bytes() == mark).then_some(origin)
    }

    /// A name, and then the names for this task's version of it.
    pub(crate) fn versions_of(&self, name: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        (0..VERSIONS_MAX).map(move |n| {
            let suffix = match n {
                0 => String::new(),
                1 => format!(".~{}~", self.label),
                n => format!(".~{}-{n}~", self.label),
            };
            let len = name.len().min(NAME_LEN_MAX.saturating_sub(suffix.len()));
            [&name[..len], suffix.as_bytes()].concat()
        })
    }
}
