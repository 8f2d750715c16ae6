//! The replicas of a framework on the three hosts, as their `/health` describes them.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use super::{NAMES, ThreeHostCluster, until};

/// A framework that replicates its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicatedFramework {
    /// `allot batch`.
    Batch,
    /// `allot functions`.
    Functions,
    /// `allot pools`.
    Pools,
}

impl ReplicatedFramework {
    /// Every one of them.
    pub const ALL: [Self; 3] = [Self::Batch, Self::Functions, Self::Pools];

    /// Its command, and the name of its data directory in a host's home.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Batch => "batch",
            Self::Functions => "functions",
            Self::Pools => "pools",
        }
    }

    const fn default_port(self) -> u16 {
        match self {
            Self::Batch => 9618,
            Self::Functions => 7090,
            Self::Pools => 7080,
        }
    }
}

/// The response to `/health` of one replica.
#[derive(Debug, Deserialize)]
pub struct ReplicaHealth {
    /// This replica's id.
    pub replica: String,
    /// The leader's URL, if this is a standby.
    pub leader: Option<String>,
    /// The reason why there is no leader.
    pub waiting: Option<String>,
    /// The reason why this replica is unhealthy.
    pub message: Option<String>,
    replicas: ReportedGroup,
}

#[derive(Debug, Deserialize)]
struct ReportedGroup {
    leader: String,
    members: BTreeMap<String, ReportedMember>,
}

#[derive(Debug, Deserialize)]
struct ReportedMember {
    in_sync: bool,
}

impl ReplicaHealth {
    /// Whether this replica leads the group and serves.
    pub fn leads(&self) -> bool {
        let obstacles = [&self.leader, &self.waiting, &self.message];
        obstacles.iter().all(|it| it.is_none()) && self.replicas.leader == self.replica
    }

    /// Whether this replica sees the one with this id in sync.
    pub fn sees_in_sync(&self, replica_id: &str) -> bool {
        let member = self.replicas.members.get(replica_id);
        member.is_some_and(|member| member.in_sync)
    }

    /// The size of the group, including the members that are not in sync.
    pub fn n_members(&self) -> usize {
        self.replicas.members.len()
    }

    /// The number of members that are in sync.
    pub fn n_in_sync(&self) -> usize {
        let members = self.replicas.members.values();
        members.filter(|member| member.in_sync).count()
    }
}

impl ThreeHostCluster {
    /// Starts a framework's process as the unit `allot-NAME`, with a new join token and additional
    /// flags such as `--replica`. Its data directory is `$HOME/NAME`.
    pub fn start_framework(
        &self,
        host: &str,
        framework: ReplicatedFramework,
        flags: &str,
    ) -> anyhow::Result<()> {
        let name = framework.name();
        self.join(
            self.host(host),
            &format!("allot-{name}"),
            &format!("allot {name} --ip 0.0.0.0 --data $HOME/{name} {flags}"),
            &format!("program {name}"),
        )
    }

    /// Fails if the process does not respond, is unhealthy, or knows no group yet.
    pub fn replica_health(
        &self,
        host: &str,
        framework: ReplicatedFramework,
    ) -> anyhow::Result<ReplicaHealth> {
        let port = framework.default_port();
        let body = self.outside.ok(&format!(
            "curl -sS --fail-with-body --insecure --connect-timeout 2 --max-time 5 https://{host}:{port}/health"
        ))?;
        serde_json::from_str(&body).with_context(|| format!("{host}:{port}/health is {body}"))
    }

    /// Waits until a replica on a running host leads, and returns that host.
    pub fn leader_of(&self, framework: ReplicatedFramework) -> anyhow::Result<&'static str> {
        until(|| {
            let mut seen = Vec::new();
            for host in &self.hosts {
                match self.replica_health(host.name, framework) {
                    Ok(health) if health.leads() => return Ok(host.name),
                    other => seen.push(other.map_err(|error| format!("{error:#}"))),
                }
            }
            anyhow::bail!("{} has no leader: {seen:#?}", framework.name())
        })
    }

    /// Waits until the group consists of the processes on the three hosts, all in sync.
    pub fn wait_for_replicas(&self, framework: ReplicatedFramework) -> anyhow::Result<()> {
        until(|| {
            let all = NAMES.map(|host| self.replica_health(host, framework));
            let all = all.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
            let is_whole = |leader: &ReplicaHealth| {
                leader.n_members() == all.len()
                    && all.iter().all(|it| leader.sees_in_sync(&it.replica))
            };
            ensure!(
                all.iter().any(|it| it.leads() && is_whole(it)),
                "the replicas of {} are not in sync: {all:#?}",
                framework.name()
            );
            Ok(())
        })
    }
}
