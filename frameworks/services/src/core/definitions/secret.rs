//! Secrets of apps: where they are kept and who uses them. Their values pass through the edge alone, on
//! their way into tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::core::container::Container;

/// The longest secret; it travels with each task that uses it.
pub const LEN_MAX: usize = 64 * 1024;

/// A secret that the app uses under a name of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// Where it is kept, below the folder of secrets.
    pub source: String,
}

/// The value of an environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Variable {
    /// This text.
    Text(String),
    /// What a secret holds.
    Secret {
        /// Its name in the app.
        secret: String,
    },
}

/// The names of the secrets that are used, each with the field that does.
pub fn used<'a>(
    container: Option<&'a Container>,
    env: &'a BTreeMap<String, Variable>,
) -> impl Iterator<Item = (String, &'a str)> {
    let variables = env.iter().filter_map(|(name, value)| match value {
        Variable::Secret { secret } => Some((format!("/env/{name}/secret"), secret.as_str())),
        Variable::Text(_) => None,
    });
    let container = container.into_iter().flat_map(Container::secrets);
    container.chain(variables)
}

/// What stands in a task's environment until the edge puts the secret there that is kept at `source`.
/// No variable of a user's has a NUL.
pub fn placeholder(source: &str) -> String {
    format!("\0{source}")
}

/// Where the secret is kept that is to stand here; `None` for a value as it is.
pub fn awaited(value: &str) -> Option<&str> {
    value.strip_prefix('\0')
}
