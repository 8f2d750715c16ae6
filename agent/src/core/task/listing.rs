//! A task as the operator APIs of the agent and the master show it.

use allotment_proto::mesos::{self, TaskState, TaskStatus};
use allotment_proto::{details, policy};
use allotment_types::Timestamp;
use bytes::Bytes;
use prost::Message as _;

use super::super::listing::{
    ContainerPart, ExecutorRunIds, ListedContainer, ListedTask, ListedTaskStage, allocation_role,
};
use super::{AgentTask, TaskHost};

/// The largest status that is kept whole, in bytes. An executor's can have a megabyte.
const STATUS_LEN_MAX: usize = 8 * 1024;

impl AgentTask {
    /// Keeps a status for listings. It replaces an earlier one of the same state.
    pub(super) fn record_status(&mut self, status: &TaskStatus) {
        let mut summary = details::status(status);
        if summary.encoded_len() > STATUS_LEN_MAX {
            (summary.message, summary.labels) = (None, None);
        }
        if summary.encoded_len() > STATUS_LEN_MAX {
            (summary.check_status, summary.limitation) = (None, None);
            summary.container_status = Some(self.container_status());
        }
        self.statuses.retain(|(state, _)| *state != status.state());
        self.statuses
            .push((status.state(), summary.encode_to_vec().into()));
    }

    /// The task's statuses for listings. Acknowledged updates are not checkpointed, so for a task
    /// that has had none since the agent `started`, this describes its current state.
    fn statuses(&self, started: Timestamp) -> Vec<TaskStatus> {
        if self.statuses.is_empty() && self.state != TaskState::TaskStaging {
            return vec![details::status(&self.describe(started, self.state))];
        }
        let decode = |(_, bytes): &(TaskState, Box<[u8]>)| TaskStatus::decode(&bytes[..]).ok();
        self.statuses.iter().filter_map(decode).collect()
    }

    /// The value of `TaskRecord.details`.
    pub(in super::super) fn registered_details(&self, started: Timestamp) -> Bytes {
        let latest = self.statuses(started).pop().map(|status| TaskStatus {
            healthy: status.healthy.or(self.healthy),
            lifecycle: self.lifecycle_status(),
            ..status
        });
        details::encode(mesos::Task {
            statuses: latest.into_iter().collect(),
            ..details::task(&self.info)
        })
    }

    /// The task's terminal update, until that is acknowledged.
    pub(in super::super) fn terminal_update(&self) -> Option<&TaskStatus> {
        self.pending.back().filter(|_| self.is_ended())
    }

    fn executor_run(&self) -> ExecutorRunIds {
        let container = match &self.host {
            TaskHost::Group { parent, .. } => parent,
            TaskHost::CommandExecutor | TaskHost::CustomExecutor(_) => &self.container,
        };
        let executor = self.executor().map(|id| id.as_str());
        ExecutorRunIds {
            agent: self.agent.clone(),
            framework: self.framework.clone(),
            executor: executor.unwrap_or(&self.info.task_id.value).to_owned(),
            container: container.clone(),
        }
    }

    /// `None` for a standalone container, and for a task that was rejected and so has no executor.
    pub(in super::super) fn listed(
        &self,
        framework: &mesos::FrameworkInfo,
        started: Timestamp,
    ) -> Option<ListedTask> {
        if self.rejected || self.is_standalone() {
            return None;
        }
        let stage = match &self.host {
            _ if self.is_completed() => ListedTaskStage::Completed,
            _ if self.is_ended() => ListedTaskStage::Terminated,
            TaskHost::CustomExecutor(hosted) if !hosted.sent => ListedTaskStage::Queued,
            TaskHost::CommandExecutor | TaskHost::Group { .. } | TaskHost::CustomExecutor(_) => {
                ListedTaskStage::Launched
            }
        };
        let statuses = self.statuses(started);
        let latest_sent = self.pending.front().or_else(|| statuses.last());
        let (status_update_state, status_update_uuid) = latest_sent
            .map_or((None, None), |latest_sent| {
                (Some(latest_sent.state), latest_sent.uuid.clone())
            });
        Some(ListedTask {
            executor_run: self.executor_run(),
            id: self.info.task_id.value.clone(),
            name: self.info.name.clone(),
            is_command: matches!(self.host, TaskHost::CommandExecutor),
            stage,
            state: self.state,
            resources: self.requested(),
            role: allocation_role(&self.info.resources, framework),
            owner: policy::owner(&self.info).map(str::to_owned),
            details: details::encode(mesos::Task {
                statuses,
                status_update_state,
                status_update_uuid,
                ..details::task(&self.info)
            }),
        })
    }

    /// The task's own container, unless it has ended or runs in a custom executor.
    pub(in super::super) fn listed_container(&self) -> Option<ListedContainer> {
        if self.is_ended() || self.is_idle() || matches!(self.host, TaskHost::CustomExecutor(_)) {
            return None;
        }
        let container_part = ContainerPart::new(&self.container, self.pid(), &self.requested());
        Some(ListedContainer {
            executor_container: (!self.is_standalone()).then(|| self.executor_run().container),
            status: self.container_status(),
            parts: vec![container_part.with_limits_of(&self.info)],
        })
    }
}
