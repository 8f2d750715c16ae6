//! The remaining resources of an offer while it is being filled.

use allotment_framework_sdk::Offer;
use allotment_types::{Random, Ranges, ResourceName, Resources, Timestamp};

use super::autoclusters::Autoclusters;
use super::container;
use super::job::JobSize;

#[derive(Debug)]
pub(super) struct OfferRemainder {
    cpus_milli: u64,
    revocable_milli: u64,
    memory_mib: u64,
    disk_mib: u64,
    gpus_milli: u64,
    n_ports: u64,
    ports: Ranges,
    /// The offer's resources. Only those not listed above are kept up to date.
    custom_resources: Resources,
    /// How many seconds the agent remains available.
    pub(super) available_secs: u64,
}

impl OfferRemainder {
    pub(super) fn from_offer(now: Timestamp, offer: &Offer) -> Self {
        let available =
            &(offer.resources).filter(|_, lot| !lot.is_revocable() && lot.disk().is_none());
        let ports = container::usable(&available.ports());
        let unavailability = offer.unavailability.filter(|unavailability| {
            unavailability
                .duration
                .is_none_or(|duration| unavailability.start + duration > now)
        });
        Self {
            cpus_milli: available.cpus().thousandths(),
            revocable_milli: offer.resources.revocable_cpus().thousandths(),
            memory_mib: available.mem().whole(),
            disk_mib: available.disk().whole(),
            gpus_milli: available.scalar(&ResourceName::GPUS).thousandths(),
            n_ports: ports.count(),
            ports,
            custom_resources: available.flattened(),
            available_secs: unavailability.map_or(u64::MAX, |unavailability| {
                unavailability.start.since(now).as_secs()
            }),
        }
    }

    /// Whether a job of this size fits. A job that declares no run time is not limited by the
    /// agent's availability.
    pub(super) fn fits(&self, size: JobSize, autoclusters: &Autoclusters) -> bool {
        (size.cpus_milli <= self.cpus_milli
            || (size.revocable && size.nodes == 0 && size.cpus_milli <= self.revocable_milli))
            && size.memory_mib <= self.memory_mib
            && size.disk_mib <= self.disk_mib
            && size.runtime_secs <= self.available_secs
            && size.ports <= self.n_ports
            && size.gpus_milli <= self.gpus_milli
            && autoclusters
                .custom_resources(size)
                .is_none_or(|custom| self.custom_resources.contains(custom))
    }

    /// Subtracts a size that fits. Returns whether it uses revocable cores.
    pub(super) fn subtract(&mut self, size: JobSize, autoclusters: &Autoclusters) -> bool {
        let is_revocable = size.cpus_milli > self.cpus_milli;
        if is_revocable {
            self.revocable_milli -= size.cpus_milli;
        } else {
            self.cpus_milli -= size.cpus_milli;
        }
        self.memory_mib -= size.memory_mib;
        self.disk_mib -= size.disk_mib;
        self.gpus_milli -= size.gpus_milli;
        self.n_ports -= size.ports;
        if let Some(custom) = autoclusters.custom_resources(size) {
            self.custom_resources.subtract(custom);
        }
        is_revocable
    }

    /// Chooses the ports for a size that was subtracted.
    pub(super) fn ports(&mut self, size: JobSize, random: &mut Random) -> Vec<u16> {
        container::take_ports(&mut self.ports, size.ports, random)
    }
}
