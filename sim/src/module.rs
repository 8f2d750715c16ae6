//! The allocation module of a simulated master, and its configuration.

use std::fmt;

use allotment_allocator::modules::DEFAULT;
use allotment_allocator::{Allocator, Amounts, Drf, ModuleConstructor, Modules, Quota};
use allotment_types::{Resources, Role};
use serde_json::Value;

use crate::error::SimulationError;

/// The weight and quota of one role.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct RoleSetting {
    pub(crate) role: Role,
    pub(crate) weight_thousandths: u64,
    pub(crate) quota: Quota,
}

/// An allocation module and its settings. Every new master builds its own instance.
#[derive(Clone, Default)]
pub(crate) struct AllocatorSetup {
    /// The module's factory, or `None` for the default module with default settings.
    make: Option<ModuleConstructor>,
    roles: Vec<RoleSetting>,
}

impl fmt::Debug for AllocatorSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.make.as_ref().map_or(DEFAULT, |_| "by name");
        f.debug_tuple("Module")
            .field(&name)
            .field(&self.roles)
            .finish()
    }
}

impl AllocatorSetup {
    /// Selects a module by its name and configuration.
    ///
    /// # Errors
    /// Fails with the list of known names, or with the problem in the configuration.
    pub(crate) fn new(
        name: &str,
        config: &Value,
        roles: Vec<RoleSetting>,
    ) -> Result<Self, SimulationError> {
        let make = Modules::default()
            .make(name, config)
            .map_err(|error| SimulationError::Module { error })?;
        Ok(Self {
            make: Some(make),
            roles,
        })
    }

    pub(crate) fn build(&self) -> Box<dyn Allocator> {
        let mut module: Box<dyn Allocator> = match &self.make {
            Some(make) => make(),
            None => Box::new(Drf::default()),
        };
        for setting in &self.roles {
            module.set_weight(&setting.role, setting.weight_thousandths);
            if setting.quota != Quota::default() {
                module.set_quota(&setting.role, setting.quota.clone());
            }
        }
        module
    }
}

/// The amounts of all scalar resources.
pub(crate) fn amounts(resources: Option<&Resources>) -> Amounts {
    let scalars = resources.into_iter().flat_map(Resources::scalars);
    scalars
        .map(|(name, amount)| (name.clone(), amount))
        .collect()
}
