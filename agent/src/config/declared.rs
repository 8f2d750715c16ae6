//! The resources that an operator declared, and how detected ones complete them.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use allotment_types::{ResourceName, Resources};

/// The kinds that an agent can detect.
const DETECTED: [ResourceName; 4] = [
    ResourceName::CPUS,
    ResourceName::MEM,
    ResourceName::DISK,
    ResourceName::PORTS,
];

/// The resources that an operator declared. The default declares nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeclaredResources {
    pub(crate) resources: Resources,
    /// The kinds that were named, including those with an amount of zero.
    pub(crate) kinds: BTreeSet<ResourceName>,
    /// The GPUs were declared as `gpus:auto`.
    pub(crate) has_auto_gpus: bool,
}

impl DeclaredResources {
    /// These resources, and nothing that is detected.
    pub fn exactly(resources: Resources) -> Self {
        let kinds = resources.iter().map(|(name, ..)| name.clone());
        Self {
            kinds: kinds.chain(DETECTED).collect(),
            resources,
            has_auto_gpus: false,
        }
    }

    /// The declared resources, plus the amounts in `available` of the kinds that were not named.
    pub fn completed(&self, available: &Resources) -> Resources {
        let omitted = available.filter(|name, _| !self.kinds.contains(name));
        self.resources.plus(&omitted)
    }

    /// The total for a restarting agent whose previous total was `before` and whose tasks hold
    /// `held`.
    ///
    /// Data that tasks wrote reduces the detected free disk. If tasks, reservations or volumes
    /// would no longer fit, the omitted kinds keep their earlier amounts.
    pub(crate) fn total_after_restart(
        &self,
        detected: &Resources,
        before: &Resources,
        held: &Resources,
    ) -> Resources {
        let current_total = self.completed(detected);
        if current_total.contains(&held.without_revocable_cpus().declared())
            && before.reapplied_to(&current_total).is_ok()
        {
            return current_total;
        }
        // A custom kind that was dropped from the flag is removed. Recovery reports anything that
        // still uses it.
        let is_kept = |name: &ResourceName| self.kinds.is_empty() || DETECTED.contains(name);
        let retained = before.declared().filter(|name, _| is_kept(name));
        let new = detected.filter(|name, _| retained.iter().all(|(known, ..)| known != name));
        self.completed(&retained.plus(&new))
    }
}

/// A PATH or MOUNT disk cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("the {kind} disk {root} {error}")]
pub struct UnusableDiskError {
    /// `PATH` or `MOUNT`.
    pub kind: &'static str,
    /// The root directory as it was declared.
    pub root: String,
    /// What is wrong with that directory.
    pub error: DiskRootError,
}

/// What is wrong with the root directory of a PATH or MOUNT disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskRootError {
    #[error("needs an absolute `root` without `..`")]
    NotAbsolute,
    #[error("cannot be opened: {error}; create or mount that directory")]
    Open { error: io::Error },
    #[error("is not a directory; give the directory where the disk is mounted")]
    NotDirectory,
    #[error("overlaps the work directory {work_dir}; choose a directory outside it")]
    OverlapsWorkDir { work_dir: PathBuf },
    #[error("overlaps the {kind} disk {root}; give each disk its own directory")]
    OverlapsDisk { kind: &'static str, root: String },
    #[error(
        "contains files that belong to no volume of this agent, and creating a volume would \
         delete them; move them away, or make it a PATH disk"
    )]
    ForeignFiles,
}
