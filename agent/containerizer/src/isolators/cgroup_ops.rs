//! One cgroup through `cgroups-rs`: creation, limits, statistics, killing and removal.
//!
//! The crate's own hierarchies start at the mount point, parse `/proc/self/mountinfo` for each handle
//! and know v2 only at `/sys/fs/cgroup`. So its controllers are built from a group's path here.

use std::error::Error as _;
use std::io;
use std::path::{Path, PathBuf};

use cgroups_rs::CgroupPid;
use cgroups_rs::fs::cpu::CpuController;
use cgroups_rs::fs::cpuset::CpuSetController;
use cgroups_rs::fs::error::Error;
use cgroups_rs::fs::freezer::FreezerController;
use cgroups_rs::fs::memory::MemController;
use cgroups_rs::fs::pid::PidController;
use cgroups_rs::fs::{Cgroup, Controller as _, Hierarchy, MaxValue, Subsystem};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::CgroupVersion;
use super::controller::{CgroupSetting, Controller};

/// The groups below a directory, as a hierarchy without controllers.
///
/// It calls itself v2 on both versions, because only then is `Cgroup::delete` a single `rmdir`. On
/// v1 it would sleep between retries and remove empty subgroups, which may be another agent's.
#[derive(Debug, Clone)]
struct SubtreeHierarchy(PathBuf);

impl Hierarchy for SubtreeHierarchy {
    fn subsystems(&self) -> Vec<Subsystem> {
        Vec::new()
    }

    fn root(&self) -> PathBuf {
        self.0.clone()
    }

    fn root_control_group(&self) -> Cgroup {
        Cgroup::load(Box::new(self.clone()), "")
    }

    fn parent_control_group(&self, path: &str) -> Cgroup {
        let (parent, _) = path.rsplit_once('/').unwrap_or_default();
        Cgroup::load(Box::new(self.clone()), parent)
    }

    fn v2(&self) -> bool {
        true
    }
}

fn load(group: &Path) -> Cgroup {
    let parent = SubtreeHierarchy(group.parent().unwrap_or(group).to_owned());
    // The crate panics on a name that is not UTF-8.
    let name = group.file_name().unwrap_or_default().to_string_lossy();
    Cgroup::load(Box::new(parent), &*name)
}

/// One of the crate's controllers for a group.
fn controller_at<C>(
    new: fn(PathBuf, PathBuf, bool) -> C,
    version: CgroupVersion,
    group: &Path,
) -> C {
    new(
        group.to_owned(),
        PathBuf::new(),
        version == CgroupVersion::V2,
    )
}

/// A controller for the files that all cgroups have, on both versions.
fn generic_controller(group: &Path) -> PidController {
    controller_at(PidController::new, CgroupVersion::V1, group)
}

/// The kernel's error, which the crate would print in its debug form.
fn cause(error: Error) -> io::Error {
    let cause = error.source().and_then(|e| e.downcast_ref::<io::Error>());
    match cause.and_then(io::Error::raw_os_error) {
        Some(errno) => io::Error::from_raw_os_error(errno),
        None => io::Error::other(error),
    }
}

/// Creates a group and those above it. A cpuset of v1 gets its parent's cores and memory nodes.
pub(super) fn create(
    controller: Controller,
    version: CgroupVersion,
    group: &Path,
) -> io::Result<()> {
    match controller {
        Controller::Cpuset => controller_at(CpuSetController::new, version, group).create(),
        _ => generic_controller(group).create(),
    }
    .map_err(cause)
}

/// Enables a controller of v2 for the children of `group`, in every group from `top` down to it.
/// The crate ignores the kernel's errors, so the caller checks the result.
pub(super) fn enable(controller: &str, top: &Path, group: &Path) {
    // The crate enables controllers in the ancestors of the group that it creates.
    let child = group.strip_prefix(top).unwrap_or(group).join("probe");
    let (top, controllers) = (
        SubtreeHierarchy(top.to_owned()),
        vec![controller.to_owned()],
    );
    let child = Cgroup::new_with_specified_controllers(Box::new(top), child, Some(controllers));
    let _ = child.and_then(|child| child.delete());
}

/// Changes a setting of an existing group.
pub(super) fn update(
    setting: &CgroupSetting,
    version: CgroupVersion,
    group: &Path,
) -> io::Result<()> {
    let signed = |number: &u64| i64::try_from(*number).unwrap_or(i64::MAX);
    let cpu = || controller_at(CpuController::new, version, group);
    let cpuset = || controller_at(CpuSetController::new, version, group);
    let updated = match setting {
        CgroupSetting::CpuShares(shares) => cpu().set_shares(*shares),
        CgroupSetting::CpuQuotaUs(us) => cpu().set_cfs_quota(signed(us)),
        CgroupSetting::MemoryBytes(n) => memory(version, group).set_limit(signed(n)),
        CgroupSetting::SwapBytes(n) => memory(version, group).set_memswap_limit(signed(n)),
        CgroupSetting::MemoryRequestBytes(n) => memory(version, group).set_soft_limit(signed(n)),
        CgroupSetting::Processes(limit) => {
            generic_controller(group).set_pid_max(MaxValue::Value(signed(limit)))
        }
        CgroupSetting::Cores(cores) => cpuset().set_cpus(cores),
        CgroupSetting::MemoryNodes(nodes) => cpuset().set_mems(nodes),
        // The crate lacks these files.
        CgroupSetting::CpuIdle | CgroupSetting::OomKillsGroup | CgroupSetting::DiskWeight(_) => {
            return setting.write(version, group);
        }
    };
    updated.map_err(|error| setting.write_error(version, &cause(error)))
}

/// The memory controller of a group, for its statistics.
pub(super) fn memory(version: CgroupVersion, group: &Path) -> MemController {
    controller_at(MemController::new, version, group)
}

/// Whether any process is inside.
pub(super) fn is_populated(group: &Path) -> bool {
    !generic_controller(group).procs().is_empty()
}

/// Moves the processes of `group` to its child `leaf`.
pub(super) fn move_members(group: &Path, leaf: &str) -> io::Result<()> {
    let leaf = generic_controller(&group.join(leaf));
    for member in generic_controller(group)
        .procs()
        .iter()
        .filter(|member| member.pid > 0)
    {
        leaf.create().map_err(cause)?;
        leaf.add_task_by_tgid(member).map_err(cause)?;
    }
    Ok(())
}

/// Kills all processes in a cgroup: at once if the kernel supports it (v2), and after freezing them
/// if there is a freezer, so that none escapes by forking.
pub(super) fn kill_members(group: &Path) {
    if load(group).kill().is_ok() {
        return;
    }
    let freezer = controller_at(FreezerController::new, CgroupVersion::V1, group);
    let frozen = freezer.freeze().is_ok();
    for CgroupPid { pid } in freezer.procs() {
        // PID 0 represents processes in namespaces that are not visible, and would signal this
        // process's own process group.
        if let Ok(member @ 2..) = i32::try_from(pid) {
            let _ = kill(Pid::from_raw(member), Signal::SIGKILL);
        }
    }
    if frozen {
        // Signals to frozen processes take effect when they thaw.
        let _ = freezer.thaw();
    }
}

/// Removes a group that has neither processes nor subgroups, without waiting.
pub(super) fn remove(group: &Path) -> io::Result<()> {
    load(group).delete().map_err(cause)
}

/// Removes a group with its subgroups, and waits up to 150 ms for processes that are exiting.
pub(super) fn remove_tree(group: &Path) -> io::Result<()> {
    generic_controller(group).delete().map_err(cause)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_crate_and_the_launch_path_write_the_same_files() {
        let settings = [
            CgroupSetting::CpuShares(7),
            CgroupSetting::CpuQuotaUs(5000),
            CgroupSetting::MemoryBytes(1 << 30),
            CgroupSetting::SwapBytes(0),
            CgroupSetting::MemoryRequestBytes(1 << 20),
            CgroupSetting::Processes(9),
            CgroupSetting::Cores("0-3".to_owned()),
            CgroupSetting::MemoryNodes("1".to_owned()),
        ];
        for version in [CgroupVersion::V1, CgroupVersion::V2] {
            for setting in &settings {
                let group = tempfile::tempdir().unwrap();
                fs::write(group.path().join("cpu.max"), "max 100000").unwrap();
                update(setting, version, group.path()).unwrap();
                let (file, text) = setting.file_and_value(version);
                let found = fs::read_to_string(group.path().join(file)).unwrap();
                assert_eq!(found.trim_end_matches(" 100000"), text, "{file}");
            }
        }
    }

    #[test]
    fn an_error_names_the_file_the_value_and_the_reason() {
        let error = update(
            &CgroupSetting::Processes(9),
            CgroupVersion::V2,
            Path::new("/nowhere"),
        );
        assert_eq!(
            error.unwrap_err().to_string(),
            "cannot write \"9\" to pids.max: No such file or directory (os error 2)"
        );
    }

    #[test]
    fn only_the_removal_of_a_tree_takes_subgroups_with_it() {
        let top = tempfile::tempdir().unwrap();
        let group = top.path().join("ours");
        create(Controller::Cpu, CgroupVersion::V1, &group.join("other")).unwrap();
        assert!(remove(&group).is_err() && group.join("other").exists());
        remove_tree(&group).unwrap();
        assert_eq!(remove(&group).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
