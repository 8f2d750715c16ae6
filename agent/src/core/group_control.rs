//! A framework's requests about its running groups (`allot/v1/group_control.proto`).

use std::time::Duration;

use allotment_network::{FirewallError, check_firewall};
use allotment_proto::allot;
use allotment_proto::groups::{FIREWALL_EXECUTOR_ID, NEXT_RUN_PREFIX};
use allotment_types::{ExecutorId, FrameworkId, TaskId, Timestamp};
use prost::Message as _;

use super::executor::AgentExecutorKey;
use super::task::NextRunError;
use super::{AgentCore, AgentEffect, AgentStep, Record};

/// How long the firewall of a framework without tasks waits for the launch that it precedes.
const UNUSED_FIREWALL_KEPT: Duration = Duration::from_secs(60);

impl AgentCore {
    /// Handles a framework message. Returns `false` unless it is a `GroupRequest`.
    pub(super) fn on_group_request(
        &mut self,
        now: Timestamp,
        key: &AgentExecutorKey,
        data: &bytes::Bytes,
        step: &mut AgentStep,
    ) -> bool {
        let executor = self.executors.get(key);
        let is_for_firewall = executor.is_none() && key.1.as_str() == FIREWALL_EXECUTOR_ID;
        if !is_for_firewall && executor.is_none_or(|it| it.kind.is_custom()) {
            return false;
        }
        let request = allot::GroupRequest::decode(data.clone()).unwrap_or_default();
        let (volume, error) = match (request.firewall, request.next_run) {
            (Some(firewall), _) if is_for_firewall => {
                let result = self.set_firewall(now, &key.0, firewall, step);
                (String::new(), result.err().map(|it| it.to_string()))
            }
            (_, Some(next)) => {
                let result = self.set_next_run(now, key, &next, step);
                let volume = format!("{NEXT_RUN_PREFIX}{}", next.task_id);
                (volume, result.err().map(|it| it.to_string()))
            }
            _ => return false,
        };
        let id = request.id;
        let answer = allot::FilesReplaced { volume, id, error };
        // Only an oversized task id makes it too long, and messages may be lost.
        let _ = self.on_executor_message(key, answer.encode_to_vec().into(), step);
        true
    }

    fn set_next_run(
        &mut self,
        now: Timestamp,
        executor: &AgentExecutorKey,
        next: &allot::NextRun,
        step: &mut AgentStep,
    ) -> Result<(), NextRunError> {
        let id = TaskId::parse(&next.task_id).map_err(|_| NextRunError::UnknownTask)?;
        let key = (executor.0.clone(), id);
        let task = self.tasks.get_mut(&key);
        let task = task.filter(|task| task.executor() == Some(&executor.1));
        let task = task.ok_or(NextRunError::UnknownTask)?;
        task.set_next_run(next)?;
        // The first record resets the progress.
        step.persist.push(Record::Task(task.checkpoint()));
        step.persist.push(Record::Progress(task.progress()));
        self.advance_task(now, &key, step);
        Ok(())
    }

    fn set_firewall(
        &mut self,
        now: Timestamp,
        framework: &FrameworkId,
        firewall: allot::Firewall,
        step: &mut AgentStep,
    ) -> Result<(), FirewallError> {
        check_firewall(&firewall)?;
        let is_empty = firewall.groups.is_empty();
        self.firewalls.insert(framework.clone(), (now, firewall));
        self.install_firewall(framework, step);
        self.firewalls.retain(|id, (received, _)| {
            let is_used =
                self.frameworks.contains_key(id) || now < *received + UNUSED_FIREWALL_KEPT;
            is_used && !(is_empty && id == framework)
        });
        Ok(())
    }

    /// Installs the firewall of a new executor before its network is created.
    pub(super) fn protect_executor(&self, key: &AgentExecutorKey, step: &mut AgentStep) {
        let groups = self.firewalls.get(&key.0).into_iter();
        let mut groups = groups.flat_map(|(_, firewall)| &firewall.groups);
        if groups.any(|group| group.executor_id == key.1.as_str()) {
            self.install_firewall(&key.0, step);
        }
    }

    /// Replaces executor ids by the names of their networks, so it reaches no other framework's.
    fn install_firewall(&self, framework: &FrameworkId, step: &mut AgentStep) {
        let Some((_, firewall)) = self.firewalls.get(framework) else {
            return;
        };
        let mut firewall = firewall.clone();
        firewall.groups.retain_mut(|group| {
            let id = ExecutorId::parse(&group.executor_id).ok();
            let executor = id.and_then(|id| self.executors.get(&(framework.clone(), id)));
            let network = executor.map(|it| it.container.as_str().to_owned());
            network.map(|name| group.executor_id = name).is_some()
        });
        step.then.push(AgentEffect::SetFirewall {
            framework: framework.clone(),
            firewall,
        });
    }
}
