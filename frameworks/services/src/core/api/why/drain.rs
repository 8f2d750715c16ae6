//! Why instances are still on an agent that is being drained.

use std::collections::BTreeSet;

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::instance::InstanceTask;

impl ServicesCore {
    /// The tasks of an app that a drain waits for, except those that are already stopping.
    pub(in crate::core) fn draining_tasks<'a>(
        &'a self,
        app: &'a AppDefinition,
    ) -> impl Iterator<Item = &'a InstanceTask> {
        let tasks = self
            .instances_of(&app.id)
            .filter_map(|instance| instance.task.as_ref());
        tasks.filter(|task| !task.is_dying() && self.is_draining(&task.agent))
    }

    pub(super) fn explain_drain(&self, app: &AppDefinition) -> Option<String> {
        let hosts: BTreeSet<&str> = self
            .draining_tasks(app)
            .map(|task| task.host.as_str())
            .collect();
        let hosts: Vec<&str> = hosts.into_iter().take(super::NAMES_MAX).collect();
        let (count, them) = match self.draining_tasks(app).count() {
            0 => return None,
            1 => ("1 instance".to_owned(), "it"),
            n => (format!("{n} instances"), "them"),
        };
        let cause = if app.is_global() {
            "a global app leaves after all other tasks".to_owned()
        } else if app.is_step() {
            "a step may finish first".to_owned()
        } else if self.draining_tasks(app).any(|task| app.is_immovable(task)) {
            format!("a volume or a hostname constraint keeps {them} from moving")
        } else {
            format!(
                "replacements must be ready on other agents first (minimumHealthCapacity is {})",
                app.upgrade_strategy.minimum_health_capacity
            )
        };
        Some(format!(
            "the drain of {} waits for {count}: {cause}; the master kills {them} at the drain's deadline",
            hosts.join(", ")
        ))
    }
}
