//! NetworkPolicies as the firewall of one agent's pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use allotment_framework_sdk::groups::Firewall;
use allotment_framework_sdk::groups::labels::FIREWALL_RULES_MAX;
use allotment_framework_sdk::proto::allot::firewall::{
    AddressRange, Group, Peers, Ports, Rule, Rules,
};
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt as _};

use super::system::{DNS_LABEL, NAMESPACE};
use super::{containers, list, spec_of, text};

pub(crate) type Labels = BTreeMap<String, String>;
/// An IP protocol's number, and the first and last port.
type PortRange = (u32, u32, u32);

static NO_LABELS: Labels = Labels::new();

/// What the peers of policies are selected from.
#[derive(Debug)]
pub(crate) struct PeerCandidates<'a> {
    pub(crate) namespaces: &'a BTreeMap<String, Labels>,
    /// By namespace, the pods that have an address of their own.
    pub(crate) pods: BTreeMap<&'a str, Vec<(&'a Pod, Ipv4Addr)>>,
    pub(crate) dns: Ipv4Addr,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct PeerAddresses {
    pods: BTreeSet<u32>,
    ranges: Vec<(u32, u32)>,
}

#[derive(Debug)]
struct ResolvedRule {
    /// `None` is every address.
    peers: Option<PeerAddresses>,
    /// `None` is every port. Names are those of the protected pod's ports.
    ports: Option<Vec<NetworkPolicyPort>>,
}

/// A policy whose peers are addresses.
#[derive(Debug)]
pub(crate) struct ResolvedPolicy {
    pub(crate) name: String,
    selector: Option<Selector>,
    incoming: Option<Vec<ResolvedRule>>,
    outgoing: Option<Vec<ResolvedRule>>,
    allows_dns: bool,
}

/// An absent selector selects everything, and an invalid one nothing.
fn selector(labels: Option<&LabelSelector>) -> Option<Selector> {
    labels.cloned().unwrap_or_default().try_into().ok()
}

fn selects(selector: Option<&Selector>, pod: &Pod) -> bool {
    selector.is_some_and(|it| it.matches(pod.metadata.labels.as_ref().unwrap_or(&NO_LABELS)))
}

/// The block without its exceptions. An IPv6 block is empty.
fn ranges(block: &IPBlock) -> Vec<(u32, u32)> {
    let bounds = |cidr: &String| {
        let net: Ipv4Net = cidr.parse().ok()?;
        Some((net.network().to_bits(), net.broadcast().to_bits()))
    };
    let Some((mut next, last)) = bounds(&block.cidr) else {
        return Vec::new();
    };
    let exceptions: BTreeSet<_> = list(&block.except).iter().filter_map(bounds).collect();
    let mut kept = Vec::new();
    for (from, to) in exceptions {
        if next < from {
            kept.push((next, last.min(from - 1)));
        }
        if to >= last {
            return kept;
        }
        next = next.max(to + 1);
    }
    kept.push((next, last));
    kept
}

/// The numbers of a rule's port at a destination. `None` if that has no port of this name.
fn port_range(port: &NetworkPolicyPort, destination: Option<&Pod>) -> Option<PortRange> {
    let number_of = |protocol: &Option<String>| match text(protocol) {
        "UDP" => 17,
        "SCTP" => 132,
        _ => 6,
    };
    let protocol = number_of(&port.protocol);
    let (first, last) = match &port.port {
        None => (0, u16::MAX.into()),
        Some(IntOrString::Int(first)) => (*first, port.end_port.unwrap_or(*first)),
        Some(IntOrString::String(name)) => {
            let mut ports = containers(destination?).flat_map(|(_, it)| list(&it.ports));
            let found =
                ports.find(|it| text(&it.name) == name && number_of(&it.protocol) == protocol)?;
            (found.container_port, found.container_port)
        }
    };
    Some((protocol, first.unsigned_abs(), last.unsigned_abs()))
}

fn name_of(port: &NetworkPolicyPort) -> Option<&str> {
    match &port.port {
        Some(IntOrString::String(name)) => Some(name),
        _ => None,
    }
}

impl<'a> PeerCandidates<'a> {
    /// The namespaces in which a peer of a policy in `own` selects pods.
    fn namespaces_of(&self, own: &'a str, peer: &NetworkPolicyPeer) -> Vec<&'a str> {
        match (&peer.ip_block, &peer.namespace_selector) {
            (Some(_), _) => Vec::new(),
            (None, None) => vec![own],
            (None, labels) => {
                let wanted = selector(labels.as_ref());
                let matching = self
                    .namespaces
                    .iter()
                    .filter(|(_, it)| wanted.as_ref().is_some_and(|wanted| wanted.matches(it)));
                matching.map(|(name, _)| name.as_str()).collect()
            }
        }
    }

    fn addresses(&self, own: &'a str, peers: &[NetworkPolicyPeer]) -> Option<PeerAddresses> {
        let mut all = PeerAddresses::default();
        for peer in peers {
            all.ranges.extend(peer.ip_block.iter().flat_map(ranges));
            let wanted = selector(peer.pod_selector.as_ref());
            let pods = self
                .namespaces_of(own, peer)
                .into_iter()
                .filter_map(|it| self.pods.get(it))
                .flatten();
            all.pods.extend(
                pods.filter(|(pod, _)| selects(wanted.as_ref(), pod))
                    .map(|(_, address)| address.to_bits()),
            );
        }
        (!peers.is_empty()).then_some(all)
    }

    /// The agents' name servers stand for the pods of `kube-dns`.
    fn allows_dns(
        &self,
        own: &'a str,
        peers: &[NetworkPolicyPeer],
        ports: &[NetworkPolicyPort],
    ) -> bool {
        let labels = Labels::from([(DNS_LABEL.0.to_owned(), DNS_LABEL.1.to_owned())]);
        let is_peer = |peer: &NetworkPolicyPeer| {
            let is_selected =
                selector(peer.pod_selector.as_ref()).is_some_and(|it| it.matches(&labels));
            is_selected && self.namespaces_of(own, peer).contains(&NAMESPACE)
                || peer
                    .ip_block
                    .iter()
                    .flat_map(ranges)
                    .any(|(first, last)| (first..=last).contains(&self.dns.to_bits()))
        };
        let is_port = |port: &NetworkPolicyPort| match port_range(port, None) {
            Some((protocol, first, last)) => protocol != 132 && (first..=last).contains(&53),
            None => matches!(name_of(port), Some("dns" | "dns-tcp")),
        };
        (peers.is_empty() || peers.iter().any(is_peer))
            && (ports.is_empty() || ports.iter().any(is_port))
    }

    /// An outgoing rule, and one more for each number that its named ports have among the peers.
    fn outgoing(
        &self,
        peers: Option<PeerAddresses>,
        ports: &[NetworkPolicyPort],
    ) -> Vec<ResolvedRule> {
        let is_peer = |address: u32| {
            let covers = |it: &PeerAddresses| {
                it.pods.contains(&address)
                    || it
                        .ranges
                        .iter()
                        .any(|(first, last)| (*first..=*last).contains(&address))
            };
            peers.as_ref().is_none_or(covers)
        };
        let (named, numbered): (Vec<_>, Vec<_>) =
            ports.iter().cloned().partition(|it| name_of(it).is_some());
        let mut rules = Vec::new();
        for port in named {
            let mut by_number: BTreeMap<u32, PeerAddresses> = BTreeMap::new();
            for (pod, address) in self
                .pods
                .values()
                .flatten()
                .filter(|(_, it)| is_peer(it.to_bits()))
            {
                if let Some((_, number, _)) = port_range(&port, Some(pod)) {
                    by_number
                        .entry(number)
                        .or_default()
                        .pods
                        .insert(address.to_bits());
                }
            }
            rules.extend(by_number.into_iter().map(|(number, peers)| {
                let number = Some(IntOrString::Int(number.cast_signed()));
                ResolvedRule {
                    peers: Some(peers),
                    ports: Some(vec![NetworkPolicyPort {
                        port: number,
                        ..port.clone()
                    }]),
                }
            }));
        }
        rules.push(ResolvedRule {
            peers,
            ports: (!ports.is_empty()).then_some(numbered),
        });
        rules
    }

    pub(crate) fn resolve(&self, policy: &'a NetworkPolicy) -> ResolvedPolicy {
        let own = text(&policy.metadata.namespace);
        let spec = policy.spec.clone().unwrap_or_default();
        let has_type = |name: &str| list(&spec.policy_types).iter().any(|it| it == name);
        let incoming = list(&spec.ingress).iter().map(|rule| ResolvedRule {
            peers: self.addresses(own, list(&rule.from)),
            ports: rule.ports.clone().filter(|it| !it.is_empty()),
        });
        let egress = list(&spec.egress).iter();
        let outgoing = egress
            .clone()
            .flat_map(|rule| self.outgoing(self.addresses(own, list(&rule.to)), list(&rule.ports)));
        ResolvedPolicy {
            name: text(&policy.metadata.name).to_owned(),
            selector: selector(spec.pod_selector.as_ref()),
            incoming: has_type("Ingress").then(|| incoming.collect()),
            outgoing: has_type("Egress").then(|| outgoing.collect()),
            allows_dns: has_type("Egress")
                && egress
                    .into_iter()
                    .any(|rule| self.allows_dns(own, list(&rule.to), list(&rule.ports))),
        }
    }
}

impl ResolvedPolicy {
    /// Whether it isolates a pod of its namespace.
    pub(crate) fn selects(&self, pod: &Pod) -> bool {
        spec_of(pod).host_network != Some(true) && selects(self.selector.as_ref(), pod)
    }
}

/// Collects the pods of one agent.
#[derive(Debug, Default)]
pub(crate) struct FirewallBuilder<'a> {
    firewall: Firewall,
    peers: BTreeMap<&'a PeerAddresses, u32>,
}

impl<'a> FirewallBuilder<'a> {
    /// Adds a pod, if one of its namespace's policies selects it.
    pub(crate) fn add(&mut self, pod: &Pod, policies: &'a [ResolvedPolicy]) {
        let mut group = Group::default();
        group.executor_id = text(&pod.metadata.uid).to_owned();
        for policy in policies.iter().filter(|it| it.selects(pod)) {
            for (rules, all) in [
                (&policy.incoming, &mut group.incoming),
                (&policy.outgoing, &mut group.outgoing),
            ] {
                if let Some(rules) = rules {
                    let allowed = rules.iter().filter_map(|rule| self.rule(rule, pod));
                    all.get_or_insert_default().allow.extend(allowed);
                }
            }
            if let Some(outgoing) = group.outgoing.as_mut().filter(|_| policy.allows_dns) {
                outgoing.allows_dns = Some(true);
            }
        }
        if group.incoming.is_some() || group.outgoing.is_some() {
            self.firewall.groups.push(group);
        }
    }

    /// `None` if the rule allows nothing.
    fn rule(&mut self, resolved: &'a ResolvedRule, pod: &Pod) -> Option<Rule> {
        let mut rule = Rule::default();
        for (protocol, first, last) in resolved
            .ports
            .iter()
            .flatten()
            .filter_map(|it| port_range(it, Some(pod)))
        {
            let mut ports = Ports::default();
            (ports.protocol, ports.first, ports.last) = (protocol, first, last);
            rule.ports.push(ports);
        }
        if resolved.ports.is_some() && rule.ports.is_empty() {
            return None;
        }
        if let Some(addresses) = &resolved.peers {
            let next = u32::try_from(self.peers.len()).ok()?;
            rule.peers = Some(*self.peers.entry(addresses).or_insert_with(|| {
                self.firewall.peers.push(addresses.encoded());
                next
            }));
        }
        Some(rule)
    }

    /// The firewall, and the uids of the pods that are cut off because their rules do not fit.
    pub(crate) fn finish(self) -> (Firewall, Vec<String>) {
        let mut firewall = self.firewall;
        let mut sizes: Vec<_> = firewall
            .groups
            .iter()
            .map(|it| firewall.n_allowing_rules(it))
            .zip(0..)
            .collect();
        sizes.sort_unstable();
        let (mut total, mut cut_off) = (firewall.n_rules(), Vec::new());
        while total > FIREWALL_RULES_MAX
            && let Some((size, at)) = sizes.pop()
        {
            let group: &mut Group = &mut firewall.groups[at];
            group
                .incoming
                .iter_mut()
                .chain(&mut group.outgoing)
                .for_each(|it: &mut Rules| it.allow.clear());
            cut_off.push(group.executor_id.clone());
            total -= size;
        }
        (firewall, cut_off)
    }
}

impl PeerAddresses {
    fn encoded(&self) -> Peers {
        let mut peers = Peers::default();
        peers.addresses.extend(&self.pods);
        for (first, last) in &self.ranges {
            let mut range = AddressRange::default();
            (range.first, range.last) = (*first, *last);
            peers.ranges.push(range);
        }
        peers
    }
}
