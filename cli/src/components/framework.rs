//! The flags that every framework process takes.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use allotment_framework_sdk::runtime::{Descriptor, Launch};
use allotment_types::Role;
use clap::{Args as _, Command};

use super::{ComponentFlags, duration, url_by_hostname, user};
use crate::context::{CliContext, base_url};
use crate::credentials::{JoinArgs, hosts, warn_if_plaintext};

#[derive(Debug, clap::Args)]
pub(crate) struct FrameworkFlags {
    #[arg(long)]
    port: Option<u16>,
    /// Listen on this address; 0.0.0.0 listens on all interfaces
    #[arg(long, default_value = "127.0.0.1", value_name = "ADDRESS")]
    ip: IpAddr,
    #[arg(long)]
    role: Option<Role>,
    /// Run tasks as this Unix user if they set none [default: you]
    #[arg(long)]
    pub(super) user: Option<String>,
    /// Advertise this URL to clients, standbys and agents [default: the listen address, or the host
    /// name when listening on all interfaces]
    #[arg(long, value_name = "URL")]
    advertise: Option<String>,
    /// Fail over to a standby after the leader is silent for this long
    #[arg(long, value_parser = duration, default_value = "10s", value_name = "DURATION")]
    leader_lease: Duration,
    #[command(flatten)]
    joining: JoinArgs,
    #[command(flatten)]
    common: ComponentFlags,
}

/// The flag of the frameworks that have a data directory.
#[derive(Debug, clap::Args)]
pub(crate) struct ReplicaFlag {
    /// Join the running framework if the data directory is empty: copy its state, stand by, and
    /// take over when its machine is lost
    #[arg(long)]
    pub(crate) replica: bool,
}

/// The role, and the role for a new installation, given the flag that sets it.
pub(crate) fn roles(descriptor: &Descriptor, requested: Option<Role>) -> (Role, Option<Role>) {
    let if_new = descriptor.name.parse().ok().filter(|_| requested.is_none());
    (requested.unwrap_or_else(Role::star), if_new)
}

impl FrameworkFlags {
    /// Adds the flags to `command`, with the framework's defaults in their help.
    pub(crate) fn command(descriptor: &Descriptor, command: Command) -> Command {
        let Descriptor { name, port, .. } = descriptor;
        Self::augment_args(command).mut_args(|arg| match arg.get_id().as_str() {
            "port" => arg.help(format!(
                "Listen on this port; 0 picks a free one [default: {port}]"
            )),
            "role" => arg.help(format!(
                "Use this role for work that sets none [default: {name}; `*` if the framework \
                 already ran in `*`]"
            )),
            _ => arg,
        })
    }

    /// Joins the cluster, with the credentials in `data_dir` unless a flag names others.
    pub(crate) async fn launch(
        self,
        ctx: &CliContext,
        descriptor: &Descriptor,
        data_dir: PathBuf,
    ) -> anyhow::Result<(Launch, ComponentFlags)> {
        let port = self.port.unwrap_or(descriptor.port);
        let advertised_url = self.advertise.as_deref().map(base_url);
        let advertised_url = advertised_url.or_else(|| url_by_hostname(self.ip, port));
        let hosts = hosts(&[advertised_url.as_deref()], self.ip);
        let joined = self.joining.join(ctx, &data_dir, hosts).await?;
        joined.credentials.clone().use_for_process();
        warn_if_plaintext("framework", self.ip, port, &joined.credentials);
        let (role, role_if_new) = roles(descriptor, self.role);
        let launch = Launch {
            masters: joined.masters,
            listen: (self.ip, port).into(),
            advertised_url,
            credentials: joined.credentials,
            role,
            role_if_new,
            user: self.user.unwrap_or_else(user),
            leader_lease: self.leader_lease,
            data_dir,
            is_local: false,
        };
        Ok((launch, self.common))
    }
}
