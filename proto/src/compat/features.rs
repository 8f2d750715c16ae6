//! The numbers of the features that are values of [`AgentFeature`].

use crate::internal::allot::AgentFeature;

/// The number of [`crate::features::GPU_SHARES`] in `AgentInfo.features`.
pub const GPU_SHARES_NUMBER: i32 = AgentFeature::GpuShares as i32;
/// The number with which an agent lets several teams share one GPU. Offers do not list it.
pub const GPU_SHARES_BETWEEN_TEAMS_NUMBER: i32 = AgentFeature::GpuSharesBetweenTeams as i32;
/// The number of [`crate::features::JOB_NODE`] in `AgentInfo.features`.
pub const JOB_NODE_NUMBER: i32 = AgentFeature::JobNode as i32;
/// The number of [`crate::features::GROUP_CONTROL`] in `AgentInfo.features`.
pub const GROUP_CONTROL_NUMBER: i32 = AgentFeature::GroupControl as i32;
