//! Settings for transient agents: when they exit by themselves, and how clients reach them.

use std::str::FromStr;
use std::time::Duration;

use super::{AgentConfig, AgentConfigError};

/// When an agent leaves the cluster by itself. By default it never does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AgentLifecycle {
    /// Leave this long after the start.
    pub lifetime: Option<Duration>,
    /// Leave after this long without work.
    pub exit_when_idle: Option<Duration>,
    /// Leave after this long without a master.
    pub exit_when_orphaned: Option<Duration>,
    /// Nothing of this agent outlives its process, so it exits when the masters reject its
    /// credentials, and lets frameworks collect output before it does.
    pub is_ephemeral: bool,
    /// Respect the size and the end of the Slurm or HTCondor job that the process runs in.
    pub follows_batch_job: bool,
}

impl AgentLifecycle {
    pub(crate) fn validate(&self) -> Result<(), AgentConfigError> {
        let durations = [
            ("lifetime", self.lifetime, "8h"),
            ("exit_when_idle", self.exit_when_idle, "5m"),
            ("exit_when_orphaned", self.exit_when_orphaned, "10m"),
        ];
        for (name, duration, example) in durations {
            if duration == Some(Duration::ZERO) {
                return Err(AgentConfigError::Zero { name, example });
            }
        }
        Ok(())
    }
}

/// Whether clients reach the agent through a port of the leading master.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelayMode {
    /// Only if the leader cannot reach the agent's own port.
    Auto,
    /// Always, even if the leader can reach the agent's own port.
    Always,
    /// Never, even if the leader cannot reach the agent's own port.
    Never,
}

impl FromStr for RelayMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            "always" => Ok(Self::Always),
            "never" => Ok(Self::Never),
            _ => Err("use auto, always or never"),
        }
    }
}

impl AgentConfig {
    /// The attribute with the end of the agent's lifetime, in UTC by the agent's clock.
    pub const ENDS_AT_ATTRIBUTE: &'static str = allotment_proto::pools::ENDS_AT;

    /// The attribute of an ephemeral agent. Its value is `true`.
    pub const EPHEMERAL_ATTRIBUTE: &'static str = allotment_proto::pools::EPHEMERAL;

    /// The configured mode. The default is `Auto`, or `Never` on loopback, where a relay would
    /// expose a port that the operator bound locally.
    pub(crate) fn relay_mode(&self) -> RelayMode {
        match self.relay {
            Some(mode) => mode,
            None if self.listen.ip().is_loopback() => RelayMode::Never,
            None => RelayMode::Auto,
        }
    }
}
