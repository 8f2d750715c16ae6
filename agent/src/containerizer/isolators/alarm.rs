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

use super::cgroups::{Group, Short};
use super::controller::{Controller, write_existing};
use super::{Isolators, Version, memory};

/// Counts the OOM notifications of one cgroup. It uses no thread, because the launcher forks and
/// must stay single-threaded.
#[derive(Debug)]
struct Ear {
    event: EventFd,
    n: u64,
}

impl Ear {
    fn of(group: &Path) -> io::Result<Self> {
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        let event = EventFd::from_value_and_flags(0, flags)?;
        let control = fs::File::open(group.join("memory.oom_control"))?;
        let order = format!("{} {}", event.as_raw_fd(), control.as_raw_fd());
        write_existing(&group.join("cgroup.event_control"), &order)?;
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
pub(super) struct Above(Option<Ear>);

impl Above {
    fn count(&mut self) -> u64 {
        self.0.as_mut().map_or(0, Ear::count)
    }
}

/// The OOM notifications of one container. Its descriptor is readable when one is pending.
#[derive(Debug)]
pub(in super::super) struct Alarm {
    ear: Ear,
    /// The number of ancestor notifications when monitoring started.
    above: u64,
    /// The cause of an OOM kill before monitoring started, as far as the cgroup's counters show.
    before: Option<Short>,
}

impl AsFd for Alarm {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ear.event.as_fd()
    }
}

impl Isolators {
    /// Starts monitoring a container's memory limit; `None` if no monitoring is needed.
    pub(in super::super) fn alarm(&mut self, group: &Group) -> io::Result<Option<Alarm>> {
        let Some((Version::V1, path)) = &group.memory else {
            return Ok(None);
        };
        if self.above.0.is_none() {
            let ours = self.host.cgroups.root_of(Controller::Memory);
            // If this fails, every notification is attributed to the container.
            self.above.0 = Ear::of(ours).ok();
        }
        let above = self.above.count();
        let ear = Ear::of(path)?;
        let before = memory::short(Version::V1, path);
        Ok(Some(Alarm { ear, above, before }))
    }

    /// Whether the container or the machine ran out of memory when the kernel killed one of the
    /// container's processes.
    pub(in super::super) fn who_was_short(&mut self, alarm: &mut Alarm) -> Short {
        if let Some(short) = alarm.before {
            return short;
        }
        if self.is_own(alarm) {
            Short::Container
        } else {
            Short::Machine
        }
    }

    /// Whether the limit of the container itself was hit.
    pub(in super::super) fn is_own(&mut self, alarm: &mut Alarm) -> bool {
        // Read in this order, because the kernel notifies ancestors before descendants.
        let heard = alarm.ear.count();
        heard > self.above.count().saturating_sub(alarm.above)
    }
}
