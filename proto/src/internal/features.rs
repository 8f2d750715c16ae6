//! The rest of [`crate::features`]: the newer names, and the test for a feature in an offer.

use super::allot::AgentFeature;
use super::platform::{self, Words};
use crate::features::{ATTRIBUTE, GPU_SHARES, GROUP_CONTROL, JOB_NODE};

/// The name of [`AgentFeature::Projects`].
pub const PROJECTS: &str = "projects";
/// The name of [`AgentFeature::UserCaches`].
pub const USER_CACHES: &str = "user-caches";

/// The name under which offers list a feature, if they do.
pub(crate) const fn name(feature: AgentFeature) -> Option<&'static str> {
    match feature {
        AgentFeature::GpuShares => Some(GPU_SHARES),
        AgentFeature::GpuSharesBetweenTeams => None,
        AgentFeature::JobNode => Some(JOB_NODE),
        AgentFeature::GroupControl => Some(GROUP_CONTROL),
        AgentFeature::Projects => Some(PROJECTS),
        AgentFeature::UserCaches => Some(USER_CACHES),
    }
}

/// Whether the agent and the master support a feature, given the names and values of an offer's
/// text attributes. Either of them may be of an earlier release.
pub fn is_offered<'a>(
    feature: &str,
    attributes: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> bool {
    attributes.into_iter().any(|(name, text)| match name {
        ATTRIBUTE => Words(text).contains(feature),
        platform::ATTRIBUTE => platform::states_feature(text, feature),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesos::AgentInfo;

    fn offered(features: &str, platform: &str) -> [bool; 3] {
        let attributes = [("allot.platform", platform), ("allot.features", features)];
        [PROJECTS, USER_CACHES, JOB_NODE].map(|feature| is_offered(feature, attributes))
    }

    #[test]
    fn earlier_agents_and_masters_state_two_features_in_the_platform() {
        let listed = "startup groups wrapper job-node group-control";
        let both = "arch=x86_64,projects=1,caches=1,os=Debian GNU/Linux 12";
        assert_eq!(offered(listed, both), [true, true, true]);
        assert_eq!(offered("", "projects=1"), [true, false, false]);
        assert_eq!(offered("", "os=projects=1,caches=0,job-node=1"), [false; 3]);
    }

    #[test]
    fn an_operators_platform_does_not_hide_the_agents_features() {
        let features = [AgentFeature::Projects, AgentFeature::UserCaches];
        let agent = AgentInfo {
            features: features.map(i32::from).into(),
            ..Default::default()
        };
        let listed = crate::features::attribute(&agent).unwrap().text.unwrap();
        assert_eq!(listed.value, "projects user-caches");
        assert_eq!(offered(&listed.value, "arch=aarch64"), [true, true, false]);
    }
}
