//! `cgroups/blkio`: a task's share of contended disk I/O, proportional to the cpus that it
//! requested.
//!
//! Not a default: it needs a disk scheduler that supports weights (BFQ on v1), and on v1 it costs
//! one more cgroup for each launch.

use super::super::protocol::messages::LaunchRequest;
use super::controller::{Controller, disk_weight};
use super::error::{IsolateError, IsolatorProbeError};
use super::{CgroupSetting, Isolate, IsolationSpec, IsolatorHost};
use crate::isolation::Isolator;

#[derive(Debug)]
pub(super) struct Blkio;

impl Isolate for Blkio {
    fn isolator(&self) -> Isolator {
        Isolator::CgroupsBlkio
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let (version, location) = host.cgroups.add(Controller::Blkio)?;
        let file = disk_weight(version);
        // Child cgroups have the file, but the root of a hierarchy may not.
        if !host.cgroups.has_file(Controller::Blkio, file) {
            host.cgroups.remove_controller(Controller::Blkio);
            return Err(IsolatorProbeError::NoDiskWeight { file });
        }
        Ok(format!("I/O weight proportional to cpus ({location})"))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        // 100 is the kernel's default weight: one core's worth.
        let weight = (launch.cpus_milli / 10).clamp(1, 1000);
        spec.settings.push(CgroupSetting::DiskWeight(weight));
        Ok(())
    }
}
