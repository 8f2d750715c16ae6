//! The master's configuration.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use allotment_security::Invitation;
use allotment_types::FaultDomain;
use ipnet::IpNet;

use crate::{NetworkConfig, RateLimits};

/// Settings of one master. [`MasterConfig::default`] listens on 127.0.0.1:5050 and keeps its
/// registry in `./allot-master`.
#[derive(Debug, Clone, PartialEq)]
pub struct MasterConfig {
    /// The address and port to serve on; port 0 takes a free one.
    pub listen: SocketAddr,
    /// The host name or address that others reach this master by; `None`: the listening address,
    /// or 127.0.0.1 when that is `0.0.0.0` or `::`.
    pub hostname: Option<String>,
    /// The region and zone that this master advertises. The allocation module has its own setting.
    pub domain: Option<FaultDomain>,
    /// The directory of the registry. Created if missing; only one master at a time may use it.
    pub data_dir: PathBuf,
    /// Lets other masters join, generating a secret if there is none. Together with `join`, starts
    /// a new cluster if none of those masters is present.
    pub bootstrap: bool,
    /// The `host:port` addresses of a cluster's masters to join, tried in order. If empty, uses the
    /// cluster that the data directory belongs to, or a new one.
    pub join: Vec<String>,
    /// A join token, as an alternative to `join` and `secret`.
    pub invitation: Option<Invitation>,
    /// This master's certificate file; `None` means `credentials.pem` in the data directory. If it
    /// is stored elsewhere, a master that lost its data directory rejoins automatically.
    pub credentials: Option<PathBuf>,
    /// Creates a certificate authority if there is none, so that a new cluster without members
    /// rejects plaintext from the start. Implies `bootstrap`.
    pub secure: bool,
    /// The id of a cluster whose registry was lost. This master's cluster adopts its agents and
    /// frameworks.
    pub succeeds: Option<String>,
    /// The shared secret that masters authenticate each other with. `None` uses the one in the data
    /// directory, if any.
    pub secret: Option<String>,
    /// How long the other masters wait for a silent leader before they elect another; the real
    /// time is up to twice that, at random. Longer than any pause of a healthy machine or network.
    pub election_timeout: Duration,
    /// The time between two heartbeats to a framework (Mesos: 15 s).
    pub heartbeat_interval: Duration,
    /// The time between two pings to an agent (Mesos: 15 s).
    pub agent_ping_interval: Duration,
    /// How many unanswered pings end an agent's session (Mesos: 5).
    pub agent_ping_misses: u32,
    /// How long an agent may be silent before it counts as unreachable (Mesos: 75 s). Also how
    /// long agents and frameworks have to come back after a restart of the master.
    pub agent_timeout: Duration,
    /// Whether agent failures are detected quickly; see [`MasterConfig::detect_fast`].
    pub failure_detection: FailureDetection,
    /// How long a framework may hold an offer before it is rescinded. Mesos has no limit by
    /// default, which lets one framework hoard the cluster.
    pub offer_timeout: Duration,
    /// The minimum time between two allocation rounds. Changes in between are batched into the next
    /// one.
    pub allocation_coalesce: Duration,
    /// The maximum time between two rounds while frameworks are connected, even without changes.
    pub allocation_interval: Duration,
    /// How long a role with waiting tasks may stay below its guarantee before tasks of
    /// better-served roles are preempted. `None` disables preemption.
    pub preempt_after: Option<Duration>,
    /// How fast frameworks may call, by principal.
    pub rate_limits: RateLimits,
    /// Networks whose clients may send passwords to the Mesos HTTP APIs without TLS.
    pub mesos_plaintext_from: Vec<IpNet>,
    /// Virtual IP ranges and the tunnel's port.
    pub network: NetworkConfig,
    /// The ports for agents that need a relay, one each; `None`: any free port.
    pub relay_ports: Option<RangeInclusive<u16>>,
}

/// The former name of [`MasterConfig`].
pub use self::MasterConfig as Config;

/// How a master detects failed agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureDetection {
    /// The timeouts apply to every agent, however many fail.
    Slow,
    /// The timeouts are short, and are suspended while many agents are missing.
    Fast,
    /// [`MasterConfig::detect_fast`] if the cluster was created with this setting, and otherwise
    /// `Slow`.
    OfCluster,
}

/// The reason why a configuration is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MasterConfigError {
    /// A duration that must not be zero.
    #[error("{name} is 0; set it to a duration such as {example}")]
    Zero {
        /// The setting's name.
        name: &'static str,
        /// A sensible value.
        example: &'static str,
    },
    /// Never returned: the two settings may be combined.
    #[error("a master either bootstraps a cluster or joins one; set bootstrap or join, not both")]
    BootstrapAndJoin,
    /// An invalid cluster id.
    #[error(
        "{given:?} is not a valid cluster id; copy it from `allot master check` or an agent's log"
    )]
    Cluster {
        /// The given value.
        given: String,
    },
    /// Other masters would be unable to reach this one.
    #[error(
        "this master listens on {listen}, so the other masters need a name to reach it by; set \
         hostname"
    )]
    Unreachable {
        /// The listening address.
        listen: SocketAddr,
    },
    /// Agents could not route a range of virtual IPs, or it is too small.
    #[error(
        "{range} cannot hold virtual IPs; use a unicast range outside 127.0.0.0/8 from /8 to /30, \
         such as 10.214.0.0/16"
    )]
    VipRange {
        /// The range.
        range: ipnet::Ipv4Net,
    },
    /// Two settings contradict each other.
    #[error("{smaller_name} {smaller:?} must be shorter than {larger_name} {larger:?}")]
    NotShorter {
        /// The setting that must be shorter.
        smaller_name: &'static str,
        /// Its value.
        smaller: Duration,
        /// The setting that must be longer.
        larger_name: &'static str,
        /// Its value.
        larger: Duration,
    },
}

/// The former name of [`MasterConfigError`].
pub use self::MasterConfigError as ConfigError;

impl Default for MasterConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 5050),
            hostname: None,
            domain: None,
            data_dir: PathBuf::from("allot-master"),
            bootstrap: false,
            join: Vec::new(),
            invitation: None,
            credentials: None,
            secure: false,
            succeeds: None,
            secret: None,
            election_timeout: Duration::from_millis(600),
            heartbeat_interval: Duration::from_secs(15),
            agent_ping_interval: Duration::from_secs(15),
            agent_ping_misses: 5,
            agent_timeout: Duration::from_secs(75),
            failure_detection: FailureDetection::Slow,
            offer_timeout: Duration::from_secs(300),
            allocation_coalesce: Duration::from_millis(1),
            allocation_interval: Duration::from_secs(1),
            preempt_after: None,
            rate_limits: RateLimits::default(),
            mesos_plaintext_from: Vec::new(),
            network: NetworkConfig::default(),
            relay_ports: None,
        }
    }
}

impl MasterConfig {
    /// Switches to fast failure detection: an agent is suspect after at most 4.5 s, loses its
    /// session after 12 s and is unreachable after 15 s.
    pub const fn detect_fast(&mut self) {
        self.failure_detection = FailureDetection::Fast;
        self.agent_ping_interval = Duration::from_millis(1500);
        self.agent_ping_misses = 8;
        self.agent_timeout = Duration::from_secs(15);
    }

    /// Checks that the settings make sense together.
    ///
    /// # Errors
    /// [`MasterConfigError`] with the names and values of the settings that do not.
    pub fn validate(&self) -> Result<(), MasterConfigError> {
        let positive = [
            ("heartbeat_interval", self.heartbeat_interval, "15s"),
            ("election_timeout", self.election_timeout, "600ms"),
            ("agent_ping_interval", self.agent_ping_interval, "15s"),
            ("offer_timeout", self.offer_timeout, "5m"),
            ("allocation_coalesce", self.allocation_coalesce, "1ms"),
            ("allocation_interval", self.allocation_interval, "1s"),
        ];
        for (name, value, example) in positive {
            if value.is_zero() {
                return Err(MasterConfigError::Zero { name, example });
            }
        }
        if let Some(predecessor) = &self.succeeds
            && uuid::Uuid::parse_str(predecessor).is_err()
        {
            let predecessor = predecessor.chars().take(100).collect();
            return Err(MasterConfigError::Cluster { given: predecessor });
        }
        let has_peers =
            self.bootstrap || self.secure || self.invitation.is_some() || !self.join.is_empty();
        if has_peers && self.hostname.is_none() && self.listen.ip().is_unspecified() {
            let listen = self.listen;
            return Err(MasterConfigError::Unreachable { listen });
        }
        for range in self.network.vip_ranges() {
            let is_small = range == self.network.vip_range && range.prefix_len() > 30;
            let is_unicast = !matches!(range.network().octets()[0], 0 | 127 | 224..);
            if range.prefix_len() < 8 || is_small || !is_unicast {
                return Err(MasterConfigError::VipRange { range });
            }
        }
        if self.agent_ping_misses == 0 {
            let (name, example) = ("agent_ping_misses", "5 pings");
            return Err(MasterConfigError::Zero { name, example });
        }
        let shorter = [
            (
                ("agent_ping_interval", self.agent_ping_interval),
                ("agent_timeout", self.agent_timeout),
            ),
            (
                ("allocation_coalesce", self.allocation_coalesce),
                ("allocation_interval", self.allocation_interval),
            ),
        ];
        for ((smaller_name, smaller), (larger_name, larger)) in shorter {
            if smaller >= larger {
                return Err(MasterConfigError::NotShorter {
                    smaller_name,
                    smaller,
                    larger_name,
                    larger,
                });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradicting_settings_are_refused_with_both_values() {
        let config = MasterConfig {
            agent_timeout: Duration::from_secs(10),
            ..MasterConfig::default()
        };
        assert_eq!(
            config.validate().unwrap_err().to_string(),
            "agent_ping_interval 15s must be shorter than agent_timeout 10s"
        );
        assert_eq!(MasterConfig::default().validate(), Ok(()));
        let config = MasterConfig {
            listen: SocketAddr::from(([0, 0, 0, 0], 5050)),
            bootstrap: true,
            ..MasterConfig::default()
        };
        assert!(
            config
                .validate()
                .unwrap_err()
                .to_string()
                .contains("hostname")
        );
    }
}
