//! The caller's interpreter and directory, and whether a worker sees the same ones.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The variable with the [`CallerOrigin`], as JSON.
pub const ORIGIN_VARIABLE: &str = "ALLOT_EXECUTOR_ORIGIN";

/// Identifies a directory among machines. A path is not enough: each has its own `/usr`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
#[non_exhaustive]
pub struct DirectoryIdentity(pub(crate) allotment_projects::internal::DirectoryIdentity);

impl DirectoryIdentity {
    /// `None` if this process cannot reach the directory.
    pub fn of(path: PathBuf) -> Option<Self> {
        allotment_projects::internal::DirectoryIdentity::of(path).map(Self)
    }
}

/// The process that has created an executor.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CallerOrigin {
    /// Its Python version, such as `3.12`.
    pub version: String,
    /// Its interpreter, and the environment that this belongs to, if workers may use them.
    pub interpreter: Option<(PathBuf, DirectoryIdentity)>,
    /// The variables that this interpreter may need, such as `LD_LIBRARY_PATH`.
    pub variables: Vec<(String, String)>,
    /// Its current directory, if workers may use that.
    pub directory: Option<DirectoryIdentity>,
}
