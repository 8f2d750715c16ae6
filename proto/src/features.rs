//! How a framework learns that a task option reaches the agent and is understood there.
//!
//! The agent reports its features to the master, and the master turns them into an attribute of its
//! offers. An attribute of the agent itself would also pass a master that drops the option.

#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use crate::compat::features::{
    GPU_SHARES_BETWEEN_TEAMS_NUMBER, GPU_SHARES_NUMBER, GROUP_CONTROL_NUMBER, JOB_NODE_NUMBER,
};
use crate::internal::allot::AgentFeature;
use crate::internal::features::name;
use crate::mesos::agent_info::Feature;
use crate::mesos::{self, AgentInfo, Attribute};

/// The name of the attribute. Its text is a space-separated list of feature names.
pub const ATTRIBUTE: &str = "allot.features";
/// The feature name for `ContainerInfo.startup`.
pub const STARTUP: &str = "startup";
/// The feature name for lifecycles and shared volumes in task groups.
pub const GROUPS: &str = "groups";
/// The feature name for `CommandInfo.wrapper`.
pub const WRAPPER: &str = "wrapper";
/// The feature name for fractions of a GPU.
pub const GPU_SHARES: &str = "gpu-shares";
/// The feature name for the wrapper `job-node`, which runs the jobs of Slurm's commands.
pub const JOB_NODE: &str = "job-node";
/// The feature name for `allot/v1/group_control.proto` and the labels of [`crate::groups`].
pub const GROUP_CONTROL: &str = "group-control";

/// The attribute for the offers of `agent`, or `None` if it has no known feature.
pub fn attribute(agent: &AgentInfo) -> Option<Attribute> {
    let words = agent.features().filter_map(|feature| match feature {
        Feature::Unknown | Feature::ResizeVolume => None,
        Feature::Startup => Some(STARTUP),
        Feature::Groups => Some(GROUPS),
        Feature::Wrapper => Some(WRAPPER),
    });
    // Their order does not depend on the agent's, because users may match the text.
    let newer =
        (i32::from(AgentFeature::GpuShares)..).map_while(|it| AgentFeature::try_from(it).ok());
    let newer = newer
        .filter(|it| agent.features.contains(&i32::from(*it)))
        .filter_map(name);
    let value = words.chain(newer).collect::<Vec<_>>().join(" ");
    (!value.is_empty()).then(|| Attribute {
        name: ATTRIBUTE.to_owned(),
        r#type: mesos::value::Type::Text.into(),
        text: Some(mesos::value::Text { value }),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(deprecated, reason = "these are the released items")]
    fn the_released_numbers_are_unchanged() {
        assert_eq!([GPU_SHARES_NUMBER, GPU_SHARES_BETWEEN_TEAMS_NUMBER], [5, 6]);
        assert_eq!([JOB_NODE_NUMBER, GROUP_CONTROL_NUMBER], [7, 8]);
    }

    #[test]
    fn only_known_features_are_offered() {
        let offered = |features| {
            let agent = AgentInfo {
                features,
                ..Default::default()
            };
            attribute(&agent).map(|attribute| attribute.text.unwrap().value)
        };
        assert_eq!(offered(vec![]), None);
        assert_eq!(offered(vec![77]), None);
        assert_eq!(offered(vec![77, 1]).as_deref(), Some(STARTUP));
        assert_eq!(
            offered((1..=10).rev().collect()).as_deref(),
            Some("wrapper groups startup gpu-shares job-node group-control projects user-caches")
        );
    }
}
