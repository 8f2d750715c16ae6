//! Keeps tasks' endpoints current.
//!
//! A plain task becomes a [`NetworkMember`] only after it has run for a second, and only while an
//! agent is subscribed. Until then it costs one entry in a queue.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_proto::mesos::TaskState;
use allotment_proto::{allot, details, mesos};
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::super::agents::agent::MasterAgent;
use super::super::tables::ClusterTables;
use super::super::tasks::task::MasterTask;
use super::MasterNetworkState;
use super::error::ReadinessReportError;
use super::member::{NetworkMember, NetworkMemberStage};
use super::spec::{TaskNetworkDescription, TaskNetworkSpec};
use super::{NetworkAction, NetworkTaskKey, endpoint, peers};

/// How long a plain task runs before it gets a name.
const PLAIN_TASK_DELAY: Duration = Duration::from_secs(1);
/// The minimum interval between two batches of plain tasks.
const PLAIN_TASK_INTERVAL: Duration = Duration::from_millis(500);
/// The most rows times agents of one such batch. Further tasks wait, so that the start of many jobs
/// on a large cluster leaves the leader time to launch them.
const PLAIN_BATCH_COPIES_MAX: usize = 50_000;
/// A table of this size takes no more plain tasks, so that a snapshot fits an agent's outbox.
const PLAIN_ENDPOINTS_MAX: usize = 100_000;
/// Every agent gets every row, so the limit also applies to rows times agents. This many are
/// several gigabytes, which a new leader must send again.
const PLAIN_COPIES_MAX: usize = 20_000_000;
/// The maximum number of task ids in one readiness call, and of readiness decisions kept for
/// unknown tasks.
const READINESS_IDS_MAX: usize = 100_000;

/// Plain tasks that have started or ended, oldest first.
#[derive(Debug, Default)]
pub(super) struct PlainTaskQueue {
    queue: VecDeque<(Timestamp, NetworkTaskKey)>,
    ran_at: Timestamp,
}

impl PlainTaskQueue {
    fn push(&mut self, now: Timestamp, key: NetworkTaskKey) {
        self.queue.push_back((now + PLAIN_TASK_DELAY, key));
    }

    pub(super) fn next_run(&self) -> Option<Timestamp> {
        let (due, _) = self.queue.front()?;
        Some((self.ran_at + PLAIN_TASK_INTERVAL).max(*due))
    }
}

/// The number of endpoints at which the table of a cluster takes no more plain tasks.
pub(super) fn plain_endpoints_max(n_agents: usize) -> usize {
    PLAIN_ENDPOINTS_MAX.min(PLAIN_COPIES_MAX / n_agents.max(1))
}

/// Describes a task from its agent's report, or from the master's stored details.
fn describe_task<'a>(
    task: &'a MasterTask,
    details: &'a mesos::Task,
    agent: &'a MasterAgent,
) -> TaskNetworkDescription<'a> {
    let executor = (task.executor.clone())
        .and_then(|id| agent.executors.get(&(task.grant.framework.clone(), id)));
    TaskNetworkDescription {
        name: &task.name,
        labels: details.labels.as_ref(),
        discovery: details.discovery.as_deref(),
        containers: [
            details.container.as_deref(),
            executor.and_then(|e| e.info.container.as_ref()),
        ],
        has_health_check: details.health_check.is_some(),
        resources: &task.grant.resources,
    }
}

impl NetworkMember {
    /// The member for a task that is being launched. `None` if the task is plain.
    fn for_launch(id: &TaskId, task: &MasterTask, info: &mesos::TaskInfo) -> Option<Box<Self>> {
        let executor = info.executor.as_ref().and_then(|e| e.container.as_ref());
        let description = TaskNetworkDescription {
            name: &info.name,
            labels: info.labels.as_ref(),
            discovery: info.discovery.as_deref(),
            containers: [info.container.as_deref(), executor],
            has_health_check: info.health_check.is_some(),
            resources: &task.grant.resources,
        };
        (!description.is_plain()).then(|| {
            let key = (task.grant.framework.clone(), id.clone());
            Box::new(Self::new(&key, TaskNetworkSpec::new(&description)))
        })
    }
}

impl MasterNetworkState {
    /// Whether a task has a [`NetworkMember`]. A plain task has none at first.
    pub(in super::super) fn is_member(&self, id: &FrameworkId, task_id: &TaskId) -> bool {
        self.members.get(id, task_id).is_some()
    }

    /// A task was added to its framework. It becomes a member at once, unless it is plain.
    pub(in super::super) fn on_task_launched(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        task_id: &TaskId,
        info: &mesos::TaskInfo,
    ) {
        let task = cluster.task(id, task_id);
        if let Some(member) = task.and_then(|task| NetworkMember::for_launch(task_id, task, info)) {
            self.members.insert((id.clone(), task_id.clone()), member);
            self.refresh_endpoint(cluster, id, task_id);
        }
    }

    /// A task was removed from its framework, after its resources were released.
    pub(in super::super) fn on_task_forgotten(&mut self, id: &FrameworkId, task_id: &TaskId) {
        self.members.remove(id, task_id);
    }

    /// Reads the status of a member.
    pub(in super::super) fn observe_status(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        task_id: &TaskId,
        status: &mesos::TaskStatus,
    ) {
        if let Some(member) = self.members.get_mut(id, task_id)
            && let Some(task) = cluster.task(id, task_id)
            && let Some(agent) = cluster.agents.get(&task.agent)
        {
            member.observe(status, peers::addresses(agent, &self.subnets));
            self.refresh_endpoint(cluster, id, task_id);
        }
    }

    /// Adds a running task that is not yet a member: immediately if it is a declared endpoint,
    /// otherwise after a delay if an agent is subscribed.
    pub(in super::super) fn schedule_task_naming(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        task_id: &TaskId,
    ) {
        if self.declared.has_task(id, task_id) {
            self.require_member(cluster, &(id.clone(), task_id.clone()));
        } else if self.table.is_watched() {
            self.plain_task_queue
                .push(cluster.now, (id.clone(), task_id.clone()));
        }
    }

    /// An agent has registered with this task and these details. Its executors are known.
    pub(in super::super) fn on_task_reported(
        &mut self,
        cluster: ClusterTables<'_>,
        agent: &AgentId,
        key: &NetworkTaskKey,
        details: &[u8],
    ) {
        let task = cluster.task(&key.0, &key.1);
        if !task.is_some_and(|task| task.agent == *agent && task.holds_resources) {
            return;
        }
        let details = details::decode(details);
        let verdict = self.early_readiness.remove(key);
        // Subscribers drop the agent's stale endpoints with this batch, so plain tasks cannot wait.
        let is_needed = verdict.is_some()
            || self.declared.has_task(&key.0, &key.1)
            || self.has_room_for_plain(cluster) && self.table.is_watched();
        if let Some(member) = self.get_or_create_member(cluster, key, Some(&details), is_needed) {
            member.framework_readiness = verdict.or(member.framework_readiness);
            match details.statuses.last() {
                Some(status) => self.observe_status(cluster, &key.0, &key.1, status),
                None => self.refresh_endpoint(cluster, &key.0, &key.1),
            }
        }
    }

    /// The member of a task. One is created if the task is not plain, or if it `is_needed` anyway.
    fn get_or_create_member(
        &mut self,
        cluster: ClusterTables<'_>,
        key: &NetworkTaskKey,
        details: Option<&mesos::Task>,
        is_needed: bool,
    ) -> Option<&mut NetworkMember> {
        let task = cluster.task(&key.0, &key.1)?;
        if !self.is_member(&key.0, &key.1) {
            let stored;
            let details = match details {
                Some(details) => details,
                None => {
                    stored = details::decode(&task.details);
                    &stored
                }
            };
            let description = describe_task(task, details, cluster.agents.get(&task.agent)?);
            if is_needed || !description.is_plain() {
                let mut member = NetworkMember::new(key, TaskNetworkSpec::new(&description));
                member.is_recovered = true;
                self.members.insert(key.clone(), Box::new(member));
            }
        }
        self.members.get_mut(&key.0, &key.1)
    }

    /// Makes a plain task a member at once, because it is a declared endpoint.
    pub(super) fn require_member(&mut self, cluster: ClusterTables<'_>, key: &NetworkTaskKey) {
        let task = cluster.task(&key.0, &key.1);
        if task.is_some_and(|task| task.holds_resources) && !self.is_member(&key.0, &key.1) {
            self.get_or_create_member(cluster, key, None, true);
            self.refresh_endpoint(cluster, &key.0, &key.1);
        }
    }

    fn has_room_for_plain(&self, cluster: ClusterTables<'_>) -> bool {
        self.table.n_endpoints() < plain_endpoints_max(cluster.agents.len())
    }

    fn add_plain_task(&mut self, cluster: ClusterTables<'_>, key: &NetworkTaskKey) {
        if !self.has_room_for_plain(cluster) {
            return;
        }
        let task = cluster.task(&key.0, &key.1);
        let is_waiting = |task: &MasterTask| {
            task.state == TaskState::TaskRunning && !self.is_member(&key.0, &key.1)
        };
        if task.is_some_and(is_waiting) {
            self.get_or_create_member(cluster, key, None, true);
            self.refresh_endpoint(cluster, &key.0, &key.1);
        }
    }

    /// Adds the plain tasks that started while no agent was subscribed.
    pub(super) fn add_plain_tasks(&mut self, cluster: ClusterTables<'_>) {
        let tasks = cluster.agents.values().flat_map(|agent| &agent.tasks);
        for key in Vec::from_iter(tasks.cloned()) {
            self.add_plain_task(cluster, &key);
        }
    }

    pub(super) fn run_plain_task_queue(&mut self, cluster: ClusterTables<'_>) {
        let (plain_tasks, now) = (&mut self.plain_task_queue, cluster.now);
        if plain_tasks.next_run().is_none_or(|at| at > now) {
            return;
        }
        plain_tasks.ran_at = now;
        let n_new_max = PLAIN_BATCH_COPIES_MAX.div_ceil(self.feed.n_subscribers().max(1));
        let full_at = self.table.n_endpoints() + n_new_max;
        while self.table.n_endpoints() < full_at
            && (self.plain_task_queue.queue.front()).is_some_and(|(due, _)| *due <= now)
            && let Some((_, key)) = self.plain_task_queue.queue.pop_front()
        {
            self.add_plain_task(cluster, &key);
        }
        self.table.flush_lazy_removals();
    }

    /// Handles `Call.readiness`, in which a framework marks its tasks as ready or not. A task may
    /// have ended meanwhile, so unknown ids are no error.
    pub(in super::super) fn on_readiness(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        readiness: &allot::Readiness,
    ) -> Result<(), ReadinessReportError> {
        let count = readiness.ready.len() + readiness.not_ready.len();
        if count > READINESS_IDS_MAX {
            return Err(ReadinessReportError::TooManyTasks {
                count,
                limit: READINESS_IDS_MAX,
            });
        }
        let mut verdicts = Vec::with_capacity(count);
        for (ids, is_ready) in [(&readiness.ready, true), (&readiness.not_ready, false)] {
            for task in ids {
                let task = TaskId::parse(task)
                    .map_err(|error| ReadinessReportError::InvalidTaskId { error })?;
                verdicts.push(((id.clone(), task), is_ready));
            }
        }
        for (key, is_ready) in verdicts {
            if let Some(member) = self.get_or_create_member(cluster, &key, None, true) {
                member.framework_readiness = Some(is_ready);
                self.refresh_endpoint(cluster, &key.0, &key.1);
                continue;
            }
            let early = &mut self.early_readiness;
            if early.contains_key(&key)
                || !self.awaited_agents.is_empty() && early.len() < READINESS_IDS_MAX
            {
                early.insert(key, is_ready);
            }
        }
        Ok(())
    }

    /// Makes a member leave its services and request everything in its labels again.
    pub(super) fn rejoin(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        task_id: &TaskId,
    ) {
        if let Some(member) = self.members.get_mut(id, task_id) {
            member.leave(&(id.clone(), task_id.clone()), &mut self.services);
            self.refresh_endpoint(cluster, id, task_id);
        }
    }

    /// Derives a member's services and row from its task's state. Does nothing for other tasks.
    pub(in super::super) fn refresh_endpoint(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        task_id: &TaskId,
    ) {
        let Some(member) = self.members.get_mut(id, task_id) else {
            return;
        };
        let Some(task) = cluster.task(id, task_id) else {
            return;
        };
        let now = cluster.now;
        let key = (id.clone(), task_id.clone());
        member.advance(task.state);
        member.is_probed_ready = task
            .latest_lifecycle
            .as_ref()
            .map(|extension| extension.lifecycle.ready());
        let is_live = task.holds_resources && member.stage != NetworkMemberStage::Ended;
        if !is_live {
            member.leave(&key, &mut self.services);
            self.tasks_with_problems.remove(&key);
        } else if member.memberships.is_none() {
            let role = task.grant.role.as_str();
            let problems = member.join((&key, role), &self.domains, &mut self.services);
            for problem in problems.iter().filter(|p| !member.problems.contains(p)) {
                self.actions.push_back(NetworkAction::PublishProblem {
                    agent: Some(task.agent.clone()),
                    task: Some(key.clone()),
                    message: format!("task {task_id}: {}", problem.message),
                });
            }
            match problems.is_empty() {
                true => self.tasks_with_problems.remove(&key),
                false => self.tasks_with_problems.insert(key.clone()),
            };
            member.problems = problems;
        }
        let row = (is_live && member.stage >= NetworkMemberStage::Running)
            .then(|| endpoint::row(task, member, &self.domains.owned_by(id), &self.services));
        let serves =
            |row: &allot::NetworkEndpoint| row.ready != Some(false) && !row.backends.is_empty();
        if row.as_ref().is_some_and(serves) {
            member.withdrawal = None;
        } else if self.table.endpoint(&member.id).is_some_and(serves) {
            member.withdrawal = Some(self.feed.withdrawal(now));
        }
        if row.is_some() || !member.spec.is_plain {
            self.table.set_endpoint(&member.id, row);
        } else if self.table.remove_endpoint_lazily(&member.id) {
            self.plain_task_queue.push(now, key.clone());
        }

        self.refresh_declared(cluster, &key);
    }
}
