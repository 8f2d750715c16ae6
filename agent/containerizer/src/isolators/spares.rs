//! The cgroups of terminated containers, kept briefly for reuse.
//!
//! On cgroups v1, creating and removing a container's cgroups costs the kernel about half a
//! millisecond, a fifth of a short task. So cgroups that a container left unmodified wait for the
//! next container with the same limits and are renamed for it. v2 cannot rename a cgroup, but a
//! container needs only one there.
//!
//! All that remains of the previous container is page cache that is still charged to them: at most
//! [`RESIDUAL_BYTES_MAX`], which the kernel reclaims before a limit is hit.

use std::fs;
use std::path::PathBuf;

use super::CgroupVersion;
use super::cgroups::ContainerCgroups;
use super::controller::{CgroupSetting, Controller};
use super::hierarchy::read;
use super::spec::IsolationSpec;

/// The maximum number of spare cgroup sets.
const SPARES_MAX: usize = 256;
/// How many launcher retries a spare is kept for: about one second.
const IDLE_RETRIES_MAX: u32 = 20;
/// The most memory that may still be charged to a spare cgroup. The kernel charges 256 KiB for each
/// core in advance.
const RESIDUAL_BYTES_MAX: u64 = 2 << 20;
/// The remaining charge must also not exceed the limit divided by this.
const RESIDUAL_LIMIT_DIVISOR: u64 = 16;

/// Cgroups that have no container.
#[derive(Debug, Default)]
pub(super) struct SpareCgroups {
    /// The spares, newest last, each with the number of retries that it has waited.
    waiting: Vec<(ContainerCgroups, u32)>,
}

impl SpareCgroups {
    pub(super) const fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Keeps the cgroups of a terminated container. Returns them if they are not kept.
    pub(super) fn keep(&mut self, group: ContainerCgroups) -> Option<ContainerCgroups> {
        if self.waiting.len() >= SPARES_MAX || !group.is_clean() {
            return Some(group);
        }
        self.waiting.push((group, 0));
        None
    }

    /// Takes spare cgroups with exactly the settings of `spec` and renames them for `container`. The
    /// successor of a container takes only that one's, because the others' roots need theirs.
    pub(super) fn take(
        &mut self,
        container: &str,
        spec: &IsolationSpec,
    ) -> Option<ContainerCgroups> {
        let previous = spec.previous_container.as_ref();
        let fits = |(group, _): &(ContainerCgroups, u32)| {
            group.settings == spec.settings && previous.is_none_or(|name| group.name() == *name)
        };
        let found = self.waiting.iter().rposition(fits)?;
        let (mut group, _) = self.waiting.remove(found);
        if group.rename(container) {
            return Some(group);
        }
        // Anything that cannot be removed now is removed with this agent's leftovers at the latest.
        group.remove();
        None
    }

    /// Removes the spares that have been idle too long. Returns those that the kernel cannot
    /// remove.
    pub(super) fn trim(&mut self) -> Vec<ContainerCgroups> {
        let mut not_removed = Vec::new();
        let waiting = std::mem::take(&mut self.waiting);
        for (mut group, n_retries) in waiting {
            if n_retries + 1 < IDLE_RETRIES_MAX {
                self.waiting.push((group, n_retries + 1));
            } else if !group.remove() {
                not_removed.push(group);
            }
        }
        not_removed
    }
}

/// Whether a container with this isolation can neither modify its cgroups nor create child cgroups.
pub(super) fn protects_cgroups(spec: &IsolationSpec) -> bool {
    let hardening = &spec.hardening;
    let as_root = hardening.sys_read_only && hardening.denies_sys_admin();
    let as_user = !hardening.sys_read_only && hardening.no_new_privs;
    spec.mounts.is_some() && (as_root || as_user)
}

/// Whether cgroups with these settings may be reused. Cpusets may not, because they change while in
/// use.
pub(super) fn is_reusable(version: CgroupVersion, settings: &[CgroupSetting]) -> bool {
    let is_steady = |setting: &CgroupSetting| setting.controller() != Controller::Cpuset;
    version == CgroupVersion::V1 && settings.iter().all(is_steady)
}

impl ContainerCgroups {
    /// Whether the cgroups have no processes and almost no charged memory.
    fn is_clean(&self) -> bool {
        let has_no_tasks =
            |(_, path): &(_, PathBuf)| read(path, "tasks").is_some_and(|t| t.is_empty());
        // Every process joins all of the cgroups, and reading one counter is cheaper than a process
        // list for each.
        let is_empty = || {
            let mut indexes = (0..self.paths.len()).rev();
            match indexes.find_map(|index| self.read_number((index, "pids.current"))) {
                Some(processes) => processes == 0,
                None => self.paths.iter().all(has_no_tasks),
            }
        };
        self.is_reusable
            && is_empty()
            && self
                .memory_index()
                .is_none_or(|index| self.has_low_charge(index))
    }

    /// Whether little memory is charged to the cgroup. Also resets its peak counters.
    fn has_low_charge(&self, index: usize) -> bool {
        let charged = self.read_number((index, "memory.usage_in_bytes"));
        let residual_max = RESIDUAL_BYTES_MAX.min(self.limit_bytes / RESIDUAL_LIMIT_DIVISOR);
        // Not every kernel counts swap.
        let _ = self.reset((index, "memory.memsw.max_usage_in_bytes"));
        charged.is_some_and(|bytes| bytes <= residual_max)
            && self.reset((index, "memory.max_usage_in_bytes")).is_ok()
    }

    /// Renames the cgroups for another container. Returns false if the kernel rejects any rename.
    fn rename(&mut self, container: &str) -> bool {
        self.previous_container = Some(self.name());
        self.files.keep();
        let paths = self.paths.iter_mut().chain(&mut self.memory);
        let mut renamed = Vec::new();
        for (_, path) in paths {
            let new = path.with_file_name(container);
            // The memory cgroup is listed twice.
            if !renamed.contains(&new) && fs::rename(&*path, &new).is_err() {
                return false;
            }
            renamed.push(new.clone());
            *path = new;
        }
        true
    }
}
