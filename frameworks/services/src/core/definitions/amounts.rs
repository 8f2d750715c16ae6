//! The resource requests and limits of a container or an executor.

use std::collections::BTreeMap;

use allotment_types::{Fixed, ResourceName, Resources};
use serde::{Deserialize, Serialize};

use crate::core::app::amount;

/// A resource request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedAmounts {
    /// Cores.
    #[serde(with = "amount")]
    pub cpus: Fixed,
    /// Memory in MiB.
    #[serde(with = "amount")]
    pub mem: Fixed,
    /// Disk in MiB.
    #[serde(with = "amount")]
    pub disk: Fixed,
    /// Absent for an executor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
}

impl RequestedAmounts {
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

    /// The sum of both requests.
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

    /// The request as offer resources.
    pub fn resources(self) -> Resources {
        let scalars =
            Resources::cpus_mem(self.cpus, self.mem).with_scalar(ResourceName::DISK, self.disk);
        match self.gpus {
            None | Some(0) => scalars,
            Some(gpus) => scalars.with_scalar(ResourceName::GPUS, Fixed::units(gpus.into())),
        }
    }
}

/// `resourceLimits`, by the resource's name.
pub type AppResourceLimits = BTreeMap<String, AppResourceLimit>;

/// How much a container may use while the agent has spare capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AppResourceLimit {
    /// No limit.
    Unlimited,
    /// Cores or MiB.
    #[serde(untagged)]
    Of(#[serde(with = "amount")] Fixed),
}

impl AppResourceLimit {
    /// The limit as Mesos encodes it.
    pub fn as_f64(self) -> f64 {
        match self {
            Self::Unlimited => f64::INFINITY,
            Self::Of(amount) => amount.as_f64(),
        }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    AppResourceLimit as Limit, AppResourceLimits as Limits, RequestedAmounts as Amounts,
};
