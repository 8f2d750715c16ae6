//! The CPU and memory that a process may use, where that is less than the machine has.

use std::path::{Path, PathBuf};

use allotment_types::{Fixed, ResourceName, Resources};

use super::{AllocationFactSource, MACHINE_AD};

/// The memory within a limit that is left to the agent and its launcher: a tenth, within these MiB.
const RESERVE_MIB_MIN: u64 = 32;
const RESERVE_MIB_MAX: u64 = 256;
/// The agent's systemd unit. Tasks run in another unit, so this one's memory limit does not apply
/// to them.
const PACKAGED_UNIT: &str = "/allot-agent.service";

/// The size of the whole machine.
pub(super) struct MachineSize {
    pub(super) n_cpus: u64,
    /// The CPUs in the affinity mask, which the kernel intersects with the cpusets of all
    /// ancestors.
    pub(super) n_allowed_cpus: Option<u64>,
    pub(super) memory_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AllocationLimit {
    pub(super) amount: Fixed,
    pub(super) source: String,
}

/// The tightest limit of each kind. Memory is in MiB.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AllocationLimits {
    pub(super) cpus: Option<AllocationLimit>,
    pub(super) mem: Option<AllocationLimit>,
}

impl AllocationLimits {
    pub(super) fn detect(facts: &impl AllocationFactSource, machine: &MachineSize) -> Self {
        let milli = |cores: Option<u64>| cores.map(|cores| cores.saturating_mul(1000));
        let slurm_cpus = facts.number("SLURM_CPUS_ON_NODE");
        let per_cpu = facts.number("SLURM_MEM_PER_CPU").zip(slurm_cpus);
        let slurm_mem = facts.number("SLURM_MEM_PER_NODE");
        let slurm_mem = slurm_mem.or_else(|| per_cpu.map(|(mib, n)| mib.saturating_mul(n)));
        let slot = |attribute| facts.ad_number(MACHINE_AD, attribute);
        // HTCondor sets this to the slot's cores, also where the ad is unreadable.
        let threads = || {
            facts
                .variable(MACHINE_AD)
                .and_then(|_| facts.number("OMP_NUM_THREADS"))
        };
        let (slurm, condor) = ("its Slurm job", "its HTCondor slot");
        let mut cpus = vec![
            (milli(slurm_cpus), slurm.to_owned()),
            (milli(slot("Cpus").or_else(threads)), condor.to_owned()),
            (milli(machine.n_allowed_cpus), "its CPU affinity".to_owned()),
        ];
        let mut mem = vec![
            (slurm_mem.filter(|_| facts.is_slurm_job()), slurm.to_owned()),
            (slot("Memory"), condor.to_owned()),
        ];
        let source = |group: &Path| format!("the cgroup {}", group.display());
        for group in cgroups(facts, "cpu") {
            cpus.push((cpu_quota_milli(facts, &group), source(&group)));
        }
        for group in cgroups(facts, "memory") {
            let is_of_agent = group.to_string_lossy().ends_with(PACKAGED_UNIT);
            let mib = memory_mib(facts, &group).filter(|_| !is_of_agent);
            mem.push((mib, source(&group)));
        }
        Self {
            cpus: tightest(
                cpus,
                machine.n_cpus.saturating_mul(1000),
                Fixed::from_thousandths,
            ),
            mem: tightest(mem, machine.memory_bytes >> 20, Fixed::units),
        }
    }

    /// The machine's `detected` resources within these limits.
    pub(crate) fn apply(&self, detected: &Resources) -> Resources {
        let cpus = self.cpus.as_ref().map(|limit| limit.amount);
        let mem = self.mem.as_ref().map(|limit| {
            let mib = limit.amount.whole();
            let reserve = (mib / 10).clamp(RESERVE_MIB_MIN, RESERVE_MIB_MAX);
            Fixed::units(mib - reserve.min(mib / 2))
        });
        let mut limited = detected.clone();
        for (name, max) in [(ResourceName::CPUS, cpus), (ResourceName::MEM, mem)] {
            if let Some(max) = max.filter(|max| *max < detected.scalar(&name)) {
                let others = limited.filter(|other, _| *other != name);
                limited = others.with_scalar(name, max);
            }
        }
        limited
    }

    /// One sentence for each limit.
    pub(crate) fn describe(&self) -> Vec<String> {
        let limits = [("cpus", &self.cpus), ("mem", &self.mem)];
        let sentences = limits.into_iter().filter_map(|(name, limit)| {
            let AllocationLimit { amount, source } = limit.as_ref()?;
            Some(format!(
                "this agent is limited to {name}:{amount} by {source}"
            ))
        });
        sentences.collect()
    }
}

/// The lowest limit below the machine's size. Zero means no limit: Slurm's `--mem=0` is all memory
/// of the node.
fn tightest(
    candidates: Vec<(Option<u64>, String)>,
    machine_total: u64,
    amount: fn(u64) -> Fixed,
) -> Option<AllocationLimit> {
    let candidates = candidates
        .into_iter()
        .filter_map(|(n, source)| Some((n?, source)));
    let below = candidates.filter(|(n, _)| (1..machine_total).contains(n));
    let (n, source) = below.min_by_key(|(n, _)| *n)?;
    let amount = amount(n);
    Some(AllocationLimit { amount, source })
}

/// The directories of this process's cgroup and its visible ancestors, for one controller.
fn cgroups(facts: &impl AllocationFactSource, controller: &str) -> Vec<PathBuf> {
    let read = |path: &str| facts.file(Path::new(path)).unwrap_or_default();
    let (memberships, mounts) = (read("/proc/self/cgroup"), read("/proc/self/mountinfo"));
    let lists_controller = |list: &str| list.split(',').any(|name| name == controller);
    let cgroup_path = |is_wanted: &dyn Fn(&str) -> bool| {
        memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            is_wanted(controllers).then_some(path)
        })
    };
    let (v1, v2) = (cgroup_path(&lists_controller), cgroup_path(&str::is_empty));
    let found = mounts.lines().find_map(|line| {
        let (mount_fields, file_system) = line.split_once(" - ")?;
        let mut mount_fields = mount_fields.split(' ').skip(3);
        let (root, mount) = (mount_fields.next()?, Path::new(mount_fields.next()?));
        let mut file_system = file_system.split(' ');
        let cgroup_path = match (file_system.next()?, file_system.nth(1)?) {
            ("cgroup", options) if lists_controller(options) => v1?,
            ("cgroup2", _) if v1.is_none() => v2?,
            _ => return None,
        };
        // A container without a cgroup namespace has only its own subtree mounted.
        let below = Path::new(cgroup_path).strip_prefix(root).ok()?;
        let groups = below.ancestors().map(|group| mount.join(group));
        Some(groups.map(|group| group.components().collect()).collect())
    });
    found.unwrap_or_default()
}

fn cpu_quota_milli(facts: &impl AllocationFactSource, group: &Path) -> Option<u64> {
    let read = |file: &str| facts.file(&group.join(file));
    let v1 = || Some(read("cpu.cfs_quota_us")? + " " + &read("cpu.cfs_period_us")?);
    let text = read("cpu.max").or_else(v1)?;
    let mut numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok());
    let (quota, period) = (numbers.next()??, numbers.next()??);
    quota.saturating_mul(1000).checked_div(period)
}

fn memory_mib(facts: &impl AllocationFactSource, group: &Path) -> Option<u64> {
    let bytes = |file: &str| facts.file(&group.join(file))?.trim().parse::<u64>().ok();
    let limits = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(bytes);
    limits.into_iter().flatten().min().map(|bytes| bytes >> 20)
}

/// The GPUs of the batch job, by number or UUID. `None` outside a batch job.
pub(super) fn gpus(facts: &impl AllocationFactSource) -> Option<Vec<String>> {
    if !facts.is_slurm_job() && facts.variable(MACHINE_AD).is_none() {
        return None;
    }
    let visible = facts.variable("CUDA_VISIBLE_DEVICES").unwrap_or_default();
    // For a job without GPUs, Slurm may write NoDevFiles, and HTCondor 10000.
    let is_gpu = |name: &&str| {
        name.parse::<u8>().is_ok() || name.starts_with("GPU-") || name.starts_with("MIG-")
    };
    let names = visible.split(',').map(str::trim).filter(is_gpu);
    Some(names.map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: MachineSize = MachineSize {
        n_cpus: 16,
        n_allowed_cpus: Some(16),
        memory_bytes: 64 << 30,
    };
    const GROUPS: &str = "/proc/self/cgroup";
    const V2: (&str, &str) = (
        "/proc/self/mountinfo",
        "35 25 0:30 / /cg rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n",
    );
    const WHOLE: &str = "cpus:16;mem:64512;disk:9";

    #[track_caller]
    fn assert_offers(facts: &impl AllocationFactSource, expected: &str) {
        let offered = AllocationLimits::detect(facts, &MACHINE).apply(&WHOLE.parse().unwrap());
        assert_eq!(offered, expected.parse().unwrap());
    }

    #[test]
    fn an_unconstrained_host_is_unchanged() {
        let facts = [
            V2,
            (GROUPS, "0::/a\n"),
            ("/cg/a/memory.max", "max\n"),
            ("/cg/a/cpu.max", "max 100000\n"),
            ("/cg/memory.max", "137438953472\n"),
            ("OMP_NUM_THREADS", "1"),
            ("SLURM_MEM_PER_NODE", "100"),
        ];
        assert_eq!(
            AllocationLimits::detect(&facts, &MACHINE),
            AllocationLimits::default()
        );
        assert_offers(&facts, WHOLE);
    }

    #[test]
    fn the_tightest_ancestor_counts_and_is_named() {
        let facts = [
            V2,
            (GROUPS, "0::/job/step\n"),
            ("/cg/job/step/memory.max", "1073741824\n"),
            ("/cg/job/memory.max", "524288000\n"),
            ("/cg/job/step/cpu.max", "150000 100000\n"),
        ];
        assert_offers(&facts, "cpus:1.5;mem:450;disk:9");
        assert_eq!(
            AllocationLimits::detect(&facts, &MACHINE).describe()[1],
            "this agent is limited to mem:500 by the cgroup /cg/job"
        );
    }

    #[test]
    fn version_1_is_found_in_a_container_and_beside_version_2() {
        let mounts = "1 0 0:1 / /u rw - cgroup2 cgroup2 rw\n\
                      2 0 0:2 / /set rw - cgroup cgroup rw,cpuset\n\
                      3 0 0:3 /docker/x /cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
                      4 0 0:4 /docker/x /mem rw - cgroup cgroup rw,memory\n";
        let groups = "3:cpuset:/\n2:cpu,cpuacct:/docker/x/in\n1:memory:/docker/x\n0::/\n";
        let facts = [
            ("/proc/self/mountinfo", mounts),
            (GROUPS, groups),
            ("/cpu/in/cpu.cfs_quota_us", "-1\n"),
            ("/cpu/in/cpu.cfs_period_us", "100000\n"),
            ("/cpu/cpu.cfs_quota_us", "200000\n"),
            ("/cpu/cpu.cfs_period_us", "100000\n"),
            ("/mem/memory.limit_in_bytes", "8589934592\n"),
        ];
        assert_offers(&facts, "cpus:2;mem:7936;disk:9");
    }

    #[test]
    fn the_memory_limit_of_the_packaged_unit_is_not_that_of_its_tasks() {
        let limit = ("/cg/allot-agent.service/memory.max", "524288000\n");
        assert_offers(&[V2, (GROUPS, "0::/allot-agent.service\n"), limit], WHOLE);
    }

    #[test]
    fn batch_systems_count_without_cgroups() {
        let cpus = ("SLURM_CPUS_ON_NODE", "4");
        assert_offers(
            &[cpus, ("SLURM_MEM_PER_CPU", "250")],
            "cpus:4;mem:900;disk:9",
        );
        assert_offers(
            &[cpus, ("SLURM_MEM_PER_NODE", "0")],
            "cpus:4;mem:64512;disk:9",
        );
        let ad = "TotalCpus = 16.0\nCpus = 2\nTotalMemory = 65536\nMemory = 2048\n";
        assert_offers(
            &[(MACHINE_AD, "/ad"), ("/ad", ad)],
            "cpus:2;mem:1844;disk:9",
        );
    }

    #[test]
    fn affinity_limits_the_cores() {
        let pinned = MachineSize {
            n_allowed_cpus: Some(3),
            ..MACHINE
        };
        let described = AllocationLimits::detect(&[V2], &pinned).describe();
        assert_eq!(
            described,
            ["this agent is limited to cpus:3 by its CPU affinity"]
        );
    }

    #[test]
    fn only_a_batch_job_has_assigned_gpus() {
        let of = |visible| gpus(&[(MACHINE_AD, "/ad"), ("CUDA_VISIBLE_DEVICES", visible)]);
        assert_eq!(of("2, GPU-c4a646d7").unwrap(), ["2", "GPU-c4a646d7"]);
        assert_eq!(of("10000"), Some(Vec::new()));
        assert_eq!(gpus(&[("CUDA_VISIBLE_DEVICES", "1")]), None);
    }
}
