//! The schema of `GET /v1/why`, which `allot why` and the web UI request from every framework.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::security::Caller;

/// How long finished work that failed stays in the list.
pub const RECENT: Duration = Duration::from_secs(15 * 60);

/// A request for explanations.
#[derive(Debug, Clone)]
pub struct Query {
    /// The id or name of one unit of work. `None` lists everything that waits or fails.
    pub subject: Option<String>,
    /// The caller. Under [`Access::PerObject`](super::Access::PerObject), omit what they may not
    /// view.
    pub caller: Caller,
}

/// Why one unit of work is in its state.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Explanation {
    /// The kind of work, such as `app`.
    pub kind: String,
    /// The subject that selects it.
    pub id: String,
    /// Its display name; the id if empty.
    pub name: String,
    /// One word, such as `waiting`, `held`, `failed` or `running`.
    pub state: String,
    /// The first line of `allot why`; `KIND ID is STATE` if empty.
    pub title: String,
    /// How much of it is affected, such as `2 of 90 jobs`.
    pub extent: String,
    /// The cause, in one sentence.
    pub headline: String,
    /// The next step for the user, in one sentence.
    pub next: String,
    /// Since when, in seconds since the Unix epoch.
    pub since: Option<f64>,
    /// A failed task whose last error line the web UI quotes.
    pub failed_task: Option<String>,
    /// The full explanation. `allot why` prints `headline` and `next` if this is empty.
    pub lines: Vec<String>,
    /// The framework's own description, which `allot why --output json` prints if present.
    pub details: Option<serde_json::Value>,
}

impl Explanation {
    /// An explanation with the required fields.
    pub fn new(kind: &str, id: &str, state: &str, headline: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            id: id.to_owned(),
            state: state.to_owned(),
            headline: headline.to_owned(),
            ..Self::default()
        }
    }
}

/// The response body. An unknown subject has no items.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// One for each matching unit of work.
    pub items: Vec<Explanation>,
}
