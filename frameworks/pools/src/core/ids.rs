//! The identifiers that the controller shares with providers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identifies a pool at its provider. A new pool with the same name gets another one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PoolOwnerId(pub String);

/// The id that a provider gave to a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProviderMachineId(pub String);

impl fmt::Display for PoolOwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for ProviderMachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
