//! Handles the web UI's queries ([`Survey`]).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use allotment_types::{AgentId, FrameworkId, Role, TaskId};

use super::super::Core;
use super::super::agents::agent::{Agent, print_attribute};
use super::super::frameworks::framework::Framework;
use super::super::io::Refusal;
use super::super::tasks::task::EndedTask;
use super::rows::{
    AgentRow, FrameworkRow, Run, Size, Summary, Survey, Surveyed, TaskDetail, TaskRow,
};
use super::{agent_state, ended_view, framework_state};

/// The number of rows in a page, which takes about a millisecond of the event loop.
const SLICE: usize = 2000;

pub(in super::super) fn past<T>(after: Option<&T>) -> (Bound<&T>, Bound<&T>) {
    (after.map_or(Unbounded, Excluded), Unbounded)
}

impl Core {
    pub(in super::super) fn survey(&self, survey: &Survey) -> Result<Surveyed, Refusal> {
        Ok(match survey {
            Survey::Summary => Surveyed::Summary(Box::new(self.summary())),
            Survey::Agents(after) => {
                let agents = self.agents.range::<AgentId, _>(past(after.as_ref()));
                Surveyed::Agents(
                    agents
                        .take(SLICE)
                        .map(|(_, a)| agent_row(a, self.is_suspect(a)))
                        .collect(),
                )
            }
            Survey::Tasks(after) => Surveyed::Tasks(self.task_rows(after.as_ref())),
            Survey::Ended(after) => Surveyed::Tasks(self.ended_rows(after.as_ref())),
            Survey::Task(framework, task) => {
                Surveyed::Task(Box::new(self.task_detail(framework.as_ref(), task)?))
            }
            Survey::Runs => Surveyed::Runs(self.runs.iter().cloned().collect()),
        })
    }

    fn summary(&self) -> Summary {
        let (total, allocated, offered) = self.sums();
        let answers = |agent: &&Agent| agent.session().is_some() && !agent.silent;
        let frameworks = self.frameworks.values().filter(|f| !f.is_removed());
        Summary {
            now: self.out.now,
            started_at: self.started_at,
            n_agents: self.agents.len(),
            n_answering: self.agents.values().filter(answers).count(),
            n_awaited: self.recovery.as_ref().map_or(0, |r| r.awaited()),
            total: total.to_resources(),
            allocated: allocated.to_resources(),
            offered: offered.to_resources(),
            frameworks: frameworks.map(|f| self.framework_row(f)).collect(),
            roles: self.role_views(),
        }
    }

    fn framework_row(&self, framework: &Framework) -> FrameworkRow {
        let (state, since) = framework_state(framework);
        let waits = |role: &Role| {
            let wants = framework.conn().is_some() && !framework.suppressed.contains(role);
            framework.backlog.oldest(role).filter(|_| wants)
        };
        let competes = |role: &&Role| {
            let held = framework.held.get(*role);
            waits(role).is_some() || held.is_some_and(|held| !held.allocated.is_empty())
        };
        let roles = || framework.roles.iter();
        FrameworkRow {
            id: framework.id.clone(),
            name: framework.info.name.clone(),
            state,
            since,
            url: framework.info.webui_url.clone(),
            principal: framework.info.principal.clone(),
            roles: roles().cloned().collect(),
            competes_in: roles().filter(competes).cloned().collect(),
            waits: roles().filter_map(waits).min_by_key(|(_, since)| *since),
            n_tasks: framework.tasks.len(),
            allocated: framework.held_sums().0.to_resources(),
            share: self.allocator.framework_share(&framework.id).as_f64(),
        }
    }

    fn task_rows(&self, after: Option<&(FrameworkId, TaskId)>) -> Vec<TaskRow> {
        let from = after.map_or(Unbounded, |(framework, _)| Included(framework));
        let frameworks = self.frameworks.range::<FrameworkId, _>((from, Unbounded));
        let rows = frameworks.flat_map(|(id, framework)| {
            let name: Arc<str> = framework.info.name.as_str().into();
            let after = after.filter(|(of, _)| of == id).map(|(_, task)| task);
            let tasks = framework.tasks.range::<TaskId, _>(past(after));
            tasks.map(move |(id, task)| {
                let agent = self.agents.get(&task.agent);
                TaskRow {
                    id: id.clone(),
                    name: task.name.clone(),
                    framework_name: Arc::clone(&name),
                    agent: task.agent.clone(),
                    hostname: agent.map(|a| Arc::clone(&a.hostname)).unwrap_or_default(),
                    state: task.state,
                    message: task.status.as_ref().and_then(|s| s.message.clone()),
                    run: task.run(),
                    owner: task.owner.clone(),
                }
            })
        });
        rows.take(SLICE).collect()
    }

    /// The name and completed tasks of each framework, including removed frameworks.
    pub(in super::super) fn remembered(
        &self,
    ) -> BTreeMap<&FrameworkId, (&str, &VecDeque<EndedTask>)> {
        let here = self.frameworks.values();
        let here = here.map(|f| (&f.id, (f.info.name.as_str(), &f.ended)));
        let gone = self.completed.iter();
        let gone = gone.map(|f| (&f.id, (f.name.as_str(), &f.ended)));
        gone.chain(here).collect()
    }

    fn ended_rows(&self, after: Option<&FrameworkId>) -> Vec<TaskRow> {
        let mut rows = Vec::new();
        for (id, (name, ended)) in self.remembered() {
            if Some(id) > after && rows.len() < SLICE {
                let name = name.into();
                rows.extend(ended.iter().map(|task| ended_row(&name, task)));
            }
        }
        rows
    }

    fn task_detail(&self, of: Option<&FrameworkId>, id: &TaskId) -> Result<TaskDetail, Refusal> {
        let is_meant = |framework: &FrameworkId| of.is_none_or(|of| of == framework);
        let mut frameworks = self.frameworks.values().filter(|f| is_meant(&f.id));
        let live = frameworks.find_map(|framework| {
            let task = framework.tasks.get(id)?;
            let view = self.task_view(framework, id, task);
            Some((view, task.running_at, &task.agent))
        });
        let found = live.or_else(|| {
            let mut all = self.remembered().into_iter().filter(|(f, _)| is_meant(f));
            all.find_map(|(framework, (name, ended))| {
                let task = ended.iter().rev().find(|task| task.id == *id)?;
                let view = ended_view(framework, name, task);
                Some((view, task.running_at, &task.agent))
            })
        });
        let (view, running_at, agent) = found.ok_or_else(|| {
            Refusal::NotFound(format!(
                "task {id} not found, or it finished too long ago; see `allot task list --all`"
            ))
        })?;
        let agent = self.agents.get(agent);
        Ok(TaskDetail {
            events: self.out.events_of(&view),
            view,
            running_at,
            agent_certificate: agent.and_then(|agent| agent.info.certificate.clone()),
        })
    }
}

fn agent_row(agent: &Agent, is_suspect: bool) -> AgentRow {
    let (state, since) = agent_state(agent);
    AgentRow {
        id: agent.id.clone(),
        hostname: Arc::clone(&agent.hostname),
        state,
        activity: agent.activity(agent.tasks.len()),
        condition: is_suspect
            .then_some("suspect")
            .or_else(|| agent.disk_full().map(|_| "disk-full")),
        since,
        attributes: agent.info.attributes.iter().map(print_attribute).collect(),
        total: Size::of(&agent.total),
        allocated: Size::of(&agent.allocated),
        n_tasks: agent.tasks.len(),
    }
}

fn ended_row(framework_name: &Arc<str>, task: &EndedTask) -> TaskRow {
    TaskRow {
        id: task.id.clone(),
        name: task.name.clone(),
        framework_name: Arc::clone(framework_name),
        agent: task.agent.clone(),
        hostname: Arc::clone(&task.hostname),
        state: task.state,
        message: task.message.clone(),
        owner: task.owner.clone(),
        run: Run {
            framework: task.grant.framework.clone(),
            role: task.grant.role.clone(),
            size: Size::of(&task.grant.resources),
            wanted_at: task.launched_at,
            launched_at: task.launched_at,
            changed_at: task.since,
        },
    }
}
