//! `cgroups/freezer`: freezes processes before killing them, so that a fork bomb cannot outrun the
//! kill.
//!
//! Not a default: a PID namespace is killed as a whole, and on v2 every cgroup can be frozen and
//! killed without a controller (`cgroup.kill`). It is for agents without PID namespaces on v1.

use super::super::protocol::messages::LaunchRequest;
use super::controller::Controller;
use super::error::{IsolateError, IsolatorProbeError};
use super::{CgroupVersion, Isolate, IsolationSpec, IsolatorHost};
use crate::isolation::Isolator;

#[derive(Debug)]
pub(super) struct Freezer;

impl Isolate for Freezer {
    fn isolator(&self) -> Isolator {
        Isolator::CgroupsFreezer
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let (version, location) = host.cgroups.add(Controller::Freezer)?;
        Ok(match version {
            CgroupVersion::V1 => {
                format!("containers are frozen before they are killed ({location})")
            }
            CgroupVersion::V2 => {
                format!("all processes of a container are killed at once ({location})")
            }
        })
    }

    fn isolate(
        &mut self,
        _launch: &LaunchRequest,
        _spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        // The cgroup needs no settings.
        Ok(())
    }
}
