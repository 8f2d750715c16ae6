//! Measures starvation. A framework *starves* while one of its tasks would fit into the unused
//! resources of some machine, whether free, offered to another framework or held for one.
//!
//! Starvation of seconds comes from waiting for offer responses or for the framework's own filters
//! to expire. Starvation of minutes means that others are unreasonably preferred.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::{AgentId, Resources, Timestamp};

use crate::world::SimWorld;

/// The starvation observed so far, per framework.
#[derive(Debug, Default)]
pub(super) struct StarvationTracker {
    frameworks: Vec<FrameworkStarvation>,
}

#[derive(Debug, Clone, Copy, Default)]
struct FrameworkStarvation {
    since: Option<Timestamp>,
    longest: Duration,
}

impl StarvationTracker {
    /// Samples the current state of all frameworks.
    pub(super) fn sample(&mut self, world: &SimWorld) {
        let now = world.now();
        let mut unused: BTreeMap<AgentId, Resources> = world.machines().collect();
        for tenant in world.tenants() {
            for (agent, used) in tenant.used_on() {
                if let Some(left) = unused.get_mut(agent) {
                    left.subtract(used);
                }
            }
        }
        self.frameworks
            .resize(world.tenants().count(), FrameworkStarvation::default());
        for (starving, tenant) in self.frameworks.iter_mut().zip(world.tenants()) {
            let fits = unused.values().any(|left| tenant.would_use(left));
            let since = starving.since.unwrap_or(now);
            starving.longest = starving.longest.max(now.since(since));
            starving.since = fits.then_some(since);
        }
    }

    /// The longest time that the framework starved.
    pub(super) fn longest(&self, framework: usize) -> Option<Duration> {
        self.frameworks.get(framework).map(|f| f.longest)
    }
}
