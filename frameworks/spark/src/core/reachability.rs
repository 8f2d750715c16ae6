//! Agents behind NAT, and the models of pools' agents.
//!
//! Spark's processes connect to each other, so a pod runs on a relayed agent only if its node
//! selector asks for one.

use allotment_framework_sdk::proto::pools::{self, EPHEMERAL, RELAY};
use allotment_framework_sdk::{AgentId, Offer};
use serde_json::{Value, json};

use super::SparkCore;
use super::pod::SparkPodShape;

/// Permanent agents do not count: there, a firewall may close only the agent's own port.
pub(super) fn is_relayed(agent: &Offer) -> bool {
    let has_attribute = |name: &str| agent.attributes.iter().any(|it| it.name == name);
    has_attribute(RELAY) && has_attribute(EPHEMERAL)
}

/// Whether a pod's `nodeSelector` is the one that is supported.
pub(super) fn selects_relayed(selector: &Value) -> bool {
    *selector == json!({ RELAY: "true" })
}

fn is_model(agent: &AgentId) -> bool {
    pools::is_model(agent.as_str())
}

impl SparkCore {
    /// The running agents that take tasks.
    pub(super) fn real_agents(&self) -> impl Iterator<Item = &Offer> {
        let agents = self.scheduler.plan().agents.values().map(|agent| &**agent);
        agents.filter(|agent| !is_model(&agent.agent))
    }

    pub(super) fn has_pools(&self) -> bool {
        self.scheduler.plan().agents.keys().any(is_model)
    }

    /// The cause and the remedy, if the relay rules out every agent for this shape.
    pub(super) fn out_of_reach(
        &self,
        shape: SparkPodShape,
    ) -> Option<(&'static str, &'static str)> {
        self.real_agents().next()?;
        if self
            .real_agents()
            .any(|agent| is_relayed(agent) == shape.is_relayed)
        {
            return None;
        }
        Some(if shape.is_relayed {
            (
                "its node selector asks for relayed agents, and there are none",
                "unset spark.kubernetes.node.selector.allot.relay",
            )
        } else {
            (
                "all agents are behind NAT or a firewall",
                "add a reachable agent, or set spark.kubernetes.node.selector.allot.relay=true if \
                 these agents can reach each other and the driver",
            )
        })
    }
}
