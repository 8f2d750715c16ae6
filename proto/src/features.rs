//! How a framework learns that a task option reaches the agent and is understood there.
//!
//! The agent reports its features to the master, and the master turns them into an attribute of its
//! offers. An attribute of the agent itself would also pass a master that drops the option.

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
/// The number of [`GPU_SHARES`] in `AgentInfo.features`. [`Feature`] is released, so it has no name
/// for it.
pub const GPU_SHARES_NUMBER: i32 = 5;
/// The number with which an agent lets several teams share one GPU. Offers do not list it.
pub const GPU_SHARES_BETWEEN_TEAMS_NUMBER: i32 = 6;

/// The feature name for the wrapper `job-node`, which runs the jobs of Slurm's commands.
pub const JOB_NODE: &str = "job-node";
/// The number of [`JOB_NODE`] in `AgentInfo.features`.
pub const JOB_NODE_NUMBER: i32 = 7;

/// The feature name for `allot/v1/group_control.proto` and the labels of [`crate::groups`].
pub const GROUP_CONTROL: &str = "group-control";

/// The number of [`GROUP_CONTROL`] in `AgentInfo.features`.
pub const GROUP_CONTROL_NUMBER: i32 = 8;

/// The attribute for the offers of `agent`, or `None` if it has no known feature.
pub fn attribute(agent: &AgentInfo) -> Option<Attribute> {
    let words = agent.features().filter_map(|feature| match feature {
        Feature::Unknown | Feature::ResizeVolume => None,
        Feature::Startup => Some(STARTUP),
        Feature::Groups => Some(GROUPS),
        Feature::Wrapper => Some(WRAPPER),
    });
    let numbered = [
        (GPU_SHARES_NUMBER, GPU_SHARES),
        (JOB_NODE_NUMBER, JOB_NODE),
        (GROUP_CONTROL_NUMBER, GROUP_CONTROL),
    ]
    .into_iter();
    let numbered = numbered.filter(|(number, _)| agent.features.contains(number));
    let words = words.chain(numbered.map(|(_, word)| word));
    let value = words.collect::<Vec<_>>().join(" ");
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
    }
}
