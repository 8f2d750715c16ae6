//! What a container or an executor asks for, and what it may use beyond that.

use std::collections::BTreeMap;

use allotment_types::{Fixed, Name, Resources};
use serde::{Deserialize, Serialize};

use crate::core::app::amount;

/// What is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts {
    /// Cores.
    #[serde(with = "amount")]
    pub cpus: Fixed,
    /// MiB.
    #[serde(with = "amount")]
    pub mem: Fixed,
    /// MiB.
    #[serde(with = "amount")]
    pub disk: Fixed,
    /// Absent of an executor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
}

impl Amounts {
    /// Marathon's default for a container.
    pub const CONTAINER: Self = Self {
        cpus: Fixed::units(1),
        mem: Fixed::units(128),
        disk: Fixed::ZERO,
        gpus: Some(0),
    };

    /// Marathon's default for an executor.
    pub const EXECUTOR: Self = Self {
        cpus: Fixed::from_thousandths(100),
        mem: Fixed::units(32),
        disk: Fixed::units(10),
        gpus: None,
    };

    /// Both together.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.saturating_add(other.cpus),
            mem: self.mem.saturating_add(other.mem),
            disk: self.disk.saturating_add(other.disk),
            gpus: Some(
                self.gpus
                    .unwrap_or(0)
                    .saturating_add(other.gpus.unwrap_or(0)),
            ),
        }
    }

    /// As an offer holds them.
    pub fn resources(self) -> Resources {
        let scalars = Resources::cpus_mem(self.cpus, self.mem).with_scalar(Name::DISK, self.disk);
        match self.gpus {
            None | Some(0) => scalars,
            Some(gpus) => scalars.with_scalar(Name::GPUS, Fixed::units(gpus.into())),
        }
    }
}

/// `resourceLimits`, by the resource's name.
pub type Limits = BTreeMap<String, Limit>;

/// How much may be used while the agent has it to spare.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Limit {
    /// All there is.
    Unlimited,
    /// Cores or MiB.
    #[serde(untagged)]
    Of(#[serde(with = "amount")] Fixed),
}

impl Limit {
    /// As Mesos says it.
    pub fn as_f64(self) -> f64 {
        match self {
            Self::Unlimited => f64::INFINITY,
            Self::Of(amount) => amount.as_f64(),
        }
    }
}
