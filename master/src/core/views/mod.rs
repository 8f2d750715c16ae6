//! Read-only views for operators: rows and totals.
//!
//! `why` explains the current state in sentences, and `explain_allocation` adds the allocation
//! module's part of the explanation. `metrics` and `activity` hold counters and gauges. `rows` and
//! `ui_queries` serve the web UI's queries.

pub(super) mod activity;
mod explain_allocation;
pub(super) mod metrics;
pub mod rows;
pub(super) mod ui_queries;
pub(super) mod why;

use std::collections::BTreeMap;

use allotment_proto::convert::{amounts_view, resources_view};
use allotment_proto::mesos::TaskState;
use allotment_proto::{VERSION, allot};
use allotment_types::{AgentId, FrameworkId, Resources, Role, TaskId, Timestamp};

use super::agents::agent::{AgentState, MasterAgent, print_attribute};
use super::frameworks::framework::{FrameworkState, MasterFramework};
use super::io::MasterRequestError;
use super::offers::inverse::answer_views;
use super::operator::maintenance::Activity;
use super::tally::ScalarTotals;
use super::tasks::task::{EndedTask, MasterTask};
use super::{CompletedFramework, MasterCore};
use metrics::MasterMetrics;

/// The maximum number of rows in a reply, so that it fits in one message.
const ROWS_MAX: usize = 30_000;

pub(super) fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

pub(super) fn agent_state(agent: &MasterAgent) -> (&'static str, Timestamp) {
    match agent.state {
        AgentState::Registered { since, .. } if agent.unresponsive => ("silent", since),
        AgentState::Registered { since, .. } => ("registered", since),
        AgentState::Disconnected { since, .. } => ("disconnected", since),
        AgentState::Recovering { since, .. } => ("recovering", since),
        AgentState::Unreachable { since } => ("unreachable", since),
    }
}

pub(super) fn framework_state(framework: &MasterFramework) -> (&'static str, Timestamp) {
    match framework.state {
        FrameworkState::Connected { since, .. } => ("connected", since),
        FrameworkState::Disconnected { since, .. } => ("disconnected", since),
        FrameworkState::Recovered { since, .. } => ("recovered", since),
        FrameworkState::Removed { since } => ("removed", since),
    }
}

/// The cluster's scalar resources, and the parts that are allocated and offered.
#[derive(Default)]
struct ClusterScalarTotals {
    total: ScalarTotals,
    allocated: ScalarTotals,
    offered: ScalarTotals,
}

impl MasterCore {
    /// Sums the resources of the agents that the allocation module counts.
    fn resource_totals(&self) -> ClusterScalarTotals {
        let mut sums = ClusterScalarTotals::default();
        for agent in self.agents.values().filter(|a| a.is_allocatable()) {
            sums.total.add(&agent.total);
            sums.allocated.add(&agent.dedup_shared(&agent.allocated));
            sums.offered.add(&agent.dedup_shared(&agent.offered));
        }
        sums
    }

    pub(super) fn cluster_view(&self) -> allot::ClusterView {
        let ClusterScalarTotals {
            total,
            allocated,
            offered,
        } = self.resource_totals();
        let registered = self.agents.values().filter(|a| a.session().is_some());
        let frameworks = self.frameworks.values().filter(|f| !f.is_removed());
        allot::ClusterView {
            master_id: self.config.info.id.clone(),
            version: VERSION.to_owned(),
            started_at: self.started_at.as_secs_f64(),
            agents: count(registered.count()),
            frameworks: count(frameworks.count()),
            tasks_live: count(
                self.frameworks
                    .values()
                    .map(MasterFramework::tasks_live)
                    .sum(),
            ),
            offers_outstanding: count(self.offers.len()),
            total: resources_view(&total.to_resources()),
            allocated: resources_view(&allocated.to_resources()),
            offered: resources_view(&offered.to_resources()),
            recovering_agents: self.recovery.as_ref().map(|r| count(r.awaited())),
            recovering_until: self.recovery.as_ref().map(|r| r.until.as_secs_f64()),
        }
    }

    pub(super) fn agent_views(&self) -> Vec<allot::AgentView> {
        self.agents.values().map(|a| self.agent_view(a)).collect()
    }

    fn agent_view(&self, agent: &MasterAgent) -> allot::AgentView {
        let (state, since) = agent_state(agent);
        let n_live = agent
            .tasks
            .iter()
            .filter_map(|(framework, task)| self.frameworks.get(framework)?.tasks.get(task))
            .filter(|task| !task.is_terminal())
            .count();
        let window = agent.maintenance.window;
        allot::AgentView {
            id: agent.id.to_string(),
            hostname: agent.hostname.to_string(),
            url: agent.url.to_string(),
            state: state.to_owned(),
            since: since.as_secs_f64(),
            total: resources_view(&agent.total),
            allocated: resources_view(&agent.dedup_shared(&agent.allocated)),
            offered: resources_view(&agent.dedup_shared(&agent.offered)),
            free: resources_view(&agent.free()),
            attributes: agent.info.attributes.iter().map(print_attribute).collect(),
            tasks_live: count(n_live),
            version: agent.version.clone(),
            activity: Some(agent.activity(n_live).to_owned()),
            unavailable_from: window.map(|a| a.start.as_secs_f64()),
            unavailable_seconds: window.and_then(|a| a.duration).map(|d| d.as_secs_f64()),
            answers: answer_views(self.tables(), agent),
            domain: agent.domain().map(|domain| domain.to_string()),
            executors: self.executor_views(agent),
            certificate: agent.info.certificate.clone(),
            suspect: Some(self.is_suspect(agent)),
            reason: self
                .why_suspect(agent)
                .or_else(|| agent.disk_full().map(ToOwned::to_owned))
                .or_else(|| agent.rejected_copy(self.out.now)),
            host: agent.host.as_deref().cloned(),
            draining_since: agent.maintenance.drain.since.map(Timestamp::as_secs_f64),
            drain_deadline: agent.maintenance.drain.deadline.map(Timestamp::as_secs_f64),
        }
    }

    pub(super) fn agent_view_of(
        &self,
        id: &AgentId,
    ) -> Result<allot::AgentView, MasterRequestError> {
        let agent = self.agents.get(id);
        agent
            .map(|agent| self.agent_view(agent))
            .ok_or_else(|| MasterRequestError::NotFound(format!("agent {id} no longer exists")))
    }

    pub(super) fn framework_views(&self) -> Vec<allot::FrameworkView> {
        let present = self.frameworks.values().filter(|f| !f.is_removed());
        present.map(|f| self.framework_view(f)).collect()
    }

    fn framework_view(&self, framework: &MasterFramework) -> allot::FrameworkView {
        let (state, since) = framework_state(framework);
        let (allocated, offered) = framework.allocated_and_offered();
        allot::FrameworkView {
            id: framework.id.to_string(),
            name: framework.info.name.clone(),
            user: framework.info.user.clone(),
            roles: framework.roles.iter().map(ToString::to_string).collect(),
            state: state.to_owned(),
            since: since.as_secs_f64(),
            failover_timeout_seconds: framework.failover_timeout.as_secs_f64(),
            tasks_live: count(framework.tasks_live()),
            offers_outstanding: count(framework.offers.len()),
            allocated: resources_view(&allocated.to_resources()),
            offered: resources_view(&offered.to_resources()),
            webui_url: framework.info.webui_url.clone(),
            suppressed_roles: framework
                .suppressed
                .iter()
                .map(ToString::to_string)
                .collect(),
            dominant_share: self.allocator.framework_share(&framework.id).as_f64(),
            executors: Some(count(framework.n_executors)),
            principal: framework.info.principal.clone(),
        }
    }

    pub(super) fn role_views(&self) -> Vec<allot::RoleView> {
        #[derive(Default)]
        struct RoleTotals {
            frameworks: Vec<String>,
            allocated: ScalarTotals,
            offered: ScalarTotals,
        }
        let mut rows: BTreeMap<&Role, RoleTotals> = BTreeMap::new();
        for role in self.shares.weights.keys().chain(self.shares.quotas.keys()) {
            rows.entry(role).or_default();
        }
        for agent in self.agents.values() {
            for (_, lot, _) in agent.total.iter() {
                for reservation in lot.reservations() {
                    rows.entry(&reservation.role).or_default();
                }
            }
        }
        for framework in self.frameworks.values() {
            if !framework.is_removed() {
                for role in &framework.roles {
                    let row = rows.entry(role).or_default();
                    row.frameworks.push(framework.id.to_string());
                }
            }
            for (role, allocation) in &framework.role_allocations {
                if !allocation.allocated.is_empty() || !allocation.offered.is_empty() {
                    let row = rows.entry(role).or_default();
                    row.allocated.merge(&allocation.allocated);
                    row.offered.merge(&allocation.offered);
                }
            }
        }
        rows.into_iter()
            .map(|(role, row)| allot::RoleView {
                name: role.to_string(),
                weight: from_thousandths(self.allocator.weight(role)),
                frameworks: row.frameworks,
                allocated: resources_view(&row.allocated.to_resources()),
                offered: resources_view(&row.offered.to_resources()),
                dominant_share: self.allocator.role_share(role).as_f64(),
                guarantees: amounts_view(&self.allocator.quota(role).guarantees),
                limits: amounts_view(&self.allocator.quota(role).limits),
                consumed: amounts_view(&self.allocator.consumed(role)),
            })
            .collect()
    }

    /// The view of one role. An unused role gets a view with only its name and weight.
    pub(super) fn role_view(&self, role: &Role) -> allot::RoleView {
        let mut views = self.role_views().into_iter();
        views
            .find(|view| view.name == role.as_str())
            .unwrap_or_else(|| allot::RoleView {
                name: role.to_string(),
                weight: from_thousandths(self.allocator.weight(role)),
                ..Default::default()
            })
    }

    pub(super) fn task_views(
        &self,
        request: &allot::ListTasksRequest,
    ) -> Result<Vec<allot::TaskView>, MasterRequestError> {
        let filter = TaskListFilter::new(self, request)?;
        let mut rows = Vec::new();
        let mut ended = Vec::new();
        for framework in self.frameworks.values() {
            if !filter.framework(&framework.id) {
                continue;
            }
            for (id, task) in framework.tasks.iter() {
                if !filter.task(id, task.agent.as_str()) {
                    continue;
                }
                let view = self.task_view(framework, id, task);
                if !task.is_terminal() {
                    rows.push(view);
                } else if request.ended {
                    ended.push(view);
                }
            }
            if request.ended {
                ended.extend(filter.ended_views(
                    &framework.id,
                    &framework.info.name,
                    &framework.ended,
                ));
            }
            if rows.len() + ended.len() > ROWS_MAX {
                return Err(MasterRequestError::Exhausted(format!(
                    "more than {ROWS_MAX} tasks match; filter by framework, agent or task"
                )));
            }
        }
        if request.ended {
            for CompletedFramework {
                id,
                name,
                ended: tasks,
                ..
            } in &self.completed_frameworks
            {
                if filter.framework(id) {
                    ended.extend(filter.ended_views(id, name, tasks));
                }
            }
        }
        ended.sort_by(|a, b| b.since.total_cmp(&a.since));
        rows.append(&mut ended);
        rows.truncate(ROWS_MAX);
        Ok(rows)
    }

    pub(super) fn task_view(
        &self,
        framework: &MasterFramework,
        id: &TaskId,
        task: &MasterTask,
    ) -> allot::TaskView {
        let agent = self.agents.get(&task.agent);
        let status = task.status.as_deref();
        let exit = status.and_then(|s| s.exit.as_ref());
        allot::TaskView {
            id: id.to_string(),
            name: task.name.clone(),
            framework_id: framework.id.to_string(),
            framework_name: framework.info.name.clone(),
            agent_id: task.agent.to_string(),
            hostname: agent.map(|a| a.hostname.to_string()).unwrap_or_default(),
            agent_url: agent.map(|a| a.url.to_string()).unwrap_or_default(),
            state: task.state.as_str_name().to_owned(),
            since: task.since.as_secs_f64(),
            launched_at: task.launched_at.as_secs_f64(),
            resources: resources_view(&task.grant.resources),
            role: task.grant.role.to_string(),
            message: status.and_then(|s| s.message.clone()),
            reason: status
                .filter(|s| s.reason.is_some())
                .map(|s| s.reason().as_str_name().to_owned()),
            exit_code: exit.and_then(|e| e.code),
            exit_signal: exit.and_then(|e| e.signal),
            executor_id: task.executor.as_ref().map(ToString::to_string),
            owner: task.owner.as_deref().map(ToOwned::to_owned),
        }
    }

    /// The ids of the active and completed tasks that start with a prefix.
    fn task_ids_with_prefix(&self, prefix: &str) -> Vec<TaskId> {
        let mut ids = std::collections::BTreeSet::new();
        let Ok(from) = TaskId::parse(prefix) else {
            return Vec::new();
        };
        for framework in self.frameworks.values() {
            let live = framework.tasks.range(from.clone()..).map(|(id, _)| id);
            ids.extend(
                live.take_while(|id| id.as_str().starts_with(prefix))
                    .cloned(),
            );
            ids.extend(ended_ids_with_prefix(&framework.ended, prefix));
        }
        for completed in &self.completed_frameworks {
            ids.extend(ended_ids_with_prefix(&completed.ended, prefix));
        }
        ids.into_iter().collect()
    }

    pub(super) fn metrics(&self) -> MasterMetrics {
        let ClusterScalarTotals {
            total, allocated, ..
        } = self.resource_totals();
        let (n_kept, n_asked) = self.demand.n_kept_and_asked();
        let shared_gpus = self
            .agents
            .values()
            .map(|agent| agent.shared_gpus().len() as u64);
        let mut metrics = MasterMetrics {
            rooms_kept: n_kept as u64,
            tasks_asked_to_yield: n_asked as u64,
            gpus_shared: shared_gpus.sum(),
            uptime_secs: self.out.now.since(self.started_at).as_secs_f64(),
            counters: self.out.counters,
            outstanding_offers: u64::try_from(self.offers.len()).unwrap_or(u64::MAX),
            network: self.network.network_metrics(self.tables()),
            ..MasterMetrics::default()
        };
        for agent in self.agents.values() {
            let counter = match agent.state {
                AgentState::Registered { .. } => &mut metrics.agents_active,
                AgentState::Disconnected { .. } | AgentState::Recovering { .. } => {
                    &mut metrics.agents_inactive
                }
                AgentState::Unreachable { .. } => &mut metrics.agents_unreachable,
            };
            *counter += 1;
            let is_deactivated = agent.maintenance.activity != Activity::Active;
            metrics.agents_deactivated += u64::from(is_deactivated && agent.session().is_some());
            let (revocable_total, revocable_used) = &mut metrics.revocable_cpus;
            *revocable_total += agent.capacity().revocable_cpus().as_f64();
            *revocable_used += agent.allocated.revocable_cpus().as_f64();
            metrics.operations += agent.operations.len() as u64;
        }
        let live = [
            (TaskState::TaskStaging, "staging"),
            (TaskState::TaskStarting, "starting"),
            (TaskState::TaskRunning, "running"),
            (TaskState::TaskKilling, "killing"),
            (TaskState::TaskUnreachable, "unreachable"),
        ];
        let mut by_state: BTreeMap<i32, u64> = BTreeMap::new();
        for framework in self.frameworks.values() {
            match framework.state {
                FrameworkState::Connected { .. } => metrics.frameworks_active += 1,
                FrameworkState::Disconnected { .. } | FrameworkState::Recovered { .. } => {
                    metrics.frameworks_inactive += 1;
                }
                FrameworkState::Removed { .. } => {}
            }
            for task in framework.tasks.values() {
                *by_state.entry(task.state.into()).or_default() += 1;
            }
        }
        metrics.tasks = live
            .into_iter()
            .map(|(state, name)| (name, by_state.get(&state.into()).copied().unwrap_or(0)))
            .collect();
        metrics.resources = total
            .to_resources()
            .scalars()
            .map(|(name, amount)| {
                let used = from_thousandths(allocated.get(name));
                (name.as_str().to_owned(), amount.as_f64(), used)
            })
            .collect();
        metrics
    }
}

/// Converts an amount in thousandths to whole units.
fn from_thousandths(amount: u64) -> f64 {
    allotment_types::Fixed::from_thousandths(amount).as_f64()
}

fn ended_ids_with_prefix<'a>(
    ended: impl IntoIterator<Item = &'a EndedTask>,
    prefix: &str,
) -> impl Iterator<Item = TaskId> {
    ended
        .into_iter()
        .filter(move |task| task.id.as_str().starts_with(prefix))
        .map(|task| task.id.clone())
}

/// The filter of a task listing.
struct TaskListFilter<'a> {
    framework: Option<&'a str>,
    agent: Option<&'a str>,
    task: Option<String>,
}

impl<'a> TaskListFilter<'a> {
    fn new(
        core: &MasterCore,
        request: &'a allot::ListTasksRequest,
    ) -> Result<Self, MasterRequestError> {
        let task = match request.task_id.as_deref() {
            None => None,
            Some(requested) => {
                let ids = core.task_ids_with_prefix(requested);
                match ids.as_slice() {
                    [only] => Some(only.to_string()),
                    [first, second, ..] if first.as_str() != requested => {
                        return Err(MasterRequestError::Invalid(format!(
                            "{} task ids start with {requested:?}, for example {first} and {second}; \
                             use a longer prefix",
                            ids.len()
                        )));
                    }
                    // An exact match sorts before the longer ids that start with it.
                    _ => Some(requested.to_owned()),
                }
            }
        };
        Ok(Self {
            framework: request.framework_id.as_deref(),
            agent: request.agent_id.as_deref(),
            task,
        })
    }

    fn framework(&self, id: &FrameworkId) -> bool {
        self.framework.is_none_or(|wanted| wanted == id.as_str())
    }

    fn task(&self, id: &TaskId, agent: &str) -> bool {
        self.agent.is_none_or(|wanted| wanted == agent)
            && self
                .task
                .as_deref()
                .is_none_or(|wanted| wanted == id.as_str())
    }

    fn ended_views(
        &self,
        framework: &FrameworkId,
        framework_name: &str,
        tasks: impl IntoIterator<Item = &'a EndedTask>,
    ) -> Vec<allot::TaskView> {
        tasks
            .into_iter()
            .filter(|task| self.task(&task.id, task.agent.as_str()))
            .map(|task| ended_view(framework, framework_name, task))
            .collect()
    }
}

pub(super) fn ended_view(
    framework: &FrameworkId,
    framework_name: &str,
    task: &EndedTask,
) -> allot::TaskView {
    allot::TaskView {
        id: task.id.to_string(),
        name: task.name.clone(),
        framework_id: framework.to_string(),
        framework_name: framework_name.to_owned(),
        agent_id: task.agent.to_string(),
        hostname: task.hostname.to_string(),
        agent_url: task.agent_url.to_string(),
        state: task.state.as_str_name().to_owned(),
        since: task.since.as_secs_f64(),
        launched_at: task.launched_at.as_secs_f64(),
        resources: resources_view(&task.grant.resources),
        role: task.grant.role.to_string(),
        message: task.message.clone(),
        reason: task.reason.map(|r| r.as_str_name().to_owned()),
        exit_code: task.exit.as_ref().and_then(|e| e.code),
        exit_signal: task.exit.as_ref().and_then(|e| e.signal),
        executor_id: task.executor.as_ref().map(ToString::to_string),
        owner: task.owner.as_deref().map(ToOwned::to_owned),
    }
}

/// Keeps only the scalar resources, as sums over agents do.
pub(super) fn only_scalars(resources: &Resources) -> Resources {
    let mut totals = ScalarTotals::default();
    totals.add(resources);
    totals.to_resources()
}
