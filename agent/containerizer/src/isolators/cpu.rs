//! `cgroups/cpu`: a task's share of contended cores.
//!
//! As in Mesos by default, tasks may use idle cores. A hard limit (CFS quota) applies if the
//! operator enables it for all tasks or the task sets a limit. A container with revocable cpus runs
//! at idle priority.

use super::super::protocol::messages::LaunchRequest;
use super::controller::Controller;
use super::error::{IsolateError, IsolatorProbeError};
use super::{CgroupSetting, CgroupVersion, Isolate, IsolationSpec, IsolatorHost};
use crate::isolation::Isolator;
use crate::spec::Confinement;

/// The minimum share, as in Mesos (10 of 1024), so that a task without cpus still runs.
const SHARES_MIN: u64 = 10;
/// The maximum share on v1 and the maximum weight on v2.
const CPU_SHARES_V1_MAX: u64 = 262_144;
const CPU_WEIGHT_V2_MAX: u64 = 10_000;
/// The kernel's default period, and Mesos'.
const PERIOD_US: u64 = 100_000;
/// The smallest quota that the kernel accepts (1 ms of each period).
const QUOTA_MIN_US: u64 = 1_000;

#[derive(Debug)]
pub(super) struct Cpu {
    version: CgroupVersion,
    /// Whether every task's request is also its hard limit (Mesos' `--cgroups_enable_cfs`).
    quota_for_all: bool,
}

impl Cpu {
    pub(super) fn new(quota_for_all: bool) -> Self {
        Self {
            version: CgroupVersion::V1,
            quota_for_all,
        }
    }

    /// The task's hard limit, in thousandths of a core.
    fn ceiling(&self, launch: &LaunchRequest) -> Option<u64> {
        match launch.confinement.as_ref().and_then(|c| c.cpus_limit_milli) {
            Some(Confinement::UNLIMITED) => None,
            Some(limit) => Some(limit),
            None => self.quota_for_all.then_some(launch.cpus_milli),
        }
    }
}

impl Isolate for Cpu {
    fn isolator(&self) -> Isolator {
        Isolator::CgroupsCpu
    }

    fn probe(&mut self, host: &mut IsolatorHost) -> Result<String, IsolatorProbeError> {
        let (version, location) = host.cgroups.add(Controller::Cpu)?;
        self.version = version;
        let quota = if self.quota_for_all {
            "CPU shares, and a quota equal to the request"
        } else {
            "CPU shares, and a quota for tasks that set a limit"
        };
        Ok(format!("{quota} ({location})"))
    }

    fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        spec.idle_priority = launch.is_revocable();
        spec.settings.push(share(self.version, launch.cpus_milli));
        if let Some(milli) = self.ceiling(launch) {
            let quota = (milli.saturating_mul(PERIOD_US) / 1000).max(QUOTA_MIN_US);
            spec.settings.push(CgroupSetting::CpuQuotaUs(quota));
        }
        Ok(())
    }
}

fn share(version: CgroupVersion, cpus_milli: u64) -> CgroupSetting {
    let shares = cpus_milli.saturating_mul(1024).div_euclid(1000);
    let shares = shares.clamp(SHARES_MIN, CPU_SHARES_V1_MAX);
    CgroupSetting::CpuShares(match version {
        CgroupVersion::V1 => shares,
        // The kernel's mapping of [2, 262144] onto [1, 10000], as runc and systemd do it.
        CgroupVersion::V2 => 1 + (shares - 2) * (CPU_WEIGHT_V2_MAX - 1) / (CPU_SHARES_V1_MAX - 2),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_follow_cpus_within_the_kernels_bounds() {
        let shares = |version, cpus_milli, expected| {
            assert_eq!(
                share(version, cpus_milli),
                CgroupSetting::CpuShares(expected)
            );
        };
        shares(CgroupVersion::V1, 1500, 1536);
        shares(CgroupVersion::V1, 0, 10);
        shares(CgroupVersion::V1, u64::MAX, 262_144);
        shares(CgroupVersion::V2, 1000, 39);
        shares(CgroupVersion::V2, u64::MAX, 10_000);
    }

    #[test]
    fn quota_applies_to_tasks_with_a_limit_or_to_all() {
        let ceiling = |quota_for_all, cpus_limit_milli| {
            let launch = LaunchRequest {
                cpus_milli: 500,
                confinement: Some(Box::new(Confinement {
                    cpus_limit_milli,
                    ..Default::default()
                })),
                ..Default::default()
            };
            let mut spec = IsolationSpec::default();
            Cpu::new(quota_for_all).isolate(&launch, &mut spec).unwrap();
            spec.settings.get(1).cloned()
        };
        assert_eq!(ceiling(false, None), None);
        assert_eq!(
            ceiling(false, Some(1500)),
            Some(CgroupSetting::CpuQuotaUs(150_000))
        );
        assert_eq!(ceiling(true, None), Some(CgroupSetting::CpuQuotaUs(50_000)));
        assert_eq!(ceiling(true, Some(Confinement::UNLIMITED)), None);
        assert_eq!(
            ceiling(false, Some(0)),
            Some(CgroupSetting::CpuQuotaUs(1000))
        );
    }
}
