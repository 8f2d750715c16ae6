//! Enforces NetworkPolicies: each agent gets a firewall for its pods, before their launch and after
//! every change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use allotment_framework_sdk::groups::labels::FIREWALL_EXECUTOR_ID;
use allotment_framework_sdk::groups::{self, GroupRequest};
use allotment_framework_sdk::{AgentId, ExecutorId, Timestamp};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use prost::Message as _;

use super::objects::store;
use super::pod::{PodRunState, PodState, PodUid};
use super::{KubernetesCore, KubernetesSyncWork};
use crate::spec::policy::{FirewallBuilder, Labels, PeerCandidates, ResolvedPolicy};
use crate::spec::{NamespacedName, fingerprint, spec_of, system};

/// Changes of pods are collected for this long, and for longer on a large cluster.
const DELAY_MIN: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(2);
/// The wait before an unanswered or rejected firewall is sent again.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct AgentFirewall {
    /// The hash of what the agent has. `None` until it has answered this process.
    present: Option<u64>,
    sent: Option<(u64, Timestamp)>,
    /// The pods in the latest firewall.
    isolated: Vec<PodUid>,
}

#[derive(Debug, Default)]
pub(super) struct Firewalls {
    policies: BTreeMap<NamespacedName, Box<NetworkPolicy>>,
    namespaces: BTreeMap<String, Labels>,
    /// By namespace. The peers are those of the latest sync.
    resolved: BTreeMap<String, Vec<ResolvedPolicy>>,
    agents: BTreeMap<AgentId, AgentFirewall>,
}

impl Firewalls {
    /// The names of the policies that select a pod.
    pub(super) fn selecting<'a>(&'a self, state: &'a PodState) -> impl Iterator<Item = &'a str> {
        let policies = self.resolved.get(state.namespace()).into_iter().flatten();
        policies
            .filter(|it| it.selects(&state.pod))
            .map(|it| it.name.as_str())
    }
}

impl KubernetesCore {
    pub(super) fn on_policy(&mut self, key: NamespacedName, policy: Option<Box<NetworkPolicy>>) {
        store(&mut self.firewalls.policies, key, policy);
        // At once, because the next launch may depend on it.
        self.mark(KubernetesSyncWork::Firewalls);
    }

    pub(super) fn on_namespace_labels(&mut self, name: String, labels: Option<Labels>) {
        store(&mut self.firewalls.namespaces, name, labels);
        self.on_peers_changed();
    }

    /// Call this when a pod's labels or address change, and when it ends.
    pub(super) fn on_peers_changed(&mut self) {
        let n_policies = self.firewalls.policies.len();
        if n_policies > 0 {
            let n_pairs = u64::try_from(n_policies * self.pods.len()).unwrap_or(u64::MAX);
            let delay = Duration::from_micros(n_pairs).clamp(DELAY_MIN, DELAY_MAX);
            self.schedule(self.now + delay, KubernetesSyncWork::Firewalls);
        }
    }

    pub(super) fn sync_firewalls(&mut self) {
        let mut candidates = PeerCandidates {
            namespaces: &self.firewalls.namespaces,
            pods: BTreeMap::new(),
            dns: system::dns_address(self.settings.service_range),
        };
        let mut by_agent: BTreeMap<AgentId, Vec<PodUid>> = self
            .nodes
            .known()
            .map(|it| (it.clone(), Vec::new()))
            .collect();
        for (uid, state) in self.pods.iter().filter(|(_, it)| !it.is_ephemeral()) {
            let PodRunState::Launched(agent) = &state.run else {
                continue;
            };
            by_agent.entry(agent.clone()).or_default().push(uid.clone());
            if let Some(IpAddr::V4(address)) = state
                .address
                .filter(|_| spec_of(&state.pod).host_network != Some(true))
            {
                candidates
                    .pods
                    .entry(state.namespace())
                    .or_default()
                    .push((&state.pod, address));
            }
        }
        let mut resolved: BTreeMap<String, Vec<ResolvedPolicy>> = BTreeMap::new();
        for ((namespace, _), policy) in &self.firewalls.policies {
            resolved
                .entry(namespace.clone())
                .or_default()
                .push(candidates.resolve(policy));
        }
        self.firewalls.resolved = resolved;
        self.firewalls
            .agents
            .retain(|agent, _| by_agent.contains_key(agent));
        for (agent, uids) in by_agent {
            self.send_firewall(&agent, &uids, false);
        }
    }

    /// Sends the firewall of pods that are about to be launched, if a policy selects one of them.
    pub(super) fn protect(&mut self, agent: &AgentId, launched: &[PodUid]) {
        let is_selected = |uid: &&PodUid| {
            self.pods.get(*uid).is_some_and(|it| {
                !it.is_ephemeral() && self.firewalls.selecting(it).next().is_some()
            })
        };
        let mut uids: BTreeSet<&PodUid> = launched.iter().filter(is_selected).collect();
        if !uids.is_empty() {
            uids.extend(
                self.firewalls
                    .agents
                    .get(agent)
                    .into_iter()
                    .flat_map(|it| &it.isolated),
            );
            let uids: Vec<PodUid> = uids.into_iter().cloned().collect();
            // A restarted agent has forgotten the groups that it was not running.
            self.send_firewall(agent, &uids, true);
        }
    }

    fn send_firewall(&mut self, agent: &AgentId, uids: &[PodUid], is_forced: bool) {
        let mut builder = FirewallBuilder::default();
        for state in uids.iter().filter_map(|uid| self.pods.get(uid)) {
            builder.add(
                &state.pod,
                self.firewalls
                    .resolved
                    .get(state.namespace())
                    .map_or(&[], Vec::as_slice),
            );
        }
        let (firewall, cut_off) = builder.finish();
        let isolated: Vec<PodUid> = firewall
            .groups
            .iter()
            .map(|it| it.executor_id.clone())
            .collect();
        for uid in cut_off {
            self.warn_pod(&uid, "NetworkPolicyTooLarge", "the pod's NetworkPolicies need more rules than its node has left, so they allow nothing; use fewer ports or ipBlocks");
        }
        if self.nodes.is_outdated(agent) {
            self.firewalls.agents.remove(agent);
            for uid in isolated {
                self.warn_pod(&uid, "NotEnforced", &format!("NetworkPolicy is not enforced for this pod; upgrade the masters and agent {agent}"));
            }
            return;
        }
        let id = fingerprint(&firewall.encode_to_vec());
        let state = self.firewalls.agents.entry(agent.clone()).or_default();
        state.isolated = isolated;
        let is_due = match state.sent {
            Some((sent, at)) => sent != id || at + RETRY <= self.now,
            None => state.present != Some(id),
        };
        let executor = ExecutorId::parse(FIREWALL_EXECUTOR_ID)
            .ok()
            .filter(|_| is_due || is_forced);
        if executor.is_some() {
            state.sent = Some((id, self.now));
        }
        if let Some((_, at)) = state.sent {
            self.schedule(at + RETRY, KubernetesSyncWork::Firewalls);
        }
        if let Some(executor) = executor {
            let mut request = GroupRequest::default();
            (request.id, request.firewall) = (id, Some(firewall));
            self.call(groups::request(agent.clone(), executor, &request));
        }
    }

    pub(super) fn on_firewall_answer(&mut self, agent: &AgentId, data: &[u8]) {
        let (Some(state), Some(answer)) = (
            self.firewalls.agents.get_mut(agent),
            groups::files_replaced(data),
        ) else {
            return;
        };
        if state.sent.is_none_or(|(id, _)| id != answer.id) {
            return;
        }
        let Some(error) = answer.error else {
            (state.present, state.sent) = (Some(answer.id), None);
            return;
        };
        for uid in state.isolated.clone() {
            self.warn_pod(
                &uid,
                "NotEnforced",
                &format!("the node has rejected its NetworkPolicies: {error}"),
            );
        }
    }

    /// The number of pods that policies isolate, and of nodes that have not confirmed their firewall.
    pub(crate) fn firewall_counts(&self) -> (usize, usize) {
        let agents = self.firewalls.agents.values();
        (
            agents.clone().map(|it| it.isolated.len()).sum(),
            agents.filter(|it| it.sent.is_some()).count(),
        )
    }
}
