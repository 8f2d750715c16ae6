//! Run-time changes to this agent's resources: reservations, and volumes that outlive the tasks
//! that use them.
//!
//! The master decides, and the agent persists the result: its total resources are in the checkpoint
//! and in every registration. A volume is a directory below the work directory or the root of a
//! PATH disk, or the root of a MOUNT disk itself.

pub use allotment_containerizer::spec::volumes::{PersistentMount, PersistentMountError};
pub(crate) use allotment_containerizer::spec::volumes::{
    add_executor_volumes, persistent_mounts, resolve_persistent, split_adoption, volume_directory,
};
use allotment_proto::convert::resources_from_wire;
use allotment_proto::internal::allot;
use allotment_types::{ResourceName, Resources};

use super::{AgentCore, AgentEffect, AgentStep};

impl AgentCore {
    /// Whether the volume of an [`AgentEffect::MakeVolume`] came with the master's response to a
    /// registration. Its directory must not be emptied, because a damaged or reverted checkpoint
    /// also lacks volumes that have data.
    pub(crate) fn take_restored_volume(&mut self, directory: &str) -> bool {
        self.restored_volumes.remove(directory)
    }

    /// Adopts the total resources that the master computed after an operation, persists them, and
    /// creates and destroys the directories of volumes.
    pub(super) fn on_apply_resources(
        &mut self,
        apply: &allot::ApplyResources,
        follows_registration: bool,
        step: &mut AgentStep,
    ) {
        let current = &self.settings.resources;
        let total = match resources_from_wire(&apply.total) {
            Ok(total) if total.declared() == current.declared() => total,
            Ok(total) => {
                step.then.push(AgentEffect::Warn(format!(
                    "the master lists this agent with {total}, but it has {current}; this is \
                     reconciled when the agent re-registers"
                )));
                return;
            }
            Err(error) => {
                step.then.push(AgentEffect::Warn(format!(
                    "the master sent invalid total resources for this agent: {error}"
                )));
                return;
            }
        };
        let (removed, added) = (current.minus(&total), total.minus(current));
        if removed.is_empty() && added.is_empty() {
            return;
        }
        // A volume that is in both has only changed its size, and keeps its data.
        let only_in = |resources: &Resources, other: &Resources| -> Vec<String> {
            let volumes = resources.volumes();
            let volumes = volumes.filter(|(lot, _)| other.get(&ResourceName::DISK, lot).is_none());
            volumes
                .map(|(lot, volume)| volume_directory(lot, volume))
                .collect()
        };
        let (removed_directories, added_directories) =
            (only_in(current, &total), only_in(&total, current));
        self.free.subtract(&removed);
        self.free.add(&added);
        self.settings.resources = total;
        step.persist.push(self.agent_record());
        for directory in removed_directories {
            step.then.push(AgentEffect::DestroyVolume { directory });
        }
        if follows_registration {
            self.restored_volumes
                .extend(added_directories.iter().cloned());
        }
        for directory in added_directories {
            step.then.push(AgentEffect::MakeVolume { directory });
        }
    }
}
