//! Seeds in which one disk of three is sick, while clients submit jobs, events and writes to the
//! masters' store. The ledgers of what was acknowledged are the check.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::actions::restart;
use super::checks;
use super::damage::{DamagedFile, damage_directory};
use super::disks::DIRECTORIES;
use super::machines::TestSite;
use crate::hosts::{NAMES, ReplicatedFramework, ThreeHostCluster, until};

const KILL: &str = "systemctl kill --signal=KILL $unit";
const START: &str = "systemctl start $unit";
const FILL: &str = "for size in 64M 4M 256K 4K; do
    while fallocate -l $size $(mktemp $d/filler.XXXXXX); do :; done
done 2> /dev/null";
/// The lease of a killed leader ends within this time.
const HEAD_START: Duration = Duration::from_secs(12);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskFault {
    Damaged,
    Reverted,
    Stalled,
    Full,
    ReadOnly,
    /// Its syncs fail, until the file system is mounted again.
    Failing,
}

impl DiskFault {
    const ALL: [Self; 6] = [
        Self::Damaged,
        Self::Reverted,
        Self::Stalled,
        Self::Full,
        Self::ReadOnly,
        Self::Failing,
    ];

    /// What `allot status` must call it. The others can be over before anything needs the data.
    const fn names(self) -> Option<&'static str> {
        match self {
            Self::Damaged | Self::Reverted => None,
            Self::Stalled => Some("stalled"),
            Self::Full => Some("full"),
            Self::ReadOnly => Some("read-only"),
            // ext4 becomes read-only when its journal fails.
            Self::Failing => Some("(failing|read-only)"),
        }
    }
}

/// The disk of one component, or the one that all components of a host share.
struct SickDisk {
    host: &'static str,
    components: &'static [&'static str],
    fault: DiskFault,
    /// The name of this seed's data at rest.
    marker: String,
}

fn framework_named(name: &str) -> Option<ReplicatedFramework> {
    (ReplicatedFramework::ALL.into_iter()).find(|it| it.name() == name)
}

fn leader_of(cluster: &ThreeHostCluster, component: &str) -> anyhow::Result<&'static str> {
    if let Some(framework) = framework_named(component) {
        return cluster.leader_of(framework);
    }
    let printed = cluster
        .outside
        .until("allot master check | grep 'is the leader'")?;
    let leader = NAMES
        .into_iter()
        .find(|it| printed.contains(&format!("{it}:")));
    leader.context(printed)
}

/// Runs the seeds. With `upgrade`, the replicas of an older binary first get this one, in turn.
pub(super) fn run(
    site: &mut TestSite,
    upgrade: Option<&Path>,
    seeds: Range<u64>,
    report: &dyn Fn(&str),
) -> anyhow::Result<()> {
    site.replicate()?;
    site.cluster.outside.ok(": > shared/secrets")?;
    site.cluster
        .outside
        .start_unit("client-secrets", "sh client.sh secrets")?;
    if let Some(allot) = upgrade {
        site.cluster.outside.ok("sh at-rest.sh store older")?;
        let numbers = take_backup(&site.cluster)?;
        site.cluster.install(allot)?;
        check_backup(&site.cluster, &numbers)?;
        for component in DIRECTORIES {
            restart_in_turn(&site.cluster, &[component])?;
        }
        site.cluster.outside.ok("sh at-rest.sh check older")?;
        report(&format!("upgraded: {}", check(&site.cluster)?));
    }
    for seed in seeds {
        let mut random = fastrand::Rng::with_seed(seed);
        let disk = SickDisk::draw(&site.cluster, seed, &mut random)?;
        let (components, host) = (disk.components.join(", "), disk.host);
        report(&format!(
            "seed {seed}: the disk of {components} on {host} is {:?}",
            disk.fault
        ));
        let suffered = disk.suffer(site, &mut random, report);
        if suffered.is_err() && disk.fault == DiskFault::Stalled {
            // A frozen disk would keep its host from switching off.
            let _already_thawed = disk.end(site);
        }
        report(&format!("seed {seed} passed: {}", suffered?));
    }
    Ok(())
}

/// The longest time between two successes of one client, in seconds. A client gives up a request
/// after 10 s, and waits 1 s before the next.
fn longest_pause(cluster: &ThreeHostCluster) -> anyhow::Result<String> {
    let program = "FNR > 1 && $1 - last > max { max = $1 - last } { last = $1 } END { printf max }";
    cluster
        .outside
        .ok(&format!("awk '{program}' shared/*.times"))
}

fn wait_until_whole(cluster: &ThreeHostCluster) -> anyhow::Result<()> {
    cluster
        .outside
        .until("allot master check > check; grep -q '3 voters and 0 learners' check")?;
    checks::replicas_in_sync(cluster)
}

fn check(cluster: &ThreeHostCluster) -> anyhow::Result<String> {
    wait_until_whole(cluster)?;
    let mut counts = checks::accepted_work(cluster)?;
    let accepted = checks::ledger(cluster, "secrets")?;
    let stored = cluster
        .outside
        .until("allot secret list -o json | grep -o 'ledger/[0-9]*' | cut -d / -f 2")?;
    checks::ensure_kept("secrets", &accepted, &stored)?;
    counts.push(format!("{} secrets", accepted.lines().count()));
    Ok(counts.join(", "))
}

fn restart_in_turn(cluster: &ThreeHostCluster, components: &[&str]) -> anyhow::Result<()> {
    for host in NAMES {
        (components.iter()).try_for_each(|it| restart(cluster, host, it, "TERM"))?;
        wait_until_whole(cluster)?;
    }
    Ok(())
}

/// Returns the numbers of the jobs that it must have.
fn take_backup(cluster: &ThreeHostCluster) -> anyhow::Result<String> {
    let numbers = checks::ledger(cluster, "numbers")?;
    // A stopped master cannot send its audit log.
    cluster
        .outside
        .ok("rm -f backup; allot backup backup --allow-missing")?;
    Ok(numbers)
}

fn check_backup(cluster: &ThreeHostCluster, numbers: &str) -> anyhow::Result<()> {
    let restored = cluster.outside.ok(include_str!("restore.sh"))?;
    checks::ensure_kept("the restored queue", numbers, &restored)
}

impl SickDisk {
    /// The disk is usually that of the leader, or of all leaders.
    fn draw(
        cluster: &ThreeHostCluster,
        seed: u64,
        random: &mut fastrand::Rng,
    ) -> anyhow::Result<Self> {
        let index = usize::try_from(seed % 30)?;
        let target = (1 + index) % 5;
        let components = DIRECTORIES.get(target..=target).unwrap_or(&DIRECTORIES);
        let mut host = leader_of(cluster, components[0])?;
        for framework in &components[1..] {
            (cluster.outside).until(&format!("allot replica lead {framework} {host}"))?;
        }
        if random.u8(..4) == 0 {
            host = NAMES[random.usize(..NAMES.len())];
        }
        Ok(Self {
            host,
            components,
            fault: DiskFault::ALL[index % 6],
            marker: format!("seed{seed}x"),
        })
    }

    /// Runs a script for each component, with its directory in `$d` and its unit in `$unit`.
    fn on(&self, cluster: &ThreeHostCluster, host: &str, script: &str) -> anyhow::Result<()> {
        let components = self.components.join(" ");
        let script = format!("cd $HOME; for d in {components}; do unit=allot-$d; {script}; done");
        cluster.host(host).ok(&script).map(drop)
    }

    fn on_host(&self, cluster: &ThreeHostCluster, script: &str) -> anyhow::Result<()> {
        self.on(cluster, self.host, script)
    }

    fn other_hosts(&self) -> Vec<&'static str> {
        NAMES.into_iter().filter(|it| *it != self.host).collect()
    }

    /// Returns how much was checked.
    fn suffer(
        &self,
        site: &mut TestSite,
        random: &mut fastrand::Rng,
        report: &dyn Fn(&str),
    ) -> anyhow::Result<String> {
        let (cluster, marker) = (&site.cluster, &self.marker);
        if self.fault == DiskFault::Reverted {
            self.on_host(
                cluster,
                "rm -rf $d.image; fsfreeze --freeze $d; cp -a $d $d.image; fsfreeze --unfreeze $d",
            )?;
        }
        (cluster.outside).ok(&format!(
            "rm -f shared/*.times; sh at-rest.sh store {marker}"
        ))?;
        checks::clients_make_progress(cluster)?;
        let damaged = self.begin(site, &mut random.fork(), report)?;
        self.wait_until_named(cluster)?;
        checks::clients_make_progress(cluster)?;
        cluster.leader_of(ReplicatedFramework::Pools)?;
        report(&format!(
            "clients paused for at most {} s",
            longest_pause(cluster)?
        ));
        self.disturb(cluster, random, report)?;
        if random.bool() {
            check_backup(cluster, &take_backup(cluster)?)?;
            report("a backup restores every job");
        }
        self.end(site)?;
        let cluster = &site.cluster;
        wait_until_whole(cluster)?;
        if random.bool() {
            report("rolling restart");
            restart_in_turn(cluster, self.components)?;
        }
        // The repaired copy must be good enough to lead. Its own checks may still object once.
        for framework in self.components.iter().filter(|it| **it != "master") {
            (cluster.outside).until(&format!("allot replica lead {framework} {}", self.host))?;
        }
        checks::clients_make_progress(cluster)?;
        cluster
            .outside
            .ok(&format!("sh at-rest.sh check {marker}"))?;
        for (file, host) in damaged
            .iter()
            .flat_map(|file| NAMES.map(|host| (file, host)))
        {
            until(|| {
                ensure!(
                    !file.is_in(&cluster.host(host).home()),
                    "{host} has the damaged {file}"
                );
                Ok(())
            })?;
        }
        check(cluster)
    }

    fn wait_until_named(&self, cluster: &ThreeHostCluster) -> anyhow::Result<()> {
        let Some(names) = self.fault.names() else {
            return Ok(());
        };
        self.components.iter().try_for_each(|component| {
            let pattern = format!("{component}.*the disk of {} is {names}", self.host);
            let script = format!("{{ allot status || true; }} | grep -E '{pattern}'");
            cluster.outside.until(&script).map(drop)
        })
    }

    /// Does what an operator might try while the fault lasts.
    fn disturb(
        &self,
        cluster: &ThreeHostCluster,
        random: &mut fastrand::Rng,
        report: &dyn Fn(&str),
    ) -> anyhow::Result<()> {
        let (host, script) = match random.u8(..4) {
            // A process that waits for a frozen disk cannot be killed.
            0 if self.fault != DiskFault::Stalled => (self.host, format!("{KILL}; {START}")),
            0 | 1 => (
                self.other_hosts()[random.usize(..2)],
                format!("{KILL}; {START}"),
            ),
            2 => (
                self.host,
                "timeout 5 allot replica lead $d $(hostname) || true".to_owned(),
            ),
            _ => return Ok(()),
        };
        report(&format!("{host}$ {script}"));
        self.on(cluster, host, &script)?;
        checks::clients_make_progress(cluster)
    }

    fn begin(
        &self,
        site: &TestSite,
        random: &mut fastrand::Rng,
        report: &dyn Fn(&str),
    ) -> anyhow::Result<Vec<DamagedFile>> {
        let cluster = &site.cluster;
        match self.fault {
            DiskFault::Damaged => return self.damage(cluster, random, report),
            DiskFault::Reverted => {
                let revert = "find $d -mindepth 1 -delete; cp -aT $d.image $d; sync -f $d";
                let stops_all = random.u8(..4) > 0;
                self.while_stopped(cluster, stops_all, report, || self.on_host(cluster, revert))
            }
            DiskFault::Stalled => self.on_host(cluster, "fsfreeze --freeze $d"),
            DiskFault::Full => self.on_host(cluster, FILL),
            // A file system cannot be remounted read-only while it has open files.
            DiskFault::ReadOnly => self.on_host(cluster, "chattr -f -R +i $d || true"),
            DiskFault::Failing => {
                (self.components.iter()).try_for_each(|it| site.disks[self.host].cut_power(it))
            }
        }?;
        Ok(Vec::new())
    }

    fn end(&self, site: &mut TestSite) -> anyhow::Result<()> {
        let cluster = &site.cluster;
        match self.fault {
            DiskFault::Damaged | DiskFault::Reverted => Ok(()),
            DiskFault::Stalled => self.on_host(cluster, "fsfreeze --unfreeze $d"),
            DiskFault::Full => self.on_host(cluster, "rm $d/filler.*"),
            DiskFault::ReadOnly => self.on_host(cluster, "chattr -f -R -i $d || true"),
            DiskFault::Failing => {
                self.on_host(cluster, &format!("{KILL}; umount --lazy $d"))?;
                let disks = site.disks.get_mut(self.host).context("no disks")?;
                for component in self.components {
                    disks.recover_one(cluster.host(self.host), component)?;
                }
                self.on_host(cluster, START)
            }
        }
    }

    fn damage(
        &self,
        cluster: &ThreeHostCluster,
        random: &mut fastrand::Rng,
        report: &dyn Fn(&str),
    ) -> anyhow::Result<Vec<DamagedFile>> {
        let (home, moment) = (cluster.host(self.host).home(), random.u8(..4));
        let mut damage = || {
            let in_directory = |it: &&str| damage_directory(&home, it, &self.marker, random);
            let damaged = Vec::from_iter(self.components.iter().flat_map(in_directory));
            damaged.iter().for_each(|file| report(&file.to_string()));
            Ok(damaged)
        };
        match moment {
            0 | 1 => self.while_stopped(cluster, moment == 0, report, damage),
            _ => damage(),
        }
    }

    /// Kills the sick host's processes, or those of all hosts. The sick ones start first, and have
    /// the time to win the election.
    fn while_stopped<T>(
        &self,
        cluster: &ThreeHostCluster,
        stops_all: bool,
        report: &dyn Fn(&str),
        change: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let others = if stops_all {
            self.other_hosts()
        } else {
            Vec::new()
        };
        for host in others.iter().chain([&self.host]) {
            self.on(cluster, host, KILL)?;
        }
        let changed = change()?;
        self.on_host(cluster, START)?;
        report(&format!("{} has restarted", self.host));
        if stops_all {
            report(&format!("the others stay down for {HEAD_START:?}"));
            std::thread::sleep(HEAD_START);
        }
        (others.iter()).try_for_each(|host| self.on(cluster, host, START))?;
        Ok(changed)
    }
}
