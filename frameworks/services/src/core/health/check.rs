//! Checks in Marathon's newer format: `check` of an app, and `check` and `healthCheck` of a pod's
//! container. Agents run them. A plain check only reports its result.

use allotment_proto::mesos::{self, check_info};
use allotment_types::shell;
use serde::{Deserialize, Serialize};

use crate::core::ports::InstancePort;

/// A check's action and timing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MarathonCheck {
    /// The action to perform.
    #[serde(flatten)]
    pub question: MarathonCheckAction,
    /// The time from the start to the first check.
    pub delay_seconds: u32,
    /// The interval between two checks.
    pub interval_seconds: u32,
    /// A check that takes longer has no result.
    pub timeout_seconds: u32,
    /// For a health check: failures are ignored for this long, until the first success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_period_seconds: Option<u32>,
    /// For a health check: the number of consecutive failures that kills the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_consecutive_failures: Option<u32>,
}

/// The three kinds of check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MarathonCheckAction {
    /// The status of a GET.
    Http(MarathonCheckTarget),
    /// Whether a connection is accepted.
    Tcp(MarathonCheckTarget),
    /// The exit code of a command.
    Exec(Exec),
}

/// The target of a check, given by one of `endpoint`, `port` and `port_index`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MarathonCheckTarget {
    /// A port by its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// A port by its number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// A port by its index in the definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_index: Option<usize>,
    /// For HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// For HTTP: `HTTP` or `HTTPS`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheme: Option<String>,
}

/// A command to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Exec {
    /// The command.
    pub command: MarathonCommand,
    /// Whether `argv` names a program, instead of arguments for the image's entrypoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub override_entrypoint: Option<bool>,
}

/// A command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MarathonCommand {
    /// A line for `/bin/sh -c`.
    Shell(String),
    /// A list of arguments, run without a shell.
    Argv(Vec<String>),
}

/// The latest result of a check, as `checkResult` prints it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", rename_all_fields = "camelCase")]
pub enum MarathonCheckResult {
    /// An HTTP response was received.
    Http {
        /// Its status.
        status_code: u32,
    },
    /// A connection was attempted.
    Tcp {
        /// The connection was accepted.
        succeeded: bool,
    },
    /// The command exited.
    Exec {
        /// Its exit code.
        exit_code: i32,
    },
}

impl MarathonCheckResult {
    /// `None` before the first check, and after one without a result.
    pub fn from_status(status: &mesos::CheckStatusInfo) -> Option<Self> {
        Some(match (status.http, status.tcp, status.command) {
            (Some(http), ..) => Self::Http {
                status_code: http.status_code?,
            },
            (_, Some(tcp), _) => Self::Tcp {
                succeeded: tcp.succeeded?,
            },
            (.., command) => Self::Exec {
                exit_code: command?.exit_code?,
            },
        })
    }
}

impl MarathonCommand {
    /// The command as a shell line.
    pub fn line(&self) -> String {
        match self {
            Self::Shell(line) => line.clone(),
            Self::Argv(words) => quoted(words),
        }
    }

    pub(in crate::core) fn to_wire(&self) -> mesos::CommandInfo {
        let (value, arguments) = match self {
            Self::Shell(line) => (Some(line.clone()), Vec::new()),
            Self::Argv(words) => (words.first().cloned(), words.clone()),
        };
        mesos::CommandInfo {
            shell: Some(arguments.is_empty()),
            value,
            arguments,
            ..Default::default()
        }
    }
}

/// Quotes words for a shell.
pub(in crate::core) fn quoted(words: &[String]) -> String {
    let words = words.iter().map(|word| shell::quote(word));
    words.collect::<Vec<_>>().join(" ")
}

impl MarathonCheckTarget {
    fn port_number(&self, ports: &[InstancePort<'_>]) -> Option<u32> {
        let port = match &self.endpoint {
            Some(name) => ports.iter().find(|port| port.name == Some(name)),
            None => ports.get(self.port_index.unwrap_or(0)),
        };
        self.port.or_else(|| Some(port?.inside)).map(u32::from)
    }
}

impl MarathonCheck {
    /// The check in the agent's format, for an instance with these ports.
    pub(in crate::core) fn to_wire(&self, ports: &[InstancePort<'_>]) -> Option<mesos::CheckInfo> {
        let mut wire = mesos::CheckInfo {
            delay_seconds: Some(self.delay_seconds.into()),
            interval_seconds: Some(self.interval_seconds.into()),
            timeout_seconds: Some(self.timeout_seconds.into()),
            ..Default::default()
        };
        match &self.question {
            MarathonCheckAction::Http(target) => {
                wire.set_type(check_info::Type::Http);
                wire.http = Some(check_info::Http {
                    port: target.port_number(ports)?,
                    path: target.path.clone(),
                });
            }
            MarathonCheckAction::Tcp(target) => {
                wire.set_type(check_info::Type::Tcp);
                wire.tcp = Some(check_info::Tcp {
                    port: target.port_number(ports)?,
                });
            }
            MarathonCheckAction::Exec(exec) => {
                wire.set_type(check_info::Type::Command);
                wire.command = Some(check_info::Command {
                    command: exec.command.to_wire(),
                });
            }
        }
        Some(wire)
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    MarathonCheck as Check, MarathonCheckAction as Question, MarathonCheckResult as Found,
    MarathonCheckTarget as Socket, MarathonCommand as Program,
};
