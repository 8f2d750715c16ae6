//! Instances on unreachable agents, by their app's `unreachableStrategy`.
//!
//! Such an instance first becomes *inactive*, which makes its app add a replacement. Later it is
//! *overdue*. An overdue instance is *expunged*, and so killed should it return, only once its app
//! is complete without it. Until then its return is the quickest repair.

use std::collections::BTreeSet;

use allotment_types::Timestamp;

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::id::AppId;
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::options::DATA_ABANDON;

/// How many hosts a message names.
const HOSTS_MAX: usize = 3;

impl ServicesCore {
    /// Marks the app's unreachable instances whose time has come.
    pub(in crate::core) fn age_unreachable(&mut self, now: Timestamp, app: &AppId) {
        let is_due = |at: Option<Timestamp>| at.is_some_and(|at| at <= now);
        let instances = self.instances.get_mut(app).into_iter();
        for instance in instances.flat_map(|instances| instances.values_mut()) {
            let due = [instance.inactive_at(), instance.overdue_at()].map(is_due);
            if let Some(task) = &mut instance.task {
                task.inactive |= due[0];
                task.is_overdue |= due[1];
            }
        }
    }

    /// Forgets the overdue instances that the app no longer needs.
    pub(in crate::core) fn expunge_replaced(&mut self, app: &AppDefinition) {
        let overdue = self.instances_of(&app.id).filter_map(|instance| {
            let task = instance.task.as_ref().filter(|task| task.is_overdue)?;
            Some((task.unreachable_since, instance.id.clone()))
        });
        let mut overdue: Vec<_> = overdue.collect();
        if overdue.is_empty() {
            return;
        }
        // A replacement that has taken over a volume rules out a return, ready or not.
        let is_exclusive = app.has_claimed_volumes();
        let is_replacement = |it: &&AppInstance| {
            it.is_ready()
                || is_exclusive && it.goal == InstanceGoal::Run && it.is_launched_and_reachable()
        };
        let wanted = app.instances as usize;
        let is_complete = self.instances_of(&app.id).filter(is_replacement).count() >= wanted;
        // Which of them returns is unknown, so all stay, up to the size of the app.
        overdue.sort();
        overdue.truncate((overdue.len()).saturating_sub(if is_complete { 0 } else { wanted }));
        for (_, id) in overdue {
            self.remove_instance(&app.id, &id);
        }
    }

    /// Forgets the unreachable instances on hosts whose data the app's author has given up.
    pub(in crate::core) fn expunge_abandoned(&mut self, app: &AppDefinition) {
        for host in app.label_items(DATA_ABANDON) {
            let is_lost = |it: &&AppInstance| {
                let task = it.task.as_ref().filter(|_| it.goal == InstanceGoal::Stop);
                task.is_some_and(|task| task.host == host && task.unreachable_since.is_some())
            };
            for id in Vec::from_iter(
                self.instances_of(&app.id)
                    .filter(is_lost)
                    .map(|it| it.id.clone()),
            ) {
                self.remove_instance(&app.id, &id);
            }
        }
    }

    /// How many of an app's instances are inactive, and where; `None` if there are none.
    pub(in crate::core) fn explain_unreachable(&self, app: &AppId) -> Option<String> {
        let tasks = || {
            let tasks = self.instances_of(app).filter_map(|it| it.task.as_ref());
            tasks.filter(|task| task.inactive)
        };
        let hosts: BTreeSet<&str> = tasks().map(|task| &*task.host).collect();
        let hosts = Vec::from_iter(hosts.into_iter().take(HOSTS_MAX)).join(", ");
        let (count, them) = match tasks().count() {
            0 => return None,
            1 => ("1 instance is".to_owned(), "it is"),
            n => (format!("{n} instances are"), "they are"),
        };
        Some(format!(
            "{count} unreachable on {hosts}; {them} kept if the agent returns before a \
             replacement is ready"
        ))
    }
}
