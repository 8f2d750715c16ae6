//! `linux/nnp`: neither set-user-id programs nor file capabilities give a task more privileges
//! (`no_new_privs`; Nomad's CVE-2019-14803).

use super::super::protocol::messages::LaunchRequest;
use super::super::sys;
use super::error::{IsolateError, IsolatorProbeError};
use super::{Isolate, IsolationSpec, IsolatorHost, namespaces};
use crate::isolation::Isolator;
use nix::sched::CloneFlags;

#[derive(Debug)]
pub(super) struct NoNewPrivileges {
    /// Containers with an image are exempt, unless they ask not to be.
    pub(super) exempts_images: bool,
}

impl Isolate for NoNewPrivileges {
    fn isolator(&self) -> Isolator {
        Isolator::LinuxNnp
    }

    fn probe(&mut self, _host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let trial = || sys::try_filter(None).map_or_else(|errno| errno as i32, |()| 0);
        namespaces::try_once(CloneFlags::empty(), trial)
            .map_err(|_| IsolatorProbeError::NoNewPrivsUnsupported)?;
        let except = match self.exempts_images {
            true => ", except in images",
            false => "",
        };
        Ok(format!("setuid programs gain no privileges{except}"))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        spec.hardening.no_new_privs |= !(self.exempts_images && launch.is_in_image());
        Ok(())
    }

    fn enter(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        self.isolate(launch, spec)
    }
}
