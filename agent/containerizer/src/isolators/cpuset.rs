//! `cgroups/cpuset`: tasks that request whole cores get exclusive cores; all others share the rest.
//!
//! Not a default: the agent must offer no more cpus than there are cores, and a launch may have to
//! move every sharing container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use super::super::protocol::messages::LaunchRequest;
use super::controller::Controller;
use super::error::{IsolateError, IsolatorProbeError};
use super::{CgroupSetting, CgroupVersion, Isolate, IsolationSpec, IsolatorHost, cgroup_ops};
use crate::isolation::Isolator;

type Cores = BTreeSet<u32>;

#[derive(Debug, Default)]
pub(super) struct Cpuset {
    /// This agent's cgroup, the parent of the containers' cgroups.
    root: PathBuf,
    version: Option<CgroupVersion>,
    memory_nodes: String,
    /// Revocable containers run on all cores, including those that others own.
    all_cores: Cores,
    cores: CorePool,
}

/// The assignment of cores to containers. The `sharing` containers run on all `free` cores.
#[derive(Debug, Default)]
struct CorePool {
    free: Cores,
    exclusive: BTreeMap<String, Cores>,
    sharing: BTreeSet<String>,
}

impl CorePool {
    /// Assigns cores to a new container.
    fn assign(&mut self, container: &str, cpus_milli: u64) -> Result<Cores, IsolateError> {
        let whole_cpus = cpus_milli / 1000;
        if whole_cpus == 0 || !cpus_milli.is_multiple_of(1000) {
            if self.free.is_empty() {
                return Err(IsolateError::NoSharedCore);
            }
            self.sharing.insert(container.to_owned());
            return Ok(self.free.clone());
        }
        let wanted = usize::try_from(whole_cpus).unwrap_or(usize::MAX);
        // Containers that share cores need at least one to run on.
        let n_reserved = usize::from(!self.sharing.is_empty());
        if self.free.len() < wanted.saturating_add(n_reserved) {
            return Err(IsolateError::TooFewCores {
                wanted,
                available: self.free.len().saturating_sub(n_reserved),
            });
        }
        // Assign the highest cores first, because the kernel does its own work on core 0.
        let cores: Cores = self.free.iter().rev().take(wanted).copied().collect();
        self.free.retain(|core| !cores.contains(core));
        self.exclusive.insert(container.to_owned(), cores.clone());
        Ok(cores)
    }

    /// Releases a container's cores. Returns whether it had exclusive ones.
    fn release(&mut self, container: &str) -> bool {
        self.sharing.remove(container);
        let Some(cores) = self.exclusive.remove(container) else {
            return false;
        };
        self.free.extend(cores);
        true
    }
}

impl Isolate for Cpuset {
    fn isolator(&self) -> Isolator {
        Isolator::CgroupsCpuset
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let (version, location) = host.cgroups.add(Controller::Cpuset)?;
        self.version = Some(version);
        self.root = host.cgroups.root_of(Controller::Cpuset).to_owned();
        // On v1 the configured values are the effective ones. On v2 they may not be available, so
        // read the effective files.
        let suffix = if version == CgroupVersion::V1 {
            ""
        } else {
            ".effective"
        };
        let read_cpuset = |resource| {
            let file = self.root.join(format!("cpuset.{resource}{suffix}"));
            fs::read_to_string(&file)
                .map_err(|error| IsolatorProbeError::Read { path: file, error })
        };
        let cpus = read_cpuset("cpus")?;
        let memory_nodes = read_cpuset("mems")?;
        self.memory_nodes = memory_nodes.trim().to_owned();
        self.all_cores = parse(&cpus);
        self.cores.free.clone_from(&self.all_cores);
        if self.cores.free.is_empty() {
            return Err(IsolatorProbeError::EmptyCpuset { cpus });
        }
        Ok(format!(
            "exclusive cores from {} on request ({location})",
            cpus.trim()
        ))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let n_free_before = self.cores.free.len();
        let cores = if launch.is_revocable() {
            self.all_cores.clone()
        } else {
            self.cores.assign(&launch.name, launch.cpus_milli)?
        };
        if self.cores.free.len() != n_free_before {
            self.update_shared_cpusets();
        }
        if self.version == Some(CgroupVersion::V1) {
            spec.settings
                .push(CgroupSetting::MemoryNodes(self.memory_nodes.clone()));
        }
        spec.settings
            .push(CgroupSetting::Cores(format_cores(&cores)));
        Ok(())
    }

    fn cleanup(&mut self, container: &str) {
        if self.cores.release(container) {
            self.update_shared_cpusets();
        }
    }
}

impl Cpuset {
    /// Moves the containers without exclusive cores to the cores that are free now.
    fn update_shared_cpusets(&self) {
        let cores = CgroupSetting::Cores(format_cores(&self.cores.free));
        for container in &self.cores.sharing {
            // A container that is exiting may no longer have a cgroup.
            let _ = cgroup_ops::update(&cores, CgroupVersion::V1, &self.root.join(container));
        }
    }
}

/// Parses a list in the kernel's notation, such as `0-3,7`.
fn parse(list: &str) -> Cores {
    let range = |part: &str| -> Option<std::ops::RangeInclusive<u32>> {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
    };
    list.split(',').filter_map(range).flatten().collect()
}

fn format_cores(cores: &Cores) -> String {
    let numbers: Vec<String> = cores.iter().map(ToString::to_string).collect();
    numbers.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(cores: &str) -> CorePool {
        CorePool {
            free: parse(cores),
            ..CorePool::default()
        }
    }

    #[test]
    fn whole_cores_are_owned_and_the_rest_is_shared() {
        let mut pool = pool("0-3\n");
        assert_eq!(pool.assign("a", 2000).unwrap(), parse("2-3"));
        assert_eq!(pool.assign("b", 500).unwrap(), parse("0-1"));
        // One core must remain for the sharing containers.
        assert_eq!(pool.assign("c", 1000).unwrap(), parse("1"));
        assert!(
            pool.assign("d", 1000)
                .unwrap_err()
                .to_string()
                .contains("1 exclusive cores")
        );
        assert!(pool.release("a"));
        assert_eq!(pool.assign("e", 1500).unwrap(), parse("0,2-3"));
        assert!(!pool.release("e"));
    }

    #[test]
    fn exclusive_cores_are_not_shared() {
        let mut pool = pool("0,1");
        pool.assign("a", 2000).unwrap();
        assert!(pool.assign("b", 100).is_err());
    }
}
