//! Operator actions and failures. A failure occurs immediately, while an operator waits for the
//! cluster to converge.

use anyhow::Context as _;

use super::machines::TestSite;
use super::{FRAMEWORKS, KUBERNETES_UP, checks};
use crate::hosts::ReplicatedFramework::{self, Batch, Functions, Pools};
use crate::hosts::{NAMES, ThreeHostCluster};

/// Besides the failure of a leader, which ends every seed.
const ACTIONS_PER_SEED: usize = 3;

#[derive(Debug, Clone, Copy)]
pub(super) enum SiteTestAction {
    /// A power failure with torn writes, and a reboot.
    PowerCut(SiteTestTarget),
    /// The same on all three hosts at once, so that only synced data survives.
    SitePowerCut,
    /// The host disappears, and returns with an empty master and empty replicas.
    LoseMachine(SiteTestTarget),
    /// Partitions the host for this many seconds.
    Partition(SiteTestTarget, u32),
    /// A component, and the signal that stops it.
    Restart(SiteTestTarget, &'static str, &'static str),
    /// A program of the Kubernetes control plane.
    Kill(&'static str),
    /// `kubectl delete --force`, after which the old pod still runs for its grace period.
    ForceDeletePod,
    Drain(SiteTestTarget),
    /// Moves the volumes away, and joins the host again with an empty disk.
    Decommission(SiteTestTarget),
    DownAndUp,
    /// Restores a backup from before the current pod was created.
    Restore,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum SiteTestTarget {
    Host(&'static str),
    /// The host that has this writer's volume.
    HostOf(&'static str),
    LeaderOf(ReplicatedFramework),
}

/// The actions of one seed.
pub(super) fn draw(random: &mut fastrand::Rng) -> Vec<SiteTestAction> {
    let next = |_| {
        let target = match random.usize(..5) {
            n @ 0..3 => SiteTestTarget::Host(NAMES[n]),
            n => SiteTestTarget::HostOf(checks::WRITERS[n - 3]),
        };
        let (one, signal) = (
            SiteTestTarget::Host("one"),
            ["TERM", "KILL"][random.usize(..2)],
        );
        match random.u8(..14) {
            0 => SiteTestAction::SitePowerCut,
            1 => SiteTestAction::PowerCut(target),
            2 => SiteTestAction::Partition(target, [4, 20][random.usize(..2)]),
            3 => SiteTestAction::Restart(target, "master", signal),
            4 => SiteTestAction::Restart(target, "agent", signal),
            5 => SiteTestAction::Restart(one, "services", signal),
            6 | 7 => {
                SiteTestAction::Restart(one, FRAMEWORKS[random.usize(..FRAMEWORKS.len())], signal)
            }
            8 => SiteTestAction::Kill(
                ["etcd", "kube-apiserver", "allot kubernetes serve"][random.usize(..3)],
            ),
            9 => SiteTestAction::ForceDeletePod,
            10 => SiteTestAction::Drain(target),
            11 => SiteTestAction::Decommission(target),
            12 => SiteTestAction::DownAndUp,
            _ => SiteTestAction::Restore,
        }
    };
    let mut actions: Vec<_> = (0..ACTIONS_PER_SEED).map(next).collect();
    actions.push(draw_leader_failure(random));
    actions
}

fn draw_leader_failure(random: &mut fastrand::Rng) -> SiteTestAction {
    let framework = [Functions, Batch, Batch, Pools][random.usize(..4)];
    let leader = SiteTestTarget::LeaderOf(framework);
    match random.u8(..6) {
        0 => SiteTestAction::Restart(leader, framework.name(), "KILL"),
        1 => SiteTestAction::Partition(leader, 20),
        2 => SiteTestAction::PowerCut(leader),
        3 => SiteTestAction::SitePowerCut,
        _ => SiteTestAction::LoseMachine(leader),
    }
}

impl SiteTestTarget {
    fn name(self, cluster: &ThreeHostCluster) -> anyhow::Result<&'static str> {
        match self {
            Self::Host(name) => Ok(name),
            Self::LeaderOf(framework) => cluster.leader_of(framework),
            Self::HostOf(writer) => {
                let file = checks::data_file(cluster, writer)?;
                (NAMES.into_iter().find(|name| file.starts_with(name))).context(file)
            }
        }
    }
}

impl SiteTestAction {
    pub(super) fn apply(
        self,
        site: &mut TestSite,
        random: &mut fastrand::Rng,
        report: &dyn Fn(&str),
    ) -> anyhow::Result<()> {
        let mut cut_power = |site: &mut TestSite, names: &[&'static str]| {
            for line in site.cut_power(names, random)? {
                report(&line);
            }
            anyhow::Ok(())
        };
        let cluster = &site.cluster;
        let on = |target: SiteTestTarget, script: &str| {
            cluster.host(target.name(cluster)?).ok(script).map(drop)
        };
        match self {
            Self::PowerCut(target) => {
                let name = target.name(cluster)?;
                cut_power(site, &[name])
            }
            Self::SitePowerCut => cut_power(site, &NAMES),
            Self::LoseMachine(target) => {
                let name = target.name(cluster)?;
                report(&format!("{name} is lost"));
                site.lose_machine(name)
            }
            Self::Partition(target, seconds) => on(target, &format!(
                "nft 'add table inet cut
                      add chain inet cut in {{ type filter hook prerouting priority -500; iifname eth0 drop; }}
                      add chain inet cut out {{ type filter hook postrouting priority 500; oifname eth0 drop; }}'
                 sleep {seconds}; nft delete table inet cut"
            )),
            Self::Restart(target, unit, signal) => restart(cluster, target.name(cluster)?, unit, signal),
            // It may be down after an earlier failure.
            Self::Kill(program) => on(SiteTestTarget::Host("one"), &format!("pkill -KILL -f \"^$PWD/bin/{program} \" || true")),
            Self::ForceDeletePod => operate(cluster, "kubectl delete pod db-0 --force"),
            Self::Drain(target) => {
                let name = target.name(cluster)?;
                operate(cluster, &format!("allot node drain {name} --deadline 2s --wait; allot node activate {name}"))
            }
            // The first host keeps the control plane.
            Self::Decommission(target) => match target.name(cluster)? {
                "three" => decommission(cluster, "three", "two"),
                _ => decommission(cluster, "two", "three"),
            },
            Self::DownAndUp => operate(cluster, &format!("allot kubernetes down; {KUBERNETES_UP}")),
            Self::Restore => {
                operate(cluster, "allot kubernetes backup objects; kubectl delete pod db-0 --now")?;
                operate(cluster, "allot kubernetes restore objects")
            }
        }
    }
}

pub(super) fn restart(
    cluster: &ThreeHostCluster,
    host: &str,
    unit: &str,
    signal: &str,
) -> anyhow::Result<()> {
    let script =
        format!("systemctl kill --signal={signal} allot-{unit}; systemctl start allot-{unit}");
    cluster.host(host).ok(&script).map(drop)
}

pub(super) fn operate(cluster: &ThreeHostCluster, script: &str) -> anyhow::Result<()> {
    checks::converged(cluster)?;
    cluster.outside.ok(script).map(drop)
}

fn decommission(cluster: &ThreeHostCluster, name: &str, destination: &str) -> anyhow::Result<()> {
    operate(
        cluster,
        &format!("allot node drain {name} --deadline 2s --wait"),
    )?;
    // The frameworks learn of the last exits a moment after the master.
    cluster.outside.until(&format!(
        "allot volume list --node {name} > volumes
         for id in $(grep persistent volumes | cut -d ' ' -f 1); do allot volume move $id --to {destination}; done"
    ))?;
    (cluster.host(name))
        .ok("systemctl kill --signal=USR1 allot-agent; rm -rf $HOME/agent $HOME/allot-agent.log")?;
    cluster.start_agent(name, "")
}
