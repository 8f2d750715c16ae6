//! LAUNCH and LAUNCH_GROUP: launches tasks on the remaining resources of their offers.
//!
//! - `validate`: task validation, including whether a task fits into its offers.
//! - `size`: size limits for task descriptions.

mod size;
mod validate;

use allotment_allocator::Grant;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::offer::operation;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::{details, mesos, scheduler};
use allotment_types::{AgentId, ExecutorId, Fixed, FrameworkId, Resources, TaskId};

use super::super::MasterCore;
use super::super::agents::executors;
use super::super::agents::gpus::gpus_of;
use super::super::frameworks::accept::AcceptedResources;
use super::super::offers::operations::OperationFault;
use super::super::output::EventSubject;
use super::super::state::MasterStateChange;
use super::super::tasks::event::{TaskChange, TaskEvent};
use super::super::tasks::task::{MasterTask, master_status};
use super::super::text::truncated;
use super::super::views::rows::CpuMemSize;
use size::{InTransitBytes, TaskLaunchBatch};
use validate::{
    ValidatedSingleLaunch, ValidatedTask, join_executor, validate_group, validate_single,
};

impl MasterCore {
    /// Forgets an unreachable task of a framework that is not partition aware.
    ///
    /// The framework received `TASK_LOST` for it, so it may reuse the id. The old instance is
    /// killed when its agent re-registers.
    fn forget_lost_task(&mut self, id: &FrameworkId, task: &mesos::TaskId) {
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        if framework.capabilities.partition_aware {
            return;
        }
        let Ok(task_id) = TaskId::try_from(task) else {
            return;
        };
        let task = framework.tasks.get(&task_id);
        if task.is_some_and(|task| task.state == TaskState::TaskUnreachable) {
            self.archive_task(id, &task_id);
        }
    }

    /// Launches the valid tasks that fit into the remaining accepted resources.
    pub(in crate::internal::core) fn launch(
        &mut self,
        id: &FrameworkId,
        accepted: &mut AcceptedResources,
        tasks: Vec<mesos::TaskInfo>,
    ) {
        let mut batch = TaskLaunchBatch::default();
        let mut in_transit = InTransitBytes::default();
        for mut info in tasks {
            self.forget_lost_task(id, &info.task_id);
            let limited = self.limit_run_time(id, accepted, std::slice::from_mut(&mut info));
            let checked = match (self.frameworks.get(id), self.agents.get(&accepted.agent)) {
                (Some(framework), Some(agent)) => {
                    validate_single(framework, agent, accepted, &info, &mut self.resource_cache)
                }
                _ => break,
            };
            let checked = checked.and_then(|checked| {
                limited?;
                self.network
                    .check_published_ports(self.tables(), id, &info)?;
                Ok(checked)
            });
            let ValidatedSingleLaunch {
                task: mut validated,
                executor,
            } = match checked {
                Ok(checked) => checked,
                Err(fault) => {
                    let end = (TaskState::TaskError, Reason::TaskInvalid);
                    self.reject_task(id, &accepted.agent, info.task_id, end, &fault.to_string());
                    continue;
                }
            };
            let lifetime_check = self.check_lifetime(&accepted.agent, validated.policy.as_deref());
            let fits = lifetime_check
                .map_err(|error| error.to_string())
                .and_then(|()| {
                    let new = executor.as_ref().and_then(|(_, new)| new.as_ref());
                    let gpus = new
                        .map(|new| gpus_of(&new.grant.resources))
                        .unwrap_or_default();
                    let gpus = gpus.saturating_add(gpus_of(&validated.resources));
                    let share = self.assign_gpus(&accepted.agent, &accepted.role, gpus);
                    validated.gpu_share = share.map_err(|taken| taken.to_string())?;
                    let reserved = in_transit
                        .try_add(validated.len, || self.bytes_in_transit(&accepted.agent));
                    reserved.map_err(|full| full.to_string())
                });
            if let Err(message) = fits {
                let end = (TaskState::TaskDropped, Reason::InvalidOffers);
                self.reject_task(id, &accepted.agent, info.task_id, end, &message);
                continue;
            }
            if batch.is_full(validated.len) {
                self.send_launch_batch(id, accepted, &mut batch);
            }
            if let Some((executor_id, new_executor)) = executor {
                info.executor = info
                    .executor
                    .map(|e| Box::new(executors::with_defaults(id, accepted, *e)));
                batch.add_executor(&executor_id, new_executor.is_some());
                if let Some(executor) = new_executor {
                    self.add_executor(accepted, executor_id, executor);
                }
            }
            let len = validated.len;
            if let Some(info) = self.record_launched_task(id, accepted, info, validated) {
                batch.add(info, len);
                accepted.n_launched += 1;
            }
        }
        self.send_launch_batch(id, accepted, &mut batch);
    }

    fn send_launch_batch(
        &mut self,
        id: &FrameworkId,
        accepted: &AcceptedResources,
        batch: &mut TaskLaunchBatch,
    ) {
        let launch = std::mem::take(batch).into_launch();
        self.send_launch(id, accepted, launch);
    }

    /// Launches all tasks of a group, or none.
    ///
    /// # Errors
    /// Fails if the group is empty, because there is then no task to send a status update for.
    pub(in crate::internal::core) fn launch_group(
        &mut self,
        id: &FrameworkId,
        accepted: &mut AcceptedResources,
        mut group: operation::LaunchGroup,
    ) -> Result<(), OperationFault> {
        let mut tasks = group.task_group.tasks;
        if tasks.is_empty() {
            return Err(OperationFault::EmptyGroup);
        }
        for task in &tasks {
            self.forget_lost_task(id, &task.task_id);
        }
        let limited = self.limit_run_time(id, accepted, &mut tasks);
        let checked = match (self.frameworks.get(id), self.agents.get(&accepted.agent)) {
            (Some(framework), Some(agent)) => {
                let cache = &mut self.resource_cache;
                join_executor(framework, agent, &mut group.executor, &tasks).and_then(|()| {
                    validate_group(framework, agent, accepted, (&group.executor, &tasks), cache)
                })
            }
            _ => return Ok(()),
        };
        let published = || {
            tasks
                .iter()
                .try_for_each(|task| self.network.check_published_ports(self.tables(), id, task))
        };
        let checked = checked.and_then(|checked| {
            limited?;
            published()?;
            Ok(checked)
        });
        let (validated, (executor_id, new_executor)) = match checked {
            Ok(checked) => checked,
            Err(error) => {
                let message = error.to_string();
                let end = (TaskState::TaskError, Reason::TaskGroupInvalid);
                for task in tasks {
                    self.reject_task(id, &accepted.agent, task.task_id, end, &message);
                }
                return Ok(());
            }
        };
        let len = validated.iter().map(|validated| validated.len).sum();
        let mut policies = validated
            .iter()
            .map(|validated| validated.policy.as_deref());
        let lifetime_check =
            policies.try_for_each(|policy| self.check_lifetime(&accepted.agent, policy));
        let fits = lifetime_check
            .map_err(|error| error.to_string())
            .and_then(|()| {
                let all = validated.iter().map(|validated| &validated.resources);
                let all = all.chain(new_executor.as_ref().map(|new| &new.grant.resources));
                let gpus = all.map(gpus_of).fold(Fixed::ZERO, Fixed::saturating_add);
                let assigned = self.assign_gpus(&accepted.agent, &accepted.role, gpus);
                assigned.map_err(|taken| taken.to_string())?;
                let reserved = InTransitBytes::default()
                    .try_add(len, || self.bytes_in_transit(&accepted.agent));
                reserved.map_err(|full| full.to_string())
            });
        if let Err(message) = fits {
            let end = (TaskState::TaskDropped, Reason::InvalidOffers);
            for task in tasks {
                self.reject_task(id, &accepted.agent, task.task_id, end, &message);
            }
            return Ok(());
        }
        let executor = executors::with_defaults(id, accepted, group.executor);
        let mut running = Vec::new();
        match new_executor {
            Some(new_executor) => self.add_executor(accepted, executor_id, new_executor),
            None => running.push((&executor_id).into()),
        }
        let mut launched = Vec::with_capacity(tasks.len());
        for (mut info, validated) in tasks.into_iter().zip(validated) {
            info.executor = Some(Box::new(executor.clone()));
            launched.extend(self.record_launched_task(id, accepted, info, validated));
        }
        accepted.n_launched += launched.len();
        let launch = allot::Launch {
            tasks: launched,
            group_executor: Some(Box::new(executor)),
            running_executors: running,
            ..Default::default()
        };
        self.send_launch(id, accepted, launch);
        Ok(())
    }

    /// Sends the launch message to the agent.
    fn send_launch(
        &mut self,
        id: &FrameworkId,
        accepted: &AcceptedResources,
        launch: allot::Launch,
    ) {
        if !launch.tasks.is_empty()
            && let Some(framework) = self.frameworks.get(id)
            && let Some(session) = self.agents.get(&accepted.agent).and_then(|a| a.session())
        {
            let mut launch = allot::Launch {
                framework: framework.info.clone(),
                ..launch
            };
            if framework.has_mesos_semantics {
                allotment_client::mesos::semantics::mark(&mut launch.framework);
            }
            self.out.send_agent(session, Message::Launch(launch));
            self.ping_after_launch(session);
        }
    }

    /// Records a task in the master's state, and returns the `TaskInfo` to send to its agent.
    fn record_launched_task(
        &mut self,
        id: &FrameworkId,
        accepted: &mut AcceptedResources,
        mut info: mesos::TaskInfo,
        validated: ValidatedTask,
    ) -> Option<mesos::TaskInfo> {
        let key = validated
            .policy
            .as_ref()
            .and_then(|policy| policy.demand.as_deref());
        let now = self.out.now;
        (self.demand).use_kept_room(
            (id, &accepted.role),
            &accepted.agent,
            validated.policy.as_deref(),
        );
        self.demand
            .count_launch(now, &self.offers, id, &accepted.role, &accepted.agent, key);
        let framework = self.frameworks.get_mut(id)?;
        let agent = self.agents.get_mut(&accepted.agent)?;
        let ValidatedTask {
            id: task_id,
            resources,
            len,
            policy,
            gpu_share,
        } = validated;
        framework.used_last_offer = true;
        let details = details::encode(details::task(&info));
        if let Some(labels) = info.labels.as_mut().filter(|_| policy.is_some()) {
            labels.labels.push(mesos::Label {
                key: allotment_proto::policy::LAUNCHED.to_owned(),
                value: Some(now.as_millis().to_string()),
            });
        }
        if let Some(share) = gpu_share {
            info.labels
                .get_or_insert_default()
                .labels
                .push(mesos::Label {
                    key: allotment_proto::gpus::DEVICE_LABEL.to_owned(),
                    value: Some(share.device.to_string()),
                });
            (agent.gpus.shares).insert((id.clone(), task_id.clone()), share);
        }
        let from_offers = accepted.take(&resources);
        let extra_shared_copies = resources.minus(&from_offers);
        if !extra_shared_copies.is_empty() {
            let key = (id.clone(), accepted.role.clone());
            agent
                .extra_shared_copies
                .entry(key)
                .or_default()
                .add(&extra_shared_copies);
        }
        accepted.used.add(&resources);
        agent.allocated.add(&resources);
        let drains_last = allotment_proto::network::drains_last(info.labels.as_ref());
        agent.add_task(now, (id.clone(), task_id.clone()), drains_last);
        let role_allocation = framework
            .role_allocations
            .entry(accepted.role.clone())
            .or_default();
        role_allocation.allocated.add(&resources);
        // The agent reports the role back when it registers with this task.
        for resource in &mut info.resources {
            resource.allocation_info = Some(mesos::resource::AllocationInfo {
                role: Some(accepted.role.as_str().to_owned()),
            });
        }
        self.out.counters.tasks_launched += 1;
        self.out.publish_task(TaskEvent {
            agent: accepted.agent.clone(),
            framework: id.clone(),
            task: task_id.clone(),
            framework_name: framework.info.name.clone(),
            hostname: Some(agent.hostname.clone()),
            change: TaskChange::Launched(resources.clone()),
        });
        let executor = info.executor.as_ref().map(|e| &e.executor_id);
        let wanted_at = framework
            .backlog
            .since(&accepted.role, CpuMemSize::of(&resources));
        let task = MasterTask {
            name: info.name.clone(),
            executor: executor.and_then(|id| ExecutorId::try_from(id).ok()),
            agent: accepted.agent.clone(),
            grant: Grant {
                framework: id.clone(),
                role: accepted.role.clone(),
                resources,
            },
            state: TaskState::TaskStaging,
            holds_resources: true,
            since: now,
            wanted_at: wanted_at.unwrap_or(now),
            launched_at: now,
            running_at: None,
            status: None,
            latest_lifecycle: None,
            unacknowledged: false,
            kill: None,
            description_len: len,
            is_movable: allotment_proto::policy::is_movable(&info),
            owner: allotment_proto::policy::owner(&info).map(Into::into),
            policy,
            details,
        };
        framework.tasks.insert(task_id.clone(), task);
        self.update_network(|network, cluster| {
            network.on_task_launched(cluster, id, &task_id, &info)
        });
        self.task_changed(MasterStateChange::TaskAdded, id, &task_id);
        Some(info)
    }

    /// The total size of the task descriptions that an agent has not responded to yet, in bytes.
    fn bytes_in_transit(&self, agent: &AgentId) -> usize {
        let tasks = self.agents.get(agent).into_iter().flat_map(|a| &a.tasks);
        tasks
            .filter_map(|(framework, task)| self.frameworks.get(framework)?.tasks.get(task))
            .filter(|task| task.state == TaskState::TaskStaging)
            .map(|task| task.description_len)
            .sum()
    }

    /// Reports that a task was not launched, with a cluster event and a status update.
    pub(in crate::internal::core) fn reject_task(
        &mut self,
        id: &FrameworkId,
        agent: &AgentId,
        task: mesos::TaskId,
        (state, reason): (TaskState, Reason),
        message: &str,
    ) {
        if self.reject_duplicate_task(id, &task, message) {
            return;
        }
        let Some(framework) = self.frameworks.get(id) else {
            return;
        };
        let kind = if state == TaskState::TaskError {
            self.out.counters.tasks_error += 1;
            "task-error"
        } else {
            self.out.counters.tasks_dropped += 1;
            "task-dropped"
        };
        let task_id = TaskId::try_from(&task).ok();
        self.out.publish(
            kind,
            EventSubject {
                agent: Some(agent),
                framework: Some(id),
                task: task_id.as_ref(),
            },
            format!(
                "task {} of {} was rejected: {message}",
                truncated(&task.value),
                framework.info.name
            ),
        );
        let message = message.to_owned();
        let status = master_status(self.out.now, task, Some(agent), state, reason, message);
        self.out.activity.count_end(&status);
        framework.send_update(&mut self.out, status);
    }

    /// Rejects the call if a task that is not launched has the id of a live task, and returns
    /// whether it did.
    ///
    /// This applies to native semantics only. In Mesos the framework receives `TASK_ERROR` instead,
    /// and assumes that the live task has died.
    pub(in crate::internal::core) fn reject_duplicate_task(
        &mut self,
        id: &FrameworkId,
        task: &mesos::TaskId,
        message: &str,
    ) -> bool {
        let Some(framework) = self.frameworks.get(id).filter(|f| !f.has_mesos_semantics) else {
            return false;
        };
        let Ok(task) = TaskId::try_from(task) else {
            return false;
        };
        let Some(existing) = framework.tasks.get(&task).filter(|t| !t.is_terminal()) else {
            return false;
        };
        let subject = EventSubject {
            agent: Some(&existing.agent),
            framework: Some(id),
            task: Some(&task),
        };
        let name = &framework.info.name;
        let text = format!(
            "a duplicate of task {task} of {name} was rejected, and the existing task is \
                 unaffected: {message}"
        );
        self.out.publish("launch-refused", subject, text);
        if let Some(conn) = framework.conn() {
            let call = scheduler::call::Type::Accept;
            let text = format!(
                "a second task {task} was not launched, and the existing task is unaffected: \
                 {message}"
            );
            self.out.reject_call(conn, call, text);
        }
        true
    }
}

impl AcceptedResources {
    /// Subtracts a task's resources, and returns the part that was available. A task gets a copy of
    /// a shared volume even if none is left.
    pub(in crate::internal::core) fn take(&mut self, resources: &Resources) -> Resources {
        let mut available = resources.clone();
        for shortfall in self.remaining.shortfalls(resources) {
            available =
                available.filter(|name, lot| *name != shortfall.name || *lot != shortfall.lot);
        }
        self.remaining.subtract(&available);
        available
    }
}
