//! The cgroup operations of the launch path by themselves, for `agent/benches/cgroups.rs`.

use super::super::protocol::messages::{LaunchRequest, LauncherSetup};
use super::ActiveIsolators;
use crate::isolation::Isolator;

/// The cpu, memory and pids isolators of an agent without tasks.
#[doc(hidden)]
#[derive(Debug)]
pub struct CgroupTrial(ActiveIsolators);

impl CgroupTrial {
    /// Creates the groups of an agent called `agent`.
    ///
    /// # Errors
    /// Why an isolator is unavailable.
    pub fn new(agent: &str) -> Result<Self, String> {
        let wanted = [
            Isolator::CgroupsCpu,
            Isolator::CgroupsMem,
            Isolator::CgroupsPids,
        ];
        let set_up = LauncherSetup {
            agent: agent.to_owned(),
            isolators: wanted.map(|one| one.name().to_owned()).into(),
            ..Default::default()
        };
        let (isolators, found) = ActiveIsolators::set_up(&set_up, &Default::default());
        let trial = Self(isolators);
        let missing = found.into_iter().find_map(|one| one.missing);
        missing.map_or(Ok(trial), Err)
    }

    /// Creates and limits a container's cgroups, reads its memory statistics, and removes them.
    /// With `reuse`, keeps them for the next container if the kernel allows that.
    ///
    /// # Errors
    /// The operation that the kernel rejected.
    pub fn run(&mut self, container: &str, reuse: bool) -> Result<(), String> {
        let launch = LaunchRequest {
            name: container.to_owned(),
            cpus_milli: 1000,
            memory_bytes: 64 << 20,
            pids_max: 4096,
            ..Default::default()
        };
        let mut spec = super::IsolationSpec::default();
        for isolator in &mut self.0.active {
            isolator
                .isolate(&launch, &mut spec)
                .map_err(|error| error.to_string())?;
        }
        let group = self.0.host.cgroups.create(container, &spec, reuse);
        let group = group.map_err(|error| error.to_string())?;
        let group = group.ok_or("there is no cgroup hierarchy")?;
        group.memory_report().ok_or("there is no memory cgroup")?;
        self.0.cleanup(container);
        match self
            .0
            .keep_for_reuse(group)
            .is_none_or(|mut group| group.remove())
        {
            true => Ok(()),
            false => Err(format!("the cgroup {container} cannot be removed")),
        }
    }
}

impl Drop for CgroupTrial {
    fn drop(&mut self) {
        self.0.tear_down();
    }
}
