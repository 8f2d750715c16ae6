//! Seeds in which one disk of three is sick, while clients submit jobs, events and writes to the
//! masters' store. The ledgers of what was acknowledged are the check.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use super::actions::restart;
use super::checks;
use super::disks::DIRECTORIES;
use super::machines::TestSite;
use crate::clock;
use crate::hosts::{NAMES, ReplicatedFramework, ThreeHostCluster, until};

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

/// One component's disk on one host.
struct SickDisk {
    host: &'static str,
    component: &'static str,
    fault: DiskFault,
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
        take_backup(&site.cluster)?;
        site.cluster.install(allot)?;
        site.cluster.outside.ok(include_str!("restore.sh"))?;
        for component in DIRECTORIES {
            restart_in_turn(&site.cluster, component)?;
        }
        report(&format!("upgraded: {}", check(&site.cluster)?));
    }
    for seed in seeds {
        let (mut random, index) = (fastrand::Rng::with_seed(seed), usize::try_from(seed % 24)?);
        let (fault, component) = (
            DiskFault::ALL[index % 6],
            DIRECTORIES[(1 + index % 6 + index / 6) % 4],
        );
        let host = match random.u8(..4) {
            0 => NAMES[random.usize(..NAMES.len())],
            _ => leader_of(&site.cluster, component)?,
        };
        report(&format!("seed {seed}: {component} on {host} is {fault:?}"));
        let disk = SickDisk {
            host,
            component,
            fault,
        };
        let suffered = disk.suffer(site, &mut random, report);
        if suffered.is_err() && fault == DiskFault::Stalled {
            // A frozen disk would keep its host from switching off.
            let _already_thawed = disk.end(site);
        }
        suffered?;
        report(&format!("seed {seed} passed: {}", check(&site.cluster)?));
    }
    Ok(())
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

fn restart_in_turn(cluster: &ThreeHostCluster, component: &str) -> anyhow::Result<()> {
    for host in NAMES {
        restart(cluster, host, component, "TERM")?;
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

impl SickDisk {
    fn on_host(&self, cluster: &ThreeHostCluster, script: &str) -> anyhow::Result<()> {
        let script = format!("cd $HOME; d={0} unit=allot-{0}; {script}", self.component);
        cluster.host(self.host).ok(&script).map(drop)
    }

    fn suffer(
        &self,
        site: &mut TestSite,
        random: &mut fastrand::Rng,
        report: &dyn Fn(&str),
    ) -> anyhow::Result<()> {
        self.begin(site, random, report)?;
        let (cluster, began) = (&site.cluster, clock());
        checks::clients_make_progress(cluster)?;
        report(&format!(
            "clients succeed after {} s",
            began.elapsed().as_secs()
        ));
        if let Some(names) = self.fault.names() {
            let pattern = format!("{}.*the disk of {} is {names}", self.component, self.host);
            (cluster.outside).until(&format!(
                "{{ allot status || true; }} | grep -E '{pattern}'"
            ))?;
        }
        if self.fault == DiskFault::Damaged || random.bool() {
            let numbers = take_backup(cluster)?;
            let restored = cluster.outside.ok(include_str!("restore.sh"))?;
            checks::ensure_kept("the restored queue", &numbers, &restored)?;
            report(&format!(
                "a backup restores {} jobs",
                numbers.lines().count()
            ));
        }
        self.end(site)?;
        let cluster = &site.cluster;
        wait_until_whole(cluster)?;
        if self.fault == DiskFault::Damaged || random.u8(..3) == 0 {
            restart_in_turn(cluster, self.component)?;
        }
        // The repaired copy must be good enough to lead. Its own checks may still object once.
        if framework_named(self.component).is_some() {
            cluster.outside.until(&format!(
                "allot replica lead {} {}",
                self.component, self.host
            ))?;
        }
        checks::clients_make_progress(cluster)
    }

    fn begin(
        &self,
        site: &TestSite,
        random: &mut fastrand::Rng,
        report: &dyn Fn(&str),
    ) -> anyhow::Result<()> {
        let cluster = &site.cluster;
        match self.fault {
            DiskFault::Damaged => {
                let root = cluster.host(self.host).home().join(self.component);
                for _ in 0..random.usize(1..6) {
                    report(&until(|| damage(&root, &mut fastrand::Rng::with_seed(random.u64(..))))?);
                }
                Ok(())
            }
            DiskFault::Reverted => self.revert(cluster, random),
            DiskFault::Stalled => self.on_host(cluster, "fsfreeze --freeze $d"),
            DiskFault::Full => self.on_host(cluster, "for size in 64M 4M 256K 4K; do while fallocate -l $size $(mktemp $d/filler.XXXXXX); do :; done; done 2> /dev/null"),
            // A file system cannot be remounted read-only while it has open files.
            DiskFault::ReadOnly => self.on_host(cluster, "chattr -f -R +i $d || true"),
            DiskFault::Failing => site.disks[self.host].cut_power(self.component),
        }
    }

    fn end(&self, site: &mut TestSite) -> anyhow::Result<()> {
        let cluster = &site.cluster;
        match self.fault {
            DiskFault::Damaged | DiskFault::Reverted => Ok(()),
            DiskFault::Stalled => self.on_host(cluster, "fsfreeze --unfreeze $d"),
            DiskFault::Full => self.on_host(cluster, "rm $d/filler.*"),
            DiskFault::ReadOnly => self.on_host(cluster, "chattr -f -R -i $d || true"),
            DiskFault::Failing => {
                self.on_host(
                    cluster,
                    "systemctl kill --signal=KILL $unit; umount --lazy $d",
                )?;
                let disks = site.disks.get_mut(self.host).context("no disks")?;
                disks.recover_one(cluster.host(self.host), self.component)?;
                self.on_host(cluster, "systemctl start $unit")
            }
        }
    }

    /// The process, or all three, stop at once. The one with the older image starts first.
    fn revert(&self, cluster: &ThreeHostCluster, random: &mut fastrand::Rng) -> anyhow::Result<()> {
        self.on_host(
            cluster,
            "rm -rf image; fsfreeze --freeze $d; cp -a $d image; fsfreeze --unfreeze $d",
        )?;
        checks::clients_make_progress(cluster)?;
        let others = NAMES.into_iter().filter(|it| *it != self.host);
        let others = Vec::from_iter(others.take(if random.u8(..4) == 0 { 0 } else { 2 }));
        let unit = format!("allot-{}", self.component);
        for host in others.iter().chain([&self.host]) {
            cluster
                .host(host)
                .ok(&format!("systemctl kill --signal=KILL {unit}"))?;
        }
        self.on_host(
            cluster,
            "find $d -mindepth 1 -delete; cp -aT image $d; sync -f $d; systemctl start $unit; sleep 2",
        )?;
        for host in others {
            cluster.host(host).ok(&format!("systemctl start {unit}"))?;
        }
        Ok(())
    }
}

/// Zeroes a page or flips a bit where a file has data, and leaves its time as a disk would.
fn damage(root: &Path, random: &mut fastrand::Rng) -> anyhow::Result<String> {
    let (mut files, mut pending): (Vec<PathBuf>, _) = (Vec::new(), vec![root.to_owned()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            // Credentials and the audit log belong to one machine, and have no other copy.
            let weight = match name.rsplit('.').next() {
                Some("pem" | "log") => 0,
                Some("redb") => 20,
                _ if name.starts_with("log-") => 10,
                _ => 1,
            };
            match path.is_dir() {
                true => pending.push(path),
                false => files.extend(std::iter::repeat_n(path, weight)),
            }
        }
    }
    files.sort();
    let path = random.choice(&files).context("there are no files")?;
    let (bytes, modified) = (fs::read(path)?, fs::metadata(path)?.modified()?);
    let used = bytes.iter().enumerate().filter(|(_, byte)| **byte != 0);
    let used = Vec::from_iter(used.map(|(at, _)| at));
    ensure!(!used.is_empty(), "{} is empty", path.display());
    let at = used[random.usize(..used.len())];
    let page = at / 4096 * 4096;
    let (at, wrong) = match random.bool() {
        true => (at, vec![bytes[at] ^ (1 << random.u8(..8))]),
        false => (page, vec![0; (bytes.len() - page).min(4096)]),
    };
    let file = File::options().write(true).open(path)?;
    file.write_all_at(&wrong, at as u64)?;
    file.set_modified(modified)?;
    let name = path.strip_prefix(root)?.display();
    Ok(format!("{} bytes of {name} are wrong at {at}", wrong.len()))
}
