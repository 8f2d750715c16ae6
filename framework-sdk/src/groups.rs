//! Init tasks, restarts, probes and shared volumes for task groups.
//!
//! Set [`Lifecycle`] and [`SharedMount`] in a task's container, and [`SharedVolumes`] in the
//! executor's ([`crate::extras::ExecutorExtras::container`]). Read a task's progress with
//! [`crate::Scheduler::progress`].

use std::net::IpAddr;

pub use allotment_proto::allot::{
    FilesReplaced, Firewall, GroupRequest, Lifecycle, LifecycleStatus, NextRun, Probe, ProbeAction,
    ReplaceFiles, SharedMount, SharedVolume, SharedVolumes, VolumeFiles,
};
use allotment_proto::features;
pub use allotment_proto::groups as labels;
use allotment_types::{AgentId, ExecutorId};
use prost::Message as _;

use crate::{Call, Offer};

/// The latest status of a task that has a [`Lifecycle`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Progress {
    /// Its phase, restarts and readiness.
    pub status: LifecycleStatus,
    /// Its IP address, once it has one.
    pub address: Option<IpAddr>,
}

impl Progress {
    /// For tests of a framework's core.
    pub const fn new(status: LifecycleStatus, address: Option<IpAddr>) -> Self {
        Self { status, address }
    }
}

/// Whether the offer's agent and the master support lifecycles and shared volumes.
pub fn are_supported(offer: &Offer) -> bool {
    offer.has_feature(features::GROUPS)
}

/// The call that replaces a volume's files. Repeat it until [`files_replaced`] returns the
/// response.
pub fn replace_files(agent: AgentId, executor: ExecutorId, request: &ReplaceFiles) -> Call {
    Call::Message {
        agent,
        executor,
        data: request.encode_to_vec().into(),
    }
}

/// Whether the offer's agent and the master support [`GroupRequest`]s and the [`labels`].
pub fn can_be_controlled(offer: &Offer) -> bool {
    offer.has_feature(features::GROUP_CONTROL)
}

/// The call that sends a request. Repeat it until [`files_replaced`] returns the response.
pub fn request(agent: AgentId, executor: ExecutorId, request: &GroupRequest) -> Call {
    Call::Message {
        agent,
        executor,
        data: request.encode_to_vec().into(),
    }
}

/// Reads a [`crate::ExecutorEvent::Message`] of the default executor.
pub fn files_replaced(data: &[u8]) -> Option<FilesReplaced> {
    FilesReplaced::decode(data).ok()
}
