//! This master's settings for `/flags`, under Mesos' names where Mesos has them.

use std::net::SocketAddr;

use allotment_client::mesos::process::{duration_text, flag};
use allotment_proto::mesos::Flag;

use crate::{FailureDetection, MasterConfig, RateLimits};

pub(super) fn from_config(
    config: &MasterConfig,
    (hostname, bound): (&str, SocketAddr),
) -> Vec<Flag> {
    let mut flags = vec![
        flag("hostname", hostname),
        flag("ip", bound.ip()),
        flag("port", bound.port()),
        flag("work_dir", config.data_dir.display()),
        flag(
            "allocation_interval",
            duration_text(config.allocation_interval),
        ),
        flag("election_timeout", duration_text(config.election_timeout)),
        flag(
            "heartbeat_interval",
            duration_text(config.heartbeat_interval),
        ),
        flag("offer_timeout", duration_text(config.offer_timeout)),
    ];
    // Otherwise the registry decides them, when this master becomes the leader.
    if config.failure_detection != FailureDetection::OfCluster {
        flags.extend([
            flag(
                "agent_ping_timeout",
                duration_text(config.agent_ping_interval),
            ),
            flag("max_agent_ping_timeouts", config.agent_ping_misses),
            flag(
                "agent_reregister_timeout",
                duration_text(config.agent_timeout),
            ),
        ]);
    }
    flags.extend(config.domain.as_ref().map(|domain| flag("domain", domain)));
    if config.rate_limits != RateLimits::default() {
        let json = serde_json::to_string(&config.rate_limits).unwrap_or_default();
        flags.push(flag("rate_limits", json));
    }
    flags.sort_by(|a, b| a.name.cmp(&b.name));
    flags
}
