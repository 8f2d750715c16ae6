//! Handles the web UI's queries ([`UiQuery`]).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use allotment_proto::convert::is_terminal;
use allotment_types::{AgentId, FrameworkId, Role, TaskId};

use super::super::MasterCore;
use super::super::agents::agent::{MasterAgent, print_attribute};
use super::super::frameworks::framework::MasterFramework;
use super::super::io::MasterRequestError;
use super::super::tasks::task::EndedTask;
use super::rows::{
    AgentOccupancy, ClusterSummary, CpuMemSize, TaskDetail, TaskRunRecord, UiAgentRow,
    UiFrameworkRow, UiQuery, UiQueryReply, UiTaskRow, add_main_resources, main_resources,
};
use super::{agent_state, ended_view, framework_state};

/// The number of rows in a page, which takes about a millisecond of the event loop.
const PAGE_SIZE: usize = 2000;

pub(in super::super) fn range_after<T>(after: Option<&T>) -> (Bound<&T>, Bound<&T>) {
    (after.map_or(Unbounded, Excluded), Unbounded)
}

impl MasterCore {
    pub(in super::super) fn handle_ui_query(
        &self,
        query: &UiQuery,
    ) -> Result<UiQueryReply, MasterRequestError> {
        Ok(match query {
            UiQuery::Summary => UiQueryReply::Summary(Box::new(self.summary())),
            UiQuery::Agents(after) => {
                let agents = self.agents.range(range_after(after.as_ref()));
                UiQueryReply::Agents(
                    agents
                        .take(PAGE_SIZE)
                        .map(|(_, a)| agent_row(a, self.is_suspect(a)))
                        .collect(),
                )
            }
            UiQuery::Tasks(after) => UiQueryReply::Tasks(self.task_rows(after.as_ref())),
            UiQuery::Ended(after) => UiQueryReply::Tasks(self.ended_rows(after.as_ref())),
            UiQuery::Task(framework, task) => {
                UiQueryReply::Task(Box::new(self.task_detail(framework.as_ref(), task)?))
            }
            UiQuery::Runs => UiQueryReply::Runs(self.recent_runs.iter().cloned().collect()),
            UiQuery::Occupancy(after) => UiQueryReply::Occupancy(self.occupancy(after.as_ref())),
        })
    }

    /// A page ends after [`PAGE_SIZE`] agents and tasks together.
    fn occupancy(&self, after: Option<&AgentId>) -> Vec<AgentOccupancy> {
        let (mut rows, mut n_visited) = (BTreeMap::new(), 0);
        for (id, agent) in self.agents.range(range_after(after)) {
            let mut row =
                AgentOccupancy::idle(agent_row(agent, self.is_suspect(agent)), &agent.total);
            row.allocated = main_resources(&agent.allocated);
            let tasks = agent.tasks.iter();
            let tasks = tasks
                .filter_map(|(framework, task)| self.frameworks.get(framework)?.tasks.get(task));
            // A terminal task stays until it is acknowledged, but has released its resources.
            for task in tasks.filter(|task| !is_terminal(task.state)) {
                let (role, resources) = (task.grant.role.clone(), &task.grant.resources);
                add_main_resources(row.roles.entry(role).or_default(), resources);
                let size = CpuMemSize::of(resources);
                if !size.cpus.is_zero() && !size.mem.is_zero() {
                    row.smallest_task = Some(row.smallest_task.map_or(size, |it| it.least(size)));
                }
            }
            rows.insert(id, row);
            n_visited += 1 + agent.tasks.len();
            if n_visited >= PAGE_SIZE {
                break;
            }
        }
        for (agent, resources) in self.demand.held_room() {
            if let Some(row) = rows.get_mut(agent) {
                add_main_resources(&mut row.held, resources);
            }
        }
        rows.into_values().collect()
    }

    fn summary(&self) -> ClusterSummary {
        let totals = self.resource_totals();
        let is_responding = |agent: &&MasterAgent| agent.session().is_some() && !agent.unresponsive;
        let frameworks = self.frameworks.values().filter(|f| !f.is_removed());
        ClusterSummary {
            now: self.out.now,
            started_at: self.started_at,
            n_agents: self.agents.len(),
            n_responding: self.agents.values().filter(is_responding).count(),
            n_awaited: self.recovery.as_ref().map_or(0, |r| r.awaited()),
            total: totals.total.to_resources(),
            allocated: totals.allocated.to_resources(),
            offered: totals.offered.to_resources(),
            frameworks: frameworks.map(|f| self.framework_row(f)).collect(),
            roles: self.role_views(),
        }
    }

    fn framework_row(&self, framework: &MasterFramework) -> UiFrameworkRow {
        let (state, since) = framework_state(framework);
        let waits = |role: &Role| {
            let wants = framework.conn().is_some() && !framework.suppressed.contains(role);
            framework.backlog.oldest(role).filter(|_| wants)
        };
        let competes = |role: &&Role| {
            let allocation = framework.role_allocations.get(*role);
            waits(role).is_some()
                || allocation.is_some_and(|allocation| !allocation.allocated.is_empty())
        };
        let roles = || framework.roles.iter();
        let (allocated, _) = framework.allocated_and_offered();
        UiFrameworkRow {
            id: framework.id.clone(),
            name: framework.info.name.clone(),
            state,
            since,
            url: framework.info.webui_url.clone(),
            principal: framework.info.principal.clone(),
            roles: roles().cloned().collect(),
            competes_in: roles().filter(competes).cloned().collect(),
            oldest_waiting: roles().filter_map(waits).min_by_key(|(_, since)| *since),
            n_tasks: framework.tasks.len(),
            allocated: allocated.to_resources(),
            share: self.allocator.framework_share(&framework.id).as_f64(),
        }
    }

    fn task_rows(&self, after: Option<&(FrameworkId, TaskId)>) -> Vec<UiTaskRow> {
        let from = after.map_or(Unbounded, |(framework, _)| Included(framework));
        let frameworks = self.frameworks.range::<FrameworkId, _>((from, Unbounded));
        let rows = frameworks.flat_map(|(id, framework)| {
            let name: Arc<str> = framework.info.name.as_str().into();
            let after = after
                .filter(|(cursor_framework, _)| cursor_framework == id)
                .map(|(_, task)| task);
            let tasks = framework.tasks.range(range_after(after));
            tasks.map(move |(id, task)| {
                let agent = self.agents.get(&task.agent);
                UiTaskRow {
                    id: id.clone(),
                    name: task.name.clone(),
                    framework_name: Arc::clone(&name),
                    agent: task.agent.clone(),
                    hostname: agent.map(|a| Arc::clone(&a.hostname)).unwrap_or_default(),
                    state: task.state,
                    message: task.status.as_ref().and_then(|s| s.message.clone()),
                    run: task.to_run(),
                    owner: task.owner.clone(),
                }
            })
        });
        rows.take(PAGE_SIZE).collect()
    }

    /// The name and completed tasks of each framework, including removed frameworks.
    pub(in super::super) fn ended_tasks_by_framework(
        &self,
    ) -> BTreeMap<&FrameworkId, (&str, &VecDeque<EndedTask>)> {
        let current = self.frameworks.values();
        let current = current.map(|f| (&f.id, (f.info.name.as_str(), &f.ended)));
        let removed = self.completed_frameworks.iter();
        let removed = removed.map(|f| (&f.id, (f.name.as_str(), &f.ended)));
        removed.chain(current).collect()
    }

    fn ended_rows(&self, after: Option<&FrameworkId>) -> Vec<UiTaskRow> {
        let mut rows = Vec::new();
        for (id, (name, ended)) in self.ended_tasks_by_framework() {
            if Some(id) > after && rows.len() < PAGE_SIZE {
                let name = name.into();
                rows.extend(ended.iter().map(|task| ended_row(&name, task)));
            }
        }
        rows
    }

    fn task_detail(
        &self,
        framework_filter: Option<&FrameworkId>,
        id: &TaskId,
    ) -> Result<TaskDetail, MasterRequestError> {
        let is_selected = |framework: &FrameworkId| {
            framework_filter.is_none_or(|framework_filter| framework_filter == framework)
        };
        let mut frameworks = self.frameworks.values().filter(|f| is_selected(&f.id));
        let live = frameworks.find_map(|framework| {
            let task = framework.tasks.get(id)?;
            let view = self.task_view(framework, id, task);
            Some((view, task.running_at, &task.agent))
        });
        let found = live.or_else(|| {
            let mut by_framework = self
                .ended_tasks_by_framework()
                .into_iter()
                .filter(|(f, _)| is_selected(f));
            by_framework.find_map(|(framework, (name, ended))| {
                let task = ended.iter().rev().find(|task| task.id == *id)?;
                let view = ended_view(framework, name, task);
                Some((view, task.running_at, &task.agent))
            })
        });
        let (view, running_at, agent) = found.ok_or_else(|| {
            MasterRequestError::NotFound(format!(
                "task {id} not found, or it finished too long ago; see `allot task list --all`"
            ))
        })?;
        let agent = self.agents.get(agent);
        Ok(TaskDetail {
            events: self.out.history.of_task(&view),
            view,
            running_at,
            agent_certificate: agent.and_then(|agent| agent.info.certificate.clone()),
        })
    }
}

fn agent_row(agent: &MasterAgent, is_suspect: bool) -> UiAgentRow {
    let (state, since) = agent_state(agent);
    UiAgentRow {
        id: agent.id.clone(),
        hostname: Arc::clone(&agent.hostname),
        state,
        activity: agent.activity(agent.tasks.len()),
        condition: is_suspect
            .then_some("suspect")
            .or_else(|| agent.disk_full().map(|_| "disk-full")),
        since,
        attributes: agent.info.attributes.iter().map(print_attribute).collect(),
        total: CpuMemSize::of(&agent.total),
        allocated: CpuMemSize::of(&agent.allocated),
        n_tasks: agent.tasks.len(),
    }
}

fn ended_row(framework_name: &Arc<str>, task: &EndedTask) -> UiTaskRow {
    UiTaskRow {
        id: task.id.clone(),
        name: task.name.clone(),
        framework_name: Arc::clone(framework_name),
        agent: task.agent.clone(),
        hostname: Arc::clone(&task.hostname),
        state: task.state,
        message: task.message.clone(),
        owner: task.owner.clone(),
        run: TaskRunRecord {
            framework: task.grant.framework.clone(),
            role: task.grant.role.clone(),
            size: CpuMemSize::of(&task.grant.resources),
            wanted_at: task.launched_at,
            launched_at: task.launched_at,
            changed_at: task.since,
        },
    }
}
