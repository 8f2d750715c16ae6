//! The contract between the controller and a provider, which `docs/reference/pool-providers.md` describes.
//!
//! The controller runs `PROVIDER VERB` with a [`ProviderRequest`] on stdin. The provider prints a
//! [`ProviderResponse`] and exits with 0, or prints the cause of a failure on stderr and exits with
//! another code.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The value of [`ProviderRequest::version`].
pub const VERSION: u32 = 1;
/// The option with the shortest time between two calls of `list`.
pub const POLL_INTERVAL: &str = "poll-interval";

/// The value of the option [`POLL_INTERVAL`], or zero.
///
/// # Errors
/// It is not a time from 1 second to 1 hour.
pub fn poll_interval(options: &BTreeMap<String, String>) -> anyhow::Result<Duration> {
    let Some(text) = options.get(POLL_INTERVAL) else {
        return Ok(Duration::ZERO);
    };
    let seconds = match text.strip_suffix('m') {
        Some(minutes) => minutes.parse().map(|n: u64| n.saturating_mul(60)),
        None => text.strip_suffix('s').unwrap_or(text).parse(),
    };
    match seconds {
        Ok(seconds @ 1..=3600) => Ok(Duration::from_secs(seconds)),
        _ => anyhow::bail!(
            "invalid value {text:?} for option {POLL_INTERVAL}; use 1s to 60m, such as 120s"
        ),
    }
}

/// The operation requested of a provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProviderVerb {
    /// Validate the options and the site's client. The request has an example machine, which must
    /// not be started.
    Check,
    /// Request one machine, without waiting for it to boot. A name is never repeated.
    Start,
    /// List the pool's machines that are queued or running.
    List,
    /// Stop a machine or cancel its request. An unknown id is a success.
    Stop,
}

impl ProviderVerb {
    /// The command-line argument.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Start => "start",
            Self::List => "list",
            Self::Stop => "stop",
        }
    }
}

/// A word that is not a [`ProviderVerb`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown verb {verb:?}; use check, start, list or stop")]
pub struct UnknownVerbError {
    verb: String,
}

impl std::str::FromStr for ProviderVerb {
    type Err = UnknownVerbError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Check, Self::Start, Self::List, Self::Stop].into_iter();
        all.find(|verb| verb.as_str() == text)
            .ok_or_else(|| UnknownVerbError {
                verb: text.to_owned(),
            })
    }
}

/// The input of every verb.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ProviderRequest {
    /// [`VERSION`].
    pub version: u32,
    /// The pool's name: at most 32 lowercase letters, digits and hyphens.
    pub pool: String,
    /// Marks the machines of this pool at the provider. It is the pool's name, a hyphen and six
    /// random hexadecimal digits, so two clusters can share an account.
    pub owner: String,
    /// The pool's `--option` values.
    pub options: BTreeMap<String, String>,
    /// An existing private directory for this pool, on the controller's host.
    pub directory: PathBuf,
    /// The path of the controller's own `allot` binary.
    pub allot: PathBuf,
    /// For `check` and `start`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<ProviderMachine>,
    /// For `stop`: the provider's id of the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

/// A machine to start.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ProviderMachine {
    /// [`ProviderRequest::owner`], a hyphen and a number.
    pub name: String,
    /// The agent's cores, rounded up.
    pub cpus: u64,
    /// Its memory.
    pub mem_mib: u64,
    /// Its disk; 0 if the pool sets none.
    pub disk_mib: u64,
    /// Its GPUs.
    pub gpus: u64,
    /// How long the agent runs at most, from its own start.
    pub lifetime_secs: Option<u64>,
    /// The arguments of `allot`, starting with `agent`. The provider adds `--work-dir DIR`, and
    /// `--join FILE` if there is a token.
    pub arguments: Vec<String>,
    /// The single-use join token of a secured cluster. It must never appear in a command line.
    pub token: Option<String>,
}

/// The output of every verb. Empty output counts as `{}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderResponse {
    /// From `start`: the provider's id of the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// From `list`, where it is required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machines: Option<Vec<ListedMachine>>,
}

/// A machine that the provider knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedMachine {
    /// The ID to pass to `stop`.
    pub id: String,
    /// [`ProviderMachine::name`].
    pub name: String,
    /// Its state.
    pub state: ListedMachineState,
    /// Why it is queued or has failed, in the provider's words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The state of a listed machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ListedMachineState {
    /// It waits for resources.
    Queued,
    /// It is booting or running.
    Running,
    /// It has ended or will never run. The controller shows the reason and calls `stop`, which
    /// removes it from the list.
    Ended,
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    ListedMachine as Listed, ListedMachineState as State, ProviderMachine as Machine,
    ProviderRequest as Request, ProviderResponse as Response, ProviderVerb as Verb,
};
