//! Checks in Marathon's newer words: `check` of an app, `check` and `healthCheck` of a pod's
//! container. Agents make them; a plain check tells what it found and judges nothing.

use allotment_proto::mesos::{self, check_info};
use allotment_types::shell;
use serde::{Deserialize, Serialize};

use crate::core::ports::Port;

/// What is asked, and how often.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Check {
    /// What is asked.
    #[serde(flatten)]
    pub question: Question,
    /// From the start to the first.
    pub delay_seconds: u32,
    /// Between two.
    pub interval_seconds: u32,
    /// Longer is no answer.
    pub timeout_seconds: u32,
    /// Of a health check: failures are ignored for so long, until the first success.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_period_seconds: Option<u32>,
    /// Of a health check: so many in a row kill the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_consecutive_failures: Option<u32>,
}

/// The three kinds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Question {
    /// The status of a GET.
    Http(Socket),
    /// Whether a connection is taken.
    Tcp(Socket),
    /// The exit code of a command.
    Exec(Exec),
}

/// Where is asked: at one of `endpoint`, `port` and `port_index`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Socket {
    /// A port by its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// A port by its number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// A port by its place in the definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_index: Option<usize>,
    /// For HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// For HTTP: `HTTP` or `HTTPS`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheme: Option<String>,
}

/// Something to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Exec {
    /// What.
    pub command: Program,
    /// Whether `argv` names a program, and not arguments for that of an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub override_entrypoint: Option<bool>,
}

/// A command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Program {
    /// A line for `/bin/sh -c`.
    Shell(String),
    /// Words as they are.
    Argv(Vec<String>),
}

/// What a check found last, as `checkResult` prints it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", rename_all_fields = "camelCase")]
pub enum Found {
    /// An answer came.
    Http {
        /// Its status.
        status_code: u32,
    },
    /// A connection was tried.
    Tcp {
        /// It was taken.
        succeeded: bool,
    },
    /// The command ended.
    Exec {
        /// With what.
        exit_code: i32,
    },
}

impl Found {
    /// `None` before the first check, and after one without an answer.
    pub fn of(status: &mesos::CheckStatusInfo) -> Option<Self> {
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

impl Program {
    /// As a line of shell.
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

/// Words that a shell takes as they are.
pub(in crate::core) fn quoted(words: &[String]) -> String {
    let words = words.iter().map(|word| shell::quote(word));
    words.collect::<Vec<_>>().join(" ")
}

impl Socket {
    fn number(&self, ports: &[Port<'_>]) -> Option<u32> {
        let port = match &self.endpoint {
            Some(name) => ports.iter().find(|port| port.name == Some(name)),
            None => ports.get(self.port_index.unwrap_or(0)),
        };
        self.port.or_else(|| Some(port?.inside)).map(u32::from)
    }
}

impl Check {
    /// As the agent understands it, for an instance with these ports.
    pub(in crate::core) fn to_wire(&self, ports: &[Port<'_>]) -> Option<mesos::CheckInfo> {
        let mut wire = mesos::CheckInfo {
            delay_seconds: Some(self.delay_seconds.into()),
            interval_seconds: Some(self.interval_seconds.into()),
            timeout_seconds: Some(self.timeout_seconds.into()),
            ..Default::default()
        };
        match &self.question {
            Question::Http(at) => {
                wire.set_type(check_info::Type::Http);
                wire.http = Some(check_info::Http {
                    port: at.number(ports)?,
                    path: at.path.clone(),
                });
            }
            Question::Tcp(at) => {
                wire.set_type(check_info::Type::Tcp);
                wire.tcp = Some(check_info::Tcp {
                    port: at.number(ports)?,
                });
            }
            Question::Exec(exec) => {
                wire.set_type(check_info::Type::Command);
                wire.command = Some(check_info::Command {
                    command: exec.command.to_wire(),
                });
            }
        }
        Some(wire)
    }
}
