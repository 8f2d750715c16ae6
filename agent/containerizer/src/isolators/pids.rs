//! `cgroups/pids`: confines a fork bomb to its task.

use super::super::protocol::messages::LaunchRequest;
use super::controller::Controller;
use super::error::{IsolateError, IsolatorProbeError};
use super::{CgroupSetting, Isolate, IsolationSpec, IsolatorHost};
use crate::isolation::Isolator;

#[derive(Debug)]
pub(super) struct Pids;

impl Isolate for Pids {
    fn isolator(&self) -> Isolator {
        Isolator::CgroupsPids
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let (_, location) = host.cgroups.add(Controller::Pids)?;
        Ok(format!("a limit on processes and threads ({location})"))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let requested = launch.confinement.as_ref().and_then(|c| c.pids_limit);
        let limit = launch.pids_max.min(requested.unwrap_or(u64::MAX));
        spec.settings.push(CgroupSetting::Processes(limit));
        Ok(())
    }
}
