//! `linux/capabilities`: limits root to the capabilities that programs in containers need, and
//! grants named capabilities on request, within the operator's limit.

use std::fs;

use super::super::protocol::messages::{LaunchRequest, LauncherSetup};
use super::super::sys;
use super::error::{IsolateError, IsolatorProbeError, LastCapabilityError};
use super::{Isolate, IsolationSpec, IsolatorHost};
use crate::isolation::{self, Isolator, capability_names};
use crate::spec::Confinement;

/// `CAP_SETPCAP`.
const SETPCAP: u64 = 1 << 8;

const NET_RAW: u64 = isolation::LinuxCapabilities::NET_RAW.bits();

/// The capabilities that have an effect in a container's user namespace: the default set,
/// `DAC_READ_SEARCH`, `SYS_PTRACE` and `SYS_ADMIN`.
const NAMESPACED: u64 = isolation::LinuxCapabilities::DEFAULT.bits() | 1 << 2 | 1 << 19 | 1 << 21;

/// What the hooks of GPUs may use, whatever tasks may: the default set, `DAC_READ_SEARCH`,
/// `SYS_PTRACE`, `SYS_ADMIN` and `MKNOD`. NVIDIA's hook creates namespaces and mounts `/proc`.
const OF_HOOKS: u64 = NAMESPACED | 1 << 27;

#[derive(Debug)]
pub(super) struct CapabilitiesIsolator {
    /// The most capabilities that tasks may gain.
    bounding: u64,
    /// The initial capabilities of a root task that requests none.
    effective: u64,
    /// The launcher's effective capabilities.
    launcher_effective: u64,
    /// The kernel's highest capability number.
    last_capability: u32,
    /// The launcher's bounding set.
    inherited: u64,
    /// Images get `NET_RAW` by default, if `bounding` has it.
    images_get_net_raw: bool,
}

impl CapabilitiesIsolator {
    pub(super) fn new(set_up: &LauncherSetup) -> Self {
        Self {
            bounding: set_up.bounding_capabilities,
            effective: set_up.effective_capabilities,
            launcher_effective: 0,
            last_capability: 0,
            inherited: set_up.bounding_capabilities | OF_HOOKS,
            images_get_net_raw: set_up.allow_privilege_escalation,
        }
    }

    /// The isolator for the root of a user namespace, which starts with all capabilities there.
    ///
    /// # Errors
    /// The reason for the failure.
    pub(super) fn in_user_namespace(set_up: &LauncherSetup) -> Result<Self, LastCapabilityError> {
        Ok(Self {
            launcher_effective: u64::MAX,
            last_capability: last_capability()?,
            inherited: u64::MAX,
            ..Self::new(set_up)
        })
    }

    fn for_launch(&self, launch: &LaunchRequest) -> Result<sys::TaskCapabilities, IsolateError> {
        let confinement = launch.confinement.as_ref();
        let requested = confinement.and_then(|c| c.effective_capabilities);
        let bounding = confinement.and_then(|c| c.bounding_capabilities);
        let allowed = self.bounding & self.launcher_effective;
        // It has no effect in a user namespace. But the kernel refuses to execute a `ping` whose
        // file capability is not in the bounding set, even though it could use an ICMP socket.
        let harmless = launch.id_map.as_ref().map_or(0, |_| NET_RAW);
        let ping = match self.images_get_net_raw && launch.is_in_image() {
            true => NET_RAW & allowed,
            false => 0,
        };
        let default = self.effective | ping | harmless;
        let default = default & bounding.unwrap_or(u64::MAX);
        let effective = requested.unwrap_or(default);
        let is_optional = confinement.is_some_and(|c| c.capabilities_are_optional);
        let (added, by_name) = match confinement.map_or(0, |c| c.added_capabilities) {
            Confinement::UNLIMITED => (allowed, 0),
            some if is_optional => (some & (allowed | harmless), 0),
            some => (some, some),
        };
        let dropped = confinement.map_or(0, |c| c.dropped_capabilities);
        // As in Docker, a task that drops all capabilities has only those that it adds.
        let effective = (effective & !dropped) | added;
        let bounding = bounding.map(|bounding| (bounding & !dropped) | added);
        // As in Mesos, if only one set is given, it is used for both.
        let bounding = bounding.unwrap_or(effective);
        let disallowed = (bounding | effective) & !allowed & !harmless;
        if disallowed != 0 {
            return Err(IsolateError::CapabilitiesNotAllowed {
                capabilities: disallowed,
            });
        }
        let ineffective = (requested.unwrap_or(0) | by_name) & !NAMESPACED;
        if launch.id_map.is_some() && ineffective != 0 {
            return Err(IsolateError::CapabilitiesIneffective {
                capabilities: ineffective,
            });
        }
        let is_root = launch.user.as_ref().is_none_or(|user| user.uid == 0);
        let ambient = if is_root {
            effective != bounding
        } else {
            requested.is_some_and(|requested| requested != 0)
        };
        Ok(sys::TaskCapabilities {
            bounding,
            effective,
            ambient,
            last: self.last_capability,
            // A user namespace starts with a full bounding set.
            inherited: if launch.id_map.is_some() {
                u64::MAX
            } else {
                self.inherited
            },
        })
    }
}

impl Isolate for CapabilitiesIsolator {
    fn isolator(&self) -> Isolator {
        Isolator::LinuxCapabilities
    }

    fn probe(&mut self, _host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let status =
            fs::read_to_string("/proc/self/status").map_err(|error| IsolatorProbeError::Read {
                path: "/proc/self/status".into(),
                error,
            })?;
        let effective_hex = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
        self.launcher_effective = effective_hex
            .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
            .ok_or(IsolatorProbeError::OwnCapabilities)?;
        if self.launcher_effective & SETPCAP == 0 {
            return Err(IsolatorProbeError::CannotDropCapabilities);
        }
        self.last_capability = last_capability()?;
        self.effective &= self.launcher_effective & self.bounding;
        // The bounding set is inherited, so shrinking it here saves each launch most of forty system
        // calls. A task drops what remains for the hooks.
        let launcher_capabilities = sys::TaskCapabilities {
            bounding: self.inherited,
            effective: 0,
            ambient: false,
            last: self.last_capability,
            inherited: u64::MAX,
        };
        launcher_capabilities
            .apply_bounding_set()
            .map_err(|errno| IsolatorProbeError::BoundingSet { errno })?;
        Ok(format!(
            "root is limited to {}",
            capability_names(self.effective)
        ))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        spec.hardening.capabilities = Some(self.for_launch(launch)?);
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

/// The highest capability of this kernel.
fn last_capability() -> Result<u32, LastCapabilityError> {
    fs::read_to_string("/proc/sys/kernel/cap_last_cap")
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .filter(|last| *last < 64)
        .ok_or(LastCapabilityError)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::messages::LaunchUser;

    fn isolator() -> CapabilitiesIsolator {
        CapabilitiesIsolator {
            bounding: 0b1111,
            effective: 0b0011,
            launcher_effective: !0,
            last_capability: 40,
            inherited: 0b1111,
            images_get_net_raw: false,
        }
    }

    fn launch_requesting(uid: u32, effective: Option<u64>, bounding: Option<u64>) -> LaunchRequest {
        LaunchRequest {
            user: Some(LaunchUser {
                uid,
                ..Default::default()
            }),
            confinement: Some(Box::new(Confinement {
                effective_capabilities: effective,
                bounding_capabilities: bounding,
                ..Default::default()
            })),
            ..Default::default()
        }
    }

    #[test]
    fn task_without_request_gets_the_default_and_cannot_gain_more() {
        let given = isolator()
            .for_launch(&launch_requesting(0, None, None))
            .unwrap();
        assert_eq!((given.bounding, given.effective), (0b0011, 0b0011));
        assert!(!given.ambient);
    }

    #[test]
    fn requested_capabilities_are_granted_up_to_the_operators_limit() {
        let given = isolator()
            .for_launch(&launch_requesting(1000, Some(0b0100), None))
            .unwrap();
        assert_eq!((given.bounding, given.effective), (0b0100, 0b0100));
        assert!(given.ambient);
        let given = isolator()
            .for_launch(&launch_requesting(0, Some(0b0001), Some(0b1001)))
            .unwrap();
        assert!(given.ambient);
        let refused = isolator()
            .for_launch(&launch_requesting(0, Some(1 << 21), None))
            .unwrap_err()
            .to_string();
        assert!(refused.contains("SYS_ADMIN"), "{refused}");
    }
}
