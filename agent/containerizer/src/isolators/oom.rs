//! Detects which memory limit was hit, from cgroup v1's OOM notifications.
//!
//! The kernel notifies every cgroup below the one whose limit was hit. So the agent's own cgroup is
//! monitored too: a notification that it also received came from an ancestor, and no container
//! caused it.

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

use nix::sys::eventfd::{EfdFlags, EventFd};

use super::cgroups::{ContainerCgroups, OomCause};
use super::controller::{Controller, write_existing};
use super::{ActiveIsolators, CgroupVersion, memory};

/// Counts the OOM notifications of one cgroup. It uses no thread, because the launcher forks and
/// must stay single-threaded.
#[derive(Debug)]
struct OomEventCounter {
    event: EventFd,
    n: u64,
}

impl OomEventCounter {
    fn register(group: &Path) -> io::Result<Self> {
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        let event = EventFd::from_value_and_flags(0, flags)?;
        let control = fs::File::open(group.join("memory.oom_control"))?;
        let registration = format!("{} {}", event.as_raw_fd(), control.as_raw_fd());
        write_existing(&group.join("cgroup.event_control"), &registration)?;
        Ok(Self { event, n: 0 })
    }

    /// The number of notifications so far.
    fn count(&mut self) -> u64 {
        self.n += self.event.read().unwrap_or(0);
        self.n
    }
}

/// The OOM notifications that came from cgroups above an agent's containers.
#[derive(Debug, Default)]
pub(super) struct AncestorOomEvents(Option<OomEventCounter>);

impl AncestorOomEvents {
    fn count(&mut self) -> u64 {
        self.0.as_mut().map_or(0, OomEventCounter::count)
    }
}

/// The OOM notifications of one container. Its descriptor is readable when one is pending.
#[derive(Debug)]
pub(in super::super) struct OomMonitor {
    events: OomEventCounter,
    /// The number of ancestor notifications when monitoring started.
    n_ancestor_events: u64,
    /// The cause of an OOM kill before monitoring started, as far as the cgroup's counters show.
    earlier_cause: Option<OomCause>,
}

impl AsFd for OomMonitor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.events.event.as_fd()
    }
}

impl ActiveIsolators {
    /// Starts monitoring a container's memory limit; `None` if no monitoring is needed.
    pub(in super::super) fn monitor_oom(
        &mut self,
        group: &ContainerCgroups,
    ) -> io::Result<Option<OomMonitor>> {
        let Some((CgroupVersion::V1, path)) = &group.memory else {
            return Ok(None);
        };
        if self.ancestor_ooms.0.is_none() {
            let agent_cgroup = self.host.cgroups.root_of(Controller::Memory);
            // If this fails, every notification is attributed to the container.
            self.ancestor_ooms.0 = OomEventCounter::register(agent_cgroup).ok();
        }
        let n_ancestor_events = self.ancestor_ooms.count();
        let events = OomEventCounter::register(path)?;
        let earlier_cause = memory::oom_cause(CgroupVersion::V1, path);
        Ok(Some(OomMonitor {
            events,
            n_ancestor_events,
            earlier_cause,
        }))
    }

    /// Whether the container or the machine ran out of memory when the kernel killed one of the
    /// container's processes.
    pub(in super::super) fn oom_cause(&mut self, monitor: &mut OomMonitor) -> OomCause {
        if let Some(cause) = monitor.earlier_cause {
            return cause;
        }
        if self.hit_own_limit(monitor) {
            OomCause::Container
        } else {
            OomCause::Machine
        }
    }

    /// Whether the limit of the container itself was hit.
    pub(in super::super) fn hit_own_limit(&mut self, monitor: &mut OomMonitor) -> bool {
        // Read in this order, because the kernel notifies ancestors before descendants.
        let n_events = monitor.events.count();
        n_events
            > self
                .ancestor_ooms
                .count()
                .saturating_sub(monitor.n_ancestor_events)
    }
}
