//! One Node for each agent that can run pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::proto::pools::is_model;
use allotment_framework_sdk::{AgentId, Offer, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::error::AgentAddressError;
use super::objects::store;
use super::outbox::ApiWriteSlot;
use super::{ApiServerWrite, ApiWriteVerb, KubernetesCore, KubernetesEffect, KubernetesSyncWork};
use crate::spec::annotation;
use crate::spec::node::{self, NodeFacts};

/// How often the master is asked about agents that take no tasks, and a failed step is repeated.
const RECHECK: Duration = Duration::from_secs(3);

/// The kubelet's interval.
const LEASE_RENEWAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct AgentNodeState {
    name: String,
    /// Known once the agent was seen and its address found.
    facts: Option<NodeFacts>,
    /// The description that was last written. `None` while the agent takes no tasks.
    written: Option<Arc<Offer>>,
    is_inactive: bool,
}

#[derive(Debug, Default)]
pub(super) struct Nodes {
    by_agent: BTreeMap<AgentId, AgentNodeState>,
    agents: BTreeMap<String, AgentId>,
    /// The uid of each Node that the API server has.
    uids: BTreeMap<String, String>,
    /// The host in each agent's URL, and its address once that is found.
    addresses: BTreeMap<AgentId, (String, Option<IpAddr>)>,
    /// When to ask about the agents that are not in the plan.
    ask_at: Option<Timestamp>,
}

impl Nodes {
    pub(super) fn agent(&self, name: &str) -> Option<&AgentId> {
        self.agents.get(name)
    }

    pub(super) fn name(&self, agent: &AgentId) -> Option<&str> {
        Some(&self.by_agent.get(agent)?.name)
    }

    pub(super) fn facts(&self, agent: &AgentId) -> Option<&NodeFacts> {
        self.by_agent.get(agent)?.facts.as_ref()
    }

    /// The agents that this process has seen.
    pub(super) fn known(&self) -> impl Iterator<Item = &AgentId> {
        self.by_agent
            .iter()
            .filter(|(_, it)| it.facts.is_some())
            .map(|(agent, _)| agent)
    }

    /// Whether the agent is known to lack `groups::can_be_controlled`.
    pub(super) fn is_outdated(&self, agent: &AgentId) -> bool {
        self.facts(agent).is_some_and(|it| !it.is_controlled)
    }

    /// The addresses of the active nodes.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        let active = self.by_agent.values().filter(|node| !node.is_inactive);
        active
            .filter_map(|node| Some(node.facts.as_ref()?.address))
            .collect()
    }

    fn add(&mut self, agent: AgentId, name: String) {
        self.agents.insert(name.clone(), agent.clone());
        let node = AgentNodeState {
            name,
            facts: None,
            written: None,
            is_inactive: false,
        };
        self.by_agent.insert(agent, node);
    }
}

impl KubernetesCore {
    /// Learns the names from before a restart, and recreates a deleted Node.
    pub(super) fn on_node(&mut self, name: String, meta: Option<&ObjectMeta>) {
        let uid = meta.and_then(|it| it.uid.clone());
        if store(&mut self.nodes.uids, name.clone(), uid.clone()) != uid {
            self.schedule(
                self.now + Duration::from_millis(100),
                KubernetesSyncWork::Leases,
            );
        }
        let nodes = &mut self.nodes;
        match meta {
            Some(meta) if !self.has_listed => {
                let agent = annotation(meta, node::AGENT).and_then(|id| AgentId::parse(id).ok());
                if let Some(agent) = agent.filter(|agent| !nodes.by_agent.contains_key(agent)) {
                    nodes.add(agent, name);
                }
            }
            Some(_) => {}
            None => {
                if let Some(node) = nodes
                    .agents
                    .get(&name)
                    .and_then(|it| nodes.by_agent.get_mut(it))
                {
                    node.written = None;
                    self.mark(KubernetesSyncWork::Nodes);
                }
            }
        }
    }

    pub(super) fn sync_nodes(&mut self) {
        if !self.scheduler.is_connected() {
            return;
        }
        let agents = Arc::clone(&self.scheduler.plan().agents);
        let real = agents.values().filter(|it| !is_model(it.agent.as_str()));
        for agent in real.filter(|agent| node::is_capable(agent)) {
            if let Some(address) = self.address_of(agent) {
                self.sync_node(agent, address);
            }
        }
        if self
            .nodes
            .by_agent
            .keys()
            .all(|agent| agents.contains_key(agent))
        {
            self.nodes.ask_at = None;
            return;
        }
        let ask_at = *self.nodes.ask_at.get_or_insert(self.now + RECHECK);
        if ask_at <= self.now {
            self.nodes.ask_at = None;
            self.out.then.push(KubernetesEffect::ListAgents);
        }
        self.schedule(ask_at, KubernetesSyncWork::Nodes);
    }

    /// Renews the leases of the nodes whose agents take tasks.
    pub(super) fn renew_leases(&mut self) {
        let active = self
            .nodes
            .by_agent
            .values()
            .filter(|it| it.written.is_some() && self.scheduler.is_connected());
        for (name, uid) in active.filter_map(|it| self.nodes.uids.get_key_value(&it.name)) {
            let (path, lease) = node::lease(name, uid, self.now);
            self.outbox
                .put_other("", ApiServerWrite::new(ApiWriteVerb::Apply, path, &lease));
        }
        if !self.nodes.uids.is_empty() {
            self.schedule(self.now + LEASE_RENEWAL, KubernetesSyncWork::Leases);
        }
    }

    fn address_of(&mut self, agent: &Offer) -> Option<IpAddr> {
        let host = node::host(&agent.agent_url);
        match self.nodes.addresses.get(&agent.agent) {
            Some((known, address)) if known == host => *address,
            _ => host.parse().ok().or_else(|| {
                self.nodes
                    .addresses
                    .insert(agent.agent.clone(), (host.to_owned(), None));
                self.out.then.push(KubernetesEffect::Resolve {
                    agent: agent.agent.clone(),
                    host: host.to_owned(),
                });
                None
            }),
        }
    }

    pub(super) fn on_resolved(
        &mut self,
        agent: AgentId,
        address: Result<IpAddr, AgentAddressError>,
    ) {
        match (address, self.nodes.addresses.get_mut(&agent)) {
            (Ok(address), Some((_, known))) => {
                *known = Some(address);
                self.mark(KubernetesSyncWork::Nodes);
            }
            _ => {
                self.nodes.addresses.remove(&agent);
                self.schedule(self.now + RECHECK, KubernetesSyncWork::Nodes);
            }
        }
    }

    fn sync_node(&mut self, agent: &Arc<Offer>, address: IpAddr) {
        let nodes = &mut self.nodes;
        if !nodes.by_agent.contains_key(&agent.agent) {
            let mut names = (1..).map(|number| node::name(&agent.hostname, number));
            let name = names.find(|name| !nodes.agents.contains_key(name));
            nodes.add(agent.agent.clone(), name.unwrap_or_default());
        }
        let Some(node) = nodes.by_agent.get_mut(&agent.agent) else {
            return;
        };
        if node.written.replace(Arc::clone(agent)).as_ref() == Some(agent) {
            return;
        }
        let facts = NodeFacts {
            name: node.name.clone(),
            address,
            capacity: agent.resources.flattened(),
            is_controlled: allotment_framework_sdk::groups::can_be_controlled(agent),
        };
        let write = ApiServerWrite::new(
            ApiWriteVerb::Apply,
            format!("/api/v1/nodes/{}", node.name),
            &node::object(
                &facts,
                agent,
                self.settings.api_servers.0.contains(&agent.agent),
            ),
        );
        self.outbox
            .put(ApiWriteSlot::Node(node.name.clone()), write);
        let was_inactive = std::mem::take(&mut node.is_inactive);
        let is_controlled = facts.is_controlled;
        if node
            .facts
            .replace(facts)
            .is_none_or(|it| it.is_controlled != is_controlled)
            || was_inactive
        {
            let pods_on_node = self
                .pods
                .iter()
                .filter(|(_, it)| it.node.as_ref() == Some(&node.name));
            self.due
                .extend(pods_on_node.map(|(uid, _)| KubernetesSyncWork::Pod(uid.clone())));
            self.on_addresses_changed();
            self.mark(KubernetesSyncWork::Firewalls);
        }
    }

    /// A Node's status is written after the Node itself.
    pub(super) fn on_node_written(&mut self, name: &str, write: &ApiServerWrite, is_done: bool) {
        let nodes = &mut self.nodes;
        let Some(node) = nodes
            .agents
            .get(name)
            .and_then(|it| nodes.by_agent.get_mut(it))
        else {
            return;
        };
        let slot = ApiWriteSlot::Node(name.to_owned());
        if !is_done {
            node.written = None;
            self.schedule(self.now + RECHECK, KubernetesSyncWork::Nodes);
        } else if let (ApiWriteVerb::Apply, Some(facts), Some(agent)) =
            (write.verb, &node.facts, &node.written)
            && self.outbox.is_idle(&slot)
        {
            let status = node::status(facts, agent, self.settings.node_port, self.now);
            self.outbox.put(
                slot,
                ApiServerWrite::new(
                    ApiWriteVerb::Patch,
                    format!("{}/status", write.path),
                    &status,
                ),
            );
        }
    }

    /// Deletes the Nodes of agents that have left, and marks those that take no tasks.
    pub(super) fn on_agents(&mut self, agents: Option<BTreeSet<String>>) {
        self.mark(KubernetesSyncWork::Nodes);
        let Some(agents) = agents.filter(|_| self.scheduler.is_connected()) else {
            return;
        };
        let absent = self
            .nodes
            .by_agent
            .keys()
            .filter(|it| !self.scheduler.plan().agents.contains_key(*it));
        for agent in absent.cloned().collect::<Vec<_>>() {
            let Some(node) = self.nodes.by_agent.get_mut(&agent) else {
                continue;
            };
            let (slot, path) = (
                ApiWriteSlot::Node(node.name.clone()),
                format!("/api/v1/nodes/{}", node.name),
            );
            if !agents.contains(agent.as_str()) {
                self.outbox.put(
                    slot,
                    ApiServerWrite::new(ApiWriteVerb::Delete, path, &json!({})),
                );
                self.nodes.agents.remove(&node.name);
                self.nodes.by_agent.remove(&agent);
                self.nodes.addresses.remove(&agent);
                self.on_totals_changed();
            } else if std::mem::replace(&mut node.is_inactive, true) {
                continue;
            } else {
                node.written = None;
                self.outbox.put(
                    slot,
                    ApiServerWrite::new(
                        ApiWriteVerb::Patch,
                        path + "/status",
                        &node::inactive(self.now),
                    ),
                );
            }
            self.on_addresses_changed();
        }
    }
}
