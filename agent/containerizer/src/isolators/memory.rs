//! `cgroups/mem`: kills a task that exceeds its memory limit. The task's status reports the limit
//! and the usage.
//!
//! A cgroup's *protection* is v2's `memory.low`: memory that the kernel avoids reclaiming.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::super::protocol::messages::LaunchRequest;
use super::cgroups::{OomCause, subgroups};
use super::controller::Controller;
use super::error::{IsolateError, IsolatorProbeError};
use super::hierarchy::{parse_counter, read, read_number};
use super::{CgroupSetting, CgroupVersion, Isolate, IsolationSpec, IsolatorHost, cgroup_ops};
use crate::isolation::Isolator;
use crate::spec::Confinement;

#[derive(Debug, Default)]
pub(super) struct MemoryIsolator {
    version: Option<CgroupVersion>,
    /// This agent's cgroup, the parent of the containers' cgroups.
    root: PathBuf,
    /// The protected bytes of each container (v2). Loaded from the cgroups at the first launch,
    /// because earlier runs may have started containers.
    protected: Option<BTreeMap<String, u64>>,
}

impl Isolate for MemoryIsolator {
    fn isolator(&self) -> Isolator {
        Isolator::CgroupsMem
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let (version, location) = host.cgroups.add(Controller::Memory)?;
        self.version = Some(version);
        self.root = host.cgroups.root_of(Controller::Memory).to_owned();
        Ok(format!(
            "a hard limit; a task that exceeds it is killed ({location})"
        ))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let Some(version) = self.version else {
            return Ok(());
        };
        let confinement = launch.confinement.as_ref();
        let request = confinement.and_then(|c| c.memory_request_bytes);
        spec.memory_limit_bytes = Some(launch.memory_bytes);
        if version == CgroupVersion::V2
            && let Some(bytes) = protection(launch.memory_bytes, request)
        {
            self.protect(&launch.name, bytes);
        }
        let settings = settings(version, launch.memory_bytes, request);
        spec.settings.extend(settings);
        Ok(())
    }

    fn cleanup(&mut self, container: &str) {
        if let Some(protected) = &mut self.protected
            && protected.remove(container).is_some()
        {
            self.protect_ancestors();
        }
    }
}

impl MemoryIsolator {
    fn protect(&mut self, container: &str, bytes: u64) {
        let root = &self.root;
        let protected = self.protected.get_or_insert_with(|| {
            let groups = subgroups(root).into_iter();
            let name_and_protection = |group: PathBuf| {
                Some((
                    group.file_name()?.to_str()?.to_owned(),
                    read_protection(&group),
                ))
            };
            groups.filter_map(name_and_protection).collect()
        });
        let current = protected.entry(container.to_owned()).or_default();
        // An executor's limit never shrinks, and neither does its protection.
        *current = bytes.max(*current);
        self.protect_ancestors();
    }

    /// Sets each ancestor's protection to exactly the sum of its children's. A cgroup's protection
    /// only takes effect if its ancestors have it too.
    fn protect_ancestors(&self) {
        let sum = self.protected.iter().flatten().map(|(_, bytes)| bytes);
        let sum = sum.fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
        let protect = |group: &Path, bytes| {
            let _ = cgroup_ops::update(
                &CgroupSetting::MemoryRequestBytes(bytes),
                CgroupVersion::V2,
                group,
            );
        };
        protect(&self.root, sum);
        let Some(top) = self.root.parent() else {
            return;
        };
        let agents = subgroups(top);
        let total = || {
            let each = agents.iter().map(|agent| read_protection(agent));
            each.fold(0, u64::saturating_add)
        };
        // Another agent may change its part meanwhile, and its newer total must not stay replaced.
        // A lock is not an option, because any user could hold it.
        loop {
            let written = total();
            protect(top, written);
            if agents.len() < 2 || total() == written {
                break;
            }
        }
    }
}

/// The protected memory of a v2 cgroup, in bytes.
fn read_protection(group: &Path) -> u64 {
    read_number(group, "memory.low").unwrap_or(0)
}

/// The protected memory of a container on v2: its request, which defaults to its limit.
fn protection(limit_bytes: u64, request: Option<u64>) -> Option<u64> {
    let limit = (limit_bytes != Confinement::UNLIMITED).then_some(limit_bytes);
    request.or(limit)
}

/// The cgroup settings for a memory limit and request. `request` is set if it differs from the
/// limit.
///
/// Under memory pressure, v1 reclaims first from cgroups above their soft limit, and v2 spares
/// those below their protection.
fn settings(version: CgroupVersion, limit_bytes: u64, request: Option<u64>) -> Vec<CgroupSetting> {
    let mut settings = match version {
        // A new group has no limit.
        _ if limit_bytes == Confinement::UNLIMITED => Vec::new(),
        // No swapping past the limit.
        CgroupVersion::V1 => vec![
            CgroupSetting::MemoryBytes(limit_bytes),
            CgroupSetting::SwapBytes(limit_bytes),
        ],
        CgroupVersion::V2 => vec![
            CgroupSetting::MemoryBytes(limit_bytes),
            CgroupSetting::SwapBytes(0),
            // The kernel kills the whole cgroup. On v1 the launcher must do that.
            CgroupSetting::OomKillsGroup,
        ],
    };
    let request = match version {
        CgroupVersion::V1 => request,
        CgroupVersion::V2 => protection(limit_bytes, request),
    };
    settings.extend(request.map(CgroupSetting::MemoryRequestBytes));
    settings
}

/// The cgroup's limit in bytes; `None` if it does not belong to the memory controller.
pub(super) fn limit_bytes(version: CgroupVersion, group: &Path) -> Option<u64> {
    if !group.join("memory.stat").exists() {
        return None;
    }
    let limit = cgroup_ops::memory(version, group)
        .memory_stat()
        .limit_in_bytes;
    // The crate reports `max` as -1.
    Some(u64::try_from(limit).unwrap_or(Confinement::UNLIMITED))
}

/// The kernel invokes the OOM killer only for allocations of at most eight pages.
const OOM_ALLOCATION_BYTES_MAX: u64 = 32 << 10;

/// The cause of an OOM kill in the cgroup; `None` if there was no kill.
///
/// v1 does not report the cause directly. A cgroup that never reached its limit did not cause it,
/// and one that did may have been filled with page cache only. Monitoring the notifications
/// ([`super::oom`]) gives a definite answer.
pub(super) fn oom_cause(version: CgroupVersion, group: &Path) -> Option<OomCause> {
    oom_cause_in(&read(group, events_file(version))?, version, group)
}

/// The file that counts a cgroup's OOM kills.
pub(super) const fn events_file(version: CgroupVersion) -> &'static str {
    match version {
        CgroupVersion::V1 => "memory.oom_control",
        CgroupVersion::V2 => "memory.events",
    }
}

/// [`oom_cause`], given the text of the [`events_file`].
pub(super) fn oom_cause_in(events: &str, version: CgroupVersion, group: &Path) -> Option<OomCause> {
    classify_oom(parse_counter(events, "oom_kill"), || match version {
        CgroupVersion::V1 => {
            // Whichever of the two limits is reached first counts. Their failure counters are
            // unusable: Linux 6.18 leaves them at zero if both limits are equal.
            let controller = cgroup_ops::memory(version, group);
            let (memory, swap) = (controller.memory_stat(), controller.memswap());
            let limit = |bytes| u64::try_from(bytes).unwrap_or(0);
            is_reached(limit(memory.limit_in_bytes), memory.max_usage_in_bytes)
                || is_reached(limit(swap.limit_in_bytes), swap.max_usage_in_bytes)
        }
        CgroupVersion::V2 => parse_counter(events, "oom") != Some(0),
    })
}

/// Whether usage ever reached the limit. A limit of 0 means that the kernel has none.
const fn is_reached(limit_bytes: u64, peak_bytes: u64) -> bool {
    limit_bytes > 0 && peak_bytes.saturating_add(OOM_ALLOCATION_BYTES_MAX) > limit_bytes
}

/// Derives the cause from the number of OOM kills and whether the limit was reached.
fn classify_oom(kills: Option<u64>, reached: impl FnOnce() -> bool) -> Option<OomCause> {
    if kills? == 0 {
        return None;
    }
    Some(if reached() {
        OomCause::Container
    } else {
        OomCause::Machine
    })
}

/// The file with a cgroup's peak memory usage in bytes. v2 has it since Linux 5.19.
pub(super) const fn peak_file(version: CgroupVersion) -> &'static str {
    match version {
        CgroupVersion::V1 => "memory.max_usage_in_bytes",
        CgroupVersion::V2 => "memory.peak",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_above_the_request_leaves_the_request_as_the_soft_limit() {
        assert_eq!(
            settings(CgroupVersion::V1, 200, Some(100)),
            [
                CgroupSetting::MemoryBytes(200),
                CgroupSetting::SwapBytes(200),
                CgroupSetting::MemoryRequestBytes(100)
            ]
        );
        assert_eq!(
            settings(CgroupVersion::V2, Confinement::UNLIMITED, Some(100)),
            [CgroupSetting::MemoryRequestBytes(100)]
        );
        let settings = settings(CgroupVersion::V2, 200, None);
        assert!(settings.contains(&CgroupSetting::MemoryRequestBytes(200)));
    }

    #[test]
    fn a_kill_is_the_containers_fault_only_if_it_reached_its_limit() {
        assert_eq!(classify_oom(Some(1), || true), Some(OomCause::Container));
        assert_eq!(classify_oom(Some(1), || false), Some(OomCause::Machine));
        assert_eq!(classify_oom(Some(0), || true), None);
        assert!(is_reached(64 << 20, 64 << 20));
        assert!(!is_reached(64 << 20, 60 << 20));
        assert!(!is_reached(0, 0));
    }
}
