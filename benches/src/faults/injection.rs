//! How each fault is injected, held and reverted.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;

use super::components::{BATCH, LOAD, OPERATOR_HOST, SERVICES, agents, masters};
use super::plan::{ClusterFault, ClusterFaultKind};
use super::rules::{HostId, LinkImpairment, PacketRules};
use super::{FaultRun, check_masters, until};
use crate::clock;
use crate::load::OfferMode;

/// The duration of each phase of a flapping link.
const FLAP: Duration = Duration::from_millis(700);

impl FaultRun<'_> {
    /// Injects the fault, waits, and reverts it.
    pub(super) fn inject(&mut self, fault: ClusterFault) -> anyhow::Result<()> {
        let leader = until("a leader is elected", || self.components.leader())?;
        let follower = (leader + 1) % masters().len();
        let agent = agents().start + self.n_faults % agents().len();
        let duration = fault.duration;
        match fault.kind {
            ClusterFaultKind::LeaderKilled => self.killed(leader, duration),
            ClusterFaultKind::FollowerKilled => self.killed(follower, duration),
            ClusterFaultKind::AgentKilled => self.killed(agent, duration),
            ClusterFaultKind::ServicesKilled => self.killed(SERVICES, duration),
            ClusterFaultKind::BatchKilled => self.killed(BATCH, duration),
            ClusterFaultKind::LeaderStopped => self.stopped(leader, duration),
            ClusterFaultKind::AgentStopped => self.stopped(agent, duration),
            ClusterFaultKind::AgentPowerCut => self.power_cut(agent, duration),
            ClusterFaultKind::AllKilled => self.all_killed(duration),
            ClusterFaultKind::RollingRestart => self.rolling_restart(),
            ClusterFaultKind::FrameworkAway => self.disconnect_framework(duration),
            ClusterFaultKind::LeaderDiskFull => self.leader_disk_full(leader, duration),
            ClusterFaultKind::AgentDiskFull => self.agent_disk_full(agent, duration),
            ClusterFaultKind::Flapping => self.flapping(leader, duration),
            ClusterFaultKind::LeaderCutOff
            | ClusterFaultKind::LeaderCutFromMasters
            | ClusterFaultKind::LeaderMute
            | ClusterFaultKind::LeaderDeaf
            | ClusterFaultKind::MastersApart
            | ClusterFaultKind::Split
            | ClusterFaultKind::BadWeather
            | ClusterFaultKind::AgentCutOff
            | ClusterFaultKind::AgentMute
            | ClusterFaultKind::FrameworkCutOff => {
                let change =
                    |rules: &mut PacketRules| break_links(rules, fault.kind, leader, agent);
                self.components.net.change(change);
                std::thread::sleep(duration);
                self.components.net.change(PacketRules::heal);
                Ok(())
            }
        }
    }

    fn killed(&mut self, host: HostId, duration: Duration) -> anyhow::Result<()> {
        self.components.kill(host)?;
        std::thread::sleep(duration);
        self.components.start(host)
    }

    fn stopped(&self, host: HostId, duration: Duration) -> anyhow::Result<()> {
        self.components.signal(host, Signal::SIGSTOP)?;
        std::thread::sleep(duration);
        self.components.signal(host, Signal::SIGCONT)
    }

    fn power_cut(&mut self, agent: HostId, duration: Duration) -> anyhow::Result<()> {
        let host = self.components.net.hosts.get(agent).context("a host")?;
        host.kill_all()?;
        self.components.kill(agent)?;
        std::thread::sleep(duration);
        self.components.start(agent)
    }

    fn all_killed(&mut self, duration: Duration) -> anyhow::Result<()> {
        self.mode.send(OfferMode::Disconnect)?;
        for host in 0..LOAD {
            self.components.kill(host)?;
        }
        std::thread::sleep(duration);
        for host in 0..LOAD {
            self.components.start(host)?;
        }
        self.mode.send(OfferMode::Launch)?;
        Ok(())
    }

    /// Restarts one component at a time, as in an upgrade. Each is back before the next one stops.
    fn rolling_restart(&mut self) -> anyhow::Result<()> {
        for host in 0..LOAD {
            self.components.stop(host)?;
            self.components.start(host)?;
            if masters().contains(&host) {
                until("the masters are healthy", || {
                    check_masters(&self.components)
                })?;
            } else {
                self.wait_until_healthy(1)?;
            }
        }
        self.disconnect_framework(Duration::from_millis(100))
    }

    fn disconnect_framework(&self, duration: Duration) -> anyhow::Result<()> {
        self.mode.send(OfferMode::Disconnect)?;
        std::thread::sleep(duration);
        self.mode.send(OfferMode::Launch)?;
        Ok(())
    }

    /// The leader must name its disk and leave the writes to the others. Started again on the full
    /// disk, it must wait for space or exit with the same error.
    fn leader_disk_full(&mut self, leader: HostId, duration: Duration) -> anyhow::Result<()> {
        let disk = self.components.disks.get(leader).context("a disk")?;
        disk.fill()?;
        // The log has some preallocated space, so the first writes may succeed.
        let mut instances = 2;
        let mut scale = || {
            instances = 5 - instances;
            (self.components).allot(&["app", "scale", "/sleep", &instances.to_string()])
        };
        until("the leader names its full disk", || {
            let _may_fail = scale();
            self.names_the_disk(leader)
        })?;
        until("writes succeed beside a full disk", scale)?;
        ensure!(
            self.components.is_running(leader)?,
            "a master with peers exited because of its full disk"
        );
        self.components.kill(leader)?;
        std::thread::sleep(duration);
        self.components.start(leader)?;
        std::thread::sleep(duration);
        if !self.components.is_running(leader)? {
            let code = self.components.wait_for_exit(leader)?;
            ensure!(
                code == Some(1),
                "started on a full disk it exited with {code:?}"
            );
            self.names_the_disk(leader)?;
        }
        self.components
            .disks
            .get(leader)
            .context("a disk")?
            .free()?;
        if !self.components.is_running(leader)? {
            let _ended = self.components.wait_for_exit(leader);
            self.components.start(leader)?;
        }
        until("the app is scaled back", || {
            self.components
                .allot(&["app", "scale", "/sleep", &super::INSTANCES.to_string()])
        })?;
        Ok(())
    }

    fn names_the_disk(&self, host: HostId) -> anyhow::Result<()> {
        let role = self.components.component(host)?;
        let log = std::fs::read_to_string(&role.log)?;
        let last = log
            .lines()
            .rev()
            .take(20)
            .any(|line| line.contains("No space left"));
        ensure!(
            last,
            "{} does not report that its disk is full",
            role.log.display()
        );
        Ok(())
    }

    fn agent_disk_full(&self, agent: HostId, duration: Duration) -> anyhow::Result<()> {
        let disk = self.components.disks.get(agent).context("a disk")?;
        disk.fill()?;
        std::thread::sleep(duration);
        disk.free()
    }

    fn flapping(&self, leader: HostId, duration: Duration) -> anyhow::Result<()> {
        let begun = clock();
        while begun.elapsed() < duration {
            self.components.net.change(|rules| cut_off(rules, leader));
            std::thread::sleep(FLAP);
            self.components.net.change(PacketRules::heal);
            std::thread::sleep(FLAP);
        }
        Ok(())
    }
}

/// All hosts except the operator's and this one.
fn others(host: HostId) -> Vec<HostId> {
    (0..OPERATOR_HOST).filter(|other| *other != host).collect()
}

fn cut_off(rules: &mut PacketRules, host: HostId) {
    rules.cut(&[host], &others(host));
    rules.cut(&others(host), &[host]);
}

fn break_links(rules: &mut PacketRules, kind: ClusterFaultKind, leader: HostId, agent: HostId) {
    let peers: Vec<HostId> = masters().filter(|master| *master != leader).collect();
    match kind {
        ClusterFaultKind::LeaderCutOff => cut_off(rules, leader),
        ClusterFaultKind::LeaderCutFromMasters => {
            rules.cut(&[leader], &peers);
            rules.cut(&peers, &[leader]);
        }
        ClusterFaultKind::LeaderMute => rules.cut(&[leader], &others(leader)),
        ClusterFaultKind::LeaderDeaf => rules.cut(&others(leader), &[leader]),
        ClusterFaultKind::MastersApart => {
            let all: Vec<HostId> = masters().collect();
            rules.cut(&all, &all);
        }
        ClusterFaultKind::Split => {
            let half = agents().len() / 2;
            let one: Vec<HostId> = agents().take(half).chain([leader]).collect();
            let rest: Vec<HostId> = (0..OPERATOR_HOST)
                .filter(|host| !one.contains(host))
                .collect();
            rules.cut(&one, &rest);
            rules.cut(&rest, &one);
        }
        ClusterFaultKind::BadWeather => rules.set_impairment(LinkImpairment {
            loss: 0.05,
            latency: Duration::from_millis(20),
            jitter: Duration::from_millis(20),
        }),
        ClusterFaultKind::AgentCutOff => cut_off(rules, agent),
        ClusterFaultKind::AgentMute => rules.cut(&[agent], &others(agent)),
        ClusterFaultKind::FrameworkCutOff => cut_off(rules, LOAD),
        // These are not link faults.
        ClusterFaultKind::LeaderKilled
        | ClusterFaultKind::FollowerKilled
        | ClusterFaultKind::LeaderStopped
        | ClusterFaultKind::Flapping
        | ClusterFaultKind::LeaderDiskFull
        | ClusterFaultKind::AgentKilled
        | ClusterFaultKind::AgentPowerCut
        | ClusterFaultKind::AgentStopped
        | ClusterFaultKind::AgentDiskFull
        | ClusterFaultKind::FrameworkAway
        | ClusterFaultKind::ServicesKilled
        | ClusterFaultKind::BatchKilled
        | ClusterFaultKind::AllKilled
        | ClusterFaultKind::RollingRestart => {}
    }
}
