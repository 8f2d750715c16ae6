//! A task that sees the processes of another one in its group ([`JOIN`]).

use allotment_proto::groups::{JOIN, label};
use allotment_proto::internal::task_labels::TaskLabelError;
use allotment_proto::mesos;
use allotment_types::TaskId;

use super::super::AgentCore;
use super::super::confinement::Confinement;
use super::super::executor::AgentExecutorKey;
use super::super::launch::ContainerLaunch;

impl AgentCore {
    /// Puts a task into the PID namespace of the task that its label names.
    pub(in super::super) fn join_processes(
        &self,
        executor: &AgentExecutorKey,
        task: &mesos::TaskInfo,
        launch: &mut ContainerLaunch,
    ) -> Result<(), TaskLabelError> {
        let Some(name) = label(task, JOIN).filter(|name| !name.is_empty()) else {
            return Ok(());
        };
        let target = TaskId::parse(name).ok();
        let target = target.and_then(|id| self.tasks.get(&(executor.0.clone(), id)));
        let target = target.filter(|it| it.executor() == Some(&executor.1) && it.is_running());
        let target = target.ok_or_else(|| TaskLabelError {
            key: JOIN,
            value: name.to_owned(),
            valid: "a running task of the same executor",
        })?;
        // The launcher would otherwise give the host's processes to a task that may not see them.
        let confinement = Confinement::for_group_task(target.info()).unwrap_or_default();
        launch.confinement.host_pid |= confinement.host_pid;
        launch.confinement.share_pids = !launch.confinement.host_pid;
        launch.confinement.pids_of = (launch.confinement.share_pids && !confinement.share_pids)
            .then(|| target.container().as_str().to_owned());
        Ok(())
    }
}
