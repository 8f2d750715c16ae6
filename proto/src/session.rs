//! The metadata keys of sessions, and Mesos' prefixes for the final ERROR event of a framework's
//! subscription. `agent.proto` documents the keys of agent sessions.

/// Request metadata: the `http://host:port` of the leader that the agent lost.
pub const LOST: &str = "allot-lost";
/// Request metadata: the id of the lost leader's cluster.
pub const OF_CLUSTER: &str = "allot-cluster";
/// Request metadata: the term of the leader that a stream is intended for.
pub const TERM: &str = "allot-term";
/// Response metadata: the `host:port` of the master that is next in line for leadership.
pub const HEIR: &str = "allot-heir";
/// Response metadata: the number of seconds over which agents spread their reconnections after a
/// failover.
pub const SPREAD: &str = "allot-spread";
/// Metadata of every rejection by a master that is not the leader: the leader's `http://host:port`.
pub const LEADER: &str = "allot-leader";
/// The metadata key with which a request to remove the leading master makes it step down first.
pub const HAND_OVER: &str = "allot-hand-over";
/// The namespace whose keys are the ids of retired masters, in hexadecimal. Once such a master is
/// removed, it cannot join again with its data directory.
pub const RETIRED_MASTERS_NAMESPACE: &str = "allotment/retired-masters";

/// The message prefix of the FAILED_PRECONDITION from a master that is not the leader. The call had
/// no effect.
pub const NOT_LEADING: &str = "this master does not lead";

/// Another process subscribed with the same framework id.
pub const FAILED_OVER: &str = "Framework failed over";
/// The framework was removed permanently, and its id cannot be used again.
pub const REMOVED: &str = "Framework has been removed";

impl crate::allot::GetLeaderResponse {
    /// Whether a client of `cluster` may use the responding master: the master belongs to that
    /// cluster, or to one that took over its registry.
    pub fn serves(&self, cluster: &str) -> bool {
        self.cluster_id == cluster || self.succeeds.iter().any(|earlier| earlier == cluster)
    }
}
