//! The description that `allot` needs to ship a framework.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use allotment_types::Role;
use futures_util::future::BoxFuture;

use super::config::StartError;
use super::running::Running;
use crate::security::Credentials;

/// A framework that is part of `allot`. A table of these drives its subcommands, `allot local`,
/// `allot setup` and the systemd units.
#[derive(Debug)]
pub struct Descriptor {
    /// The subcommand, the registered name and the default role.
    pub name: &'static str,
    /// The subcommand's help: a summary, an empty line and an example.
    pub about: &'static str,
    /// The default port.
    pub port: u16,
    /// Whether clients assume that port. If not, `allot local` picks another when it is taken.
    pub is_port_fixed: bool,
    /// The text of `allot-NAME.service`, which is in the framework's directory.
    pub unit: &'static str,
    /// Starts a process with default settings.
    pub start: fn(Launch) -> BoxFuture<'static, Result<Running, StartError>>,
}

/// The settings that every shipped framework takes.
#[derive(Debug, Clone)]
pub struct Launch {
    /// The masters' URLs.
    pub masters: Vec<String>,
    /// Where to listen.
    pub listen: SocketAddr,
    /// See [`Config::advertised_url`](super::Config::advertised_url).
    pub advertised_url: Option<String>,
    /// The process's certificate.
    pub credentials: Credentials,
    /// The role to subscribe in.
    pub role: Role,
    /// See [`Config::role_if_new`](super::Config::role_if_new).
    pub role_if_new: Option<Role>,
    /// The Unix user of tasks that name none.
    pub user: String,
    /// How long a silent leader keeps its leadership.
    pub leader_lease: Duration,
    /// A directory for this framework. It may not exist yet.
    pub data_dir: PathBuf,
    /// The whole cluster runs in this process: there are no standbys, and agents share `data_dir`.
    pub is_local: bool,
}
