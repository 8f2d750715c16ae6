//! Tasks that are sent ahead: they wait for the resources of a task of their framework.
//!
//! When that task ends, its resources pass on without an offer, unless any other framework wants
//! offers. A waiting task holds nothing and is unknown to the rest of the master. It is soft state,
//! like an ACCEPT in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_allocator::{Grant, Recovery};
use allotment_proto::convert::resources_from_wire;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{TaskInfo, TaskState};
use allotment_types::{AgentId, FrameworkId, Resources, Role, TaskId, Timestamp};
use prost::Message as _;

use super::super::MasterCore;
use super::super::agents::gpus::gpus_of;
use super::super::frameworks::accept::AcceptedResources;
use super::super::timers::MasterTimer;
use super::task::master_status;

/// How long a task waits. A long predecessor must not keep it from agents that become free.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// The most tasks of one framework that wait on one agent.
const TASKS_MAX: usize = 256;
/// The largest description of a waiting task, in bytes.
const LEN_MAX: usize = 64 << 10;

/// The waiting tasks by framework and agent, oldest first.
pub(in super::super) type TasksAhead =
    BTreeMap<FrameworkId, BTreeMap<AgentId, VecDeque<TaskAhead>>>;

#[derive(Debug)]
pub(in super::super) struct TaskAhead {
    role: Role,
    resources: Resources,
    expires: Timestamp,
    info: TaskInfo,
}

/// Why a task that was sent ahead is returned to its framework.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(in super::super) enum ReturnCause {
    #[error("no task with its resources ended within {WAIT_MAX:?}")]
    Expired,
    #[error("another framework wants offers")]
    Contended,
    #[error("its framework revived offers, reconciled, killed a task or changed its roles")]
    Recalled,
    #[error("{TASKS_MAX} tasks already wait on the agent")]
    Full,
    #[error(
        "it is larger than {LEN_MAX} bytes, or its resources are invalid or include GPUs, revocable cores or shared volumes"
    )]
    Unsupported,
}

impl MasterCore {
    /// Lets the tasks of an ACCEPT wait on its agent.
    pub(in super::super) fn queue_ahead(
        &mut self,
        id: &FrameworkId,
        accepted: &AcceptedResources,
        tasks: Vec<TaskInfo>,
    ) {
        if tasks.is_empty() {
            return;
        }
        let (agent, expires) = (&accepted.agent, self.out.now + WAIT_MAX);
        let is_contended = self.is_contended(id);
        self.timers.set(
            expires,
            MasterTimer::AheadExpired(id.clone(), agent.clone()),
        );
        for info in tasks {
            let queue = self.ahead.entry(id.clone()).or_default();
            let queue = queue.entry(agent.clone()).or_default();
            let resources = resources_from_wire(&info.resources).ok();
            let cause = match resources.filter(is_plain) {
                _ if is_contended => ReturnCause::Contended,
                _ if queue.len() == TASKS_MAX => ReturnCause::Full,
                Some(resources) if info.encoded_len() <= LEN_MAX => {
                    let role = accepted.role.clone();
                    queue.push_back(TaskAhead {
                        role,
                        resources,
                        expires,
                        info,
                    });
                    continue;
                }
                _ => ReturnCause::Unsupported,
            };
            self.return_task(id, agent, info, cause);
        }
    }

    /// Releases the resources of a task that has ended, or launches the next task on them.
    pub(super) fn release_or_hand_over(&mut self, id: &FrameworkId, task: &TaskId) {
        let Some((agent, next)) = self.take_successor(id, task) else {
            return self.release_task(id, task);
        };
        self.release_task_to(id, task, ReleaseTarget::Successor);
        let mut accepted = AcceptedResources::handed_over(agent, next.role, next.resources);
        self.launch(id, &mut accepted, vec![next.info]);
        if !accepted.remaining.is_empty() {
            // The successor was rejected.
            let rest = Grant {
                framework: id.clone(),
                role: accepted.role,
                resources: accepted.remaining,
            };
            self.recover_resources(&accepted.agent, &rest, Recovery::Ended);
        }
    }

    fn take_successor(&mut self, id: &FrameworkId, task: &TaskId) -> Option<(AgentId, TaskAhead)> {
        let queues = self.ahead.get(id)?;
        let framework = self
            .frameworks
            .get(id)
            .filter(|it| it.conn().is_some() && !it.is_removed())?;
        // The resources of a killed task may be promised to other work.
        let task =
            (framework.tasks.get(task)).filter(|it| it.holds_resources && it.kill.is_none())?;
        let next = queues.get(&task.agent)?.front()?;
        let agent = self
            .agents
            .get(&task.agent)
            .filter(|it| it.is_offerable())?;
        if next.role != task.grant.role || next.resources != task.grant.resources {
            return None;
        }
        if self.is_contended(id) {
            self.recall_ahead(id, ReturnCause::Contended);
            return None;
        }
        let next = self.ahead.get_mut(id)?.get_mut(&agent.id)?.pop_front()?;
        Some((agent.id.clone(), next))
    }

    /// Whether the allocator could offer released resources to a framework other than this one.
    fn is_contended(&self, id: &FrameworkId) -> bool {
        self.frameworks.iter().any(|(other_id, other)| {
            other_id != id && other.conn().is_some() && !other.roles.is_subset(&other.suppressed)
        })
    }

    /// Returns all waiting tasks of a framework.
    pub(in super::super) fn recall_ahead(&mut self, id: &FrameworkId, cause: ReturnCause) {
        for (agent, queue) in self.ahead.remove(id).into_iter().flatten() {
            for task in queue {
                self.return_task(id, &agent, task.info, cause);
            }
        }
    }

    pub(in super::super) fn on_ahead_expired(&mut self, id: &FrameworkId, agent: &AgentId) {
        let Some(queues) = self.ahead.get_mut(id) else {
            return;
        };
        let mut queue = queues.remove(agent).unwrap_or_default();
        let later = queue.split_off(queue.partition_point(|task| task.expires <= self.out.now));
        if !later.is_empty() {
            queues.insert(agent.clone(), later);
        } else if queues.is_empty() {
            self.ahead.remove(id);
        }
        for task in queue {
            self.return_task(id, agent, task.info, ReturnCause::Expired);
        }
    }

    /// Tells the framework that the task never started. That is routine, so it is no cluster event.
    fn return_task(
        &mut self,
        id: &FrameworkId,
        agent: &AgentId,
        task: TaskInfo,
        cause: ReturnCause,
    ) {
        let message = format!(
            "the task was sent ahead and not launched, because {cause}; launch it on an offer"
        );
        if !self.reject_duplicate_task(id, &task.task_id, &message)
            && let Some(framework) = self.frameworks.get(id)
        {
            let (state, reason) = (TaskState::TaskDropped, Reason::InvalidOffers);
            let status = master_status(
                self.out.now,
                task.task_id,
                Some(agent),
                state,
                reason,
                message,
            );
            framework.send_update(&mut self.out, status);
        }
    }
}

/// Where the resources of a task go when it releases them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseTarget {
    Allocator,
    /// The allocator still counts them for the same framework and role.
    Successor,
}

/// Whether the master has no other state about these resources than their amounts.
fn is_plain(resources: &Resources) -> bool {
    gpus_of(resources).is_zero() && !resources.has_revocable_cpus() && resources.shared().is_empty()
}
