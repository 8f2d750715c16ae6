//! Quantities, and the resources that a pod needs.

use std::collections::BTreeMap;

use allotment_framework_sdk::types::resources::SizeSyntax;
use allotment_framework_sdk::{Fixed, Ranges, ResourceName, Resources};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::{ContainerStage, containers, ephemeral, list, spec_of};

/// The extended resource that stands for `gpus`.
pub(crate) const GPU: &str = "nvidia.com/gpu";
pub(crate) const MIB: f64 = 1_048_576.0;
/// The requests of a container that states none. A LimitRange sets others.
const DEFAULT_CPUS: Fixed = Fixed::from_thousandths(10);
const DEFAULT_MEM: Fixed = Fixed::units(32);

/// A quantity in its base unit. The API server has validated it.
pub(crate) fn number(quantity: &Quantity) -> f64 {
    SizeSyntax::Kubernetes
        .parse(&quantity.0, 1.0)
        .unwrap_or(0.0)
}

/// Rounds up, but not for the error of a decimal fraction.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
pub(crate) fn round_up(value: f64) -> u64 {
    (value - 1e-6).ceil() as u64
}

/// Larger than any agent, and safe to add up.
fn amount(thousandths: f64) -> Fixed {
    Fixed::from_thousandths(round_up(thousandths).min(1_000_000_000_000))
}

pub(crate) fn mebibytes(bytes: f64) -> Fixed {
    amount((bytes / MIB).ceil() * 1000.0)
}

fn positive(amounts: Option<&BTreeMap<String, Quantity>>, name: &str) -> Option<f64> {
    Some(number(amounts?.get(name)?)).filter(|value| *value > 0.0)
}

pub(super) fn request(container: &Container, name: &str) -> Option<f64> {
    positive(container.resources.as_ref()?.requests.as_ref(), name)
}

pub(super) fn limit(container: &Container, name: &str) -> Option<f64> {
    positive(container.resources.as_ref()?.limits.as_ref(), name)
}

/// The resources that one container requests.
pub(super) fn of_container(pod: &Pod, container: &Container) -> Resources {
    // It must start on a node whose cores are all taken, but a launch needs some offer.
    if ephemeral::is_ephemeral(pod) {
        return Resources::EMPTY.with_scalar(ResourceName::MEM, DEFAULT_MEM);
    }
    let cpus = request(container, "cpu").map_or(DEFAULT_CPUS, |cores| amount(cores * 1000.0));
    let mem = request(container, "memory").map_or(DEFAULT_MEM, mebibytes);
    let gpus = limit(container, GPU).map_or(Fixed::ZERO, |count| amount(count * 1000.0));
    Resources::cpus_mem(cpus, mem).with_scalar(ResourceName::GPUS, gpus)
}

/// A container's limits, which are infinite where neither it nor its pod states one.
pub(super) fn limits(pod: &Pod, container: &Container) -> BTreeMap<ResourceName, f64> {
    let requested = of_container(pod, container);
    let shared = spec_of(pod)
        .resources
        .as_ref()
        .and_then(|it| it.limits.as_ref());
    let limit = |container, name| limit(container, name).or_else(|| positive(shared, name));
    let cpus = limit(container, "cpu").map(|cores| amount(cores * 1000.0).max(requested.cpus()));
    let mem = limit(container, "memory").map(|bytes| mebibytes(bytes).max(requested.mem()));
    [(ResourceName::CPUS, cpus), (ResourceName::MEM, mem)]
        .into_iter()
        .map(|(name, maximum)| (name, maximum.map_or(f64::INFINITY, Fixed::as_f64)))
        .collect()
}

/// The resources that the pod needs without its volumes: those of its long-running containers, or
/// of its largest init container plus the sidecars, and at least the pod's own requests.
pub(crate) fn of_pod(pod: &Pod) -> Resources {
    let mut needs = Resources::EMPTY;
    let shared = spec_of(pod)
        .resources
        .as_ref()
        .and_then(|it| it.requests.as_ref());
    for name in [ResourceName::CPUS, ResourceName::MEM, ResourceName::GPUS] {
        let of = |wanted: ContainerStage| {
            let chosen = containers(pod).filter(move |(stage, _)| *stage == wanted);
            chosen.map(|(_, container)| of_container(pod, container).scalar(&name))
        };
        let sum = |stage| of(stage).fold(Fixed::ZERO, Fixed::saturating_add);
        let largest = of(ContainerStage::Init).fold(sum(ContainerStage::Main), Fixed::max);
        let total = largest.saturating_add(sum(ContainerStage::Sidecar));
        let stated = match &name {
            name if *name == ResourceName::CPUS => {
                positive(shared, "cpu").map(|cores| amount(cores * 1000.0))
            }
            name if *name == ResourceName::MEM => positive(shared, "memory").map(mebibytes),
            _ => None,
        };
        needs = needs.with_scalar(name, total.max(stated.unwrap_or(Fixed::ZERO)));
    }
    let ports = host_ports(pod).map(|(port, ..)| (port.into(), port.into()));
    needs.with_ranges(ResourceName::PORTS, Ranges::new(ports))
}

/// The host port, container port and protocol of each mapping. The host's network has none.
pub(super) fn host_ports(pod: &Pod) -> impl Iterator<Item = (u32, u32, String)> {
    let is_mapped = spec_of(pod).host_network != Some(true);
    let mapped =
        containers(pod).filter(move |(stage, _)| is_mapped && *stage != ContainerStage::Init);
    let ports = mapped.flat_map(|(_, container)| list(&container.ports));
    ports.filter_map(|port| {
        let host = port.host_port.filter(|port| *port > 0)?;
        let protocol = port.protocol.as_deref().unwrap_or("tcp").to_lowercase();
        let container = port.container_port.unsigned_abs();
        Some((host.unsigned_abs(), container, protocol))
    })
}
