//! Keeps tasks' endpoints current.
//!
//! A plain task becomes a [`Member`] only after it has run for a second, and only while an agent is
//! subscribed. Until then it costs one entry in a queue.

use std::collections::VecDeque;
use std::time::Duration;

use allotment_proto::mesos::TaskState;
use allotment_proto::{allot, details, mesos};
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::super::Core;
use super::super::agents::agent::Agent;
use super::super::out::About;
use super::super::tasks::task::Task;
use super::member::{Member, Stage};
use super::spec::{Described, Spec};
use super::{PROBLEM_EVENT, TaskKey, endpoint, peers};

/// How long a plain task runs before it gets a name.
const SLOW_DELAY: Duration = Duration::from_secs(1);
/// The least time between two batches of plain tasks.
const SLOW_INTERVAL: Duration = Duration::from_millis(500);
/// A table of this size takes no more plain tasks, so that a snapshot fits an agent's outbox.
pub(super) const PLAIN_ENDPOINTS_MAX: usize = 100_000;
/// The most task ids in one readiness call, and the most that are kept for unknown tasks.
const VERDICTS_MAX: usize = 100_000;

/// Plain tasks that have started or ended, oldest first.
#[derive(Debug, Default)]
pub(super) struct SlowLane {
    queue: VecDeque<(Timestamp, TaskKey)>,
    ran_at: Timestamp,
}

impl SlowLane {
    fn push(&mut self, now: Timestamp, key: TaskKey) {
        self.queue.push_back((now + SLOW_DELAY, key));
    }

    pub(super) fn next_run(&self) -> Option<Timestamp> {
        let (due, _) = self.queue.front()?;
        Some((self.ran_at + SLOW_INTERVAL).max(*due))
    }
}

/// A task as its agent reports it, or as the master remembers it.
fn described<'a>(task: &'a Task, details: &'a mesos::Task, agent: &'a Agent) -> Described<'a> {
    let executor = (task.executor.clone())
        .and_then(|id| agent.executors.get(&(task.grant.framework.clone(), id)));
    Described {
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

impl Member {
    /// The member for a task that is being launched. `None` if the task is plain.
    pub(in super::super) fn of_launch(
        id: &TaskId,
        task: &Task,
        info: &mesos::TaskInfo,
    ) -> Option<Box<Self>> {
        let executor = info.executor.as_ref().and_then(|e| e.container.as_ref());
        let described = Described {
            name: &info.name,
            labels: info.labels.as_ref(),
            discovery: info.discovery.as_deref(),
            containers: [info.container.as_deref(), executor],
            has_health_check: info.health_check.is_some(),
            resources: &task.grant.resources,
        };
        (!described.is_plain()).then(|| {
            let key = (task.grant.framework.clone(), id.clone());
            Box::new(Self::new(&key, Spec::new(&described)))
        })
    }
}

impl Core {
    /// Reads the status of a member.
    pub(in super::super) fn observe_status(
        &mut self,
        id: &FrameworkId,
        task_id: &TaskId,
        status: &mesos::TaskStatus,
    ) {
        if let Some(task) = self
            .frameworks
            .get_mut(id)
            .and_then(|f| f.tasks.get_mut(task_id))
            && let (Some(member), Some(agent)) = (&mut task.member, self.agents.get(&task.agent))
        {
            member.observe(status, peers::addresses(agent, &self.network.subnets));
            self.refresh_endpoint(id, task_id);
        }
    }

    /// A task that is no member is running.
    pub(in super::super) fn name_later(&mut self, id: &FrameworkId, task_id: &TaskId) {
        if self.network.declared.has_task(id, task_id) {
            self.require_member(&(id.clone(), task_id.clone()));
        } else if self.network.table.is_watched() {
            self.network
                .slow_lane
                .push(self.out.now, (id.clone(), task_id.clone()));
        }
    }

    pub(in super::super) fn on_latest_status(
        &mut self,
        agent: &AgentId,
        latest: &allot::LatestStatus,
    ) {
        let framework = FrameworkId::try_from(&latest.framework_id);
        if let (Ok(id), Ok(task_id)) = (framework, TaskId::try_from(&latest.status.task_id))
            && let Some(task) =
                (self.frameworks.get_mut(&id)).and_then(|f| f.tasks.get_mut(&task_id))
            && task.agent == *agent
        {
            task.note_lifecycle(&latest.status);
            self.observe_status(&id, &task_id, &latest.status);
        }
    }

    /// An agent has registered with this task and these details. Its executors are known.
    pub(in super::super) fn on_task_reported(
        &mut self,
        agent: &AgentId,
        key: &TaskKey,
        details: &[u8],
    ) {
        let task = self
            .frameworks
            .get(&key.0)
            .and_then(|f| f.tasks.get(&key.1));
        if !task.is_some_and(|task| task.agent == *agent && task.holds) {
            return;
        }
        let details = details::decode(details);
        let verdict = self.network.early_verdicts.remove(key);
        // Subscribers drop the agent's stale endpoints with this batch, so plain tasks cannot wait.
        let is_needed = verdict.is_some()
            || self.network.declared.has_task(&key.0, &key.1)
            || self.has_room_for_plain() && self.network.table.is_watched();
        if let Some(member) = self.member(key, Some(&details), is_needed) {
            member.verdict = verdict.or(member.verdict);
            match details.statuses.last() {
                Some(status) => self.observe_status(&key.0, &key.1, status),
                None => self.refresh_endpoint(&key.0, &key.1),
            }
        }
    }

    /// The member of a task. One is created if the task is not plain, or if it `is_needed` anyway.
    fn member(
        &mut self,
        key: &TaskKey,
        details: Option<&mesos::Task>,
        is_needed: bool,
    ) -> Option<&mut Member> {
        let task = self.frameworks.get_mut(&key.0)?.tasks.get_mut(&key.1)?;
        if task.member.is_none() {
            let kept;
            let details = match details {
                Some(details) => details,
                None => {
                    kept = details::decode(&task.details);
                    &kept
                }
            };
            let described = described(task, details, self.agents.get(&task.agent)?);
            if is_needed || !described.is_plain() {
                let mut member = Member::new(key, Spec::new(&described));
                member.is_recovered = true;
                task.member = Some(Box::new(member));
            }
        }
        task.member.as_deref_mut()
    }

    /// Makes a plain task a member at once, because it is a declared endpoint.
    pub(super) fn require_member(&mut self, key: &TaskKey) {
        let framework = self.frameworks.get(&key.0);
        let task = framework.and_then(|framework| framework.tasks.get(&key.1));
        if task.is_some_and(|task| task.member.is_none() && task.holds) {
            self.member(key, None, true);
            self.refresh_endpoint(&key.0, &key.1);
        }
    }

    fn has_room_for_plain(&self) -> bool {
        self.network.table.n_endpoints() < PLAIN_ENDPOINTS_MAX
    }

    fn add_plain_task(&mut self, key: &TaskKey) {
        let task = self
            .frameworks
            .get(&key.0)
            .and_then(|f| f.tasks.get(&key.1));
        let is_waiting =
            |task: &Task| task.member.is_none() && task.state == TaskState::TaskRunning;
        if task.is_some_and(is_waiting) && self.has_room_for_plain() {
            self.member(key, None, true);
            self.refresh_endpoint(&key.0, &key.1);
        }
    }

    /// Adds the plain tasks that started while no agent was subscribed.
    pub(super) fn add_plain_tasks(&mut self) {
        let tasks = self.agents.values().flat_map(|agent| &agent.tasks);
        for key in Vec::from_iter(tasks.cloned()) {
            self.add_plain_task(&key);
        }
    }

    pub(super) fn run_slow_lane(&mut self) {
        let (lane, now) = (&mut self.network.slow_lane, self.out.now);
        if lane.next_run().is_none_or(|at| at > now) {
            return;
        }
        lane.ran_at = now;
        let n_due = lane.queue.partition_point(|(due, _)| *due <= now);
        for (_, key) in Vec::from_iter(lane.queue.drain(..n_due)) {
            self.add_plain_task(&key);
        }
        self.network.table.catch_up();
    }

    /// `Call.readiness`. A task may have ended meanwhile, so unknown ids are no error.
    pub(in super::super) fn on_readiness(
        &mut self,
        id: &FrameworkId,
        readiness: &allot::Readiness,
    ) -> Result<(), String> {
        let count = readiness.ready.len() + readiness.not_ready.len();
        if count > VERDICTS_MAX {
            return Err(format!(
                "`readiness` has {count} task ids; send at most {VERDICTS_MAX} in one call"
            ));
        }
        let mut verdicts = Vec::with_capacity(count);
        for (ids, is_ready) in [(&readiness.ready, true), (&readiness.not_ready, false)] {
            for task in ids {
                let task = TaskId::parse(task).map_err(|error| format!("`readiness`: {error}"))?;
                verdicts.push(((id.clone(), task), is_ready));
            }
        }
        for (key, is_ready) in verdicts {
            if let Some(member) = self.member(&key, None, true) {
                member.verdict = Some(is_ready);
                self.refresh_endpoint(&key.0, &key.1);
                continue;
            }
            let early = &mut self.network.early_verdicts;
            if early.contains_key(&key)
                || !self.network.awaited.is_empty() && early.len() < VERDICTS_MAX
            {
                early.insert(key, is_ready);
            }
        }
        Ok(())
    }

    /// Asks again for all that a member's labels name.
    pub(super) fn rejoin(&mut self, id: &FrameworkId, task_id: &TaskId) {
        let task = self
            .frameworks
            .get_mut(id)
            .and_then(|f| f.tasks.get_mut(task_id));
        if let Some(member) = task.and_then(|task| task.member.as_mut()) {
            member.leave(&(id.clone(), task_id.clone()), &mut self.network.services);
            self.refresh_endpoint(id, task_id);
        }
    }

    /// Derives a member's services and row from its task's state. Does nothing for other tasks.
    pub(in super::super) fn refresh_endpoint(&mut self, id: &FrameworkId, task_id: &TaskId) {
        let Some(task) = self
            .frameworks
            .get_mut(id)
            .and_then(|f| f.tasks.get_mut(task_id))
        else {
            return;
        };
        let Some(mut member) = task.member.take() else {
            return;
        };
        let (network, now) = (&mut self.network, self.out.now);
        let key = (id.clone(), task_id.clone());
        member.advance(task.state);
        member.is_probed_ready = task.newest.as_ref().map(|own| own.lifecycle.ready());
        let is_live = task.holds && member.stage != Stage::Ended;
        if !is_live {
            member.leave(&key, &mut network.services);
            network.troubled.remove(&key);
        } else if member.memberships.is_none() {
            let role = task.grant.role.as_str();
            let problems = member.join((&key, role), &network.domains, &mut network.services);
            for problem in problems.iter().filter(|p| !member.problems.contains(p)) {
                let about = About {
                    agent: Some(&task.agent),
                    framework: Some(id),
                    task: Some(task_id),
                };
                self.out.publish(
                    PROBLEM_EVENT,
                    about,
                    format!("task {task_id}: {}", problem.message),
                );
            }
            match problems.is_empty() {
                true => network.troubled.remove(&key),
                false => network.troubled.insert(key.clone()),
            };
            member.problems = problems;
        }
        let row = (is_live && member.stage >= Stage::Running).then(|| {
            endpoint::row(
                task,
                &member,
                &network.domains.owned_by(id),
                &network.services,
            )
        });
        let serves =
            |row: &allot::NetworkEndpoint| row.ready != Some(false) && !row.backends.is_empty();
        if row.as_ref().is_some_and(serves) {
            member.withdrawal = None;
        } else if network.table.endpoint(&member.id).is_some_and(serves) {
            member.withdrawal = Some(network.feed.withdrawal(now));
        }
        if row.is_some() || !member.spec.is_plain {
            network.table.set_endpoint(&member.id, row);
        } else if network.table.remove_endpoint_lazily(&member.id) {
            network.slow_lane.push(now, key.clone());
        }
        task.member = Some(member);
        self.refresh_declared(&key);
    }
}
