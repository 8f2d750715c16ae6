//! A snapshot of the cluster's resources and their holders. Placement depends only on offers.

use allotment_framework_sdk::cluster::{AgentDetails, Share};
use allotment_framework_sdk::{Resources, Role};

use super::pod::SparkPodShape;

/// One snapshot of the cluster.
#[derive(Debug, Clone, Default)]
pub struct SparkClusterSurvey {
    /// The agents that accept tasks.
    pub agents: Vec<SurveyedAgent>,
    /// All roles.
    pub shares: Vec<Share>,
}

/// The resources of one agent, including reservations.
#[derive(Debug, Clone)]
pub struct SurveyedAgent {
    /// The total resources.
    pub total: Resources,
    /// The resources that no task uses.
    pub unused: Resources,
}

impl SparkClusterSurvey {
    /// Builds a snapshot from the master's responses.
    pub fn of(agents: &[AgentDetails], shares: Vec<Share>) -> Self {
        let rooms = agents
            .iter()
            .filter(|of| of.agent.active)
            .map(|of| SurveyedAgent {
                total: of.agent.total.plus(&of.reserved),
                unused: of.agent.unused.plus(&of.reserved_unused),
            });
        Self {
            agents: rooms.collect(),
            shares,
        }
    }

    /// A role and its ancestors, all of whose quotas apply to it.
    pub(super) fn role_and_ancestors(&self, role: &Role) -> impl Iterator<Item = &Share> {
        role.path()
            .filter_map(|role| self.shares.iter().find(|share| share.role == role.as_str()))
    }

    /// Considers the resources available to a role in one `part` of each agent. Returns those of an
    /// agent that fits the shape, or else of the closest fit.
    pub(super) fn nearest(
        &self,
        part: fn(&SurveyedAgent) -> &Resources,
        role: &Role,
        shape: SparkPodShape,
    ) -> Option<Resources> {
        let open = || {
            self.agents
                .iter()
                .map(|room| part(room).filter(|_, lot| lot.is_open_to(role)).flattened())
        };
        open().find(|room| shape.fits(room)).or_else(|| {
            open().max_by_key(|room| {
                let cpus = room.cpus().thousandths().saturating_mul(1000) / shape.milli_cpus;
                cpus.min(room.mem().thousandths() / shape.mem_mib)
            })
        })
    }
}
