//! The secrets of apps: their sources and their users. Only the I/O layer sees their values, when
//! it puts them into tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::core::container::AppContainer;

/// The maximum size of a secret, which is sent with each task that uses it.
pub const LEN_MAX: usize = 64 * 1024;

/// A secret that the app uses under a local name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// The secret's path below the secrets directory.
    pub source: String,
}

/// The value of an environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum AppEnvValue {
    /// A literal value.
    Text(String),
    /// The value of a secret.
    Secret {
        /// Its name in the app.
        secret: String,
    },
}

/// The names of the secrets in use, each with the path of the field that uses it.
pub fn used<'a>(
    container: Option<&'a AppContainer>,
    env: &'a BTreeMap<String, AppEnvValue>,
) -> impl Iterator<Item = (String, &'a str)> {
    let variables = env.iter().filter_map(|(name, value)| match value {
        AppEnvValue::Secret { secret } => Some((format!("/env/{name}/secret"), secret.as_str())),
        AppEnvValue::Text(_) => None,
    });
    let container = container.into_iter().flat_map(AppContainer::secrets);
    container.chain(variables)
}

/// The placeholder in a task's environment that the I/O layer replaces with the secret at `source`.
/// It starts with NUL, which no user's variable contains.
pub fn placeholder(source: &str) -> String {
    format!("\0{source}")
}

/// The source of the secret for which `value` is a placeholder, or `None` for a literal value.
pub fn placeholder_source(value: &str) -> Option<&str> {
    value.strip_prefix('\0')
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{AppEnvValue as Variable, placeholder_source as awaited};
