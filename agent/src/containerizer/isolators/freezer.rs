//! `cgroups/freezer`: processes are stopped before they are killed, so that a fork bomb cannot
//! outrun its end.
//!
//! On request only: a pid namespace ends as a whole, and on v2 every group freezes and dies by
//! itself (`cgroup.kill`). It serves agents without pid namespaces on v1.

use super::super::protocol::messages::Launch;
use super::controller::Controller;
use super::error::{IsolateError, IsolatorProbeError};
use super::{Host, Isolate, IsolationSpec, Version};
use crate::isolation::Isolator;

#[derive(Debug)]
pub(super) struct Freezer;

impl Isolate for Freezer {
    fn isolator(&self) -> Isolator {
        Isolator::CgroupsFreezer
    }

    fn probe(&mut self, host: &mut Host) -> Result<String, IsolatorProbeError> {
        let (version, at) = host.cgroups.add(Controller::Freezer)?;
        Ok(match version {
            Version::V1 => format!("containers are frozen before they are killed ({at})"),
            Version::V2 => format!("all processes of a container are killed at once ({at})"),
        })
    }

    fn isolate(&mut self, _launch: &Launch, _spec: &mut IsolationSpec) -> Result<(), IsolateError> {
        // The group itself is all there is to it.
        Ok(())
    }
}
