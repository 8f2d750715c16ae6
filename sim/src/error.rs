//! Errors of a simulation.

use std::error::Error;

use allotment_allocator::modules::ModuleError;
use allotment_types::role::RoleError;
use allotment_types::{IdError, Role};

/// A check that failed during a simulation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{description}")]
#[non_exhaustive]
pub struct BrokenInvariant {
    /// The invariant, with the values that break it.
    pub description: String,
}

/// Creates a [`BrokenInvariant`] from the arguments of `format!`.
macro_rules! broken {
    ($($arguments:tt)+) => {
        $crate::error::BrokenInvariant {
            description: format!($($arguments)+),
        }
    };
}
pub(crate) use broken;

/// Why a simulation could not start or finish.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SimulationError {
    #[error(transparent)]
    Invariant(#[from] BrokenInvariant),
    #[error(transparent)]
    Role(#[from] RoleError),
    #[error(transparent)]
    Id(#[from] IdError),
    #[error(transparent)]
    Session(#[from] allotment_framework_sdk::ConfigError),
    #[error("{error}{}", cause_of(.error))]
    Module { error: ModuleError },
    #[error(
        "allocation module {module:?} does not enforce quotas, but role {role} has a limit or a \
         guarantee; remove them or choose another module"
    )]
    QuotasNotEnforced { module: String, role: Role },
    #[error("the scenario must have one group of frameworks")]
    NotOneGroup,
    #[error("the machines cannot be divided into {parts} equal parts")]
    IndivisibleMachines { parts: usize },
}

fn cause_of(error: &ModuleError) -> String {
    let cause = error.source().map(|cause| format!(": {cause}"));
    cause.unwrap_or_default()
}
