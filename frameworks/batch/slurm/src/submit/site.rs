//! Partitions and features, which are attributes of agents, and the agents that have them.

use std::collections::{BTreeMap, BTreeSet};

use allotment_batch::internal::core::{machine, scalar};
use allotment_batch::summary::SiteSummary;
use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::{AgentView, ResourcesView};
use allotment_proto::{convert, pools};
use allotment_types::Resources;

use crate::SlurmError;
use crate::hostlist::is_same_host;

/// It has all agents, unless some of them name it.
pub(crate) const DEFAULT_PARTITION: &str = "batch";
const PARTITION: &str = "partition";
/// The attribute with an agent's features.
pub(crate) const FEATURES: &str = "features";
/// The attribute with the type of an agent's GPUs.
pub(crate) const GPU_TYPE: &str = "gpu_type";
const SEPARATORS: &str = ",/";

/// Equal agents, or a pool.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeKind {
    /// Empty for a pool, which starts as many as are needed.
    pub(crate) hosts: Vec<String>,
    /// Whole amounts.
    pub(crate) resources: BTreeMap<String, u64>,
    pub(crate) attributes: BTreeMap<String, String>,
}

fn attributes(pairs: &[String]) -> BTreeMap<String, String> {
    let pairs = pairs.iter().filter_map(|pair| pair.split_once(':'));
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// The amounts of each name, rounded by `round`.
#[expect(clippy::cast_possible_truncation, reason = "whole amounts")]
pub(crate) fn amounts(view: &ResourcesView, round: fn(f64) -> f64) -> BTreeMap<String, u64> {
    let mut sums: BTreeMap<String, f64> = BTreeMap::new();
    for scalar in &view.scalars {
        *sums.entry(scalar.name.clone()).or_default() += scalar.value;
    }
    sums.into_iter()
        .map(|(name, sum)| (name, round(sum) as u64))
        .collect()
}

impl From<&AgentView> for NodeKind {
    fn from(agent: &AgentView) -> Self {
        Self {
            hosts: vec![agent.hostname.clone()],
            resources: amounts(&agent.total, f64::floor),
            attributes: attributes(&agent.attributes),
        }
    }
}

impl NodeKind {
    pub(crate) fn amount(&self, name: &str) -> u64 {
        self.resources.get(name).copied().unwrap_or(0)
    }

    /// The items of an attribute that is a list.
    pub(crate) fn items(&self, name: &str) -> impl Iterator<Item = &str> {
        let list = self.attributes.get(name).into_iter();
        list.flat_map(|list| list.split(|c| SEPARATORS.contains(c)))
    }

    fn named_partitions(&self) -> impl Iterator<Item = &str> {
        self.items(PARTITION).chain(self.items(pools::POOL))
    }

    pub(crate) fn meets(&self, condition: &AdExpression) -> bool {
        let attributes = self
            .attributes
            .iter()
            .map(|(name, value)| (name.clone(), scalar(value)));
        let ad = machine(
            ("", false),
            (&Resources::EMPTY, &Resources::EMPTY),
            attributes,
        );
        let value = condition.evaluate(&ClassAd::default(), Some(&ad), &AdEnvironment::default());
        value.as_bool() == Some(true)
    }
}

/// What the cluster offers.
#[derive(Debug, Clone, Default)]
pub(crate) struct Site {
    pub(crate) kinds: Vec<NodeKind>,
    pub(crate) limits: Vec<String>,
}

impl From<SiteSummary> for Site {
    fn from(summary: SiteSummary) -> Self {
        let kinds = summary.node_classes.into_iter().map(|class| {
            let resources = convert::resources_from_wire(&class.resources).unwrap_or_default();
            let amounts = resources
                .scalars()
                .map(|(name, it)| (name.to_string(), it.whole()));
            NodeKind {
                hosts: class.hosts,
                resources: amounts.collect(),
                attributes: attributes(&class.attributes),
            }
        });
        Self {
            kinds: kinds.collect(),
            limits: summary.limits,
        }
    }
}

/// A ClassAd string.
pub(super) fn quoted(text: &str) -> String {
    AdValue::Text(text.into()).to_string()
}

/// The condition that a list in an attribute has this item.
pub(super) fn has_item(attribute: &str, item: &str) -> String {
    let item = quoted(item);
    format!("stringListMember({item}, string(TARGET.{attribute}), \"{SEPARATORS}\") =?= true")
}

impl Site {
    /// Replaces the agents with all that the master knows, including those that are down.
    pub(crate) fn add_agents(&mut self, agents: &[AgentView]) {
        self.kinds.retain(|kind| kind.hosts.is_empty());
        self.kinds.extend(agents.iter().map(NodeKind::from));
    }

    /// The names of all partitions, starting with the default.
    pub(crate) fn partitions(&self) -> Vec<&str> {
        let named = self.kinds.iter().flat_map(NodeKind::named_partitions);
        let named = BTreeSet::from_iter(named.filter(|name| *name != DEFAULT_PARTITION));
        [DEFAULT_PARTITION].into_iter().chain(named).collect()
    }

    /// Whether a partition has every agent.
    pub(crate) fn has_all(&self, partition: &str) -> bool {
        partition == DEFAULT_PARTITION
            && !self.kinds.iter().any(|kind| Self::names(kind, partition))
    }

    pub(crate) fn names(kind: &NodeKind, partition: &str) -> bool {
        kind.named_partitions().any(|name| name == partition)
    }

    /// The condition that an agent is in one of these partitions. `None` if every agent is.
    pub(super) fn partition_condition(&self, list: &str) -> Result<Option<String>, SlurmError> {
        let known = self.partitions();
        if let Some(name) = list.split(',').find(|name| !known.contains(name)) {
            return Err(SlurmError::Rejected(format!(
                "invalid partition specified: {name}; use one of {}, or give agents the attribute \
                 {PARTITION}:{name}",
                known.join(", ")
            )));
        }
        if list.split(',').any(|name| self.has_all(name)) {
            return Ok(None);
        }
        let conditions = list.split(',').flat_map(|name| {
            let is_pool = format!("TARGET.'{}' =?= {}", pools::POOL, quoted(name));
            [has_item(PARTITION, name), is_pool]
        });
        Ok(Some(Vec::from_iter(conditions).join(" || ")))
    }

    /// The agents' own names of these hosts.
    pub(super) fn hosts(&self, named: &[String]) -> Vec<Option<String>> {
        let all = self.kinds.iter().flat_map(|kind| &kind.hosts);
        let short = all
            .clone()
            .filter_map(|host| Some((host.split('.').next()?, host)));
        let known = BTreeMap::from_iter(short.chain(all.map(|host| (host.as_str(), host))));
        let find = |name: &String| known.get(name.as_str()).filter(|it| is_same_host(name, it));
        named
            .iter()
            .map(|name| find(name).map(|host| (*host).clone()))
            .collect()
    }

    /// The kinds that meet a condition.
    pub(super) fn meeting(&self, condition: &str) -> Vec<NodeKind> {
        let condition = condition.parse::<AdExpression>().ok();
        let meets = |kind: &&NodeKind| condition.as_ref().is_some_and(|it| kind.meets(it));
        self.kinds.iter().filter(meets).cloned().collect()
    }
}

/// Translates `--constraint`, such as `(a|b)&c`. A feature is an item of the attribute `features`, or
/// an attribute that is true.
pub(crate) fn feature_condition(constraint: &str) -> Option<String> {
    let mut condition = String::new();
    for piece in constraint.split_inclusive(['&', ',', '|', '(', ')']) {
        let name = piece.trim_end_matches(['&', ',', '|', '(', ')']);
        if !name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_-.:=".contains(c))
        {
            return None;
        }
        if !name.is_empty() {
            condition += &format!("({} || TARGET.'{name}' =?= true)", has_item(FEATURES, name));
        }
        condition += match &piece[name.len()..] {
            "&" | "," => " && ",
            "|" => " || ",
            other => other,
        };
    }
    condition
        .parse::<AdExpression>()
        .is_ok()
        .then_some(condition)
}
