//! Reconciles a registering agent's report with the master's state: ends missing tasks, adds
//! unknown ones, and lists those that must be killed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::Grant;
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::{convert, mesos};
use allotment_types::{AgentId, FrameworkId, Role, TaskId};

use super::super::MasterCore;
use super::super::frameworks::framework::{
    FrameworkCapabilities, FrameworkState, MasterFramework, ValidatedFrameworkInfo,
};
use super::super::state::MasterStateChange;
use super::super::tasks::task::{MasterTask, master_status};
use super::super::timers::MasterTimer;
use super::executors::{MasterExecutor, MasterExecutorKey};
use super::registration::ReportedTask;

impl MasterCore {
    /// Ends the tasks that the master expected on the agent but that it did not report.
    pub(super) fn end_missing_tasks(
        &mut self,
        id: &AgentId,
        reported: &BTreeMap<(FrameworkId, TaskId), ReportedTask>,
    ) {
        let Some(agent) = self.agents.get(id) else {
            return;
        };
        let missing: Vec<(FrameworkId, TaskId)> = agent
            .tasks
            .iter()
            .filter(|key| !reported.contains_key(key))
            .cloned()
            .collect();
        for (framework_id, task_id) in missing {
            let Some(framework) = self.frameworks.get(&framework_id) else {
                continue;
            };
            let Some(task) = framework.tasks.get(&task_id) else {
                continue;
            };
            let last_state = task.status.as_ref().map(|status| status.state());
            if last_state.is_some_and(convert::is_terminal) {
                // The master has the terminal update. Keep the task if its framework is
                // disconnected and may still need it.
                if framework.conn().is_some() || framework.is_removed() {
                    self.archive_task(&framework_id, &task_id);
                }
            } else if task.is_terminal() {
                let state = task.state;
                self.end_task(
                    &framework_id,
                    &task_id,
                    state,
                    Reason::AgentRestarted,
                    "the agent reported this state, but lost the details".to_owned(),
                );
            } else if task.status.is_none() && task.state == TaskState::TaskStaging {
                self.end_task(
                    &framework_id,
                    &task_id,
                    TaskState::TaskDropped,
                    Reason::AgentDisconnected,
                    "the agent disconnected before it received the launch".to_owned(),
                );
            } else {
                self.end_task(
                    &framework_id,
                    &task_id,
                    TaskState::TaskGone,
                    Reason::AgentRestarted,
                    "the agent re-registered without the task".to_owned(),
                );
            }
        }
    }

    /// Adds the frameworks that only the agent knows, because they are from an earlier registry or
    /// were removed in the meantime.
    pub(super) fn reconcile_frameworks(
        &mut self,
        frameworks: BTreeMap<FrameworkId, mesos::FrameworkInfo>,
        tasks: &BTreeMap<(FrameworkId, TaskId), ReportedTask>,
        executors: &BTreeMap<MasterExecutorKey, MasterExecutor>,
    ) {
        if frameworks.keys().all(|id| self.frameworks.contains_key(id)) {
            return;
        }
        let of_tasks = tasks.keys().map(|(framework, _)| framework);
        let of_executors = executors.keys().map(|(framework, _)| framework);
        let needed: BTreeSet<&FrameworkId> = of_tasks.chain(of_executors).collect();
        for (id, info) in frameworks {
            if self.frameworks.contains_key(&id) || !needed.contains(&id) {
                continue;
            }
            let now = self.out.now;
            let checked =
                ValidatedFrameworkInfo::new(&info).unwrap_or_else(|_| ValidatedFrameworkInfo {
                    roles: BTreeSet::from([Role::star()]),
                    min_allocatable: BTreeMap::new(),
                    capabilities: FrameworkCapabilities::default(),
                    failover_timeout: Duration::ZERO,
                });
            let state = if self.barred_frameworks.contains(&id) {
                FrameworkState::Removed { since: now }
            } else {
                let until = now
                    + checked
                        .failover_timeout
                        .max(self.framework_reconnect_timeout());
                self.timers.set(until, MasterTimer::Failover(id.clone()));
                FrameworkState::Recovered { since: now, until }
            };
            let framework = MasterFramework::new(id.clone(), info, checked, state);
            self.allocator.add_framework(&id, framework.spec());
            self.allocator.deactivate_framework(&id);
            self.frameworks.insert(id.clone(), framework);
            self.update_network(|network, cluster| network.note_framework_names(cluster, &id));
            self.framework_changed(MasterStateChange::FrameworkAdded, &id);
        }
    }

    /// Reconciles the reported tasks with the master's state. Returns the tasks that must be killed
    /// on this agent.
    pub(super) fn reconcile_tasks(
        &mut self,
        id: &AgentId,
        tasks: BTreeMap<(FrameworkId, TaskId), ReportedTask>,
        was_unreachable: bool,
    ) -> Vec<(FrameworkId, TaskId)> {
        let mut unknown = Vec::new();
        for ((framework_id, task_id), reported) in tasks {
            let Some(framework) = self.frameworks.get(&framework_id) else {
                continue;
            };
            let (shared_gpu, has_listed_tasks) = (reported.shared_gpu, framework.has_listed_tasks);
            match framework.tasks.get(&task_id) {
                Some(task) if task.agent != *id => {
                    unknown.push((framework_id, task_id));
                    continue;
                }
                Some(_) => self.confirm_task(id, &framework_id, &task_id, &reported),
                None => {
                    self.add_reported_task(id, &framework_id, task_id.clone(), reported);
                    if was_unreachable {
                        self.send_task_returned(id, &framework_id, &task_id);
                    } else if has_listed_tasks {
                        // A framework whose state is from a backup may not know this task.
                        self.reconcile_one(&framework_id, (&task_id).into(), Some(id));
                    }
                }
            }
            if let Some(device) = shared_gpu {
                self.restore_gpu_share(&framework_id, &task_id, device);
            }
        }
        unknown
    }

    fn confirm_task(
        &mut self,
        agent_id: &AgentId,
        framework_id: &FrameworkId,
        task_id: &TaskId,
        reported: &ReportedTask,
    ) {
        let now = self.out.now;
        let is_terminal = convert::is_terminal(reported.state);
        let Some(framework) = self.frameworks.get_mut(framework_id) else {
            return;
        };
        let Some(task) = framework.tasks.get_mut(task_id) else {
            return;
        };
        if task.is_terminal() {
            return;
        }
        task.note_reported_lifecycle(&reported.details);
        let returned = task.state == TaskState::TaskUnreachable;
        if task.grant.resources != reported.resources {
            // The agent's record of the task's resources is authoritative.
            let held = framework
                .role_allocations
                .entry(task.grant.role.clone())
                .or_default();
            if task.holds_resources {
                held.allocated.subtract(&task.grant.resources);
                held.allocated.add(&reported.resources);
                if let Some(agent) = self.agents.get_mut(agent_id) {
                    agent.allocated.subtract(&task.grant.resources);
                    agent.allocated.add(&reported.resources);
                }
            }
            task.grant.resources = reported.resources.clone();
        }
        if task.state != reported.state {
            task.state = reported.state;
            task.since = now;
            self.demand.on_task_changed(&task.agent);
        }
        if is_terminal {
            return self.release_task(framework_id, task_id);
        }
        if !returned {
            return;
        }
        task.holds_resources = true;
        self.demand.on_task_returned((task_id, task));
        let held = framework
            .role_allocations
            .entry(task.grant.role.clone())
            .or_default();
        held.allocated.add(&task.grant.resources);
        if let Some(agent) = self.agents.get_mut(agent_id) {
            agent.allocated.add(&task.grant.resources);
        }
        self.send_task_returned(agent_id, framework_id, task_id);
    }

    /// Notifies the framework that a task is alive. This or an earlier master reported it as
    /// unreachable, and no other update would correct that.
    fn send_task_returned(
        &mut self,
        agent_id: &AgentId,
        framework_id: &FrameworkId,
        task_id: &TaskId,
    ) {
        let now = self.out.now;
        let Some(framework) = self.frameworks.get_mut(framework_id) else {
            return;
        };
        let Some(task) = framework
            .tasks
            .get_mut(task_id)
            .filter(|t| t.holds_resources)
        else {
            return;
        };
        let mut status = master_status(
            now,
            task_id.into(),
            Some(agent_id),
            task.state,
            Reason::AgentReregistered,
            "the agent re-registered with the task".to_owned(),
        );
        task.add_lifecycle(&mut status);
        // This also replaces the stored unreachable status.
        task.status = Some(Box::new(status.clone()));
        task.unacknowledged = false;
        framework.send_update(&mut self.out, status);
        self.task_changed(MasterStateChange::TaskUpdated, framework_id, task_id);
    }

    fn add_reported_task(
        &mut self,
        agent_id: &AgentId,
        framework_id: &FrameworkId,
        task_id: TaskId,
        reported: ReportedTask,
    ) {
        let now = self.out.now;
        let (Some(framework), Some(agent)) = (
            self.frameworks.get_mut(framework_id),
            self.agents.get_mut(agent_id),
        ) else {
            return;
        };
        let holds_resources = !convert::is_terminal(reported.state);
        // The task shares the framework's copies of the id and the role.
        let framework_id = &framework.id.clone();
        let role = (reported.role)
            .map(|role| framework.roles.get(&role).cloned().unwrap_or(role))
            .or_else(|| framework.roles.first().cloned())
            .unwrap_or_else(Role::star);
        if holds_resources {
            let held = framework.role_allocations.entry(role.clone()).or_default();
            held.allocated.add(&reported.resources);
            agent.allocated.add(&reported.resources);
        }
        let labels = allotment_proto::details::decode(&reported.details).labels;
        let drains_last = allotment_proto::network::drains_last(labels.as_ref());
        agent.add_task(now, (framework_id.clone(), task_id.clone()), drains_last);
        let launched_at = reported.launched_at.map_or(now, |at| at.min(now));
        let mut task = MasterTask {
            name: reported.name,
            executor: reported.executor,
            agent: agent_id.clone(),
            grant: Grant {
                framework: framework_id.clone(),
                role,
                resources: reported.resources,
            },
            state: reported.state,
            holds_resources,
            since: now,
            wanted_at: launched_at,
            launched_at,
            running_at: None,
            status: None,
            latest_lifecycle: None,
            unacknowledged: false,
            kill: None,
            description_len: 0,
            policy: reported.policy,
            is_movable: reported.is_movable,
            owner: reported.owner,
            details: reported.details,
        };
        task.note_reported_lifecycle(&task.details.clone());
        framework.tasks.insert(task_id.clone(), task);
        self.task_changed(MasterStateChange::TaskAdded, framework_id, &task_id);
    }
}
