//! Counts over all definitions, so that a change of one app does not have to read the others.

use std::collections::BTreeMap;

use crate::core::app::AppDefinition;

#[derive(Debug, Default)]
pub(in crate::core) struct AppIndex {
    /// The number of uses of each service port.
    service_ports: BTreeMap<u16, u32>,
    /// The number of apps that have dependencies.
    n_dependent: usize,
}

impl AppIndex {
    pub(in crate::core) fn add(&mut self, app: &AppDefinition) {
        for port in app.service_ports() {
            *self.service_ports.entry(port).or_default() += 1;
        }
        self.n_dependent += usize::from(!app.dependencies.is_empty());
    }

    pub(super) fn remove(&mut self, app: &AppDefinition) {
        for port in app.service_ports() {
            match self.service_ports.get_mut(&port) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => drop(self.service_ports.remove(&port)),
            }
        }
        self.n_dependent -= usize::from(!app.dependencies.is_empty());
    }

    pub(super) fn n_uses(&self, service_port: u16) -> u32 {
        self.service_ports.get(&service_port).copied().unwrap_or(0)
    }

    pub(super) const fn has_dependencies(&self) -> bool {
        self.n_dependent > 0
    }
}
