//! Revocable `cpus`, the one resource that agents oversubscribe.

use super::{Fixed, Lot, ResourceName, ResourceValue, Resources};

fn is_revocable_cpu(name: &ResourceName, lot: &Lot) -> bool {
    lot.is_revocable() && *name == ResourceName::CPUS
}

impl Resources {
    /// This many revocable cores and nothing else.
    pub fn from_revocable_cpus(cpus: Fixed) -> Self {
        let lot = Lot::PLAIN.with(|lot| lot.revocable = true);
        Self::EMPTY.with(ResourceName::CPUS, lot, ResourceValue::Scalar(cpus))
    }

    /// The number of revocable cores.
    pub fn revocable_cpus(&self) -> Fixed {
        self.filter(is_revocable_cpu).cpus()
    }

    /// Whether any core is revocable.
    pub fn has_revocable_cpus(&self) -> bool {
        self.iter()
            .any(|(name, lot, _)| is_revocable_cpu(name, lot))
    }

    /// Everything except revocable cores.
    #[must_use]
    pub fn without_revocable_cpus(&self) -> Self {
        self.filter(|name, lot| !is_revocable_cpu(name, lot))
    }
}
