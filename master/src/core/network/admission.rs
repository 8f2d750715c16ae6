//! Rejects the launch of a task whose ports cannot be published.
//!
//! Other labels never fail a launch. Their errors are listed as problems.

use allotment_proto::mesos;
use allotment_proto::network::PUBLISH;
use allotment_types::FrameworkId;

use super::super::agents::agent::MasterAgent;
use super::super::tables::ClusterTables;
use super::MasterNetworkState;
use super::error::{PortClashError, PublishPortsError};
use super::labels::{self, FrontendPort};
use super::member::service_membership;

impl MasterNetworkState {
    pub(in super::super) fn check_published_ports(
        &self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        task: &mesos::TaskInfo,
    ) -> Result<(), PublishPortsError> {
        if labels::value(task.labels.as_ref(), PUBLISH).is_none() {
            return Ok(());
        }
        let service = labels::service(task.labels.as_ref())?;
        let Some(service) = service.filter(|service| !service.published.is_empty()) else {
            return Ok(());
        };
        let unpublishable = |cause| PublishPortsError::Domain { cause };
        let domain = self.domains.primary_domain(id).map_err(unpublishable)?;
        let requested = service_membership(&service, domain).map_err(unpublishable)?;
        let services = &self.services;
        for port in requested.ports {
            services.may_publish(port, &requested.service, domain)?;
            // An agent that joins later must not stop a running service from replacing its tasks.
            if services.publisher(port) != Some(&requested.service)
                && let Some(clash) = self.port_clash(cluster, port)
            {
                return Err(clash.into());
            }
        }
        Ok(())
    }

    /// Why agents cannot listen on a published port.
    pub(super) fn port_clash(
        &self,
        cluster: ClusterTables<'_>,
        port: FrontendPort,
    ) -> Option<PortClashError> {
        // The published port's rule would take the ingress' connections.
        if !port.is_udp && self.ingress.uses_port(port.port) {
            let user = "the ingress".to_owned();
            return Some(PortClashError::InUse { port, user });
        }
        self.host_port_clash(cluster, port)
    }

    /// Why neither a service nor the ingress can have a port on agents.
    pub(super) fn host_port_clash(
        &self,
        cluster: ClusterTables<'_>,
        port: FrontendPort,
    ) -> Option<PortClashError> {
        let in_use_error = |by: &str| PortClashError::InUse {
            port,
            user: by.to_owned(),
        };
        if port.is_udp && port.port == u32::from(self.config.tunnel_port) {
            return Some(in_use_error("the tunnel between agents"));
        }
        if !port.is_udp && port.port == self.master_port {
            return Some(in_use_error("the masters"));
        }
        if let Some(clash) = self.domains.component_clash(port) {
            return Some(clash);
        }
        let clash = |agent: &MasterAgent| {
            let agent_port = agent.wire_url.as_ref().map(|url| url.address.port);
            if !port.is_udp
                && agent_port
                    .is_some_and(|agent_port| i64::from(agent_port) == i64::from(port.port))
            {
                return Some(in_use_error(&format!("agent {}", agent.hostname)));
            }
            let offered = agent.total.ports();
            let mut ranges = offered.iter();
            let (first, last) =
                ranges.find(|(first, last)| (*first..=*last).contains(&port.port.into()))?;
            Some(PortClashError::Offered {
                port,
                first,
                last,
                hostname: agent.hostname.to_string(),
            })
        };
        cluster
            .agents
            .values()
            .filter(|agent| agent.is_allocatable())
            .find_map(clash)
    }
}
