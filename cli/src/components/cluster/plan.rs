//! The resources that each agent of a single-machine cluster offers.
//!
//! The agents share the machine, so each declares a part of it. The caller measures the machine.

use allotment_types::{Fixed, Ranges, ResourceName, Resources};

/// The resources of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MachineResources {
    /// Cores.
    pub(crate) cores: u64,
    /// Memory in MiB.
    pub(crate) mem_mib: u64,
    /// Free disk space where the data is, in MiB.
    pub(crate) disk_mib: u64,
}

/// The host ports that all agents offer together: Mesos' default range.
const PORTS: (u64, u64) = (31_000, 32_000);

/// Divides the machine among `n_agents` (at least one).
///
/// As in Mesos' agent, 1 GiB of memory and 5 GiB of disk are left to the system (or half, on a
/// small machine). An agent never gets less than two cores: most jobs request a whole one and would
/// otherwise wait forever next to even the smallest service. With many agents the cores are
/// therefore overcommitted, which is slow but safe under the kernel's fair scheduling.
pub(crate) fn share(machine: MachineResources, n_agents: u64) -> Vec<Resources> {
    let n = n_agents.max(1);
    let mem = offerable(machine.mem_mib, 1024) / n;
    let disk = offerable(machine.disk_mib, 5 * 1024) / n;
    let cpus = (machine.cores * 1000 / n).max(2000);
    let n_ports = (PORTS.1 - PORTS.0 + 1) / n;
    (0..n)
        .map(|i| {
            let first = PORTS.0 + i * n_ports;
            Resources::cpus_mem(Fixed::from_thousandths(cpus), Fixed::units(mem))
                .with_scalar(ResourceName::DISK, Fixed::units(disk))
                .with_ranges(
                    ResourceName::PORTS,
                    Ranges::new([(first, first + n_ports - 1)]),
                )
        })
        .collect()
}

/// The part of `total` that may be offered after reserving `reserved` for the system.
const fn offerable(total: u64, reserved: u64) -> u64 {
    if total > 2 * reserved {
        total - reserved
    } else {
        total / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: MachineResources = MachineResources {
        cores: 8,
        mem_mib: 9 * 1024,
        disk_mib: 45 * 1024,
    };

    #[test]
    fn agents_share_what_the_system_leaves() {
        let shares = share(MACHINE, 4);
        assert_eq!(shares.len(), 4);
        assert_eq!(
            shares[0],
            "cpus:2; mem:2048; disk:10240; ports:[31000-31249]"
                .parse()
                .unwrap()
        );
    }

    #[test]
    fn no_port_is_offered_by_two_agents() {
        let ports: Vec<_> = share(MACHINE, 7).iter().map(Resources::ports).collect();
        for (i, mine) in ports.iter().enumerate() {
            assert!(mine.count() > 0);
            assert!(ports[i + 1..].iter().all(|other| !mine.intersects(other)));
        }
    }

    #[test]
    fn more_agents_than_cores_still_fit_a_job_of_one_core_beside_a_service() {
        assert_eq!(share(MACHINE, 20)[19].cpus(), Fixed::units(2));
    }

    #[test]
    fn a_small_machine_keeps_half_of_its_memory() {
        let small = MachineResources {
            mem_mib: 1000,
            ..MACHINE
        };
        assert_eq!(share(small, 1)[0].mem(), Fixed::units(500));
    }
}
