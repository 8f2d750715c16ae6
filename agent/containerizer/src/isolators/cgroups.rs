//! The cgroup hierarchies and a container's cgroup in each.
//!
//! Cgroups are at `<hierarchy>/allotment/<agent>/<container>`. Nothing outside `allotment/<agent>`
//! is ever modified, except that v2 requires controllers to be enabled in the ancestors. In the
//! hierarchy of the cpu controller, revocable containers use [`REVOCABLE`] instead.
//!
//! Under systemd, the cgroup of a unit with `Delegate=yes` takes the place of `<hierarchy>`. It is
//! not the agent's own unit: on v2, systemd before 254 cannot start a process in a unit whose
//! controllers are in use below it, so the agent could not restart while tasks run.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use super::super::sys::CgroupJoinHandle;
use super::cgroup_ops::{self, is_populated, kill_members};
use super::control_files::OpenControlFiles;
use super::controller::{CgroupSetting, Controller, write_existing};
use super::error::CgroupSetupError;
use super::hierarchy::{self, file_lists_word, unified};
use super::spares;
use super::spares::SpareCgroups;
use super::spec::IsolationSpec;
use super::{CgroupVersion, memory};

/// Allotment's top-level cgroup in every hierarchy.
const TOP_CGROUP: TopLevelCgroup = TopLevelCgroup {
    name: "allotment",
    unit: "allot-tasks.service",
};
/// The idle-priority sibling of [`TOP_CGROUP`]. Inside `TOP_CGROUP`, revocable containers would use
/// up its share of the machine, and ordinary containers would then wait behind processes outside of
/// it.
const REVOCABLE: TopLevelCgroup = TopLevelCgroup {
    name: "allotment-revocable",
    unit: "allot-revocable-tasks.service",
};
/// Where the process that keeps a unit active is moved: on v2, a group with controllers for its
/// children cannot hold processes.
const HOLDER: &str = "holder";

/// A top-level cgroup that contains the cgroups of all agents.
#[derive(Debug, Clone, Copy)]
struct TopLevelCgroup {
    name: &'static str,
    /// The delegated unit that it is in, which `allot-agent.service` starts in the root slice.
    unit: &'static str,
}

impl TopLevelCgroup {
    /// Its possible paths in the hierarchy at `mount`: in its unit, and at the root.
    fn candidate_paths(self, mount: &Path) -> [PathBuf; 2] {
        [mount.join(self.unit).join(self.name), mount.join(self.name)]
    }

    /// Its path for new containers. On v1, systemd does not manage every hierarchy.
    fn path(self, mount: &Path) -> PathBuf {
        let [delegated, at_root] = self.candidate_paths(mount);
        if mount.join(self.unit).is_dir() {
            delegated
        } else {
            at_root
        }
    }
}

/// One mounted hierarchy and the controllers that the agent uses in it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Hierarchy {
    version: CgroupVersion,
    mount: PathBuf,
    /// `allotment/<agent>`, below the mount or the delegated unit.
    root: PathBuf,
    controllers: Vec<Controller>,
}

/// Every hierarchy that this agent uses.
#[derive(Debug)]
pub(super) struct Cgroups {
    agent: String,
    hierarchies: Vec<Hierarchy>,
    /// This agent's cgroups from an earlier run, including those in hierarchies that are no longer
    /// used. That run's containers may still be in them.
    previous_roots: Vec<(CgroupVersion, PathBuf)>,
    /// This agent's group below [`REVOCABLE`], once a container has needed it.
    idle_root: Option<PathBuf>,
    spares: SpareCgroups,
}

/// The cgroups of one container, one per hierarchy.
#[derive(Debug)]
pub(in super::super) struct ContainerCgroups {
    pub(super) paths: Vec<(CgroupVersion, PathBuf)>,
    pub(super) memory: Option<(CgroupVersion, PathBuf)>,
    pub(super) limit_bytes: u64,
    /// The settings that were written to the cgroups.
    pub(super) settings: Vec<CgroupSetting>,
    /// Whether the cgroups may be reused for another container ([`super::spares`]).
    pub(super) is_reusable: bool,
    /// The container that had them before, if they are reused.
    pub(super) previous_container: Option<String>,
    pub(super) files: OpenControlFiles,
}

/// The memory controller's report on a terminated container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct MemoryReport {
    /// The cause, if the kernel's OOM killer killed a process.
    pub(in super::super) oom_cause: Option<OomCause>,
    pub(in super::super) limit_bytes: u64,
    pub(in super::super) peak_bytes: Option<u64>,
}

/// The cause of an OOM kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum OomCause {
    /// The container reached its own limit.
    Container,
    /// The machine, or a cgroup above this agent's, ran out of memory.
    Machine,
}

impl Cgroups {
    /// No hierarchy at all.
    pub(super) fn none() -> Self {
        Self {
            agent: String::new(),
            hierarchies: Vec::new(),
            previous_roots: Vec::new(),
            idle_root: None,
            spares: SpareCgroups::default(),
        }
    }

    /// The cgroups of one agent. Initially there are only those that an earlier run left.
    pub(super) fn for_agent(agent: &str) -> Self {
        let v1 = hierarchy::v1_mounts().into_iter();
        let mounts = v1.map(|(mount, _)| (CgroupVersion::V1, mount));
        let mounts = mounts.chain(unified().map(|mount| (CgroupVersion::V2, mount)));
        let earlier = mounts
            .flat_map(|(version, mount)| {
                let tops = [
                    TOP_CGROUP.candidate_paths(&mount),
                    REVOCABLE.candidate_paths(&mount),
                ];
                tops.into_iter()
                    .flatten()
                    .map(move |top| (version, top.join(agent)))
            })
            .filter(|(_, group)| group.is_dir());
        Self {
            agent: agent.to_owned(),
            hierarchies: Vec::new(),
            previous_roots: earlier.collect(),
            idle_root: None,
            spares: SpareCgroups::default(),
        }
    }

    /// The cgroups that an earlier run created for a container, if any.
    pub(super) fn adopt(&self, container: &str) -> Option<ContainerCgroups> {
        let mut group = ContainerCgroups {
            paths: Vec::with_capacity(self.previous_roots.len()),
            memory: None,
            limit_bytes: 0,
            settings: Vec::new(),
            is_reusable: false,
            previous_container: None,
            files: OpenControlFiles::default(),
        };
        for (version, root) in &self.previous_roots {
            let path = root.join(container);
            if !path.is_dir() {
                continue;
            }
            if let Some(limit) = memory::limit_bytes(*version, &path) {
                group.limit_bytes = limit;
                group.memory = Some((*version, path.clone()));
            }
            group.paths.push((*version, path));
        }
        (!group.paths.is_empty()).then_some(group)
    }

    /// Finds a controller's hierarchy and creates this agent's cgroup in it. Returns the version
    /// and a description of the location.
    ///
    /// # Errors
    /// The reason why the controller cannot be used.
    pub(super) fn add(
        &mut self,
        controller: Controller,
    ) -> Result<(CgroupVersion, String), CgroupSetupError> {
        let (version, mount) = find(controller).ok_or_else(|| CgroupSetupError::NoHierarchy {
            controller: controller.v1(),
        })?;
        let top = TOP_CGROUP.path(&mount);
        let root = top.join(&self.agent);
        let mut hierarchy = Hierarchy {
            version,
            mount,
            root,
            controllers: vec![controller],
        };
        hierarchy.prepare(controller)?;
        let existing = self
            .hierarchies
            .iter_mut()
            .find(|existing| existing.root == hierarchy.root);
        match existing {
            Some(existing) => existing.controllers.append(&mut hierarchy.controllers),
            None => self.hierarchies.push(hierarchy),
        }
        let version_name = match version {
            CgroupVersion::V1 => "v1",
            CgroupVersion::V2 => "v2",
        };
        let parent_directory = top.parent().unwrap_or(&top).display();
        Ok((
            version,
            format!("cgroup {version_name}, {parent_directory}"),
        ))
    }

    /// Stops using a controller that was added.
    pub(super) fn remove_controller(&mut self, controller: Controller) {
        for hierarchy in &mut self.hierarchies {
            hierarchy.controllers.retain(|known| *known != controller);
            if hierarchy.controllers.is_empty() {
                tear_down(&hierarchy.root);
            }
        }
        self.hierarchies.retain(|h| !h.controllers.is_empty());
    }

    /// This agent's group in the hierarchy of a controller that was added.
    pub(super) fn root_of(&self, controller: Controller) -> &Path {
        let found = self
            .hierarchies
            .iter()
            .find(|h| h.controllers.contains(&controller));
        found.map_or_else(|| Path::new(""), |hierarchy| hierarchy.root.as_path())
    }

    /// Whether a group in the hierarchy of a controller has this file.
    pub(super) fn has_file(&self, controller: Controller, file: &str) -> bool {
        self.root_of(controller).join(file).exists()
    }

    /// Creates a container's cgroups and writes its settings; `None` without hierarchies. Cgroups
    /// that the container cannot modify can be reused.
    ///
    /// # Errors
    /// The file that could not be written and why.
    pub(super) fn create(
        &mut self,
        container: &str,
        spec: &IsolationSpec,
        is_protected: bool,
    ) -> Result<Option<ContainerCgroups>, CgroupSetupError> {
        if self.hierarchies.is_empty() {
            return Ok(None);
        }
        if spec.idle_priority && self.idle_root.is_none() {
            let cpu = self.hierarchies.iter().find(|h| h.has_cpu());
            self.idle_root = cpu.map(|h| h.prepare_idle(&self.agent)).transpose()?;
        }
        let reusable = is_protected && !spec.idle_priority;
        if reusable && let Some(group) = self.spares.take(container, spec) {
            return Ok(Some(group));
        }
        let may_keep = |h: &Hierarchy| spares::is_reusable(h.version, &spec.settings);
        let mut group = ContainerCgroups {
            paths: Vec::with_capacity(self.hierarchies.len()),
            memory: None,
            limit_bytes: spec.memory_limit_bytes.unwrap_or(0),
            settings: spec.settings.clone(),
            is_reusable: reusable && self.hierarchies.iter().all(may_keep),
            previous_container: None,
            files: OpenControlFiles::default(),
        };
        for hierarchy in &self.hierarchies {
            let path = match &self.idle_root {
                Some(root) if spec.idle_priority && hierarchy.has_cpu() => root.join(container),
                _ => hierarchy.root.join(container),
            };
            if let Err(error) = fs::create_dir(&path) {
                group.remove();
                return Err(CgroupSetupError::io("create the cgroup", path, error));
            }
            group.paths.push((hierarchy.version, path.clone()));
            let applicable = spec
                .settings
                .iter()
                .filter(|setting| hierarchy.controllers.contains(&setting.controller()));
            for setting in applicable {
                if let Err(error) = setting.write(hierarchy.version, &path) {
                    group.remove();
                    return Err(CgroupSetupError::io(
                        "set the limits of the cgroup",
                        path,
                        error,
                    ));
                }
            }
            if hierarchy.controllers.contains(&Controller::Memory) {
                group.memory = Some((hierarchy.version, path));
            }
        }
        Ok(Some(group))
    }

    /// Keeps the unmodified cgroups of a terminated container for reuse. Returns them if they are
    /// not kept.
    pub(super) fn keep_for_reuse(&mut self, group: ContainerCgroups) -> Option<ContainerCgroups> {
        self.spares.keep(group)
    }

    /// Removes spare cgroups that have been idle too long. Returns those that the kernel cannot
    /// remove yet.
    pub(super) fn trim(&mut self) -> Vec<ContainerCgroups> {
        self.spares.trim()
    }

    /// Whether any cgroups are kept for reuse.
    pub(super) const fn has_spares(&self) -> bool {
        !self.spares.is_empty()
    }

    /// Removes this agent's cgroups. Call it once no container is left in them.
    pub(super) fn tear_down(&self) {
        self.remove_leftovers(&BTreeSet::new());
        for root in self.roots() {
            tear_down(root);
        }
    }

    /// This agent's cgroups, from this run and earlier ones.
    fn roots(&self) -> BTreeSet<&Path> {
        let earlier = self.previous_roots.iter().map(|(_, root)| root.as_path());
        let current = self.hierarchies.iter().map(|h| h.root.as_path());
        earlier
            .chain(current)
            .chain(self.idle_root.as_deref())
            .collect()
    }

    /// Kills and removes all containers in this agent's cgroups, except the `spared`.
    pub(super) fn remove_leftovers(&self, spared: &BTreeSet<String>) {
        let groups = self.roots().into_iter().flat_map(subgroups);
        let leftovers: Vec<PathBuf> = groups
            .filter(|path| {
                let name = path.file_name().and_then(|name| name.to_str());
                name.is_none_or(|name| !spared.contains(name))
            })
            .collect();
        // Killed processes leave their cgroups after a short delay; two seconds is ample.
        for _ in 0..200 {
            leftovers.iter().for_each(|group| kill_members(group));
            if !leftovers.iter().any(|group| is_populated(group)) {
                break;
            }
            thread::sleep(Duration::from_millis(10));
        }
        for group in leftovers.iter().filter(|group| !is_populated(group)) {
            // This includes cgroups that containers created inside it. An unkillable process keeps
            // the cgroup busy, and so, briefly, does one that was just killed.
            let _ = cgroup_ops::remove_tree(group);
        }
    }
}

impl Hierarchy {
    fn has_cpu(&self) -> bool {
        self.controllers.contains(&Controller::Cpu)
    }

    /// Creates the agent's group below [`REVOCABLE`], with the same controllers, and returns it.
    fn prepare_idle(&self, agent: &str) -> Result<PathBuf, CgroupSetupError> {
        let top = REVOCABLE.path(&self.mount);
        let idle = Self {
            root: top.join(agent),
            ..self.clone()
        };
        for controller in &self.controllers {
            idle.prepare(*controller)?;
        }
        // Kernels without idle groups get the minimum weight.
        let lowest = match self.version {
            _ if top.join("cpu.idle").exists() => CgroupSetting::CpuIdle,
            CgroupVersion::V1 => CgroupSetting::CpuShares(2),
            CgroupVersion::V2 => CgroupSetting::CpuShares(1),
        };
        cgroup_ops::update(&lowest, self.version, &top)
            .map_err(|error| CgroupSetupError::io("lower the priority of", &top, error))?;
        Ok(idle.root)
    }

    /// Creates this agent's cgroup so that `controller` can limit the containers in it.
    fn prepare(&self, controller: Controller) -> Result<(), CgroupSetupError> {
        let created = cgroup_ops::create(controller, self.version, &self.root);
        created.map_err(|error| CgroupSetupError::io("create", &self.root, error))?;
        let (CgroupVersion::V2, Some(name)) = (self.version, controller.v2()) else {
            return Ok(());
        };
        // The mount or the delegated unit. The agent must not change anything above it.
        let top = self.root.ancestors().nth(2).unwrap_or(&self.mount);
        if top != self.mount {
            cgroup_ops::move_members(top, HOLDER).map_err(|error| {
                CgroupSetupError::MoveToLeaf {
                    path: top.to_owned(),
                    error,
                }
            })?;
        }
        cgroup_ops::enable(name, top, &self.root);
        // Writing again yields the kernel's reason for a failure. It also covers a v2 hierarchy
        // beside those of v1, which the crate does not know.
        let ancestors: Vec<&Path> = self.root.ancestors().take(3).collect();
        for group in ancestors.into_iter().rev() {
            if !file_lists_word(group, "cgroup.subtree_control", name) {
                let file = group.join("cgroup.subtree_control");
                write_existing(&file, &format!("+{name}")).map_err(|error| {
                    CgroupSetupError::EnableController {
                        controller: name,
                        path: file,
                        error,
                    }
                })?;
            }
        }
        Ok(())
    }
}

/// Removes an agent's cgroup in one hierarchy, and its parent if no other agent uses that.
fn tear_down(root: &Path) {
    let _ = cgroup_ops::remove(root);
    if let Some(parent) = root.parent() {
        let _ = cgroup_ops::remove(parent);
    }
}

impl ContainerCgroups {
    /// The files through which a process moves itself into these cgroups.
    pub(in super::super) fn join_handles(&self) -> Vec<CgroupJoinHandle> {
        let join_path =
            |group| CString::new(join_file(group).into_os_string().into_encoded_bytes());
        let paths = self.paths.iter().filter_map(|group| join_path(group).ok());
        paths.map(CgroupJoinHandle::Path).collect()
    }

    /// Opens the files through which a process moves itself into these cgroups.
    ///
    /// # Errors
    /// The file that could not be opened and why.
    pub(in super::super) fn open_join_handles(
        &self,
    ) -> Result<Vec<CgroupJoinHandle>, CgroupSetupError> {
        let open = |(index, group): (usize, &(CgroupVersion, PathBuf))| {
            let opened = self.descriptor((index, join_file_name(group.0)));
            opened
                .map(CgroupJoinHandle::Open)
                .map_err(|error| CgroupSetupError::Open {
                    path: join_file(group),
                    error,
                })
        };
        self.paths.iter().enumerate().map(open).collect()
    }

    /// The index of the memory cgroup in `paths`.
    pub(super) fn memory_index(&self) -> Option<usize> {
        let memory = self.memory.as_ref()?;
        self.paths
            .iter()
            .position(|group| group.1.as_os_str() == memory.1.as_os_str())
    }

    /// Whether the launcher must act when the memory limit is hit. On v2 the kernel kills the whole
    /// cgroup by itself.
    pub(in super::super) const fn needs_watch(&self) -> bool {
        matches!(&self.memory, Some((CgroupVersion::V1, _)))
    }

    /// The container's memory limit, peak usage and OOM status.
    pub(in super::super) fn memory_report(&self) -> Option<MemoryReport> {
        let (version, path) = self.memory.as_ref()?;
        let index = self.memory_index()?;
        let events = self.read((index, memory::events_file(*version)));
        Some(MemoryReport {
            oom_cause: events.and_then(|events| memory::oom_cause_in(&events, *version, path)),
            limit_bytes: self.limit_bytes,
            peak_bytes: self.read_number((index, memory::peak_file(*version))),
        })
    }

    /// The name of the container.
    pub(super) fn name(&self) -> String {
        let names = self.paths.iter().filter_map(|(_, path)| path.file_name());
        let name = names.map(|name| name.to_string_lossy().into_owned()).next();
        name.unwrap_or_default()
    }

    /// Records a raised memory limit. Returns false if it does not exceed the current one.
    pub(super) const fn grow(&mut self, limit_bytes: u64) -> bool {
        let grows = limit_bytes > self.limit_bytes;
        if grows {
            self.limit_bytes = limit_bytes;
        }
        grows
    }

    /// Updates a setting. If the kernel rejects it, the old value stays.
    pub(super) fn change(&mut self, setting: &CgroupSetting) {
        self.is_reusable = false;
        for (version, path) in &self.paths {
            let _ = cgroup_ops::update(setting, *version, path);
        }
    }

    /// Removes the cgroups; returns true if none is left. Does not wait: the last process may still
    /// be exiting, and the launcher has other containers to serve.
    pub(in super::super) fn remove(&mut self) -> bool {
        self.close_files();
        self.paths
            .retain(|(_, path)| match cgroup_ops::remove(path) {
                Ok(()) => false,
                Err(error) => error.kind() != io::ErrorKind::NotFound,
            });
        self.paths.is_empty()
    }

    /// Whether any process is inside.
    pub(in super::super) fn is_populated(&self) -> bool {
        self.paths.iter().any(|(_, path)| is_populated(path))
    }

    /// Kills all processes that are still inside.
    pub(in super::super) fn kill_members(&self) {
        for (_, path) in &self.paths {
            kill_members(path);
        }
    }
}

/// The file for joining a cgroup. v1's `tasks` moves one thread and needs no lock over all
/// processes; v2 has only `cgroup.procs`.
fn join_file((version, group): &(CgroupVersion, PathBuf)) -> PathBuf {
    group.join(join_file_name(*version))
}

const fn join_file_name(version: CgroupVersion) -> &'static str {
    match version {
        CgroupVersion::V1 => "tasks",
        CgroupVersion::V2 => "cgroup.procs",
    }
}

/// The hierarchy of a controller. v1 is chosen if it has the controller, because the kernel
/// attaches a controller to only one version.
fn find(controller: Controller) -> Option<(CgroupVersion, PathBuf)> {
    let mut v1 = hierarchy::v1_mounts().into_iter();
    let has_controller =
        |names: &Vec<String>| names.iter().any(|mounted| mounted == controller.v1());
    if let Some((mount, _)) = v1.find(|(_, controllers)| has_controller(controllers)) {
        return Some((CgroupVersion::V1, mount));
    }
    let mount = unified()?;
    let offers = |name| file_lists_word(&mount, "cgroup.controllers", name);
    let found = controller.v2().is_none_or(offers);
    found.then_some((CgroupVersion::V2, mount))
}

pub(super) fn subgroups(root: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(root) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_at_the_root_unless_their_unit_is_delegated() {
        let mount = tempfile::tempdir().unwrap();
        let mount = mount.path();
        assert_eq!(TOP_CGROUP.path(mount), mount.join("allotment"));
        fs::create_dir(mount.join(TOP_CGROUP.unit)).unwrap();
        assert_eq!(
            TOP_CGROUP.path(mount),
            mount.join("allot-tasks.service/allotment")
        );
        assert_eq!(REVOCABLE.path(mount), mount.join("allotment-revocable"));
    }

    #[test]
    fn the_agents_unit_starts_the_delegated_units() {
        let unit = include_str!("../../../../packaging/systemd/allot-agent.service");
        for top in [TOP_CGROUP, REVOCABLE] {
            assert!(unit.contains(&format!("--unit={}", top.unit)), "{top:?}");
        }
    }
}
