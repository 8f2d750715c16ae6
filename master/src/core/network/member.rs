//! One task as a member of the network: its requested configuration, granted memberships and
//! readiness.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use allotment_proto::mesos::{self, TaskState};
use allotment_proto::{convert, network};
use allotment_types::{FrameworkId, TaskId, Timestamp};

use super::domains::Domains;
use super::error::FrameworkDomainError;
use super::labels::{FrontendPort, ServiceLabels, Vip};
use super::service::{JoiningTask, Membership};
use super::services::NetworkServiceRegistry;
use super::spec::TaskNetworkSpec;
use super::{NetworkDiagnostic, NetworkTaskKey};

/// The parent domain of the names from `VIP_` labels, as in DC/OS.
const L4LB: &str = "l4lb.thisdcos.directory";

/// A task's lifecycle stage. Updates may arrive late, so the stage never moves backwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NetworkMemberStage {
    Starting,
    Running,
    Killing,
    Ended,
}

#[derive(Debug)]
pub(super) struct NetworkMember {
    /// The key of its endpoint.
    pub(super) id: String,
    pub(super) spec: TaskNetworkSpec,
    pub(super) stage: NetworkMemberStage,
    /// Its container's own address.
    pub(super) address: Option<Ipv4Addr>,
    healthy: Option<bool>,
    /// `ready` in the newest status of its lifecycle, if it has one.
    pub(super) is_probed_ready: Option<bool>,
    /// Whether its framework considers it ready.
    pub(super) framework_readiness: Option<bool>,
    /// Whether an earlier leader launched the task, and so may have received its framework's
    /// readiness decision.
    pub(super) is_recovered: bool,
    /// `None` while it holds no resources.
    pub(super) memberships: Option<Vec<Membership>>,
    pub(super) problems: Vec<NetworkDiagnostic>,
    /// The revision that withdraws the task as a backend, and the deadline until which a kill waits
    /// for it.
    pub(super) withdrawal: Option<(u64, Timestamp)>,
}

/// The members, by framework and task. An entry is removed together with its task.
#[derive(Debug, Default)]
pub(super) struct MemberTable(BTreeMap<FrameworkId, BTreeMap<TaskId, Box<NetworkMember>>>);

impl MemberTable {
    pub(super) fn get(&self, framework: &FrameworkId, task: &TaskId) -> Option<&NetworkMember> {
        Some(self.0.get(framework)?.get(task)?)
    }

    pub(super) fn get_mut(
        &mut self,
        framework: &FrameworkId,
        task: &TaskId,
    ) -> Option<&mut NetworkMember> {
        Some(self.0.get_mut(framework)?.get_mut(task)?)
    }

    pub(super) fn insert(&mut self, (framework, task): NetworkTaskKey, member: Box<NetworkMember>) {
        self.0.entry(framework).or_default().insert(task, member);
    }

    pub(super) fn remove(&mut self, framework: &FrameworkId, task: &TaskId) {
        if let Some(members) = self.0.get_mut(framework)
            && members.remove(task).is_some()
            && members.is_empty()
        {
            self.0.remove(framework);
        }
    }

    /// The tasks of a framework that are members.
    pub(super) fn framework_tasks(&self, framework: &FrameworkId) -> impl Iterator<Item = &TaskId> {
        self.0.get(framework).into_iter().flat_map(BTreeMap::keys)
    }
}

/// Why an endpoint is not known to be ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NotReadyReason {
    Starting,
    Stopping,
    Unchecked,
    Unhealthy,
    NotReady,
    Denied,
    /// Agents keep the last readiness that they received.
    Unknown,
}

impl NotReadyReason {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Stopping => "being killed",
            Self::Unchecked => "waiting for its first health check",
            Self::Unhealthy => "failing its health check",
            Self::NotReady => "restarting, or not passing its probes",
            Self::Denied => "not ready according to its framework",
            Self::Unknown => "not confirmed by its framework since the masters' failover",
        }
    }
}

impl NetworkMember {
    pub(super) fn new((framework, task): &NetworkTaskKey, spec: TaskNetworkSpec) -> Self {
        Self {
            id: format!("{framework}/{task}"),
            spec,
            stage: NetworkMemberStage::Starting,
            address: None,
            healthy: None,
            is_probed_ready: None,
            framework_readiness: None,
            is_recovered: false,
            memberships: None,
            problems: Vec::new(),
            withdrawal: None,
        }
    }

    pub(super) fn advance(&mut self, state: TaskState) {
        self.stage = self.stage.max(match state {
            TaskState::TaskRunning => NetworkMemberStage::Running,
            TaskState::TaskKilling => NetworkMemberStage::Killing,
            _ if convert::is_terminal(state) => NetworkMemberStage::Ended,
            _ => NetworkMemberStage::Starting,
        });
    }

    /// Reads a status. An agent reports its own address for a container that has none yet.
    pub(super) fn observe(
        &mut self,
        status: &mesos::TaskStatus,
        agent_addresses: [Option<Ipv4Addr>; 2],
    ) {
        self.advance(status.state());
        self.healthy = status.healthy.or(self.healthy);
        if !self.spec.has_own_network {
            return;
        }
        let networks = status
            .container_status
            .iter()
            .flat_map(|c| &c.network_infos);
        let mut addresses = networks.flat_map(|network| &network.ip_addresses);
        let address = addresses.find_map(|address| address.ip_address().parse::<Ipv4Addr>().ok());
        let is_own = |ip: &Ipv4Addr| {
            !ip.is_loopback() && !ip.is_unspecified() && !agent_addresses.contains(&Some(*ip))
        };
        self.address = address.filter(is_own).or(self.address);
    }

    /// Checks whether the task may receive connections.
    pub(super) fn readiness(&self, is_being_killed: bool) -> Result<(), NotReadyReason> {
        Err(match (self.healthy, self.framework_readiness) {
            _ if is_being_killed || self.stage > NetworkMemberStage::Running => {
                NotReadyReason::Stopping
            }
            _ if self.stage == NetworkMemberStage::Starting => NotReadyReason::Starting,
            _ if self.is_probed_ready == Some(false) => NotReadyReason::NotReady,
            (Some(false), _) => NotReadyReason::Unhealthy,
            (None, _) if self.spec.has_health_check => NotReadyReason::Unchecked,
            (_, Some(true)) => return Ok(()),
            (_, None) if !self.spec.needs_framework_readiness => return Ok(()),
            (_, None) if self.is_recovered => NotReadyReason::Unknown,
            (_, None | Some(false)) => NotReadyReason::Denied,
        })
    }

    /// Joins the services named in the task's labels, and returns any problems.
    pub(super) fn join(
        &mut self,
        (key, role): (&NetworkTaskKey, &str),
        domains: &Domains,
        services: &mut NetworkServiceRegistry,
    ) -> Vec<NetworkDiagnostic> {
        let mut problems = self.spec.problems.clone();
        let mut memberships = Vec::new();
        match domains.primary_domain(&key.0) {
            Ok(domain) => {
                let mut requested = self.vip_memberships(&domains.owned_by(&key.0));
                match self
                    .spec
                    .service
                    .as_ref()
                    .map(|s| service_membership(s, domain))
                {
                    Some(Ok(mut membership)) => {
                        // An agent would take the port when its component restarts.
                        membership.ports.retain(|port| {
                            let clash = domains.component_clash(*port);
                            clash
                                .map(|reason| {
                                    problems
                                        .push(NetworkDiagnostic::new("port", reason.to_string()))
                                })
                                .is_none()
                        });
                        requested.push(membership);
                    }
                    Some(Err(reason)) => {
                        problems.push(NetworkDiagnostic::new("label", reason.to_string()))
                    }
                    None => {}
                }
                let task = JoiningTask { key, domain, role };
                for requested in requested {
                    memberships.extend(services.join(task, requested, &mut problems));
                }
            }
            Err(reason) if self.spec.has_discovery || self.spec.service.is_some() => {
                problems.push(NetworkDiagnostic::new("domain", reason.to_string()));
            }
            // Many users run a framework of the same name, and never look up its tasks.
            Err(_) => {}
        }
        self.memberships = Some(memberships);
        problems
    }

    pub(super) fn leave(&mut self, key: &NetworkTaskKey, services: &mut NetworkServiceRegistry) {
        for membership in self.memberships.take().into_iter().flatten() {
            services.leave(key, membership);
        }
    }

    /// The memberships that the task's `VIP_` labels request. `domains` has its framework's primary
    /// domain first.
    fn vip_memberships(&self, domains: &[&str]) -> Vec<Membership> {
        let mut by_service = BTreeMap::new();
        for port in &self.spec.ports {
            for (vip, number) in &port.vips {
                let mut names = domains.iter().map(|domain| vip_service(vip, domain));
                let Some(service) = names.next() else {
                    continue;
                };
                let membership = by_service
                    .entry(service.clone())
                    .or_insert_with(|| Membership {
                        aliases: names.filter(|name| *name != service).collect(),
                        service,
                        ..Membership::default()
                    });
                membership
                    .ports
                    .insert(FrontendPort::on_vip(*number, port.is_udp));
            }
        }
        by_service.into_values().collect()
    }
}

/// The name of the service that a `VIP_` label creates.
pub(super) fn vip_service(vip: &Vip, domain: &str) -> String {
    match vip {
        Vip::Named(name) => format!("{name}.{domain}.{L4LB}"),
        Vip::Literal(address) => address.to_string(),
    }
}

/// The membership that the service labels request, if all their names are in the framework's
/// domain.
pub(super) fn service_membership(
    labels: &ServiceLabels,
    domain: &str,
) -> Result<Membership, FrameworkDomainError> {
    let suffix = format!(".{domain}.{}", network::DOMAIN);
    let mut names = std::iter::once(&labels.name).chain(&labels.aliases);
    if let Some(name) = names.find(|name| !name.ends_with(&suffix)) {
        return Err(FrameworkDomainError::NameOutside {
            name: name.clone(),
            suffix,
        });
    }
    Ok(Membership {
        service: labels.name.clone(),
        aliases: labels.aliases.clone(),
        ports: labels
            .published
            .iter()
            .map(|publish| publish.frontend)
            .collect(),
    })
}
