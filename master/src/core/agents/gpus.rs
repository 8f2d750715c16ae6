//! The GPU devices of one agent: which tasks share one, and how many are whole and free
//! (`docs/design/packing.md`).
//!
//! The allocator sees only the sum `gpus`. An offer therefore *promises* whole devices, which no
//! other launch can take. Shared devices are not promised, so a fraction can lose a race.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_proto::internal::allot::AgentFeature;
use allotment_types::gpus::{FreeGpus, is_fraction};
use allotment_types::{Fixed, FrameworkId, ResourceName, ResourceValue, Resources, TaskId};

use super::agent::MasterAgent;

/// One task's fraction of a device.
#[derive(Debug, Clone)]
pub(in crate::internal::core) struct GpuShare {
    pub(in crate::internal::core) device: u32,
    pub(in crate::internal::core) amount: Fixed,
    /// Empty for a role outside every team.
    pub(in crate::internal::core) team: Arc<str>,
}

#[derive(Debug, Default)]
pub(in crate::internal::core) struct AgentGpus {
    /// The tasks that hold a fraction.
    pub(in crate::internal::core) shares: BTreeMap<(FrameworkId, TaskId), GpuShare>,
    /// The whole devices in outstanding offers.
    pub(in crate::internal::core) n_promised: u64,
}

/// A device on which fractions run.
#[derive(Debug, Clone, Copy)]
pub(in crate::internal::core) struct SharedGpu<'a> {
    pub(in crate::internal::core) free: Fixed,
    /// The only team that may add tasks; `None` if the agent lets teams share.
    pub(in crate::internal::core) team: Option<&'a str>,
}

/// The GPUs of one offer, as its framework sees them.
#[derive(Debug, Default)]
pub(in crate::internal::core) struct OfferedGpus {
    pub(in crate::internal::core) n_promised: u64,
    /// The offer's resources with only the promised GPUs and without withheld ports, if that differs.
    pub(in crate::internal::core) shown: Option<Resources>,
    /// The devices, unless they follow from the amount.
    pub(in crate::internal::core) devices: Option<FreeGpus>,
}

/// What a framework knows about shared devices.
#[derive(Debug, Clone, Copy)]
pub(in crate::internal::core) enum GpuAudience<'a> {
    /// It states no demand, like a Mesos client.
    WholeDevices,
    /// It gets whole devices, and sees the shared ones for packing.
    Informed,
    /// It has stated demand for fractions, as this team.
    Sharing(&'a str),
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the agent's free GPUs do not hold gpus {0} now, because other tasks share its devices; launch \
     the task on a later offer"
)]
pub(in crate::internal::core) struct GpusTaken(Fixed);

impl MasterAgent {
    pub(in crate::internal::core) fn can_share_gpus(&self) -> bool {
        self.info.features.contains(&AgentFeature::GpuShares.into())
    }

    pub(in crate::internal::core) fn shared_gpus(&self) -> BTreeMap<u32, SharedGpu<'_>> {
        let is_open = (self.info.features).contains(&AgentFeature::GpuSharesBetweenTeams.into());
        let mut devices = BTreeMap::new();
        for share in self.gpus.shares.values() {
            let device = devices.entry(share.device).or_insert_with(|| SharedGpu {
                free: Fixed::units(1),
                team: (!is_open).then_some(&*share.team),
            });
            device.free = device.free.saturating_sub(share.amount);
        }
        devices
    }

    /// The devices that no task uses, given [`Self::shared_gpus`].
    pub(in crate::internal::core) fn n_unused_gpus(
        &self,
        shared: &BTreeMap<u32, SharedGpu<'_>>,
    ) -> u64 {
        let idle = gpus_of(&self.total).saturating_sub(gpus_of(&self.allocated));
        let rest = shared.values().map(|device| device.free);
        rest.fold(idle, Fixed::saturating_sub).whole()
    }

    /// Describes the GPUs of a new offer. `n_held` unused devices are held for waiting tasks.
    pub(in crate::internal::core) fn offer_gpus(
        &self,
        offered: &Resources,
        audience: GpuAudience<'_>,
        n_held: u64,
    ) -> OfferedGpus {
        let amount = gpus_of(offered);
        if amount.is_zero() {
            return OfferedGpus::default();
        }
        let shared = self.shared_gpus();
        let n_taken = self.gpus.n_promised + if shared.is_empty() { 0 } else { n_held };
        let n_spare = self.n_unused_gpus(&shared).saturating_sub(n_taken);
        let n_promised = n_spare.min(amount.whole());
        let is_exact = amount == Fixed::units(n_promised);
        let usable = shared.values().filter(|device| match audience {
            GpuAudience::Sharing(team) => device.team.is_none_or(|owner| owner == team),
            GpuAudience::WholeDevices | GpuAudience::Informed => true,
        });
        let n_whole = n_spare.min(amount.thousandths().div_ceil(1000));
        let devices = FreeGpus::new(n_whole, usable.map(|device| device.free));
        let (shows_fractions, lists_devices) = match audience {
            GpuAudience::WholeDevices => (false, false),
            GpuAudience::Informed => (false, !devices.shared().is_empty()),
            GpuAudience::Sharing(_) => (true, !is_exact || !devices.shared().is_empty()),
        };
        OfferedGpus {
            n_promised,
            shown: (!shows_fractions).then(|| with_whole_gpus(offered, n_promised)),
            devices: lists_devices.then_some(devices),
        }
    }

    /// Checks that `amount` whole devices are free and not promised to another offer.
    pub(in crate::internal::core) fn check_whole_gpus(
        &self,
        amount: Fixed,
    ) -> Result<(), GpusTaken> {
        if amount.is_zero() || self.gpus.shares.is_empty() {
            return Ok(());
        }
        let n_unused = self.n_unused_gpus(&self.shared_gpus());
        (amount.whole() + self.gpus.n_promised <= n_unused)
            .then_some(())
            .ok_or(GpusTaken(amount))
    }

    /// Chooses the fullest device of the team that holds a fraction, or else an unused one.
    pub(in crate::internal::core) fn choose_shared_gpu(
        &self,
        amount: Fixed,
        team: Arc<str>,
    ) -> Result<GpuShare, GpusTaken> {
        debug_assert!(is_fraction(amount));
        let shared = self.shared_gpus();
        let fitting = shared.iter().filter(|(_, device)| {
            device.free >= amount && device.team.is_none_or(|owner| owner == &*team)
        });
        let unused = || {
            let has_one = self.n_unused_gpus(&shared) > self.gpus.n_promised;
            (0..u32::MAX)
                .find(|number| !shared.contains_key(number))
                .filter(|_| has_one)
        };
        let tightest = fitting.min_by_key(|(_, device)| device.free);
        let device = tightest.map(|(number, _)| *number).or_else(unused);
        Ok(GpuShare {
            device: device.ok_or(GpusTaken(amount))?,
            amount,
            team,
        })
    }
}

pub(in crate::internal::core) fn gpus_of(resources: &Resources) -> Fixed {
    resources.scalar(&ResourceName::GPUS)
}

/// The resources with a whole number of GPUs in each lot, and at most `n` in all.
fn with_whole_gpus(resources: &Resources, mut n: u64) -> Resources {
    let mut rounded = resources.clone();
    for (name, lot, value) in resources.iter() {
        if let (true, ResourceValue::Scalar(amount)) = (*name == ResourceName::GPUS, value) {
            let kept = amount.whole().min(n);
            n -= kept;
            let kept = ResourceValue::Scalar(Fixed::units(kept));
            rounded = rounded.with(name.clone(), lot.clone(), kept);
        }
    }
    rounded
}
