//! The part of a launch that only a task with a lifecycle has.

use std::net::{IpAddr, Ipv4Addr};

use super::launch::ContainerLaunch;
use super::sandbox::ContainerId;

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

impl ContainerLaunch {
    /// The task's or executor's own container, above any nested ones.
    #[doc(hidden)]
    pub fn top_container(&self) -> &ContainerId {
        let attempt = self.attempt.as_ref();
        attempt.map_or(&self.sandbox.container, |attempt| &attempt.container)
    }

    /// Replaces the address placeholder. A task without an address has only loopback.
    #[doc(hidden)]
    pub fn fill_in_address(&mut self, address: Option<IpAddr>) {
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
}
