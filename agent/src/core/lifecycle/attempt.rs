//! The changes that a lifecycle makes to the launch of a container.

use allotment_containerizer::spec::LaunchAttempt;
use allotment_proto::allot;
use allotment_types::{ResourceName, Resources};

use super::super::launch::{self, ContainerLaunch};
use super::super::sandbox::ContainerId;

pub(in super::super) fn first_attempt(
    wire: &allot::Lifecycle,
    container: &ContainerId,
) -> LaunchAttempt {
    LaunchAttempt {
        container: container.clone(),
        is_restart: false,
        rotates_logs: false,
        non_root: wire.non_root(),
        address_placeholder: wire.address_placeholder.clone(),
    }
}

/// Sizes the container of an INIT task that has no resources of its own.
pub(super) fn borrow_resources(launch: &mut ContainerLaunch, borrowed: &Resources) {
    launch.resources =
        borrowed.filter(|name, _| [ResourceName::CPUS, ResourceName::MEM].contains(name));
    let memory_bytes = launch::memory_bytes(borrowed);
    match &mut launch.confinement.memory_request_bytes {
        // The task has a memory limit of its own.
        Some(request) => *request = memory_bytes.min(launch.memory_bytes),
        None => launch.memory_bytes = memory_bytes,
    }
    launch.confinement.revocable = borrowed.has_revocable_cpus();
}
