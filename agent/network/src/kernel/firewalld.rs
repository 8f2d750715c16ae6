//! Runs `firewall-cmd`, for firewalld versions that let no other program change their table (2.2
//! and later).

use std::io;
use std::process::{Command, Stdio};

use crate::names::AgentNetworkNames;

/// The agent's interfaces could not be added to the zone `trusted`.
#[derive(Debug, thiserror::Error)]
#[error(
    "firewalld rejects container traffic, and firewall-cmd failed ({error}); run \
     `firewall-cmd --permanent --zone=trusted {flag}` and `firewall-cmd --reload`"
)]
pub(super) struct FirewalldTrustError {
    flag: String,
    error: FirewallCmdError,
}

/// Why `firewall-cmd` failed.
#[derive(Debug, thiserror::Error)]
enum FirewallCmdError {
    #[error(transparent)]
    Spawn(io::Error),
    #[error("{stderr}")]
    Failed { stderr: String },
}

/// Puts the agent's links into the zone that accepts everything, until firewalld reloads. Blocks.
///
/// # Errors
/// What failed, and the command for the operator.
pub(super) fn trust(names: &AgentNetworkNames) -> Result<(), FirewalldTrustError> {
    let flag = format!("--add-interface={}+", names.links());
    run(&flag).map_err(|error| FirewalldTrustError { flag, error })
}

/// Undoes [`trust`]. Blocks.
pub(super) fn distrust(names: &AgentNetworkNames) {
    if let Err(error) = run(&format!("--remove-interface={}+", names.links())) {
        tracing::warn!(
            why = error.to_string(),
            "the agent's network interfaces stay in firewalld's zone `trusted` until it reloads"
        );
    }
}

fn run(flag: &str) -> Result<(), FirewallCmdError> {
    let mut command = Command::new("firewall-cmd");
    command.args(["--zone=trusted", flag]).stdin(Stdio::null());
    let output = command.output().map_err(FirewallCmdError::Spawn)?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(FirewallCmdError::Failed { stderr })
}
