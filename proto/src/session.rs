//! Names of the metadata beside sessions; `agent.proto` says what those of agents are for. And the
//! words that the last ERROR of a framework's subscription begins with, which are Mesos'.

/// Of the request: the `http://host:port` of the leader that the agent lost.
pub const LOST: &str = "allot-lost";
/// Of the request: the id of the cluster in which it was lost.
pub const OF_CLUSTER: &str = "allot-cluster";
/// Of the request: the term of the leader that a stream is meant for.
pub const TERM: &str = "allot-term";
/// Of the answer: the `host:port` of the master whose turn it is to lead next.
pub const HEIR: &str = "allot-heir";
/// Of the answer: the seconds over which all agents return then.
pub const SPREAD: &str = "allot-spread";
/// Of every refusal by a master that does not lead: the `http://host:port` of the one that does.
pub const LEADER: &str = "allot-leader";

/// Begins the FAILED_PRECONDITION of a master that does not lead. The call had no effect.
pub const NOT_LEADING: &str = "this master does not lead";

/// Another process subscribed with the same framework id.
pub const FAILED_OVER: &str = "Framework failed over";
/// The framework was removed for good, and its id with it.
pub const REMOVED: &str = "Framework has been removed";

impl crate::allot::GetLeaderResponse {
    /// Whether whoever belongs to `cluster` may follow the master that answered so: it is of that
    /// cluster, or of one that took its registry over.
    pub fn serves(&self, cluster: &str) -> bool {
        self.cluster_id == cluster || self.succeeds.iter().any(|earlier| earlier == cluster)
    }
}
