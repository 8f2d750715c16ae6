//! Changes the resources of a running container when its executor receives a task or one of its
//! tasks terminates.
//!
//! CPU shares change immediately. As in Mesos, the memory limit only grows: an executor frees a
//! task's memory at its own pace and must not be killed for that.

use super::super::protocol::messages::{LaunchRequest, ResizeRequest};
use super::ActiveIsolators;
use super::cgroups::ContainerCgroups;
use super::controller::Controller;
use super::spec::IsolationSpec;
use crate::isolation::Isolator;

impl ActiveIsolators {
    /// Changes a container's limits. A setting that the kernel rejects keeps its old value.
    pub(in super::super) fn resize(
        &mut self,
        resize: &ResizeRequest,
        group: Option<&mut ContainerCgroups>,
    ) {
        let Some(group) = group else {
            return;
        };
        let launch = LaunchRequest {
            name: group.name(),
            cpus_milli: resize.cpus_milli,
            memory_bytes: resize.memory_bytes,
            ..Default::default()
        };
        let mut spec = IsolationSpec::default();
        for isolator in &mut self.active {
            let resizes = [Isolator::CgroupsCpu, Isolator::CgroupsMem];
            if resizes.contains(&isolator.isolator()) {
                let _ = isolator.isolate(&launch, &mut spec);
            }
        }
        let grows = group.grow(resize.memory_bytes);
        // On v1, the combined memory and swap limit is last in the list but must be raised first.
        for setting in spec.settings.iter().rev() {
            if setting.controller() != Controller::Memory || grows {
                group.change(setting);
            }
        }
    }
}
