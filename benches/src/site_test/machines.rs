//! The site's machines: their components, power failures and replacement.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::checks;
use super::disks::{CachedFiles, DIRECTORIES, HostDisks};
use crate::hosts::{NAMES, ReplicatedFramework, TOOLS, ThreeHostCluster};

/// No action touches this agent, so a job on it has no reason to run twice. No volume fits its disk.
const STABLE_AGENT: &str = "allot agent --ip 0.0.0.0 --work-dir $HOME/agent --isolation none \
                            --no-cluster-network --resources 'cpus:4;mem:2048;disk:15;ports:[]'";
/// How long masters outlive their disks. Leases are renewed in this time, which gives them unsynced
/// writes to tear.
const DYING_TIME: Duration = Duration::from_millis(500);

/// Three hosts whose masters and replicas have disks of their own.
#[derive(Debug)]
pub(super) struct TestSite {
    pub(super) cluster: ThreeHostCluster,
    pub(super) disks: BTreeMap<&'static str, HostDisks>,
    /// The frameworks' flag for their lease, or nothing for the default.
    lease: &'static str,
}

impl TestSite {
    /// Starts three masters, four agents, and one process of each framework on the host `one`.
    pub(super) fn start(allot: &Path, lease: &'static str) -> anyhow::Result<Self> {
        let cluster = ThreeHostCluster::boot(allot, &[TOOLS])?;
        let mut disks = BTreeMap::new();
        for host in &cluster.hosts {
            disks.insert(host.name, HostDisks::install(host)?);
        }
        start_components(&cluster, lease).with_context(|| cluster.logs())?;
        cluster.add_kubernetes_programs()?;
        fs::write(cluster.path("shared/writer.sh"), include_str!("writer.sh"))?;
        fs::write(cluster.path("client.sh"), include_str!("client.sh"))?;
        fs::write(cluster.path("at-rest.sh"), include_str!("at-rest.sh"))?;
        Ok(Self {
            cluster,
            disks,
            lease,
        })
    }

    /// Adds replicas on the other two hosts, while the frameworks serve.
    pub(super) fn replicate(&self) -> anyhow::Result<()> {
        NAMES[1..].iter().try_for_each(|it| self.add_replicas(it))?;
        checks::replicas_in_sync(&self.cluster)?;
        // Seeds start without the slowest failure: that of a leader beside Kubernetes' control plane.
        let script = "allot replica lead batch two; allot replica lead functions two";
        self.cluster.outside.ok(script).map(drop)
    }

    fn add_replicas(&self, host: &str) -> anyhow::Result<()> {
        let flags = format!("--replica {}", self.lease);
        (ReplicatedFramework::ALL.into_iter())
            .try_for_each(|framework| self.cluster.start_framework(host, framework, &flags))
    }

    /// Cuts the power of these hosts at once, tears their unsynced writes, and boots them again.
    /// Returns a line for each torn file.
    pub(super) fn cut_power(
        &mut self,
        names: &[&'static str],
        random: &mut fastrand::Rng,
    ) -> anyhow::Result<Vec<String>> {
        let cut = |directory| (names.iter()).try_for_each(|it| self.disks[it].cut_power(directory));
        // The masters go last, because they authenticate the requests whose commits are to be torn.
        (ReplicatedFramework::ALL.into_iter()).try_for_each(|it| cut(it.name()))?;
        let id = random.u32(1_000_000..);
        self.cluster.outside.ok(&format!(
            "for kind in jobs events; do timeout 2 sh client.sh $kind {id} > /dev/null 2>&1 & done; wait"
        ))?;
        cut("master")?;
        std::thread::sleep(DYING_TIME);
        let units = DIRECTORIES.map(|it| format!("allot-{it}")).join(" ");
        let mut caches = Vec::new();
        for name in names {
            let host = self.cluster.host(name);
            host.ok(&format!("systemctl kill --signal=KILL {units}"))?;
            caches.push(CachedFiles::read(host));
            self.cluster.power_off(name);
        }
        let mut torn = Vec::new();
        for (name, cached) in names.iter().zip(caches) {
            let host = self.cluster.power_on(name)?;
            let disks = self.disks.get_mut(name).context("no disks")?;
            disks.recover(host)?;
            torn.extend(cached.write_torn(host, random)?);
        }
        (names.iter()).try_for_each(|name| self.cluster.host(name).start_all_units())?;
        Ok(torn)
    }

    /// Takes a host away without a last packet, and waits until the other two serve. It returns with
    /// empty disks for its master and replicas. Its agent keeps the volumes, which have no replicas.
    pub(super) fn lose_machine(&mut self, name: &'static str) -> anyhow::Result<()> {
        // Raft needs the other two, which may still be starting after an earlier failure.
        self.cluster.outside.until("allot master check")?;
        self.cluster.host(name).ok("ip link set eth0 down")?;
        self.cluster.power_off(name);
        checks::clients_make_progress(&self.cluster)?;
        self.cluster.leader_of(ReplicatedFramework::Pools)?;

        let host = self.cluster.power_on(name)?;
        self.disks.insert(name, HostDisks::install(host)?);
        for component in DIRECTORIES {
            host.ok(&format!(
                "cd $HOME; rm units/allot-{component}
                 cat allot-{component}.log >> allot-{component}.lost.log; rm allot-{component}.log"
            ))?;
        }
        host.start_all_units()?;
        self.cluster.replace_master(name)?;
        self.add_replicas(name)
    }
}

fn start_components(cluster: &ThreeHostCluster, lease: &str) -> anyhow::Result<()> {
    cluster.start_masters(NAMES.len())?;
    for name in NAMES {
        cluster.start_agent(name, "")?;
    }
    cluster.join(&cluster.outside, "allot-agent", STABLE_AGENT, "agent")?;
    cluster.start_services("")?;
    for framework in ReplicatedFramework::ALL {
        cluster.start_framework("one", framework, lease)?;
    }
    let spark =
        format!("allot spark --ip 0.0.0.0 --port 7092 --advertise http://marathon:7092 {lease}");
    cluster.join(cluster.host("one"), "allot-spark", &spark, "program spark")
}
