//! The machines that have the files of schedules.

use super::StoredSchedule;
use crate::internal::core::QueueCore;
use crate::internal::core::remote_files::FileLocation;

impl QueueCore {
    /// All schedules, by name.
    pub(crate) fn stored_schedules(&self) -> impl Iterator<Item = (&String, &StoredSchedule)> {
        (self.schedules.by_name.iter()).map(|(name, active)| (name, &active.stored))
    }

    /// Assigns a schedule to another machine, unless it was replaced since it was `read`. Returns
    /// whether it changed.
    pub(crate) fn relocate_schedule(
        &mut self,
        name: &str,
        read: &StoredSchedule,
        to: FileLocation,
    ) -> bool {
        let active = self.schedules.by_name.get_mut(name);
        let active =
            active.filter(|it| it.stored.job == read.job && it.stored.machine == read.machine);
        let Some(active) = active.filter(|_| read.machine != to.machine) else {
            return false;
        };
        (active.stored.machine, active.is_remote) = (to.machine, to.is_remote);
        self.persist_schedule(name);
        true
    }
}
