//! The changes that a lifecycle makes to the launch of a container.

use std::net::{IpAddr, Ipv4Addr};

use allotment_proto::allot;
use allotment_types::{ResourceName, Resources};

use super::super::launch::{self, ContainerLaunch};
use super::super::sandbox::ContainerId;

/// One attempt to run a task with a lifecycle. Each has a container of its own, and all share the
/// sandbox of the first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchAttempt {
    /// The task's container, also in the launch of a further program inside it.
    pub container: ContainerId,
    /// The program has run before, so its files are already fetched.
    pub is_restart: bool,
    /// The sandbox has the output of the previous run, which must be kept.
    pub rotates_logs: bool,
    /// The launch fails if the user inside the container is root.
    pub non_root: bool,
    /// The placeholder text that is replaced with the task's address.
    pub address_placeholder: Option<String>,
}

impl LaunchAttempt {
    pub(in super::super) fn first(wire: &allot::Lifecycle, container: &ContainerId) -> Self {
        Self {
            container: container.clone(),
            is_restart: false,
            rotates_logs: false,
            non_root: wire.non_root(),
            address_placeholder: wire.address_placeholder.clone(),
        }
    }
}

impl ContainerLaunch {
    /// The task's or executor's own container, above any nested ones.
    pub(crate) fn top_container(&self) -> &ContainerId {
        let attempt = self.attempt.as_ref();
        attempt.map_or(&self.sandbox.container, |attempt| &attempt.container)
    }

    /// Replaces the address placeholder. A task without an address has only loopback.
    pub(in super::super) fn fill_in_address(&mut self, address: Option<IpAddr>) {
        let attempt = self.attempt.as_ref();
        let Some(placeholder) =
            attempt.and_then(|current_attempt| current_attempt.address_placeholder.as_deref())
        else {
            return;
        };
        let address = address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let image_arguments = self.image.iter_mut().flat_map(|image| {
            let words = image.entrypoint.iter_mut().chain(&mut image.arguments);
            words.flatten()
        });
        let values = self.environment.iter_mut().map(|(_, value)| value);
        let texts = values.chain(&mut self.argv).chain(image_arguments);
        for text in texts.filter(|text| text.contains(placeholder)) {
            *text = text.replace(placeholder, &address.to_string());
        }
    }

    /// Sizes the container of an INIT task that has no resources of its own.
    pub(super) fn borrow_resources(&mut self, borrowed: &Resources) {
        self.resources =
            borrowed.filter(|name, _| [ResourceName::CPUS, ResourceName::MEM].contains(name));
        let memory_bytes = launch::memory_bytes(borrowed);
        match &mut self.confinement.memory_request_bytes {
            // The task has a memory limit of its own.
            Some(request) => *request = memory_bytes.min(self.memory_bytes),
            None => self.memory_bytes = memory_bytes,
        }
        self.confinement.revocable = borrowed.has_revocable_cpus();
    }
}
