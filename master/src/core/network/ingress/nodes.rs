//! The operator's settings, and the agents that they pick.

use allotment_proto::convert::attribute_from_wire;
use allotment_routes::internal::wire::{ConfigureIngressRequest, IngressGroup, IngressSettings};
use allotment_routes::node_record;
use allotment_types::{AgentId, AttributeValue};

use super::super::super::agents::agent::MasterAgent;
use super::super::super::io::MasterRequestError;
use super::super::super::tables::ClusterTables;
use super::super::super::text::truncated;
use super::super::MasterNetworkState;
use super::super::view::format_ipv4;
use super::routes::published;
use super::stored::StoredNode;

/// Every node gets every route and certificate.
const NODES_MAX: usize = 256;

fn is_member(group: &IngressGroup, agent: &MasterAgent) -> bool {
    let is_named =
        |name: &String| name == agent.id.as_str() || name.eq_ignore_ascii_case(&agent.hostname);
    let has = |wanted: &String| {
        let (name, wanted) = wanted.split_once(':').unwrap_or_default();
        let attributes = agent.info.attributes.iter().filter(|it| it.name == name);
        attributes
            .filter_map(|it| attribute_from_wire(it).ok())
            .any(|it| match it.value {
                AttributeValue::Text(text) => text == wanted,
                AttributeValue::Scalar(number) => wanted.parse() == Ok(number.as_f64()),
                AttributeValue::Set(items) => items.iter().any(|item| item == wanted),
                AttributeValue::Ranges(_) => false,
            })
    };
    group.has_all_agents || group.agents.iter().any(is_named) || group.attributes.iter().any(has)
}

impl MasterNetworkState {
    /// Replaces the settings, and returns them with their new version.
    pub(in crate::internal::core) fn configure_ingress(
        &mut self,
        cluster: ClusterTables<'_>,
        request: ConfigureIngressRequest,
    ) -> Result<IngressSettings, MasterRequestError> {
        let mut settings = request.settings.unwrap_or_default();
        settings
            .validate()
            .map_err(|error| MasterRequestError::Invalid(error.to_string()))?;
        let current = &self.ingress.settings;
        if settings.version != current.version {
            let message = "someone else has just changed the ingress' settings; try again";
            return Err(MasterRequestError::Precondition(message.to_owned()));
        }
        for port in [settings.http_port, settings.https_port] {
            let is_new = settings.is_enabled() && port != 0 && !self.ingress.has_main_port(port);
            let is_used = self.services.is_published(published(port))
                || self.ingress.claims.has_port(port)
                || self.host_port_clash(cluster, published(port)).is_some();
            if is_new && is_used {
                return Err(MasterRequestError::Precondition(format!(
                    "port {port} is published by a service, offered to tasks or used by the cluster \
                     itself; choose another port, or see `allot network` and remove that use"
                )));
            }
        }
        let mut released = request.released_hosts.iter();
        if let Some((host, team)) =
            released.find_map(|host| Some((host, self.ingress.claims.user(host)?)))
        {
            return Err(MasterRequestError::Precondition(format!(
                "team {team} still has routes for {}; remove them, or assign the host to another team",
                truncated(host)
            )));
        }
        for host in &request.released_hosts {
            self.ingress.claims.release(host, &mut self.writes);
        }
        settings.version += 1;
        self.writes.put("", Some(&settings));
        self.ingress.settings = settings.clone();
        self.ingress.have_addresses_changed = true;
        self.review_all(cluster, self.ingress.routes.keys().cloned().collect());
        self.review_nodes(cluster);
        Ok(settings)
    }

    /// Decides about every agent. The present nodes keep their machines.
    pub(super) fn review_nodes(&mut self, cluster: ClusterTables<'_>) {
        let present = Vec::from_iter(self.ingress.nodes.keys().cloned());
        let agents = cluster
            .agents
            .values()
            .filter(|_| self.ingress.settings.is_enabled());
        for id in Vec::from_iter(
            present
                .into_iter()
                .chain(agents.map(|agent| agent.id.clone())),
        ) {
            self.set_node(&id, self.node_for(cluster, &id));
        }
    }

    /// Decides about an agent that has registered, changed, become unreachable or left.
    pub(in super::super) fn review_node(&mut self, cluster: ClusterTables<'_>, id: &AgentId) {
        let (was_node, node) = (
            self.ingress.nodes.contains_key(id),
            self.node_for(cluster, id),
        );
        let has_left = was_node && node.is_none();
        self.set_node(id, node);
        if has_left {
            self.review_nodes(cluster);
        }
    }

    pub(in super::super) fn is_ingress_node(&self, id: &AgentId) -> bool {
        self.ingress.nodes.contains_key(id)
    }

    fn node_for(&self, cluster: ClusterTables<'_>, id: &AgentId) -> Option<StoredNode> {
        let (ingress, agent) = (&self.ingress, cluster.agents.get(id)?);
        let groups = ingress
            .settings
            .groups
            .iter()
            .filter(|group| is_member(group, agent));
        let groups = Vec::from_iter(groups.map(|group| group.name.clone()));
        if groups.is_empty() {
            return None;
        }
        // A new leader has no row for an agent until that registers.
        let Some(peer) = self.table.peer(id) else {
            let known = ingress
                .nodes
                .get(id)
                .filter(|_| self.awaited_agents.contains(id))?;
            return Some(StoredNode {
                groups,
                ..known.clone()
            });
        };
        // Only an agent in the cluster network has a machine, and the table that a proxy needs.
        let machine = peer.machine.clone()?;
        let mut others = ingress.nodes.iter().filter(|(other, _)| *other != id);
        if others.clone().count() >= NODES_MAX || others.any(|(_, other)| other.machine == machine)
        {
            return None;
        }
        let listens_on = ingress
            .settings
            .listen_address
            .parse::<std::net::IpAddr>()
            .ok();
        let listens_on = listens_on
            .filter(|ip| !ip.is_unspecified())
            .map(|ip| ip.to_string());
        let address = listens_on.or_else(|| peer.address.map(format_ipv4));
        Some(StoredNode {
            hostname: agent.hostname.to_string(),
            address: address.unwrap_or_else(|| agent.hostname.to_string()),
            groups,
            machine,
            certificate: agent.info.certificate.clone(),
        })
    }

    fn set_node(&mut self, id: &AgentId, node: Option<StoredNode>) {
        if node.is_none() && !self.ingress.nodes.contains_key(id) {
            return;
        }
        // Its proxy may need any endpoint.
        self.feed.subscribers.make_whole(id);
        let hosts = node.iter().map(|node| node.address.clone());
        self.table
            .set_record(&node_record(id.as_str()), hosts.collect());
        if self.ingress.nodes.get(id) == node.as_ref() {
            return;
        }
        self.writes.put(id.as_str(), node.as_ref());
        self.ingress.have_addresses_changed = true;
        match node {
            Some(node) => self.ingress.nodes.insert(id.clone(), node),
            None => self.ingress.nodes.remove(id),
        };
    }
}
