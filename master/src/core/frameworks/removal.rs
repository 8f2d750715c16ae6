//! Framework disconnection when a stream ends, and permanent removal when the failover timeout
//! expires.

use allotment_proto::allot;
use allotment_proto::session::REMOVED;
use allotment_types::{FrameworkId, TaskId};

use super::super::io::{ConnId, MasterRequestError};
use super::super::output::EventSubject;
use super::super::registry::RegistryRecord;
use super::super::state::{self, MasterStateChange};
use super::super::tasks::task::PendingTaskKill;
use super::super::timers::MasterTimer;
use super::super::{COMPLETED_FRAMEWORKS_MAX, CompletedFramework, MasterCore, TOMBSTONES_MAX};
use super::framework::FrameworkState;

impl MasterCore {
    /// Handles the end of a framework's stream: withdraws its offers and starts its failover
    /// timeout. With a timeout of zero, the framework is removed at once.
    pub(in super::super) fn on_framework_closed(&mut self, conn: ConnId) {
        let Some(Some(id)) = self.framework_conns.remove(&conn) else {
            return;
        };
        let Some(framework) = self.frameworks.get_mut(&id) else {
            return;
        };
        if framework.conn() != Some(conn) {
            return;
        }
        let now = self.out.now;
        let until = now + framework.failover_timeout;
        framework.state = FrameworkState::Disconnected { since: now, until };
        let name = framework.info.name.clone();
        if framework.failover_timeout.is_zero() {
            self.remove_framework(&id, "it disconnected and its failover_timeout is 0");
            return;
        }
        self.out.persist(framework.record());
        self.out.publish(
            "framework-disconnected",
            EventSubject::framework(&id),
            format!(
                "framework {name} disconnected; it may reconnect within {:?}",
                framework.failover_timeout
            ),
        );
        self.timers.set(until, MasterTimer::Failover(id.clone()));
        self.forget_demand(&id);
        self.allocator.deactivate_framework(&id);
        self.withdraw_offers_of_framework(&id);
        self.withdraw_inverse_offers_of_framework(&id);
        self.framework_changed(MasterStateChange::FrameworkUpdated, &id);
    }

    pub(in super::super) fn on_failover_timeout(&mut self, id: &FrameworkId) {
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        match framework.state {
            FrameworkState::Disconnected { until, .. }
            | FrameworkState::Recovered { until, .. }
                if until <= self.out.now =>
            {
                self.remove_framework(id, "it did not reconnect within its failover_timeout");
            }
            FrameworkState::Connected { .. }
            | FrameworkState::Disconnected { .. }
            | FrameworkState::Recovered { .. }
            | FrameworkState::Removed { .. } => {}
        }
    }

    /// Removes a framework permanently: recovers its offers, kills its tasks and bars its id. Its
    /// tasks keep their resources until they have ended.
    pub(in super::super) fn remove_framework(&mut self, id: &FrameworkId, reason: &str) {
        let Some(framework) = self.frameworks.get_mut(id) else {
            return;
        };
        let previous = framework.state;
        if framework.is_removed() {
            return;
        }
        let since = self.out.now;
        framework.state = FrameworkState::Removed { since };
        self.out.persist(framework.record());
        let name = framework.info.name.clone();
        self.out.publish(
            "framework-removed",
            EventSubject::framework(id),
            format!("framework {name} was removed: {reason}"),
        );
        match previous {
            FrameworkState::Connected { conn, .. } => {
                self.framework_conns.remove(&conn);
                self.out
                    .close_framework(conn, format!("the framework was removed: {reason}"));
            }
            FrameworkState::Disconnected { until, .. }
            | FrameworkState::Recovered { until, .. } => {
                self.timers.cancel(until, MasterTimer::Failover(id.clone()));
            }
            FrameworkState::Removed { .. } => {}
        }
        self.bar_framework(id);
        self.forget_demand(id);
        self.allocator.deactivate_framework(id);
        self.withdraw_offers_of_framework(id);
        self.withdraw_inverse_offers_of_framework(id);
        self.forget_operations(id);
        self.framework_removed(id);
        self.update_network(|network, cluster| network.review_framework_zone(cluster, id));
        self.shut_down_executors_of(id);
        self.kill_all_tasks(id);
    }

    /// Prevents an id from subscribing again. Only the newest `TOMBSTONES_MAX` ids are remembered.
    fn bar_framework(&mut self, id: &FrameworkId) {
        if !self.barred_frameworks.insert(id.clone()) {
            return;
        }
        self.tombstones.push_back(id.clone());
        if self.tombstones.len() > TOMBSTONES_MAX
            && let Some(oldest) = self.tombstones.pop_front()
        {
            self.barred_frameworks.remove(&oldest);
            self.out
                .persist(RegistryRecord::FrameworkForgotten(oldest.to_string()));
        }
    }

    fn kill_all_tasks(&mut self, id: &FrameworkId) {
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        let tasks: Vec<TaskId> = framework.tasks.keys().cloned().collect();
        for task_id in &tasks {
            let task = self.frameworks.get(id).and_then(|f| f.tasks.get(task_id));
            let Some(task) = task else {
                continue;
            };
            if task.holds_resources {
                self.kill_task(id, task_id, PendingTaskKill::default());
            } else {
                // The task is terminal and only awaits an acknowledgement, or its agent is
                // unreachable and will be sent a kill when it re-registers.
                self.archive_task(id, task_id);
            }
        }
        if self
            .frameworks
            .get(id)
            .is_some_and(|f| f.is_fully_removed())
        {
            self.finish_removal(id);
        }
    }

    /// Completes the removal of a framework whose last task has ended.
    pub(in super::super) fn finish_removal(&mut self, id: &FrameworkId) {
        let Some(framework) = self.frameworks.remove(id) else {
            return;
        };
        self.allocator.remove_framework(id);
        self.update_network(|network, cluster| network.note_framework_names(cluster, id));
        self.completed_frameworks.push_back(CompletedFramework {
            id: id.clone(),
            row: state::framework_row(&framework),
            name: framework.info.name,
            ended: framework.ended,
        });
        if self.completed_frameworks.len() > COMPLETED_FRAMEWORKS_MAX {
            self.completed_frameworks.pop_front();
        }
    }

    pub(in super::super) fn operator_remove_framework(
        &mut self,
        request: &allot::RemoveFrameworkRequest,
    ) -> Result<(), MasterRequestError> {
        let id = FrameworkId::parse(&request.framework_id).ok();
        let framework = id.and_then(|id| self.frameworks.get(&id));
        let Some(framework) = framework.filter(|f| !f.is_removed()) else {
            return Err(MasterRequestError::NotFound(format!(
                "framework {} not found; see `allot framework list`",
                super::super::text::truncated(&request.framework_id)
            )));
        };
        let id = framework.id.clone();
        if let Some(conn) = framework.conn() {
            let message = format!(
                "{REMOVED} by an operator; subscribe without an id to register as a new \
                     framework"
            );
            self.out.send_error(conn, message);
        }
        self.remove_framework(&id, "requested by an operator");
        Ok(())
    }
}
