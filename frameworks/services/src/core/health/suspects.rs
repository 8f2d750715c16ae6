//! Instances on agents that have stopped responding. They are not reported as running.
//!
//! Such an instance is *suspect* until its agent responds again or the master marks it unreachable.

use std::collections::BTreeSet;

use crate::core::ServicesCore;
use crate::core::id::AppId;
use crate::core::instance::{AppInstance, InstanceTask};

/// How many hosts a message names.
const HOSTS_MAX: usize = 3;

impl ServicesCore {
    pub(in crate::core) fn is_suspect(&self, task: &InstanceTask) -> bool {
        task.unreachable_since.is_none() && self.suspects.contains(&task.agent)
    }

    /// Whether an instance is ready, as far as anyone can confirm.
    pub(in crate::core) fn is_known_ready(&self, instance: &AppInstance) -> bool {
        instance.is_ready()
            && !instance
                .task
                .as_ref()
                .is_some_and(|task| self.is_suspect(task))
    }

    pub(in crate::core) fn suspect_tasks(&self, app: &AppId) -> Vec<&InstanceTask> {
        let tasks = self
            .instances_of(app)
            .filter_map(|instance| instance.task.as_ref());
        tasks.filter(|task| self.is_suspect(task)).collect()
    }

    /// How many of an app's instances are suspect, and where; `None` if there are none.
    pub(in crate::core) fn explain_suspects(&self, app: &AppId) -> Option<String> {
        let tasks = self.suspect_tasks(app);
        let hosts: BTreeSet<&str> = tasks.iter().map(|task| &*task.host).collect();
        let hosts: Vec<&str> = hosts.into_iter().take(HOSTS_MAX).collect();
        let count = match tasks.len() {
            0 => return None,
            1 => "1 instance is".to_owned(),
            n => format!("{n} instances are"),
        };
        Some(format!(
            "{count} suspect: no response from {}",
            hosts.join(", ")
        ))
    }
}
