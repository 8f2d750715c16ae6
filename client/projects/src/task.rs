//! What a framework and an agent exchange about a task's project.
//!
//! The agent needs the feature `projects`.

use serde::{Deserialize, Serialize};

#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use crate::compat::task::{PLATFORM_ATTRIBUTE, PLATFORM_FACT, is_supported_by};
use crate::files::is_enclosed;

/// The environment variable with a task's [`ProjectGrant`]. The agent removes it.
pub const GRANT_VARIABLE: &str = "ALLOT_PROJECT_GRANT";
/// The project's directory in the sandbox.
pub const PROJECT_DIRECTORY: &str = "project";
/// The manifest in the sandbox. It stays there only if the results could not be collected.
pub const MANIFEST_FILE: &str = ".allot.project";
/// The archive of results in the sandbox. It is missing if the task has changed nothing.
pub const RESULTS_FILE: &str = ".allot.results";

/// Whether a command can start in this directory of its project. The top is the empty path.
pub fn is_valid_start(path: &str) -> bool {
    path.is_empty() || is_enclosed(path.as_bytes())
}

/// Lets an agent fetch one snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ProjectGrant {
    /// The snapshot's id.
    pub snapshot: String,
    /// Its secret URL at each replica. GET returns the manifest, and a POST of digests returns
    /// those chunks.
    pub urls: Vec<String>,
    /// A secret of the snapshot's owner. Only tasks with the same one share an agent's cache.
    pub cache_key: String,
    /// The directory of the project in which the task starts.
    pub start: String,
    /// Whether the agent writes the [`RESULTS_FILE`].
    pub has_results: bool,
}

impl ProjectGrant {
    /// `None` if the text is malformed.
    pub fn decode(text: &str) -> Option<Self> {
        let grant: Self = serde_json::from_str(text).ok()?;
        (is_valid_start(&grant.start) && !grant.urls.is_empty()).then_some(grant)
    }

    pub fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// The task's working directory, relative to its sandbox.
    pub fn working_dir(&self) -> String {
        match self.start.as_str() {
            "" => PROJECT_DIRECTORY.to_owned(),
            start => format!("{PROJECT_DIRECTORY}/{start}"),
        }
    }
}
